//! The zone of this store.

use raftstore::Region;
use raftstore::internal::versions::HEALTH_VERSION;

use super::Placement;
use crate::command::step::Step;
use crate::directory::{Change, Zone};
use crate::machine::callback::KvCallback;

impl Placement {
    pub(crate) fn set_zone(&self, zone: Option<Zone>) {
        *self.zone.lock() = Some(zone);
    }

    pub(crate) fn zone(&self) -> Option<Zone> {
        self.zone.lock().clone().flatten()
    }

    /// Tells the directory this store's zone, unless it has it already.
    pub(super) fn announce_zone(&self, first: &Region) {
        let Some(zone) = self.zone.lock().clone().filter(|_| first.version >= HEALTH_VERSION)
        else {
            return;
        };
        let store = self.context.store();
        if self.context.shared.directory.read().zones.of(store) != zone.as_ref() {
            let change = Change::SetZone { store, zone };
            self.context.send_step(first.id, &Step::Directory(change), KvCallback::new(drop));
        }
    }
}
