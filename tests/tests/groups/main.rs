//! A hundred groups on three stores, some of them busy and most of them idle. Their logs are
//! compacted and collected many times, and must remain small without losing any live data (W13).
//!
//! | file | content |
//! |---|---|
//! | this | the scenario, in simulations and with threads |
//! | `load` | the clients |
//! | `check` | the checks |
//!
//! In simulations, there are more checks: of the log's size after every sync, and of all entries of
//! every group whenever a segment is deleted.

mod check;
mod load;

use std::collections::BTreeMap;

use harness::cluster::{Cluster, Patience, StopMode, ThreadOptions};
use harness::sim::{SimOptions, ms};
use raftstore::StoreId;
use raftstore::identity::StoreFile;
use raftstore::wal::Inspection;

use check::{Idle, IdleMessages};
use load::{Pace, RegionLoad};

const COUNT: u64 = 100;

/// The load on a cluster, and its limits.
struct Scenario {
    seed: u64,
    segment_bytes: u64,
    /// The number of times that all log segments must be replaced between two restarts.
    cycles: u64,
    /// Turns between two complete checks.
    look_every: u64,
    /// Elections only happen when a store has stopped.
    is_calm: bool,
}

impl Scenario {
    fn run(&self, cluster: &mut Cluster) {
        cluster.set_patience(Patience { must: ms(120_000), ..Patience::default() });
        let mut load = RegionLoad::new(COUNT, self.seed);
        let words = IdleMessages::listen(cluster, &load);
        load.begin(cluster, 3);
        self.busy(cluster, &mut load, &words);

        // One store stops, and the others continue.
        let lost = StoreId(1 + self.seed % 3);
        cluster.stop(lost, StopMode::PowerLoss);
        (0..50).for_each(|_| self.turn(cluster, &mut load));
        cluster.start_server(lost);
        self.busy(cluster, &mut load, &words);

        // All stores stop under load.
        (0..5).for_each(|_| self.turn(cluster, &mut load));
        for store in cluster.stores() {
            cluster.stop(store, StopMode::PowerLoss);
        }
        for store in cluster.stores() {
            cluster.start_server(store);
        }
        self.busy(cluster, &mut load, &words);
        self.at_the_end(cluster, &load);
    }

    fn turn(&self, cluster: &mut Cluster, load: &mut RegionLoad) {
        load.turn(cluster);
        check::space(cluster, load, self.segment_bytes);
    }

    /// Runs until all current segments have been replaced several times.
    fn busy(&self, cluster: &mut Cluster, load: &mut RegionLoad, words: &IdleMessages) {
        load.rest(cluster);
        check::level(cluster, load);
        let idle = Idle::now(cluster, load);
        words.take();
        for _ in 0..self.cycles {
            let ends = goals(cluster);
            let mut turns = 0;
            while !ends.iter().all(|(store, end)| dropped(cluster, *store) >= *end) {
                self.turn(cluster, load);
                turns += 1;
                if turns % self.look_every == 0 {
                    check::readable(cluster, load);
                }
                assert!(turns < 20_000, "segments do not go: {:?} of {ends:?}", goals(cluster));
            }
        }
        load.rest(cluster);
        check::level(cluster, load);
        let changed = idle.unchanged(cluster, load);
        if self.is_calm {
            assert_eq!((changed, words.take()), (0, 0), "changes and messages of idle groups");
        }
    }

