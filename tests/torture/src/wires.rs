//! Which nodes can reach each other.

use std::sync::atomic::{AtomicU64, Ordering};

use fastrand::Rng;
use parking_lot::Mutex;

/// The state of the network between the nodes.
pub(super) struct Wires {
    /// The nodes that are cut off from the others.
    pub(super) side: Mutex<Vec<usize>>,
    /// A node that still reaches both sides.
    pub(super) bridge: Mutex<Option<usize>>,
    pub(super) rng: Mutex<Rng>,
    intercepted: AtomicU64,
}

impl Wires {
    pub(super) fn new(seed: u64) -> Wires {
        let rng = Mutex::new(Rng::with_seed(seed));
        Wires {
            side: Mutex::default(),
            bridge: Mutex::default(),
            rng,
            intercepted: AtomicU64::new(0),
        }
    }

    /// Returns how often a partition has stopped traffic.
    pub(super) fn intercepted(&self) -> u64 {
        self.intercepted.load(Ordering::Relaxed)
    }

    /// Returns whether traffic between two nodes must be stopped, and counts it if so.
    pub(super) fn intercepts(&self, [from, to]: [usize; 2]) -> bool {
        let is_bridged = self.bridge.lock().is_some_and(|node| node == from || node == to);
        let side = self.side.lock();
        let is_cut = !is_bridged && side.contains(&from) != side.contains(&to);
        self.intercepted.fetch_add(is_cut.into(), Ordering::Relaxed);
        is_cut
    }
}
