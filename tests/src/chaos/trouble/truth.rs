//! The real state of the stores and regions. It comes from the injected faults and from the
//! replicas themselves, never from a directory, a beat or the planner.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raft::{ConfState, Index, NodeId, RoleKind};
use raftstore::store::RegionStatus;
use raftstore::{Region, RegionId, StoreId};

use super::GRACE;
use crate::cluster::{ClusterBackend as _, SimCluster};
use crate::time::{Time, ms};

/// The longest time between two beats of a store.
const BEAT: Time = ms(150);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ailment {
    Dead,
    Frozen,
    /// From all other stores.
    CutOff,
    DiskFull,
    DiskHung,
    /// Its syncs are slow, or it freezes now and then.
    Slow,
}

#[derive(Debug, Default)]
pub(super) struct Truth {
    pub(super) now: Time,
    pub(super) injected: BTreeMap<StoreId, Ailment>,
    /// The directions in which single links are cut.
    pub(super) cuts: BTreeSet<(StoreId, StoreId)>,
    /// No request is owed an answer before this, while the stores find out about a half-broken one.
    pub(super) excused_until: Time,
    /// How often each store has fallen ill.
    illnesses: BTreeMap<StoreId, u32>,
    /// The ailments that have taken effect. A disk only hangs once it is written to.
    ailments: BTreeMap<StoreId, Ailment>,
    /// When each store has last fallen ill or recovered.
    changed_at: BTreeMap<StoreId, Time>,
    /// In the order of their keys, each as its most advanced replica has ever had it.
    pub(super) regions: Vec<Arc<Region>>,
    /// What they have replaced within the last [`GRACE`], and when.
    superseded: Vec<(Time, Arc<Region>)>,
    applied: BTreeMap<RegionId, Index>,
    /// The members of each region, as its replicas on healthy stores know them.
    views: BTreeMap<RegionId, Vec<Arc<Region>>>,
    /// Those that a majority can reach.
    leaders: BTreeMap<RegionId, StoreId>,
    /// When each region last lacked a healthy majority, or held a lock whose home did.
    blocked_at: BTreeMap<RegionId, Time>,
    /// How many replicas each store has. A split or a move begins with an empty one.
    replicas: BTreeMap<StoreId, usize>,
    /// What each store has used within the last [`BEAT`], and when.
    memory: Vec<(Time, StoreId, u64)>,
    /// The replicas that need entries which their leader has compacted.
    awaiting_snapshot: BTreeSet<(StoreId, RegionId)>,
    /// Of any store, region, replica or leader.
    pub(super) last_change: (Time, String),
    has_had_fault: bool,
}

impl Truth {
    pub(super) fn look(&mut self, sim: &SimCluster) {
        self.now = sim.now();
        self.has_had_fault |= !self.injected.is_empty();
        self.superseded.retain(|(at, _)| self.now < at + GRACE);
        self.memory.retain(|(at, ..)| self.now <= at + BEAT);
        self.look_at_stores(sim);
        self.look_at_regions(sim);
        self.look_at_logs(sim);

        let is_down =
            |id: &RegionId| self.region(*id).is_some_and(|region| !self.is_healthy_region(region));
        let is_blocked = |id: &RegionId| {
            let machine = self.leader(*id).and_then(|store| sim.world().machine(store));
            is_down(id) || machine.is_some_and(|it| it.reader().lock_homes(*id).iter().any(is_down))
        };
        let blocked: Vec<RegionId> =
            self.regions.iter().map(|it| it.id).filter(is_blocked).collect();
        self.blocked_at.extend(blocked.into_iter().map(|id| (id, self.now)));
    }

    fn look_at_stores(&mut self, sim: &SimCluster) {
        for store in sim.world().stores_ever() {
            self.memory.extend(sim.memory_used(store).map(|used| (self.now, store, used)));

            let ailment = match (&sim.world().host(store).process, self.injected.get(&store)) {
                (None, _) => Some(Ailment::Dead),
                (Some(process), Some(Ailment::DiskHung)) if process.is_idle() => None,
                (Some(process), Some(Ailment::DiskFull))
                    if !process.store.disk_status().is_full =>
                {
                    None
                }
                (Some(_), injected) => injected.copied(),
            };
            if ailment != self.ailment(store) {
                *self.illnesses.entry(store).or_default() += u32::from(ailment.is_some());
                self.ailments.remove(&store);
                self.ailments.extend(ailment.map(|ailment| (store, ailment)));
                self.changed_at.insert(store, self.now);
                self.last_change = (self.now, format!("{store:?} is {ailment:?}"));
                self.has_had_fault = true;
            }
        }
    }

