//! Valid commands, sent to a cluster with faults.
//!
//! If a test depends on a timeout, it is short. All others are so long that only something that
//! hangs would reach them.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use harness::processes::{LONG, RedisReply};
use kv::store::StoreOptions;
use parking_lot::Mutex;
use raftstore::StoreId;
use raftstore::disk::sim::Fault;
use raftstore::disk::{Disk, SimDisk};

use super::SeenErrors;
use super::cluster::{ServerCluster, until};

const NO_LEADER: &str = "TRYAGAIN no leader answered in time; nothing was done";
const MAYBE: &str = "the command may or may not take effect";

/// Makes all timeouts between stores longer than the test.
pub(crate) fn patient(options: &mut StoreOptions) {
    options.db.leader_timeout = LONG;
    options.server.answer_timeout = LONG;
    options.db.node.store.read_deadline_ticks = 1_000_000;
}

/// A leader loses its quorum during a write, and has to tell its clients in time.
pub(crate) fn too_slow(told: &SeenErrors) {
    let set = |options: &mut StoreOptions| {
        patient(options);
        options.server.answer_timeout = Duration::from_millis(200);
    };
    let (cluster, leader, mut writer) = ServerCluster::stranded(set, "SET k stranded");
    let late = format!("UNKNOWN there was no result in time; {MAYBE}");
    told.note("a write under way", writer.reply().unwrap(), &late);
    let mut client = cluster.client(leader);
    told.note("a read", client.ask("GET k"), "TRYAGAIN there was no result in time");
    for (command, begin) in
        [("SET k v", &late[..]), ("GET k", "TRYAGAIN there was no result in time")]
    {
        assert_eq!(client.ask("MULTI").text(), "OK");
        assert_eq!(client.ask(command).text(), "QUEUED");
        told.note("a transaction", client.ask("EXEC"), begin);
    }
}

/// Lets requests give up soon.
fn impatient(options: &mut StoreOptions) {
    patient(options);
    options.db.leader_timeout = Duration::from_millis(200);
    options.db.node.store.read_deadline_ticks = 10;
}

/// A store gets no new entries, and knows of no other store that could serve its clients.
pub(crate) fn a_store_that_lags(told: &SeenErrors) {
    let cluster = ServerCluster::start(3, impatient);
    let lagging = until("a read on a store that misses a write", || {
        cluster.heal();
        let (leader, follower) = cluster.leader_and_follower();
        cluster.lose_entries_and_beats(follower);
        cluster.client(leader).ask("SET ahead yes");
        let reply = cluster.client(follower).ask("GET ahead");
        reply.is_error("TRYAGAIN this store ").then_some(reply)
    });
    let why = "TRYAGAIN this store has not caught up with the leader; nothing was done";
    told.note("GET", lagging, why);
}

/// An isolated store, a single store, and a leader whose reply is lost.
pub(crate) fn no_leader(told: &SeenErrors) {
    let mut cluster = ServerCluster::start(3, impatient);
    let unknown = until("a write whose answer is lost", || {
        cluster.heal();
        let (leader, follower) = cluster.leader_and_follower();
        // Either its reply or its entry would tell the follower the outcome.
        cluster.lose_entries_and_beats(follower);
        let reply = cluster.client(follower).ask("SET forwarded yes");
        // If the leader hasn't changed in the meantime, the write has succeeded.
        let is_late = reply.is_error("UNKNOWN ") && !reply.is_error("UNKNOWN the leader was lost");
        (is_late && cluster.client(leader).ask("GET forwarded").text() == "yes").then_some(reply)
    });
    told.note("SET", unknown, &format!("UNKNOWN there was no result in time; {MAYBE}"));

    cluster.heal();
    let (_, follower) = cluster.leader_and_follower();
    let was_sent = cluster.watch_requests("isolated");
    cluster.cut_off(follower);
    let mut client = cluster.client(follower);
    let wait_until_lost = |cluster: &ServerCluster| {
        let has_lost = || cluster.status(follower).leader.is_none().then_some(());
        until("a store to give its leader up", has_lost);
    };
    let refused = (0..3).find_map(|_| {
        wait_until_lost(&cluster);
        let reply = client.ask("SET k isolated");
        // For a moment, the store may still relay to a deputy. It then can't know the outcome.
        let was_relayed = was_sent.swap(false, Ordering::SeqCst) && reply.is_error("UNKNOWN ");
        (!was_relayed).then_some(reply)
    });
    told.note("SET", refused.expect("the store stops relaying"), NO_LEADER);
    told.note("GET", client.ask("GET k"), NO_LEADER);
    cluster.heal();
    cluster.leader();
    let value = until("a read", || match client.ask("GET k") {
        RedisReply::Error(_) => None,
        value => Some(value),
    });
    assert_eq!(value, RedisReply::Bulk(None), "nothing was done");

    cluster.others(follower).into_iter().for_each(|store| cluster.stop(store));
    wait_until_lost(&cluster);
    told.note("SET", client.ask("SET k v"), NO_LEADER);
    told.note("GET", client.ask("GET k"), NO_LEADER);
}

