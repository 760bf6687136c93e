//! Tests that end in `_3c` have the names of TinyKV's. Its `TestConcurrentHandleRegion3C` has no
//! counterpart, since a log has one order.

use std::collections::BTreeSet;

use raft::ConfState;
use raftstore::{Peer, Region};

use super::*;

const OUTDATED: Result<Vec<RegionId>, ChangeError> = Err(ChangeError::Outdated);

/// A directory whose regions do at once what it asks of them.
#[derive(Clone)]
pub(crate) struct Book {
    pub(crate) directory: Directory,
    pub(crate) first: Region,
}

pub(crate) fn stores(ids: &[u64]) -> Vec<StoreId> {
    ids.iter().copied().map(StoreId).collect()
}

impl Book {
    /// Returns the directory after the first split.
    pub(crate) fn new(count: u64) -> Book {
        let first = Region::first(&(1..=count).map(StoreId).collect::<Vec<_>>());
        let mut book = Book { directory: Directory::default(), first };
        book.must(&Change::Begin);
        book.must(&Change::SplitFirst);
        book.first.end_key = FIRST_END.to_vec();
        book
    }

    /// Applies a change, and checks that it has changed no other rows than it says.
    pub(crate) fn apply(&mut self, change: &Change) -> Result<Vec<RegionId>, ChangeError> {
        let before = self.directory.clone();
        let outcome = self.directory.apply(change, &self.first);

        match &outcome {
            Ok(changed) => {
                let ids = before.rows.keys().chain(self.directory.rows.keys());
                for id in ids.filter(|id| !changed.contains(id)) {
                    assert_eq!(before.row(*id), self.directory.row(*id));
                }
            }
            Err(_) => assert_eq!(before, self.directory),
        }
        outcome
    }

    pub(crate) fn must(&mut self, change: &Change) -> Vec<RegionId> {
        self.apply(change).unwrap()
    }

    pub(crate) fn row(&self, id: RegionId) -> Row {
        Row::clone(self.directory.row(id).unwrap())
    }

    pub(crate) fn owner(&self, key: &[u8]) -> RegionId {
        self.directory.find(key).unwrap().region.id
    }

    /// Returns the live regions other than the first.
    pub(crate) fn ids(&self) -> Vec<RegionId> {
        self.directory.live().skip(1).map(|row| row.region.id).collect()
    }

    pub(crate) fn reserve(&mut self, at: &[u8], is_by_hand: bool) -> RegionId {
        let parent = self.owner(at);
        let version = self.row(parent).region.epoch.version;
        self.must(&Change::Reserve { parent, version, at: at.to_vec(), is_by_hand })[1]
    }

    /// Reports that a reserved child has been split off.
    pub(crate) fn deliver(&mut self, child: RegionId) {
        let row = self.row(child);
        let mut parent = self.row(row.parent);
        parent.region.end_key = row.region.start_key;
        parent.region.epoch.version += 1;

        let (region, plan) = (Box::new(parent.region), parent.reported_plan);
        self.must(&Change::Report { region, plan, last_child: child });
    }

    pub(crate) fn split(&mut self, at: &[u8]) -> RegionId {
        let child = self.reserve(at, false);
        self.deliver(child);
        child
    }

    /// Reports that the left neighbor has taken over a region.
    pub(crate) fn absorb(&mut self, right: RegionId) {
        let right = self.row(right);
        let mut left = self.directory.left_of(&right).unwrap().region.clone();
        left.epoch.version = left.epoch.version.max(right.region.epoch.version) + 1;
        left.end_key = right.region.end_key;
        self.report(&left).unwrap();
    }

    pub(crate) fn merge(&mut self, right: RegionId) {
        self.absorb(right);
        self.must(&Change::Remove(right));
    }

    fn report(&mut self, region: &Region) -> Result<Vec<RegionId>, ChangeError> {
        let plan = self.directory.row(region.id).map_or(0, |row| row.reported_plan);
        let region = Box::new(region.clone());
        self.apply(&Change::Report { region, plan, last_child: RegionId(0) })
    }

    pub(crate) fn place(&mut self, region: RegionId, on: &[u64], is_by_hand: bool) {
        let plan = self.row(region).plan;
        self.must(&Change::Place { region, plan, stores: stores(on), is_by_hand });
    }

