//! In-process stores with the configuration of the real program, each with a client port. Their
//! network can drop packets and break connections.

use std::collections::BTreeMap;
use std::io;
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use harness::processes::{LONG, RedisClient, wait_for};
use kv::store::{RunningStore, StoreOptions};
use parking_lot::Mutex;
use raft::{Body, RoleKind};
use raftstore::codec::message::PeerMessage;
use raftstore::identity::{Claim, ClusterId, Contact};
use raftstore::store::RegionStatus;
use raftstore::transport::local::Network;
use raftstore::transport::{Packet, PacketTransport, Receiver, SendError, SnapshotStream};
use raftstore::{Region, RegionId, StoreId};
use tempfile::TempDir;

pub(crate) fn until<T>(what: &str, is_there: impl FnMut() -> Option<T>) -> T {
    wait_for(what, LONG, is_there).unwrap()
}

type Receivers = Arc<Mutex<BTreeMap<StoreId, Arc<dyn Receiver>>>>;

/// A store's connections. Within a process, none ever break, so the test has to report that.
struct BreakableTransport {
    store: StoreId,
    inner: Arc<dyn PacketTransport>,
    receivers: Receivers,
}

impl PacketTransport for BreakableTransport {
    fn start(&self, claim: Arc<Claim>, receiver: Arc<dyn Receiver>) -> io::Result<()> {
        self.receivers.lock().insert(self.store, Arc::clone(&receiver));
        self.inner.start(claim, receiver)
    }

    fn set_region(&self, region: &Region) {
        self.inner.set_region(region);
    }

    fn links(&self) -> Vec<(StoreId, bool)> {
        self.inner.links()
    }

    fn contacts(&self) -> BTreeMap<StoreId, Contact> {
        self.inner.contacts()
    }

    fn send(&self, to: StoreId, packet: Packet) -> Result<(), SendError> {
        self.inner.send(to, packet)
    }

    fn snapshot(
        &self,
        to: StoreId,
        message: PeerMessage,
    ) -> Result<Box<dyn SnapshotStream>, SendError> {
        self.inner.snapshot(to, message)
    }

    fn is_in_process(&self) -> bool {
        self.inner.is_in_process()
    }

    fn stop(&self) {
        self.receivers.lock().remove(&self.store);
        self.inner.stop();
    }
}

pub(crate) struct ServerCluster {
    network: Network,
    receivers: Receivers,
    stores: BTreeMap<StoreId, RunningStore>,
    _dir: TempDir,
}

impl ServerCluster {
    /// Starts `count` stores with short ticks, after `set` has changed their options.
    pub(crate) fn start(count: u64, set: impl Fn(&mut StoreOptions)) -> ServerCluster {
        let dir = TempDir::new().expect("a directory");
        let mut cluster = ServerCluster {
            network: Network::new(),
            receivers: Receivers::default(),
            stores: BTreeMap::new(),
            _dir: dir,
        };
        let members: Vec<StoreId> = (1..=count).map(StoreId).collect();
        for &store in &members {
            let data = cluster._dir.path().join(format!("store{store}"));
            let mut options = StoreOptions::new(store, ClusterId(7), members.clone(), data);
            options.db.node.tick = Duration::from_millis(20);
            options.db.node.stop_timeout = Duration::from_millis(100);
            options.server.stop_grace = Duration::from_millis(100);
            set(&mut options);
            let inner = cluster.network.transport(store);
            let wire =
                BreakableTransport { store, inner, receivers: Arc::clone(&cluster.receivers) };
            let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
            let running = RunningStore::start(options, Arc::new(wire), listener).expect("starts");
            cluster.stores.insert(store, running);
        }
        cluster
    }

    pub(crate) fn client(&self, of: StoreId) -> RedisClient {
        RedisClient::open(self.stores[&of].address(), LONG).unwrap()
    }

    pub(crate) fn status(&self, of: StoreId) -> RegionStatus {
        self.stores[&of].node().status(RegionId::FIRST).expect("there is one region")
    }

    /// Waits for a leader that all stores know.
    pub(crate) fn leader(&self) -> StoreId {
        self.leader_of(&self.stores())
    }

