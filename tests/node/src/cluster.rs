//! Scripted tests of a node, in the words of the cluster of stores.

use std::panic::Location;
use std::sync::mpsc::Sender;

use super::clients::Retries;
use super::report::{PROGRESS, report};
use super::trial::Setup;
use super::watch::Watch;
use super::world::World;
use super::{Answer, Broken, Checked, Node, Op, answers, names};
use raftkv_check::time::Time;
use raftkv_record::page::test_name;

/// The key that [`Cluster::wait_leader`] deletes to see a majority at work.
const PROBE: &str = "wait_leader";

const EXPECTATION: &str = "What the test expects";

/// Simulated nodes under the control of a test.
///
/// Whatever the test asserts, Figure 3 must hold after every step, and all answers must be
/// linearizable when the cluster is dropped. A wait fails after 100 election timeouts. If a call
/// of a node hangs, the whole process ends with a report.
pub struct Cluster<N: Node> {
    world: World<N>,
    created_at: &'static Location<'static>,
    /// The message of a panic has had the report.
    is_explained: bool,
    /// Dropping this ends the thread that looks out for a hang.
    _guard: Sender<()>,
}

/// # Starting and looking
impl<N: Node> Cluster<N> {
    /// Starts 1 to 7 nodes, with the ids 1, 2, 3 and so on.
    #[track_caller]
    pub fn sim(nodes: u64, seed: u64) -> Cluster<N> {
        Cluster::new(nodes, seed, None)
    }

    /// Like [`Cluster::sim`], with an [`Io::log_limit`](super::Io::log_limit).
    #[track_caller]
    pub fn with_log_limit(nodes: u64, seed: u64, entries: u64) -> Cluster<N> {
        Cluster::new(nodes, seed, Some(entries))
    }

    #[track_caller]
    fn new(nodes: u64, seed: u64, log_limit: Option<u64>) -> Cluster<N> {
        assert!((1..=7).contains(&nodes), "a cluster has 1 to 7 nodes, not {nodes}");
        let (watch, created_at) = (Watch::default(), Location::caller());
        let _guard = watch.guard(format!(", started at {created_at}"));
        let world = World::new(nodes, seed, log_limit, Setup::of::<N>(), watch);

        let mut cluster = Cluster { world, created_at, is_explained: false, _guard };
        for id in 1..=nodes {
            cluster.must(|world| world.start(id));
        }
        cluster
    }

    /// Returns a node, which must be running.
    #[track_caller]
    pub fn node(&self, id: u64) -> &N {
        self.check_ids(&[id]);
        let Some(node) = self.world.node(id) else { panic!("node {id} is down") };
        node
    }

    /// Returns the ids of all other nodes.
    #[track_caller]
    pub fn others(&self, id: u64) -> Vec<u64> {
        self.check_ids(&[id]);
        self.world.others(&[id])
    }
}

/// # Faults
impl<N: Node> Cluster<N> {
    /// Drops all messages between two groups, including those in flight.
    #[track_caller]
    pub fn partition(&mut self, one: &[u64], other: &[u64]) {
        self.check_ids(one);
        self.check_ids(other);
        assert!(
            one.iter().all(|id| !other.contains(id)),
            "a node is on both sides: {one:?} and {other:?}"
        );
        self.world.partition(one, other);
    }

    /// Cuts a node off from all others. Clients still reach it.
    #[track_caller]
    pub fn isolate(&mut self, id: u64) {
        self.partition(&[id], &self.others(id));
    }

    /// Drops each new message for which `passes(from, to, message)` is false.
    #[track_caller]
    pub fn add_filter(&mut self, passes: impl FnMut(u64, u64, &N::Message) -> bool + 'static) {
        self.world.filters.push(Box::new(passes));
        self.world.note(format!("the filter at {} is added", Location::caller()));
    }

    /// Removes all partitions and filters.
    pub fn heal(&mut self) {
        self.world.heal();
    }

    /// Stops a running node. Its files keep their unsynced changes.
    #[track_caller]
    pub fn stop_server(&mut self, id: u64) {
        self.node(id);
        self.world.stop(id, "killed".to_owned());
    }

    /// Cuts the power of a running node.
    #[track_caller]
    pub fn crash_server(&mut self, id: u64) {
        self.node(id);
        self.world.crash(id);
    }

    /// Starts a node that is down.
    #[track_caller]
    pub fn start_server(&mut self, id: u64) {
        self.check_ids(&[id]);
        assert!(self.world.node(id).is_none(), "node {id} is already running");
        assert!(N::HAS_DISK, "node {id} can't restart, since HAS_DISK is false");
        self.must(|world| world.start(id));
    }
}

/// # Requests
impl<N: Node> Cluster<N> {
    /// Retries an operation on any node until it is done, and returns its result.
    #[track_caller]
    pub fn request(&mut self, op: Op) -> Option<String> {
        check_words(&op);
        self.must(|world| world.execute(op))
    }

