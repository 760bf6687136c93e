//! `region-bytes auto`.

use super::*;

impl Cluster {
    fn with_auto(stores: u64) -> Cluster {
        let mut cluster = Cluster::new(stores, 3);
        cluster.book.must(&Change::AutoRegionBytes);
        let first = Lead::new(RegionId::FIRST, 1, 0, 0);
        cluster.health.regions.insert(RegionId::FIRST, (StoreId(1), first));
        cluster
    }

    fn limit_at_rest(&mut self) -> u64 {
        self.converge(&mut Rng::with_seed(1));
        self.book.directory.header.region_bytes
    }
}

#[test]
fn nothing_splits_unless_there_are_more_stores_than_replicas() {
    let mut cluster = Cluster::with_auto(4);
    let region = cluster.add(&[1, 2, 3], MIB);
    assert_eq!(cluster.limit_at_rest(), 64 * MIB);
    cluster.lead(region).1.bytes = 2400 * MIB;
    assert_eq!(cluster.limit_at_rest(), 300 * MIB);

    cluster.leave(4);
    assert_eq!(cluster.limit_at_rest(), 0);
}

#[test]
fn small_regions_merge_although_nothing_splits() {
    let mut cluster = Cluster::with_auto(3);
    cluster.add_many(8, &[1, 2, 3], 1000);
    assert_eq!(cluster.limit_at_rest(), 0);
    assert_eq!(cluster.book.ids().len(), 1);
}

#[test]
fn six_stores_keep_one_or_two_dozen_regions_as_they_grow() {
    let mut cluster = Cluster::with_auto(6);
    cluster.add(&[1, 2, 3], 50 * MIB);
    for _ in 0..80 {
        let limit = cluster.limit_at_rest();
        for id in cluster.book.ids() {
            let bytes = cluster.lead(id).1.bytes * 11 / 10;
            cluster.lead(id).1.bytes = if bytes > limit { bytes / 2 } else { bytes };
            if bytes > limit {
                cluster.add(&[1, 2, 3], bytes / 2);
            }
        }
        let regions = cluster.book.ids().len();
        assert!(limit == 64 * MIB || (12..=24).contains(&regions), "{regions} at {limit}");
    }
    assert!(cluster.limit_at_rest() > 4000 * MIB);
}

#[test]
fn the_size_follows_neither_small_changes_nor_half_of_a_split() {
    let mut cluster = Cluster::with_auto(6);
    let region = cluster.add(&[1, 2, 3], 3600 * MIB);
    assert_eq!(cluster.limit_at_rest(), 300 * MIB);

    cluster.lead(region).1.bytes = 3900 * MIB;
    assert_eq!(cluster.limit_at_rest(), 300 * MIB);
    cluster.book.reserve(b"m", false);
    cluster.lead(region).1.bytes /= 2;
    assert_eq!(cluster.limit_at_rest(), 300 * MIB);
}

#[test]
fn a_late_choice_does_not_replace_that_of_an_operator() {
    let mut cluster = Cluster::with_auto(6);
    cluster.add(&[1, 2, 3], 3600 * MIB);
    cluster.book.must(&Change::SetRegionBytes(MIB));

    let Book { directory, first, .. } = &mut cluster.book;
    assert!(directory.apply(&Change::FitRegionBytes(300 * MIB), first).is_err());
    assert_eq!(cluster.limit_at_rest(), MIB);
}
