//! Divides the keyspace into the regions that a test cluster starts with.

use bytes::Bytes;
use raftstore::{Machine, Region, RegionId, StoreId};

/// All keys of a region start with this.
fn prefix(region: u64) -> String {
    format!("{region:05}/")
}

pub fn key(region: RegionId, name: &str) -> Bytes {
    (prefix(region.0) + name).into()
}

/// Divides the keyspace into `count` regions, with all stores as voters.
pub fn regions(stores: &[StoreId], count: u64) -> Vec<Region> {
    let bound = |region: u64| match region {
        1 => Vec::new(),
        beyond if beyond > count => Vec::new(),
        region => prefix(region).into_bytes(),
    };
    let region = |id: u64| Region {
        id: RegionId(id),
        start_key: bound(id),
        end_key: bound(id + 1),
        ..Region::first(stores)
    };
    (1..=count.max(1)).map(region).collect()
}

/// Creates the regions of a new store, or of one that has crashed before its first checkpoint. A
/// single region is created by the store itself.
pub fn create_missing(machine: &mut impl Machine, stores: &[StoreId], count: u64) {
    if count > 1 {
        let known: Vec<RegionId> =
            machine.recovered().iter().map(|known| known.region.id).collect();
        let missing = regions(stores, count).into_iter().filter(|new| !known.contains(&new.id));
        missing.for_each(|region| machine.create(region));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_is_of_one_region() {
        for count in [1, 2, 100] {
            let all = regions(&[StoreId(1)], count);
            assert_eq!(all.len() as u64, count);
            for id in (1..=count).map(RegionId) {
                for key in [key(id, ""), key(id, "\u{7f}")] {
                    let of: Vec<_> =
                        all.iter().filter(|r| r.contains(&key)).map(|r| r.id).collect();
                    assert_eq!(of, [id], "{key:?}");
                }
            }
            for key in ["", "0", "~"] {
                assert_eq!(all.iter().filter(|r| r.contains(key.as_bytes())).count(), 1, "{key}");
            }
        }
    }
}
