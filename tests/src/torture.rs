//! Tests any key-value store in any language. While clients access it, nodes are killed and cut off
//! from each other. Afterwards, the results are checked for linearizability.
//!
//! ```
//! use std::collections::BTreeMap;
//! use std::sync::Mutex;
//!
//! use harness::torture::{NoAnswer, TestedStore, Torture};
//!
//! type Pairs = BTreeMap<String, String>;
//!
//! /// A store of one node that writes every tenth change to its disk.
//! #[derive(Default)]
//! struct Mine(Mutex<(Option<Pairs>, Pairs, u32)>);
//!
//! impl TestedStore for Mine {
//!     fn get(&self, _: usize, key: &str) -> Result<Option<String>, NoAnswer> {
//!         let mine = self.0.lock().unwrap();
//!         mine.0.as_ref().map(|memory| memory.get(key).cloned()).ok_or(NoAnswer::Refused)
//!     }
//!     fn put(&self, _: usize, key: &str, value: &str) -> Result<(), NoAnswer> {
//!         let (memory, disk, writes) = &mut *self.0.lock().unwrap();
//!         let memory = memory.as_mut().ok_or(NoAnswer::Refused)?;
//!         memory.insert(key.into(), value.into());
//!         *writes += 1;
//!         if *writes % 10 == 0 {
//!             *disk = memory.clone();
//!         }
//!         Ok(())
//!     }
//!     fn kill(&self, _: usize) {
//!         self.0.lock().unwrap().0 = None;
//!     }
//!     fn start(&self, _: usize) {
//!         let mut mine = self.0.lock().unwrap();
//!         mine.0 = Some(mine.1.clone());
//!     }
//! }
//!
//! let store = Mine::default();
//! store.start(0);
//! let why = Torture::new(1).run(&store).unwrap_err();
//! assert!(why.contains("node 0 is killed"), "{why}");
//! ```
//!
//! If a program speaks the Redis protocol, there's no need to write any code: `cargo run -p tests
//! --bin torture -- --help`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use fastrand::Rng;
use parking_lot::Mutex;
use tempfile::TempDir;

use crate::linearizability::{CallOutcome, History, Judgement, Model, check};
use crate::processes::{ChildProcess, LONG, Ports, RedisClient, RedisReply, wait_for};

/// Between two faults, clients must get at least this many answers.
const ANSWERS_BETWEEN_FAULTS: u64 = 5;

/// For the linearizability checker.
const STEPS_MAX: u64 = 10_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoAnswer {
    /// The write has had no effect, and never will.
    Refused,
    /// The write may take effect (e.g. after a timeout or a lost connection).
    Unknown,
}

/// The store under test. Note that several threads call these methods at the same time.
pub trait TestedStore: Sync {
    /// Reads the value of a key from a node.
    fn get(&self, node: usize, key: &str) -> Result<Option<String>, NoAnswer>;

    /// Writes a value through a node.
    fn put(&self, node: usize, key: &str, value: &str) -> Result<(), NoAnswer>;

    /// Kills a node, like `kill -9`.
    fn kill(&self, node: usize);

    /// Starts a node again from its disk.
    fn start(&self, node: usize);

    /// The number of nodes (numbered from 0).
    fn nodes(&self) -> usize {
        1
    }

    /// Cuts off the nodes in `side` from all others, or ends the partition if `side` is empty.
    /// Returns false if the store doesn't support this.
    fn partition(&self, side: &[usize]) -> bool {
        let _ = side;
        false
    }
}

#[derive(Clone, Copy, Debug)]
pub struct Torture {
    pub clients: usize,
    pub keys: usize,
    /// The number of times that a node is killed.
    pub kills: usize,
    /// The number of network partitions, each of which isolates a single node.
    pub partitions: usize,
    /// Time between two faults, not counting the time needed for a few responses.
    pub pause: Duration,
    pub seed: u64,
}

