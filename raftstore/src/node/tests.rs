//! Tests with real threads and files. Don't sleep here, but wait for conditions.

mod power;
mod sending;
mod spares;
#[cfg(target_os = "linux")]
mod suspension;
#[cfg(feature = "tcp")]
mod tcp;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use bytes::Bytes;
use parking_lot::Mutex;
use raft::{
    Body, ConfChange, ConfChangeKind, Entry, EntryKind, LogId, Message, NodeId, ReadMode, RoleKind,
    Run,
};
use tempfile::TempDir;

use super::ready_loop::input::Input;
use super::*;
use crate::codec::message::PeerMessage;
use crate::disk::sim::Fault;
use crate::disk::{DirDisk, Disk, SimDisk, WriteRoute};
use crate::identity::{Claim, ClusterId};
use crate::machine::{Refusal, Unknown};
use crate::region::{Epoch, OF_REPAIR, Region, RegionId, StoreId};
use crate::start::start;
use crate::store::RegionStatus;
use crate::testing::{Answers, Asker, Outcome, Toy, ToyCheckpoint};
use crate::transport::local::Network;
use crate::transport::{Packet, SendError};
use crate::wal::{Wal, WalOptions};

const R1: RegionId = RegionId::FIRST;
const EPOCH: Epoch = Epoch { version: 1, conf_ver: 1 };
const STORES: [StoreId; 3] = [StoreId(1), StoreId(2), StoreId(3)];
const LONG: Duration = Duration::from_secs(60);

struct Place {
    disk: Arc<dyn Disk>,
    checkpoint: ToyCheckpoint,
    /// Deletes the files after the test.
    _dir: Option<TempDir>,
}

impl Place {
    fn in_dir(route: WriteRoute) -> Place {
        let dir = tempfile::tempdir().expect("a directory");
        let disk = dir_disk(dir.path(), route);
        Place { disk, checkpoint: ToyCheckpoint::default(), _dir: Some(dir) }
    }

    fn simulated(drive: &SimDisk) -> Place {
        Place { disk: drive.mount(), checkpoint: ToyCheckpoint::default(), _dir: None }
    }
}

fn dir_disk(path: &Path, route: WriteRoute) -> Arc<dyn Disk> {
    Arc::new(DirDisk::open_with(path, route).expect("a directory"))
}

struct Cluster {
    network: Network,
    places: BTreeMap<StoreId, Place>,
    nodes: BTreeMap<StoreId, NodeHandle<Toy>>,
    answers: Answers,
    asked: AtomicU64,
    set: Box<dyn Fn(&mut NodeConfig)>,
}

impl Cluster {
    fn new(places: [Place; 3], set: impl Fn(&mut NodeConfig) + 'static) -> Cluster {
        let mut cluster = Cluster {
            network: Network::new(),
            places: STORES.into_iter().zip(places).collect(),
            nodes: BTreeMap::new(),
            answers: Answers::default(),
            asked: AtomicU64::new(0),
            set: Box::new(set),
        };
        STORES.iter().for_each(|&store| cluster.start(store));
        cluster
    }

    fn in_dirs(set: impl Fn(&mut NodeConfig) + 'static) -> Cluster {
        // Use all routes, since they shouldn't make a difference.
        let routes = [WriteRoute::Mapped, WriteRoute::Written, WriteRoute::Direct];
        Cluster::new(routes.map(Place::in_dir), set)
    }

    /// Returns a cluster that the first store leads, however long the machine stalls it.
    fn pinned(set: impl Fn(&mut NodeConfig) + 'static) -> Cluster {
        let cluster = Cluster::in_dirs(move |config| {
            config.store.election_ticks = 100_000;
            set(config);
        });
        cluster.nodes[&STORES[0]].campaign(R1);
        cluster
    }

    fn start(&mut self, id: StoreId) {
        let transport = self.network.transport(id);
        self.start_with(id, transport);
    }

