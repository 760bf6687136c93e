//! `servers --rate`: an open loop that runs unbroken through a cluster's checkpoints.
//!
//! The requests are planned at equal distances, and dealt out to the clients in turn. A client that
//! has fallen behind sends its due requests as one pipeline. Those that it has yet to send at the end
//! count with their wait so far. `report/timeline.rs` reads the output.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

use super::{measure, name_of, Asked, Client, Requests, Servers};
use crate::util::{fig, Figure, Lat};

/// A run lasts until each server has completed this many checkpoints.
const CHECKPOINTS: usize = 2;
/// But it stops waiting for them after this time, since a low rate could take days.
const PATIENCE: Duration = Duration::from_secs(900);

const PROBE_PAUSE: Duration = Duration::from_millis(20);
const WATCH_PAUSE: Duration = Duration::from_millis(100);

#[derive(Default)]
struct Second {
    /// Of the requests that were planned for it.
    latencies: Lat,
    unsent: u64,
    /// The probe's slowest sync, and the most that it overslept.
    sync: Duration,
    sleep: Duration,
    /// The kinds of background threads that our stores had.
    work: BTreeSet<&'static str>,
}

struct Timeline {
    start: Instant,
    seconds: Mutex<Vec<Second>>,
    is_over: AtomicBool,
}

impl Timeline {
    fn note(&self, at: Instant, change: impl FnOnce(&mut Second)) {
        let (second, mut seconds) =
            ((at - self.start).as_secs() as usize, self.seconds.lock().unwrap());
        if seconds.len() <= second {
            seconds.resize_with(second + 1, Second::default);
        }
        change(&mut seconds[second]);
    }
}

/// Sends `rate` writes per second for at least `time`. Returns a line for each second, and the figures
/// of the whole run.
pub(super) fn run(
    (servers, runtime): (&Servers, &Runtime),
    mut clients: Vec<Client>,
    requests: Requests,
    rate: usize,
    value: Bytes,
    time: Duration,
) -> (String, Vec<Figure>) {
    let (mut lines, mut checkpoints, mut unsent, mut planned) = (Vec::new(), 0, 0, 0);
    // This is never a side, so it has a single turn.
    let latencies = |time| {
        let load = load(servers, std::mem::take(&mut clients), requests, rate, value.clone(), time);
        let seconds;
        (seconds, checkpoints) = runtime.block_on(load);

        let mut all = Lat::default();
        for mut second in seconds.into_iter().filter(|it| it.latencies.count() > 0) {
            let [p99, worst] = [0.99, 1.0].map(|share| second.latencies.micros_at(share));
            let (sync, sleep) = (second.sync.as_micros(), second.sleep.as_micros());
            let work = Vec::from_iter(second.work).join(",");
            lines.push(format!("second\t{p99}\t{worst}\t{sync}\t{sleep}\t{work}"));
            all.extend(second.latencies);
            unsent += second.unsent;
        }
        planned = all.count();
        all
    };

    let mut figures = measure(servers, time, latencies);
    let sent_share = (planned - unsent) as f64 / planned as f64;
    for figure in &mut figures {
        match figure.metric {
            "ops_per_s" => figure.value *= sent_share,
            "server_cpu" => figure.value /= sent_share,
            _ => {}
        }
    }
    figures.push(fig("unsent", 100.0 * (1.0 - sent_share), "%"));
    figures.push(fig("checkpoints", checkpoints as f64, "count"));
    (lines.join("\n"), figures)
}

/// Returns the seconds, and the number of checkpoints.
async fn load(
    servers: &Servers,
    clients: Vec<Client>,
    requests: Requests,
    rate: usize,
    value: Bytes,
    time: Duration,
) -> (Vec<Second>, usize) {
    let file = File::create(servers.processes.dir.join("probe")).expect("the disk has room");
    let (start, seconds, is_over) = (Instant::now(), Mutex::default(), AtomicBool::new(false));
    let timeline = Arc::new(Timeline { start, seconds, is_over });

    let (watched, noted) = (timeline.clone(), timeline.clone());
    let goes_on = move |_| !watched.is_over.load(Relaxed);
    let note = move |at: Instant, outcome: &Asked<()>| {
        outcome.as_ref().unwrap_or_else(|why| panic!("SET failed: {why}"));
        noted.note(at, |second| second.latencies.push(at.elapsed()));
    };
    let tasks = send_at_rate(clients, requests, (start, rate), value, goes_on, note);

    // The clients run on the runtime's own threads, so this one may block.
    let checkpoints = thread::scope(|scope| {
        scope.spawn(|| probe(&file, &timeline));
        let checkpoints =
            watch(servers, &timeline, time, || tasks.iter().any(|it| it.is_finished()));
        timeline.is_over.store(true, Relaxed);
        checkpoints
    });
    let end = Instant::now();
    for task in tasks {
        let rest = task.await.expect("a client does not panic");
        for at in rest.take_while(|at| *at < end) {
            timeline.note(at, |second| {
                second.latencies.push(end - at);
                second.unsent += 1;
            });
        }
    }

    let seconds = std::mem::take(&mut *timeline.seconds.lock().unwrap());
    (seconds, checkpoints)
}

