//! Refuses options that a measurement can't run with, before it builds or starts anything.

use std::fs;

use raft::NodeId;

use crate::measure::medium::warn_if_in_memory;
use crate::measure::options::{FigureOptions, check_program};
use crate::measure::rig::disks::scratch_name;
use crate::workloads::cluster::{COMPACT_EVERY, fast_config};
use crate::workloads::effects::used_options;

/// No count needs to be larger, and products of two can't overflow.
const COUNT_MAX: u64 = 1_000_000_000;

/// The least that a node of the core takes.
const NODE_BYTES: u64 = size_of::<raft::RawNode>() as u64;

/// Checks the options that a subcommand of `figures` uses, and creates its directory.
pub fn check_limits(subcommand: &str, options: &FigureOptions) -> Result<(), String> {
    let used = used_options(subcommand, options);
    let sizes = |values: Vec<usize>| values.into_iter().map(|value| value as u64).collect();
    let counts: [(&str, u64, Vec<u64>); 7] = [
        ("rounds", 1, vec![options.rounds(1) as u64]),
        ("payload", 0, sizes(options.payloads(&[]))),
        ("batch", 1, sizes(options.batches(&[]))),
        ("clients", 1, sizes(options.clients(&[]))),
        ("nodes", 1, vec![options.nodes(1) as u64]),
        ("groups", 1, vec![options.groups as u64]),
        ("keys", 0, vec![options.keys]),
    ];
    for (name, least, values) in counts {
        if used.contains(&name) && values.iter().any(|it| !(least..=COUNT_MAX).contains(it)) {
            return Err(format!("--{name} must be between {least} and {COUNT_MAX}"));
        }
    }
    if used.contains(&"secs") {
        options.check_secs()?;
    }
    check_sizes(subcommand, options)?;
    let FigureOptions { peers, program, baseline, .. } = options;
    for (name, program) in [("peers", peers), ("program", program), ("baseline", baseline)] {
        check_program(&format!("--{name}"), program.as_deref().filter(|_| used.contains(&name)))?;
    }

    if used.contains(&"dir") {
        let (dir, probe) = (&options.dir, options.dir.join(scratch_name()));
        let created = fs::create_dir_all(&probe).and_then(|()| fs::remove_dir(&probe));
        created.map_err(|error| format!("can't write to {}: {error}", dir.display()))?;
        warn_if_in_memory(dir);
    }
    Ok(())
}

/// Checks the largest payload, what is in flight with it, and what stays in memory.
fn check_sizes(subcommand: &str, options: &FigureOptions) -> Result<(), String> {
    let largest = |values: Vec<usize>| values.into_iter().max().unwrap_or(0) as u64;
    let payload = largest(options.payloads(&[256]));
    match subcommand {
        "core" | "core-fixed" => {
            let batch = largest(options.batches(&[if subcommand == "core" { 1024 } else { 64 }]));
            let config = fast_config(NodeId::new(1).expect("not zero"));
            check_in_flight(payload, batch, "--batch", config.uncommitted_bytes_max)?;

            let entries = if subcommand == "core" { u64::MAX } else { options.entries };
            check_memory(
                "--payload or --batch",
                (payload + 64) * entries.min(COMPACT_EVERY).max(batch),
            )
        }
        "memory" => check_memory("--nodes", options.nodes(0) as u64 * NODE_BYTES),
        #[cfg(feature = "store")]
        "e2e" | "stages" => {
            use crate::measure::rig::client::{Client, Load};

            let time =
                options.time(if subcommand == "e2e" { crate::measure::rig::SECS } else { 3.0 });
            let in_flight = |load| match (load, Client::timed(load, time).window) {
                (Load::Rate(rate), most) => most.min((rate as f64 * time.as_secs_f64()) as usize),
                (_, most) => most,
            };
            let loads = Load::list(&options.clients(&[]), &options.rate);
            let writes = largest(loads.into_iter().map(in_flight).collect());
            check_store(payload, raftstore::command::BODY_BYTES_MAX, writes, "--clients or --rate")
        }
        #[cfg(feature = "store")]
        "servers" => {
            let writes = largest(options.clients(&[256]));
            check_store(payload, kv_db::command::VALUE_BYTES_MAX, writes, "--clients")?;

            let keys = options.given_keys().unwrap_or(crate::measure::server_loads::KEYS);
            // The clusters of closed loops take turns, so all of them run at once.
            let others =
                [options.against.is_some(), options.redis.is_some(), options.baseline.is_some()];
            let others = others.iter().filter(|it| **it).count() as u64;
            let clusters = if options.rate.is_empty() && !options.outages { 1 + others } else { 1 };
            check_memory("--payload or --keys", 3 * clusters * keys * (payload + 64))
        }
        #[cfg(feature = "store")]
        "regions" if used_options(subcommand, options).contains(&"keys") => {
            check_memory("--keys", 3 * options.keys * 256)
        }
        _ => Ok(()),
    }
}

#[cfg(feature = "store")]
fn check_store(payload: u64, payload_max: usize, writes: u64, option: &str) -> Result<(), String> {
    if payload > payload_max as u64 {
        return Err(format!("--payload {payload} is too large: the limit is {payload_max} bytes"));
    }
    let config = raftstore::store::StoreConfig::new(raftstore::StoreId(1));
    // The commands' headers and keys count too.
    check_in_flight(
        payload,
        writes,
        option,
        config.uncommitted_bytes_max.saturating_sub(64 * writes),
    )
}

fn check_in_flight(payload: u64, writes: u64, option: &str, bytes_max: u64) -> Result<(), String> {
    if payload * writes > bytes_max || bytes_max == 0 {
        return Err(format!(
            "{writes} writes of {payload} bytes are more than a leader accepts at a time; lower \
             --payload, or set a lower {option}"
        ));
    }
    Ok(())
}

/// Fails if a measurement needs at least `bytes`, and the machine is known to have fewer.
fn check_memory(options: &str, bytes: u64) -> Result<(), String> {
    let info = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let kib = info.strip_prefix("MemTotal:").and_then(|it| it.split_whitespace().next());
    match kib.and_then(|kib| kib.parse::<u64>().ok()) {
        Some(kib) if bytes >> 10 > kib => Err(format!(
            "this needs at least {} MiB of memory, and the machine has {} MiB; lower {options}",
            bytes >> 20,
            kib >> 10
        )),
        _ => Ok(()),
    }
}