    fn look_at_regions(&mut self, sim: &SimCluster) {
        let processes = sim
            .stores()
            .into_iter()
            .filter_map(|store| Some((store, sim.world().host(store).process.as_ref()?)));
        let mut leaders = BTreeMap::new();
        self.views.clear();
        for (store, process) in processes {
            let replicas = process.store.regions().count();
            if self.replicas.insert(store, replicas) != Some(replicas) {
                self.last_change = (self.now, format!("{store:?} has {replicas} replicas"));
            }

            // An empty replica only shows a reservation.
            for status in process.store.statuses().filter(|status| status.applied > 0) {
                self.learn(&status);
                if self.is_healthy(store) {
                    let views = self.views.entry(status.region.id).or_default();
                    views.push(Arc::clone(&status.region));
                }
                if status.role == RoleKind::Leader && self.is_connected(store) {
                    let newest = leaders.entry(status.region.id).or_insert((status.term, store));
                    *newest = (status.term, store).max(*newest);
                }
            }
        }

        let is_reachable = |region: &&Arc<Region>| has_majority(region, |id| self.is_connected(id));
        let leader = |region: &Arc<Region>| Some((region.id, leaders.get(&region.id)?.1));
        let leaders = self.regions.iter().filter(is_reachable).filter_map(leader).collect();
        if leaders != self.leaders {
            self.last_change = (self.now, format!("from {:?} to {leaders:?}", self.leaders));
            self.leaders = leaders;
        }
    }

    fn look_at_logs(&mut self, sim: &SimCluster) {
        let before = std::mem::take(&mut self.awaiting_snapshot);
        for (&region, &leader) in &self.leaders {
            let Some(leader) = sim.status(leader, region) else { continue };
            for store in leader.region.peers.iter().map(|peer| peer.store) {
                if sim.status(store, region).is_some_and(|it| it.last < leader.compacted) {
                    self.awaiting_snapshot.insert((store, region));
                }
            }
        }

        // The reports and the planner need time to notice that a snapshot has arrived. If all stores
        // are healthy, it has to arrive, so the cluster isn't at rest before that either.
        let has_arrived =
            before.difference(&self.awaiting_snapshot).any(|(store, _)| self.is_healthy(*store));
        if has_arrived || (!self.awaiting_snapshot.is_empty() && self.is_whole()) {
            self.last_change = (self.now, "a replica needs a snapshot".to_owned());
        }
    }

    /// Replaces the regions that a replica supersedes, unless it is itself outdated.
    fn learn(&mut self, RegionStatus { region: new, applied, .. }: &RegionStatus) {
        let known = self.applied.entry(new.id).or_default();
        if *applied <= *known {
            return;
        }
        *known = *applied;

        let reaches = |a: &Region, b: &Region| a.end_key.is_empty() || a.end_key > b.start_key;
        let overlaps = |old: &Region| reaches(old, new) && reaches(new, old);
        let is_newer = |old: &Region| overlaps(old) && old.epoch.version > new.epoch.version;
        if self.regions.iter().any(|old| old == new || is_newer(old)) {
            return;
        }

        let superseded = self.regions.extract_if(.., |old| overlaps(old));
        self.superseded.extend(superseded.map(|old| (self.now, old)));
        self.regions.push(Arc::clone(new));
        self.regions.sort_by(|a, b| a.start_key.cmp(&b.start_key));
        self.last_change = (self.now, format!("{new:?}"));
    }

    pub(super) fn excuse_for(&mut self, time: Time) {
        (self.excused_until, self.has_had_fault) = (self.now + time, true);
    }

    /// Returns whether the others may distrust a store for longer than a moment.
    pub(super) fn has_relapsed(&self, store: StoreId) -> bool {
        self.illnesses.get(&store).is_some_and(|count| *count > 1)
    }

    /// Returns how much longer than after a single illness the others may distrust a store.
    pub(super) fn distrust_max(&self, store: StoreId) -> Time {
        // A cut link or a slow store can look like an illness, both when it begins and when it ends.
        let apparent = if self.excused_until > 0 { 2 } else { 0 };
        let illnesses = self.illnesses.get(&store).copied().unwrap_or(0) + apparent;

        // The manual's rule: a timeout, four times as long after each relapse, and at most 200.
        let timeouts = 4_u64.saturating_pow(illnesses.saturating_sub(1)).min(200);
        (timeouts - 1) * GRACE
    }

    /// Returns whether all stores are healthy, and none is leaving.
    pub(super) fn is_whole(&self) -> bool {
        self.injected.is_empty() && self.leaving_stores().next().is_none()
    }

