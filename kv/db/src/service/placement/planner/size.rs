//! Chooses the size of regions under `region-bytes auto`.
//!
//! Regions add capacity, and cost speed. So nothing splits while each store holds all data anyway,
//! and otherwise there are just enough regions to balance the stores.
//!
//! For example, six stores with three replicas have 12 to 24 regions once they hold a GiB, however
//! much they grow, provided that growth is even. The price is that moves get larger.

use raftstore::RegionId;

use crate::directory::Header;
use crate::service::placement::stores::Overview;

const BYTES_MIN: u64 = 64 << 20;

/// A store has this many replicas of the full size, or twice as many just after their splits.
const REPLICAS_PER_STORE: u64 = 6;

/// Returns the size above which regions should split, if it differs enough from the current one.
pub(super) fn refit(overview: &Overview<'_>) -> Option<u64> {
    let Overview { directory, first, health, .. } = overview;
    let Header { region_bytes, is_auto: true, .. } = directory.header else { return None };
    let stores = first.peers.iter().filter(|peer| !peer.is_leaving).count() as u64;
    if stores <= first.replicas {
        return (region_bytes > 0).then_some(0);
    }

    // During a split, the right half is missing from the sum. A lower size would cause more splits.
    let is_splitting =
        directory.live().any(|row| directory.reservation_of(row.region.id).is_some());
    let ids = overview.rows().into_iter().map(|row| row.region.id).chain([RegionId::FIRST]);
    let mut sizes = ids.map(|id| health.regions.get(&id).map(|(_, lead)| lead.bytes));
    let data = sizes.try_fold(0, |sum: u64, bytes| Some(sum.saturating_add(bytes?)))?;

    let wanted = BYTES_MIN.max(data / (REPLICAS_PER_STORE * stores) * first.replicas);
    let may_change = wanted > region_bytes || !is_splitting;
    (may_change && wanted.abs_diff(region_bytes) > region_bytes / 8).then_some(wanted)
}

/// Returns the size by which regions count as small. With `auto`, they merge even if none splits.
pub(super) fn for_merges(header: Header) -> u64 {
    if header.is_auto { header.region_bytes.max(BYTES_MIN) } else { header.region_bytes }
}
