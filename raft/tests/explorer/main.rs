//! An exhaustive search of the states of small groups: messages in any order, timeouts at any
//! moment, and power failures at any point. There are only two or three servers, and a few terms
//! and entries. Figure 3 is checked after each step. For larger groups and all other features,
//! there is `cargo refute`.
//!
//! The search starts from a new group, with a limit on the number of events of each kind. Servers
//! can't be cloned, so a state is restored by repeating the events that led to it. Its hash is
//! remembered in order not to visit it twice.

#[path = "../common/mod.rs"]
mod common;

mod world;

use std::collections::{HashSet, VecDeque};

use world::{Budget, Choice, World};

/// The largest search has a fifth as many states. A broken core may have no end of them.
const STATES_MAX: usize = 100_000;

/// Enough for two elections and a proposal.
const FEW: Budget = Budget { campaigns: 2, proposals: 1, reads: 0, crashes: 0 };

#[test]
fn two_servers_in_every_order() {
    explore(2, FEW);
}

#[test]
fn two_servers_that_crash_in_every_order() {
    explore(2, Budget { crashes: 1, ..FEW });
}

#[test]
fn two_servers_reads_in_every_order() {
    explore(2, Budget { reads: 1, ..FEW });
}

#[test]
fn three_servers_one_election_in_every_order() {
    explore(3, Budget { campaigns: 1, ..FEW });
}

/// Visits all reachable states. If a check fails, it panics with the shortest list of events that
/// leads there.
fn explore(servers: u64, budget: Budget) {
    let mut seen = HashSet::new();
    let mut ways: VecDeque<Vec<Choice>> = VecDeque::from([Vec::new()]);
    while let Some(way) = ways.pop_front() {
        assert!(seen.len() < STATES_MAX, "the states have no end, as after {way:?}");
        let mut world = World::new(servers, budget);
        way.iter().for_each(|choice| world.run(*choice));
        if let Some(violation) = &world.net.violation {
            panic!("{violation}, after:\n{}", story(servers, budget, &way));
        }
        if seen.insert(world.hash()) {
            ways.extend(world.choices().into_iter().map(|choice| [&way[..], &[choice]].concat()));
        }
    }
}

fn story(servers: u64, budget: Budget, way: &[Choice]) -> String {
    let mut world = World::new(servers, budget);
    let tell = |choice: &Choice| {
        let line = match choice {
            Choice::Deliver(at) => format!("  Deliver {:?}\n", world.net.wire[*at]),
            _ => format!("  {choice:?}\n"),
        };
        world.run(*choice);
        line
    };
    way.iter().map(tell).collect()
}
