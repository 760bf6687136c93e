//! Tests that end in `_3c` have the names of TinyKV's.

use super::*;
use crate::directory::tests::damage;

const SECOND: Duration = Duration::from_secs(1);

/// Three regions, each led by another of three stores.
struct Scene {
    census: Census,
    expected: BTreeMap<RegionId, (StoreId, Lead)>,
}

impl Scene {
    fn new() -> Scene {
        let mut scene = Scene { census: Census::default(), expected: BTreeMap::new() };
        for store in 1..=3 {
            let region = RegionId(10 + store);
            scene
                .tell(StoreId(store), Lead { region, term: 5, bytes: 9, keys: 1, pending: vec![] });
        }
        scene
    }

    fn hear(&mut self, from: StoreId, lead: Lead) {
        let notice = Beat { leads: vec![lead], ..Beat::default() }.encode();
        self.census.hear(from, Beat::decode(&notice).unwrap(), SECOND);
        assert_eq!(self.census.regions, self.expected);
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
    assert!(scene.census.regions.values().all(|(_, lead)| lead.pending.is_empty()));
}

#[test]
fn region_change_leader_3c() {
    let mut scene = Scene::new();
    for (old, lead) in scene.leads() {
        scene.tell(next(old), Lead { term: lead.term + 1, ..lead.clone() });
        scene.hear(old, lead.clone());
        assert_eq!(scene.census.leader(lead.region), Some(next(old)));
    }
    assert_eq!(scene.census.leader(RegionId(99)), None);
}

#[test]
fn region_change_approximate_size_3c() {
    let mut scene = Scene::new();
    for (leader, lead) in scene.leads() {
        scene.tell(leader, Lead { bytes: 144 << 20, keys: 1000, ..lead.clone() });
        scene.tell(leader, Lead { bytes: 0, keys: 0, ..lead });
    }
}

#[test]
fn the_last_beat_tells_whether_a_store_is_new_silent_or_full() {
    let beat = |start, is_full| Beat {
        store: StoreReport { start, is_full, ..StoreReport::default() },
        leads: Vec::new(),
    };
    let (mut census, store) = (Census::default(), StoreId(1));
    assert!(!census.has_heard(store, SECOND, Duration::ZERO));

    assert!(census.hear(store, beat(7, false), SECOND));
    assert!(!census.hear(store, beat(7, true), 2 * SECOND));
    assert!(census.is_full(store));
    assert!(census.has_heard(store, 2 * SECOND, 3 * SECOND));
    assert!(!census.has_heard(store, 2 * SECOND, 4 * SECOND));

    assert!(census.hear(store, beat(3, false), 5 * SECOND));
    assert!(!census.is_full(store));
}

#[test]
fn beats_survive_their_encoding_and_damage_is_harmless() {
    let mut leads: Vec<Lead> = Scene::new().leads().into_iter().map(|(_, lead)| lead).collect();
    leads[1].pending = vec![StoreId(2), StoreId(300)];
    let transferred = vec![RegionId(4), RegionId(70_000)];
    let store = StoreReport { start: u64::MAX, memory_max: 1 << 40, is_full: true, transferred };

    for beat in [Beat::default(), Beat { store, leads }] {
        assert!(Beat::is_beat(&beat.encode()));
        assert_eq!(Beat::decode(&beat.encode()).as_ref(), Ok(&beat));
        damage(&beat.encode(), |bytes| Beat::decode(bytes).is_ok());
    }
}
