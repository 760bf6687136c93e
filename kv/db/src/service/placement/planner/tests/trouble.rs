//! Stores that are sick or short of room.

use super::*;

const FULL: Vitals = Vitals {
    memory_used: 0,
    replicas: 0,
    data_bytes: 0,
    clock_steps: 0,
    range_changes: 0,
    is_disk_full: true,
    is_disk_hung: false,
    disk_room: Some(0),
    sync_micros: None,
    pause_micros: 0,
    is_slow: false,
    is_stopping: false,
    majority_trip_micros: None,
    leader_trip_micros: None,
};
const HUNG: Vitals = Vitals { is_disk_full: false, is_disk_hung: true, disk_room: None, ..FULL };

impl Cluster {
    /// Lets a store report this about its disk, once per second for some time until now.
    fn tell(&mut self, store: u64, vitals: Vitals, since: Duration, until: Duration) {
        let report = StoreReport { vitals, ..self.report(store).clone() };
        for ago in (until.as_secs()..=since.as_secs()).rev() {
            let beat = Beat { store: report.clone(), ..Beat::default() };
            self.health.hear(StoreId(store), beat, NOW - Duration::from_secs(ago));
        }
    }

    fn sicken(&mut self, store: u64, vitals: Vitals, since: Duration) {
        self.tell(store, vitals, since, Duration::ZERO);
    }

    fn limit(&mut self, mib: &[u64]) {
        (1..).zip(mib).for_each(|(store, mib)| self.report(store).memory_max = mib * MIB);
    }

    fn shortage(&self, store: u64) -> Option<Shortage> {
        shortages(&self.overview()).remove(&StoreId(store))
    }
}

#[test]
fn a_sick_store_gets_neither_regions_nor_leaders_until_it_has_been_well_for_a_while() {
    for vitals in [FULL, HUNG] {
        let mut cluster = Cluster::new(3, 2);
        cluster.add_many(6, &[1, 2], MIB);
        let receives = |cluster: &Cluster| cluster.plans().iter().any(|(_, on)| on.contains(&3));
        let leads = |cluster: &Cluster| {
            cluster.orders().iter().any(|it| matches!(it, Order::Transfer { to: StoreId(2), .. }))
        };
        assert!(receives(&cluster) && leads(&cluster));

        for (ago, is_well) in [(0, false), (2, false), (3, true)] {
            let ago = Duration::from_secs(ago);
            for store in [2, 3] {
                cluster.tell(store, vitals, ago, ago);
                if !ago.is_zero() {
                    cluster.sicken(store, Vitals::default(), ago - Duration::from_secs(1));
                }
            }
            assert_eq!((receives(&cluster), leads(&cluster)), (is_well, is_well), "{ago:?}");
        }
    }
}

#[test]
fn a_slow_store_only_gets_a_region_that_has_no_other_place() {
    for (stores, expected) in [(3, 3), (4, 4)] {
        let mut cluster = Cluster::new(stores, 3);
        cluster.add_many(1, &[1, 2], MIB);
        cluster.report(3).vitals.is_slow = true;
        assert_eq!(cluster.plans()[0].1, [1, 2, expected]);
    }
}

#[test]
fn a_store_that_lags_in_most_of_its_regions_gets_no_more() {
    let mut cluster = Cluster::loaded(&[20, 20, 0], 2);
    let region = cluster.add(&[1, 2], MIB);
    let others = cluster.add_many(3, &[1, 3], 0);
    others.iter().for_each(|id| cluster.put(*id, &[1, 3], true));

    cluster.lead(others[0]).1.pending = stores(&[3]);
    assert_eq!(cluster.plans(), [(region, vec![2, 3])]);
    cluster.lead(others[1]).1.pending = stores(&[3]);
    assert_eq!(cluster.plans(), []);
}

