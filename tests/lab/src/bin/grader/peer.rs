//! The checks of the peer stage, which run `raft/examples/peer.rs`.
//!
//! They never look at how a peer keeps its proposals, only at its callbacks, messages, disk and
//! state. A refusal may come early and under either name, as long as it is true. No answer may come
//! later than the entry or snapshot that decides it.
//!
//! ```text
//! scenarios, random ─► steps ─► cluster ─► the student's Peer ─► probe ─► disk
//!                                 │  ▲                             │
//!                   history, film ◄  └────────── effects ──────────┘
//! ```

#[path = "../../../../../raft/examples/peer.rs"]
#[allow(dead_code, unreachable_pub, reason = "it is a program of its own")]
mod example;

mod cluster;
mod disk;
mod film;
mod history;
mod probe;
mod random;
mod scenarios;
mod steps;

use crate::scene;
use crate::verdict::{Check, fail};
use crate::worker::is_thorough;
use cluster::Cluster;

pub(crate) const CHECKS: &[(&str, Check)] = &[
    ("one_write", || play(3, scenarios::one_write)),
    ("follower_refuses", || play(3, scenarios::follower_refuses)),
    ("reads_and_deletes", || play(3, scenarios::reads_and_deletes)),
    ("several_in_one_ready", || play(3, scenarios::several_in_one_ready)),
    ("replaced_command", || play(3, scenarios::replaced_command)),
    ("deposed_leader", || play(3, scenarios::deposed_leader)),
    ("no_further_write", || play(3, scenarios::no_further_write)),
    ("beyond_the_log", || play(3, scenarios::beyond_the_log)),
    ("same_index_twice", || play(3, scenarios::same_index_twice)),
    ("log_is_compacted", || play(3, scenarios::log_is_compacted)),
    ("lagging_follower", || play(3, scenarios::lagging_follower)),
    ("snapshot_overtakes", || play(3, scenarios::snapshot_overtakes)),
    ("overwritten_entry_returns", || play(5, scenarios::overwritten_entry_returns)),
    ("snapshot_of_own_term", || play(5, scenarios::snapshot_of_own_term)),
    ("peers_crash", || play(3, scenarios::peers_crash)),
    ("restart_from_snapshot", || play(3, scenarios::restart_from_snapshot)),
    ("random_peers", random_peers),
];

fn play(size: u64, scenario: fn(&mut Cluster) -> Result<(), String>) {
    scenario(&mut Cluster::new(size)).unwrap_or_else(|what| fail(what));
}

fn random_peers() {
    for seed in scene::runs(1..=if is_thorough() { 3000 } else { 100 }) {
        if let Err(what) = random::run(&mut Cluster::new(3), seed) {
            fail(format!("{what} (seed {seed})"));
        }
    }
}