/// TinyKV's tests of this kind, by name: clients, kills and partitions.
pub const SUITE: [(&str, usize, usize, usize); 7] = [
    ("Basic2B", 1, 0, 0),
    ("Concurrent2B", 5, 0, 0),
    ("OnePartition2B", 1, 0, 1),
    ("ManyPartitionsManyClients2B", 5, 0, 10),
    ("PersistOneClient2B", 1, 10, 0),
    ("PersistConcurrent2B", 5, 10, 0),
    ("PersistPartition2B", 5, 10, 10),
];

#[derive(Clone, PartialEq, Eq)]
enum KeyEvent {
    Get,
    Put(String),
    Fault(String),
}

impl fmt::Debug for KeyEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            KeyEvent::Get => f.write_str("get"),
            KeyEvent::Put(value) => write!(f, "put {value}"),
            KeyEvent::Fault(what) => write!(f, "--- {what} ---"),
        }
    }
}

/// The model of a single key.
struct Register;

impl Model for Register {
    type Op = KeyEvent;
    type Answer = Option<String>;
    type State = Option<String>;

    fn begin(&self) -> Option<String> {
        None
    }

    fn apply(&self, state: &mut Option<String>, event: &KeyEvent) -> Option<String> {
        match event {
            KeyEvent::Get => state.clone(),
            KeyEvent::Put(value) => {
                *state = Some(value.clone());
                None
            }
            KeyEvent::Fault(_) => None,
        }
    }

    fn is_read(&self, event: &KeyEvent, _: &Option<String>) -> bool {
        !matches!(event, KeyEvent::Put(_))
    }
}

type Histories = BTreeMap<String, Mutex<History<KeyEvent, Option<String>>>>;

impl Torture {
    /// Returns the default settings: four clients, three keys, ten kills and ten partitions.
    pub fn new(seed: u64) -> Torture {
        let pause = Duration::from_millis(20);
        Torture { clients: 4, keys: 3, kills: 10, partitions: 10, pause, seed }
    }

    /// Runs clients while faults are injected, and returns the number of responses. An
    /// error describes the impossible response and the events around it, or says that the
    /// store has stopped answering. A history that the checker can't decide is an error too, as is
    /// a run in which no read or no write succeeded.
    pub fn run(&self, store: &dyn TestedStore) -> Result<u64, String> {
        // Previous runs may have left some keys.
        static RUNS: AtomicU64 = AtomicU64::new(0);
        let run = RUNS.fetch_add(1, Ordering::Relaxed);
        let name = |n| format!("{}-{run}-{n}", std::process::id());
        let histories: Histories = (0..self.keys).map(|n| (name(n), Mutex::default())).collect();
        let (is_over, answered) = (AtomicBool::new(false), AtomicU64::new(0));
        let faults = thread::scope(|scope| {
            for client in 1..=self.clients {
                let (histories, is_over, answered) = (&histories, &is_over, &answered);
                scope.spawn(move || self.work(store, client, histories, is_over, answered));
            }
            let faults = self.disturb(store, &histories, &answered);
            is_over.store(true, Ordering::Relaxed);
            faults
        })?;
        let mut answers = 0;
        for (key, history) in &histories {
            for node in 0..store.nodes() {
                ask(store, 0, node, key, KeyEvent::Get, history);
            }
            let history = history.lock();
            // The history also contains the faults.
            answers += history.tally().answered - faults;
            judge(&history, STEPS_MAX)?;
        }

        if !has_answer(&histories, |event| matches!(event, KeyEvent::Put(_))) {
            return Err("no write succeeded, so there is nothing to check".to_owned());
        }
        if !has_answer(&histories, |event| *event == KeyEvent::Get) {
            return Err("no read succeeded, so there is nothing to check".to_owned());
        }
        Ok(answers)
    }

