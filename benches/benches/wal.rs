//! The write-ahead log, on a real disk in the build directory.
//!
//! Each iteration of `wal/append` appends one batch, with `e` entries for each of `g` groups.
//! With `sync`, it is durable before the next batch. With `nosync`, there's only a sync at the
//! end of each segment. The latency of a sync matters more to the speed of a Raft implementation
//! than anything else.
//!
//! `wal/recover` opens a log that is in the page cache, and verifies every byte.

use std::cell::LazyCell;
use std::time::Duration;

use benches::scratch::Scratch;
use benches::store::routes::routes_in;
use benches::store::wal::{BenchLog, open_with};
use benches::timed;
use criterion::{
    AxisScale, BenchmarkId, Criterion, PlotConfiguration, Throughput, criterion_group,
    criterion_main,
};
use raftstore::disk::WriteRoute;

const PAYLOAD: u64 = 256;
/// The log is compacted at this size, so that all iterations find the same conditions.
const KEPT_BYTES: u64 = 16 << 20;
/// Groups, and entries per group in each batch.
const SHAPES: [(u64, usize); 5] = [(1, 1), (1, 16), (1, 256), (100, 1), (100, 16)];
/// Payload of the log to recover.
const RECOVERED_BYTES: u64 = 32 << 20;

fn append(c: &mut Criterion) {
    let dir = Scratch::create(env!("CARGO_TARGET_TMPDIR"));
    // New segments cost more than recycled ones, and a running store only has the latter.
    let log = |route: WriteRoute| {
        let dir = dir.path().join(route.name());
        (route, LazyCell::new(move || BenchLog::create_with(&dir, route, KEPT_BYTES).run_in(1)))
    };
    let mut logs: Vec<_> = routes_in(dir.path()).into_iter().map(log).collect();

    let mut group = c.benchmark_group("wal/append");
    group.plot_config(PlotConfiguration::default().summary_scale(AxisScale::Logarithmic));
    // Run this last: without syncs, we write far more data, and the disk would still be busy during
    // the next benchmark.
    for (sync, is_synced) in [("sync", true), ("nosync", false)] {
        for (groups, count) in SHAPES {
            let elements = groups * count as u64;
            group.throughput(Throughput::ElementsAndBytes { elements, bytes: elements * PAYLOAD });

            for (route, log) in &mut logs {
                let id = BenchmarkId::new(format!("{sync}/{route}"), format!("g{groups}/e{count}"));
                group.bench_function(id, |b| {
                    let log: &mut BenchLog = log;
                    b.iter_custom(timed(|| {
                        log.append(groups, count);
                        if is_synced {
                            log.sync();
                        } else {
                            log.collect();
                        }
                    }));
                    log.sync();
                });
            }
        }
    }
    group.finish();
}

fn recover(c: &mut Criterion) {
    let dir = Scratch::create(env!("CARGO_TARGET_TMPDIR"));
    let mut group = c.benchmark_group("wal/recover");
    for (groups, count) in [(1, 256), (100, 16), (10_000, 1)] {
        let dir = dir.path().join(groups.to_string());
        let batches = RECOVERED_BYTES.div_ceil(groups * count as u64 * PAYLOAD);
        let entries = batches * groups * count as u64;
        let written = LazyCell::new(|| {
            let mut log = BenchLog::create_with(&dir, WriteRoute::default(), u64::MAX);
            (0..batches).for_each(|_| log.append(groups, count));
            log.sync();
        });
        let bytes = entries * PAYLOAD;
        group.throughput(Throughput::ElementsAndBytes { elements: entries, bytes });
        group.bench_function(format!("g{groups}"), |b| {
            LazyCell::force(&written);
            b.iter_custom(timed(|| {
                let (wal, found) = open_with(&dir, WriteRoute::default());
                assert_eq!(found, entries, "all synced entries are recovered");
                wal
            }));
        });
    }
    group.finish();
}

criterion_group! {
    name = wal;
    config = Criterion::default()
        .warm_up_time(Duration::from_millis(200))
        .measurement_time(Duration::from_millis(800))
        .nresamples(10_000)
        .sample_size(10);
    targets = append, recover
}
criterion_main!(wal);
