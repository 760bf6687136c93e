//! Stores that were down for longer than the log reaches back: TinyKV's 2C suite by name, failures
//! during a snapshot transfer, and crashes of the receiver.
//!
//! Failures that other systems had with snapshots (group S in `tests/FAILURES.md`) are tested here:
//!
//! | failure | test |
//! |---|---|
//! | S1 | `split_faults.rs` |
//! | S2 S3 | `raft/tests/paper/snapshots.rs`, `tests/scripts/snapshot` |
//! | S4 S7 S9 S12 S13 | this file |
//! | S5 | `raft/tests/behaviour/snapshot.rs`; also checked in all simulations |
//! | S6 | `raft/tests/behaviour/snapshot.rs`, `tests/scripts/snapshot/overtaken.txt` |
//! | S8 | `kv/db/src/persist/snapshot/tests.rs`, `kv/db/src/persist/checkpoint` |
//! | S10 | `kv/db/src/persist/keeper/tests.rs`, `tests/scripts/snapshot/compacted_again.txt` |
//! | S11 | `raft/tests/behaviour/snapshot.rs` |
//! | S14 | `kv/db/src/persist/keeper/tests.rs` |

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use harness::cluster::{Cluster, Patience, ThreadOptions, Ticket};
use harness::filter::{Drop, MessageKind, Which};
use harness::sim::{NetOptions, SimOptions, ms};
use kv_db::engine::Read as _;
use kv_db::{Background, Cf, CheckpointOptions, KvMachine, Op, Request};
use raft::Index;
use raftstore::disk::SimDisk;
use raftstore::disk::sim::Crash;
use raftstore::identity::{Claim, ClusterId};
use raftstore::snapshot::{FileName, incoming};
use raftstore::start::start;
use raftstore::store::StoreConfig;
use raftstore::wal::{Wal, WalOptions};
use raftstore::{Region, RegionId, StoreId};

/// From TinyKV's OneSnapshot2C.
const LIMIT: u64 = 10;

const S1: StoreId = StoreId(1);

/// Three simulated stores that retain at most `limit` log entries for a stopped store.
fn small(seed: u64, limit: u64) -> SimOptions {
    SimOptions {
        log_gc_count_limit: limit,
        compact_entries: limit,
        checkpoint_bytes: 64,
        ..SimOptions::new(3, seed)
    }
}

/// Writes a key, and increments the number of keys in the same request.
fn put_and_count(cluster: &mut Cluster, number: u64) {
    let ops = vec![Op::put(format!("key {number:05}"), "value"), Op::add("count", 1)];
    cluster.request(Request::new(ops));
}

/// Cuts off `away`, and lets the logs of the others grow.
fn leave_behind(cluster: &mut Cluster, away: StoreId, numbers: std::ops::Range<u64>) {
    cluster.isolate(away);
    let has = cluster.status(away).map_or(0, |status| status.commit);
    numbers.for_each(|number| put_and_count(cluster, number));
    wait_for_compaction(cluster, away, has);
}

/// Waits until the remaining leader has compacted its log up to `index`.
fn wait_for_compaction(cluster: &mut Cluster, away: StoreId, index: u64) {
    let others: Vec<_> = cluster.stores().into_iter().filter(|&id| id != away).collect();
    cluster.wait_for("the log to go on without a store that is away", |cluster| {
        let gone = |id: &StoreId| cluster.status(*id).is_some_and(|s| s.compacted > index);
        others.iter().all(gone).then_some(())
    });
}

fn installed(cluster: &Cluster, store: StoreId) -> u64 {
    cluster.counters(store).map_or(0, |counters| counters.snapshots_installed)
}

/// Waits until a store's own state has exactly these values.
fn wait_for_values(cluster: &mut Cluster, store: StoreId, values: &[(&str, Option<&str>)]) {
    cluster.wait_for(&format!("{values:?} on {store:?}"), |cluster| {
        let is_there = |(key, value): &(&str, Option<&str>)| {
            let found = cluster.peek(store, Cf::Lock, key.as_bytes());
            found.as_deref() == value.map(str::as_bytes)
        };
        values.iter().all(is_there).then_some(())
    });
}

