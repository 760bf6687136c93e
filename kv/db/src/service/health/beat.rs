//! What a store tells all others about itself, and about the regions that it leads.
//!
//! Each store sends a [`Beat`] about twice per second. It travels as a notice, in which a list has its
//! length before it:
//!
//! 1. the byte 2; `start`, `memory_max`, `is_full`, `transferred`; for each lead, its fields up to `pending`
//! 2. the [`Vitals`] up to `disk_room`; for each lead, `private_bytes` and `behind`; `resigned`; `reports`
//! 3. the vitals up to `is_stopping`; `links`
//! 4. the other vitals; `clocks`

use bytes::Bytes;
use raft::Term;
use raftstore::codec::{self, CodecError, Reader};
use raftstore::{RegionId, StoreId};

use super::links::LinkReport;
use crate::directory::Change;

const BEAT: u8 = 2;
const WHAT: &str = "beat";

/// A region as its leader sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Lead {
    pub(crate) region: RegionId,
    pub(crate) term: Term,
    pub(crate) bytes: u64,
    pub(crate) keys: u64,
    /// The members that don't respond, have no data yet, or lag.
    pub(crate) pending: Vec<StoreId>,
    /// The size of its sessions and its ledger.
    pub(crate) private_bytes: u64,
    /// The members that lack entries, and how many.
    pub(crate) behind: Vec<(StoreId, u64)>,
}

