//! Sorts the stores by who has given up whom.
//!
//! A repair forks the history of a cluster, so versions and directories from its two sides can't be
//! compared. But its survivors *fence* the lost stores, and a store that joins inherits those fences.
//! The stores that no other has fenced are the newest *layer*, and so on with the rest.

use std::collections::{BTreeMap, BTreeSet};

use raftstore::StoreId;

/// The stores that each store has fenced. It fences itself once it hears that it was given up.
pub(super) type Fences = BTreeMap<StoreId, BTreeSet<StoreId>>;

/// Stores that share one history.
#[derive(Default)]
pub(super) struct Layer {
    pub(super) stores: BTreeSet<StoreId>,
    /// The stores that these have given up, whether or not their directories are here.
    pub(super) fenced: BTreeSet<StoreId>,
    /// Those of `stores` that lack a fence, so that a repair may have gone on without them.
    pub(super) unaware: BTreeSet<StoreId>,
    pub(super) is_given_up: bool,
}

/// Returns the layers, newest first, or else the stores that can't be sorted, since some of them have
/// fenced each other.
pub(super) fn sort(fences: &Fences) -> Result<Vec<Layer>, BTreeSet<StoreId>> {
    let mut layers = Vec::new();
    let mut rest: BTreeSet<StoreId> = fences.keys().copied().collect();
    while !rest.is_empty() {
        let mut stores = rest.clone();
        stores.retain(|store| !rest.iter().any(|by| by != store && fences[by].contains(store)));
        if stores.is_empty() {
            return Err(rest);
        }
        rest = &rest - &stores;

        let fenced = stores.iter().flat_map(|store| &fences[store] - &stores).collect();
        let unaware =
            stores.iter().copied().filter(|it| !fences[it].is_superset(&fenced)).collect();
        let is_given_up = fences.values().any(|fence| !fence.is_disjoint(&stores));
        layers.push(Layer { stores, fenced, unaware, is_given_up });
    }
    Ok(layers)
}