/// TinyKV's OneSnapshot2C.
fn one_snapshot(cluster: &mut Cluster) {
    cluster.must_put_cf(Cf::Lock, "k1", "v1");
    cluster.must_put_cf(Cf::Lock, "k2", "v2");
    // (A barrier uses the status a node has published, which may be one tick old.)
    for store in cluster.stores() {
        wait_for_values(cluster, store, &[("k1", Some("v1")), ("k2", Some("v2"))]);
        assert!(cluster.status(store).is_some_and(|s| s.compacted < LIMIT), "{store:?}");
    }
    let has = cluster.status(S1).map_or(0, |status| status.commit);
    cluster.isolate(S1);
    for i in 100..115 {
        cluster.must_put_cf(Cf::Lock, format!("k{i}"), format!("v{i}"));
    }
    cluster.must_delete_cf(Cf::Lock, "k2");
    wait_for_compaction(cluster, S1, has);
    assert_eq!(cluster.peek(S1, Cf::Lock, b"k100"), None);
    assert_eq!(installed(cluster, S1), 0);

    cluster.heal();
    // Including the deletion.
    let all = [("k1", Some("v1")), ("k2", None), ("k100", Some("v100")), ("k114", Some("v114"))];
    wait_for_values(cluster, S1, &all);
    cluster
        .wait_for("a snapshot to be counted", |cluster| (installed(cluster, S1) > 0).then_some(()));
    cluster.crash_server(S1);
    cluster.start_server(S1);
    wait_for_values(cluster, S1, &all);
    cluster.logs_are_bounded(LIMIT);
    cluster.must_agree();
}

#[test]
fn sim_one_snapshot_2c() {
    for seed in 0..10 {
        one_snapshot(&mut Cluster::simulated(small(seed, LIMIT)));
    }
}

#[test]
fn threads_one_snapshot_2c() {
    let options =
        ThreadOptions { log_gc_count_limit: LIMIT, checkpoint_bytes: 64, ..ThreadOptions::new(3) };
    one_snapshot(&mut Cluster::threaded(options));
}

/// S13: a snapshot shouldn't lose any data, even if all stores lose power afterwards.
#[test]
fn s13_nothing_is_lost_when_all_restart_after_a_snapshot() {
    for seed in 0..5 {
        let mut cluster = Cluster::simulated(small(seed, LIMIT));
        (0..20).for_each(|number| put_and_count(&mut cluster, number));
        leave_behind(&mut cluster, S1, 20..60);
        cluster.heal();
        cluster.barrier_on(S1);
        for store in cluster.stores() {
            cluster.crash_server(store);
        }
        for store in cluster.stores() {
            cluster.start_server(store);
        }
        cluster.must_get("count", "60");
        assert_eq!(cluster.scan("key ", "key~").len(), 60);
        cluster.must_agree();
    }
}

const STORES: [StoreId; 3] = [StoreId(1), StoreId(2), StoreId(3)];

struct Found {
    applied: Index,
    /// If there's a snapshot file, the log starts after the snapshot, and the state was loaded
    /// from that file.
    files: usize,
}

