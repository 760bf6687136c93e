//! Finds the [`State::VERSION`] that all stores have.
//!
//! It rises as the [version of the cluster](crate::cluster#versions) does: the leader proposes it
//! once it has heard from every store. The handshake has no field for it, so a store whose program is
//! newer than the cluster keeps telling the leader in a [notice](crate::forward::NOTICE_ID).

use std::collections::BTreeMap;
use std::time::Duration;

use super::State;
use crate::region::{Region, StoreId};

/// A store that stops repeating its offer may have gone back to the older program.
const OFFER_LIFETIME: Duration = Duration::from_secs(2);

/// The version of each store, and when it was last heard.
#[derive(Default)]
pub(super) struct Offers(BTreeMap<StoreId, (u32, Duration)>);

impl Offers {
    pub(super) fn hear(&mut self, store: StoreId, version: u32, now: Duration) {
        self.0.insert(store, (version, now));
    }

    /// Returns the lowest version, if all stores have offered one.
    pub(super) fn lowest(&mut self, region: &Region, now: Duration) -> Option<u32> {
        self.0.retain(|_, (_, heard)| now < *heard + OFFER_LIFETIME);
        region.peers.iter().map(|peer| Some(self.0.get(&peer.store)?.0)).min().flatten()
    }
}

/// Checks that this program may run in a cluster with the given version.
pub(super) fn require<S: State>(needed: u32) -> Result<(), String> {
    if needed <= S::VERSION {
        return Ok(());
    }
    Err(format!(
        "the cluster requires `State::VERSION` {needed}, but this program has {}. Start a newer program",
        S::VERSION
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_needs_a_recent_offer_from_every_store() {
        let (region, now) = (Region::first(&[StoreId(1), StoreId(2)]), Duration::ZERO);
        let mut offers = Offers::default();
        offers.hear(StoreId(1), 3, now);
        assert_eq!(offers.lowest(&region, now), None);
        offers.hear(StoreId(2), 2, now);
        assert_eq!(offers.lowest(&region, now), Some(2));

        offers.hear(StoreId(1), 3, OFFER_LIFETIME);
        assert_eq!(offers.lowest(&region, OFFER_LIFETIME), None);
    }
}
