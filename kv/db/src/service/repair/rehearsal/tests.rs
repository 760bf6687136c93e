//! Repairs every [census](super::censuses), and looks for harm. Stores 3 to 5 are lost.
//!
//! The verdicts and the directory are real. What the stores do with them is a model without tails.

use std::sync::Arc;

use raft::{ConfState, NodeId};
use raftstore::StoreId;
use raftstore::store::repair::{Report, has_majority};

use super::censuses::Event::{Absorb, Move, Toggle};
use super::censuses::{Event, History, State, Survivor};
use super::*;
use crate::directory::Row;
use crate::service::repair::damage::{Damage, Fate};

const KEYS: [&[u8]; 4] = [b"a", b"g", b"n", b"x"];
const TOGGLES: [Event; 3] = [Toggle("f"), Toggle("m"), Toggle("t")];

/// A region on both survivors keeps its majority.
const BOTH: &[u64] = &[1, 2, 3];
const ONE: &[u64] = &[1, 3, 4];

#[derive(Clone)]
struct Cluster<'a> {
    history: &'a History,
    survivors: [Survivor; 2],
    /// The latest one. The survivors catch up with it once the first region runs.
    directory: Directory,
    first: State,
    /// The survivors only report what they have opened.
    hides_unopened: bool,
}

fn survives(store: StoreId) -> bool {
    store.0 <= 2
}

