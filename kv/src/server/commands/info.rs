//! `INFO`. A field of Redis has the same meaning here, and is left out if its value isn't known.
//!
//! For example, there is no `expired_keys`. The exception is `avg_ttl`, which is always 0. CPU
//! time and resident memory need Linux. The section `raft` describes region 1, and also has the
//! counts of regions, `region_bytes` and the zones. Without the section `replication`, it repeats
//! `raft_role` as `role`.

use std::fmt::{Display, Write as _};
use std::fs;
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use raft::RoleKind;

use crate::memory;
use crate::server::StoreInfo;
use crate::server::commands::admin::memory_max;
use crate::server::commands::{Context, Failure, is};
use crate::server::regions::zone_name;
use crate::server::state::ServerState;

/// The version of Redis with the same commands, since some clients check this.
const REDIS_VERSION: &str = "7.2.0";

const SECTIONS: [&str; 10] = [
    "server",
    "clients",
    "memory",
    "persistence",
    "stats",
    "replication",
    "cpu",
    "cluster",
    "raft",
    "keyspace",
];

/// `INFO [section ...]`.
pub(super) fn info(ctx: &mut Context<'_>, args: &[Bytes]) -> Result<(), Failure> {
    let all = |arg: &Bytes| ["all", "default", "everything"].iter().any(|a| is(arg, a));
    let wanted =
        |section: &str| args.len() == 1 || args[1..].iter().any(|arg| is(arg, section) || all(arg));
    let status = ctx.world.backend.status();
    let mut text = String::new();
    for section in SECTIONS.into_iter().filter(|s| wanted(s)) {
        if !text.is_empty() {
            text.push_str("\r\n");
        }
        write_section(&mut text, section, ctx.world, &status);
        if section == "raft"
            && let Some(why) = ctx.world.backend.why_unfounded()
        {
            let _ = write!(text, "awaited_founders:{why}\r\n");
        }
        // Scripts read this from `INFO raft`. A reply never has two, since clients use the last.
        if section == "raft" && !wanted("replication") {
            let _ = write!(text, "role:{}\r\n", raft_role(status.role));
        }
    }
    ctx.answer(|w| w.text(&text));
    Ok(())
}

fn write_section(text: &mut String, section: &str, world: &ServerState, status: &StoreInfo) {
    let mut title = section.replace("cpu", "CPU");
    title[..1].make_ascii_uppercase();
    let mut lines = vec![format!("# {title}")];
    let mut line = |name: &str, value: &dyn Display| {
        lines.push(format!("{name}:{value}"));
    };
    match section {
        "server" => write_server(&mut line, world),
        "clients" => {
            line("connected_clients", &world.connected);
            line("maxclients", &world.options.clients_max);
            line("blocked_clients", &0);
            line("tracking_clients", &0);
        }
        "memory" => write_memory(&mut line, world),
        "persistence" => {
            line("loading", &u8::from(status.is_replaying));
            line("rdb_bgsave_in_progress", &0);
            // The log, as for `appendonly` in `CONFIG GET`.
            line("aof_enabled", &1);
            line("aof_rewrite_in_progress", &0);
            if let Some(route) = status.wal_route {
                line("wal_route", &route);
            }
        }
        // Every store is a master, since they all accept writes.
        "replication" => {
            line("role", &"master");
            line("connected_slaves", &0);
        }
        "cpu" => {
            if let Some([user, kernel]) = cpu_seconds() {
                line("used_cpu_sys", &format!("{kernel:.6}"));
                line("used_cpu_user", &format!("{user:.6}"));
            }
        }
        "cluster" => line("cluster_enabled", &0),
        "stats" => {
            let counters = &world.counters;
            line("total_connections_received", &counters.accepted);
            line("rejected_connections", &counters.rejected);
            line("total_commands_processed", &counters.commands);
            line("total_requests", &counters.requests);
            line("failed_requests", &counters.failed);
            line("protocol_errors", &counters.protocol_errors);
            line("total_net_input_bytes", &counters.bytes_in);
            line("total_net_output_bytes", &counters.bytes_out);
            line("event_loop_wakeups", &counters.wakeups);
            line("evicted_keys", &0);
            line("pubsub_channels", &0);
            line("pubsub_patterns", &0);
        }
        "raft" => write_raft(&mut line, status),
        _ => {
            if let Some(keys) = status.keys.filter(|n| *n > 0) {
                line("db0", &format_args!("keys={keys},expires={},avg_ttl=0", status.expiring));
            }
        }
    }
    for line in lines {
        let _ = write!(text, "{line}\r\n");
    }
}

