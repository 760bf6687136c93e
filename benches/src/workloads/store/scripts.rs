//! `scripts`: a hot counter, incremented by `INCR` and by a script in alternating rounds.
//!
//! The three stores are those of `raftkv cluster`: they share a process, and exchange messages
//! through channels. Each client is a thread with a TCP connection to one of them, and has one
//! command in flight. Every round verifies that no increment was lost or repeated.

use std::io;
use std::time::{Duration, Instant};

use super::connection::{Connection, encode};
use super::servers::Servers;
use crate::measure::builds::build_server;
use crate::measure::options::FigureOptions;
use crate::measure::processes::Outcome;
use crate::report::statistics::median;
use crate::report::text::print;

const SCRIPT: &str = "local n = redis.call('GET', KEYS[1]) + 1 \
    redis.call('SET', KEYS[1], n) return n";

/// Runs the measurement. Fails if a command fails, or if the counter is wrong.
pub fn run(options: &FigureOptions) -> Result<(), String> {
    let counts = options.clients(&[50]);
    options.check_filter(&Vec::from_iter(counts.iter().copied().map(name)))?;
    let all = || -> Outcome {
        let program = options.program.clone().map_or_else(build_server, Ok)?;
        let server = Servers::cluster("scripts", &options.dir, &program)?;
        counts.iter().try_for_each(|&clients| compare(options, &server, clients.max(1)))
    };
    all().map_err(|error| error.to_string())
}

fn name(clients: usize) -> String {
    format!("scripts/counter/c{clients}")
}

fn compare(options: &FigureOptions, server: &Servers, clients: usize) -> Outcome {
    let name = name(clients);
    if !options.wants(&name) {
        return Ok(());
    }

    let stores = server.addresses.iter().cycle().take(clients);
    let clients = stores.map(|address| Connection::open(*address));
    let mut clients = clients.collect::<io::Result<Vec<_>>>()?;

    // Each store has its own cache.
    let mut sha = String::new();
    for client in &mut clients {
        sha = client.call(&encode(&["SCRIPT", "LOAD", SCRIPT]))?;
    }

    let commands = [encode(&["INCR", "counter"]), encode(&["EVALSHA", &sha, "1", "counter"])];
    let mut rates = [Vec::new(), Vec::new()];
    for _ in 0..options.rounds(5).max(1) {
        for (command, rates) in commands.iter().zip(&mut rates) {
            rates.push(round(&mut clients, command, options.time(1.0))?);
        }
    }

    let [incr, script] = rates.map(|rates| median(&rates));
    print(&format!("{name}/incr"), "increments_per_s", incr, "1/s");
    print(&format!("{name}/script"), "increments_per_s", script, "1/s");
    print(&name, "script_to_incr", script / incr, "ratio");
    Ok(())
}

/// Lets all clients count up from zero, and returns the increments per second.
fn round(clients: &mut [Connection], command: &[u8], time: Duration) -> Outcome<f64> {
    clients[0].call(&encode(&["SET", "counter", "0"]))?;

    let start = Instant::now();
    let replies = std::thread::scope(|scope| {
        let spawn = |client| scope.spawn(move || count(client, command, start + time));
        let threads: Vec<_> = clients.iter_mut().map(spawn).collect();
        let replies = threads.into_iter().map(|it| it.join().expect("a client does not panic"));
        replies.collect::<io::Result<Vec<_>>>()
    });
    let elapsed = start.elapsed();

    let mut replies = replies?.concat();
    replies.sort_unstable();
    if let Some(pair) = replies.windows(2).find(|pair| pair[0] == pair[1]) {
        return Err(format!("two increments returned {}", pair[0]).into());
    }
    let (total, value) = (replies.len(), clients[0].call(&encode(&["GET", "counter"]))?);
    if value != total.to_string() {
        return Err(format!("the counter is {value} after {total} increments").into());
    }
    Ok(total as f64 / elapsed.as_secs_f64())
}

/// Repeats a command until `end`, and returns its replies.
fn count(client: &mut Connection, command: &[u8], end: Instant) -> io::Result<Vec<u64>> {
    let mut replies = Vec::new();
    while replies.is_empty() || Instant::now() < end {
        replies.push(client.call(command)?.parse().map_err(io::Error::other)?);
    }
    Ok(replies)
}
