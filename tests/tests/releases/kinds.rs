//! One case of each kind of file and entry that the other directories lack.
//!
//! | directory | contents |
//! |---|---|
//! | `5934fe6/snapshot` | a snapshot of format 1, on which the log depends |
//! | `5934fe6/large_reply` | a `MULTI` of five `GETSET`, which returned 20 MiB before that was limited |
//! | `removed` | the log of store 3, in which store 4 joins and store 3 leaves, in both encodings |
//! | `5b0f033/joined` | a learner that has joined from a checkpoint |
//! | `5b0f033/split` | a backup of six regions |
//! | `replica` | two of three stores of the example `store`, before and since [`State::VERSION`] |
//!
//! Each round of writes includes `APPEND history NAME` and `SET NAME:empty "" NX`. After 5934fe6, it
//! also has `PERSIST`. The directories are trimmed like those of [`crate::regions`].

use std::io::{self, Read, Write};

use harness::processes::{LONG, wait_for};
use kv::{KvMachine, RegionSnapshot};
use raftstore::disk::{DirDisk, WriteRoute};
use raftstore::identity::StoreFile;
use raftstore::transport::local::Network;
use raftstore::wal::{Wal, WalOptions};
use raftstore::{Machine, Region, RegionId, Replica, State, StoreId};
use tempfile::TempDir;

use crate::recovered::start_alone;
use crate::stores::{STORES, ask, raftkv, unpack_stores};
use crate::{copy, simulated};

/// Runs a command that makes a cluster of a single store, and checks the replies of that store.
fn assert_replies(dir: &TempDir, command: &str, id: u64, replies: &[(&str, &str)]) {
    let output = raftkv(dir.path(), command);
    assert!(output.status.success(), "{output:?}");

    let store = start_alone(&dir.path().join(format!("store{id}"))).unwrap();
    for (line, reply) in replies {
        assert_eq!(ask(&store, line), *reply, "{line}");
    }
    store.stop().unwrap();
}

fn assert_recovered(fixture: &str, id: u64, replies: &[(&str, &str)]) {
    let dir = unpack_stores(fixture, &[StoreId(id)]);
    assert_replies(&dir, &format!("recover --yes store{id}"), id, replies);
}

#[test]
fn a_snapshot_of_format_1_keeps_its_data_and_sessions() {
    let replies = [
        ("ONCE 22 1 INCR checkpoint:once", "1"),
        ("ONCE 24 1 INCR history", "ERR value is not an integer or out of range"),
        ("GET history", "checkpointtailmajority"),
        ("STRLEN filler", "1048576"),
    ];
    assert_recovered("5934fe6/snapshot", 3, &replies);
}

#[test]
fn a_replay_does_not_undo_writes_whose_reply_is_too_large_today() {
    let replies = [("GET key:0", "replaced"), ("GET key:4", "replaced")];
    assert_recovered("5934fe6/large_reply", 1, &replies);
}

#[test]
fn a_store_that_has_joined_keeps_its_data() {
    let replies = [
        ("GET history", "founderstail"),
        ("EXISTS tail:empty", "1"),
        ("TTL tail:persists", "-1"),
        ("PEXPIRETIME tail:expires", "7258118400000"),
    ];
    assert_recovered("5b0f033/joined", 5, &replies);
}

#[test]
fn a_backup_of_several_regions_is_restored() {
    let dir = TempDir::new().unwrap();
    copy("5b0f033/split", &DirDisk::open_with(dir.path(), WriteRoute::Written).unwrap());

    let replies = [
        ("GET a:backup", "-4"),
        ("GET w:backup", "6"),
        ("PEXPIRETIME backup:expires", "7258118400000"),
        ("DBSIZE", "25"),
    ];
    assert_replies(&dir, "restore data.backup store1 --id 1 --peers 1=127.0.0.1:1", 1, &replies);
}

#[test]
fn a_join_and_a_removal_are_replayed() {
    let id = RegionId::FIRST;
    for (release, address) in [("182da50", "127.0.0.1:23194"), ("5b0f033", "127.0.0.1:23094")] {
        let disk = simulated(&format!("{release}/removed/store3"));
        let identity = StoreFile::read(&*disk.mount()).unwrap().unwrap().identity();
        let options = WalOptions { segment_bytes: 16 << 10 };
        let (wal, recovered) = Wal::open(disk.mount(), &identity, options).unwrap();
        let all = 1..recovered.groups[&id].last + 1;
        let entries = wal.reader().entries(id, all, u64::MAX).unwrap();

        let mut machine = KvMachine::in_memory();
        machine.create(Region::first(&STORES));
        assert_eq!(machine.apply(id, &entries).halt, None);

        let snapshot = RegionSnapshot::of(&machine.reader(), id).unwrap();
        let staying = snapshot.region().peers.iter().filter(|peer| !peer.is_leaving);
        let staying: Vec<_> = staying.map(|peer| (peer.store.0, peer.address.as_str())).collect();
        assert_eq!(staying, [(1, ""), (2, ""), (4, address)], "{release}");
    }
}

/// The lines that the example has saved, followed by the commands since then.
#[derive(Clone, Default)]
struct Lines(Vec<u8>);

impl State for Lines {
    const VERSION: u32 = 1;

    type Answer = ();

    fn apply(&mut self, command: &[u8]) {
        self.0.extend_from_slice(command);
        self.0.push(b'\n');
    }

    fn save(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&self.0)
    }

    fn load(saved: &mut dyn Read) -> io::Result<Lines> {
        let mut lines = Vec::new();
        saved.read_to_end(&mut lines)?;
        Ok(Lines(lines))
    }
}

#[test]
fn a_replica_loads_its_state_and_replays_its_log() {
    for (release, version) in [("182da50", 0), ("5b0f033", 1)] {
        let dir = unpack_stores(&format!("{release}/replica"), &STORES[..2]);
        let network = Network::new();
        let replicas = [1, 2].map(|id| {
            let data = dir.path().join(format!("store{id}"));
            Replica::<Lines>::open_near(data, id, &[1, 2, 3], &network).unwrap()
        });

        for replica in &replicas {
            let read = || replica.read(|lines| lines.0.clone()).ok();
            let text = String::from_utf8(wait_for("a read", LONG, read).unwrap()).unwrap();
            assert!(text.starts_with("filler fff"), "{release}");
            assert!(text.contains("\nstate:plain:5 overwritten in state\n"), "{release}");
            assert!(text.ends_with("\nset state:plain:6 overwritten in tail\n"), "{release}");
            assert_eq!(text.matches("\nset tail:plain:").count(), 12, "{release}");
            assert_eq!(replica.version(), version, "{release}");
        }
        replicas.iter().for_each(|replica| replica.stop().unwrap());
    }
}
