//! What the stores tell each other outside of any log: who leads a region, and how large it is.
//! These are only hints, for finding leaders and for planning.
//!
//! Each store sends a [`Beat`] to all others about twice per second, once the cluster has a
//! directory. It travels as a notice: the byte 2, and then the fields in order, with a length before
//! each list.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use raft::Term;
use raftstore::codec::{self, CodecError, Reader};
use raftstore::{RegionId, StoreId};

const BEAT: u8 = 2;

/// A region as its leader sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Lead {
    pub(crate) region: RegionId,
    pub(crate) term: Term,
    pub(crate) bytes: u64,
    pub(crate) keys: u64,
    /// The members that don't respond, or have no data yet.
    pub(crate) pending: Vec<StoreId>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct StoreReport {
    /// Different on each start of the store.
    pub(crate) start: u64,
    pub(crate) memory_max: u64,
    pub(crate) is_full: bool,
    /// Regions whose leaders were recently chosen through this store.
    pub(crate) transferred: Vec<RegionId>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Beat {
    pub(crate) store: StoreReport,
    /// Those that may have changed since the last beat, and some of the others.
    pub(crate) leads: Vec<Lead>,
}

impl Beat {
    pub(crate) fn is_beat(notice: &[u8]) -> bool {
        notice.first() == Some(&BEAT)
    }

    pub(crate) fn encode(&self) -> Bytes {
        let StoreReport { start, memory_max, is_full, transferred } = &self.store;
        let mut numbers = vec![*start, *memory_max, u64::from(*is_full), transferred.len() as u64];
        numbers.extend(transferred.iter().map(|region| region.0));

        numbers.push(self.leads.len() as u64);
        for Lead { region, term, bytes, keys, pending } in &self.leads {
            numbers.extend([region.0, *term, *bytes, *keys, pending.len() as u64]);
            numbers.extend(pending.iter().map(|store| store.0));
        }

        let mut out = vec![BEAT];
        numbers.into_iter().for_each(|number| codec::put_number(&mut out, number));
        out.into()
    }

    pub(crate) fn decode(notice: &[u8]) -> Result<Beat, CodecError> {
        const WHAT: &str = "beat";
        fn list<T>(from: &mut Reader<'_>, id: fn(u64) -> T) -> Result<Vec<T>, CodecError> {
            (0..from.count(1, WHAT)?).map(|_| from.number(WHAT).map(id)).collect()
        }

        let from = &mut Reader::new(notice);
        from.u8(WHAT)?;
        let store = StoreReport {
            start: from.number(WHAT)?,
            memory_max: from.number(WHAT)?,
            is_full: from.flag(WHAT)?,
            transferred: list(from, RegionId)?,
        };
        let mut leads = Vec::new();
        for _ in 0..from.count(5, WHAT)? {
            leads.push(Lead {
                region: RegionId(from.number(WHAT)?),
                term: from.number(WHAT)?,
                bytes: from.number(WHAT)?,
                keys: from.number(WHAT)?,
                pending: list(from, StoreId)?,
            });
        }
        from.end(WHAT)?;
        Ok(Beat { store, leads })
    }
}

/// The latest news from all stores, including this one.
#[derive(Clone, Debug, Default)]
pub(crate) struct Census {
    /// With the time of the last beat.
    pub(crate) stores: BTreeMap<StoreId, (Duration, StoreReport)>,
    /// With the leader.
    pub(crate) regions: BTreeMap<RegionId, (StoreId, Lead)>,
}

impl Census {
    /// Processes a beat, and returns whether it is the first since that store's start.
    pub(crate) fn hear(&mut self, from: StoreId, beat: Beat, now: Duration) -> bool {
        for lead in beat.leads {
            if self.regions.get(&lead.region).is_none_or(|(_, known)| known.term <= lead.term) {
                self.regions.insert(lead.region, (from, lead));
            }
        }

        let start = beat.store.start;
        self.stores.insert(from, (now, beat.store)).is_none_or(|(_, old)| old.start != start)
    }

    pub(crate) fn leader(&self, region: RegionId) -> Option<StoreId> {
        self.regions.get(&region).map(|(store, _)| *store)
    }

    /// Returns whether a store has sent a beat within this time before `now`.
    pub(crate) fn has_heard(&self, store: StoreId, within: Duration, now: Duration) -> bool {
        self.stores.get(&store).is_some_and(|(heard, _)| now.saturating_sub(*heard) < within)
    }

    pub(crate) fn is_full(&self, store: StoreId) -> bool {
        self.stores.get(&store).is_some_and(|(_, report)| report.is_full)
    }
}

#[cfg(test)]
mod tests;
