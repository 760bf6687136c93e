//! Complete stores: three of them in this process, each with its own threads and a synced log in
//! the build directory.
//!
//! `log/commit` discards its commands, and `kv/commit` applies them to 100,000 keys. Their client
//! hands all due writes to the loop together, as the server does. `store/commit` is like
//! `log/commit`, but its client wakes the loop for each write.
//!
//! In these three, there's always the same number of writes in flight, which make up one
//! iteration. Their time ends when the client learns that the write was applied. A single write
//! shows the latency, and larger numbers show the throughput. Each is measured on all routes.
//! The log's default route is also measured with a network's delay, where `rtt` is the round trip in
//! milliseconds, and on the other disks of `BENCH_DISKS`. `benches/README.md` explains those, and
//! the floor and the limit after each result. `BENCH_STORES` and `BENCH_ROUND_TRIPS` choose other clusters.
//!
//! `store/follower` sends one write or one linearizable read at a time to the follower `s`, in the
//! same clusters as `log/commit`. Its stores are embedded replicas, and always share the disk.
//!
//! `store/regions` writes random keys through the router and the storage engine, in a cluster with
//! one region and in one that has split into 100. There, `mset` and `transfer` span two regions.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use benches::cells::noise;
use benches::cost::Cost;
use benches::delay::{Followers, RoundTrip};
use benches::disks::Disks;
use benches::self_timed;
use benches::store::commit::{Rung, WarmStores};
use benches::store::routes::routes_on;
#[cfg(feature = "store")]
use benches::{
    scratch::Scratch,
    store::regions::load::{Load, Shape},
    store::replicas,
    timed,
};
use criterion::{
    AxisScale, BenchmarkId, Criterion, PlotConfiguration, SamplingMode, Throughput,
    criterion_group, criterion_main,
};
#[cfg(feature = "store")]
use kv_db::node::{KvNode, cluster::Cluster};
use raftstore::disk::WriteRoute;

const PAYLOAD: usize = 256;
const ROUND_TRIPS: [RoundTrip; 3] =
    [RoundTrip::ZERO, RoundTrip::from_micros(500), RoundTrip::from_micros(5000)];

/// Returns the disks to measure, each with its routes. Exits if `BENCH_DISKS` is invalid.
pub(crate) fn disks(dir: &Path) -> Vec<(Disks, Vec<WriteRoute>)> {
    let check = |list: &str| -> Result<Vec<_>, String> {
        let disks = list.split(',').map(str::parse).collect::<Result<Vec<Disks>, _>>()?;
        let routes = routes_on(dir, &disks)?;
        Ok(disks.into_iter().zip(routes).collect())
    };

    let disks = match std::env::var_os("BENCH_DISKS") {
        Some(list) => check(&list.to_string_lossy()),
        None => check("shared,1").or_else(|why| {
            eprintln!("warning: only the shared disk is measured: {why}");
            check("shared")
        }),
    };
    disks.unwrap_or_else(|why| {
        eprintln!("error: BENCH_DISKS: {why}");
        std::process::exit(2)
    })
}

/// Returns the clusters for `disks`, as the environment may choose them. Exits if it is invalid.
fn chosen_clusters(disks: &Disks) -> Vec<Followers> {
    parse_clusters(disks).unwrap_or_else(|why| {
        eprintln!("error: BENCH_STORES or BENCH_ROUND_TRIPS: {why}");
        std::process::exit(2)
    })
}

fn parse_clusters(disks: &Disks) -> Result<Vec<Followers>, String> {
    let mut all = match std::env::var("BENCH_ROUND_TRIPS") {
        Ok(list) => list.split(',').map(str::parse).collect::<Result<_, _>>()?,
        Err(_) => usual_clusters(disks),
    };
    if let Ok(text) = std::env::var("BENCH_STORES") {
        let stores = text.parse().map_err(|_| format!("{text:?} is not a number"))?;
        all = all.into_iter().map(|it| it.for_stores(stores)).collect::<Result<_, _>>()?;
    }
    Ok(all)
}

pub(crate) fn usual_clusters(disks: &Disks) -> Vec<Followers> {
    let round_trips = if *disks == Disks::Shared { &ROUND_TRIPS[..] } else { &ROUND_TRIPS[1..2] };
    round_trips.iter().map(|&round_trip| round_trip.into()).collect()
}

/// Returns the cost of each benchmark that has run, by its id.
pub(crate) fn commit(c: &mut Criterion) -> BTreeMap<String, Cost> {
    commit_over(c, 0.0, chosen_clusters)
}

/// Like [`commit`], but each sample covers at least this share of the time between two compactions,
/// or with a database, between two checkpoints.
pub(crate) fn commit_over(
    c: &mut Criterion,
    share: f64,
    clusters: fn(&Disks) -> Vec<Followers>,
) -> BTreeMap<String, Cost> {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR"));
    let disks = disks(dir).into_iter().map(|(disks, routes)| (clusters(&disks), disks, routes));
    let disks: Vec<_> = disks.collect();
    let mut costs = commit_on(c, "log/commit", Rung::Log, dir, &disks, share);
    #[cfg(feature = "store")]
    costs.extend(commit_on(c, "kv/commit", Rung::KeyValue, dir, &disks, share));
    costs.extend(commit_on(c, "store/commit", Rung::LogOneByOne, dir, &disks, share));
    costs
}

