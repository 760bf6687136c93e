//! Makes one backup from the candidates of all [layers](crate::salvage::layers).
//!
//! 1. The newest layer provides the keys of each region that [goes on](Candidates::goes_on) in it, or
//!    that has been repaired since the next layer had it.
//! 2. Its other replicas compete in the next layer, which fills the gaps in the same way.
//! 3. The last layer uses all that it has. Without a repair, that is the only one.
//!
//! Keys from a layer that was given up always get a warning: a repair may have dropped the rest of
//! their transactions.

use std::collections::BTreeSet;

use raft::LogId;
use raftstore::store::repair::has_majority;
use raftstore::{Region, RegionId, StoreId};

use super::gaps::Gaps;
use super::locks::{Homes, is_merging, lost_shares};
use super::{Candidates, KeyRange, Part, Replica, Risk, Salvaged, Warning, is_ahead, joined};
use crate::engine::rows::ledger;
use crate::machine::flatten::{Head, RegionTime};

/// The keys that one replica has won.
struct Pick<'a> {
    layer: &'a Candidates,
    replica: &'a Replica,
    ranges: Vec<KeyRange>,
    loss: Option<Risk>,
}

/// Takes the layers newest first. Needs at least one, and a survivor in each.
pub(in crate::salvage) fn combine(mut layers: Vec<Candidates>) -> Salvaged {
    let mut rest = &mut layers[..];
    while let [layer, older @ ..] = rest {
        layer.adopt_heirs();
        layer.hand_down(older);
        rest = older;
    }

    let mut gaps = Gaps::all();
    let (picks, homes) = pick(&layers, &mut gaps);

    let mut losses: Vec<_> = gaps.rest().map(|range| (range, Risk::Missing)).collect();
    let (mut parts, mut tails, mut transactions) = (Vec::new(), Vec::new(), Vec::new());
    for Pick { layer, replica, ranges, mut loss } in picks {
        let has_tail = loss.is_some() && replica.state.applied > replica.commit;
        let data = layer.settle(replica, &homes, &mut loss, &mut transactions);
        transactions.extend(lost_shares(replica, &layers));

        let time = RegionTime::of(&replica.state, &data);
        for range in ranges {
            losses.extend(loss.map(|loss| (range.clone(), loss)));
            tails.extend(has_tail.then(|| (range.clone(), Risk::Uncommitted)));
            parts.push(Part { range, data: data.clone(), time });
        }
    }
    parts.sort_by(|a, b| a.range.start.cmp(&b.range.start));

    let first = layers.iter().find_map(|layer| layer.kept(RegionId::FIRST));
    let first = first.expect("the last layer keeps its first region");
    let lacks_keys = losses.iter().any(|(_, it)| matches!(it, Risk::Missing | Risk::Outdated));
    let is_only_mixed = layers.len() > 1 && !lacks_keys && is_complete(&layers, first);

    let warnings: Vec<Warning> = joined(losses).chain(joined(tails)).chain(transactions).collect();
    Salvaged { head: Head::of(&first.state, &first.data), parts, warnings, is_only_mixed }
}

/// Gives each key to the first replica that has it, by layer and then by rank.
fn pick<'a>(layers: &'a [Candidates], gaps: &mut Gaps) -> (Vec<Pick<'a>>, Homes<'a>) {
    let (mut picks, mut homes) = (Vec::new(), Homes::new());
    for (at, layer) in layers.iter().enumerate() {
        let kept = layer.newest.keys().filter_map(|id| layer.kept(*id));
        for home in kept.filter(|it| !gaps.overlapping(&it.range()).is_empty()) {
            homes.entry(home.id()).or_insert(home);
        }

        let (newer, next) = (&layers[..at], layers.get(at + 1));
        for (replica, mut loss) in layer.ranked() {
            let is_kept = loss != Some(Risk::Outdated) && layer.kept(replica.id()).is_some();
            let is_used = is_kept || next.is_none_or(|next| next.predates(replica));
            let ranges = if is_used { gaps.fill(&replica.range()) } else { Vec::new() };
            if ranges.is_empty() {
                continue;
            }

            // Only its open merge has brought it here, where the splits of another history overlap it.
            let is_whole_in = |own: &Candidates| {
                own.layer.stores.contains(&replica.store)
                    && own.newest.get(&replica.id()).is_some_and(|it| it.state == replica.state)
                    && own.loss(replica).is_none()
            };
            let is_merged = layer.is_absorbed(replica) || layer.directory.is_gone(replica.id());
            if is_merging(replica) && !is_merged && newer.iter().any(is_whole_in) {
                loss.take_if(|it| *it == Risk::Outdated);
            }

            // A region that no newer layer has continued must reach its row in the newest directory.
            let is_continued = newer.iter().any(|it| it.kept(replica.id()).is_some());
            if !is_continued && is_ahead(&layers[0].directory, &replica.state.region) {
                loss = Some(Risk::Outdated);
            } else if layer.layer.is_given_up {
                loss.get_or_insert(Risk::BeforeRepair);
            }
            picks.push(Pick { layer, replica, ranges, loss });
        }
    }
    (picks, homes)
}

impl Candidates {
    /// Returns the newest replica of a region, unless that competes in an older layer.
    fn kept(&self, id: RegionId) -> Option<&Replica> {
        self.newest.get(&id).filter(|_| !self.handed_down.contains(&id))
    }

