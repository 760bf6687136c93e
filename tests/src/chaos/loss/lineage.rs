//! Tells from the ranges and versions of replicas which splits and merges have happened.

use std::sync::Arc;

use raftstore::Region;

/// Returns whether one of these replicas has data of a key's latest region, which only the `lost`
/// stores may know. Other replicas with that key are still empty, or were merged away.
pub(super) fn has_owner(replicas: &[Arc<Region>], lost: &[Region], key: &[u8]) -> bool {
    let mut own = replicas.iter().filter(|it| it.epoch.version > 0 && it.contains(key));
    let latest = lost.iter().filter(|it| it.contains(key)).max_by_key(|it| it.epoch.version);
    own.any(|own| latest.is_none_or(|it| it.id == own.id || it.epoch.version <= own.epoch.version))
}

/// Returns whether one of these replicas is a later version of a region, or was split off one.
pub(super) fn has_changed(region: &Region, replicas: &[Arc<Region>]) -> bool {
    replicas
        .iter()
        .any(|it| it.epoch.version > region.epoch.version && region.contains(&it.start_key))
}

/// Returns whether one of these replicas was split off `old`, and is a part of `new` again.
pub(super) fn has_merged_back(old: &Region, new: &Region, replicas: &[Arc<Region>]) -> bool {
    let between = old.epoch.version + 1..new.epoch.version;
    let is_inside = |key: &[u8]| key != new.start_key && old.contains(key) && new.contains(key);
    replicas.iter().any(|it| between.contains(&it.epoch.version) && is_inside(&it.start_key))
}

/// Returns whether a region has absorbed only a part of this older version of a neighbor.
pub(super) fn has_part_of(region: &Region, neighbor: &Region) -> bool {
    region.epoch.version > neighbor.epoch.version
        && region.start_key < neighbor.start_key
        && neighbor.start_key < region.end_key
        && neighbor.contains(&region.end_key)
}

#[cfg(test)]
mod tests {
    use raftstore::{Epoch, RegionId, StoreId};

    use super::*;

    fn replica(version: u64, start: &str, end: &str) -> Arc<Region> {
        let (start_key, end_key) = (start.into(), end.into());
        let epoch = Epoch { version, conf_ver: 1 };
        Arc::new(Region { start_key, end_key, epoch, ..Region::first(&[StoreId(1)]) })
    }

    #[test]
    fn only_a_child_inside_its_parent_was_merged_back() {
        let (old, child) = (replica(3, "a", "m"), [replica(4, "f", "m")]);
        assert!(has_merged_back(&old, &replica(5, "a", "m"), &child));
        assert!(!has_merged_back(&old, &replica(5, "a", "c"), &child));
        assert!(!has_merged_back(&old, &replica(5, "a", "m"), &[replica(4, "a", "f")]));
    }

    #[test]
    fn a_split_or_a_merge_alone_takes_no_part_of_a_neighbor() {
        let neighbor = replica(3, "f", "t");
        assert!(has_part_of(&replica(5, "a", "m"), &neighbor));
        for (version, start, end) in [(2, "a", "m"), (5, "f", "m"), (5, "a", "f"), (5, "a", "t")] {
            assert!(!has_part_of(&replica(version, start, end), &neighbor), "{start}..{end}");
        }
    }

    #[test]
    fn a_child_shows_that_its_parent_has_changed() {
        let parent = replica(3, "a", "m");
        assert!(has_changed(&parent, &[replica(5, "f", "g")]));
        assert!(!has_changed(&parent, &[replica(2, "f", "m"), replica(5, "m", "")]));
    }

    #[test]
    fn a_replica_that_is_empty_or_was_merged_away_owns_no_key() {
        for (version, lost_id, is_owner) in
            [(3, 1, true), (0, 1, false), (3, 2, false), (6, 2, true)]
        {
            let lost = Region { id: RegionId(lost_id), ..Region::clone(&replica(5, "f", "")) };
            assert_eq!(has_owner(&[replica(version, "f", "")], &[lost], b"t"), is_owner);
        }
    }
}
