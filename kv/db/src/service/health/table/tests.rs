//! Tests that end in `_3c` have the names of TinyKV's.

use super::*;
use crate::directory::tests::stores;
use crate::service::health::beat::Vitals;

const SECOND: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(4);

/// Three regions, each led by another of three stores.
struct Scene {
    health: HealthTable,
    expected: BTreeMap<RegionId, (StoreId, Lead)>,
}

impl Scene {
    fn new() -> Scene {
        let mut scene = Scene { health: HealthTable::new(TIMEOUT), expected: BTreeMap::new() };
        for store in 1..=3 {
            let region = RegionId(10 + store);
            scene.tell(StoreId(store), Lead::new(region, 5, 9, 1));
        }
        scene
    }

    fn hear(&mut self, from: StoreId, lead: Lead) {
        let notice = Beat { leads: vec![lead], ..Beat::default() }.encode();
        self.health.hear(from, Beat::decode(&notice).unwrap(), SECOND);
        assert_eq!(self.health.regions, self.expected);
    }

    fn tell(&mut self, from: StoreId, lead: Lead) {
        self.expected.insert(lead.region, (from, lead.clone()));
        self.hear(from, lead);
    }

    fn leads(&self) -> Vec<(StoreId, Lead)> {
        self.expected.values().cloned().collect()
    }
}

fn next(store: StoreId) -> StoreId {
    StoreId(store.0 % 3 + 1)
}

#[test]
fn only_a_leader_of_a_later_term_deposes_another() {
    let scene = Scene::new();
    let (leader, Lead { region, term, .. }) = scene.leads().remove(0);
    assert!(scene.health.is_deposed(next(leader), region, term - 1, SECOND));
    assert!(!scene.health.is_deposed(next(leader), region, term, SECOND));
    assert!(!scene.health.is_deposed(next(leader), region, term + 1, SECOND));
    assert!(!scene.health.is_deposed(leader, region, term - 1, SECOND));
}

#[test]
fn region_add_pending_peer_3c() {
    let mut scene = Scene::new();
    for (leader, lead) in scene.leads() {
        scene.tell(leader, Lead { pending: vec![next(leader)], ..lead.clone() });
        scene.tell(leader, Lead { pending: vec![next(leader), next(next(leader))], ..lead });
    }
}

#[test]
fn region_remove_pending_peer_3c() {
    let mut scene = Scene::new();
    for (leader, lead) in scene.leads() {
        scene.tell(leader, Lead { pending: vec![next(leader)], ..lead.clone() });
        scene.tell(leader, lead);
    }
    assert!(scene.health.regions.values().all(|(_, lead)| lead.pending.is_empty()));
}

#[test]
fn region_change_leader_3c() {
    let mut scene = Scene::new();
    for (old, lead) in scene.leads() {
        scene.tell(next(old), Lead { term: lead.term + 1, ..lead.clone() });
        scene.hear(old, lead.clone());
        assert_eq!(scene.health.leader(lead.region, SECOND), Some(next(old)));
    }
    assert_eq!(scene.health.leader(RegionId(99), SECOND), None);
}

#[test]
fn region_change_approximate_size_3c() {
    let mut scene = Scene::new();
    for (leader, lead) in scene.leads() {
        scene.tell(leader, Lead { bytes: 144 << 20, keys: 1000, ..lead.clone() });
        scene.tell(leader, Lead { bytes: 0, keys: 0, ..lead });
    }
}

fn beat(start: u64, vitals: Vitals) -> Beat {
    Beat { store: StoreReport { start, vitals, ..StoreReport::default() }, ..Beat::default() }
}

#[test]
fn a_start_a_return_and_a_step_of_the_clock_are_news() {
    let mut health = HealthTable::new(TIMEOUT);
    for (second, start, clock_steps, is_news) in [
        (1, 7, 0, true),
        (2, 7, 0, false),
        (3, 7, 1, true),
        (6, 7, 1, false),
        (10, 7, 1, true),
        (11, 3, 1, true),
    ] {
        let beat = beat(start, Vitals { clock_steps, ..Vitals::default() });
        assert_eq!(health.hear(StoreId(1), beat, second * SECOND), is_news, "at {second} s");
    }
}

#[test]
fn a_silent_store_is_no_longer_full() {
    let (mut health, store) = (HealthTable::new(TIMEOUT), StoreId(1));
    let mut full = beat(7, Vitals::default());
    full.store.is_full = true;
    health.hear(store, full, SECOND);

    let seen = |now| (health.is_full(store, now), health.trouble(store, now));
    assert_eq!(seen(2 * SECOND), (true, Some(Trouble::MemoryFull)));
    assert_eq!(seen(3 * SECOND), (false, Some(Trouble::Silent)));
}