    /// Checks the disks after stopping all stores.
    fn at_the_end(&self, cluster: &mut Cluster, load: &RegionLoad) {
        let idle: Vec<_> = load.groups.iter().filter(|group| group.pace == Pace::Idle).collect();
        let mut expected = BTreeMap::new();
        for group in &load.groups {
            cluster.turn_to(group.region);
            for store in cluster.stores() {
                let status = cluster.status(store).expect("it runs");
                expected.insert((store, group.region), (status.term, status.last));
            }
        }
        for store in cluster.stores() {
            cluster.stop_server(store);
            let disk = cluster.disk(store).expect("it does not run");
            let record = StoreFile::read(disk.as_ref()).expect("whole").expect("it is the store's");
            let inspection = Inspection::open(disk.as_ref(), &record.identity()).expect("readable");
            let verdict = inspection.verdict().expect("a good log");
            for (region, log) in &verdict.recovered.groups {
                let found = (log.hard_state.term, log.last);
                let known = expected[&(store, *region)];
                // Before they stop, nodes hand over their leadership, causing elections.
                let is_right = if self.is_calm { found == known } else { found >= known };
                assert!(is_right, "{region:?} on {store:?} ends with {found:?} after {known:?}");
            }
            assert_eq!(verdict.recovered.groups.len() as u64, COUNT);
            let files: u64 = inspection.segments().map(|segment| segment.file_bytes).sum();
            let bound = 2 * verdict.live_bytes + 3 * self.segment_bytes;
            assert!(files <= bound, "{store:?}: {files} of {bound}");
            if self.is_calm {
                let news = news_of(&inspection, &idle);
                assert_eq!(news, 0, "records about idle groups on {store:?}, but moved ones");
            }
        }
    }
}

/// Counts the records with new data of idle groups.
fn news_of(inspection: &Inspection, idle: &[&load::RegionClient]) -> usize {
    let mut news = 0;
    for segment in inspection.segments() {
        inspection.records(&segment, &mut |record| {
            let groups = record.groups.as_ref().expect("a good record");
            let of_idle = |region| idle.iter().any(|group| group.region == region);
            news += groups.iter().filter(|group| !group.carried && of_idle(group.region)).count();
        });
    }
    news
}

/// The number of segments deleted by a store since it was started.
fn dropped(cluster: &Cluster, store: StoreId) -> u64 {
    cluster.log(store).map_or(0, |log| log.sizes.dropped)
}

/// The number of deletions after which all current segments are gone (they are deleted in order).
fn goals(cluster: &Cluster) -> BTreeMap<StoreId, u64> {
    let sizes = |store| cluster.log(store).map(|log| log.sizes.dropped + log.sizes.segments.max(1));
    cluster.stores().into_iter().filter_map(|store| Some((store, sizes(store)?))).collect()
}

fn simulated(seed: u64, direct_logs: bool) -> Cluster {
    Cluster::simulated(SimOptions {
        regions: COUNT,
        // A hundred groups send a hundred times as many heartbeats.
        heartbeat_ticks: 10,
        election_ticks: 50,
        // A state check would write to idle groups.
        state_check_ticks: 1 << 30,
        log_gc_count_limit: 16,
        compact_entries: 8,
        segment_bytes: 32 << 10,
        checkpoint_bytes: 64 << 10,
        image_every: 1024,
        direct_logs,
        ..SimOptions::new(3, seed)
    })
}

fn on_sim(seed: u64, direct_logs: bool) {
    let scenario =
        Scenario { seed, segment_bytes: 32 << 10, cycles: 3, look_every: 50, is_calm: true };
    scenario.run(&mut simulated(seed, direct_logs));
}

#[test]
fn sim_a_hundred_groups_in_little_space() {
    on_sim(1, false);
}

#[test]
fn sim_a_hundred_groups_with_direct_logs() {
    on_sim(2, true);
}

#[test]
fn threads_a_hundred_groups_in_little_space() {
    let segment_bytes = 64 << 10;
    let mut cluster = Cluster::threaded(ThreadOptions {
        regions: COUNT,
        segment_bytes,
        log_gc_count_limit: 16,
        checkpoint_bytes: 128 << 10,
        ..ThreadOptions::new(3)
    });
    let scenario = Scenario {
        seed: 3,
        segment_bytes,
        cycles: 4,
        look_every: 50,
        // Real threads can be slow at any time.
        is_calm: false,
    };
    scenario.run(&mut cluster);
}
