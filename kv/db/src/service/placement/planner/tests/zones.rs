//! Voters in different zones, and leaders in one.

use raft::ConfState;

use super::*;

impl Cluster {
    /// Returns a cluster in which store 1 has the first letter as its zone, and so on. The first
    /// stores are the voters of the first region.
    fn zoned(letters: &str, replicas: u64) -> Cluster {
        let mut cluster = Cluster::new(letters.len() as u64, replicas);
        for (store, letter) in (1..).map(StoreId).zip(letters.chars()) {
            cluster.book.must(&Change::SetZone { store, zone: letter.to_string().parse().ok() });
        }

        let first = &mut cluster.book.first;
        first.conf =
            ConfState::of_voters(first.peers.iter().map(|it| it.id).take(replicas as usize));
        cluster.health.regions.insert(first.id, (StoreId(1), Lead::new(first.id, 1, 0, 0)));
        cluster
    }

    /// Returns the zones of each region's voters as sorted letters, starting with the first region.
    fn letters(&self) -> Vec<String> {
        let rows = self.book.ids().into_iter().map(|id| self.book.row(id).region);
        let letters = |region: raftstore::Region| {
            let zones = region.voters().filter_map(|store| self.book.directory.zones.of(store));
            let mut letters: Vec<String> = zones.map(ToString::to_string).collect();
            letters.sort();
            letters.concat()
        };
        std::iter::once(self.book.first.clone()).chain(rows).map(letters).collect()
    }

    fn leaders(&self) -> BTreeSet<u64> {
        self.health.regions.values().map(|(store, _)| store.0).collect()
    }
}

#[test]
fn all_regions_end_up_in_as_many_zones_as_possible() {
    for (letters, replicas, spreads) in [
        ("aabbcc", 3, &["abc"][..]),
        ("aaaabc", 3, &["abc"]),
        ("aaabbb", 3, &["aab", "abb"]),
        ("aaabbbcc", 5, &["aabbc", "aabcc", "abbcc"]),
    ] {
        for seed in 0..5 {
            let (mut cluster, rng) = (Cluster::zoned(letters, replicas), &mut Rng::with_seed(seed));
            for _ in 0..12 {
                let mut on: Vec<u64> = (1..=letters.len() as u64).collect();
                rng.shuffle(&mut on);
                cluster.add(&on[..rng.usize(1..=5)], rng.u64(..4 * MIB));
            }

            cluster.converge(rng);
            for found in cluster.letters() {
                assert!(spreads.contains(&found.as_str()), "{letters}, seed {seed}: {found}");
            }
        }
    }
}

#[test]
fn a_dead_store_is_replaced_in_its_zone_even_if_that_takes_longer() {
    let mut cluster = Cluster::zoned("abcca", 3);
    cluster.add_many(3, &[1, 2, 3], MIB);
    cluster.silence(&[3], DEAD);

    let plans = cluster.plans().into_iter().map(|(_, stores)| stores);
    let repairs: Vec<_> = plans.filter(|stores| !stores.contains(&3)).collect();
    assert_eq!(repairs, [[1, 2, 4]; MOVES_MAX]);
}

#[test]
fn the_voters_of_a_lost_zone_return_with_it() {
    let (mut cluster, rng) = (Cluster::zoned("abcab", 3), &mut Rng::with_seed(0));
    cluster.add_many(4, &[1, 2, 3], MIB);
    cluster.silence(&[3], DEAD);
    cluster.converge(rng);
    assert!(cluster.letters().iter().all(|it| it.len() == 3 && !it.contains('c')));

    cluster.silence(&[3], Duration::ZERO);
    cluster.converge(rng);
    assert_eq!(cluster.letters(), ["abc"; 5]);
}

#[test]
fn leaders_stay_in_their_zone_while_it_is_well() {
    let (mut cluster, rng) = (Cluster::zoned("abcdd", 3), &mut Rng::with_seed(0));
    let regions = cluster.add_many(8, &[1, 2, 3], MIB);
    cluster.book.must(&Change::SetLeaderZone("d".parse().ok()));
    cluster.converge(rng);
    assert_eq!(cluster.leaders(), [4, 5].into());

    let voter = cluster.book.row(regions[0]).wanted().min().unwrap();
    cluster.lead(regions[0]).0 = voter;
    cluster.report(1).transferred = vec![regions[0]];
    assert_eq!(cluster.orders(), [], "an operator has chosen that one");

    cluster.report(1).transferred.clear();
    [4, 5].into_iter().for_each(|store| cluster.report(store).vitals.is_disk_full = true);
    let is_into_zone = |order: &Order| matches!(order, Order::Transfer { to: StoreId(4 | 5), .. });
    assert!(!cluster.orders().iter().any(is_into_zone));
}
