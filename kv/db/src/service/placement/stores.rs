//! One picture of each store: its health, its load and its room. The [planner](super::planner)
//! decides by it, splits and merges ask it whether they fit, and operators see it.
//!
//! Moves under way count as done. A store has room until 7/8 of its memory is taken, which leaves
//! the rest for writes, and for what the beats don't show yet. Above 9/10, it sheds regions.
//!
//! A store sheds regions even if that crowds a zone. A store in trouble gets no regions, except
//! that a slow one takes a replica that has no other place.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use raftstore::{Region, RegionId, StoreId};

use crate::directory::{Directory, Row, Standing};
use crate::service::health::beat::Lead;
use crate::service::health::table::{HealthTable, Trouble};

/// The memory that a replica takes besides its data.
pub const REGION_BYTES: u64 = 16 << 10;

/// The memory that a row of the directory takes on every store, rounded up.
const ROW_BYTES: u64 = 1 << 10;

/// Splitting a region of this size adds little to it.
const LARGE_BYTES: u64 = 64 * REGION_BYTES;

/// A region that arrives takes its size on disk as a snapshot, and in two checkpoints.
const DISK_COPIES: u64 = 3;

/// A store receives two regions at a time, or up to [`SMALL_MOVES_MAX`] while they add up to less
/// than [`SMALL_MOVES_BYTES`].
pub(super) const MOVES_MAX: usize = 2;
pub(super) const SMALL_MOVES_MAX: usize = 32;
const SMALL_MOVES_BYTES: u64 = 1 << 20;

/// What a move, a split or a removal is waiting for.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Shortage {
    /// Regions of this size fit into the memory of none of these stores.
    Memory { bytes: u64, on: Vec<StoreId> },
    /// The same for their disks.
    Disk { bytes: u64, on: Vec<StoreId> },
    /// Only these stores could take a region, and each has some [`Trouble`].
    Health { on: Vec<StoreId> },
    /// This region can't change, since most of its voters don't respond.
    Majority { region: RegionId },
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (what, on) = match self {
            Shortage::Memory { bytes, on } => (format!("memory:{bytes}"), on),
            Shortage::Disk { bytes, on } => (format!("disk:{bytes}"), on),
            Shortage::Health { on } => ("health".to_owned(), on),
            Shortage::Majority { region } => return write!(f, "lacks=majority in={region}"),
        };
        let on: Vec<String> = on.iter().map(StoreId::to_string).collect();
        write!(f, "lacks={what} on={}", on.join(","))
    }
}

/// A store that has too little room for a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NoRoom {
    #[error(
        "store {store} lacks {bytes} bytes of memory for that; add a store, or raise --max-memory"
    )]
    Memory { store: StoreId, bytes: u64 },
    #[error("store {store} lacks the disk space for that")]
    Disk { store: StoreId },
}

/// What a store knows about the cluster.
pub(crate) struct Overview<'a> {
    pub(crate) directory: &'a Directory,
    /// With the table of stores.
    pub(crate) first: &'a Region,
    pub(crate) health: &'a HealthTable,
    pub(crate) now: Duration,
    pub(crate) dead_after: Duration,
}

