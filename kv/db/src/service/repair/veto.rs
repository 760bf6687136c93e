//! Why a repair must not go on, and what the operator can do instead.
//!
//! The store that was asked may itself be the one that is cut off or outdated. So its own view counts for
//! no more than that of any other store, and any sign of life refutes "lost".
//!
//! A named store counts as alive if a survivor hears it, or has a connection to it or from it. An
//! open port doesn't count, nor does another store at its address. A TLS failure at that address,
//! or with a caller, hides who is there, and stops the repair too. An id may be unknown to all
//! survivors because the record of its joining was lost with the first region. `raftkv ctl` retries
//! for 5 s before it reports a refusal.

use std::collections::{BTreeMap, BTreeSet};

use raftstore::identity::Contact;
use raftstore::store::repair::{Report, choose};
use raftstore::{Region, RegionId, StoreId};

use super::messages::Inventory;
use crate::command::answer::{Answer, Error};

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Veto {
    #[error(
        "store {0} still answers, so it is not lost; leave it out, or stop it. If it should take part and \
         does not, check that all stores can reach each other's ports for stores, in both directions"
    )]
    Alive(StoreId),
    #[error(
        "store {0} may still run: something answers at {1}, but TLS fails. Give all stores valid certificates of \
         one authority. If that is another program, stop it or block the address"
    )]
    Hidden(StoreId, String),
    #[error(
        "an unknown store may still run: something calls from {0}, but TLS fails. Give all stores valid \
         certificates of one authority. If that is another program, stop it or block the address"
    )]
    HiddenCaller(String),
    #[error("store {0} knows more about the cluster; ask it with --address")]
    Newer(StoreId),
    #[error(
        "store {0} runs, but its reply does not arrive; check its log, its disk, and that it and this store \
         can reach each other's ports for stores"
    )]
    Unlinked(StoreId),
    #[error("store {0} cannot take part: {1}. Remove the cause, or use `raftkv recover`")]
    Unable(StoreId, String),
    #[error("store {0} does not answer; start it, or name it too if it is lost")]
    Silent(StoreId),
    #[error(
        "no store {1} is in the survivors' logs, so check that id. If it has joined while they were away, so has \
         store {0}; start that one, or name it too if it is lost"
    )]
    Missed(StoreId, StoreId),
    #[error("store {0} is still starting; repeat this in a moment")]
    Starting(StoreId),
}

/// The answers of the stores that this one takes for the survivors.
pub(super) struct Survey {
    pub(super) inventories: BTreeMap<StoreId, Inventory>,
    failures: BTreeMap<StoreId, Error>,
    me: StoreId,
}

impl Survey {
    pub(super) fn new(
        me: StoreId,
        answers: impl Iterator<Item = (StoreId, Answer<Inventory>)>,
    ) -> Survey {
        let mut survey = Survey { inventories: BTreeMap::new(), failures: BTreeMap::new(), me };
        for (store, answer) in answers {
            match answer {
                Ok(inventory) => _ = survey.inventories.insert(store, inventory),
                Err(why) => _ = survey.failures.insert(store, why),
            }
        }
        survey
    }

    /// Returns the stores that are in this list of any survivor.
    pub(super) fn any(&self, list: fn(&Inventory) -> &BTreeSet<StoreId>) -> BTreeSet<StoreId> {
        self.inventories.values().flat_map(list).copied().collect()
    }

    /// Checks that the `lost` stores are silent, and that all other members have answered. Returns the
    /// latest report of the first region.
    pub(super) fn check(&self, lost: &BTreeSet<StoreId>) -> Result<Report, Veto> {
        // A fence can't be undone, so such a store is lost whether or not it runs.
        let new = lost - &self.any(|it| &it.fenced);
        if let Some(veto) = new.iter().find_map(|store| self.sign_of_life(*store, Veto::Alive)) {
            return Err(veto);
        }
        if let Some(address) = self.hidden(Contact::CALLER).filter(|_| !new.is_empty()) {
            return Err(Veto::HiddenCaller(address));
        }

        let reports = self.inventories.values().flat_map(|it| &it.replicas).map(|it| &it.report);
        let firsts: Vec<Report> =
            reports.filter(|it| it.region.id == RegionId::FIRST).cloned().collect();
        let first = choose(&firsts);
        if let Some(store) = first.and_then(|first| self.better_informed(first, lost)) {
            return Err(Veto::Newer(store));
        }

        // The advice to name more stores comes last, since a broken link may be why they seem lost.
        let missing = || self.failures.iter().filter(|(store, _)| !lost.contains(store));
        let running = missing().find_map(|(store, why)| match why {
            Error::Rejected(why) => Some(Veto::Unable(*store, why.clone())),
            _ => self.sign_of_life(*store, Veto::Unlinked),
        });
        match running.or(missing().next().map(|(store, _)| Veto::Silent(*store))) {
            Some(veto) => Err(veto),
            None => first.cloned().ok_or(Veto::Unlinked(self.me)),
        }
    }

    /// Checks that the operator has named each store that is known to have joined after the end of the
    /// survivors' logs. Ids are given in order, so one such store tells of all before it.
    pub(super) fn check_joins(&self, first: &Region, lost: &BTreeSet<StoreId>) -> Result<(), Veto> {
        let highest = (lost | &self.any(|it| &it.met)).pop_last().unwrap_or(self.me);
        match (first.next_store..=highest.0).map(StoreId).find(|store| !lost.contains(store)) {
            Some(store) if store == highest => Err(Veto::Silent(store)),
            Some(store) => Err(Veto::Missed(store, highest)),
            None => Ok(()),
        }
    }

    fn sign_of_life(&self, store: StoreId, if_alive: fn(StoreId) -> Veto) -> Option<Veto> {
        if store == self.me || self.any(|it| &it.heard).contains(&store) {
            return Some(if_alive(store));
        }
        self.hidden(store).map(|address| Veto::Hidden(store, address))
    }

    fn hidden(&self, store: StoreId) -> Option<String> {
        self.inventories.values().find_map(|it| it.hidden.get(&store)).cloned()
    }

    /// Returns a living store that knows a newer membership than the one that this store has asked.
    fn better_informed(&self, first: &Report, lost: &BTreeSet<StoreId>) -> Option<StoreId> {
        let alive = &self.any(|it| &it.heard) - lost;
        let newcomer = alive.range(StoreId(first.region.next_store)..).next_back().copied();

        let asked: BTreeSet<StoreId> =
            self.inventories.keys().chain(self.failures.keys()).copied().collect();
        let has_other_members = survivors_in(&first.region, lost) != &asked - lost;
        newcomer.or(has_other_members.then_some(first.store))
    }
}

pub(super) fn survivors_in(first: &Region, lost: &BTreeSet<StoreId>) -> BTreeSet<StoreId> {
    first.peers.iter().map(|peer| peer.store).filter(|store| !lost.contains(store)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_that_tls_hides_from_any_survivor_is_named() {
        let [me, other, named] = [1, 2, 3].map(StoreId);
        let at = || "a:1".to_owned();
        for (store, veto) in
            [(named, Veto::Hidden(named, at())), (Contact::CALLER, Veto::HiddenCaller(at()))]
        {
            let hiding = Inventory { hidden: [(store, at())].into(), ..Inventory::default() };
            let answers = [(me, Ok(Inventory::default())), (other, Ok(hiding))];
            assert_eq!(Survey::new(me, answers.into_iter()).check(&[named].into()), Err(veto));
        }
    }
}