    /// Waits until one of these stores leads, and the others know it.
    pub(crate) fn leader_of(&self, stores: &[StoreId]) -> StoreId {
        until("a leader that all stores know", || {
            let mut statuses = stores.iter().map(|&store| (store, self.status(store)));
            let (leader, _) = statuses.clone().find(|(_, s)| s.role == RoleKind::Leader)?;
            statuses.all(|(_, s)| s.leader == Some(leader)).then_some(leader)
        })
    }

    pub(crate) fn stores(&self) -> Vec<StoreId> {
        self.stores.keys().copied().collect()
    }

    pub(crate) fn others(&self, than: StoreId) -> Vec<StoreId> {
        self.stores().into_iter().filter(|&store| store != than).collect()
    }

    /// Waits for a leader that accepts writes. It first needs a majority to set its clock.
    fn ready_leader(&self) -> StoreId {
        until("a leader that accepts writes", || {
            let leader = self.leader();
            let is_written = self.client(leader).ask("DEL none").text() == "0";
            let status = self.status(leader);
            let is_idle = status.role == RoleKind::Leader && status.pending_proposals == 0;
            (is_written && is_idle).then_some(leader)
        })
    }

    pub(crate) fn leader_and_follower(&self) -> (StoreId, StoreId) {
        let leader = self.ready_leader();
        (leader, self.others(leader)[0])
    }

    /// From now on, drops all packets to and from a store.
    pub(crate) fn cut_off(&self, store: StoreId) {
        self.network.add_filter(Arc::new(move |from, to, _| from != store && to != store));
    }

    /// Returns a flag that is set whenever a request with this text is sent. Call this before
    /// `cut_off`, since it doesn't see what earlier filters drop.
    pub(crate) fn watch_requests(&self, text: &'static str) -> Arc<AtomicBool> {
        let was_sent = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&was_sent);
        self.network.add_filter(Arc::new(move |_, _, packet| {
            if let Packet::Request { body, .. } = packet {
                flag.fetch_or(String::from_utf8_lossy(body).contains(text), Ordering::SeqCst);
            }
            true
        }));
        was_sent
    }

    /// From now on, drops all entries sent to a store, and all replies, which also carry the others' beats.
    pub(crate) fn lose_entries_and_beats(&self, store: StoreId) {
        let is_append = |m: &PeerMessage| matches!(m.message.body, Body::AppendEntries { .. });
        self.network.add_filter(Arc::new(move |_, to, packet| match packet {
            Packet::Raft(messages) => to != store || !messages.iter().any(is_append),
            Packet::Request { .. } => true,
            Packet::Reply { .. } => to != store,
        }));
    }

    pub(crate) fn heal(&self) {
        self.network.clear_filters();
    }

    /// Breaks the connection between two stores, both of which notice.
    pub(crate) fn break_connection(&self, one: StoreId, other: StoreId) {
        let receiver = |of: StoreId| self.receivers.lock().get(&of).cloned().expect("it runs");
        receiver(one).lost(other);
        receiver(other).lost(one);
    }

    pub(crate) fn stop(&mut self, store: StoreId) {
        let running = self.stores.remove(&store).expect("it runs");
        // The test already knows why it has failed.
        let _ = running.stop();
    }

    /// Cuts off the leader of three stores, with a command in its log that it can't commit anymore.
    /// Returns the cluster, that leader and the waiting client.
    pub(crate) fn stranded(
        set: impl Fn(&mut StoreOptions),
        command: &str,
    ) -> (ServerCluster, StoreId, RedisClient) {
        until("a command in the log of a leader that is cut off", || {
            // A new cluster for each attempt, or an outdated status could be mistaken for the
            // result of this command.
            let cluster = ServerCluster::start(3, &set);
            let leader = cluster.ready_leader();
            cluster.cut_off(leader);
            let mut client = cluster.client(leader);
            client.send(format!("{command}\r\n").as_bytes()).unwrap();
            // The store remains leader for a while. On a fast machine, this is long enough.
            let is_in_its_log = until("the command to be proposed, or not", || {
                let status = cluster.status(leader);
                let is_there = status.pending_proposals == 1;
                (is_there || status.role != RoleKind::Leader).then_some(is_there)
            });
            is_in_its_log.then_some((cluster, leader, client))
        })
    }
}

impl Drop for ServerCluster {
    fn drop(&mut self) {
        for running in self.stores.values() {
            let _ = running.stop();
        }
    }
}