/// Starts S1 from a disk. The log and the state must match, and the state must contain as many keys
/// as were counted.
fn starts(image: &SimDisk, what: &str) -> Found {
    let disk = image.mount();
    let claim = Claim::new(Arc::clone(&disk), S1, ClusterId(1), &STORES).expect(what);
    let options = WalOptions { segment_bytes: 64 << 10 };
    let (wal, recovered) = Wal::open(Arc::clone(&disk), claim.identity(), options).expect(what);
    incoming::remove_unfinished(&*disk).expect(what);
    let checkpoints = CheckpointOptions {
        log_bytes_min: 64,
        log_percent_of_state: 0,
        background: Background::Inline,
    };
    let log: BTreeMap<RegionId, Index> =
        recovered.groups.iter().map(|(&region, log)| (region, log.compacted.index)).collect();
    let machine = KvMachine::open(Arc::clone(&disk), checkpoints, log.clone());
    let machine = machine.unwrap_or_else(|why| panic!("{what}: {why}"));
    let state = machine.reader().snapshot();
    let applied = state.region(RegionId::FIRST).map_or(0, |region| region.applied.index);
    let count = state.get(Cf::Default, b"count").map_or(0, |count| {
        std::str::from_utf8(&count).ok().and_then(|text| text.parse().ok()).expect("a number")
    });
    let keys = state.count(Cf::Default, b"key ", b"key~");
    assert_eq!(keys, count, "{what}: keys and their count are of two moments");
    let config = StoreConfig::new(S1);
    let started = start(config, machine, Region::first(&STORES), &recovered.groups, &wal.reader());
    if let Err(why) = started {
        panic!("{what}: {why}");
    }
    let names = disk.list().expect(what);
    assert!(!names.iter().any(|name| name.ends_with(".tmp")), "{what}: {names:?}");
    let files = names.iter().filter_map(|name| FileName::parse(name));
    let stray = |name: &FileName| log.get(&name.region) != Some(&name.last.index);
    let files: Vec<_> = files.collect();
    assert!(!files.iter().any(stray), "{what}: {names:?}");
    Found { applied, files: files.len() }
}

/// S4, S7, S9, S12, P8: the power fails before each operation on the receiver's disk, from the
/// first chunk of a snapshot to the next checkpoint. Unsynced data may or may not survive. The
/// store must always be able to start with either the old or the new state, but never a mixture.
#[test]
fn s4_s7_s12_a_power_failure_at_any_operation_leaves_old_or_new() {
    let (mut images, mut old, mut from_file, mut new) = (0, 0, 0, 0);
    for seed in 0..3 {
        let mut cluster = Cluster::simulated(small(seed, LIMIT));
        (0..5).for_each(|number| put_and_count(&mut cluster, number));
        cluster.barrier_on(S1);
        leave_behind(&mut cluster, S1, 5..60);
        let before = cluster.status(S1).expect("it runs").applied;
        let disk = cluster.sim_mut().expect("simulated").world().host(S1).disk.clone();
        disk.record();
        cluster.heal();
        cluster.barrier_on(S1);
        assert!(installed(&cluster, S1) > 0);
        // More writes make the next checkpoint due, after which the snapshot file is deleted.
        (60..80).for_each(|number| put_and_count(&mut cluster, number));
        cluster.barrier_on(S1);
        let moments = disk.recorded();
        assert!(moments.len() > 20, "only {} operations", moments.len());
        for (number, moment) in moments.iter().enumerate() {
            for fate in 0..4u64 {
                let image = moment.disk.fork();
                image.reseed(seed * 100_000 + number as u64 * 10 + fate);
                image.crash(if fate == 0 { Crash::Process } else { Crash::Power });
                let what = format!(
                    "seed {seed}, before operation {number} ({:?} {}), fate {fate}",
                    moment.operation, moment.file
                );
                let found = starts(&image, &what);
                images += 1;
                match found {
                    Found { applied, .. } if applied <= before => old += 1,
                    Found { files: 1.., .. } => from_file += 1,
                    Found { .. } => new += 1,
                }
            }
        }
    }
    println!("{images} images: {old} old, {from_file} from the file, {new} new");
    assert!(old > 10 && from_file > 10 && new > 10, "{old} old, {from_file} from file, {new} new");
}

/// Commands in flight.
const WINDOW: usize = 1000;

/// Writes without waiting for each result.
struct PipelinedWriter {
    waiting: Vec<Ticket>,
    next: u64,
    done: u64,
}

