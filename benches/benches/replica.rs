//! Embedded replicas: three of them in this process, each with its own threads and a synced log in
//! the build directory.
//!
//! `replica/propose` times one call of [`Replica::propose`] at a time, on the leader and on a
//! follower. The follower forwards the command, and answers once it has applied it itself. That
//! should take at most three times as long as on the leader.
//!
//! In the ids that end with `t1000`, that many tasks share one thread, and each has one
//! [`Replica::propose_async`] in flight. An iteration is one proposal of each task.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use std::time::{Duration, Instant};

use benches::cells::noise;
use benches::delay::RoundTrip;
use benches::scratch::Scratch;
use benches::store::replicas::{self, Count};
use benches::{self_timed, timed};
use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use crossbeam::channel::{Sender, unbounded};
use raftstore::Replica;

const PAYLOAD: usize = 256;
const TASKS: usize = 1000;

fn propose(c: &mut Criterion) {
    let mut group = c.benchmark_group("replica/propose");
    let dir = Scratch::create(env!("CARGO_TARGET_TMPDIR"));
    let payload = noise(PAYLOAD, 1);
    let start = || replicas::start(dir.path(), &RoundTrip::ZERO.into());
    let mut replicas = None;

    for (role, is_leader) in [("leader", true), ("follower", false)] {
        group.throughput(Throughput::Elements(1));
        group.bench_function(BenchmarkId::new(role, format!("p{PAYLOAD}")), |b| {
            let replica = find(replicas.get_or_insert_with(start), is_leader);
            b.iter_custom(timed(|| replica.propose(&payload).expect("the cluster is healthy")));
        });

        group.throughput(Throughput::Elements(TASKS as u64));
        group.bench_function(BenchmarkId::new(role, format!("p{PAYLOAD}/t{TASKS}")), |b| {
            let replica = find(replicas.get_or_insert_with(start), is_leader);
            let task = async |proposals| {
                for _ in 0..proposals {
                    replica.propose_async(&payload).await.expect("the cluster is healthy");
                }
            };
            b.iter_custom(self_timed(|rounds| {
                run_all((0..TASKS).map(|_| Box::pin(task(rounds))).collect())
            }));
        });
    }
    group.finish();
}

fn find(replicas: &[Replica<Count>], is_leader: bool) -> &Replica<Count> {
    let has_role = |replica: &&Replica<Count>| {
        replica.leader().is_some_and(|leader| (leader == replica.id()) == is_leader)
    };
    replicas.iter().find(has_role).expect("the cluster has a leader")
}

/// Puts a task into the queue of [`run_all`].
struct Schedule {
    task: usize,
    queue: Sender<usize>,
}

impl Wake for Schedule {
    fn wake(self: Arc<Self>) {
        // A task may complete before it is woken, so the queue may be gone.
        let _ = self.queue.send(self.task);
    }
}

/// Runs tasks on this thread, and returns how long it took until all had completed.
fn run_all(tasks: Vec<Pin<Box<impl Future<Output = ()>>>>) -> Duration {
    let (queue, woken) = unbounded();
    let waker = |task| Waker::from(Arc::new(Schedule { task, queue: queue.clone() }));
    let wakers: Vec<Waker> = (0..tasks.len()).map(waker).collect();
    let mut tasks: Vec<_> = tasks.into_iter().map(Some).collect();

    let (began, mut running) = (Instant::now(), tasks.len());
    wakers.iter().for_each(Waker::wake_by_ref);
    while running > 0 {
        let at = woken.recv().expect("the wakers have a sender");
        let mut context = Context::from_waker(&wakers[at]);
        if tasks[at].take_if(|task| task.as_mut().poll(&mut context).is_ready()).is_some() {
            running -= 1;
        }
    }
    began.elapsed()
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