    fn work(
        &self,
        store: &dyn TestedStore,
        client: usize,
        histories: &Histories,
        is_over: &AtomicBool,
        answered: &AtomicU64,
    ) {
        let mut rng = Rng::with_seed(self.seed << 8 | client as u64);
        let keys: Vec<&String> = histories.keys().collect();
        for serial in 0.. {
            if is_over.load(Ordering::Relaxed) {
                return;
            }
            let (key, node) = (keys[rng.usize(..keys.len())], rng.usize(..store.nodes()));
            let event = if rng.bool() {
                KeyEvent::Get
            } else {
                KeyEvent::Put(format!("{client}.{serial}"))
            };
            let is_answered = ask(store, client, node, key, event, &histories[key]);
            answered.fetch_add(is_answered.into(), Ordering::Relaxed);
            thread::sleep(Duration::from_micros(rng.u64(..2000)));
        }
    }

    /// Injects the faults, with some answers before each, and returns how many there were. Fails if
    /// the store stops answering.
    fn disturb(
        &self,
        store: &dyn TestedStore,
        histories: &Histories,
        answered: &AtomicU64,
    ) -> Result<u64, String> {
        let mut rng = Rng::with_seed(self.seed);
        let note = |what: String| {
            for history in histories.values() {
                let mut history = history.lock();
                let call = history.invoke(0, KeyEvent::Fault(what.clone()));
                history.answer(call, None);
            }
        };
        let (mut kills, mut partitions, mut faults) = (self.kills, self.partitions, 0);
        let work = |answers: u64| {
            let enough = answered.load(Ordering::Relaxed) + answers;
            let is_enough = || (answered.load(Ordering::Relaxed) >= enough).then_some(());
            wait_for("answers from the store", LONG, is_enough)?;
            thread::sleep(self.pause);
            Ok::<_, String>(())
        };
        work(10 * ANSWERS_BETWEEN_FAULTS)?;
        while kills + partitions > 0 {
            let node = rng.usize(..store.nodes());
            if rng.usize(..kills + partitions) < kills {
                kills -= 1;
                store.kill(node);
                note(format!("node {node} is killed"));
                faults += 1;
                thread::sleep(self.pause / 4);
                store.start(node);
            } else {
                partitions -= 1;
                if store.nodes() > 1 && store.partition(&[node]) {
                    note(format!("node {node} is cut off"));
                    faults += 1;
                    thread::sleep(self.pause);
                    store.partition(&[]);
                }
            }
            work(ANSWERS_BETWEEN_FAULTS)?;
        }

        let skipped = (self.kills + self.partitions) as u64 - faults;
        if skipped > 0 {
            eprintln!("skipped {skipped} partitions, since the store can't be partitioned");
        }
        Ok(faults)
    }
}

fn ask(
    store: &dyn TestedStore,
    client: usize,
    node: usize,
    key: &str,
    event: KeyEvent,
    history: &Mutex<History<KeyEvent, Option<String>>>,
) -> bool {
    let call = history.lock().invoke(client, event.clone());
    let answer = match &event {
        KeyEvent::Put(value) => store.put(node, key, value).map(|()| None),
        _ => store.get(node, key),
    };
    let is_answered = answer.is_ok();
    match answer {
        Ok(answer) => history.lock().answer(call, answer),
        Err(NoAnswer::Refused) => history.lock().refuse(call),
        Err(NoAnswer::Unknown) => {}
    }
    is_answered
}

fn has_answer(histories: &Histories, is_wanted: fn(&KeyEvent) -> bool) -> bool {
    histories.values().any(|history| {
        let history = history.lock();
        let mut wanted = history.calls().iter().filter(|call| is_wanted(&call.op));
        wanted.any(|call| matches!(call.outcome, CallOutcome::Answered { .. }))
    })
}