/// The connection to the leader is lost during a write.
pub(crate) fn a_connection_that_breaks(told: &SeenErrors) {
    let lost = until("a write whose leader is gone", || {
        // A new cluster, or the write of an earlier attempt could be mistaken for this one.
        let cluster = ServerCluster::start(3, |options| {
            patient(options);
            // For half of this time, the follower still hopes to find the write in its log.
            options.db.leader_timeout = Duration::from_secs(4);
        });
        let (leader, follower) = cluster.leader_and_follower();
        let term = cluster.status(leader).term;
        let still_leads = || cluster.leader() == leader && cluster.status(leader).term == term;
        cluster.lose_entries_and_beats(follower);
        let mut client = cluster.client(follower);
        client.send(b"INCR n\r\n").unwrap();
        let mut witness = cluster.client(leader);
        until("it to be done, or an election", || {
            let is_done = matches!(witness.ask("GET n"), RedisReply::Bulk(Some(_)));
            (is_done || !still_leads()).then_some(())
        });
        // After an election, the write may be waiting on another connection.
        if !still_leads() {
            return None;
        }
        cluster.break_connection(follower, leader);
        let reply = client.reply().unwrap();
        reply.is_error("UNKNOWN the leader ").then_some(reply)
    });
    told.note("INCR", lost, &format!("UNKNOWN the leader was lost; {MAYBE}"));
}

/// Tests that there's a limit on pending requests if a leader can't commit or confirm anything.
pub(crate) fn a_leader_that_stops(told: &SeenErrors) {
    let set = |options: &mut StoreOptions| {
        patient(options);
        options.db.node.requests_max = 2;
        // Without a quorum, it remains leader for at least a second.
        options.db.node.tick *= 5;
    };
    let (mut cluster, leader, mut writer) = ServerCluster::stranded(set, "INCR n");
    let mut reader = cluster.client(leader);
    reader.send(b"GET n\r\n").unwrap();
    until("the read to wait", || (cluster.status(leader).pending_reads > 0).then_some(()));
    let busy = "BUSY too many requests are waiting; nothing was done";
    let mut third = cluster.client(leader);
    told.note("SET", third.ask("SET k v"), busy);
    told.note("GET", third.ask("GET k"), busy);
    cluster.stop(leader);
    let begin = format!("UNKNOWN the store is shutting down; {MAYBE}");
    told.note("INCR", writer.reply().unwrap(), &begin);
    told.note("GET", reader.reply().unwrap(), "TRYAGAIN the store is shutting down");
}

/// The leader is isolated, and the followers compact their logs. When it returns, it gets a
/// snapshot, which doesn't show what happened to its command.
pub(crate) fn overtaken(told: &SeenErrors) {
    let set = |options: &mut StoreOptions| {
        patient(options);
        options.db.node.store.compact_entries = 4;
        options.db.node.store.log_gc_count_limit = 8;
        options.db.checkpoints.log_bytes_min = 64;
    };
    let (cluster, old, mut writer) = ServerCluster::stranded(set, "SET k stranded");
    let last = cluster.status(old).last;
    let others = cluster.others(old);
    let mut client = cluster.client(cluster.leader_of(&others));
    until("the log to go on without the old leader", || {
        let _ = client.ask("SET k v");
        others.iter().all(|&store| cluster.status(store).compacted > last).then_some(())
    });
    cluster.heal();
    let begin = format!("UNKNOWN a snapshot replaced the log before the result was known; {MAYBE}");
    told.note("SET", writer.reply().unwrap(), &begin);
}

/// The simulated disk of each store, by directory.
static DRIVES: Mutex<BTreeMap<PathBuf, SimDisk>> = Mutex::new(BTreeMap::new());

