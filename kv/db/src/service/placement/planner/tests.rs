//! Tests that end in `_3c` have the names of TinyKV's.

use std::time::Duration;

use fastrand::Rng;

use super::*;
use crate::directory::Change;
use crate::directory::tests::{Book, stores};
use crate::service::health::beat::{Beat, Lead, StoreReport, Vitals};
use crate::service::health::table::HealthTable;
use crate::service::placement::stores::{MOVES_MAX, NoRoom, SMALL_MOVES_MAX, Shortage};

mod size;
mod trouble;
mod zones;

const MIB: u64 = 1 << 20;
const NOW: Duration = Duration::from_secs(1000);
const SILENT: Duration = Duration::from_secs(3);
const DEAD: Duration = Duration::from_secs(60);

struct Cluster {
    book: Book,
    health: HealthTable,
    resting: Resting,
    added: u16,
}

impl Cluster {
    fn new(count: u64, replicas: u64) -> Cluster {
        let mut book = Book::new(count);
        book.first.replicas = replicas;
        let report = StoreReport { memory_max: 1 << 40, ..StoreReport::default() };
        let mut health = HealthTable::new(SILENT);
        health.began = Some(Duration::ZERO);
        health.stores = (1..=count).map(|id| (StoreId(id), (NOW, report.clone()))).collect();
        Cluster { book, health, resting: Resting::new(), added: 0 }
    }

    /// Returns a cluster whose stores already hold this many MiB, in regions that can't move.
    fn loaded(loads: &[u64], replicas: u64) -> Cluster {
        let mut cluster = Cluster::new(loads.len() as u64, replicas);
        for (mib, store) in loads.iter().zip(1..).filter(|(mib, _)| **mib > 0) {
            let id = cluster.add(&[store], mib * MIB);
            cluster.put(id, &[store], true);
        }
        cluster
    }

    /// Adds a region after all others. The first of its stores leads it.
    fn add(&mut self, on: &[u64], bytes: u64) -> RegionId {
        let key = self.added.to_be_bytes();
        let region = if self.added == 0 { self.book.ids()[0] } else { self.book.split(&key) };
        self.added += 1;

        let lead = Lead::new(region, 1, bytes, 1);
        self.health.regions.insert(region, (StoreId(on[0]), lead));
        self.put(region, on, false);
        region
    }

    fn add_many(&mut self, count: usize, on: &[u64], bytes: u64) -> Vec<RegionId> {
        (0..count).map(|_| self.add(on, bytes)).collect()
    }

    fn put(&mut self, region: RegionId, on: &[u64], is_by_hand: bool) {
        self.book.place(region, on, is_by_hand);
        self.book.settle(region);
        self.lead(region).0 = StoreId(on[0]);
    }

    fn lead(&mut self, region: RegionId) -> &mut (StoreId, Lead) {
        self.health.regions.get_mut(&region).unwrap()
    }

    fn report(&mut self, store: u64) -> &mut StoreReport {
        &mut self.health.stores.get_mut(&StoreId(store)).unwrap().1
    }

    fn silence(&mut self, stores: &[u64], since: Duration) {
        for store in stores {
            self.health.stores.get_mut(&StoreId(*store)).unwrap().0 = NOW - since;
        }
    }

    fn leave(&mut self, store: u64) {
        self.book.first.peers[store as usize - 1].is_leaving = true;
    }