impl Lead {
    pub(crate) fn new(region: RegionId, term: Term, bytes: u64, keys: u64) -> Lead {
        let (pending, behind) = (Vec::new(), Vec::new());
        Lead { region, term, bytes, keys, pending, private_bytes: 0, behind }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct StoreReport {
    /// Different on each start of the store.
    pub(crate) start: u64,
    pub(crate) memory_max: u64,
    /// It has exceeded `memory_max`.
    pub(crate) is_full: bool,
    /// Regions whose leaders are [pinned](crate::service::context::pins).
    pub(crate) transferred: Vec<RegionId>,
    pub(crate) vitals: Vitals,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Vitals {
    pub(crate) memory_used: u64,
    /// What that includes of the regions other than the first.
    pub(crate) replicas: u64,
    pub(crate) data_bytes: u64,
    /// Counts the steps of its wall clock.
    pub(crate) clock_steps: u64,
    /// See [`Directory::range_changes`](crate::directory::Directory::range_changes).
    pub(crate) range_changes: u64,
    pub(crate) is_disk_full: bool,
    pub(crate) is_disk_hung: bool,
    /// `None` if no limit is known.
    pub(crate) disk_room: Option<u64>,
    /// See [`DiskStatus`](raftstore::store::DiskStatus).
    pub(crate) sync_micros: Option<u64>,
    pub(crate) pause_micros: u64,
    /// One of its delays has been far above those of the others for a while.
    pub(crate) is_slow: bool,
    /// It has begun a graceful stop.
    pub(crate) is_stopping: bool,
    /// Its round trip to the nearest majority of the stores, and to the leader of the first region.
    pub(crate) majority_trip_micros: Option<u64>,
    pub(crate) leader_trip_micros: Option<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Beat {
    pub(crate) store: StoreReport,
    /// Those that may have changed since the last beat, and some of the others.
    pub(crate) leads: Vec<Lead>,
    /// Regions that the store has led in this term, and of which it knows no leader now.
    pub(crate) resigned: Vec<(RegionId, Term)>,
    /// Each is a [`Change::Report`] that the directory has yet to accept.
    pub(crate) reports: Vec<Change>,
    pub(crate) links: LinkReport,
    /// The monotonic clock of each store in microseconds, as far as the sender has heard it.
    pub(crate) clocks: Vec<(StoreId, u64)>,
}

impl Beat {
    pub(crate) fn is_beat(notice: &[u8]) -> bool {
        notice.first() == Some(&BEAT)
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut out = vec![BEAT];
        let StoreReport { start, memory_max, is_full, transferred, vitals } = &self.store;
        put(&mut out, [*start, *memory_max, u64::from(*is_full)]);
        put_list(&mut out, transferred, |out, region| put(out, [region.0]));
        put_list(&mut out, &self.leads, |out, lead| {
            put(out, [lead.region.0, lead.term, lead.bytes, lead.keys]);
            put_stores(out, &lead.pending);
        });

        put(&mut out, [vitals.memory_used, vitals.replicas, vitals.data_bytes]);
        put(&mut out, [vitals.clock_steps, vitals.range_changes]);
        put(&mut out, [vitals.is_disk_full, vitals.is_disk_hung].map(u64::from));
        put(&mut out, [vitals.disk_room.unwrap_or(u64::MAX)]);
        for lead in &self.leads {
            put(&mut out, [lead.private_bytes]);
            put_list(&mut out, &lead.behind, |out, (store, entries)| put(out, [store.0, *entries]));
        }
        put_list(&mut out, &self.resigned, |out, (region, term)| put(out, [region.0, *term]));
        put_list(&mut out, &self.reports, |out, report| report.put(out));

        put(&mut out, [vitals.sync_micros.unwrap_or(u64::MAX), vitals.pause_micros]);
        put(&mut out, [vitals.is_slow, vitals.is_stopping].map(u64::from));
        put_stores(&mut out, &self.links.unheard);
        put_stores(&mut out, &self.links.linked);

        let trips = [vitals.majority_trip_micros, vitals.leader_trip_micros];
        put(&mut out, trips.map(|trip| trip.unwrap_or(u64::MAX)));
        put_list(&mut out, &self.clocks, |out, (store, time)| put(out, [store.0, *time]));
        out.into()
    }

    pub(crate) fn decode(notice: &[u8]) -> Result<Beat, CodecError> {
        let from = &mut Reader::new(notice);
        from.u8(WHAT)?;
        let store = StoreReport {
            start: from.number(WHAT)?,
            memory_max: from.number(WHAT)?,
            is_full: from.flag(WHAT)?,
            transferred: list(from, |from| from.number(WHAT).map(RegionId))?,
            vitals: Vitals::default(),
        };
        let leads = list(from, |from| {
            let (region, term) = (RegionId(from.number(WHAT)?), from.number(WHAT)?);
            let lead = Lead::new(region, term, from.number(WHAT)?, from.number(WHAT)?);
            Ok(Lead { pending: stores(from)?, ..lead })
        })?;
        let mut beat = Beat { store, leads, ..Beat::default() };

        beat.store.vitals = Vitals {
            memory_used: from.number(WHAT)?,
            replicas: from.number(WHAT)?,
            data_bytes: from.number(WHAT)?,
            clock_steps: from.number(WHAT)?,
            range_changes: from.number(WHAT)?,
            is_disk_full: from.flag(WHAT)?,
            is_disk_hung: from.flag(WHAT)?,
            disk_room: optional(from)?,
            ..Vitals::default()
        };
        for lead in &mut beat.leads {
            lead.private_bytes = from.number(WHAT)?;
            lead.behind = list(from, |from| Ok((StoreId(from.number(WHAT)?), from.number(WHAT)?)))?;
        }
        beat.resigned = list(from, |from| Ok((RegionId(from.number(WHAT)?), from.number(WHAT)?)))?;
        beat.reports = list(from, Change::read)?;

        beat.store.vitals = Vitals {
            sync_micros: optional(from)?,
            pause_micros: from.number(WHAT)?,
            is_slow: from.flag(WHAT)?,
            is_stopping: from.flag(WHAT)?,
            ..beat.store.vitals
        };
        beat.links = LinkReport { unheard: stores(from)?, linked: stores(from)? };

        beat.store.vitals.majority_trip_micros = optional(from)?;
        beat.store.vitals.leader_trip_micros = optional(from)?;
        beat.clocks = list(from, |from| Ok((StoreId(from.number(WHAT)?), from.number(WHAT)?)))?;
        from.end(WHAT)?;
        Ok(beat)
    }
}

pub(crate) fn put<const N: usize>(out: &mut Vec<u8>, numbers: [u64; N]) {
    numbers.into_iter().for_each(|number| codec::put_number(out, number));
}

pub(crate) fn put_list<T>(out: &mut Vec<u8>, items: &[T], put_item: impl Fn(&mut Vec<u8>, &T)) {
    put(out, [items.len() as u64]);
    items.iter().for_each(|item| put_item(out, item));
}

pub(super) fn put_stores(out: &mut Vec<u8>, stores: &[StoreId]) {
    put_list(out, stores, |out, store| put(out, [store.0]));
}

fn optional(from: &mut Reader<'_>) -> Result<Option<u64>, CodecError> {
    Ok(Some(from.number(WHAT)?).filter(|number| *number != u64::MAX))
}

pub(super) fn stores(from: &mut Reader<'_>) -> Result<Vec<StoreId>, CodecError> {
    list(from, |from| from.number(WHAT).map(StoreId))
}

pub(crate) fn list<T>(
    from: &mut Reader<'_>,
    item: impl Fn(&mut Reader<'_>) -> Result<T, CodecError>,
) -> Result<Vec<T>, CodecError> {
    (0..from.count(1, WHAT)?).map(|_| item(from)).collect()
}

#[cfg(test)]
mod tests {
    use raftstore::Region;

    use super::*;
    use crate::directory::tests::{damage, stores};

    fn full_beat() -> Beat {
        let transferred = vec![RegionId(4)];
        let store =
            StoreReport { start: 9, memory_max: 8, is_full: true, transferred, ..<_>::default() };
        let lead = Lead { pending: stores(&[2, 3]), ..Lead::new(RegionId(7), 5, 100, 6) };
        let links = LinkReport { unheard: stores(&[2]), linked: stores(&[3, 4]) };
        let clocks = vec![(StoreId(2), 1 << 40)];
        let mut beat = Beat { store, leads: vec![lead], links, clocks, ..Beat::default() };
        beat.store.vitals = Vitals {
            memory_used: 1 << 40,
            replicas: 3,
            data_bytes: 300,
            clock_steps: 2,
            range_changes: 11,
            is_disk_full: true,
            is_disk_hung: false,
            disk_room: Some(0),
            sync_micros: Some(900),
            pause_micros: 7,
            is_slow: true,
            majority_trip_micros: Some(300),
            ..Vitals::default()
        };
        (beat.leads[0].private_bytes, beat.leads[0].behind) = (40, vec![(StoreId(2), 70_000)]);
        beat.resigned = vec![(RegionId(8), 3)];
        let region = Box::new(Region::first(&stores(&[1])));
        beat.reports = vec![Change::Report { region, plan: 1, last_child: RegionId(9) }];
        beat
    }

    #[test]
    fn a_beat_has_the_bytes_of_version_13() {
        let bytes = [
            2, 9, 8, 1, 1, 4, 1, 7, 5, 100, 6, 2, 2, 3, 128, 128, 128, 128, 128, 32, 3, 172, 2, 2,
            11, 1, 0, 0, 40, 1, 2, 240, 162, 4, 1, 8, 3, 1, 3, 1, 0, 0, 1, 1, 1, 1, 1, 0, 0, 0, 1,
            1, 0, 0, 0, 0, 1, 2, 0, 1, 9, 132, 7, 7, 1, 0, 1, 2, 2, 3, 4, 172, 2, 255, 255, 255,
            255, 255, 255, 255, 255, 255, 1, 1, 2, 128, 128, 128, 128, 128, 32,
        ];
        assert_eq!(full_beat().encode()[..], bytes);
    }

    #[test]
    fn beats_survive_their_encoding_and_damage_is_harmless() {
        for beat in [Beat::default(), full_beat()] {
            let bytes = beat.encode();
            assert!(Beat::is_beat(&bytes));
            assert_eq!(Beat::decode(&bytes), Ok(beat));
            damage(&bytes, |bytes| Beat::decode(bytes).is_ok());
        }
    }
}