    /// Returns true until the first fault.
    pub(super) fn is_calm(&self) -> bool {
        !self.has_had_fault
    }

    pub(super) fn ailment(&self, store: StoreId) -> Option<Ailment> {
        self.ailments.get(&store).copied()
    }

    pub(super) fn changed_at(&self, store: StoreId) -> Option<Time> {
        self.changed_at.get(&store).copied()
    }

    /// Returns the amounts of memory that a store's last beat may have seen. A late snapshot can
    /// change that by any amount, even in a cluster at rest.
    pub(super) fn recent_memory(&self, store: StoreId) -> impl Iterator<Item = u64> {
        self.memory.iter().filter(move |(_, id, _)| *id == store).map(|(.., used)| *used)
    }

    /// A healthy store can still lag, since a leader waits longer after each failed snapshot.
    pub(super) fn awaits_snapshot(&self, store: StoreId, region: RegionId) -> bool {
        self.awaiting_snapshot.contains(&(store, region))
    }

    pub(super) fn is_healthy(&self, store: StoreId) -> bool {
        self.ailment(store).is_none()
    }

    /// Returns whether a store runs, and can talk to others.
    pub(super) fn is_connected(&self, store: StoreId) -> bool {
        matches!(
            self.ailment(store),
            None | Some(Ailment::DiskFull | Ailment::DiskHung | Ailment::Slow)
        )
    }

    pub(super) fn first(&self) -> &Region {
        self.regions.first().expect("a cluster has a region")
    }

    /// Returns the members of the cluster that aren't leaving, and have no trouble.
    pub(super) fn healthy_stores(&self) -> impl Iterator<Item = StoreId> {
        let staying = self.first().peers.iter().filter(|peer| !peer.is_leaving);
        staying
            .map(|peer| peer.store)
            .filter(|id| self.is_healthy(*id) && !self.injected.contains_key(id))
    }

    pub(super) fn leaving_stores(&self) -> impl Iterator<Item = StoreId> {
        self.first().peers.iter().filter(|peer| peer.is_leaving).map(|peer| peer.store)
    }

    pub(super) fn region(&self, id: RegionId) -> Option<&Arc<Region>> {
        self.regions.iter().find(|region| region.id == id)
    }

    /// Returns the regions as they were within the last [`GRACE`]. A directory may still have these.
    pub(super) fn superseded(&self) -> impl Iterator<Item = &Region> {
        self.superseded.iter().map(|(_, region)| &**region)
    }

    /// Returns whether the region of a key is known, or without one, those of all keys. A store may
    /// have stopped in the middle of a split, before its replica of the right half had any data.
    pub(super) fn covers(&self, key: Option<&[u8]>) -> bool {
        let is_known = |key: &[u8]| self.regions.iter().any(|region| region.contains(key));
        key.map_or_else(|| self.regions.iter().all(|region| is_known(&region.end_key)), is_known)
    }

    pub(super) fn leader(&self, region: RegionId) -> Option<StoreId> {
        self.leaders.get(&region).copied()
    }

    pub(super) fn blocked_at(&self, region: RegionId) -> Option<Time> {
        self.blocked_at.get(&region).copied()
    }

    pub(super) fn are_linked(&self, one: StoreId, other: StoreId) -> bool {
        !self.cuts.contains(&(one, other)) && !self.cuts.contains(&(other, one))
    }

    /// Returns whether a majority of a region's voters has no trouble. While links are cut, they must
    /// also have a leader that reaches them. [`super::elections`] limits how long that may take.
    pub(super) fn is_healthy_region(&self, region: &Region) -> bool {
        let follows = |store| self.leader(region.id).is_some_and(|it| self.are_linked(it, store));
        let counts = |store| self.is_healthy(store) && (self.cuts.is_empty() || follows(store));

        // If only sick stores know that a change of members is committed, the others still need
        // the votes of the old members.
        let can_win = |view: &Arc<Region>| has_majority(view, |store| self.is_healthy(store));
        has_majority(region, counts)
            && self.views.get(&region.id).is_none_or(|views| views.iter().any(can_win))
    }
}

pub(super) fn has_majority(region: &Region, counts: impl Fn(StoreId) -> bool) -> bool {
    let ConfState { voters, voters_outgoing, .. } = &region.conf;
    let counts = |id: &&NodeId| region.peer(**id).is_some_and(|peer| counts(peer.store));
    [voters, voters_outgoing]
        .into_iter()
        .all(|half| half.is_empty() || 2 * half.iter().filter(counts).count() > half.len())
}
