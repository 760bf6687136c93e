//! The directory: which regions exist, and which stores should have them.
//!
//! It is part of the first region, which is on every store, so Raft distributes it. The first
//! split cuts at [`FIRST_END`], and leaves that region with nothing but the empty key.
//!
//! A region's own log is the truth about its range and members, and its leader
//! [reports](Change::Report) them whenever its row differs. The directory is the truth about which
//! replicas may exist:
//!
//! ```text
//!  Reserve ─► Reserved ── the parent reports the split ──► Live ── the left neighbor reports
//!                │                                                  the merge ─► Merged ── Remove ─►
//!                └── the parent reports another epoch without it ─► gone
//! ```
//!
//! Invariants:
//! 1. The live rows cover every key exactly once.
//! 2. Only a reservation creates a row, so a late report can't revive one. An id below the counter
//!    that has no row is gone for good.
//! 3. A peer only leaves a row after its region has applied the latest plan and removed it. A store
//!    gets a peer with a new id only after that.
//! 4. A row is merged before it is removed, and by then its region refuses all requests.

mod change;
mod row;
mod zones;

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use raftstore::codec::{self, CodecError, Reader};
use raftstore::{RegionId, StoreId};

pub(crate) use self::change::{Change, ChangeError};
pub(crate) use self::row::{Row, Standing, child_of, put_peers, read_peers};
pub(crate) use self::zones::{Crowding, Zones};
pub use self::zones::{Zone, ZoneError};

/// Where the first region ends after its split.
pub(crate) const FIRST_END: &[u8] = b"\0";

pub(crate) const REGIONS_MAX: usize = 65_536;

/// For the key at which a region starts.
pub(crate) const BOUND_BYTES_MAX: usize = 4096;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Header {
    /// For regions and peers. 0 until the directory [begins](Change::Begin).
    pub(crate) next_id: u64,
    /// Larger regions are split, unless this is 0.
    pub(crate) region_bytes: u64,
    /// The planner chooses that size. Only encoded if it is set.
    pub(crate) is_auto: bool,
}