#[test]
fn a_disk_that_stays_sick_ends_moves_to_its_store_and_at_last_costs_it_its_regions() {
    for vitals in [FULL, HUNG] {
        let mut cluster = Cluster::loaded(&[9, 1, 1, 0], 3);
        let region = cluster.add(&[1, 2, 3], MIB);
        cluster.obey();
        cluster.sicken(4, vitals, Duration::ZERO);
        assert_eq!(cluster.plans(), []);

        let mut cluster = Cluster::loaded(&[9, 1, 1, 0], 3);
        cluster.add(&[1, 2, 3], MIB);
        cluster.obey();
        cluster.sicken(4, vitals, SILENT);
        assert_eq!(cluster.plans(), [(region, vec![1, 2, 3])]);

        let mut cluster = Cluster::new(4, 3);
        let region = cluster.add(&[1, 2, 3], MIB);
        cluster.sicken(3, vitals, DEAD);
        assert_eq!(cluster.plans(), [(region, vec![1, 2, 4])]);
    }
}

#[test]
fn a_region_only_moves_to_a_store_with_memory_and_disk_for_it() {
    let weight = MIB + REGION_BYTES;
    for (memory_used, disk_room, fits) in [
        (7 * MIB - weight, None, true),
        (7 * MIB - weight + 1, None, false),
        (0, Some(3 * weight), true),
        (0, Some(3 * weight - 1), false),
    ] {
        let mut cluster = Cluster::loaded(&[5, 0], 1);
        cluster.limit(&[8, 8]);
        cluster.add(&[1], MIB);
        cluster.report(2).vitals = Vitals { memory_used, disk_room, ..Vitals::default() };
        assert_eq!(cluster.plans().len(), usize::from(fits), "{memory_used} and {disk_room:?}");
    }
}

#[test]
fn a_removal_only_begins_if_all_of_it_fits_and_holds_up_no_other() {
    let mut cluster = Cluster::new(3, 1);
    cluster.limit(&[8, 64, 64]);
    let large = cluster.add_many(8, &[2], MIB - REGION_BYTES);
    let small = cluster.add(&[3], 0);
    cluster.leave(2);
    cluster.leave(3);

    assert_eq!(cluster.plans(), [(small, vec![1])]);
    assert_eq!(cluster.shortage(2), Some(Shortage::Memory { bytes: MIB, on: stores(&[1]) }));
    assert_eq!(cluster.shortage(3), None);

    cluster.lead(large[0]).1.bytes = 0;
    cluster.lead(large[1]).1.bytes = 0;
    cluster.converge(&mut Rng::with_seed(0));
    assert_eq!(cluster.totals(1).0, 9);
}

#[test]
fn a_silent_store_loses_the_regions_that_fit() {
    let mut cluster = Cluster::new(4, 3);
    cluster.limit(&[64, 64, 64, 4]);
    cluster.add_many(5, &[1, 2, 3], MIB - REGION_BYTES);
    cluster.leave(3);
    cluster.silence(&[3], SILENT);

    cluster.converge(&mut Rng::with_seed(0));
    assert_eq!([3, 4].map(|store| cluster.totals(store).0), [2, 3]);
    assert_eq!(cluster.shortage(3), Some(Shortage::Memory { bytes: 2 * MIB, on: stores(&[4]) }));
}

#[test]
fn removals_go_on_while_half_of_the_stores_are_silent_and_say_what_they_lack() {
    let mut cluster = Cluster::new(8, 3);
    let free = cluster.add(&[1, 2, 4], MIB);
    let lost = cluster.add(&[1, 5, 6], MIB);
    cluster.add(&[1, 2, 8], MIB);
    cluster.silence(&[4, 5, 6, 7, 8], DEAD);
    cluster.leave(4);
    cluster.leave(5);
    assert_eq!(cluster.plans(), [(free, vec![1, 2, 3])]);
    assert_eq!(cluster.shortage(5), Some(Shortage::Majority { region: lost }));

    cluster.sicken(3, HUNG, Duration::ZERO);
    assert_eq!(cluster.shortage(4), Some(Shortage::Health { on: stores(&[3, 6, 7, 8]) }));
    cluster.sicken(3, FULL, Duration::ZERO);
    let bytes = MIB + REGION_BYTES;
    assert_eq!(cluster.shortage(4), Some(Shortage::Disk { bytes, on: stores(&[3]) }));
}