    fn overview(&self) -> Overview<'_> {
        Overview {
            directory: &self.book.directory,
            first: &self.book.first,
            health: &self.health,
            now: NOW,
            dead_after: DEAD,
        }
    }

    fn orders(&self) -> Vec<Order> {
        plan(&self.overview(), &self.resting)
    }

    /// Returns the new plans, each with its stores in ascending order.
    fn plans(&self) -> Vec<(RegionId, Vec<u64>)> {
        let plan = |order| {
            let Order::Place { region, mut stores, .. } = order else { return None };
            stores.sort();
            Some((region, stores.iter().map(|store| store.0).collect()))
        };
        self.orders().into_iter().filter_map(plan).collect()
    }

    /// Carries out the orders, except that moves only begin. Returns whether there were any.
    fn obey(&mut self) -> bool {
        let orders = self.orders();
        for order in orders.clone() {
            match order {
                Order::Place { region, plan, stores } => {
                    self.book.must(&Change::Place { region, plan, stores, is_by_hand: false });
                }
                Order::RegionBytes(bytes) => _ = self.book.must(&Change::FitRegionBytes(bytes)),
                Order::Transfer { region, to } => self.lead(region).0 = to,
                Order::MoveVote { from, to } => {
                    let [from, to] =
                        [from, to].map(|store| self.book.first.peer_on(store).unwrap().id);
                    let voters = &mut self.book.first.conf.voters;
                    voters.retain(|id| *id != from);
                    voters.push(to);
                }
                Order::Merge(left, right) => {
                    self.lead(left).1.bytes += self.lead(right).1.bytes;
                    self.book.merge(right);
                }
            }
        }
        !orders.is_empty()
    }

    fn moving(&self) -> Vec<RegionId> {
        self.book.ids().into_iter().filter(|id| !self.book.row(*id).is_settled()).collect()
    }

    fn end_move(&mut self, region: RegionId) {
        self.book.settle(region);
        let wanted: Vec<StoreId> = self.book.row(region).wanted().collect();
        if !wanted.contains(&self.lead(region).0) {
            self.lead(region).0 = wanted[0];
        }
    }

    /// Plans until nothing is left to do, while moves end in a random order. Returns their number.
    fn converge(&mut self, rng: &mut Rng) -> usize {
        let mut moves = 0;
        for _ in 0..500 {
            if !self.obey() && self.moving().is_empty() {
                return moves;
            }
            for region in self.moving().into_iter().filter(|_| rng.bool()) {
                self.end_move(region);
                moves += 1;
            }
        }
        panic!("the planner doesn't stop: {:?}", self.orders());
    }

    /// Returns the number of regions, of bytes and of leaders on a store.
    fn totals(&self, store: u64) -> (u64, u64, usize) {
        let mut totals = (0, 0, 0);
        for id in self.book.ids() {
            let (leader, lead) = &self.health.regions[&id];
            if self.book.row(id).region.peer_on(StoreId(store)).is_some() {
                totals = (totals.0 + 1, totals.1 + lead.bytes, totals.2);
            }
            totals.2 += usize::from(leader.0 == store);
        }
        totals
    }
}

#[test]
fn replicas_1_3c() {
    let mut cluster = Cluster::loaded(&[0, 6, 8, 15], 1);
    let region = cluster.add(&[4], MIB);
    assert_eq!(cluster.plans(), [(region, vec![1])]);

    cluster.leave(1);
    assert_eq!(cluster.plans(), [(region, vec![2])]);

    // A region that lacks replicas gets them first.
    cluster.book.first.replicas = 3;
    assert_eq!(cluster.plans(), [(region, vec![2, 3, 4])]);
    cluster.book.first.replicas = 1;
    assert_eq!(cluster.plans(), [(region, vec![2])]);
}

#[test]
fn replicas_3_3c() {
    let loads = [15, 14, 13, 2, 1, 0, 20];
    let plans = |count: usize, silent: &[u64]| {
        let mut cluster = Cluster::loaded(&loads[..count], 3);
        cluster.add(&[1, 2, 3], MIB);
        cluster.silence(silent, SILENT);
        cluster.plans().into_iter().map(|(_, stores)| stores).collect::<Vec<_>>()
    };

    assert!(plans(3, &[]).is_empty());
    assert_eq!(plans(4, &[]), [[2, 3, 4]]);
    assert_eq!(plans(5, &[]), [[2, 3, 5]]);
    assert_eq!(plans(6, &[]), [[2, 3, 6]]);
    assert_eq!(plans(6, &[6]), [[2, 3, 5]]);
    assert!(plans(7, &[4, 5, 6]).is_empty());
}

#[test]
fn replicas_5_3c() {
    let loads = [4, 5, 6, 7, 28, 1, 5, 29, 8, 7];
    let plans = |count: usize, on: &[u64]| {
        let mut cluster = Cluster::loaded(&loads[..count], 5);
        cluster.add(on, MIB);
        cluster.plans().into_iter().map(|(_, stores)| stores).collect::<Vec<_>>()
    };

    assert_eq!(plans(6, &[1, 2, 3, 4, 5]), [[1, 2, 3, 4, 6]]);
    assert_eq!(plans(7, &[1, 2, 3, 4, 5]), [[1, 2, 3, 4, 6]]);
    assert_eq!(plans(7, &[2, 3, 4, 5, 6]), [[1, 2, 3, 4, 6]]);
    assert_eq!(plans(10, &[2, 3, 8, 9, 10]), [[2, 3, 6, 9, 10]]);
}