fn commit_on(
    c: &mut Criterion,
    name: &str,
    rung: Rung,
    dir: &Path,
    disks: &[(Vec<Followers>, Disks, Vec<WriteRoute>)],
    share: f64,
) -> BTreeMap<String, Cost> {
    let mut group = c.benchmark_group(name);
    let settings = disks.iter().flat_map(|(clusters, disks, routes)| {
        clusters.iter().map(move |followers| (disks, routes, followers))
    });

    let mut costs = BTreeMap::new();
    group.plot_config(PlotConfiguration::default().summary_scale(AxisScale::Logarithmic));
    if rung != Rung::LogOneByOne {
        // Samples of equal length. Short ones would miss checkpoints and compactions.
        group.sampling_mode(SamplingMode::Flat);
    }
    for (disks, routes, followers) in settings {
        let is_plain = *followers == RoundTrip::ZERO.into();
        #[cfg(feature = "store")]
        if rung == Rung::KeyValue && !is_plain {
            continue;
        }

        let start = |route| {
            WarmStores::start(rung, dir, disks, route, followers.clone(), noise(PAYLOAD, 1))
        };
        let suffix = suffix(followers) + &disks.suffix();
        let routes = if is_plain { &routes[..] } else { &routes[..1] };
        // One cluster at a time, or its checkpoint would disturb the next one.
        for &route in routes {
            let mut stores = None;
            for window in [1, 64, 512, 4096] {
                group.throughput(Throughput::ElementsAndBytes {
                    elements: window as u64,
                    bytes: (window * PAYLOAD) as u64,
                });
                let parameter = format!("p{PAYLOAD}/w{window}{suffix}");
                group.bench_function(BenchmarkId::new(route.name(), &parameter), |b| {
                    let stores = stores.get_or_insert_with(|| start(route));
                    let least = (share * rung.cycle(window, PAYLOAD) / window as f64).ceil() as u64;
                    b.iter_custom(self_timed(|rounds| {
                        let all = rounds.max(least);
                        let time = stores.commit(window, all * window as u64);
                        time.mul_f64(rounds as f64 / all as f64)
                    }));
                });
                if let Some(cost) = stores.as_mut().and_then(|stores| stores.take_cost(window)) {
                    println!("{:24}floor:  {:.2?}", "", cost.floor);
                    println!("{:24}limit:  {:.0} writes per second", "", cost.limit);
                    println!("{:24}CPU:    {:.2?} per write\n", "", cost.cpu_per_write);
                    costs.insert(format!("{name}/{route}/{parameter}"), cost);
                }
            }
            stores.into_iter().for_each(WarmStores::stop);
        }
    }

    group.finish();
    costs
}

/// Returns the part of an id that names a cluster, such as `/n5/rtt1:20:20:20`.
fn suffix(followers: &Followers) -> String {
    match followers.stores() {
        3 => followers.suffix(),
        stores => format!("/n{stores}{}", followers.suffix()),
    }
}

#[cfg(feature = "store")]
fn follower(c: &mut Criterion) {
    let mut group = c.benchmark_group("store/follower");
    group.sampling_mode(SamplingMode::Flat).throughput(Throughput::Elements(1));
    let payload = noise(PAYLOAD, 1);

    for followers in chosen_clusters(&Disks::Shared) {
        let dir = Scratch::create(env!("CARGO_TARGET_TMPDIR"));
        let start = || replicas::start(dir.path(), &followers);
        let mut stores = None;

        // One follower stands for all that have its round trip.
        let times = followers.round_trips();
        for at in (0..times.len()).filter(|&at| !times[..at].contains(&times[at])) {
            let parameter = format!("s{}{}", at + 2, suffix(&followers));
            group.bench_function(BenchmarkId::new("write", &parameter), |b| {
                let store = &stores.get_or_insert_with(start)[at + 1];
                b.iter_custom(timed(|| store.propose(&payload).expect("the cluster is healthy")));
            });
            group.bench_function(BenchmarkId::new("read", &parameter), |b| {
                let store = &stores.get_or_insert_with(start)[at + 1];
                b.iter_custom(timed(|| store.read(|_| ()).expect("the cluster is healthy")));
            });
        }
    }
    group.finish();
}

#[cfg(feature = "store")]
fn regions(c: &mut Criterion) {
    const KEYS: u64 = 100_000;

    let mut group = c.benchmark_group("store/regions");
    let dir = Scratch::create(env!("CARGO_TARGET_TMPDIR"));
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
                b.iter_custom(self_timed(|rounds| {
                    let run =
                        load.drive(leader, shape, window, |sent| sent < rounds * window as u64);
                    if run.failed > 0 {
                        eprintln!("warning: {} requests have failed", run.failed);
                    }
                    run.elapsed
                }));
            });
        }
        cluster.iter().for_each(|cluster| cluster.stop().expect("no store has failed"));
    }
    group.finish();
}

fn all(c: &mut Criterion) {
    commit(c);
    #[cfg(feature = "store")]
    {
        follower(c);
        regions(c);
    }
}

criterion_group! {
    name = store;
    config = Criterion::default()
        .warm_up_time(Duration::from_millis(300))
        .measurement_time(Duration::from_secs(2))
        .nresamples(10_000)
        .sample_size(10);
    targets = all
}
criterion_main!(store);