impl Header {
    pub(crate) fn encode(self) -> Vec<u8> {
        let mut out = Vec::new();
        codec::put_number(&mut out, self.next_id);
        codec::put_number(&mut out, self.region_bytes);
        out.extend(self.is_auto.then_some(1));
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Header, CodecError> {
        const WHAT: &str = "header of the directory";
        let mut from = Reader::new(bytes);
        let header = Header {
            next_id: from.number(WHAT)?,
            region_bytes: from.number(WHAT)?,
            is_auto: from.rest() == [1] && from.flag(WHAT)?,
        };
        from.end(WHAT)?;
        Ok(header)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Directory {
    pub(crate) header: Header,
    pub(crate) zones: Zones,
    rows: BTreeMap<RegionId, Arc<Row>>,
    /// The live rows.
    by_start: BTreeMap<Vec<u8>, Arc<Row>>,
    /// The reserved child of each parent.
    reserved: BTreeMap<RegionId, RegionId>,
    /// The number of peers on each store that has any.
    peers_on: BTreeMap<StoreId, usize>,
}

impl Directory {
    pub(crate) fn of(header: Header, rows: impl IntoIterator<Item = Row>) -> Directory {
        let mut directory = Directory { header, ..Directory::default() };
        rows.into_iter().for_each(|row| directory.put(row));
        directory
    }

    pub(crate) fn has_begun(&self) -> bool {
        self.header.next_id > 0
    }

    /// Returns whether a region has a row, or has had one.
    pub(crate) fn knows(&self, id: RegionId) -> bool {
        id.0 < self.header.next_id
    }

    /// Returns whether a region has ceased to exist, or never will.
    pub(crate) fn is_gone(&self, id: RegionId) -> bool {
        self.knows(id) && !self.rows.contains_key(&id)
    }

    pub(crate) fn row(&self, id: RegionId) -> Option<&Arc<Row>> {
        self.rows.get(&id)
    }

    /// Returns all rows, ordered by id.
    pub(crate) fn rows(&self) -> impl ExactSizeIterator<Item = &Arc<Row>> {
        self.rows.values()
    }

    /// Returns the live rows in the order of their keys.
    pub(crate) fn live(&self) -> impl DoubleEndedIterator<Item = &Arc<Row>> {
        self.by_start.values()
    }

    /// Returns the live row that contains a key, unless the directory hasn't begun.
    pub(crate) fn find(&self, key: &[u8]) -> Option<&Arc<Row>> {
        let up_to = (Bound::Unbounded, Bound::Included(key));
        self.by_start.range::<[u8], _>(up_to).next_back().map(|(_, row)| row)
    }

    /// Returns the live row that contains `start`, and all others that begin before `end`. An empty
    /// `end` means no limit.
    pub(crate) fn overlapping<'a>(
        &'a self,
        start: &[u8],
        end: &'a [u8],
    ) -> impl Iterator<Item = &'a Arc<Row>> + use<'a> {
        let later = self.by_start.range::<[u8], _>((Bound::Excluded(start), Bound::Unbounded));
        let later = later.take_while(move |(first, _)| end.is_empty() || first.as_slice() < end);
        self.find(start).into_iter().chain(later.map(|(_, row)| row))
    }

    /// Returns the live row that ends where this one starts.
    pub(crate) fn left_of(&self, row: &Row) -> Option<&Arc<Row>> {
        let start = &row.region.start_key;
        self.last_before(start).filter(|_| !start.is_empty())
    }

    /// Returns the last live row that starts before `end`. An empty `end` means no limit.
    pub(crate) fn last_before(&self, end: &[u8]) -> Option<&Arc<Row>> {
        let end = if end.is_empty() { Bound::Unbounded } else { Bound::Excluded(end) };
        self.by_start.range::<[u8], _>((Bound::Unbounded, end)).next_back().map(|(_, row)| row)
    }

    pub(crate) fn reservation_of(&self, parent: RegionId) -> Option<&Arc<Row>> {
        self.rows.get(self.reserved.get(&parent)?)
    }

    /// Returns the reserved child of each region that has one.
    pub(crate) fn reservations(&self) -> &BTreeMap<RegionId, RegionId> {
        &self.reserved
    }

    /// Returns a number that grows with each reservation, split and merge. Of two copies of the
    /// directory, the one with the lower number lacks some.
    pub(crate) fn range_changes(&self) -> u64 {
        let rows = 2 * self.reserved.len() + self.by_start.len();
        self.header.next_id.saturating_mul(3).saturating_sub(rows as u64)
    }

    /// Returns the stores that some row names.
    pub(crate) fn stores_in_use(&self) -> impl Iterator<Item = StoreId> {
        self.peers_on.keys().copied()
    }

    /// Returns the number of rows that name a store.
    pub(crate) fn peers_on(&self, store: StoreId) -> usize {
        self.peers_on.get(&store).copied().unwrap_or(0)
    }

    /// Returns the number of live regions. Before the directory begins, there is one.
    pub(crate) fn region_count(&self) -> usize {
        self.by_start.len().max(1)
    }

    fn put(&mut self, row: Row) {
        let row = Arc::new(row);
        self.take(row.region.id);

        match row.standing {
            Standing::Live => _ = self.by_start.insert(row.region.start_key.clone(), row.clone()),
            Standing::Reserved(_) => _ = self.reserved.insert(row.parent, row.region.id),
            Standing::Merged => {}
        }
        row.peers.iter().for_each(|peer| *self.peers_on.entry(peer.store).or_default() += 1);
        self.rows.insert(row.region.id, row);
    }

    fn take(&mut self, id: RegionId) -> Option<Row> {
        let row = self.rows.remove(&id)?;
        match row.standing {
            Standing::Live => _ = self.by_start.remove(&row.region.start_key),
            Standing::Reserved(_) => _ = self.reserved.remove(&row.parent),
            Standing::Merged => {}
        }

        for peer in &row.peers {
            self.peers_on.entry(peer.store).and_modify(|count| *count -= 1);
        }
        self.peers_on.retain(|_, count| *count > 0);
        Some(Arc::unwrap_or_clone(row))
    }
}

#[cfg(test)]
pub(crate) mod tests;
