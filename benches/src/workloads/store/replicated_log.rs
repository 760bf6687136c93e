//! The replicated log: stores in one process, whose state machine discards its commands.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use raft::{Entries, Index, LogId};
use raftstore::command::{Command, CommandKind};
use raftstore::disk::Disk;
use raftstore::identity::{Claim, ClusterId};
use raftstore::machine::Halt;
use raftstore::node::{NodeConfig, NodeHandle, Pass, Proposal, elect_first};
use raftstore::start::Directory;
use raftstore::store::StoreConfig;
use raftstore::wal::WalOptions;
use raftstore::{
    Callback, Effects, Epoch, Machine, RecoveredRegion, Refusal, Region, RegionId, StoreId, Unknown,
};

use crate::measure::cells::Latencies;
use crate::measure::delay::{Followers, RoundTrip};
use crate::measure::rig::Cluster;
use crate::measure::rig::client::{Client, Leader, Load};
use crate::measure::rig::disks::{Model, Site};
use crate::workloads::store::model::slowed;
use crate::workloads::store::network::DelayedNetwork;

const STORES: [StoreId; 3] = [StoreId(1), StoreId(2), StoreId(3)];

/// A function that opens the directory of a store.
pub type OpenDisk = fn(&Path) -> io::Result<Arc<dyn Disk>>;

enum SinkReply {
    Applied(Vec<u64>),
    Failed(String),
}

/// A write that waits for its result.
pub struct Waiter {
    id: u64,
    answers: &'static Sender<SinkReply>,
}

impl raftstore::LocalRead for Waiter {}

impl Callback for Waiter {
    fn refuse(self, why: Refusal) {
        let _ = self.answers.send(SinkReply::Failed(why.to_string()));
    }

    fn unknown(self, why: Unknown) {
        let _ = self.answers.send(SinkReply::Failed(why.to_string()));
    }
}

/// A state machine that validates commands, but stores nothing.
pub struct Sink {
    applied: Index,
    waiting: VecDeque<(LogId, Waiter)>,
}

impl Sink {
    /// Answers all writes proposed up to `at`.
    fn answer(&mut self, at: LogId) {
        let mut ids = Vec::new();
        let mut answers = None;
        while let Some((_, waiter)) = self.waiting.pop_front_if(|(proposed, _)| *proposed <= at) {
            ids.push(waiter.id);
            answers = Some(waiter.answers);
        }
        if let Some(answers) = answers {
            let _ = answers.send(SinkReply::Applied(ids));
        }
    }
}

impl Machine for Sink {
    type Callback = Waiter;
    type Query = Waiter;

    fn recovered(&self) -> Vec<RecoveredRegion> {
        Vec::new()
    }

    fn create(&mut self, _: Region) {}

    fn proposed(&mut self, _: RegionId, at: LogId, waiter: Waiter) {
        self.waiting.push_back((at, waiter));
    }

    fn apply(&mut self, region: RegionId, entries: &Entries) -> Effects {
        let mut effects = Effects::default();
        for entry in entries.iter().filter(|entry| !entry.entry.data.is_empty()) {
            let compact = Command::decode(&entry.entry.data).and_then(|command| {
                let compacts = command.kind == CommandKind::CompactLog;
                compacts.then(|| command.compact_index()).transpose()
            });
            match compact {
                Ok(to) => effects.compact = to.or(effects.compact),
                Err(error) => {
                    effects.halt = Some(Halt { region, at: entry.id, why: error.to_string() });
                    return effects;
                }
            }
        }
        if let Some(last) = entries.last() {
            self.applied = last.index;
            self.answer(last);
        }
        effects
    }

    fn read(&mut self, _: RegionId, _: Vec<Waiter>) {}

    fn maintain(&mut self, _: u64) {}

    fn durable(&self, _: RegionId) -> Index {
        self.applied
    }

    fn shut_down(&mut self) {
        self.waiting.drain(..).for_each(|(_, waiter)| waiter.unknown(Unknown::ShuttingDown));
    }
}

/// Running stores, the first of which is the leader, and a client.
pub struct Stores {
    nodes: Vec<NodeHandle<Sink>>,
    next: u64,
    answered: u64,
    /// The same channel as in the peers' client. The mutex only keeps this type `Sync`.
    answers: Mutex<Receiver<SinkReply>>,
    /// Leaked, which saves counting references for each write.
    answer_to: &'static Sender<SinkReply>,
}

