//! Decides what fits into the memory of this store and of the others.

use raftstore::machine::Room;
use raftstore::store::RegionStatus;

use super::Leader;
use crate::command::answer::Error;

/// A leader's backlog may take this fraction of its free memory. Once applied, small keys take about
/// nine times their size in the log.
const BACKLOG: u64 = 16;

/// For that, this fraction of the limit always counts as free. Otherwise, a full store could commit
/// nothing while it applies.
const FREE_MIN: u64 = 16;

impl Leader {
    /// Checks that all voters of a region have memory for a request.
    pub(super) fn check_memory(&self, status: &RegionStatus, request: &[u8]) -> Result<(), Error> {
        let context = &self.context;
        let is_other_full = context.shared.has_directory() && {
            let (health, now) = (context.health().lock(), context.now());
            status
                .region
                .voters()
                .any(|store| store != context.store() && health.is_full(store, now))
        };
        if is_other_full {
            self.admission.check_when_full(request)
        } else {
            self.admission.check(request)
        }
    }

    pub(crate) fn room(&self) -> Room {
        let memory = &self.admission.memory;
        let mut room = Room::default();
        let free = memory.max.saturating_sub((memory.used)());
        room.backlog_bytes_max = free.max(memory.max / FREE_MIN) / BACKLOG;
        room
    }
}