    /// Makes all replicas that don't go on in this layer candidates of the next.
    fn hand_down(&mut self, older: &mut [Candidates]) {
        if older.is_empty() {
            return;
        }

        let ranked = self.ranked().into_iter();
        let going_on = ranked.filter(|(replica, loss)| {
            // A newer layer has handed this down for its open merge, and other regions have its keys
            // here. It has taken no writes since its repair, so it mustn't stop short of their copies.
            let is_merged = *loss == Some(Risk::Outdated)
                && !self.layer.stores.contains(&replica.store)
                && is_merging(replica);
            (older[0].predates(replica) && !is_merged) || self.goes_on(replica, *loss, older)
        });
        let going_on: BTreeSet<RegionId> = going_on.map(|(replica, _)| replica.id()).collect();

        // A neighbor whose stores are merely missing from the list doesn't wait for an older layer.
        let is_stuck = |home| {
            let row = self.directory.row(home).filter(|_| !self.newest.contains_key(&home));
            let has_lost_voter =
                |region: &Region| region.voters().any(|it| self.layer.fenced.contains(&it));
            !going_on.contains(&home) && row.is_none_or(|row| has_lost_voter(&row.region))
        };
        let stranded = self.newest.values().filter(|replica| {
            let waits = !older[0].cannot_know(replica) && self.open_merges(replica).any(is_stuck);
            waits || !going_on.contains(&replica.id())
        });
        self.handed_down = stranded.map(Replica::id).collect();

        for (id, replica) in &self.newest {
            // An heir travels inside its parent, since a newer log may contradict both.
            let parent = replica.committed.id;
            if !self.handed_down.contains(id) {
                older.iter_mut().for_each(|layer| layer.give_way_to(replica));
            } else if parent == *id || !self.handed_down.contains(&parent) {
                older[0].keep_newest(replica.clone());
            }
        }

        let next = &mut older[0];
        next.spares.extend_from_slice(&self.spares);
        next.intact.extend(&self.intact);
        for (id, logs) in self.logs.iter().filter(|(id, _)| self.kept(**id).is_none()) {
            next.logs.entry(*id).or_default().extend(logs);
        }
    }

    /// Returns whether a replica's region has been repaired since this layer had it. Then nothing here
    /// is newer, even if the replica lags, or has lost its majority again. Each repair raises the offset.
    fn predates(&self, replica: &Replica) -> bool {
        let own = self.newest.get(&replica.id());
        own.is_some_and(|own| ledger::offset(&own.data) < ledger::offset(&replica.data))
    }

    /// Returns whether a replica's region was created after a later repair. Then nothing here has
    /// absorbed it, or has more of its log.
    fn cannot_know(&self, replica: &Replica) -> bool {
        !self.newest.contains_key(&replica.id()) && self.directory.is_skipped_by(replica.id())
    }

    /// Returns whether a replica is up to date, and doesn't depend on the stores of older layers.
    fn goes_on(&self, replica: &Replica, loss: Option<Risk>, older: &[Candidates]) -> bool {
        let region = &replica.state.region;

        // While voters are missing, a peer that was given up may have more of the same log.
        let mut rivals = older.iter().filter_map(|layer| layer.newest.get(&region.id));
        let is_lagging = rivals.any(|it| {
            region.peer_on(it.store).is_some() && it.state.applied > replica.state.applied
        });
        if loss == Some(Risk::Outdated) || loss.is_some() && is_lagging {
            return false;
        }

        // A store of a newer layer only votes here if it has handed its log down.
        let is_newer = |store| self.intact.contains(&store) && !self.layer.stores.contains(&store);
        let votes = |store| {
            !self.layer.fenced.contains(&store)
                && (!is_newer(store) || self.has_log(store, replica))
        };
        has_majority(&region.conf, |id| region.peer(id).is_some_and(|peer| votes(peer.store)))
            || older[0].cannot_know(replica)
    }

    /// Makes a spare of the replica whose log a newer layer has continued without a repair. Its last
    /// entries may have been replaced, and a merge among them must not hide the neighbor.
    fn give_way_to(&mut self, newer: &Replica) {
        let id = newer.id();
        let is_same_log = |own: &Replica| ledger::offset(&own.data) == ledger::offset(&newer.data);
        if id != RegionId::FIRST
            && self.newest.get(&id).is_some_and(is_same_log)
            && let Some(own) = self.newest.remove(&id)
        {
            self.spares.extend(own.all_heirs());
            self.spares.push(own);
        }
    }
}

/// Returns whether every store that the cluster has, or has given up, is here and undamaged.
fn is_complete(layers: &[Candidates], first: &Replica) -> bool {
    let first = &first.state.region;
    let intact: BTreeSet<StoreId> = layers.iter().flat_map(|it| it.intact.clone()).collect();
    let mut known: BTreeSet<StoreId> = first.peers.iter().map(|peer| peer.store).collect();
    known.extend(layers.iter().flat_map(|it| &it.layer.fenced));

    // A store that only met the survivors after a repair is in their layer, but has an older history.
    let has_stranger = intact.difference(&known).any(|store| !first.has_left(*store));

    // A log may lack its data: the checkpoint before a damaged one lacks the regions split off since.
    let is_replayed = |id, last: &LogId| {
        let mut all = layers.iter().flat_map(|it| it.newest.get(&id).into_iter().chain(&it.spares));
        *last == LogId::ZERO || all.any(|it| it.id() == id && it.state.applied >= *last)
    };
    let has_all_data = layers.iter().enumerate().all(|(at, layer)| {
        let is_gone = |id| layers[..=at].iter().any(|it| it.directory.is_gone(id));
        let mut logs = layer.logs.iter().filter(|(id, _)| !is_gone(**id));
        logs.all(|(id, logs)| logs.values().all(|last| is_replayed(*id, last)))
    });
    intact.is_superset(&known) && !has_stranger && has_all_data
}