fn write_server(line: &mut impl FnMut(&str, &dyn Display), world: &ServerState) {
    let uptime = world.now.saturating_duration_since(world.started).as_secs();
    let time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    line("redis_version", &REDIS_VERSION);
    line("raftkv_version", &env!("CARGO_PKG_VERSION"));
    line("raftkv_private_peer_port", &u8::from(world.options.has_private_peer_port));
    line("redis_mode", &"standalone");
    line("os", &format!("{} {}", std::env::consts::OS, std::env::consts::ARCH));
    line("arch_bits", &usize::BITS);
    line("process_id", &std::process::id());
    line("run_id", &format!("{:040x}", world.run_id));
    line("tcp_port", &world.address.port());
    line("server_time_usec", &time.as_micros());
    line("uptime_in_seconds", &uptime);
    line("uptime_in_days", &(uptime / 86_400));
}

fn write_memory(line: &mut impl FnMut(&str, &dyn Display), world: &ServerState) {
    let (used, gaps) = (memory::used(), memory::gaps());
    let sizes = [
        ("used_memory", Some(used)),
        ("used_memory_rss", resident_bytes()),
        ("maxmemory", Some(memory_max(world))),
    ];
    for (name, bytes) in sizes {
        let Some(bytes) = bytes else { continue };
        line(name, &bytes);
        line(&format!("{name}_human"), &format!("{:.2}M", bytes as f64 / f64::from(1 << 20)));
    }
    line("allocator_allocated", &used);
    line("allocator_active", &(used + gaps));
    line("allocator_frag_ratio", &format!("{:.2}", 1.0 + gaps as f64 / used.max(1) as f64));
    line("allocator_frag_bytes", &gaps);
    line("maxmemory_policy", &"noeviction");
    line("used_memory_clients", &world.client_bytes);
}

fn resident_bytes() -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let size = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    Some(size.strip_suffix("kB")?.trim().parse::<u64>().ok()? << 10)
}

/// Returns the CPU time of the process in user mode, and in the kernel.
fn cpu_seconds() -> Option<[f64; 2]> {
    const TICKS_PER_SECOND: f64 = 100.0;
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    let mut fields = stat.rsplit_once(") ")?.1.split(' ').skip(11);
    let mut next = || Some(fields.next()?.parse::<f64>().ok()? / TICKS_PER_SECOND);
    Some([next()?, next()?])
}

fn write_raft(line: &mut impl FnMut(&str, &dyn Display), status: &StoreInfo) {
    line("store", &status.store);
    line("region", &status.region);
    line("epoch_version", &status.epoch.0);
    line("epoch_conf_ver", &status.epoch.1);
    line("raft_role", &raft_role(status.role));
    line("term", &status.term);
    match status.leader {
        Some(leader) => line("leader", &leader),
        None => line("leader", &"none"),
    }
    line("commit", &status.commit);
    line("applied", &status.applied);
    line("last_index", &status.last_index);
    line("regions", &status.regions);
    line("region_bytes", &status.region_bytes);
    line("zone", &zone_name(status.zone.as_ref()));
    line("leader_zone", &zone_name(status.leader_zone.as_ref()));
    for (name, value) in &status.counters {
        line(name, value);
    }
}

fn raft_role(role: RoleKind) -> String {
    format!("{role:?}").to_ascii_lowercase()
}