/// Checks the history of a key.
fn judge(history: &History<KeyEvent, Option<String>>, steps_max: u64) -> Result<(), String> {
    let read = history.calls().iter().filter_map(|call| match &call.outcome {
        CallOutcome::Answered { answer, .. } => answer.as_ref(),
        _ => None,
    });
    let read: BTreeSet<&String> = read.collect();

    // An unanswered call only matters if its value was read. The others just prolong the search.
    let mut relevant = History::new();
    for call in history.calls() {
        let was_read = matches!(&call.op, KeyEvent::Put(value) if read.contains(value));
        if was_read || call.outcome != CallOutcome::Unknown {
            relevant.push(call.clone());
        }
    }

    match check(&Register, &relevant, steps_max) {
        Judgement::Violation(why) => {
            Err(format!("{why}\nAround that time:\n{}", told(history, why.placed)))
        }
        other => other.into_result().map_err(|why| format!("{why}. Use fewer clients per key")),
    }
}

/// Formats the history around an event, one event per line.
fn told(history: &History<KeyEvent, Option<String>>, at: usize) -> String {
    let mut text = String::new();
    for call in history.calls().iter().skip(at.saturating_sub(10)).take(20) {
        let client = call.client;
        // Writing to a string always works.
        let _ = match (&call.op, &call.outcome) {
            (KeyEvent::Fault(_), _) => writeln!(text, "  {:?}", call.op),
            (KeyEvent::Get, CallOutcome::Answered { answer, .. }) => {
                writeln!(
                    text,
                    "  client {client}: get = {}",
                    answer.as_deref().unwrap_or("nothing")
                )
            }
            (op, CallOutcome::Answered { .. }) => writeln!(text, "  client {client}: {op:?}"),
            (KeyEvent::Get, _) => Ok(()),
            (op, _) => writeln!(text, "  client {client}: {op:?}, without an answer"),
        };
    }
    text
}

pub struct TestedPrograms {
    /// With placeholders, see [`TestedPrograms::new`].
    command: String,
    nodes: usize,
    dir: TempDir,
    running: Mutex<BTreeMap<usize, ChildProcess>>,
    ports: Ports,
}

impl TestedPrograms {
    /// Starts `nodes` processes, and waits until all of them respond. In the command,
    /// `{port}` stands for the client port, `{dir}` for a directory that survives `kill -9`,
    /// `{id}` for a number starting at 1, and `{peer1}` to `{peer8}` for ports that the nodes
    /// can use among themselves.
    pub fn new(command: &str, nodes: usize) -> Result<TestedPrograms, String> {
        let store = TestedPrograms {
            command: command.to_owned(),
            nodes,
            dir: TempDir::new().map_err(|e| e.to_string())?,
            running: Mutex::default(),
            ports: Ports::reserve()?,
        };
        (0..nodes).try_for_each(|node| store.try_start(node))?;
        for node in 0..nodes {
            store
                .wait_for_answer(node)
                .map_err(|why| format!("{why}; it has printed:\n{}", store.log(node)))?;
        }
        Ok(store)
    }

    /// Waits until a node responds, but fails immediately if its process has exited.
    fn wait_for_answer(&self, node: usize) -> Result<(), String> {
        wait_for(&format!("an answer of node {node}"), Duration::from_secs(20), || {
            let ended = self.running.lock().get_mut(&node).and_then(ChildProcess::ended);
            match ended {
                Some(status) => Some(Err(format!("node {node} has ended: {status}"))),
                None => self.get(node, "first").ok().map(|_| Ok(())),
            }
        })?
    }

    fn log_path(&self, node: usize) -> PathBuf {
        self.dir.path().join(format!("log{node}"))
    }

    fn log(&self, node: usize) -> String {
        std::fs::read_to_string(self.log_path(node)).unwrap_or_default()
    }