impl PipelinedWriter {
    /// Writes for as long as `more` returns true.
    fn write(&mut self, cluster: &mut Cluster, mut more: impl FnMut(&Cluster, u64) -> bool) {
        let mut leader = cluster.wait_leader();
        while more(cluster, self.done) {
            while self.waiting.len() < WINDOW {
                let key = format!("key {:06}", self.next % 20_000);
                let request = Request::from(Op::put(key, format!("{:0100}", self.next)));
                self.waiting.push(cluster.submit(leader, request));
                self.next += 1;
            }
            let now = cluster.now();
            cluster.advance(now + ms(5));
            let mut refused = false;
            while let Some((ticket, answer)) = cluster.poll() {
                self.waiting.retain(|waits| *waits != ticket);
                self.done += u64::from(answer.is_ok());
                refused |= answer.is_err();
            }
            if refused {
                leader = cluster.wait_leader();
            }
        }
    }
}

/// A store misses 100,000 entries, of which the log retains 10,000. It must catch up from a
/// snapshot while writes continue. That doesn't take many attempts, because the log is retained for
/// a store that makes progress.
#[test]
#[ignore = "long"]
fn threads_away_for_100_000_entries_catches_up_under_load() {
    let options = ThreadOptions {
        log_gc_count_limit: 10_000,
        checkpoint_bytes: 1 << 20,
        ..ThreadOptions::new(3)
    };
    let mut cluster = Cluster::threaded(options);
    cluster.set_patience(Patience { must: ms(120_000), ..Patience::default() });
    let others: Vec<StoreId> = cluster.stores().into_iter().filter(|&id| id != S1).collect();
    cluster.isolate(S1);
    cluster.wait_leader_among(&others);
    let mut writer = PipelinedWriter { waiting: Vec::new(), next: 0, done: 0 };
    let began = Instant::now();
    writer.write(&mut cluster, |_, done| done < 100_000);
    let alone = began.elapsed();
    cluster.heal();
    let began = Instant::now();
    let (mut caught_up, after) = (false, writer.done);
    writer.write(&mut cluster, |cluster, _| {
        let leader = others.iter().filter_map(|&id| cluster.status(id)).map(|s| s.commit).max();
        let away = cluster.status(S1).map_or(0, |status| status.applied);
        caught_up = leader.is_some_and(|commit| away + 5000 >= commit);
        assert!(began.elapsed().as_secs() < 120, "{away} of {leader:?} after two minutes");
        !caught_up
    });
    let counts = others.iter().filter_map(|&id| cluster.counters(id));
    let begun: u64 = counts.map(|counters| counters.snapshots_begun).sum();
    println!(
        "100000 entries in {} ms; then caught up in {} ms and {begun} snapshots, {} entries meanwhile",
        alone.as_millis(),
        began.elapsed().as_millis(),
        writer.done - after
    );
    cluster
        .wait_for("a snapshot to be counted", |cluster| (installed(cluster, S1) > 0).then_some(()));
    assert!(begun <= 5, "{begun} snapshots for one absence");
    cluster.must_agree();
}

/// A cluster with slow snapshot transfers, where S1 is isolated and far behind.
fn behind(seed: u64, bytes_per_ms: u64) -> Cluster {
    let options = SimOptions { snapshot_bytes_per_ms: bytes_per_ms, ..small(seed, LIMIT) };
    let mut cluster = Cluster::simulated(options);
    (0..5).for_each(|number| put_and_count(&mut cluster, number));
    cluster.barrier_on(S1);
    leave_behind(&mut cluster, S1, 5..60);
    cluster
}

/// Waits until S1 has caught up from a snapshot, and there are no transfers or snapshot files left.
fn catches_up(cluster: &mut Cluster) {
    cluster.barrier_on(S1);
    assert!(installed(cluster, S1) > 0, "not by a snapshot");
    cluster.must_agree();
    cluster.wait_for("streams and files to go", |cluster| {
        let world = cluster.sim_mut()?.world();
        let is_clean = |&id: &StoreId| {
            let host = world.host(id);
            let files = host.disk.mount().list().expect("the disk is fine");
            let received = files.iter().filter(|file| file.starts_with("snapshot-")).count();
            let streams = host.process.as_ref().map(|p| p.sending() + p.receiving());
            received <= 1 && streams == Some(0) && !files.iter().any(|f| f.ends_with(".tmp"))
        };
        world.stores().iter().all(is_clean).then_some(())
    });
}