impl Stores {
    /// Starts three stores with empty logs in `dir`.
    #[must_use]
    pub fn start(dir: &Path, open: OpenDisk) -> Stores {
        Stores::start_with_delay(dir, open, RoundTrip::ZERO)
    }

    /// Starts the stores like [`Stores::start`], a round trip apart from each other. The client has
    /// no delay to the leader.
    #[must_use]
    pub fn start_with_delay(dir: &Path, open: OpenDisk, round_trip: RoundTrip) -> Stores {
        let dirs = STORES.map(|store| dir.join(format!("store{}", store.0)));
        Stores::start_in(&dirs, open, &round_trip.into(), None)
    }

    pub(super) fn start_on(site: &Site, open: OpenDisk) -> Stores {
        Stores::start_in(&site.dirs, open, &site.followers, site.model.as_ref())
    }

    /// Starts a store in each directory.
    fn start_in(
        dirs: &[PathBuf],
        open: OpenDisk,
        followers: &Followers,
        model: Option<&Arc<Model>>,
    ) -> Stores {
        let network = DelayedNetwork::new(followers);
        let stores: Vec<_> = (1..=dirs.len() as u64).map(StoreId).collect();
        let start = |(store, dir): (StoreId, &PathBuf)| {
            let disk = open(dir).expect("a directory can be made");
            let directory = open_log(slowed(disk, model), store, &stores);
            let mut config = NodeConfig::new(StoreConfig::new(store));
            // All stores stop together, so none would take over.
            config.stop_timeout = Duration::ZERO;
            let machine = Sink { applied: 0, waiting: VecDeque::new() };
            let transport = network.transport(store);
            NodeHandle::open(config, machine, directory, transport).expect("an empty store starts")
        };
        let nodes: Vec<_> = stores.iter().copied().zip(dirs).map(start).collect();
        let is_elected = elect_first(&Vec::from_iter(&nodes), Duration::from_secs(120));
        assert!(is_elected, "the first store is elected");

        let (answer_to, answers) = channel();
        let answer_to = Box::leak(Box::new(answer_to));
        Stores { nodes, next: 1, answered: 0, answers: Mutex::new(answers), answer_to }
    }

    /// Keeps `window` writes in flight for the given time, and then waits for the rest. Returns the
    /// number of writes and their latencies.
    pub fn drive(
        &mut self,
        window: usize,
        payload: &[u8],
        time: Duration,
    ) -> (u64, Duration, Latencies) {
        let client = Client::timed(Load::InFlight(window), time).run(self, payload);
        let mut latencies = Latencies::default();
        client.latencies.iter().for_each(|latency| latencies.push(*latency));
        (latencies.count(), client.elapsed(), latencies)
    }

    /// Does `writes` writes with at most `window` in flight, and returns how long that took.
    pub fn commit(&mut self, window: usize, payload: &[u8], writes: u64) -> Duration {
        Client::counted(window, writes).run(self, payload).elapsed()
    }

    #[cfg(feature = "store")]
    pub(super) fn leader(&self) -> &NodeHandle<Sink> {
        &self.nodes[0]
    }

    /// Stops the stores.
    pub fn stop(self) {
        for node in &self.nodes {
            if let Err(error) = node.shutdown() {
                eprintln!("store {}: {error}", node.store().0);
            }
        }
    }
}

impl Leader for Stores {
    fn submit(&mut self, payload: &[u8]) {
        self.nodes[0].propose(Proposal {
            region: RegionId::FIRST,
            epoch: Epoch { version: 1, conf_ver: 1 },
            body: payload,
            callback: Waiter { id: self.next, answers: self.answer_to },
        });
        self.next += 1;
    }

    fn submit_together(&mut self, writes: usize, payload: &[u8]) {
        let _pass = Pass::begin();
        (0..writes).for_each(|_| self.submit(payload));
    }