    /// Reports that a region has exactly the peers of its plan.
    pub(crate) fn settle(&mut self, id: RegionId) {
        let Row { mut region, mut peers, plan, .. } = self.row(id);
        peers.retain(|peer| !peer.is_leaving);
        peers.sort_by_key(|peer| peer.id);
        region.conf = ConfState::of_voters(peers.iter().map(|peer| peer.id));
        region.replicas = peers.len() as u64;
        region.peers = peers;
        region.epoch.conf_ver += 1;
        self.must(&Change::Report { region: Box::new(region), plan, last_child: RegionId(0) });
    }

    fn regions(&self) -> Vec<Region> {
        self.ids().into_iter().map(|id| self.row(id).region).collect()
    }

    /// Checks that exactly these regions follow the first, and that each way to find them agrees.
    fn check(&self, regions: &[Region]) {
        let directory = &self.directory;
        assert_eq!(self.regions(), regions);

        let mut start = FIRST_END;
        for region in regions {
            assert_eq!(region.start_key, start);
            assert_eq!(self.owner(start), region.id);
            assert_eq!(self.owner(&[start, b"\0"].concat()), region.id);
            assert_eq!(directory.left_of(&self.row(region.id)).unwrap().region.end_key, start);

            let within = directory.overlapping(start, &region.end_key);
            assert_eq!(within.map(|row| row.region.id).collect::<Vec<_>>(), [region.id]);
            start = &region.end_key;
        }
        assert!(start.is_empty());
        assert_eq!(self.owner(b""), RegionId::FIRST);

        let saved = directory.rows().map(|row| Row::decode(&row.encode()).unwrap());
        let header = Header::decode(&directory.header.encode()).unwrap();
        assert_eq!(Directory::of(header, saved), *directory);
    }
}

/// Returns three regions on three of four stores.
fn three() -> (Book, Vec<Region>) {
    let mut book = Book::new(4);
    book.split(b"h");
    book.split(b"p");
    for (id, on) in book.ids().into_iter().zip([[1, 2, 3], [2, 3, 4], [1, 2, 4]]) {
        book.place(id, &on, false);
        book.settle(id);
    }

    let regions = book.regions();
    book.check(&regions);
    (book, regions)
}

fn later(region: &Region, versions: u64, conf_vers: u64) -> Region {
    let mut region = region.clone();
    region.epoch.version += versions;
    region.epoch.conf_ver += conf_vers;
    region
}

/// Reports a later epoch for each region, and then a stale one, given as steps from the first.
fn advance(newer: (u64, u64), stale: Option<(u64, u64)>) {
    let (mut book, mut regions) = three();
    for at in 0..regions.len() {
        let old = regions[at].clone();
        regions[at] = later(&old, newer.0, newer.1);
        assert_eq!(book.report(&regions[at]), Ok(vec![old.id]));
        book.check(&regions);

        if let Some((versions, conf_vers)) = stale {
            assert_eq!(book.report(&later(&old, versions, conf_vers)), OUTDATED);
            book.check(&regions);
        }
    }
}

fn stores_of(peers: &[Peer]) -> Vec<u64> {
    peers.iter().map(|peer| peer.store.0).collect()
}

#[test]
fn region_not_update_3c() {
    let (mut book, regions) = three();
    for region in &regions {
        assert_eq!(book.report(region), OUTDATED);
        book.check(&regions);
    }
}

#[test]
fn region_update_version_3c() {
    advance((1, 0), None);
}

#[test]
fn region_with_stale_version_3c() {
    advance((1, 0), Some((0, 1)));
}

#[test]
fn region_update_version_and_confver_3c() {
    advance((1, 1), None);
}

#[test]
fn region_with_stale_conf_ver_3c() {
    advance((0, 1), Some((0, 0)));
    advance((0, 2), Some((0, 1)));
}