#[test]
fn replace_pending_region_3c() {
    let mut cluster = Cluster::loaded(&[13, 4, 12, 10], 3);
    let regions = [[2, 1, 3], [2, 1, 3], [2, 1, 3], [1, 2, 3]].map(|on| cluster.add(&on, MIB));
    assert_eq!(cluster.plans()[0], (regions[2], vec![2, 3, 4]), "a follower before a leader");

    cluster.lead(regions[1]).1.pending = stores(&[1]);
    assert_eq!(cluster.plans()[0], (regions[1], vec![2, 3, 4]));

    // Without store 1, this region would be down to one working replica.
    cluster.lead(regions[1]).1.pending = stores(&[3]);
    cluster.lead(regions[2]).1.pending = stores(&[3]);
    assert_eq!(cluster.plans()[0], (regions[0], vec![2, 3, 4]));
}

#[test]
fn region_get_stores_info_3c() {
    let mut cluster = Cluster::new(4, 3);
    for (on, bytes) in [([1, 2, 3], 100), ([2, 3, 4], 20), ([2, 4, 1], 3)] {
        cluster.add(&on, bytes);
    }

    let stores = Stores::of(&cluster.overview());
    let expected = [(2, 103, 1), (3, 123, 2), (2, 120, 0), (2, 23, 0)];
    for ((id, store), (regions, bytes, leaders)) in stores.0.iter().zip(expected) {
        assert_eq!(cluster.totals(id.0), (regions, bytes, leaders));
        assert_eq!((store.bytes, store.leaders), (bytes + regions * REGION_BYTES, leaders));
        assert_eq!(store.incoming, 0);
    }
}

#[test]
fn a_region_only_moves_if_the_stores_differ_by_more_than_twice_its_size() {
    let mut cluster = Cluster::loaded(&[11, 10], 1);
    let region = cluster.add(&[1], MIB);
    assert_eq!(cluster.plans(), []);

    cluster.lead(region).1.bytes = MIB - REGION_BYTES;
    assert_eq!(cluster.plans(), []);
    cluster.lead(region).1.bytes -= 1;
    assert_eq!(cluster.plans(), [(region, vec![2])]);
}

#[test]
fn a_silent_store_is_only_replaced_once_it_is_dead() {
    let mut cluster = Cluster::loaded(&[0, 0, 0, 2, 1], 3);
    let region = cluster.add(&[1, 2, 3], MIB);
    cluster.silence(&[3], DEAD - SILENT);
    assert_eq!(cluster.plans(), []);

    cluster.silence(&[3], DEAD);
    assert_eq!(cluster.plans(), [(region, vec![1, 2, 5])]);
    cluster.obey();
    assert_eq!(cluster.plans(), [], "the move is under way");
}

#[test]
fn a_store_that_was_never_heard_is_silent_since_the_planner_began_to_listen() {
    let mut cluster = Cluster::new(4, 3);
    let region = cluster.add(&[1, 2, 3], MIB);
    cluster.health.stores.remove(&StoreId(3));
    cluster.health.began = Some(NOW - SILENT);
    assert_eq!(cluster.plans(), []);

    cluster.health.began = Some(NOW - DEAD);
    assert_eq!(cluster.plans(), [(region, vec![1, 2, 4])]);
}

#[test]
fn a_leaving_store_loses_its_regions_if_another_can_take_them() {
    let mut cluster = Cluster::new(4, 3);
    let free = cluster.add(&[3, 1, 2], MIB);
    let by_hand = cluster.add(&[3], MIB);
    cluster.put(by_hand, &[3, 1], true);
    cluster.leave(3);
    assert_eq!(cluster.plans(), [(free, vec![1, 2, 4]), (by_hand, vec![1, 2])]);

    cluster.report(4).is_full = true;
    assert_eq!(cluster.plans(), [], "the removal could not end");
}

#[test]
fn a_full_store_receives_nothing() {
    let mut cluster = Cluster::loaded(&[20, 0, 5], 1);
    let region = cluster.add(&[1], MIB);
    cluster.report(2).is_full = true;
    assert_eq!(cluster.plans(), [(region, vec![3])]);

    cluster.report(3).is_full = true;
    assert_eq!(cluster.plans(), []);
}

