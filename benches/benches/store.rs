//! Complete stores: three of them in this process, each with its own threads and a synced log in
//! the build directory.
//!
//! In `store/commit`, there's always the same number of writes in flight, which make up one
//! iteration. Their time ends when the client learns that the write was applied. A single write
//! shows the latency, and larger numbers show the throughput. Each is measured on all routes.
//! The default route is also measured with a network's delay, where `rtt` is the round trip in
//! milliseconds. The floor after each result is the round trip and one direct sync.
//!
//! `store/regions` writes random keys through the router and the storage engine, in a cluster with
//! one region and in one that has split into 100. There, `mset` and `transfer` span two regions.

use std::collections::BTreeMap;
use std::time::Duration;

use benches::cells::noise;
use benches::delay::RoundTrip;
use benches::store::e2e::Stores;
use benches::store::regions::load::{Load, Shape};
use benches::store::{floor, routes_in};
use criterion::{
    AxisScale, BenchmarkId, Criterion, PlotConfiguration, Throughput, criterion_group,
    criterion_main,
};
use kv_db::internal::Cluster;
use kv_db::node::{KvNode, directory_opener};
use raftstore::disk::WriteRoute;

const PAYLOAD: usize = 256;
/// After this many writes, a log recycles its segments instead of filling new ones.
const RUN_IN_WRITES: u64 = 250_000;
const ROUND_TRIPS: [RoundTrip; 3] =
    [RoundTrip::ZERO, RoundTrip::from_micros(500), RoundTrip::from_micros(5000)];

/// Returns the floor of each benchmark that has run, by its id.
pub(crate) fn commit(c: &mut Criterion) -> BTreeMap<String, Duration> {
    let mut group = c.benchmark_group("store/commit");
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))
        .expect("the target directory is writable");
    let payload = noise(PAYLOAD, 1);
    let routes = routes_in(dir.path());
    let start = |route: WriteRoute, round_trip: RoundTrip| {
        let dir = dir.path().join(format!("{route}-{round_trip}"));
        let mut stores = Stores::start_with_delay(&dir, directory_opener(route), round_trip);
        stores.commit(512, &payload, RUN_IN_WRITES);
        stores
    };

    let mut floors = BTreeMap::new();
    group.plot_config(PlotConfiguration::default().summary_scale(AxisScale::Logarithmic));
    for round_trip in ROUND_TRIPS {
        let routes = if round_trip == RoundTrip::ZERO { &routes[..] } else { &routes[..1] };
        let mut clusters: Vec<_> = routes.iter().map(|&route| (route, None)).collect();
        for window in [1, 64, 512, 4096] {
            group.throughput(Throughput::ElementsAndBytes {
                elements: window as u64,
                bytes: (window * PAYLOAD) as u64,
            });
            for (route, stores) in &mut clusters {
                let parameter = format!("p{PAYLOAD}/w{window}{}", round_trip.suffix());
                let mut floor = None;
                group.bench_function(BenchmarkId::new(route.name(), &parameter), |b| {
                    floor.get_or_insert_with(|| floor::commit(dir.path(), round_trip));
                    let stores = stores.get_or_insert_with(|| start(*route, round_trip));
                    b.iter_custom(|rounds| stores.commit(window, &payload, rounds * window as u64));
                });
                if let Some(floor) = floor {
                    println!("{:24}floor:  {floor:.2?}\n", "");
                    floors.insert(format!("store/commit/{route}/{parameter}"), floor);
                }
            }
        }
        clusters.into_iter().filter_map(|(_, stores)| stores).for_each(Stores::stop);
    }

    group.finish();
    floors
}

fn regions(c: &mut Criterion) {
    const KEYS: u64 = 100_000;

    let mut group = c.benchmark_group("store/regions");
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))
        .expect("the target directory is writable");
    let start = |count: u16| {
        let dir = dir.path().join(count.to_string());
        let cluster = Cluster::<KvNode>::start(&dir, 3, |_| {}).expect("a cluster starts");
        cluster.split(count).expect("a healthy cluster splits");
        Load::new(KEYS).fill(cluster.stores());
        cluster
    };

    let mut load = Load::new(KEYS);
    for count in [1, 100] {
        let mut cluster = None;
        for (name, shape, window, writes) in [
            ("single/w512", Shape::Puts(1), 512, 512),
            ("pipeline/b16/w32", Shape::Puts(16), 32, 512),
            ("single/w1", Shape::Puts(1), 1, 1),
            ("mset/w1", Shape::Pair, 1, 2),
            ("transfer/w1", Shape::Transfer, 1, 2),
        ] {
            group.throughput(Throughput::Elements(writes));
            group.bench_function(BenchmarkId::new(name, format!("r{count}")), |b| {
                let leader = &cluster.get_or_insert_with(|| start(count)).stores()[..1];
                b.iter_custom(|rounds| {
                    let run =
                        load.drive(leader, shape, window, |sent| sent < rounds * window as u64);
                    if run.failed > 0 {
                        eprintln!("warning: {} requests have failed", run.failed);
                    }
                    run.elapsed
                });
            });
        }
        cluster.iter().for_each(|cluster| cluster.stop().expect("no store has failed"));
    }
    group.finish();
}

criterion_group! {
    name = store;
    config = Criterion::default()
        .warm_up_time(Duration::from_millis(300))
        .measurement_time(Duration::from_secs(2))
        .nresamples(10_000)
        .sample_size(10);
    targets = commit, regions
}
criterion_main!(store);
