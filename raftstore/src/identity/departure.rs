//! Tells a store that was removed from one that a repair has given up.
//!
//! The first has handed over its data, while the second may have the only copy of some. So a store
//! only takes itself for removed on evidence of that, and otherwise for given up.
//!
//! To 0.4.0, both have simply left, and [`Hello`] and [`Phase`] can't grow. The difference is
//! therefore in fields that mean nothing else once a store has left:
//!
//! | | removed | given up |
//! |---|---|---|
//! | [`Hello::oldest`], sent to the store | [`OLDEST_VERSION`] | [`REPAIR_VERSION`] |
//! | its own file | [`Phase::HasLeft`] | the same, and it has fenced itself |

use super::{Forgotten, Hello, Phase, StoreFile};
use crate::cluster::OLDEST_VERSION;
use crate::internal::versions::REPAIR_VERSION;
use crate::region::StoreId;

impl StoreFile {
    /// Returns [`Hello::oldest`] for a store that has left. Programs up to 0.3.0 stop reading at a
    /// version that they lack, and would miss their removal. No repair can have given them up.
    pub(super) fn parting_version(&self, to: StoreId) -> u32 {
        if self.is_fenced(to) { REPAIR_VERSION } else { OLDEST_VERSION }
    }

    /// Returns how this store has left, after a message which says that it has.
    pub(super) fn departure(&self, hello: &Hello) -> Forgotten {
        let is_removed = match hello.settings.newest {
            // 0.4.0 can repair, but sends the same in both cases.
            REPAIR_VERSION => self.has_handed_over(),
            _ => hello.oldest != REPAIR_VERSION,
        };
        if is_removed { Forgotten::HasLeft } else { Forgotten::GivenUp }
    }

    /// Returns whether this store has seen its removal reach the last step. With several regions,
    /// the table only shows that once the store is gone from it.
    fn has_handed_over(&self) -> bool {
        let Some(region) = &self.region else { return false };
        let is_leaving = region.peer_on(self.store).is_some_and(|peer| peer.is_leaving);
        let has_vote = region.voters().any(|store| store == self.store);

        region.has_left(self.store) || (is_leaving && !has_vote && region.end_key.is_empty())
    }

    pub(super) fn give_up(&mut self) {
        self.standing.phase = Phase::HasLeft;
        self.fenced.get_or_insert_default().insert(self.store);
    }

    /// Returns whether this store has heard that it was given up.
    #[doc(hidden)]
    #[must_use]
    pub fn is_given_up(&self) -> bool {
        self.standing.phase == Phase::HasLeft && self.is_fenced(self.store)
    }
}