#[test]
fn nothing_changes_while_half_of_the_stores_are_silent() {
    let mut cluster = Cluster::new(6, 3);
    cluster.add_many(4, &[1, 2, 4], MIB);
    cluster.silence(&[4, 5], DEAD);
    assert_ne!(cluster.orders(), []);

    cluster.silence(&[6], SILENT);
    assert_eq!(cluster.orders(), []);
}

#[test]
fn regions_follow_the_number_of_replicas_while_half_of_the_stores_are_silent() {
    for (replicas, before) in [(3, &[1][..]), (1, &[1, 2, 3])] {
        let mut cluster = Cluster::new(6, replicas);
        cluster.add(before, MIB);
        cluster.silence(&[4, 5, 6], DEAD);
        let [(_, stores)] = &cluster.plans()[..] else { panic!("no plan for {replicas}") };
        assert_eq!(stores.len() as u64, replicas);
        assert!(stores.iter().all(|store| *store <= 3), "{stores:?}");
    }
}

#[test]
fn a_move_to_a_store_that_falls_silent_is_taken_back() {
    let mut cluster = Cluster::loaded(&[9, 1, 1, 0, 0], 3);
    let region = cluster.add(&[1, 2, 3], MIB);
    assert_eq!(cluster.plans(), [(region, vec![2, 3, 4])]);
    cluster.obey();

    cluster.silence(&[4], SILENT);
    assert_eq!(cluster.plans(), [(region, vec![1, 2, 3])]);
}

#[test]
fn regions_without_a_majority_do_not_hold_up_the_repair_of_others() {
    let mut cluster = Cluster::new(5, 3);
    let stuck = cluster.add_many(8, &[1, 4, 5], MIB);
    let region = cluster.add(&[1, 2, 4], MIB);
    stuck[..2].iter().for_each(|id| cluster.book.place(*id, &[1, 2, 3], false));

    cluster.silence(&[4, 5], DEAD);
    assert_eq!(cluster.plans(), [(region, vec![1, 2, 3])]);
}

#[test]
fn fewer_replicas_keep_the_leader_and_the_emptiest_stores_that_are_up() {
    let mut cluster = Cluster::loaded(&[9, 1, 2, 3, 4], 3);
    let region = cluster.add(&[1, 2, 3, 4, 5], MIB);
    assert_eq!(cluster.plans(), [(region, vec![1, 2, 3])]);

    cluster.silence(&[2], SILENT);
    assert_eq!(cluster.plans(), [(region, vec![1, 3, 4])]);
}

#[test]
fn a_store_receives_two_large_regions_at_a_time_or_many_small_ones() {
    for (bytes, at_once) in [(MIB, MOVES_MAX), (100 << 10, 8), (0, SMALL_MOVES_MAX)] {
        let mut cluster = Cluster::new(2, 1);
        cluster.add_many(80, &[1], bytes);
        cluster.obey();
        assert_eq!(cluster.moving().len(), at_once);
        assert_eq!(cluster.plans(), []);

        cluster.end_move(cluster.moving()[0]);
        assert_eq!(cluster.plans().len(), 1);
    }
}

#[test]
fn stores_are_filled_in_proportion_to_their_memory() {
    let mut cluster = Cluster::new(2, 1);
    cluster.report(2).memory_max *= 3;
    cluster.add_many(40, &[1], MIB);
    cluster.converge(&mut Rng::with_seed(0));

    // 11 against a third of 29 differ by less than two regions.
    assert_eq!([1, 2].map(|store| cluster.totals(store).0), [11, 29]);
}

#[test]
fn a_leader_moves_to_a_store_that_leads_two_fewer() {
    let mut cluster = Cluster::new(3, 3);
    let region = cluster.add(&[1, 2, 3], MIB);
    assert_eq!(cluster.orders(), []);

    let other = cluster.add(&[1, 2, 3], MIB);
    let transfer = |region, to| [Order::Transfer { region, to: StoreId(to) }];
    assert_eq!(cluster.orders(), transfer(region, 2));

    cluster.lead(region).1.pending = stores(&[2]);
    assert_eq!(cluster.orders(), transfer(region, 3));
    cluster.report(3).transferred = vec![region];
    assert_eq!(cluster.orders(), transfer(other, 2));
    cluster.silence(&[2], SILENT);
    assert_eq!(cluster.orders(), transfer(other, 3));
    cluster.resting.insert(other, None);
    assert_eq!(cluster.orders(), []);
}

