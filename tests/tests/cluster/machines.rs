//! State machines that are slow, or have their own storage.

mod database;
mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::sync::Arc;

use harness::sim::{SimWorld, StartFailure, Subject};
use harness::trial::{Rng, trial};
use harness::{RegionId, SimOptions, State, StoreId, ms};
use parking_lot::Mutex;
use raftstore::command::{CommandKind, encode};
use raftstore::disk::Disk;
use raftstore::disk::sim::Crash;
use raftstore::state::{self, Proposer, StateMachine, StateOptions};
use raftstore::wal::GroupLog;
use table::Table;

const FIRST: RegionId = RegionId::FIRST;

struct Tables;

impl Subject for Tables {
    type Machine = StateMachine<Table>;

    fn open(
        &mut self,
        _: StoreId,
        disk: Arc<dyn Disk>,
        log: &BTreeMap<RegionId, GroupLog>,
    ) -> Result<StateMachine<Table>, StartFailure> {
        let options = StateOptions { save_bytes: 2000, in_background: false };
        Table::open(Arc::clone(&disk))
            .and_then(|table| StateMachine::open_with(disk, log.get(&FIRST), options, table))
            .map_err(|why| StartFailure::Violated(why.to_string()))
    }

    fn state_hash(&self, machine: &StateMachine<Table>, _: RegionId) -> Option<u64> {
        Some(crc32fast::hash(machine.view().state.rows.as_bytes()).into())
    }
}

struct Run {
    world: SimWorld<Tables>,
    acknowledged: Arc<Mutex<BTreeSet<String>>>,
}

impl Run {
    fn new(options: SimOptions) -> Run {
        let mut run = Run {
            world: SimWorld::new(options, Tables).expect("it starts"),
            acknowledged: Arc::default(),
        };
        run.rest();
        run
    }

    fn rest(&mut self) {
        self.world.run_until(self.world.now() + ms(1000)).expect("no violation");
    }

    /// Returns the leader and its term.
    fn leader(&self) -> (StoreId, u64) {
        let leader = self.world.leader(FIRST).expect("a leader");
        (leader, self.world.status(leader, FIRST).expect("it runs").term)
    }

    /// Proposes a new row every 10 ms.
    fn insert(&mut self, count: usize) {
        for _ in 0..count {
            if let Some(leader) = self.world.leader(FIRST) {
                let (row, rows) = (self.world.now().to_string(), Arc::clone(&self.acknowledged));
                let epoch = self.world.status(leader, FIRST).expect("it runs").region.epoch;
                let data =
                    encode(FIRST, epoch, CommandKind::Application, &state::encode(row.as_bytes()));
                let done = Proposer::new(move |result| rows.lock().extend(result.map(|_| row)));
                self.world.propose(leader, FIRST, epoch, data, done).expect("no violation");
            }
            self.world.run_until(self.world.now() + ms(10)).expect("no violation");
        }
    }
}

/// The machine is busy for ten election timeouts, on the leader alone or on all stores.
#[test]
fn a_slow_machine_delays_commands_but_costs_no_election() {
    for seed in 0..6 {
        let mut run = Run::new(SimOptions::new(3, seed));
        let (leader, term) = run.leader();
        let slow = if seed % 2 == 0 { vec![leader] } else { run.world.stores() };
        slow.into_iter().for_each(|store| run.world.hang_machine(store, ms(2000)));

        run.insert(99);
        assert_eq!(run.leader(), (leader, term), "seed {seed}");
        assert!(run.acknowledged.lock().is_empty());
        let store = &run.world.host(leader).process.as_ref().unwrap().store;
        assert!(!store.disk_status().is_hung, "seed {seed}");

        run.rest();
        assert_eq!((run.leader(), run.acknowledged.lock().len()), ((leader, term), 99));
    }
}

#[test]
fn a_machine_that_hangs_for_good_still_costs_the_leadership() {
    let mut run = Run::new(SimOptions::new(3, 1));
    let (leader, _) = run.leader();
    run.world.hang_machine(leader, ms(1_000_000));

    run.insert(260);
    assert_ne!(run.leader().0, leader);
    assert!(!run.acknowledged.lock().is_empty());
}

#[test]
fn a_state_with_its_own_file_gets_each_command_once() {
    let mut snapshots = 0;
    for seed in 0..4 {
        let options = SimOptions::new(3, seed);
        let mut run = Run::new(SimOptions {
            state_every: 1,
            compact_entries: 10,
            log_gc_count_limit: 10,
            ..options
        });
        let mut rng = Rng::with_seed(seed);
        for _ in 0..12 {
            let store = StoreId(rng.u64(1..=3));
            run.insert(rng.usize(..20));
            run.world.crash(store, if rng.bool() { Crash::Power } else { Crash::Process });
            if rng.u8(..4) == 0 {
                // The storage has lost its writes, if it had any.
                let _ = run.world.host(store).disk.mount().remove(table::FILE);
            }
            run.insert(rng.usize(..40));
            assert!(run.world.start(store).unwrap());
        }
        run.rest();

        for store in run.world.stores() {
            let file = Table::open(run.world.host(store).disk.fork().mount()).unwrap().rows;
            let rows: BTreeSet<_> = file.lines().map(str::to_owned).collect();
            assert_eq!(rows.len(), file.lines().count(), "seed {seed}: a row is repeated");
            assert!(rows.len() > 100 && rows.is_superset(&run.acknowledged.lock()), "seed {seed}");
        }
        snapshots += run.world.installed();
    }
    assert!(snapshots > 0);
}

/// Answers with the index of the previous command.
#[derive(Clone, Debug, Default, PartialEq)]
struct Previous(u64);

impl State for Previous {
    type Answer = u64;

    fn apply(&mut self, _: &[u8]) -> u64 {
        unreachable!("every command has an index")
    }

    fn apply_at(&mut self, index: u64, _: &[u8]) -> u64 {
        assert!(index > self.0);
        std::mem::replace(&mut self.0, index)
    }

    fn save(&self, out: &mut dyn Write) -> io::Result<()> {
        write!(out, "{}", self.0)
    }

    fn load(saved: &mut dyn Read) -> io::Result<Previous> {
        io::read_to_string(saved)?.parse().map(Previous).map_err(io::Error::other)
    }
}

#[test]
fn all_stores_give_a_command_the_same_index() {
    trial::<Previous>(0..3, |_| Vec::new()).unwrap();
}