impl<'a> Overview<'a> {
    /// Returns the live rows other than that of the first region, in the order of their keys.
    pub(super) fn rows(&self) -> Vec<&'a Row> {
        let rows = self.directory.live().map(|row| &**row);
        rows.filter(|row| row.region.id != RegionId::FIRST).collect()
    }

    /// Returns the last news about a region, however old.
    pub(super) fn news(&self, row: &Row) -> Option<&'a Lead> {
        self.health.regions.get(&row.region.id).map(|(_, lead)| lead)
    }

    /// Returns the size of a region's keys and values.
    pub(super) fn bytes(&self, row: &Row) -> u64 {
        self.news(row).map_or(0, |lead| lead.bytes)
    }

    /// Returns the memory that a replica takes.
    pub(super) fn weight(&self, row: &Row) -> u64 {
        self.split_cost(row).saturating_add(self.bytes(row))
    }

    /// Both halves of a region get its sessions.
    fn split_cost(&self, row: &Row) -> u64 {
        REGION_BYTES.saturating_add(self.news(row).map_or(0, |lead| lead.private_bytes))
    }

    pub(super) fn has_majority(&self, row: &Row) -> bool {
        self.health.has_majority(&row.region, self.now)
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Store {
    pub(crate) trouble: Option<Trouble>,
    /// For how long it has been unable to serve.
    pub(super) outage: Duration,
    /// It serves and keeps up, and has for a while.
    pub(super) can_lead: bool,
    pub(super) is_leaving: bool,
    pub(super) is_dead: bool,
    /// The entries that it lacks in regions other than the first.
    pub(crate) behind: u64,

    pub(super) memory_max: u64,
    /// The memory that it would take if all planned moves were done.
    memory: u64,
    /// What it has reported, without the moves to it. Those count twice for a moment.
    memory_used: u64,
    disk_room: Option<u64>,

    /// The weight of the regions that it should have.
    pub(super) bytes: u64,
    pub(super) leaders: usize,
    pub(super) incoming: usize,
    incoming_bytes: u64,
    /// The weight of the regions that it is about to lose.
    pub(super) outgoing_bytes: u64,
}

impl Store {
    pub(super) fn is_lost(&self) -> bool {
        self.is_leaving || self.is_dead
    }

    /// Returns whether it may be given regions, as far as they fit.
    pub(super) fn is_well(&self) -> bool {
        self.can_lead && self.trouble.is_none() && !self.is_lost()
    }

    /// A store can be full although the memory that it reports is below its limit.
    fn at_least_limit_if_full(&self, memory: u64) -> u64 {
        let is_full = self.trouble == Some(Trouble::MemoryFull);
        if is_full { memory.max(self.memory_max) } else { memory }
    }

    /// Returns how much memory it lacks for this many further bytes.
    pub(super) fn lacks_memory(&self, bytes: u64) -> u64 {
        self.at_least_limit_if_full(self.memory)
            .saturating_add(bytes)
            .saturating_sub(self.memory_max / 8 * 7)
    }

    /// Returns whether it would soon refuse writes, even after the planned moves.
    pub(super) fn needs_relief(&self) -> bool {
        self.at_least_limit_if_full(self.memory_used).saturating_sub(self.outgoing_bytes)
            > self.memory_max / 10 * 9
    }

    pub(super) fn lacks_disk(&self, bytes: u64) -> bool {
        let needed = self.incoming_bytes.saturating_add(bytes).saturating_mul(DISK_COPIES);
        self.trouble == Some(Trouble::DiskFull) || self.disk_room.is_some_and(|room| room < needed)
    }

    pub(super) fn can_hold(&self, weight: u64) -> bool {
        self.is_well() && self.lacks_memory(weight) == 0 && !self.lacks_disk(weight)
    }

    /// Returns whether it is slow, but could take a region that would otherwise lack a replica.
    pub(super) fn is_last_resort(&self, weight: u64) -> bool {
        self.trouble == Some(Trouble::Slow) && Store { trouble: None, ..*self }.can_hold(weight)
    }

    /// Returns whether another move to it may begin now.
    pub(super) fn has_turn(&self, weight: u64) -> bool {
        let bytes = self.incoming_bytes.saturating_add(weight);
        self.incoming < MOVES_MAX || (self.incoming < SMALL_MOVES_MAX && bytes < SMALL_MOVES_BYTES)
    }

    /// Returns the share of its memory that regions of this weight take, in units of 2⁻⁶⁴.
    pub(super) fn share(&self, bytes: u64) -> u128 {
        (u128::from(bytes) << 64) / u128::from(self.memory_max)
    }

    /// Counts a move to it.
    pub(super) fn expect(&mut self, weight: u64) {
        self.incoming += 1;
        self.incoming_bytes = self.incoming_bytes.saturating_add(weight);
    }

    pub(super) fn reserve(&mut self, bytes: u64) {
        self.memory = self.memory.saturating_add(bytes);
    }
}

/// What the rows of the directory say about a store.
#[derive(Default)]
struct Tally {
    /// All that it has or is about to get, and their data.
    replicas: u64,
    data_bytes: u64,
    votes: usize,
    lagging_votes: usize,
}

#[derive(Clone, Debug)]
pub(crate) struct Stores(pub(crate) BTreeMap<StoreId, Store>);

impl Stores {
    pub(crate) fn of(overview: &Overview<'_>) -> Stores {
        let Overview { directory, first, health, now, dead_after } = *overview;
        let mut stores =
            Stores(first.peers.iter().map(|it| (it.store, Store::default())).collect());
        let mut tallies = BTreeMap::new();
        directory.rows().for_each(|row| stores.count(overview, row, &mut tallies));

        for (&id, store) in &mut stores.0 {
            let report = health.report(id);
            let Tally { replicas, data_bytes, votes, lagging_votes } =
                tallies.remove(&id).unwrap_or_default();
            let is_lagging = 2 * lagging_votes > votes || health.is_pending(id, first.id, now);
            let outage = health.outage(id, now);
            let is_steady = outage.is_none() && !health.is_recovering(id, now);

            // The store's own figures may be older or newer than those of the leaders. A region that
            // is too new to have a size must still count as a replica.
            let vitals = report.map(|report| report.vitals).unwrap_or_default();
            let growth = (replicas.saturating_sub(vitals.replicas) * REGION_BYTES)
                .saturating_add(data_bytes.saturating_sub(vitals.data_bytes))
                .max(store.incoming_bytes);
            *store = Store {
                trouble: health.trouble(id, now).or(is_lagging.then_some(Trouble::Lagging)),
                outage: outage.unwrap_or_default(),
                can_lead: report.is_some() && is_steady && !is_lagging,
                is_leaving: first.peer_on(id).is_some_and(|peer| peer.is_leaving),
                is_dead: outage.is_some_and(|outage| outage >= dead_after),
                memory_max: report.map_or(u64::MAX, |report| report.memory_max.max(1)),
                memory: vitals.memory_used.saturating_add(growth),
                memory_used: vitals.memory_used,
                disk_room: vitals.disk_room,
                ..*store
            };
        }
        stores
    }

    fn count(
        &mut self,
        overview: &Overview<'_>,
        row: &Row,
        tallies: &mut BTreeMap<StoreId, Tally>,
    ) {
        let (weight, is_live) = (overview.weight(row), row.standing == Standing::Live);
        let lead = overview.health.lead(row.region.id, overview.now);
        for peer in &row.peers {
            let tally = tallies.entry(peer.store).or_default();
            tally.replicas += 1;
            tally.data_bytes = tally.data_bytes.saturating_add(weight - REGION_BYTES);
            let Some(store) = self.0.get_mut(&peer.store).filter(|_| is_live) else { continue };

            let has_vote = row.has_vote(peer.store);
            let total = if peer.is_leaving { &mut store.outgoing_bytes } else { &mut store.bytes };
            *total = total.saturating_add(weight);
            // The moves of a region without a majority never end, so they must not take a turn.
            if !peer.is_leaving && !has_vote && overview.has_majority(row) {
                store.expect(weight);
            }

            let Some((leader, lead)) = lead else { continue };
            let behind = lead.behind.iter().find(|(id, _)| *id == peer.store);
            store.behind = store.behind.saturating_add(behind.map_or(0, |(_, entries)| *entries));
            store.leaders += usize::from(leader == peer.store);
            tally.votes += usize::from(has_vote);
            tally.lagging_votes += usize::from(has_vote && lead.pending.contains(&peer.store));
        }
    }

    pub(super) fn is(&self, store: StoreId, what: impl Fn(&Store) -> bool) -> bool {
        self.0.get(&store).is_some_and(what)
    }

    pub(super) fn change(&mut self, store: StoreId, change: impl FnMut(&mut Store)) {
        self.0.get_mut(&store).into_iter().for_each(change);
    }

    /// Reserves the memory for a split, if there is enough.
    pub(crate) fn admit_split(&mut self, overview: &Overview<'_>, row: &Row) -> Result<(), NoRoom> {
        let is_large = overview.bytes(row) >= LARGE_BYTES;
        let cost = |id, store: &Store| match row.has_vote(id) {
            true => overview.split_cost(row),
            // A small or silent store must not keep the regions of the others from splitting.
            false if is_large || store.trouble == Some(Trouble::Silent) => 0,
            false => ROW_BYTES,
        };

        // A full store can only get rid of data in pieces that another one has room for.
        let is_way_out =
            |(id, store): (&StoreId, &Store)| !row.has_vote(*id) && store.can_hold(LARGE_BYTES);
        if is_large && self.0.iter().any(is_way_out) { Ok(()) } else { self.admit(cost, |_| false) }
    }

    /// The same for a move to these stores.
    pub(crate) fn admit_move(
        &mut self,
        overview: &Overview<'_>,
        row: &Row,
        to: &[StoreId],
    ) -> Result<(), NoRoom> {
        let is_new = |id| to.contains(&id) && !row.names(id);
        self.check_disks(is_new, overview.weight(row))?;
        self.admit(|id, _| if is_new(id) { overview.weight(row) } else { 0 }, |_| false)
    }

    /// The same for a merge, which takes the data of the right region to the stores of the left one.
    /// A store with both regions has that data twice, until the right one is dropped.
    pub(crate) fn admit_merge(
        &mut self,
        overview: &Overview<'_>,
        left: &Row,
        right: &Row,
    ) -> Result<(), NoRoom> {
        self.check_disks(|id| left.names(id) && !right.names(id), overview.bytes(right))?;
        self.admit(
            |id, _| if left.names(id) { overview.bytes(right) } else { 0 },
            |id| right.names(id),
        )
    }

    fn check_disks(&self, gets_data: impl Fn(StoreId) -> bool, bytes: u64) -> Result<(), NoRoom> {
        let lacking = self.0.iter().find(|(id, store)| gets_data(**id) && store.lacks_disk(bytes));
        lacking.map_or(Ok(()), |(&store, _)| Err(NoRoom::Disk { store }))
    }

    /// Reserves memory on all stores, or on none. A silent one counts, since it catches up when it
    /// returns. A cost that `is_brief` may take half of the last eighth.
    fn admit(
        &mut self,
        cost: impl Fn(StoreId, &Store) -> u64,
        is_brief: impl Fn(StoreId) -> bool,
    ) -> Result<(), NoRoom> {
        for (&id, store) in &self.0 {
            let spare = if is_brief(id) { store.memory_max / 16 } else { 0 };
            let bytes = store.lacks_memory(cost(id, store)).saturating_sub(spare);
            if bytes > 0 && cost(id, store) > 0 {
                return Err(NoRoom::Memory { store: id, bytes });
            }
        }
        self.0.iter_mut().for_each(|(id, store)| store.reserve(cost(*id, store)));
        Ok(())
    }
}
