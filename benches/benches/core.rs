//! The Raft core: three nodes in a single thread, without I/O or encoding.

use std::hint::black_box;
use std::time::{Duration, Instant};

use benches::cells::{noise, warn_if_busy};
use benches::cluster::{CoreCluster, Propose, fast_config};
use benches::{self_timed, timed};
use criterion::{
    BenchmarkId, Criterion, SamplingMode, Throughput, criterion_group, criterion_main,
};
use raft::quorum::{Joint, Majority};
use raft::{Config, NodeId};

/// From the proposal until all nodes have applied the entries.
pub(crate) fn commit(c: &mut Criterion) {
    warn_if_busy();
    let mut group = c.benchmark_group("core/commit");
    group.sampling_mode(SamplingMode::Flat);
    for nodes in [1, 3, 5] {
        for payload in [16, 256, 4096] {
            // The ladder of `cargo headline` has a column for 512.
            let is_in_ladder = nodes == 3 && payload == 256;
            for batch in [1, 64, 512, 1024].into_iter().filter(|it| *it != 512 || is_in_ladder) {
                let mut cluster = CoreCluster::new(nodes, Propose::Each, fast_config);
                let bytes = noise(payload, 1);
                group.throughput(work(payload, batch));
                let id = BenchmarkId::new(format!("n{nodes}"), format!("p{payload}/b{batch}"));
                group.bench_function(id, |b| {
                    b.iter_custom(timed(|| black_box(cluster.round(&bytes, batch))));
                });
            }
        }
    }
    group.finish();
}

/// Only measures the leader up to the point where the entry is in its log, not the rest
/// of the round.
pub(crate) fn propose(c: &mut Criterion) {
    let mut group = c.benchmark_group("core/propose");
    group.sampling_mode(SamplingMode::Flat);
    for payload in [16, 256, 4096] {
        for batch in [1, 64, 1024] {
            // Reading the clock takes as long as a proposal, so several leaders share one reading.
            let new = |_| CoreCluster::new(3, Propose::Each, fast_config);
            let mut clusters: Vec<_> = (0..32_usize.div_ceil(batch)).map(new).collect();
            let bytes = noise(payload, 1);
            group.throughput(work(payload, batch));
            group.bench_function(
                BenchmarkId::new(format!("p{payload}"), format!("b{batch}")),
                |b| {
                    b.iter_custom(self_timed(|rounds| {
                        offered(&mut clusters, &bytes, batch, rounds)
                    }));
                },
            );
        }
    }
    group.finish();
}

fn work(payload: usize, batch: usize) -> Throughput {
    Throughput::ElementsAndBytes { elements: batch as u64, bytes: (batch * payload) as u64 }
}

/// The time for proposing the entries of this many rounds.
fn offered(clusters: &mut [CoreCluster], payload: &[u8], batch: usize, rounds: u64) -> Duration {
    let (mut elapsed, count) = (Duration::ZERO, clusters.len());
    for done in (0..rounds).step_by(count) {
        let clusters = &mut clusters[..count.min((rounds - done) as usize)];
        let start = Instant::now();
        clusters.iter_mut().for_each(|cluster| cluster.offer(payload, batch));
        elapsed += start.elapsed();

        for cluster in clusters {
            cluster.settle();
            // Together, the logs must fit into the same cache as a single one.
            if count > 1 && done.is_multiple_of(2048) {
                cluster.compact();
            }
        }
    }
    elapsed
}

/// Linearizable reads, confirmed by a round of heartbeats.
fn read_index(c: &mut Criterion) {
    let mut group = c.benchmark_group("core/read_index");
    for nodes in [1, 3, 5] {
        let mut cluster = CoreCluster::new(nodes, Propose::Each, fast_config);
        group.throughput(Throughput::Elements(1));
        group.bench_function(format!("n{nodes}"), |b| b.iter_custom(timed(|| cluster.read())));
    }
    group.finish();
}

/// The commit index, and the results of votes.
fn quorum(c: &mut Criterion) {
    let id = |n: u64| NodeId::new(n).expect("not zero");
    let voters = |ids: std::ops::Range<u64>| ids.map(id).collect::<Majority>();
    let mut group = c.benchmark_group("quorum");
    for (name, incoming, outgoing) in
        [("n3", 1..4, 0..0), ("n5", 1..6, 0..0), ("n9", 1..10, 0..0), ("joint-n3-n3", 1..4, 2..5)]
    {
        let joint = Joint { incoming: voters(incoming), outgoing: voters(outgoing) };
        group.bench_function(BenchmarkId::new("committed", name), |b| {
            b.iter_custom(timed(|| black_box(&joint).committed(|id| (id.get() * 7919) % 64)));
        });
        group.bench_function(BenchmarkId::new("vote_result", name), |b| {
            b.iter_custom(timed(|| black_box(&joint).vote_result(|id| Some(id.get() % 2 == 0))));
        });
    }
    group.finish();
}

/// Returns settings without heartbeats or elections.
fn quiet_config(id: NodeId) -> Config {
    Config { heartbeat_ticks: 100_000_000, election_ticks: 1_000_000_000, ..fast_config(id) }
}

/// An idle tick.
fn tick(c: &mut Criterion) {
    let mut group = c.benchmark_group("core/tick");
    for count in [1, 1000] {
        let make = |_| CoreCluster::new(3, Propose::Each, quiet_config);
        let mut clusters: Vec<CoreCluster> = (0..count).map(make).collect();
        group.throughput(Throughput::Elements(count));
        group.bench_function(BenchmarkId::new("leader", count), |b| {
            b.iter_custom(timed(|| {
                clusters.iter_mut().for_each(|cluster| cluster.leader().tick());
            }));
        });
        group.bench_function(BenchmarkId::new("follower", count), |b| {
            b.iter_custom(timed(|| {
                clusters.iter_mut().for_each(|cluster| cluster.follower().tick());
            }));
        });
    }
    group.finish();
}

criterion_group! {
    name = core;
    config = Criterion::default()
        .warm_up_time(Duration::from_millis(200))
        .measurement_time(Duration::from_millis(800))
        .nresamples(10_000)
        .sample_size(20);
    targets = commit, propose, tick, read_index, quorum
}
criterion_main!(core);
