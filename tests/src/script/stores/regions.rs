//! Finds and describes the regions on a store of a script.

use std::sync::Arc;

use raftstore::{Region, RegionId, StoreId};

use crate::cluster::SimCluster;

/// Returns the regions for which a store has data, or none if it is stopped.
pub(super) fn on(cluster: &SimCluster, store: StoreId) -> Vec<Arc<Region>> {
    let process = cluster.world().host(store).process.iter();
    let regions = process.flat_map(|it| it.store.statuses()).map(|status| status.region);
    regions.filter(|region| region.epoch.version > 0).collect()
}

/// Returns the region of a key as far as a store knows, or else the first one.
pub(super) fn containing(cluster: &SimCluster, store: StoreId, key: &[u8]) -> RegionId {
    let found = on(cluster, store).into_iter().rfind(|region| region.contains(key));
    found.map_or(RegionId::FIRST, |region| region.id)
}

pub(super) fn describe(region: &Region) -> String {
    let (start, end) = (region.start_key.escape_ascii(), region.end_key.escape_ascii());
    let keys = match (region.start_key.is_empty(), region.end_key.is_empty()) {
        (true, true) => "all keys".to_owned(),
        (true, false) => format!("the keys before {end}"),
        (false, true) => format!("the keys from {start} on"),
        (false, false) => format!("the keys from {start} and before {end}"),
    };
    format!("region {}, version {}: {keys}", region.id, region.epoch.version)
}
