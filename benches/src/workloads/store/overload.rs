//! `overload`: three embedded replicas get more commands than their state can apply.
//!
//! The state only sleeps, so the clusters of all loads can run at the same time.

use std::path::Path;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};
use std::{io, thread};

use raftstore::transport::local::Network;
use raftstore::{Replica, ReplicaError, State};

use crate::measure::options::FigureOptions;
use crate::measure::scratch::Scratch;
use crate::report::text::print;

/// The commands that [`Slow`] can apply per second.
const CAPACITY: u32 = 100;
const TIMEOUT: Duration = Duration::from_secs(2);

/// The replica that gets the commands, and their rate as a multiple of the capacity.
const LOADS: [(&str, u32); 4] = [("leader", 2), ("follower", 2), ("leader", 10), ("follower", 10)];

/// What has become of a command, and how long that took, to within a few milliseconds.
type Answer = (Result<(), ReplicaError>, Duration);

#[derive(Clone, Default)]
struct Slow;

impl State for Slow {
    type Answer = ();

    fn apply(&mut self, _: &[u8]) {
        thread::sleep(Duration::from_secs(1) / CAPACITY);
    }

    fn save(&self, _: &mut dyn io::Write) -> io::Result<()> {
        Ok(())
    }

    fn load(_: &mut dyn io::Read) -> io::Result<Slow> {
        Ok(Slow)
    }
}

/// Prints what has become of the commands under each load.
pub fn overload(options: &FigureOptions) -> Result<(), String> {
    let time = options.time(60.0);
    thread::scope(|scope| {
        let runs = LOADS.map(|(role, factor)| {
            scope.spawn(move || offer(&options.dir, role == "leader", factor * CAPACITY, time))
        });
        for ((role, factor), run) in LOADS.into_iter().zip(runs) {
            let answers = run.join().expect("a client does not panic")?;
            report(&format!("overload/{role}/x{factor}"), f64::from(factor * CAPACITY), &answers);
        }
        Ok(())
    })
}

/// Submits commands to a new cluster at a fixed rate, and returns their answers in that order.
fn offer(dir: &Path, to_leader: bool, rate: u32, time: Duration) -> Result<Vec<Answer>, String> {
    let dir = Scratch::create(dir);
    let network = Network::new();
    let stores = [(1, ""), (2, ""), (3, "")];
    let replicas = stores.map(|(id, _)| {
        let network = network.clone();
        let builder = Replica::<Slow>::builder(dir.path().join(id.to_string()));
        let builder = builder.request_timeout(TIMEOUT).transport(move |id| network.transport(id));
        builder.open(id, stores).expect("the directory is new")
    });

    // The first election can outlast the timeout.
    let is_up = replicas.iter().all(|it| (0..10).any(|_| it.propose("").is_ok()));
    let replica = replicas.iter().find(|it| is_up && (it.leader() == Some(it.id())) == to_leader);
    let replica = replica.ok_or("the replicas have elected no leader")?;

    let (start, count) = (Instant::now(), (time * rate).as_secs().max(1) as usize);
    let mut context = Context::from_waker(Waker::noop());
    let (mut answers, mut pending) = (Vec::new(), Vec::new());
    while answers.len() < count || !pending.is_empty() {
        thread::sleep(Duration::from_millis(5));
        let now = start.elapsed();
        if now > time + 2 * TIMEOUT {
            return Err("a command has no answer after twice its timeout".to_owned());
        }

        while answers.len() < count.min((now * rate).as_secs() as usize) {
            pending.push((answers.len(), now, replica.propose_async("")));
            answers.push(None);
        }
        pending.retain_mut(|(number, sent, future)| {
            let Poll::Ready(result) = Pin::new(future).poll(&mut context) else { return true };
            answers[*number] = Some((result, start.elapsed() - *sent));
            false
        });
    }
    Ok(answers.into_iter().flatten().collect())
}

fn report(name: &str, rate: f64, answers: &[Answer]) {
    let unknown = |answers: &[Answer]| {
        answers.iter().filter(|it| matches!(it.0, Err(ReplicaError::Unknown(_)))).count() as f64
    };
    let completed_per_s = |answers: &[Answer]| {
        rate * answers.iter().filter(|it| it.0.is_ok()).count() as f64 / answers.len() as f64
    };
    let failed_in_a_row = answers.split(|it| it.0.is_ok()).map(<[_]>::len).max().unwrap_or(0);
    print(name, "completed_per_s", completed_per_s(answers), "1/s");
    print(name, "unknown", unknown(answers), "count");
    print(name, "longest_outage", failed_in_a_row as f64 / rate, "s");

    let steady = &answers[answers.len() * 2 / 3..];
    print(name, "steady_completed_per_s", completed_per_s(steady), "1/s");
    print(name, "steady_unknown", unknown(steady), "count");

    let refused = steady.iter().filter(|it| matches!(it.0, Err(ReplicaError::Refused(_))));
    let mut waits: Vec<Duration> = refused.map(|it| it.1).collect();
    waits.sort_unstable();
    if let Some(median) = waits.get(waits.len() / 2) {
        print(name, "steady_refusal_median", median.as_secs_f64() * 1e3, "ms");
    }
}
