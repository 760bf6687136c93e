//! Embedded replicas: three of them in this process, each with its own threads and a synced log in
//! the build directory.
//!
//! `replica/propose` times one call of [`Replica::propose`] at a time, on the leader and on a
//! follower. The follower forwards the command, and answers once it has applied it itself. That
//! should take at most three times as long as on the leader.

use std::io::{self, Read, Write};
use std::path::Path;
use std::time::Duration;

use benches::cells::noise;
use criterion::{BenchmarkId, Criterion, criterion_group, criterion_main};
use raftstore::transport::local::Network;
use raftstore::{Replica, State};

const PAYLOAD: usize = 256;
const IDS: [u64; 3] = [1, 2, 3];

/// The number of commands so far.
#[derive(Clone, Default)]
struct Count(u64);

impl State for Count {
    type Answer = u64;

    fn apply(&mut self, _: &[u8]) -> u64 {
        self.0 += 1;
        self.0
    }

    fn save(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&self.0.to_le_bytes())
    }

    fn load(saved: &mut dyn Read) -> io::Result<Count> {
        let mut count = [0; 8];
        saved.read_exact(&mut count)?;
        Ok(Count(u64::from_le_bytes(count)))
    }
}

/// Starts the replicas, and waits until each of them has had a command applied.
fn start(dir: &Path) -> [Replica<Count>; 3] {
    let network = Network::new();
    let open = |id: u64| Replica::open_near(dir.join(id.to_string()), id, &IDS, &network);
    let replicas = IDS.map(|id| open(id).expect("the directory is new"));

    for replica in &replicas {
        replica.propose("first").expect("a leader is elected");
    }
    replicas
}

fn propose(c: &mut Criterion) {
    let mut group = c.benchmark_group("replica/propose");
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))
        .expect("the target directory is writable");
    let payload = noise(PAYLOAD, 1);
    let mut replicas = None;

    for (role, is_leader) in [("leader", true), ("follower", false)] {
        group.bench_function(BenchmarkId::new(role, format!("p{PAYLOAD}")), |b| {
            let replicas = replicas.get_or_insert_with(|| start(dir.path()));
            let has_role = |replica: &&Replica<Count>| {
                replica.leader().is_some_and(|leader| (leader == replica.id()) == is_leader)
            };
            let replica = replicas.iter().find(has_role).expect("the cluster has a leader");

            b.iter(|| replica.propose(&payload).expect("the cluster is healthy"));
        });
    }
    group.finish();
}

criterion_group! {
    name = replica;
    config = Criterion::default()
        .warm_up_time(Duration::from_millis(300))
        .measurement_time(Duration::from_secs(2))
        .nresamples(10_000)
        .sample_size(10);
    targets = propose
}
criterion_main!(replica);