fn sum(cluster: &Cluster, of: impl Fn(&raftstore::store::Counters) -> u64) -> u64 {
    cluster.stores().iter().filter_map(|&id| cluster.counters(id)).map(|c| of(&c)).sum()
}

/// Waits until S1 is receiving a snapshot, and returns the sender.
fn wait_for_pieces(cluster: &mut Cluster) -> StoreId {
    cluster.wait_for("pieces of a snapshot", |cluster| {
        let world = cluster.sim_mut()?.world();
        let receiving = world.host(S1).process.as_ref()?.receiving() > 0;
        let sends = |id: &StoreId| {
            world.host(*id).process.as_ref().is_some_and(|process| process.sending() > 0)
        };
        world.stores().into_iter().find(sends).filter(|_| receiving)
    })
}

/// Tests that damaged chunks are rejected, and that the transfer is repeated until the
/// snapshot arrives intact.
#[test]
fn a_damaged_snapshot_is_refused_and_sent_again() {
    for seed in 0..5 {
        let mut cluster = behind(seed, 64 << 10);
        let world = cluster.sim_mut().expect("simulated").world_mut();
        world.set_net(NetOptions { corrupt_permille: 1000, ..NetOptions::default() });
        cluster.heal();
        cluster.wait_for("three attempts", |cluster| {
            (sum(cluster, |c| c.snapshots_failed) >= 3).then_some(())
        });
        assert_eq!(installed(&cluster, S1), 0);
        cluster.sim_mut().expect("simulated").world_mut().set_net(NetOptions::default());
        catches_up(&mut cluster);
    }
}

/// A follower that receives nothing must not keep the leader busy: attempts become rare, and the
/// log doesn't grow in the meantime. Once the network is healthy, the follower catches up.
#[test]
fn a_follower_that_keeps_failing_costs_little() {
    let mut cluster = behind(7, 64 << 10);
    cluster.heal();
    cluster.add_filter(Drop(Which::kind(MessageKind::Snapshot).to(S1)));
    for number in 60..160 {
        put_and_count(&mut cluster, number);
        cluster.run_for(ms(100));
    }
    let begun = sum(&cluster, |c| c.snapshots_begun);
    // Ten seconds are a thousand ticks: the interval doubles eight times and then stays
    // at 256 ticks.
    assert!((3..=16).contains(&begun), "{begun} attempts in {} ms", cluster.now() / 1000);
    let leader = cluster.wait_leader();
    let status = cluster.status(leader).expect("it runs");
    assert!(status.applied - status.compacted <= 4 * LIMIT + LIMIT, "{status:?}");
    assert_eq!(installed(&cluster, S1), 0);
    cluster.heal();
    catches_up(&mut cluster);
}

/// The sender of a snapshot crashes, or loses its connection or leadership.
#[test]
fn the_sender_fails_during_a_snapshot() {
    for seed in 0..12 {
        // At one byte per millisecond, the transfer takes several seconds.
        let mut cluster = behind(seed, 1);
        cluster.heal();
        let sender = wait_for_pieces(&mut cluster);
        let other = cluster.stores().into_iter().find(|&id| id != S1 && id != sender);
        match seed % 4 {
            0 => cluster.crash_server(sender),
            1 => cluster.isolate(sender),
            2 => cluster.transfer_leader(other.expect("there are three")),
            _ => {
                // The receiver crashes instead, and restarts.
                cluster.crash_server(S1);
                cluster.start_server(S1);
            }
        }
        // (Attempts don't count, as an interrupted one is repeated.)
        (60..70).for_each(|number| cluster.must_put(format!("later {number}"), "value"));
        if seed % 4 == 0 {
            cluster.start_server(sender);
        }
        cluster.heal();
        let patience = harness::cluster::Patience {
            must: ms(120_000),
            ..harness::cluster::Patience::default()
        };
        cluster.set_patience(patience);
        catches_up(&mut cluster);
        cluster.must_get("count", "60");
        assert_eq!(cluster.scan("later", "later~").len(), 10);
    }
}