    fn try_start(&self, node: usize) -> Result<(), String> {
        let dir = self.dir.path().join(format!("node{node}"));
        std::fs::create_dir_all(&dir).map_err(|e| format!("{}: {e}", dir.display()))?;
        let half = Ports::COUNT / 2;
        let mut command = self.command.replace("{port}", &self.ports.at(node as u16).to_string());
        command = command.replace("{dir}", &dir.display().to_string());
        command = command.replace("{id}", &(node + 1).to_string());
        for peer in 0..half {
            let port = self.ports.at(half + peer).to_string();
            command = command.replace(&format!("{{peer{}}}", peer + 1), &port);
        }
        let mut words = command.split_whitespace().map(str::to_owned);
        let program = words.next().ok_or("the command is empty")?;
        let args: Vec<String> = words.collect();
        let process = ChildProcess::start(Path::new(&program), &args, &self.log_path(node))?;
        self.running.lock().insert(node, process);
        Ok(())
    }

    /// Sends a command on a new connection.
    fn ask(&self, node: usize, words: &[&str]) -> Result<RedisReply, NoAnswer> {
        let address = ([127, 0, 0, 1], self.ports.at(node as u16)).into();
        let client = RedisClient::open(address, Duration::from_secs(5));
        let mut client = client.map_err(|_| NoAnswer::Refused)?;
        match client.call(words) {
            // The errors of some programs don't say whether a write took effect.
            Ok(RedisReply::Error(_)) | Err(_) => Err(NoAnswer::Unknown),
            Ok(reply) => Ok(reply),
        }
    }
}

impl TestedStore for TestedPrograms {
    fn get(&self, node: usize, key: &str) -> Result<Option<String>, NoAnswer> {
        match self.ask(node, &["GET", key])? {
            RedisReply::Bulk(None) => Ok(None),
            reply => Ok(Some(reply.text())),
        }
    }

    fn put(&self, node: usize, key: &str, value: &str) -> Result<(), NoAnswer> {
        self.ask(node, &["SET", key, value]).map(drop)
    }

    fn kill(&self, node: usize) {
        // Dropping a process kills it.
        drop(self.running.lock().remove(&node));
    }

    fn start(&self, node: usize) {
        if let Err(why) = self.try_start(node) {
            eprintln!("node {node} does not start: {why}");
        }
        // It would be pointless to send requests before the node is ready, and a slow start could
        // use up the entire test.
        if let Err(why) = self.wait_for_answer(node) {
            eprintln!("{why}");
        }
    }

    fn nodes(&self) -> usize {
        self.nodes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_write_among_unanswered_ones_never_passes() {
        let mut history = History::new();
        for value in 0..100 {
            history.invoke(1, KeyEvent::Put(value.to_string()));
        }
        let read = history.invoke(2, KeyEvent::Get);
        history.answer(read, Some("7".to_owned()));
        assert_eq!(judge(&history, 100), Ok(()));

        let read = history.invoke(2, KeyEvent::Get);
        history.answer(read, None);
        assert!(judge(&history, 100).unwrap_err().contains("cannot"));
        assert!(judge(&history, 1).unwrap_err().contains("undecided"));
    }

    /// Answers either reads or writes.
    struct OneSided {
        reads: bool,
    }

    impl TestedStore for OneSided {
        fn get(&self, _: usize, _: &str) -> Result<Option<String>, NoAnswer> {
            self.reads.then_some(None).ok_or(NoAnswer::Unknown)
        }

        fn put(&self, _: usize, _: &str, _: &str) -> Result<(), NoAnswer> {
            (!self.reads).then_some(()).ok_or(NoAnswer::Unknown)
        }

        fn kill(&self, _: usize) {}

        fn start(&self, _: usize) {}
    }

    #[test]
    fn a_store_must_answer_both_reads_and_writes() {
        let torture = Torture { kills: 0, partitions: 0, ..Torture::new(1) };
        assert!(torture.run(&OneSided { reads: true }).unwrap_err().starts_with("no write"));
        assert!(torture.run(&OneSided { reads: false }).unwrap_err().starts_with("no read"));
    }
}