#[test]
fn short_breaks_do_not_end_an_outage() {
    let (mut health, store) = (HealthTable::new(TIMEOUT), StoreId(1));
    let mut hear = |second: u32, is_disk_hung| {
        let now = second * SECOND;
        health.hear(store, beat(7, Vitals { is_disk_hung, ..Vitals::default() }), now);
        (health.outage(store, now).map(|it| it.as_secs()), health.is_recovering(store, now))
    };

    assert_eq!(hear(1, false), (None, false));
    assert_eq!(hear(2, true), (Some(0), true));
    assert_eq!(hear(3, false), (None, true));
    assert_eq!(hear(4, true), (Some(2), true));
    (5..8).for_each(|second| assert_eq!(hear(second, false), (None, true)));
    assert_eq!(hear(8, false), (None, false));
    assert_eq!(hear(9, true), (Some(0), true));
}

#[test]
fn a_leader_that_resigns_restarts_or_falls_silent_is_old_news() {
    let (store, region) = (StoreId(1), RegionId(11));
    let resigned = |term| Beat { resigned: vec![(region, term)], ..Beat::default() };
    for (beat, age) in [
        (Some(resigned(4)), None),
        (Some(resigned(5)), Some(SECOND)),
        (Some(beat(1, Vitals::default())), Some(SECOND)),
        (None, Some(2 * SECOND)),
    ] {
        let Scene { mut health, .. } = Scene::new();
        if let Some(beat) = beat {
            health.hear(store, beat, 2 * SECOND);
        }
        assert_eq!(health.age(region, 3 * SECOND), age);
        assert_eq!(health.leader(region, 3 * SECOND), age.is_none().then_some(store));

        let leads = vec![Lead::new(region, 6, 0, 0)];
        health.hear(StoreId(2), Beat { leads, ..Beat::default() }, 3 * SECOND);
        assert_eq!(health.leader(region, 3 * SECOND), Some(StoreId(2)));
    }
}

#[test]
fn a_region_is_down_if_most_voters_are_silent_or_hang() {
    let region = Region::first(&stores(&[1, 2, 3]));
    let full = Vitals { is_disk_full: true, ..Vitals::default() };
    let hung = Vitals { is_disk_hung: true, ..Vitals::default() };
    for (second, is_down) in [(Some(full), false), (Some(hung), true), (None, true)] {
        let Scene { mut health, .. } = Scene::new();
        health.hear(StoreId(1), Beat::default(), TIMEOUT);
        if let Some(vitals) = second {
            health.hear(StoreId(2), beat(0, vitals), TIMEOUT);
        }
        assert_eq!(health.is_down(&region, TIMEOUT), is_down, "{second:?}");
    }
}

#[test]
fn a_store_counts_as_lost_for_one_timeout() {
    let heard = || {
        let mut health = HealthTable::new(TIMEOUT);
        health.hear(StoreId(1), Beat::default(), SECOND);
        health
    };
    let is_lost = |health: &HealthTable| [2, 3, 5, 7].map(|at| health.has_lost_store(at * SECOND));
    assert_eq!(is_lost(&heard()), [false, true, true, false]);

    let mut left = heard();
    left.forget_stores(|_| true, 2 * SECOND);
    assert_eq!(is_lost(&left), [true, true, true, false]);

    let mut restarted = heard();
    let store = StoreReport { start: 1, ..StoreReport::default() };
    restarted.hear(StoreId(1), Beat { store, ..Beat::default() }, 2 * SECOND);
    assert!(restarted.has_lost_store(2 * SECOND));

    let mut returned = heard();
    returned.hear(StoreId(1), Beat::default(), 20 * SECOND);
    assert!(returned.has_lost_store(20 * SECOND));
}

#[test]
fn a_write_that_waits_for_space_shows_a_full_disk() {
    let mut health = HealthTable::new(TIMEOUT);
    let vitals = Vitals { is_disk_full: true, is_disk_hung: true, ..Vitals::default() };
    let store = StoreReport { vitals, ..StoreReport::default() };
    health.hear(StoreId(1), Beat { store, ..Beat::default() }, SECOND);
    assert_eq!(health.trouble(StoreId(1), SECOND), Some(Trouble::DiskFull));
    assert!(!health.responds(StoreId(1), SECOND));
}

#[test]
fn only_a_leader_takes_a_report_back_and_a_store_that_leaves_takes_its_own() {
    let Scene { mut health, .. } = Scene::new();
    let region = Box::new(Region { id: RegionId(11), ..Region::first(&stores(&[1, 2, 3])) });
    let report = |plan| Change::Report { region: region.clone(), plan, last_child: RegionId(0) };

    // Store 1 leads.
    for (from, plan, kept) in [(2, 5, 5), (3, 4, 5), (1, 3, 3), (2, 3, 3)] {
        health.hear(StoreId(from), Beat { reports: vec![report(plan)], ..Beat::default() }, SECOND);
        assert_eq!(health.reports[&region.id].1, report(kept));
    }
    for (store, left) in [(1, 1), (2, 0)] {
        health.forget_stores(|it| it == StoreId(store), SECOND);
        assert_eq!(health.reports.len(), left);
    }
}