impl Cluster<'_> {
    fn copies(&self) -> impl Iterator<Item = &State> {
        self.survivors.iter().flat_map(|it| it.copies.values())
    }

    fn latest(&self, id: RegionId) -> Option<&State> {
        self.survivors.iter().filter_map(|it| it.copies.get(&id)).max_by_key(|it| it.index)
    }

    fn is_first_running(&self) -> bool {
        self.first.region.voters().all(survives)
    }

    /// Returns the peer that a survivor has opened for a region.
    fn opened(&self, survivor: &Survivor, id: RegionId) -> Option<(NodeId, &Row)> {
        let own = &self.history.directories[survivor.directory];
        let row = if self.is_first_running() { &self.directory } else { own }.row(id)?;
        Some((row.peers.iter().find(|it| it.store == survivor.store)?.id, row))
    }

    fn leader(&self, id: RegionId) -> Option<&State> {
        let opened = || self.survivors.iter().filter_map(|it| self.opened(it, id));
        let votes = |peer| opened().any(|it| it.0 == peer);
        self.latest(id).filter(|it| has_majority(&it.region.conf, votes))
    }

    fn inventory(&self, survivor: &Survivor) -> Vec<Replica> {
        let store = survivor.store;
        let replica = |state: &State, is_open| {
            let (region, commit) = (Arc::clone(&state.region), state.index);
            let peer = region.peer_on(store).expect("a member").id;
            let is_leader = self.leader(region.id).is_some_and(|it| it.index == commit);
            let report =
                Report { store, peer, term: 1, commit, applied: commit, is_leader, region };
            let State { is_retired, last_child, heir, .. } = *state;
            let homes = heir.into_iter().collect();
            Replica { report, is_open, is_retired, homes, tail: None, last_child }
        };

        let mut replicas = vec![replica(&self.first, true)];
        for id in self.history.logs.keys() {
            let opened = self.opened(survivor, *id);
            if let Some(copy) = survivor.copies.get(id) {
                replicas.push(replica(copy, opened.is_some()));
            } else if let Some((_, row)) = opened {
                let ((epoch, conf), peers) = (Default::default(), row.peers.clone());
                let empty = State::new(Region { epoch, conf, peers, ..row.region.clone() });
                replicas.push(replica(&State { index: 0, ..empty }, true));
            }
        }
        replicas.retain(|it| it.is_open || !self.hides_unopened);
        replicas
    }

    /// Returns the affected regions, and whether each can be forced now.
    fn survey(&self) -> Vec<(RegionId, Fate, bool)> {
        let lost = (3..=5).map(StoreId).collect();
        let replicas = self.survivors.iter().flat_map(|it| self.inventory(it));
        let damage = Damage::new(&self.directory, &lost, replicas);
        let fates = damage.fates().into_iter();
        fates.filter_map(|(it, fate)| Some((it.id, fate?, damage.force(it.id).is_some()))).collect()
    }

    fn forced(&self, state: &State) -> State {
        let mut region = Region::clone(&state.region);
        if let Some(row) = self.directory.row(region.id).filter(|row| !row.peers.is_empty()) {
            region.peers.clone_from(&row.peers);
            region.epoch.conf_ver = region.epoch.conf_ver.max(row.region.epoch.conf_ver) + 1;
        }
        region.peers.retain(|it| survives(it.store));
        region.conf = ConfState::of_voters(region.peers.iter().map(|it| it.id));
        State { region: Arc::new(region), ..state.clone() }
    }

    /// Sends a snapshot to each member.
    fn spread(&mut self, state: &State) {
        for at in 0..self.survivors.len() {
            let opened = self.opened(&self.survivors[at], state.region.id);
            if opened.is_some_and(|(peer, _)| state.region.peer(peer).is_some()) {
                self.survivors[at].copies.insert(state.region.id, state.clone());
            }
        }
    }

    fn drop_unnamed(&mut self) {
        for Survivor { store, copies, .. } in &mut self.survivors {
            copies.retain(|id, copy| {
                let own = copy.region.peer_on(*store).expect("a member").id;
                self.directory.row(*id).is_some_and(|row| row.peers.iter().any(|it| it.id == own))
            });
        }
    }

    fn change(&mut self, change: &Change) -> bool {
        let has_changed = self.directory.apply(change, &self.first.region).is_ok();
        self.drop_unnamed();
        has_changed
    }

    /// Does the chores of a region's leader, and returns whether the directory has changed.
    fn lead(&mut self, id: RegionId) -> bool {
        let Some(mut state) = self.leader(id).cloned() else { return false };
        state.heir.take_if(|it| self.directory.is_gone(*it));
        if let Some(heir) = state.heir.and_then(|it| self.leader(it)) {
            (state.heir, state.is_retired) = (None, heir.absorbed.contains(&id));
        }
        self.spread(&state);

        let region = Box::new(Region::clone(&state.region));
        let last_child = state.last_child.unwrap_or(RegionId(0));
        let report = Change::Report { region, plan: 0, last_child };
        let chore = if state.is_retired { Change::Remove(id) } else { report };
        self.is_first_running() && self.change(&chore)
    }

    fn newest(&self, key: &[u8]) -> Option<(u64, u64)> {
        let copies = self.copies().filter(|it| it.region.contains(key));
        copies.map(|it| (it.region.epoch.version, it.index)).max()
    }

    fn servers(&self, key: &[u8]) -> impl Iterator<Item = &State> {
        let leaders = self.history.logs.keys().filter_map(|id| self.leader(*id));
        leaders.filter(|it| !it.is_retired && it.heir.is_none() && it.region.contains(key))
    }

    /// Returns which of the keys are served in the end, or `None` if the whole repair is refused.
    /// The leaders report in the given order.
    fn repair(mut self, order: &[RegionId]) -> Result<Option<[bool; 4]>, &'static str> {
        let before = KEYS.map(|key| self.newest(key));
        if self.survey()[0].1.is_refusal() {
            return Ok(None);
        }
        self.first = self.forced(&self.first);
        self.directory.skip(1);
        self.drop_unnamed();

        let (mut fates, mut is_busy) = (Vec::new(), true);
        while std::mem::take(&mut is_busy) {
            fates = self.survey();
            for &(id, fate, is_due) in &fates {
                if matches!(fate, Fate::Continues(_)) && is_due {
                    let copy = self.latest(id).filter(|it| !it.is_retired);
                    self.spread(&self.forced(copy.ok_or("it continues a region without keys")?));
                    is_busy = true;
                }
                is_busy |= fate == Fate::Merged && self.change(&Change::Remove(id));
            }
            for id in order {
                check(
                    KEYS.iter().all(|key| self.servers(key).count() < 2),
                    "a key has two owners",
                )?;
                is_busy |= self.lead(*id);
            }
        }

        check(KEYS.map(|key| self.newest(key)) == before, "the newest copy is deleted")?;
        self.judge(&fates).map(Some)
    }

    fn judge(&self, fates: &[(RegionId, Fate, bool)]) -> Result<[bool; 4], &'static str> {
        let is_over = |fate: Fate| fate.is_refusal() || matches!(fate, Fate::Depends(_));
        check(fates.iter().all(|it| is_over(it.1)), "it never ends")?;

        let mut served = [false; 4];
        for (key, is_served) in KEYS.into_iter().zip(&mut served) {
            let rows = Vec::from_iter(self.directory.live().filter(|it| it.region.contains(key)));
            let [row] = rows[..] else { return Err("the rows overlap or leave a gap") };

            let Some(server) = self.servers(key).find(|it| it.region.id == row.region.id) else {
                check(fates.iter().any(|it| it.0 == row.region.id), "a key is down in silence")?;
                continue;
            };
            let version = server.region.epoch.version;
            check(self.newest(key) == Some((version, server.index)), "an older copy serves")?;
            check(version == row.region.epoch.version, "a region differs from its row")?;
            *is_served = true;
        }
        Ok(served)
    }
}