    #[track_caller]
    pub fn must_put(&mut self, key: impl Into<String>, value: impl Into<String>) {
        self.request(Op::Put { key: key.into(), value: value.into() });
    }

    #[track_caller]
    pub fn must_delete(&mut self, key: impl Into<String>) {
        self.request(Op::Delete { key: key.into() });
    }

    #[track_caller]
    pub fn get(&mut self, key: impl Into<String>) -> Option<String> {
        self.request(Op::Get { key: key.into() })
    }

    #[track_caller]
    pub fn must_get(&mut self, key: impl Into<String>, value: impl Into<String>) {
        let key = key.into();
        assert_eq!(self.get(&key), Some(value.into()), "the value of {key}");
    }

    #[track_caller]
    pub fn must_get_none(&mut self, key: impl Into<String>) {
        let key = key.into();
        assert_eq!(self.get(&key), None, "the value of {key}");
    }

    /// Asks one running node once, without waiting. Returns a ticket for [`Cluster::result`].
    #[track_caller]
    pub fn submit(&mut self, id: u64, op: Op) -> usize {
        self.node(id);
        check_words(&op);
        let call = self.world.clients.begin(op, Retries::Never);
        self.must(|world| world.ask(id, call));
        call
    }

    /// Returns the answer to [`Cluster::submit`], or `None` if there is none yet.
    #[track_caller]
    pub fn result(&self, ticket: usize) -> Option<Answer> {
        let Some(call) = self.world.clients.calls.get(ticket) else {
            panic!("there is no ticket {ticket}")
        };
        call.end
            .as_ref()
            .map(|end| end.answer.clone())
            .or(call.is_unknown.then_some(Answer::Unknown))
    }
}

/// # Time
impl<N: Node> Cluster<N> {
    /// Lets time pass, such as `ms(100)`.
    #[track_caller]
    pub fn run_for(&mut self, time: Time) {
        self.must(|world| world.run(time, |_| false));
    }

    /// Runs until `look` returns something.
    #[track_caller]
    pub fn wait_for<T>(&mut self, what: &str, mut look: impl FnMut(&mut Self) -> Option<T>) -> T {
        let since = self.world.now;
        loop {
            if let Some(found) = look(self) {
                return found;
            }
            self.must(|world| world.keep_waiting(since, PROGRESS, |_| what.to_owned()));
        }
    }

    /// Waits for a leader, and returns the one of the latest term. Without [`Node::status`], this
    /// waits for a write, and then returns the node that exchanges the most messages.
    #[track_caller]
    pub fn wait_leader(&mut self) -> u64 {
        self.wait_leader_among(&self.world.ids())
    }

    /// Like [`Cluster::wait_leader`], until one of these nodes leads.
    #[track_caller]
    pub fn wait_leader_among(&mut self, nodes: &[u64]) -> u64 {
        self.check_ids(nodes);
        self.wait_for(&format!("a leader among {}", names(nodes)), |cluster| {
            if nodes.iter().any(|id| cluster.world.host(*id).status.is_some()) {
                return cluster.world.leader_among(nodes);
            }
            cluster.must_delete(PROBE);
            cluster.run_for(2 * cluster.world.setup.timeout());
            cluster.world.leader_among(&cluster.world.ids()).filter(|id| nodes.contains(id))
        })
    }

    /// Waits until all running nodes have the highest commit index that one of them has now.
    /// This needs [`Node::status`].
    #[track_caller]
    pub fn must_agree(&mut self) {
        assert!(self.world.statuses().next().is_some(), "no running node has a status");
        self.must(|world| world.agree(world.now, |_| false));
    }

    #[track_caller]
    fn must<T>(&mut self, action: impl FnOnce(&mut World<N>) -> Checked<T>) -> T {
        match action(&mut self.world) {
            Ok(result) => result,
            Err(broken) => {
                self.is_explained = true;
                panic!("{}", self.explain(&broken))
            }
        }
    }

    fn explain(&self, broken: &Broken) -> String {
        report(&test_name(), &self.world, broken, &format!(", started at {}", self.created_at))
    }

    #[track_caller]
    fn check_ids(&self, ids: &[u64]) {
        let all = self.world.ids();
        assert!(!ids.is_empty(), "the list of nodes is empty");
        for id in ids {
            assert!(all.contains(id), "there is no node {id}; the ids are 1 to {}", all.len());
        }
    }
}

impl<N: Node> Drop for Cluster<N> {
    fn drop(&mut self) {
        if self.is_explained {
            return;
        }
        let checked = answers::check(&self.world.clients.calls);
        if std::thread::panicking() {
            let own = Broken::new(EXPECTATION, "the test has panicked".to_owned());
            eprintln!("{}", self.explain(&checked.err().unwrap_or(own)));
        } else {
            self.must(|_| checked);
        }
    }
}

#[track_caller]
fn check_words(op: &Op) {
    for word in [op.key()].into_iter().chain(op.value()) {
        let is_word = !word.is_empty() && !word.contains(char::is_whitespace);
        assert!(is_word, "{word:?} can't be a key or a value: it is empty or has white space");
    }
}