    fn answers(&mut self, timeout: Duration) -> usize {
        let answers = self.answers.get_mut().expect("it is never locked");
        let ids = match answers.recv_timeout(timeout) {
            Ok(SinkReply::Applied(ids)) => ids,
            Ok(SinkReply::Failed(why)) => panic!("a write failed: {why}"),
            Err(_) => return 0,
        };
        for &id in &ids {
            self.answered += 1;
            assert_eq!(id, self.answered, "each write is answered once, and in order");
        }
        ids.len()
    }
}

impl Cluster for Stores {
    fn serve(&mut self, client: Client, payload: &[u8]) -> Client {
        client.run(self, payload)
    }

    fn finish(self: Box<Self>) {
        self.nodes.iter().for_each(|node| assert_all_apply(node, self.next - 1));
        self.stop();
    }
}

/// Panics unless a store applies this many writes. One that has dropped out would save work.
pub(super) fn assert_all_apply(node: &NodeHandle<impl Machine>, writes: u64) {
    let deadline = Instant::now() + Duration::from_secs(20);
    while node.status(RegionId::FIRST).is_none_or(|status| status.applied < writes) {
        assert!(Instant::now() < deadline, "a store has not applied all writes");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Creates the log of a new store.
fn open_log(disk: Arc<dyn Disk>, store: StoreId, stores: &[StoreId]) -> Directory {
    let claim = Claim::new(disk, store, ClusterId(1), stores);
    let claim = claim.expect("a new directory");
    Directory::open(claim, WalOptions::default()).expect("an empty log opens")
}

#[cfg(all(test, feature = "store"))]
mod tests {
    use kv_db::node::open_directory;

    use super::*;

    #[test]
    fn every_write_is_answered_once() {
        let dir = tempfile::tempdir().unwrap();
        let mut stores = Stores::start(dir.path(), open_directory);
        let (writes, _, latencies) = stores.drive(64, &[7; 256], Duration::from_millis(50));
        assert!(writes >= 64 && latencies.count() == writes);
        stores.commit(64, &[7; 256], 100);
        stores.commit(64, &[7; 256], 10);
        assert_eq!(stores.next - 1, writes + 110);
        stores.stop();
    }

    #[test]
    fn the_first_store_is_elected_although_each_vote_waits_for_a_slow_disk() {
        let dir = tempfile::tempdir().unwrap();
        let dirs = STORES.map(|store| dir.path().join(store.to_string()));
        let model = Arc::new(Model { sync: Duration::from_millis(60), slept: Mutex::default() });
        let mut stores =
            Stores::start_in(&dirs, open_directory, &RoundTrip::ZERO.into(), Some(&model));
        stores.commit(1, &[7; 256], 1);
        assert_eq!(stores.answered, 1);
        stores.stop();
    }

    #[test]
    fn the_first_store_is_elected_although_another_one_leads() {
        let dir = tempfile::tempdir().unwrap();
        // With this delay, a campaign would always begin before the leader's request arrives.
        let round_trip = RoundTrip::from_micros(10_000);
        let stores = Stores::start_with_delay(dir.path(), open_directory, round_trip);
        let mut nodes = Vec::from_iter(&stores.nodes);
        for _ in STORES {
            // A follower that still has to catch up would be asked again.
            std::thread::sleep(10 * round_trip.duration());
            nodes.rotate_left(1);
            assert!(elect_first(&nodes, Duration::from_secs(120)));
        }
        stores.stop();
    }

    #[test]
    fn each_write_waits_for_one_of_three_far_followers() {
        let dir = tempfile::tempdir().unwrap();
        let followers: Followers = "0:20:20:20".parse().unwrap();
        let site = Site::create(dir.path(), &crate::disks::Disks::Shared, followers).unwrap();
        let mut stores = Stores::start_on(&site, open_directory);
        assert!(stores.commit(1, &[7; 256], 3) >= Duration::from_millis(60));
        assert_eq!(stores.nodes.len(), 5);
        Box::new(stores).finish();
    }

    #[test]
    fn no_write_is_faster_than_the_round_trip() {
        let dir = tempfile::tempdir().unwrap();
        let round_trip = RoundTrip::from_micros(20_000);
        let mut stores = Stores::start_with_delay(dir.path(), open_directory, round_trip);
        assert!(stores.commit(1, &[7; 256], 3) >= 3 * round_trip.duration());
        stores.stop();
    }
}