fn check(holds: bool, harm: &'static str) -> Result<(), &'static str> {
    holds.then_some(()).ok_or(harm)
}

/// Repairs each census of a history, and counts the full repairs, the partial ones and the refusals.
/// If store 1 `is_alone`, store 2 only mirrors its directory.
fn repair_all(known: &[Event], later: &[Event], is_alone: bool, tally: &mut [u64; 3]) {
    let history = &History::new(known, later);
    let [ones, twos] = [1, 2].map(|id| history.survivors(StoreId(id)));
    let pairs = ones.iter().flat_map(|one| twos.iter().map(move |two| [one, two]));
    let mut order = Vec::from_iter(history.logs.keys().copied());

    for pair in pairs.filter(|[one, two]| !is_alone || one.directory == two.directory) {
        let directory = history.directories[pair[0].directory.max(pair[1].directory)].clone();
        let first = State::new(history.book.first.clone());
        let mut cluster = Cluster {
            history,
            survivors: pair.map(Clone::clone),
            directory,
            first,
            hides_unopened: is_alone,
        };

        // The lost stores have committed nothing alone where the survivors are a majority.
        let is_possible = |(id, log): (&RegionId, &Vec<State>)| {
            let Some(State { region, index, .. }) = cluster.latest(*id) else { return true };
            2 * region.voters().filter(|it| survives(*it)).count() <= region.voters().count()
                || *index == log[log.len() - 1].index
        };
        if !history.logs.iter().all(is_possible) {
            continue;
        }

        order.iter().for_each(|id| _ = cluster.lead(*id));
        order.reverse();
        match cluster.repair(&order) {
            Ok(Some([true, true, true, true])) => tally[0] += 1,
            Ok(Some(_)) => tally[1] += 1,
            Ok(None) => tally[2] += 1,
            Err(harm) => panic!("{harm}: {known:?}, {later:?}, {pair:#?}"),
        }
    }
}

/// Returns all sequences of up to `depth` events.
fn stories(events: &[Event], depth: usize) -> Vec<Vec<Event>> {
    let shorter = if depth == 0 { Vec::new() } else { stories(events, depth - 1) };
    let longer =
        shorter.iter().flat_map(|story| events.iter().map(|it| [story, &[*it][..]].concat()));
    longer.chain([Vec::new()]).collect()
}

/// Only store 1 has replicas, and the cluster starts with any of the bounds.
fn with_one_survivor(depth: usize) -> [u64; 3] {
    let mut tally = [0; 3];
    for bounds in 0..8 {
        let splits = (0..3).filter(|bit| bounds >> bit & 1 == 1).map(|bit| TOGGLES[bit]);
        let known = Vec::from_iter([Move("a", ONE)].into_iter().chain(splits));
        stories(&TOGGLES, depth).iter().for_each(|it| repair_all(&known, it, true, &mut tally));
    }
    tally
}

/// The cluster starts with two regions, each on both survivors, on one, or on none.
fn with_moves(depth: usize) -> [u64; 3] {
    let moves =
        |key| [BOTH, ONE, &[2, 3, 4], &[3, 4, 5]].into_iter().map(move |stores| Move(key, stores));
    let events = Vec::from_iter(moves("a").chain(moves("x")).chain(TOGGLES));

    let mut tally = [0; 3];
    for (left, right) in moves("a").flat_map(|left| moves("x").map(move |right| (left, right))) {
        let known = [Toggle("m"), left, right];
        stories(&events, depth).iter().for_each(|it| repair_all(&known, it, false, &mut tally));
    }
    tally
}

/// The counts keep a rule from passing by refusing more.
#[test]
fn no_repair_does_harm() {
    let mut tally = with_one_survivor(2);
    for (left, right, later) in [
        (BOTH, BOTH, [Toggle("f"), Move("a", ONE)]),
        (ONE, ONE, [Move("x", BOTH), Toggle("m")]),
        (ONE, BOTH, [Absorb("m"), Toggle("m")]),
    ] {
        repair_all(&[Toggle("m"), Move("a", left), Move("x", right)], &later, false, &mut tally);
    }
    assert_eq!(tally, [1817, 2229, 792]);
}

#[test]
#[ignore = "long"]
fn no_repair_does_harm_after_more_changes() {
    assert_eq!(with_one_survivor(4), [55_734, 119_059, 89_084]);
    assert_eq!(with_moves(2), [106_082, 97_963, 33_071]);
}
