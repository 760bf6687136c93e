//! Counts the work of a simulated cluster.

use crate::cluster::{ClusterBackend, SimCluster};

/// The work of all stores together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Totals {
    pub messages: u64,
    pub bytes_sent: u64,
    pub syncs: u64,
    pub log_bytes: u64,
}

impl Totals {
    /// Returns the work after an earlier moment. No store may have stopped since.
    #[must_use]
    pub fn since(self, before: Totals) -> Totals {
        Totals {
            messages: self.messages - before.messages,
            bytes_sent: self.bytes_sent - before.bytes_sent,
            syncs: self.syncs - before.syncs,
            log_bytes: self.log_bytes - before.log_bytes,
        }
    }
}

impl SimCluster {
    /// Returns the work so far. The logs only count for the stores that run, and since their start.
    #[must_use]
    pub fn totals(&self) -> Totals {
        let (world, stores) = (self.world(), self.stores());
        let net = world.net().counters();
        let processes = stores.iter().flat_map(|id| &world.host(*id).process);
        let logs = || processes.clone().map(|it| it.wal.stats());
        Totals {
            messages: net.sent + net.packets,
            bytes_sent: net.bytes,
            syncs: logs().map(|it| it.syncs).sum(),
            log_bytes: logs().map(|it| it.bytes).sum(),
        }
    }
}