#[test]
fn a_move_between_two_lost_stores_does_not_hold_up_the_removal_of_its_target() {
    let mut cluster = Cluster::new(5, 3);
    let region = cluster.add(&[1, 2, 4], MIB);
    cluster.book.place(region, &[1, 2, 5], false);
    cluster.sicken(3, FULL, Duration::ZERO);
    cluster.silence(&[4], DEAD);
    cluster.leave(5);
    assert_eq!(cluster.plans(), [], "a store that serves is better than a dead one");

    cluster.silence(&[5], DEAD);
    assert_eq!(cluster.plans(), [(region, vec![1, 2, 4])]);
    cluster.obey();
    assert_eq!(cluster.plans(), []);
}

#[test]
fn a_small_store_does_not_stop_the_balance_of_the_others() {
    let mut cluster = Cluster::new(5, 3);
    cluster.limit(&[4096, 4096, 4096, 128, 4096]);
    cluster.add_many(20, &[1, 2, 3], MIB);
    cluster.converge(&mut Rng::with_seed(0));
    assert!(cluster.totals(5).0 >= 13, "{:?}", cluster.totals(5));
}

#[test]
fn a_full_store_loses_regions_until_it_accepts_writes_even_if_the_shares_are_even() {
    let mut cluster = Cluster::new(2, 1);
    cluster.limit(&[16, 16]);
    for store in [1, 2] {
        cluster.add_many(4, &[store], 2 * MIB);
    }
    assert_eq!(cluster.plans(), []);

    cluster.report(1).vitals.memory_used = 7 * MIB;
    assert_eq!(cluster.plans(), [], "an estimate is no reason, or each move could cause the next");
    cluster.report(1).vitals.memory_used = 15 * MIB;
    assert_eq!(cluster.plans().len(), 1, "it moves before the first refusal");
    cluster.report(1).is_full = true;
    assert_eq!(cluster.plans().len(), 1);
    cluster.obey();
    assert_eq!(cluster.plans(), [], "one is enough");
}

#[test]
fn splits_stop_before_a_store_is_full_unless_they_let_data_move_away() {
    let mut cluster = Cluster::new(2, 1);
    cluster.book.must(&Change::SetRegionBytes(1024));
    cluster.limit(&[8, 8]);
    let [small, large] = [MIB - 1, MIB].map(|bytes| cluster.add(&[1], bytes));
    let admitted = |cluster: &Cluster, region| {
        let (overview, row) = (cluster.overview(), cluster.book.row(region));
        let mut stores = Stores::of(&overview);
        [(); 3].map(|()| stores.admit_split(&overview, &row))
    };

    let memory_used = 7 * MIB - 2 * REGION_BYTES;
    cluster.report(1).vitals =
        Vitals { memory_used, replicas: 2, data_bytes: 2 * MIB, ..Vitals::default() };
    let lack = Err(NoRoom::Memory { store: StoreId(1), bytes: REGION_BYTES });
    assert_eq!(admitted(&cluster, small), [Ok(()), Ok(()), lack]);
    assert_eq!(admitted(&cluster, large), [Ok(()); 3]);
    assert_eq!(cluster.shortage(1), None);

    cluster.report(2).is_full = true;
    assert_eq!(admitted(&cluster, large), [Ok(()), Ok(()), lack]);
    cluster.report(1).vitals.memory_used = 7 * MIB;
    assert_eq!(
        cluster.shortage(1),
        Some(Shortage::Memory { bytes: REGION_BYTES, on: stores(&[1]) })
    );
}

#[test]
fn a_merge_waits_for_memory_on_the_stores_that_lack_the_right_half() {
    let mut cluster = Cluster::new(2, 1);
    cluster.book.must(&Change::SetRegionBytes(64 * MIB));
    cluster.limit(&[8, 8]);
    let [left, right] = [1, 2].map(|store| cluster.add(&[store], 3 * MIB));
    assert_eq!(cluster.orders(), [Order::Merge(left, right)]);

    cluster.lead(right).1.bytes = 4 * MIB;
    assert_eq!(cluster.orders(), []);
}

