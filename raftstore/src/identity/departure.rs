//! Tells a store that was removed from one that a repair has given up.
//!
//! The first has handed over its data, while the second may have the only copy of some. So a store
//! only takes itself for removed on evidence of that, and otherwise for given up.
//!
//! The difference is in fields that mean nothing else once a store has left:
//!
//! | | removed | given up |
//! |---|---|---|
//! | [`Hello::oldest`], sent to the store | [`OLDEST_VERSION`] | [`GIVEN_UP`] |
//! | its own file | [`Phase::HasLeft`] | the same, and it has fenced itself |

use super::{Forgotten, Hello, Phase, StoreFile};
use crate::cluster::OLDEST_VERSION;
use crate::region::StoreId;

/// No store accepts a peer of this version, so it can mean something else.
const GIVEN_UP: u32 = 10;

impl StoreFile {
    /// Returns [`Hello::oldest`] for a store that has left.
    pub(super) fn parting_version(&self, to: StoreId) -> u32 {
        if self.is_fenced(to) { GIVEN_UP } else { OLDEST_VERSION }
    }

    /// Returns how this store has left, after a message which says that it has.
    pub(super) fn departure(&self, hello: &Hello) -> Forgotten {
        if hello.oldest == GIVEN_UP { Forgotten::GivenUp } else { Forgotten::HasLeft }
    }

    pub(super) fn give_up(&mut self) {
        self.standing.phase = Phase::HasLeft;
        self.fenced.insert(self.store);
    }

    /// Returns whether this store has heard that it was given up.
    #[must_use]
    pub fn is_given_up(&self) -> bool {
        self.standing.phase == Phase::HasLeft && self.is_fenced(self.store)
    }
}