    fn start_with(&mut self, id: StoreId, transport: Arc<dyn PacketTransport>) {
        let place = &self.places[&id];
        let claim = Claim::new(Arc::clone(&place.disk), id, ClusterId(1), &STORES).expect("free");
        let options = WalOptions { segment_bytes: 1 << 20 };
        let directory = Directory::open(claim, options).expect("opens");
        let mut config = NodeConfig::new(StoreConfig::new(id));
        config.tick = Duration::from_millis(10);
        (self.set)(&mut config);
        let machine = Toy::open(&place.checkpoint, 0);
        let node = NodeHandle::open(config, machine, directory, transport);
        self.nodes.insert(id, node.expect("starts"));
    }

    fn asker(&self) -> (u64, Asker) {
        let id = self.asked.fetch_add(1, Ordering::Relaxed);
        (id, self.answers.asker(id))
    }

    fn propose(&self, to: StoreId, body: &str) -> u64 {
        let (id, callback) = self.asker();
        let body = Bytes::copy_from_slice(body.as_bytes());
        self.nodes[&to].propose(Proposal { region: R1, epoch: EPOCH, body, callback });
        id
    }

    fn read(&self, from: StoreId) -> u64 {
        let (id, query) = self.asker();
        self.nodes[&from].read(R1, query);
        id
    }

    fn status(&self, id: StoreId) -> RegionStatus {
        self.nodes[&id].status(R1).expect("the region is there")
    }

    /// Waits until one of these stores is the leader.
    fn leader(&self, of: &[StoreId]) -> StoreId {
        let leads = |id: &&StoreId| self.status(**id).role == RoleKind::Leader;
        wait("a leader", || of.iter().find(leads).copied())
    }

    /// Retries a command until it succeeds, and returns the leader.
    fn must_apply(&self, of: &[StoreId], body: &str) -> StoreId {
        wait("a command to be applied", || {
            let leader = self.leader(of);
            let id = self.propose(leader, body);
            match self.answers.wait(id) {
                Outcome::Applied(_) => Some(leader),
                Outcome::Refused(Refusal::NotLeader { .. } | Refusal::DiskFull(_))
                | Outcome::Stale => None,
                other => panic!("{other:?}"),
            }
        })
    }

    /// Retries a read while it is refused, as during an election.
    fn must_read(&self, from: StoreId) -> Outcome {
        let is_answer = |outcome: &Outcome| !matches!(outcome, Outcome::Refused(_));
        wait("a read", || Some(self.answers.wait(self.read(from))).filter(is_answer))
    }

    fn finish(mut self) {
        let nodes = std::mem::take(&mut self.nodes);
        nodes.values().for_each(|node| node.0.tell(Input::Stop));
        for node in nodes.values() {
            // If the test expects an error, it has already checked it.
            let _ = node.wait();
        }
        let asked = self.asked.load(Ordering::Relaxed);
        assert_eq!(self.answers.len() as u64, asked, "each asker is answered exactly once");
    }
}

