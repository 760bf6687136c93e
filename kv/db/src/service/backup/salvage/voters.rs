//! Says what the stores of the given directories prove about a region.
//!
//! The newest of their logs has all committed entries if every majority includes one of them
//! (§5.4.1). A repair breaks that argument, since the region goes on without its majority.
//!
//! It may do so on a single store, and no other has to hear of that. Even a store that was given up
//! may have survived an earlier repair. So each store must either show what it has, or be ruled out
//! by voters that have *outlasted* it: every repair that it has survived has kept those too.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use raft::NodeId;
use raftstore::store::internal::has_majority;
use raftstore::{Region, StoreId};

#[derive(Default)]
pub(super) struct Voters {
    /// The stores whose directories have all that they have acknowledged.
    pub(super) intact: BTreeSet<StoreId>,
    /// The stores, given up or not, that may have entries which no replica here has.
    unseen: BTreeSet<StoreId>,
    /// For each store, those that it knows to be given up. Every repair adds some.
    fences: BTreeMap<StoreId, BTreeSet<StoreId>>,
}

impl Voters {
    pub(super) fn new(fences: impl Iterator<Item = (StoreId, BTreeSet<StoreId>)>) -> Voters {
        let mut voters = Voters::default();
        fences.for_each(|(store, fence)| voters.fences.entry(store).or_default().extend(fence));
        voters
    }

    pub(super) fn is_given_up(&self, store: StoreId) -> bool {
        self.fences.values().any(|fence| fence.contains(&store))
    }

    /// Returns a key that sorts each store before those that it knows to be given up.
    pub(super) fn reading_order(&self, store: StoreId) -> Option<Reverse<usize>> {
        let outlasted = self.fences.get(&store).into_iter().flatten().filter(|it| **it != store);
        self.is_given_up(store).then(|| Reverse(outlasted.count()))
    }

    /// Returns the *era* of the last repair after which a store's replica could go on, or 0. That is
    /// the number of stores which were given up by then.
    ///
    /// Only its voters tell, since a region that was split off a repaired one bears no mark of that.
    pub(super) fn era(&self, holder: StoreId, region: &Region) -> usize {
        let Some(own) = self.fences.get(&holder) else { return 0 };

        // A store that has joined after a repair knows nothing of it, but shares the survivors' history.
        let is_living = !self.is_given_up(holder);
        let fences = self.fences.values();
        let survived = fences.filter(|it| is_living || it.is_subset(own) && !it.contains(&holder));
        let goes_on = |fence: &&BTreeSet<StoreId>| {
            let is_left = |id| region.peer(id).is_some_and(|peer| !fence.contains(&peer.store));
            has_majority(&region.conf, is_left)
        };
        survived.filter(goes_on).map(BTreeSet::len).max().unwrap_or(0)
    }

    /// Call this after the last directory. `first` lists the cluster's stores, and `unreplayed` those
    /// with entries that couldn't be applied.
    pub(super) fn find_unseen(&mut self, first: &Region, unreplayed: BTreeSet<StoreId>) {
        let members = first.peers.iter().map(|peer| peer.store);
        let all = members.chain(self.fences.values().flatten().copied());
        self.unseen = all.filter(|store| !self.intact.contains(store)).chain(unreplayed).collect();
    }

    /// Returns whether a repair may have continued a region's keys without these witnesses.
    pub(super) fn may_miss_repair(
        &self,
        region: &Region,
        is_witness: impl Fn(StoreId) -> bool,
    ) -> bool {
        let may_have_it = |unseen: &StoreId| {
            lacks_quorum(region, |store| is_witness(store) && self.has_outlasted(store, *unseen))
        };
        !self.knows_all_stores() || self.unseen.iter().any(may_have_it)
    }

    /// Returns whether no store but those that are here can have gone on after a repair.
    pub(super) fn has_all_stores(&self) -> bool {
        self.knows_all_stores() && self.unseen.is_empty()
    }

    /// Only a survivor of the last repair can name the stores that have joined since.
    fn knows_all_stores(&self) -> bool {
        self.intact.iter().any(|store| self.has_seen_all_repairs(*store))
    }

    pub(super) fn has_outlasted(&self, store: StoreId, other: StoreId) -> bool {
        if !self.is_given_up(other) {
            return self.has_seen_all_repairs(store);
        }
        !self.is_given_up(store) || self.fences.get(&store).is_some_and(|own| own.contains(&other))
    }

    fn has_seen_all_repairs(&self, store: StoreId) -> bool {
        let knows = |fence| self.fences.get(&store).is_some_and(|own| own.is_superset(fence));
        self.intact.contains(&store) && !self.is_given_up(store) && self.fences.values().all(knows)
    }
}

/// Returns whether the voters on stores that don't count could have committed an entry.
pub(super) fn lacks_quorum(region: &Region, counts: impl Fn(StoreId) -> bool) -> bool {
    let is_left = |id| region.peer(id).is_some_and(|peer| counts(peer.store));
    let is_lost =
        |voters: &[NodeId]| 2 * voters.iter().filter(|id| !is_left(**id)).count() > voters.len();
    is_lost(&region.conf.voters) || is_lost(&region.conf.voters_outgoing)
}