#[test]
fn region_remove_peers_3c() {
    let (mut book, mut regions) = three();
    for at in 0..regions.len() {
        let Region { id, peers, .. } = regions[at].clone();
        book.place(id, &[2], false);
        assert_eq!(book.row(id).wanted().collect::<Vec<_>>(), stores(&[2]));
        assert_eq!(stores_of(&book.row(id).peers), stores_of(&peers), "they are still members");
        assert!(!book.row(id).is_settled());
        book.check(&regions);

        book.settle(id);
        regions[at] = book.row(id).region;
        assert_eq!(stores_of(&regions[at].peers), [2]);
        assert_eq!(book.row(id).peers, regions[at].peers);
        assert!(book.row(id).is_settled());
        book.check(&regions);
    }
    assert_eq!(book.directory.stores_in_use().collect::<Vec<_>>(), stores(&[2]));
}

/// Unlike in TinyKV, a store that comes back gets a peer with a new id.
#[test]
fn region_add_back_peers_3c() {
    let (mut book, regions) = three();
    let mut used: BTreeSet<_> = regions.iter().flat_map(|it| &it.peers).map(|it| it.id).collect();
    for Region { id, peers, .. } in regions {
        book.place(id, &[2], false);
        book.settle(id);
        book.place(id, &stores_of(&peers), false);
        book.settle(id);

        let region = book.row(id).region;
        assert_eq!(region.peers.len(), 3);
        for old in peers {
            let new = region.peer_on(old.store).unwrap().id;
            assert!(if old.store == StoreId(2) { new == old.id } else { used.insert(new) });
        }
        book.check(&book.regions());
    }
}

#[test]
fn region_counts_3c() {
    let (mut book, regions) = three();
    let counts = |book: &Book| book.directory.peers_on.values().copied().collect::<Vec<_>>();
    assert_eq!(counts(&book), [2, 3, 2, 2]);

    let child = book.reserve(b"x", false);
    assert_eq!(counts(&book), [3, 4, 2, 3]);
    book.deliver(child);
    assert_eq!(counts(&book), [3, 4, 2, 3]);
    book.merge(regions[1].id);
    assert_eq!(counts(&book), [3, 3, 1, 2]);
}

#[test]
fn region_get_regions_3c() {
    let (book, regions) = three();
    let rows = book.directory.rows().skip(1);
    assert_eq!(rows.map(|row| row.region.clone()).collect::<Vec<_>>(), regions);

    let [a, h, p] = [0, 1, 2].map(|at| regions[at].id);
    for (start, end, expected) in [
        ("", "", vec![RegionId::FIRST, a, h, p]),
        ("a", "h", vec![a]),
        ("a", "h\0", vec![a, h]),
        ("h", "", vec![h, p]),
        ("z", "a", vec![p]),
    ] {
        let found = book.directory.overlapping(start.as_bytes(), end.as_bytes());
        assert_eq!(found.map(|row| row.region.id).collect::<Vec<_>>(), expected);
    }
}

#[test]
fn region_get_stores_3c() {
    let (book, regions) = three();
    for (region, on) in regions.iter().zip([[1, 2, 3], [2, 3, 4], [1, 2, 4]]) {
        assert_eq!(book.row(region.id).wanted().collect::<Vec<_>>(), stores(&on));
        assert_eq!(region.voters().collect::<Vec<_>>(), stores(&on));
    }
    assert_eq!(book.directory.stores_in_use().collect::<Vec<_>>(), stores(&[1, 2, 3, 4]));
}

/// Unlike in TinyKV, no key is ever without a region, whichever half reports first.
#[test]
fn heartbeat_split_3c() {
    let mut book = Book::new(3);
    let parent = book.owner(b"foo");
    let whole = book.regions();

    let right = book.reserve(b"m", false);
    let early = later(&book.row(right).region, 0, 1);
    assert_eq!(book.report(&early), OUTDATED);
    book.check(&whole);

    book.deliver(right);
    assert_eq!([b"a", b"m", b"z"].map(|key| book.owner(key)), [parent, right, right]);
    assert_eq!(book.report(&early), Ok(vec![right]));

    let last = book.split(b"q");
    assert_eq!([b"a", b"n", b"z"].map(|key| book.owner(key)), [parent, right, last]);
    let regions = book.regions();
    assert_eq!(book.report(&later(&whole[0], 0, 5)), OUTDATED);
    assert_eq!(book.report(&later(&early, 0, 5)), OUTDATED);
    book.check(&regions);
}