#[test]
fn a_merge_brings_no_data_to_a_slow_store() {
    let mut cluster = Cluster::new(2, 1);
    cluster.book.must(&Change::SetRegionBytes(64 * MIB));
    let [left, right] = [1, 2].map(|store| cluster.add(&[store], 3 * MIB));

    for is_slow in [false, true] {
        cluster.sicken(1, Vitals { is_slow, ..Vitals::default() }, Duration::ZERO);
        assert_eq!(cluster.orders().contains(&Order::Merge(left, right)), !is_slow);
    }
}

#[test]
fn a_merge_waits_until_a_store_with_both_halves_can_hold_the_right_one_twice() {
    let mut cluster = Cluster::new(1, 1);
    cluster.book.must(&Change::SetRegionBytes(64 * MIB));
    cluster.limit(&[8]);
    let [left, right] = [5 * MIB, 9 * MIB / 8].map(|bytes| cluster.add(&[1], bytes));
    assert_eq!(cluster.orders(), [Order::Merge(left, right)]);

    cluster.lead(right).1.bytes = 3 * MIB / 2;
    assert_eq!(cluster.orders(), []);
}

#[test]
fn a_split_must_fit_on_a_silent_voter() {
    let mut cluster = Cluster::new(4, 3);
    cluster.limit(&[8; 4]);
    let regions = [[1, 2, 3], [1, 2, 4]].map(|on| cluster.add(&on, 0));
    cluster.report(4).vitals.memory_used = 7 * MIB;
    cluster.silence(&[4], SILENT);

    let overview = cluster.overview();
    let admit = |region| Stores::of(&overview).admit_split(&overview, &cluster.book.row(region));
    let answers = regions.map(admit);
    assert!(matches!(answers, [Ok(()), Err(NoRoom::Memory { store: StoreId(4), .. })]));
}

#[test]
fn a_move_or_a_merge_by_hand_must_fit_on_disk() {
    let mut cluster = Cluster::new(2, 1);
    let [left, right] = [1, 2].map(|store| cluster.add(&[store], MIB));
    cluster.report(1).vitals = FULL;

    let (overview, [left, right]) =
        (cluster.overview(), [left, right].map(|id| cluster.book.row(id)));
    let (mut all, lack) = (Stores::of(&overview), Err(NoRoom::Disk { store: StoreId(1) }));
    assert_eq!(all.admit_move(&overview, &right, &stores(&[1])), lack);
    assert_eq!(all.admit_merge(&overview, &left, &right), lack);
    assert_eq!(all.admit_move(&overview, &left, &stores(&[1, 2])), Ok(()));
}

#[test]
fn regions_that_are_too_new_to_have_a_size_count_as_replicas() {
    let mut cluster = Cluster::new(1, 1);
    cluster.limit(&[8]);
    let [parent, ..] = [0; 3].map(|bytes| cluster.add(&[1], bytes));
    let memory_used = 7 * MIB - 2 * REGION_BYTES;
    cluster.report(1).vitals =
        Vitals { memory_used, replicas: 1, data_bytes: MIB, ..<_>::default() };

    let overview = cluster.overview();
    let answer = Stores::of(&overview).admit_split(&overview, &cluster.book.row(parent));
    assert_eq!(answer, Err(NoRoom::Memory { store: StoreId(1), bytes: REGION_BYTES }));
}

#[test]
fn a_removal_names_a_merged_region_that_cannot_retire() {
    let mut cluster = Cluster::new(6, 3);
    let [_, right] = [[1, 2, 3], [1, 5, 6]].map(|on| cluster.add(&on, MIB));
    cluster.book.absorb(right);
    cluster.silence(&[5, 6], DEAD);
    cluster.leave(5);
    assert_eq!(cluster.shortage(5), Some(Shortage::Majority { region: right }));
}
