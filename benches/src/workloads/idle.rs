//! `idle`: the cost of an idle group, on its own in the CPU cache and among many others.

use std::time::Duration;

use raft::{Config, NodeId};

use crate::measure::cells::{self, Cell, Figure, during, figure};
use crate::measure::options::FigureOptions;
use crate::workloads::cluster::{CoreCluster, Propose, fast_config};

/// Groups without heartbeats, and groups with heartbeats on every tick.
struct Groups {
    quiet: Vec<CoreCluster>,
    beating: Vec<CoreCluster>,
}

/// Returns settings without heartbeats or elections.
#[must_use]
pub fn quiet_config(id: NodeId) -> Config {
    Config { heartbeat_ticks: 100_000_000, election_ticks: 1_000_000_000, ..fast_config(id) }
}

/// Returns settings with heartbeats on every tick.
fn beating_config(id: NodeId) -> Config {
    Config { heartbeat_ticks: 1, election_ticks: 1_000_000_000, ..fast_config(id) }
}

/// Measures a single group and many groups.
pub fn run(options: &FigureOptions) {
    let time = options.time(0.1);
    let make = |count| {
        let group = |config: fn(NodeId) -> Config| CoreCluster::new(3, Propose::Many, config);
        let mut groups = Groups {
            quiet: (0..count).map(|_| group(quiet_config)).collect(),
            beating: (0..count).map(|_| group(beating_config)).collect(),
        };
        Cell::new(format!("idle/raftkv/groups{count}"), move || measure(&mut groups, time))
    };
    // Created before the measurement, and used for all rounds.
    let cells = vec![make(1), make(options.groups)];
    cells::run(cells, options.rounds(7), options);
}

fn measure(groups: &mut Groups, time: Duration) -> Vec<Figure> {
    let Groups { quiet, beating } = groups;
    vec![
        figure("tick_leader", per_group(quiet, time, |group| group.leader().tick()), "ns"),
        figure("tick_follower", per_group(quiet, time, |group| group.follower().tick()), "ns"),
        figure("heartbeat_round", per_group(beating, time, heartbeat), "ns"),
    ]
}

/// A heartbeat, including the replies and what follows from them.
fn heartbeat(group: &mut CoreCluster) {
    group.leader().tick();
    group.pump();
}

/// Runs `act` on all groups for the given time. The result is the average per group in nanoseconds.
fn per_group(groups: &mut [CoreCluster], time: Duration, act: impl Fn(&mut CoreCluster)) -> f64 {
    let passes = 1 + 1000 / groups.len();
    let mut all = || {
        for _ in 0..passes {
            groups.iter_mut().for_each(&act);
        }
        (passes * groups.len()) as u64
    };
    all();
    let (done, elapsed) = during(time, all);
    elapsed.as_nanos() as f64 / done as f64
}