#[test]
fn region_split_and_merge_3c() {
    fn number(key: &[u8], otherwise: u32) -> u32 {
        key.try_into().map_or(otherwise, |key| u16::from_be_bytes(key).into())
    }

    let mut book = Book::new(3);
    let mut starts = vec![(FIRST_END.to_vec(), book.ids()[0])];
    let rounds = [[true; 7], [false; 7]].concat().into_iter();
    for splits in rounds.chain((1..=14).map(|round| round % 3 != 0)) {
        let before = book.regions();
        if splits {
            for Region { start_key, end_key, .. } in &before {
                let middle = number(start_key, 0).midpoint(number(end_key, 1 << 16));
                let at = u16::try_from(middle).unwrap().to_be_bytes();
                starts.push((at.to_vec(), book.split(&at)));
            }
            starts.sort();
        } else {
            before.iter().skip(1).step_by(2).for_each(|right| book.merge(right.id));
            starts = starts.into_iter().step_by(2).collect();
        }

        before.iter().for_each(|stale| assert_eq!(book.report(stale), OUTDATED));
        let regions = book.regions();
        assert!(regions.iter().map(|it| (it.start_key.clone(), it.id)).eq(starts.clone()));
        assert_eq!(book.directory.rows().count(), starts.len() + 1);
        book.check(&regions);
    }
    assert_eq!(starts.len(), 64);
}

#[test]
fn the_first_split_happens_once_and_not_during_a_change_of_members() {
    let first = Region::first(&stores(&[1, 2, 7]));
    let mut book = Book { directory: Directory::default(), first };
    assert_eq!(book.apply(&Change::SplitFirst), OUTDATED);
    assert_eq!(book.must(&Change::Begin), [RegionId::FIRST]);
    assert_eq!(book.must(&Change::Begin), []);
    assert_eq!(book.owner(b"z"), RegionId::FIRST);

    book.first.conf.voters_outgoing = book.first.conf.voters.clone();
    assert_eq!(book.apply(&Change::SplitFirst), OUTDATED);
    book.first.conf.voters_outgoing.clear();
    let child = book.must(&Change::SplitFirst)[1];
    assert_eq!(stores_of(&book.row(child).peers), [1, 2, 7]);
    assert!(book.directory.header.next_id > 7, "a later peer could get the id of a store");

    book.first.end_key = FIRST_END.to_vec();
    assert_eq!(book.apply(&Change::SplitFirst), OUTDATED);
    book.check(&book.regions());
}

#[test]
fn a_reservation_needs_the_current_version_and_a_key_within_the_region() {
    let (mut book, regions) = three();
    let reserve = |parent, version, at: &str| {
        let at = at.as_bytes().to_vec();
        Change::Reserve { parent, version, at, is_by_hand: false }
    };
    let (id, version) = (regions[1].id, regions[1].epoch.version);

    for at in ["", "a", "h", "p", "z"] {
        assert_eq!(book.apply(&reserve(id, version, at)), OUTDATED, "at {at}");
    }
    assert_eq!(book.apply(&reserve(id, version - 1, "k")), OUTDATED);
    assert_eq!(book.apply(&reserve(RegionId(99), version, "k")), OUTDATED);
    assert_eq!(book.apply(&reserve(RegionId::FIRST, 2, "")), OUTDATED);

    let child = book.must(&reserve(id, version, "k"))[1];
    assert_eq!(book.apply(&reserve(id, version, "j")), OUTDATED, "one at a time");
    assert_eq!(book.apply(&reserve(child, version + 1, "m")), OUTDATED);
    book.check(&regions);
}

#[test]
fn a_reservation_is_dropped_only_once_its_epoch_has_passed() {
    let (mut book, regions) = three();
    let parent = &regions[1];
    let child = book.reserve(b"k", false);

    book.place(parent.id, &[1, 2, 3], false);
    let (region, plan) = (Box::new(parent.clone()), book.row(parent.id).plan);
    book.must(&Change::Report { region, plan, last_child: RegionId(0) });
    assert_eq!(book.row(child).standing, Standing::Reserved(parent.epoch));

    assert_eq!(book.report(&later(parent, 0, 1)), Ok(vec![parent.id, child]));
    assert!(book.directory.is_gone(child));
    assert!(book.reserve(b"k", false) > child);
}