#[test]
fn small_neighbors_merge_unless_the_result_would_soon_split() {
    let limit = 64 * MIB;
    for (left, right, merges) in [
        (0, 0, true),
        (limit / 8 - 1, MERGE_BYTES_MAX, true),
        (0, MERGE_BYTES_MAX + 1, false),
        (limit / 4 * 3 - 2, 1, true),
        (limit / 4 * 3 - 1, 1, false),
    ] {
        let mut cluster = Cluster::new(1, 1);
        let [left, right] = [left, right].map(|bytes| cluster.add(&[1], bytes));
        assert_eq!(cluster.orders(), [], "without a size, regions stay as they are");

        cluster.book.must(&Change::SetRegionBytes(limit));
        assert_eq!(cluster.orders(), Vec::from_iter(merges.then_some(Order::Merge(left, right))));
    }

    let mut cluster = Cluster::new(1, 1);
    cluster.book.must(&Change::SetRegionBytes(8 * MIB));
    let regions = cluster.add_many(2, &[1], MIB);
    assert_eq!(cluster.orders(), []);
    cluster.lead(regions[0]).1.bytes -= 1;
    assert_eq!(cluster.orders(), [Order::Merge(regions[0], regions[1])]);
}

#[test]
fn a_region_is_in_one_merge_at_a_time_and_a_split_by_hand_stays() {
    let mut cluster = Cluster::new(1, 1);
    cluster.book.must(&Change::SetRegionBytes(MIB));
    let ids = cluster.add_many(5, &[1], 0);
    assert_eq!(cluster.orders(), [Order::Merge(ids[0], ids[1]), Order::Merge(ids[2], ids[3])]);

    let by_hand = cluster.book.reserve(b"z", true);
    cluster.converge(&mut Rng::with_seed(0));
    assert_eq!(cluster.book.ids(), [ids[0], ids[4]], "the second is about to split");

    cluster.book.deliver(by_hand);
    let lead = cluster.lead(ids[4]).clone();
    cluster.health.regions.insert(by_hand, lead);
    cluster.converge(&mut Rng::with_seed(0));
    assert_eq!(cluster.book.ids(), [ids[0], by_hand]);
}

#[test]
fn three_more_stores_take_half_of_the_data_and_then_nothing_moves() {
    for seed in 0..12 {
        let mut rng = Rng::with_seed(seed);
        let mut cluster = Cluster::new(6, 3);
        let count = rng.usize(32..64);
        for _ in 0..count {
            cluster.add(&[1, 2, 3], rng.u64(32 * MIB..=64 * MIB));
        }
        let data = cluster.totals(1).1;

        let moves = cluster.converge(&mut rng);
        assert!(moves <= 2 * count, "seed {seed}: {moves} moves for {count} regions");
        for store in 1..=6 {
            let (_, bytes, leaders) = cluster.totals(store);
            assert!(bytes * 100 <= data * 60, "seed {seed}: {bytes} of {data} on store {store}");
            assert!(leaders <= count / 6 + 2, "seed {seed}: store {store} leads {leaders}");
        }
    }
}

#[test]
fn any_cluster_comes_to_rest_with_all_replicas_on_stores_that_stay() {
    for seed in 0..40 {
        let mut rng = Rng::with_seed(seed);
        let count = rng.u64(5..10);
        let replicas = rng.u64(1..=count - 2);
        let mut cluster = Cluster::new(count, replicas);
        cluster.book.must(&Change::SetRegionBytes(rng.u64(..2) * 8 * MIB));
        (1..=count).for_each(|store| cluster.report(store).memory_max *= rng.u64(1..4));
        for _ in 0..rng.usize(1..30) {
            let mut on: Vec<u64> = (1..=count).collect();
            rng.shuffle(&mut on);
            on.truncate(rng.usize(3..=5));
            on.sort_by_key(|store| *store == 1);
            cluster.add(&on, rng.u64(..8 * MIB) >> rng.u32(..12));
        }
        cluster.silence(&[1], DEAD);
        cluster.leave(2);

        cluster.converge(&mut rng);
        assert_eq!([cluster.totals(1), cluster.totals(2)], [(0, 0, 0); 2], "seed {seed}");
        for id in cluster.book.ids() {
            assert_eq!(cluster.book.row(id).peers.len() as u64, replicas, "seed {seed}");
        }
    }
}
