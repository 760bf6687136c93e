//! Decides how many *sweeps* to propose: entries that each delete up to [`SWEEP_KEYS`] expired keys.
//!
//! A sweep takes as long to commit as a batch of writes, which may add any number of keys. So each
//! round of sweeps has room for twice the keys that were added during the last one. It follows the
//! writes and not the backlog, or a million keys with the same deadline would hold up all clients.

use super::{PERIOD, Sight};
use crate::machine::clock::Micros;
use crate::service::context::reads::SWEEP_KEYS;

#[derive(Debug, Default)]
pub(super) struct Sweeps {
    due: Micros,
    in_flight: u64,
    /// How many keys would have a deadline if none had been added since the last look.
    expiring: Option<u64>,
}

impl Sweeps {
    pub(super) fn hurry(&mut self) {
        self.due = 0;
    }

    /// Returns the number of sweeps to propose now.
    pub(super) fn begin(&mut self, sight: &Sight, has_expired: bool) -> u64 {
        if self.in_flight > 0 || (has_expired && sight.now < self.due) {
            return 0;
        }

        let before = self.expiring.replace(sight.expiring);
        if has_expired {
            let added = before.map_or(0, |before| sight.expiring.saturating_sub(before));
            self.in_flight = 1 + sight.expired.min(2 * added) / u64::from(SWEEP_KEYS);
            self.due = sight.now + PERIOD;
        }
        self.in_flight
    }

    pub(super) fn on_done(&mut self, deleted: u64) {
        self.in_flight = self.in_flight.saturating_sub(1);
        self.expiring = self.expiring.map(|keys| keys.saturating_sub(deleted));
        if deleted == u64::from(SWEEP_KEYS) {
            self.hurry();
        }
    }
}