#[test]
fn a_merged_row_stays_until_it_is_removed_and_never_returns() {
    let (mut book, regions) = three();
    let right = &regions[1];
    assert_eq!(book.apply(&Change::Remove(right.id)), OUTDATED);

    let unborn = book.reserve(b"k", false);
    book.absorb(right.id);
    assert_eq!(book.row(right.id).standing, Standing::Merged);
    assert!(book.directory.is_gone(unborn));
    assert_eq!(book.owner(b"k"), regions[0].id);
    assert_eq!(book.report(&later(right, 9, 9)), OUTDATED);

    book.must(&Change::Remove(right.id));
    assert_eq!(book.report(&later(right, 9, 9)), OUTDATED);
    assert!(book.directory.is_gone(right.id));
    book.check(&book.regions());
}

#[test]
fn a_peer_stays_until_the_region_reports_the_latest_plan_without_it() {
    let (mut book, regions) = three();
    let id = regions[0].id;
    book.place(id, &[1, 2], false);
    let mut without = book.clone();
    without.settle(id);
    let Row { region, plan, .. } = without.row(id);
    let report = Change::Report { region: Box::new(region), plan, last_child: RegionId(0) };

    book.place(id, &[1, 2, 3], false);
    let mut leaving_again = book.clone();
    book.must(&report);
    assert_eq!(book.row(id).peers, regions[0].peers);
    assert!(!book.row(id).is_settled());

    // The region may have followed the second plan since its report, and taken the peer back.
    leaving_again.place(id, &[1, 2], false);
    let peers = leaving_again.row(id).peers;
    leaving_again.must(&report);
    assert_eq!(leaving_again.row(id).peers, peers);
}

#[test]
fn a_plan_needs_its_predecessor_and_stores_that_stay() {
    let (mut book, regions) = three();
    let (region, plan) = (regions[0].id, 1);
    let place =
        |plan, on: &[u64]| Change::Place { region, plan, stores: stores(on), is_by_hand: false };
    book.first.peers[2..].iter_mut().for_each(|peer| peer.is_leaving = true);

    assert_eq!(book.apply(&place(plan - 1, &[1])), OUTDATED);
    assert_eq!(book.apply(&place(plan, &[])), Err(ChangeError::NoStores));
    assert_eq!(book.apply(&place(plan, &[1, 9])), Err(ChangeError::NoStore(StoreId(9))));
    assert_eq!(book.apply(&place(plan, &[1, 4])), Err(ChangeError::NoStore(StoreId(4))));

    book.must(&place(plan, &[1, 1, 3]));
    assert_eq!(book.row(region).wanted().collect::<Vec<_>>(), stores(&[1, 3]));
}

/// Checks that no part of an encoding is accepted, and that no change to it causes a panic.
pub(crate) fn damage(bytes: &[u8], decodes: impl Fn(&[u8]) -> bool) {
    assert!(decodes(bytes));
    assert!(!decodes(&[bytes, &[0]].concat()));
    (0..bytes.len()).for_each(|len| assert!(!decodes(&bytes[..len]), "{len} of {bytes:?}"));

    for at in 0..bytes.len() {
        for wrong in [&[0][..], &[1], &[2], &[9], &[0x7f], &[0x80], &[0xff; 9], &[0xff; 11]] {
            decodes(&[&bytes[..at], wrong, &bytes[at + 1..]].concat());
            decodes(&[&bytes[..at], wrong, &[1], &bytes[at + 1..]].concat());
        }
    }
}

#[test]
fn rows_survive_their_encoding_and_damage_is_harmless() {
    let (mut book, regions) = three();
    book.absorb(regions[1].id);
    book.reserve(b"x", true);
    book.place(regions[0].id, &[1, 4], true);

    for row in book.directory.rows() {
        assert_eq!(Row::decode(&row.encode()).as_ref(), Ok(&**row));
        damage(&row.encode(), |bytes| Row::decode(bytes).is_ok());
    }
    let header = Header { next_id: 300, region_bytes: u64::MAX, is_auto: false };
    assert_eq!(Header::decode(&header.encode()), Ok(header));
    damage(&header.encode(), |bytes| Header::decode(bytes).is_ok());
}