/// Plans `rate` writes per second from `start` on, and sends each for whose time `goes_on` returns
/// true. `note` gets that time and the outcome. Each task returns the times of its further writes.
pub(super) fn send_at_rate(
    clients: Vec<Client>,
    requests: Requests,
    (start, rate): (Instant, usize),
    value: Bytes,
    goes_on: impl Fn(Instant) -> bool + Clone + Send + 'static,
    note: impl Fn(Instant, &Asked<()>) + Clone + Send + 'static,
) -> Vec<JoinHandle<impl Iterator<Item = Instant>>> {
    let count = clients.len();
    let ask = |(first, mut client): (usize, Client)| {
        let (goes_on, note, value) = (goes_on.clone(), note.clone(), value.clone());
        let planned =
            move |number: &usize| start + Duration::from_secs_f64(*number as f64 / rate as f64);
        let name = move |number: &usize, len| {
            name_of((*number as u64 % requests.keys) * requests.stride % requests.keys, len)
        };
        tokio::spawn(async move {
            let mut numbers = (first..).step_by(count).peekable();
            while let Some(next) = numbers.peek().map(planned).filter(|next| goes_on(*next)) {
                tokio::time::sleep_until(next.into()).await;
                let now = Instant::now().max(next);
                let due = std::iter::from_fn(|| numbers.next_if(|number| planned(number) <= now));
                let due: Vec<_> = due.take(requests.depth).collect();

                let names: Vec<_> = due.iter().map(|number| name(number, value.len())).collect();
                let outcome = client.try_set(&names, &value).await;
                due.iter().for_each(|number| note(planned(number), &outcome));
            }
            numbers.map(move |number| planned(&number))
        })
    };
    clients.into_iter().enumerate().map(ask).collect()
}

/// Times a small sync and a sleep, over and over. Both stall if the machine does.
fn probe(file: &File, timeline: &Timeline) {
    while !timeline.is_over.load(Relaxed) {
        let began = Instant::now();
        file.write_all_at(&[1; 4096], 0).and_then(|()| file.sync_data()).expect("the disk works");
        let sync = began.elapsed();
        thread::sleep(PROBE_PAUSE);
        let sleep = began.elapsed().saturating_sub(sync + PROBE_PAUSE);

        timeline.note(began, |it| (it.sync, it.sleep) = (it.sync.max(sync), it.sleep.max(sleep)));
    }
}

/// Notes the background work until the run may end, and returns the fewest checkpoints of any server.
fn watch(
    servers: &Servers,
    timeline: &Timeline,
    time: Duration,
    has_failed: impl Fn() -> bool,
) -> usize {
    let children = &servers.processes.children;
    let newest = |at: usize| newest_checkpoint(&servers.processes.dir.join(at.to_string()));
    let mut seen: Vec<_> = (0..children.len()).map(|at| BTreeSet::from([newest(at)])).collect();
    loop {
        for (at, child) in children.iter().enumerate() {
            let mut work = background_threads(child.id());
            // A small checkpoint can begin and end between two looks.
            if seen[at].insert(newest(at)) && servers.system == super::System::Raftkv {
                work.push("checkpoint");
            }
            timeline.note(Instant::now(), |second| second.work.extend(work));
        }

        let checkpoints = seen.iter().map(|names| names.len() - 1).min().unwrap_or(0);
        let time = if checkpoints < CHECKPOINTS { time.max(PATIENCE) } else { time };
        if timeline.start.elapsed() >= time || has_failed() {
            return checkpoints;
        }
        thread::sleep(WATCH_PAUSE);
    }
}

/// Returns the name of the last checkpoint of raftkv, snapshot of etcd, or rewritten log of Redis.
fn newest_checkpoint(dir: &Path) -> Option<String> {
    let dirs = ["", "member/snap", "appendonlydir"].map(|inner| fs::read_dir(dir.join(inner)));
    let names =
        dirs.into_iter().flatten().flatten().flatten().flat_map(|it| it.file_name().into_string());
    let is_checkpoint = |name: &String| match name.starts_with("checkpoint-") {
        true => !name.contains('.'),
        false => name.ends_with(".snap") || name.ends_with(".base.rdb"),
    };
    // Redis doesn't pad its numbers.
    names.filter(is_checkpoint).max_by_key(|name| (name.len(), name.clone()))
}

/// Returns which of the threads `checkpoint` and `hash` a store has. They only exist while they work.
fn background_threads(process: u32) -> Vec<&'static str> {
    let threads = fs::read_dir(format!("/proc/{process}/task")).into_iter().flatten().flatten();
    let names = threads.flat_map(|thread| fs::read_to_string(thread.path().join("comm")));
    let kind =
        |name: String| ["checkpoint", "hash"].into_iter().find(|it| name.trim_end().ends_with(it));
    names.filter_map(kind).collect()
}
