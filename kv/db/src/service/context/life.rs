//! Tells a store that is lost from one that merely takes no part.
//!
//! Beats decide where requests and regions go. But a store without beats may still run, and so may one that
//! has joined while this store was away. No message suggests a repair then, since it would destroy good data.

use std::collections::BTreeMap;

use raftstore::identity::Contact;
use raftstore::store::repair::has_majority;
use raftstore::{Region, RegionId, StoreId};

use super::Context;

/// Why a region that has no majority in this store's view may not need a repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Doubt {
    /// This store has missed the join of that one.
    Newer(StoreId),
    /// Something answers at the addresses of a majority, or calls with a wrong certificate.
    Answering,
    /// Another cluster has taken the place of this voter, and may have replaced the whole region.
    Foreign(StoreId),
}

impl Context {
    /// Returns what the network and the beats show of each other store.
    pub(crate) fn signs_of_life(&self, first: &Region) -> BTreeMap<StoreId, Contact> {
        let mut contacts = self.host.contacts();
        let (health, now) = (self.health().lock(), self.now());
        for store in self.others(first).into_iter().filter(|it| !health.is_silent(*it, now)) {
            contacts.insert(store, Contact::Full);
        }
        contacts
    }

    pub(crate) fn doubt(&self, region: &Region) -> Option<Doubt> {
        let first = self.host.status(RegionId::FIRST)?.region;
        let signs = self.signs_of_life(&first);
        if let Some((store, _)) =
            signs.range(StoreId(first.next_store)..).rfind(|it| it.1.is_alive())
        {
            return Some(Doubt::Newer(*store));
        }

        let may_run =
            |store| store == self.store() || signs.get(&store).is_some_and(Contact::may_be_alive);
        let counts = |id| region.peer(id).is_some_and(|peer| may_run(peer.store));
        if has_majority(&region.conf, counts) || signs.contains_key(&Contact::CALLER) {
            return Some(Doubt::Answering);
        }
        region.voters().find(|it| signs.get(it) == Some(&Contact::Foreign)).map(Doubt::Foreign)
    }
}
