//! `regions/cost`: the processor time that real servers spend per key, with and without regions.
//!
//! The clusters run side by side, and take turns under each workload. A cost is the time of all
//! rounds over their keys, with the checkpoints during those. `cpu_over_r1` is a cluster's cost divided by
//! that of one region, and `to_r1` is the inverse. Any error that a client gets ends the measurement.

mod clients;

use std::time::Duration;

use self::clients::{Clients, Command, Workload};
use super::quick::{scaled, seconds};
use crate::measure::builds::build_server;
use crate::measure::options::FigureOptions;
use crate::measure::processes::Outcome;
use crate::report::statistics::median;
use crate::report::text::print;
use crate::workloads::store::servers::Servers;

const WORKLOADS: [(&str, Workload); 6] = [
    ("set/510x1", Workload { command: Command::Set, clients: 510, depth: 1 }),
    ("set/51x16", Workload { command: Command::Set, clients: 51, depth: 16 }),
    ("set/51x128", Workload { command: Command::Set, clients: 51, depth: 128 }),
    ("get/51x1", Workload { command: Command::Get, clients: 51, depth: 1 }),
    ("get/51x16", Workload { command: Command::Get, clients: 51, depth: 16 }),
    ("hot/51x1", Workload { command: Command::HotPair, clients: 51, depth: 1 }),
];

pub(super) const LATENCY: &str = "regions/cost/latency";

/// The clusters that are compared, by their names.
const RATIOS: [(&str, &str); 6] = [
    ("r16", "r1"),
    ("r100", "r1"),
    ("r16", "redis"),
    ("r100", "redis"),
    ("r1", "baseline"),
    ("r100", "baseline"),
];

/// The processor time of one round, and its keys.
type Round = (Duration, u64);

/// Returns the selected workloads with their names.
pub(super) fn cells(options: &FigureOptions) -> Vec<(String, Workload)> {
    let mut cells = WORKLOADS.map(|(name, it)| (format!("regions/cost/{name}"), it)).to_vec();
    cells.retain(|(name, _)| options.wants(name));
    cells
}

pub(super) fn run(options: &FigureOptions) -> Outcome {
    let cells = cells(options);
    if cells.is_empty() && !options.wants(LATENCY) {
        return Ok(());
    }

    let program = options.program.clone().map_or_else(build_server, Ok)?;
    let mut all = Vec::new();
    for (name, regions) in [("r100", 100), ("r16", 16), ("r1", 1)] {
        all.push(Servers::raftkv(name, &options.dir, &program, regions)?);
    }
    if let Some(program) = &options.baseline {
        all.push(Servers::raftkv("baseline", &options.dir, program, 1)?);
    }
    if let Some(program) = &options.redis {
        all.push(Servers::redis("redis", &options.dir, program)?);
    }

    let keys = scaled(options, options.keys).max(2);
    all.iter().try_for_each(|servers| Clients::fill(servers, keys))?;
    for (name, workload) in cells {
        compare(options, &name, workload, &all, keys)?;
    }
    if options.wants(LATENCY) { latency(options, &all[0], keys) } else { Ok(()) }
}

fn rounds(options: &FigureOptions) -> usize {
    options.rounds(if options.quick { 1 } else { 5 }).max(1)
}

fn compare(
    options: &FigureOptions,
    name: &str,
    workload: Workload,
    all: &[Servers],
    keys: u64,
) -> Outcome {
    // Redis Cluster has neither linearizable reads nor transactions across nodes.
    let all = all.iter().filter(|it| !it.is_redis || workload.command == Command::Set);
    let mut results: Vec<(&Servers, Vec<Round>)> = all.map(|it| (it, Vec::new())).collect();
    for _ in 0..rounds(options) {
        for (servers, rounds) in &mut results {
            let mut clients = Clients::connect(servers, workload, keys)?;
            let before = servers.processes.processor_time()?;
            let requests = clients.run_for(seconds(options, 2.0))?.len() as u64;
            rounds.push((servers.processes.processor_time()? - before, requests * workload.keys()));
        }
        results.reverse();
    }

    for (servers, rounds) in &results {
        print(&format!("{name}/{}", servers.name), "cpu_per_key", cost(rounds), "us");
    }
    let find = |name| results.iter().find(|(it, _)| it.name == name).map(|(_, rounds)| rounds);
    for (this, other) in RATIOS {
        let Some((ours, theirs)) = find(this).zip(find(other)) else { continue };
        let name = format!("{name}/{this}");
        for (metric, over, under) in [("to", theirs, ours), ("cpu_over", ours, theirs)] {
            let metric = format!("{metric}_{other}");
            let each = || over.iter().zip(under).map(|(a, b)| cost(&[*a]) / cost(&[*b]));
            print(&name, &metric, cost(over) / cost(under), "ratio");
            if !options.no_range {
                print(&name, &format!("{metric}.min"), each().fold(f64::MAX, f64::min), "ratio");
                print(&name, &format!("{metric}.max"), each().fold(0.0, f64::max), "ratio");
            }
        }
    }
    Ok(())
}

/// Returns the microseconds per key.
fn cost(rounds: &[Round]) -> f64 {
    let time: Duration = rounds.iter().map(|(time, _)| time).sum();
    let keys: u64 = rounds.iter().map(|(_, keys)| keys).sum();
    time.as_secs_f64() * 1e6 / keys as f64
}

/// Compares a lone client's transactions with its single writes, through each store in turn.
fn latency(options: &FigureOptions, servers: &Servers, keys: u64) -> Outcome {
    let mut results = [Command::Set, Command::Pair].map(|command| (command, Vec::new()));
    for first in 0..rounds(options) * servers.addresses.len() {
        for (command, micros) in &mut results {
            let workload = Workload { command: *command, clients: 1, depth: 1 };
            let mut client = Clients::connect_from(first, servers, workload, keys)?;
            let latencies = client.run_for(seconds(options, 2.0) / 6)?;
            micros.extend(latencies.iter().map(|it| it.as_secs_f64() * 1e6));
        }
    }

    let [single, pair] = results.map(|(_, micros)| median(&micros));
    print(LATENCY, "single_p50", single, "us");
    print(LATENCY, "transaction_p50", pair, "us");
    print(LATENCY, "transaction_to_single", pair / single, "ratio");
    Ok(())
}
