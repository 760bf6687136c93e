//! `memory`: heap size and resident memory of an idle node.
//!
//! Each kind of node has its own process, or it could reuse memory that another one has freed.

use std::process::Command;
use std::time::Instant;

use raft::{Config, RawNode};

use crate::measure::options::FigureOptions;
use crate::report::text::print;
use crate::workloads::cluster::{CoreCluster, Propose, empty_log, fast_config};

/// Measures both cells, or only the requested one. This needs Linux and glibc.
pub fn run(options: &FigureOptions) -> Result<(), String> {
    let nodes = options.nodes(10_000);
    if options.only.as_deref().is_some_and(|it| !["raftkv/follower", "raftkv/leader"].contains(&it))
    {
        return Err("--only matches nothing; use raftkv/follower or raftkv/leader".to_owned());
    }
    let measured = ["follower", "leader"].iter().all(|kind| {
        let label = format!("raftkv/{kind}");
        match &options.only {
            Some(only) if *only == label => measure(&label, nodes, *kind == "leader"),
            Some(_) => true,
            None => spawn(&label, nodes),
        }
    });
    measured
        .then_some(())
        .ok_or("the memory in use is unknown: this needs Linux and glibc".to_owned())
}

fn spawn(label: &str, nodes: usize) -> bool {
    let Ok(program) = std::env::current_exe() else { return false };
    let args = ["memory", "--nodes", &nodes.to_string(), "--only", label];
    Command::new(program).args(args).status().is_ok_and(|status| status.success())
}

fn measure(label: &str, nodes: usize, leaders: bool) -> bool {
    let (Some(heap_before), Some(rss_before)) = (heap_bytes(), rss_bytes()) else { return false };
    let start = Instant::now();
    let keep = make(nodes, leaders);
    let elapsed = start.elapsed();
    let (Some(heap), Some(rss)) = (heap_bytes(), rss_bytes()) else { return false };
    let name = format!("memory/{label}");
    let per_node = |from: u64, to: u64| (to.saturating_sub(from) as f64 / nodes as f64).round();
    print(&name, "heap_per_node", per_node(heap_before, heap), "B");
    print(&name, "rss_per_node", per_node(rss_before, rss), "B");
    print(&name, "build_per_node", elapsed.as_nanos() as f64 / nodes as f64, "ns");
    drop(keep);
    true
}

/// Returns the heap size per idle node, averaged over `nodes` followers or leaders, or `None`
/// if it's unknown.
#[must_use]
pub fn heap_per_node(nodes: usize, leaders: bool) -> Option<u64> {
    let before = heap_bytes()?;
    let keep = make(nodes, leaders);
    let after = heap_bytes()?;
    drop(keep);
    Some(after.saturating_sub(before) / nodes as u64)
}

/// Nodes from groups of three: either elected leaders, or new followers without a leader.
fn make(nodes: usize, leaders: bool) -> Vec<RawNode> {
    let config = |id| Config { append_bytes_max: 1 << 20, ..fast_config(id) };
    let mut keep = Vec::with_capacity(nodes);
    for _ in 0..nodes {
        keep.push(if leaders {
            let mut leader = CoreCluster::new(3, Propose::Many, config).into_leader();
            // A tick frees the buffers from the election.
            leader.tick();
            leader
        } else {
            let id = raft::NodeId::new(1).expect("one is not zero");
            RawNode::new(config(id), Box::new(empty_log(3))).expect("an empty log is a good one")
        });
    }
    keep
}

/// Returns the number of bytes allocated using the C library, including its overhead.
#[must_use]
#[cfg(all(target_os = "linux", target_env = "gnu"))]
pub fn heap_bytes() -> Option<u64> {
    use malloc_info::info::{SystemType, TotalType};

    let info = malloc_info::malloc_info().ok()?;
    let system = info.system.iter().find(|s| s.r#type == SystemType::Current)?.size;
    let total = |kind| info.total.iter().find(|t| t.r#type == kind).map_or(0, |t| t.size);
    let free = total(TotalType::Fast) + total(TotalType::Rest);
    // `system` doesn't include memory that was mapped individually.
    Some((system - free + total(TotalType::Mmap)) as u64)
}

/// Returns `None`, because only the accounts of glibc are read.
#[must_use]
#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
pub fn heap_bytes() -> Option<u64> {
    None
}

/// The resident memory of this process in bytes.
fn rss_bytes() -> Option<u64> {
    let text = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = text.lines().find(|line| line.starts_with("VmRSS:"))?;
    Some(line.split_whitespace().nth(1)?.parse::<u64>().ok()? << 10)
}
