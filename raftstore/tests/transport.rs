//! Replicas over a [`Transport`] of the program's own.

#[path = "../examples/transport/wire.rs"]
mod wire;

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftstore::transport::{Inbox, SendError, Transport};
use raftstore::{Replica, ReplicaBuilder, ReplicaError, State, StoreId};
use tempfile::TempDir;

use self::wire::Wire;

const FOUNDERS: [(u64, &str); 3] = [(1, ""), (2, ""), (3, "")];

/// All commands in a row.
#[derive(Clone, Default)]
struct Text(Vec<u8>);

impl State for Text {
    type Answer = ();

    fn apply(&mut self, command: &[u8]) {
        self.0.extend_from_slice(command);
    }

    fn save(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&self.0)
    }

    fn load(saved: &mut dyn Read) -> io::Result<Text> {
        let mut text = Vec::new();
        saved.read_to_end(&mut text)?;
        Ok(Text(text))
    }
}

fn builder(dir: &TempDir, id: u64) -> ReplicaBuilder<Text> {
    Replica::builder(dir.path().join(id.to_string()))
        .request_timeout(Duration::from_secs(60))
        .allow_memory_fs()
}

#[test]
fn the_example_keeps_out_an_emptied_store() {
    let (dir, inboxes) = (TempDir::new().expect("a directory"), Arc::default());
    let open = |id| {
        let inboxes = Arc::clone(&inboxes);
        let builder = builder(&dir, id).transport(|id| Arc::new(Wire(id, inboxes)));
        builder.open(id, FOUNDERS).expect("it opens")
    };

    let [one, two, three] = [1, 2, 3].map(open);
    three.read(|_| ()).expect("the cluster begins");
    drop(three);
    while one.propose("kept").is_err() {}
    drop((one, two));

    std::fs::remove_dir_all(dir.path().join("2")).expect("it is not in use");
    let [two, three] = [2, 3].map(open);
    let why = two.wait().expect_err("it has lost its data").to_string();
    assert!(why.contains("a different data directory"), "{why}");

    let _one = open(1);
    assert_eq!(three.read(|text| text.0.starts_with(b"kept")), Ok(true));
}

/// Loses, repeats and holds back messages, and reports errors for some that it delivers. It also has a
/// limit on size, and is often full.
struct Faulty(Wire, Arc<Mutex<Faults>>);

struct Faults {
    random: fastrand::Rng,
    message_bytes_max: usize,
    /// These outlast restarts.
    held: Vec<(StoreId, Vec<u8>)>,
}

impl Transport for Faulty {
    fn start(&self, inbox: Inbox) -> io::Result<()> {
        self.0.start(inbox)
    }

    fn send(&self, to: StoreId, message: Vec<u8>) -> Result<(), SendError> {
        let Faults { random, message_bytes_max, held } = &mut *self.1.lock();
        if message.len() > *message_bytes_max {
            return Err(SendError::TooLarge);
        }
        if held.len() > 20 {
            let (to, late) = held.swap_remove(random.usize(..held.len()));
            let _ = self.0.send(to, late);
        }
        match random.u8(..20) {
            0 => Ok(()),
            1 => {
                held.push((to, message));
                Ok(())
            }
            2 => self.0.send(to, message).and(Err(SendError::Unreachable)),
            3..6 => {
                held.push((to, message.clone()));
                self.0.send(to, message)
            }
            6..8 => Err(SendError::Full),
            _ => self.0.send(to, message),
        }
    }

    fn stop(&self) {
        self.0.stop();
    }
}

/// Restarts each store once under faults. The last one misses enough to need a snapshot.
fn run_with_faults(seed: u64) {
    println!("seed {seed}");
    let (dir, inboxes) = (TempDir::new().expect("a directory"), Arc::default());
    let mut random = fastrand::Rng::with_seed(seed);
    let message_bytes_max = 1 << random.u8(17..23);
    let faults = Arc::new(Mutex::new(Faults { random, message_bytes_max, held: Vec::new() }));
    let open = |id| {
        let (inboxes, faults) = (Arc::clone(&inboxes), Arc::clone(&faults));
        let builder = builder(&dir, id).transport(|id| Arc::new(Faulty(Wire(id, inboxes), faults)));
        builder.open(id, FOUNDERS).expect("it opens")
    };
    let mut stores = BTreeMap::from([1, 2, 3].map(|id| (id, open(id))));
    stores.values().for_each(|store| store.read(|_| ()).expect("the cluster begins"));

    // Each command is one byte, followed by zeros.
    let mut outcomes = Vec::new();
    let mut propose = |stores: &BTreeMap<u64, Replica<Text>>, bytes: usize| {
        let names = outcomes.len() as u8 + 1..;
        let command = |name: u8| [vec![name], vec![0; bytes]].concat();
        let futures = stores
            .values()
            .cycle()
            .zip(names)
            .take(8)
            .map(|(it, name)| it.propose_async(command(name)));
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        outcomes.extend(Vec::from_iter(futures).into_iter().map(|future| runtime.block_on(future)));
    };
    for id in 1..=3 {
        propose(&stores, 0);
        stores.remove(&id);
        propose(&stores, 0);
        let is_compacted = |store: &Replica<Text>| store.node().statuses()[0].compacted > 0;
        while id == 3 && !stores.values().all(is_compacted) {
            propose(&stores, 1 << 20);
        }
        stores.insert(id, open(id));
    }

    let names = |text: &Text| Vec::from_iter(text.0.iter().copied().filter(|byte| *byte != 0));
    let applied = stores[&3].read(names).expect("it catches up");
    assert!(stores[&3].node().counters().snapshot_bytes_received > 4 << 20);
    for (name, outcome) in (1..).zip(&outcomes) {
        let count = applied.iter().filter(|byte| **byte == name).count();
        match outcome {
            Ok(()) => assert_eq!(count, 1, "seed {seed}: command {name}"),
            Err(ReplicaError::Unknown(_)) => assert!(count <= 1, "seed {seed}: command {name}"),
            Err(_) => assert_eq!(count, 0, "seed {seed}: command {name}"),
        }
    }
}

#[test]
fn commands_run_once_and_snapshots_arrive_on_a_faulty_network() {
    run_with_faults(fastrand::u64(..));
}

#[test]
#[ignore = "long"]
fn commands_run_once_with_many_seeds() {
    (0..10).for_each(|_| run_with_faults(fastrand::u64(..)));
}
