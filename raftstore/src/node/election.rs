//! Chooses the leader of a cluster in this process, so that measurements can be repeated.

use std::time::{Duration, Instant};

use raft::RoleKind;

use super::NodeHandle;
use crate::machine::Machine;
use crate::region::RegionId;

const STEP: Duration = Duration::from_millis(20);

/// Makes the first of these stores the leader of the first region. Returns false if that takes
/// longer than `patience`.
#[must_use]
pub fn elect_first<M: Machine>(nodes: &[&NodeHandle<M>], patience: Duration) -> bool {
    let (first, region, began) = (nodes[0], RegionId::FIRST, Instant::now());
    let mut next_try = Duration::ZERO;
    let is_leader =
        |node: &NodeHandle<M>| node.status(region).is_some_and(|it| it.role == RoleKind::Leader);
    while !is_leader(first) {
        let elapsed = began.elapsed();
        if elapsed > patience {
            return false;
        }

        // A campaign discards the votes of the last one, which may still wait for a slow disk. So
        // each gets as much time as all earlier ones together.
        if elapsed >= next_try {
            next_try = 2 * elapsed;
            // A candidate would ignore a leader that tries to hand over to it.
            if !nodes.iter().copied().any(is_leader) {
                first.campaign(region);
            }
            nodes[1..].iter().for_each(|other| other.transfer_leader(region, Some(first.store())));
        }
        std::thread::sleep(STEP);
    }
    true
}
