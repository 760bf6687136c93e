//! The key-value store: three complete stores with synced logs in the build directory, an
//! in-process client, and the state machine on its own.
//!
//! In `kv/put` and `kv/get`, an iteration consists of a fixed number of concurrent requests.
//! `kv/snapshot` only measures the state machine.

use std::cell::LazyCell;
use std::hint::black_box;
use std::path::Path;
use std::time::{Duration, Instant};

use benches::cells::noise;
use benches::scratch::Scratch;
use benches::{self_timed, timed};
use bytes::Bytes;
use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use crossbeam::channel::unbounded;
use kv_db::node::KvNode;
use kv_db::node::cluster::Cluster;
use kv_db::service::Reads;
use kv_db::{Answer, Cf, KvCallback, KvMachine, Op, Query, Request};
use raft::{Entries, Entry, LogId, Run};
use raftstore::command::{CommandKind, encode};
use raftstore::node::Proposal;
use raftstore::{Epoch, Machine, Region, RegionId, StoreId};

const PAYLOAD: usize = 256;
/// With so few keys, the amount of data stays the same.
const KEYS: u64 = 1024;
const WINDOWS: [usize; 3] = [1, 64, 512];
const EPOCH: Epoch = Epoch { version: 1, conf_ver: 1 };

/// How a request gets to the state machine.
#[derive(Clone, Copy)]
enum Way {
    Log,
    Read,
}

fn cluster(dir: &Path, reads: Reads) -> Cluster<KvNode> {
    let start = Cluster::<KvNode>::start(dir, 3, |options| {
        options.reads = reads;
    });
    start.expect("an empty cluster starts")
}

fn key(n: u64) -> String {
    format!("key{:08}", n % KEYS)
}

fn put(n: u64, value: &Bytes) -> Request {
    Op::put(key(n), value.clone()).into()
}

/// The time for `count` requests, with at most `window` in flight.
fn requests(
    cluster: &Cluster<KvNode>,
    way: Way,
    window: usize,
    count: u64,
    make: impl Fn(u64) -> Request,
) -> Duration {
    let (sender, answers) = unbounded();
    let node = cluster.leader();
    let submit = |n: u64| {
        let sender = sender.clone();
        let callback = KvCallback::new(move |answer: Answer| {
            // The receiver outlives all requests.
            let _ = sender.send(answer.is_ok());
        });
        match way {
            Way::Log => {
                let body = make(n).encode().expect("within the limits");
                node.propose(Proposal { region: RegionId::FIRST, epoch: EPOCH, body, callback });
            }
            Way::Read => node.read(RegionId::FIRST, Query::new(EPOCH, make(n), callback)),
        }
    };
    let start = Instant::now();
    let first = count.min(window as u64);
    (0..first).for_each(&submit);
    for n in first..first + count {
        assert!(answers.recv().expect("this thread holds a sender"), "the request succeeds");
        if n < count {
            submit(n);
        }
    }
    start.elapsed()
}

fn puts_and_gets(c: &mut Criterion) {
    let dir = Scratch::create(env!("CARGO_TARGET_TMPDIR"));
    let value = Bytes::from(noise(PAYLOAD, 1));
    let get = |n| Request::from(Op::get(key(n)));
    let start = |name, reads| {
        let cluster = cluster(&dir.path().join(name), reads);
        // Reads must find their keys, even if `kv/put` is filtered out.
        requests(&cluster, Way::Log, 64, KEYS, |n| put(n, &value));
        cluster
    };
    let stop = |cluster: &Cluster<KvNode>| cluster.stop().expect("a healthy cluster stops");

    let safe = LazyCell::new(|| start("safe", Reads::Index));
    measure(c, ["kv/put", "log"], &safe, Way::Log, |n| put(n, &value));
    measure(c, ["kv/get", "log"], &safe, Way::Log, get);
    measure(c, ["kv/get", "read_index"], &safe, Way::Read, get);
    LazyCell::get(&safe).into_iter().for_each(stop);

    let lease = LazyCell::new(|| start("lease", Reads::Lease));
    measure(c, ["kv/get", "lease"], &lease, Way::Read, get);
    LazyCell::get(&lease).into_iter().for_each(stop);
}

fn measure(
    c: &mut Criterion,
    [group, name]: [&str; 2],
    cluster: &LazyCell<Cluster<KvNode>, impl FnOnce() -> Cluster<KvNode>>,
    way: Way,
    make: impl Fn(u64) -> Request,
) {
    let mut group = c.benchmark_group(group);
    for window in WINDOWS {
        group.throughput(Throughput::Elements(window as u64));
        group.bench_function(BenchmarkId::new(name, format!("w{window}")), |b| {
            let cluster = LazyCell::force(cluster);
            b.iter_custom(self_timed(|rounds| {
                requests(cluster, way, window, rounds * window as u64, &make)
            }));
        });
    }
    group.finish();
}

fn machine(keys: u64) -> KvMachine {
    let region = Region::first(&[StoreId(1)]);
    let mut machine = KvMachine::in_memory();
    machine.create(region.clone());
    let entry = |n: u64| {
        let request = Request::from(Op::put(format!("key{n:08}"), noise(PAYLOAD, n)));
        let body = request.encode().expect("within the limits");
        Entry::normal(encode(region.id, region.epoch, CommandKind::Application, &body))
    };
    let run = Run::new(1, 1, (0..keys).map(entry).collect::<Vec<_>>());
    machine.apply(region.id, &run.map(Entries::from).unwrap_or_default());
    assert_eq!(machine.applied(region.id), Some(LogId { term: 1, index: keys }));
    machine
}

fn snapshot(c: &mut Criterion) {
    let mut group = c.benchmark_group("kv/snapshot");
    for keys in [1_000, 100_000] {
        let mut machine = LazyCell::new(|| machine(keys));
        let take = |machine: &mut KvMachine| {
            let (callback, answer) = KvCallback::pair();
            machine.read(RegionId::FIRST, vec![Query::snapshot(EPOCH, callback)]);
            answer.recv().expect("answered at once").expect("the store has the region")
        };
        group.throughput(Throughput::Elements(1));
        group.bench_function(BenchmarkId::new("take", keys), |b| {
            let machine: &mut KvMachine = &mut machine;
            b.iter_custom(timed(|| take(machine)));
        });
        // Criterion's plots need one kind of throughput for the entire group.
        group.throughput(Throughput::Elements(keys));
        group.bench_function(BenchmarkId::new("scan", keys), |b| {
            let snapshot = take(&mut machine);
            let mut row = Vec::new();
            b.iter_custom(timed(|| {
                let mut seen = 0;
                // A scan only lends its rows, so copy each one, as a reply or a backup does.
                snapshot.scan(Cf::Default, b"", b"", false, &mut |key, value| {
                    row.clear();
                    row.extend_from_slice(key);
                    row.extend_from_slice(value);
                    black_box(&row);
                    seen += 1;
                    true
                });
                assert_eq!(seen, keys);
            }));
        });
    }
    group.finish();
}

criterion_group! {
    name = kvs;
    config = Criterion::default()
        .warm_up_time(Duration::from_millis(200))
        .measurement_time(Duration::from_secs(1))
        .nresamples(10_000)
        .sample_size(10);
    targets = puts_and_gets, snapshot
}
criterion_main!(kvs);