fn simulated(path: &Path) -> io::Result<Arc<dyn Disk>> {
    let mut drives = DRIVES.lock();
    Ok(drives.entry(path.to_owned()).or_insert_with(|| SimDisk::new(1)).mount())
}

/// Starts a single store with a simulated disk.
fn on_a_drive(set: impl Fn(&mut StoreOptions)) -> (ServerCluster, SimDisk) {
    let path = Mutex::new(PathBuf::new());
    let cluster = ServerCluster::start(1, |options| {
        patient(options);
        options.db.open_disk = simulated;
        options.db.wal.segment_bytes = 1 << 20;
        path.lock().clone_from(&options.db.data);
        set(options);
    });
    let drive = DRIVES.lock()[&*path.lock()].clone();
    cluster.leader();
    (cluster, drive)
}

/// Checks that a full disk rejects writes, but still accepts deletes, and that clients get an error if
/// there are too many of them. No room comes meanwhile, so a store that waited for it would time out.
pub(crate) fn a_disk_without_room(told: &SeenErrors) {
    const STORE: StoreId = StoreId(1);
    let (cluster, drive) = on_a_drive(|options| options.server.clients_max = 2);
    let mut client = cluster.client(STORE);
    let mut other = cluster.client(STORE);
    assert_eq!(client.ask("PING").text(), "PONG");
    assert_eq!(other.ask("PING").text(), "PONG");
    let mut third = cluster.client(STORE);
    told.note("connect", third.reply().unwrap(), "ERR max number of clients reached");
    assert!(third.is_closed());

    assert_eq!(client.ask("SET k v").text(), "OK");
    drive.set_capacity(Some(drive.used()));
    // The log may not have prepared its next file yet, in which case even the first
    // write is refused.
    let value = vec![b'x'; 100 << 10];
    let refused = until("a write that there is no room for", || {
        let reply = client.call(&[&b"SET"[..], b"k", &value]).unwrap();
        (!reply.is_ok()).then_some(reply)
    });
    told.note("SET", refused, "OOM the disk of store 1 is full; nothing was done. ");
    assert_eq!(client.ask("DEL k").text(), "1", "that makes room");
    drive.set_capacity(None);
    until("room", || client.ask("SET k v").is_ok().then_some(()));
}

/// A store exceeds its memory limit, and a client exceeds its share.
pub(crate) fn a_store_without_memory(told: &SeenErrors) {
    const MAX: usize = 4 << 20;
    let used = std::hint::black_box(vec![1_u8; 2 * MAX]);
    let cluster = ServerCluster::start(1, |options| {
        patient(options);
        options.server.memory_max = MAX as u64;
    });
    let mut client = cluster.client(cluster.leader());
    let refused = "OOM command not allowed when used memory > 'maxmemory'. ";
    told.note("SET", client.ask("SET k v"), refused);
    assert_eq!(client.ask("DEL k").text(), "0", "a delete is no more data");
    drop(used);

    let closed = until("a client with much input to be told", || {
        let mut client = cluster.client(StoreId(1));
        // The server may close the connection before everything is sent, in which case
        // there's no reply.
        let begin = b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$4000000\r\n";
        client.send(&[&begin[..], &[b'x'; MAX / 2]].concat()).ok()?;
        client.reply().ok()
    });
    told.note("much input", closed, "OOM this client has too much unprocessed data");
}

/// The disk fails during a write. This stops the store, but its server should still respond.
pub(crate) fn a_disk_that_fails(told: &SeenErrors) {
    let (_cluster, mut client, unknown) = until("a write to be interrupted", || {
        let (cluster, drive) = on_a_drive(|_| {});
        let mut client = cluster.client(StoreId(1));
        until("the leader to accept writes", || client.ask("SET k v").is_ok().then_some(()));
        // The next disk operation may or may not belong to a request.
        let reply = until("a write that fails", || {
            drive.fail(0, Fault::Error);
            let reply = client.ask("SET k v");
            reply.is_error("").then_some(reply)
        });
        // If the store failed before the write reached its state machine, try again with a new one.
        let is_hit = reply.is_error("UNKNOWN ") && !reply.is_error("UNKNOWN the leader was lost");
        is_hit.then_some((cluster, client, reply))
    });
    told.note("SET", unknown, &format!("UNKNOWN the store is shutting down; {MAYBE}"));
    let begin = "TRYAGAIN the store is shutting down; nothing was done";
    told.note("GET", client.ask("GET k"), begin);
}
