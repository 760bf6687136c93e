//! `servers --outages`: the open loop of `steady` through the followers, while the leader fails.

use std::path::PathBuf;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::runtime::Runtime;

use super::steady::send_at_rate;
use super::{clients, fill, wait_for_checkpoints, Asked, Kind, Requests, Servers, System, KEYS};
use crate::server_loads::OUTAGES;
use crate::util::{cell, fig, noise, Cell, Figure, Opts};

/// The ways in which the leader fails, and their signals.
const FAULTS: [(&str, i32); 3] =
    [(OUTAGES[0], libc::SIGKILL), (OUTAGES[1], libc::SIGSTOP), (OUTAGES[2], libc::SIGTERM)];

/// Writes per second, so a gap is at least 5 ms.
const RATE: usize = 200;

/// The load before the fault.
const LEAD_TIME: Duration = Duration::from_millis(500);

#[derive(Default)]
struct Replies {
    successes: Vec<Instant>,
    errors: usize,
}

/// Returns a cell for each fault. Each of its rounds has a new cluster.
pub(super) fn cells(
    opts: &Opts,
    runtime: &Rc<Runtime>,
    (system, name): (System, &'static str),
    program: &str,
) -> [Cell; FAULTS.len()] {
    let (keys, time) = (opts.num("keys", KEYS).max(1), opts.secs(3.0));
    let requests = Requests { kind: Kind::Set, depth: 1, keys, stride: 1 };
    let value = Bytes::from(noise(opts.num("payload", 256) as usize, 19));

    FAULTS.map(|(fault, signal)| {
        let (runtime, value) = (runtime.clone(), value.clone());
        let (program, dir) = (PathBuf::from(program), opts.dir());
        cell(format!("servers/{name}/{fault}"), move || {
            let servers = Servers::start((system, name), &program, &[], &dir);
            let servers = servers.unwrap_or_else(|why| panic!("{why}"));
            let leader = servers.at_leader(&runtime, |leader| {
                runtime.block_on(async {
                    fill(clients(system, leader, 8, 1).await, keys, &value).await
                });
                wait_for_checkpoints();
                leader.to_owned()
            });
            runtime.block_on(run(&servers, (&leader, signal), requests, value.clone(), time))
        })
    })
}

/// Sends a signal to the leader, and goes on writing for `time`.
async fn run(
    servers: &Servers,
    (leader, signal): (&str, i32),
    requests: Requests,
    value: Bytes,
    time: Duration,
) -> Vec<Figure> {
    // No write should wait for an earlier one, and etcd gives up on a write after 7 s.
    let each = RATE * if servers.system == System::Etcd { 4 } else { 1 };
    let mut connected = Vec::new();
    for follower in servers.addresses.iter().filter(|it| *it != leader) {
        connected.push(clients(servers.system, follower, each, 1).await);
    }
    let [one, other] = <[_; 2]>::try_from(connected).ok().expect("there are two followers");
    let alternating = one.into_iter().zip(other).flat_map(<[_; 2]>::from).collect();

    let (start, replies) = (Instant::now(), Arc::new(Mutex::new(Replies::default())));
    let (end, noted) = (start + LEAD_TIME + time, replies.clone());
    let note = move |_, outcome: &Asked<()>| match (outcome, &mut *noted.lock().unwrap()) {
        (Ok(()), replies) => replies.successes.push(Instant::now()),
        (Err(_), replies) => replies.errors += 1,
    };
    let tasks = send_at_rate(alternating, requests, (start, RATE), value, move |at| at < end, note);

    tokio::time::sleep(LEAD_TIME).await;
    let at = servers.addresses.iter().position(|it| it == leader).expect("it is one of them");
    // SAFETY: it only takes numbers. The child has not been waited for, so the id is still its own.
    unsafe { libc::kill(servers.processes.children[at].id() as i32, signal) };
    for task in tasks {
        _ = task.await.expect("a client does not panic");
    }

    // An outage that outlasts the load must not look short.
    let Replies { mut successes, errors } = std::mem::take(&mut *replies.lock().unwrap());
    let is_over = successes.iter().any(|at| *at + LEAD_TIME / 2 > end);
    assert!(is_over, "no write has succeeded at the end; raise --secs");
    successes.retain(|at| *at < end);
    successes.push(end);

    let gap = successes.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default();
    vec![fig("gap", gap.as_secs_f64() * 1e3, "ms"), fig("errors", errors as f64, "count")]
}
