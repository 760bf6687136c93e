//! Complete stores: three of them in this process, each with its own threads and a synced log in
//! the build directory.
//!
//! In `store/commit`, there's always the same number of writes in flight, which make up one
//! iteration. Their time ends when the client learns that the write was applied. A single write
//! shows the latency, and larger numbers show the throughput.

use std::time::Duration;

use benches::cells::noise;
use benches::store::e2e::Stores;
use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use kv::store::open_directory;

const PAYLOAD: usize = 256;

fn commit(c: &mut Criterion) {
    let mut group = c.benchmark_group("store/commit");
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))
        .expect("the target directory is writable");
    let payload = noise(PAYLOAD, 1);
    let mut stores = Stores::start(dir.path(), open_directory);
    for window in [1, 64, 512] {
        group.throughput(Throughput::ElementsAndBytes {
            elements: window as u64,
            bytes: (window * PAYLOAD) as u64,
        });
        group.bench_function(format!("p{PAYLOAD}/w{window}"), |b| {
            b.iter_custom(|rounds| stores.commit(window, &payload, rounds * window as u64));
        });
    }
    stores.stop();
    group.finish();
}

criterion_group! {
    name = store;
    config = Criterion::default()
        .warm_up_time(Duration::from_millis(300))
        .measurement_time(Duration::from_secs(2))
        .sample_size(10);
    targets = commit
}
criterion_main!(store);