fn wait<T>(what: &str, mut is_there: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + LONG;
    loop {
        if let Some(found) = is_there() {
            return found;
        }
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[test]
fn reads_see_the_writes_of_many_clients() {
    let cluster = Cluster::pinned(|_| {});
    let leader = cluster.must_apply(&STORES, "first");
    let mut ids: Vec<_> = (0..2000).map(|n| cluster.propose(leader, &n.to_string())).collect();
    for id in ids.drain(..) {
        assert!(matches!(cluster.answers.wait(id), Outcome::Applied(_)));
    }
    for store in STORES {
        assert_eq!(cluster.answers.wait(cluster.read(store)), Outcome::Read(2001));
    }
    let counters = wait("a tick", || {
        Some(cluster.nodes[&leader].counters()).filter(|c| c.store.proposals >= 2001)
    });
    assert!(counters.syncs < 2001, "{} syncs, too many for batches to have formed", counters.syncs);
    assert!(counters.syncs > 0 && counters.log_bytes > 0, "{counters:?}");
    cluster.finish();
}

#[test]
fn a_slow_command_shows_in_the_stage_apply() {
    let cluster = Cluster::in_dirs(|_| {});
    wait("timed writes of 5 ms each", || {
        let stages = cluster.nodes[&cluster.must_apply(&STORES, "slow")].metrics().write_stages;
        let (_, times) = stages.into_iter().find(|(stage, _)| *stage == "apply")?;
        (times.sum >= 5_000_000 * times.count().max(1)).then_some(())
    });
    cluster.finish();
}

/// If each tick got its turn, each command would wait four times as long as the one before.
#[test]
fn a_machine_whose_upkeep_takes_four_ticks_still_applies_commands() {
    let cluster = Cluster::pinned(|_| {});
    let leader = cluster.must_apply(&STORES, "slow upkeep");
    for _ in 0..20 {
        // The next command comes after a tick.
        std::thread::sleep(Duration::from_millis(10));
        let outcome = cluster.answers.wait(cluster.propose(leader, "next"));
        assert!(matches!(outcome, Outcome::Applied(_)), "{outcome:?}");
    }
    cluster.finish();
}

#[test]
fn a_restart_keeps_everything_acknowledged() {
    let mut cluster = Cluster::pinned(|config| config.store.compact_entries = 100);
    let leader = cluster.must_apply(&STORES, "first");
    let ids: Vec<_> = (0..1000).map(|n| cluster.propose(leader, &n.to_string())).collect();
    ids.iter().for_each(|&id| assert!(matches!(cluster.answers.wait(id), Outcome::Applied(_))));
    wait("the log to be compacted", || (cluster.status(leader).compacted > 500).then_some(()));
    for store in STORES {
        assert!(cluster.nodes[&store].shutdown().is_ok());
        assert!(cluster.nodes[&store].is_ended());
    }
    cluster.set = Box::new(|config| config.store.compact_entries = 100);
    STORES.iter().for_each(|&store| cluster.start(store));
    cluster.must_apply(&STORES, "last");
    for store in STORES {
        assert_eq!(cluster.must_read(store), Outcome::Read(1002));
    }
    cluster.finish();
}

#[test]
fn stopping_the_leader_hands_over_at_once() {
    // Another leader can only be the result of a transfer.
    let cluster = Cluster::pinned(|config| {
        if config.store.store == STORES[0] {
            config.stop_timeout = 2 * LONG;
        }
    });
    let leader = cluster.must_apply(&STORES, "first");
    let pending: Vec<_> = (0..100).map(|n| cluster.propose(leader, &n.to_string())).collect();
    let started = Instant::now();
    assert!(cluster.nodes[&leader].shutdown().is_ok());
    assert!(started.elapsed() < LONG, "{:?}", started.elapsed());
    for id in pending {
        assert!(matches!(cluster.answers.wait(id), Outcome::Applied(_)), "applied before the stop");
    }
    let late = cluster.propose(leader, "late");
    assert_eq!(cluster.answers.wait(late), Outcome::Refused(Refusal::ShuttingDown));
    let rest: Vec<_> = STORES.into_iter().filter(|&id| id != leader).collect();
    let next = cluster.must_apply(&rest, "last");
    assert_ne!(next, leader);
    assert_eq!(cluster.answers.wait(cluster.read(next)), Outcome::Read(102));
    cluster.finish();
}

/// Without that record, damage to the last batch would pass for an incomplete write.
#[test]
fn a_stop_leaves_a_durable_record_after_the_last_batch() {
    let drives = STORES.map(|store| SimDisk::new(store.0));
    let cluster = Cluster::new(drives.each_ref().map(Place::simulated), |_| ());
    let leader = cluster.must_apply(&STORES, "x");
    let claim = Arc::clone(&cluster.nodes[&leader].0.claim);
    cluster.finish();

    let image = drives[leader.0 as usize - 1].image(&[], 0);
    let options = WalOptions { segment_bytes: 1 << 20 };
    let (wal, _) = Wal::open(image.mount(), claim.identity(), options).expect("opens");
    assert!(wal.durable() > claim.durable());
}

/// K5: a command must not be reported as failed if it could still be committed.
#[test]
fn a_leader_without_followers_stops_in_bounded_time() {
    let cluster = Cluster::pinned(|config| config.stop_timeout = Duration::from_millis(200));
    let leader = cluster.must_apply(&STORES, "first");
    cluster.network.add_filter(Arc::new(|_, _, _| false));
    let pending = cluster.propose(leader, "x");
    wait("the proposal to be appended", || {
        (cluster.status(leader).pending_proposals == 1).then_some(())
    });
    let started = Instant::now();
    assert!(cluster.nodes[&leader].shutdown().is_ok());
    assert!(started.elapsed() < LONG, "{:?}", started.elapsed());
    assert_eq!(cluster.answers.wait(pending), Outcome::Unknown(Unknown::ShuttingDown));
    cluster.finish();
}

#[test]
fn clients_are_refused_when_too_many_wait() {
    let cluster = Cluster::pinned(|config| config.requests_max = 10);
    let leader = cluster.must_apply(&STORES, "first");
    cluster.network.add_filter(Arc::new(|_, _, _| false));
    wait("a refusal", || {
        let id = cluster.propose(leader, "x");
        (cluster.answers.of(id) == Some(Outcome::Refused(Refusal::Busy))).then_some(())
    });
    let read = cluster.read(leader);
    assert_eq!(cluster.answers.wait(read), Outcome::Refused(Refusal::Busy));
    assert!(cluster.nodes[&leader].counters().busy >= 2);
    let asked = cluster.asked.load(Ordering::Relaxed);
    assert!(asked < 10_000, "{asked} were accepted");
    cluster.network.clear_filters();
    // The queue becomes free when the entries are applied.
    let next = wait("room", || {
        let leader = cluster.leader(&STORES);
        let id = cluster.propose(leader, "y");
        matches!(cluster.answers.wait(id), Outcome::Applied(_)).then_some(leader)
    });
    assert!(matches!(cluster.answers.wait(cluster.read(next)), Outcome::Read(_)));
    cluster.finish();
}

/// W10: tests that a failed sync is final, and that the store doesn't acknowledge
/// any writes afterwards.
#[test]
fn a_failed_sync_ends_only_that_store() {
    let drives: [SimDisk; 3] = std::array::from_fn(|n| SimDisk::new(n as u64));
    let places = [0, 1, 2].map(|n| Place::simulated(&drives[n]));
    let cluster = Cluster::new(places, |_| {});
    let leader = cluster.must_apply(&STORES, "first");
    drives[leader.0 as usize - 1].fail(1, Fault::Error);
    let lost = cluster.propose(leader, "x");
    let error = cluster.nodes[&leader].wait().expect_err("it failed");
    assert!(matches!(error, NodeError::Log(_)), "{error}");
    assert!(cluster.nodes[&leader].is_failed());
    assert_eq!(cluster.answers.wait(lost), Outcome::Unknown(Unknown::ShuttingDown));
    let rest: Vec<_> = STORES.into_iter().filter(|&id| id != leader).collect();
    cluster.must_apply(&rest, "last");
    cluster.finish();
}

/// W16, W17: on a full disk, writes have to wait, but the store must not stop or lose any data.
#[test]
fn a_store_waits_for_room_on_a_full_disk() {
    let drives: [SimDisk; 3] = std::array::from_fn(|n| SimDisk::new(n as u64));
    let places = [0, 1, 2].map(|n| Place::simulated(&drives[n]));
    let cluster = Cluster::new(places, |_| {});
    cluster.must_apply(&STORES, "first");
    drives.iter().for_each(|drive| drive.set_capacity(Some(drive.used())));
    // Leadership moves to another store when a disk is almost full, and any of the disks can
    // be the first.
    let mut body = "x".repeat(100 << 10);
    // One refusal isn't enough. It may be based on an estimate that the next tick corrects, or on
    // the followers' disks. The commands grow, so that the leader's disk is too small in the end.
    wait("a refusal and the metric", || {
        body += &"x".repeat(1 << 10);
        let answers = STORES.map(|store| cluster.answers.wait(cluster.propose(store, &body)));
        let is_refused = |answer| matches!(answer, Outcome::Refused(Refusal::DiskFull(_)));
        let is_full = |store| cluster.nodes[store].counters().is_disk_full;
        (answers.into_iter().any(is_refused) && STORES.iter().any(is_full)).then_some(())
    });
    drives.iter().for_each(|drive| drive.set_capacity(None));
    cluster.must_apply(&STORES, "last");
    cluster.finish();
}

#[test]
fn a_leader_whose_disk_hangs_steps_down() {
    let drives: [SimDisk; 3] = std::array::from_fn(|n| SimDisk::new(n as u64));
    let cluster = Cluster::new([0, 1, 2].map(|n| Place::simulated(&drives[n])), |_| {});
    let leader = cluster.must_apply(&STORES, "first");
    // The simulated disk also blocks reads, and a leader may need them for a lagging follower.
    wait("the followers to catch up", || {
        let last = cluster.status(leader).last;
        STORES.iter().all(|&store| cluster.status(store).applied == last).then_some(())
    });
    let files = cluster.places[&leader].disk.list().expect("a working disk");
    // The disk is blocked until this returns.
    drives[leader.0 as usize - 1].damage(&files[0], |_| {
        cluster.propose(leader, "second");
        wait("the leader to step down", || {
            (cluster.status(leader).role == RoleKind::Follower).then_some(())
        });
    });
    cluster.must_apply(&STORES, "last");
    cluster.finish();
}

#[test]
fn a_store_that_finds_its_end_in_the_entry_of_a_repair_is_given_up() {
    // Without an election, the logs stay empty.
    let cluster = Cluster::in_dirs(|config| config.store.election_ticks = 100_000);
    let node = &cluster.nodes[&STORES[2]];
    let [from, _, to] = STORES.map(|store| NodeId::new(store.0).expect("not zero"));
    let remove = ConfChange::single(ConfChangeKind::RemoveNode, to);
    let data = ConfChange { context: OF_REPAIR, ..remove }.encode();

    // As if it had waited in a socket while the store was frozen.
    let entry = Entry { kind: EntryKind::ConfChangeV2, data };
    let entries = Run::new(1, 1, vec![entry]).expect("one entry").into();
    let body = Body::AppendEntries { prev: LogId::ZERO, commit: 1, entries };
    let message = Message { from, to, term: 1, body };
    let message = PeerMessage { region: R1, epoch: EPOCH, room: u64::MAX, message };
    node.0.tell(Input::Raft(STORES[0], vec![message]));

    wait("its end", || node.is_ended().then_some(()));
    assert!(matches!(node.wait(), Err(NodeError::Forgotten(Forgotten::GivenUp))));
    cluster.finish();
}

/// M12: store 3 lacks a write, and store 2 comes back without any data.
#[test]
fn m12_a_wiped_store_ends_and_makes_no_quorum() {
    let [one, two, three] = STORES;
    let mut cluster = Cluster::in_dirs(|_| {});
    cluster.must_apply(&STORES, "first");
    assert!(cluster.nodes[&three].shutdown().is_ok());
    cluster.must_apply(&[one, two], "second");
    [one, two].iter().for_each(|store| assert!(cluster.nodes[store].shutdown().is_ok()));
    cluster.places.insert(two, Place::in_dir(WriteRoute::Direct));
    cluster.start(two);
    cluster.start(three);
    let error = cluster.nodes[&two].wait().expect_err("it has forgotten");
    assert!(
        matches!(error, NodeError::Forgotten(Forgotten::Wiped { peer }) if peer == three),
        "{error}"
    );
    cluster.start(one);
    cluster.must_apply(&[one, three], "third");
    assert_eq!(cluster.must_read(three), Outcome::Read(3));
    cluster.finish();
}

#[test]
fn a_machine_that_panics_or_halts_ends_its_store() {
    let cluster = Cluster::pinned(|_| {});
    let leader = cluster.must_apply(&STORES, "first");
    let (id, callback) = cluster.asker();
    // The region is stored in two places, and they should agree.
    let data =
        crate::command::encode(RegionId(9), EPOCH, crate::command::CommandKind::Application, b"x");
    let input = Input::Propose { region: R1, epoch: EPOCH, data, callback };
    cluster.nodes[&leader].0.tell(input);
    // The others have the same problem, but may not hear that the entry is committed.
    let error = cluster.nodes[&leader].wait().expect_err("its machine halts");
    assert!(matches!(error, NodeError::Halted(_)), "{error}");
    assert_eq!(cluster.answers.wait(id), Outcome::Unknown(Unknown::ShuttingDown));
    cluster.finish();

    let cluster = Cluster::pinned(|_| {});
    let leader = cluster.must_apply(&STORES, "first");
    cluster.propose(leader, "panic");
    let error = cluster.nodes[&leader].wait().expect_err("its machine panics");
    assert!(matches!(error, NodeError::Panicked(_)), "{error}");
    // No results, since the panic has dropped the callbacks.
}

/// While the process was suspended, the lease may have expired, and it must notice that
/// before serving reads.
#[test]
fn a_suspended_loop_does_not_trust_its_lease() {
    let cluster = Cluster::in_dirs(|config| config.store.read_mode = ReadMode::Lease);
    let old = cluster.must_apply(&STORES, "first");
    assert_eq!(cluster.must_read(old), Outcome::Read(1));
    // Holding this lock blocks the ready loop as soon as it sends a message.
    let gate = Arc::new(Mutex::new(()));
    let held = gate.lock();
    let own = Arc::clone(&gate);
    cluster.network.add_filter(Arc::new(move |from, to, _| {
        if from == old {
            drop(own.lock());
        }
        from != old && to != old
    }));
    let rest: Vec<_> = STORES.into_iter().filter(|&id| id != old).collect();
    cluster.must_apply(&rest, "second");
    let read = cluster.read(old);
    drop(held);
    wait("the store to see that it leads no more, or an answer", || {
        let has_lost = cluster.status(old).role != RoleKind::Leader;
        (has_lost || cluster.answers.of(read).is_some()).then_some(())
    });
    cluster.network.clear_filters();
    let told = cluster.answers.wait(read);
    let is_true = matches!(told, Outcome::Read(2) | Outcome::Refused(_));
    assert!(is_true, "{told:?}, after two commands");
    cluster.finish();
}

#[derive(Default)]
struct Echo {
    node: Mutex<Option<NodeHandle<Toy>>>,
    replies: Mutex<Vec<(StoreId, u64, Bytes)>>,
}

impl Service for Echo {
    fn on_request(&self, from: StoreId, id: u64, body: Bytes) {
        let node = self.node.lock().clone().expect("a node");
        node.reply(from, id, body).expect("connected");
    }

    fn on_reply(&self, from: StoreId, id: u64, body: Bytes) {
        self.replies.lock().push((from, id, body));
    }

    fn on_lost(&self, _store: StoreId) {}
}

#[test]
fn requests_between_stores_are_answered() {
    let cluster = Cluster::in_dirs(|_| {});
    let [one, two, _] = STORES.map(|id| cluster.nodes[&id].clone());
    let body = Bytes::from_static(b"hello");
    let early = one.request(STORES[1], 7, body.clone());
    assert_eq!(early, Err(SendError::Unreachable), "no service is set there yet");
    let services = [&one, &two].map(|node| {
        let service = Arc::new(Echo::default());
        *service.node.lock() = Some(node.clone());
        node.set_service(Arc::clone(&service) as Arc<dyn Service>);
        service
    });
    assert_eq!(one.request(STORES[1], 7, body.clone()), Ok(()));
    let reply = wait("a reply", || services[0].replies.lock().pop());
    assert_eq!(reply, (STORES[1], 7, body));
    services.iter().for_each(|service| *service.node.lock() = None);
    cluster.finish();
}

/// A request without a reply has an unknown outcome, so its client would get an error.
#[test]
fn a_stopping_leader_replies_until_the_next_one_has_announced_itself() {
    let cluster = Cluster::pinned(|config| {
        if config.store.store == STORES[0] {
            config.stop_timeout = 2 * LONG;
        }
    });
    let [old, other, _] = STORES.map(|id| cluster.nodes[&id].clone());
    let services = [&old, &other].map(|node| {
        let service = Arc::new(Echo { node: Mutex::new(Some(node.clone())), ..Echo::default() });
        node.set_service(Arc::clone(&service) as Arc<dyn Service>);
        service
    });
    cluster.must_apply(&STORES, "first");

    cluster.network.add_filter(Arc::new(|_, to, packet| {
        use raft::Body::{AppendEntries, Heartbeat};
        if let Packet::Raft(messages) = packet
            && to == STORES[0]
        {
            messages
                .retain(|it| !matches!(it.message.body, AppendEntries { .. } | Heartbeat { .. }));
        }
        true
    }));
    old.0.tell(Input::Stop);
    for id in 0..20 {
        cluster.must_apply(&STORES[1..], "next");
        assert_eq!(other.request(STORES[0], id, Bytes::new()), Ok(()));
    }
    assert_eq!(services[1].replies.lock().len(), 20);

    cluster.network.clear_filters();
    wait("the old leader to stop", || old.is_ended().then_some(()));
    cluster.finish();
}

#[test]
fn a_full_inbox_drops_messages_and_reports_it() {
    let config =
        NodeConfig { messages_bytes_max: 1000, ..NodeConfig::new(StoreConfig::new(STORES[0])) };
    let toy = Toy::open(&ToyCheckpoint::default(), 0);
    let (transport, disk) = (Network::new().transport(STORES[0]), SimDisk::new(0).mount());
    let claim = Claim::new(Arc::clone(&disk), STORES[0], ClusterId(1), &STORES).expect("free");
    let opened = Wal::open(Arc::clone(&disk), claim.identity(), WalOptions::default());
    let (wal, log) = opened.expect("a new directory");
    let first = Region::first(&STORES);
    let started = start(config.store.clone(), toy, first, &log.groups, &wal.reader());
    let (store, mut applier) = started.expect("starts");
    let inner = handle::NodeInner::new(&config, claim, transport, disk, &store);
    let node = |id| raft::NodeId::new(id).expect("not zero");
    let body = raft::Body::HeartbeatReply { read: 0, commit: 0 };
    let message = raft::Message { from: node(2), to: node(1), term: 1, body };
    let message = PeerMessage { region: R1, epoch: EPOCH, room: u64::MAX, message };
    use crate::transport::Receiver;
    let receive =
        |count: usize| inner.receive(STORES[1], Packet::Raft(vec![message.clone(); count]));
    assert_eq!(receive(20), Ok(()), "one packet may exceed the limit");
    assert_eq!(receive(3), Err(SendError::Full));
    assert_eq!(NodeHandle(Arc::clone(&inner)).counters().messages_dropped, 3);
    inner.inbox.close();
    assert_eq!(receive(1), Err(SendError::Unreachable));
    applier.shut_down();
}
