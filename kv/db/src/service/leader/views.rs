//! The views of regions that a store keeps for [backups](crate::service::backup).
//!
//! A leader pins a view when it applies a backup's lock. The view costs nothing at first, but keeps
//! all data that is overwritten later. So the request for a page releases the pages before it. The
//! rest is dropped when the backup ends, or when the store that takes it stops renewing the view.
//!
//! | bytes of a request | field |
//! |---|---|
//! | 1 | [`Body::View`] |
//! | number | the store that has the views |
//! | 2 numbers | the id of the backup's transaction |
//! | 1 | 0 to renew the views, 1 to release them, 2 for a page |
//! | … | for a page: the ticket of the lock, the column family as a byte, and the first key |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftstore::codec::{self, CodecError, Reader};
use raftstore::{Refusal, RegionId, StoreId};

use super::Leader;
use crate::command::admin::WallOffset;
use crate::command::answer::{Answer, Error, MemoryHolder};
use crate::command::body::Body;
use crate::command::step::Ticket;
use crate::command::{Cf, KEY_BYTES_MAX, OpResult, Response};
use crate::engine::rows::ledger;
use crate::engine::{DrainingView, Read, RegionData};
use crate::machine::callback::KvCallback;
use crate::machine::flatten::{Head, RegionTime};
use crate::service::context::courier::invalid;

/// A page ends with the pair that takes it beyond this size.
const PAGE_BYTES: usize = 256 << 10;

const WHAT: &str = "view of a region";

/// What a leader says about the view that it has pinned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct View {
    pub(crate) store: StoreId,
    pub(crate) lock: Ticket,
    pub(crate) time: RegionTime,
    /// Whether each column family has any keys.
    pub(crate) has_keys: [bool; Cf::ALL.len()],
    /// Only for the first region.
    pub(crate) head: Option<Box<Head>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ViewRequest {
    Renew,
    Release,
    /// Returns [`OpResult::Pairs`].
    Page {
        lock: Ticket,
        cf: Cf,
        start: Vec<u8>,
    },
}

/// The views on this store, by the id of their backup.
#[derive(Default)]
pub(super) struct Views(BTreeMap<Ticket, Lease>);

#[derive(Default)]
struct Lease {
    until: Duration,
    views: BTreeMap<Ticket, Arc<DrainingView>>,
    /// The column families of views that have been asked for, and the latest of them.
    begun: BTreeSet<(Ticket, Cf)>,
    current: Option<(Ticket, Cf)>,
}

impl Leader {
    /// Wraps the callback of a backup's lock, so that it pins a view and adds that to the answer.
    pub(super) fn pinning(
        self: &Arc<Self>,
        region: RegionId,
        home: Option<Ticket>,
        callback: KvCallback,
    ) -> KvCallback {
        let leader = Arc::clone(self);
        // This runs before the next entry is applied.
        KvCallback::new(move |answer: Answer| {
            callback.answer(answer.and_then(|mut response| {
                let view = leader.pin(region, home).ok_or(Refusal::RegionNotFound(region))?;
                response.results.push(OpResult::Value(Some(view.encode())));
                Ok(response)
            }));
        })
    }

    fn pin(&self, region: RegionId, home: Option<Ticket>) -> Option<View> {
        let snapshot = self.context.reader.snapshot();
        let (state, data) = (snapshot.region(region)?, snapshot.content().data(region).clone());
        let lock = Ticket { region, index: state.applied.index + ledger::offset(&data) };
        let view = View {
            store: self.context.store(),
            lock,
            time: RegionTime::of(&state, &data),
            has_keys: Cf::ALL.map(|cf| data.count(cf, b"", b"") > 0),
            head: (region == RegionId::FIRST).then(|| Box::new(Head::of(&state, &data))),
        };

        let until = self.lease_end();
        let data = snapshot.draining(region, MemoryHolder::Backup);
        self.views.lock().add(home.unwrap_or(lock), lock, data, until);
        Some(view)
    }

    fn lease_end(&self) -> Duration {
        self.context.now() + self.context.timing.backup_view
    }

    pub(crate) fn serve_views(&self, body: &[u8]) -> Answer {
        let (store, backup, request) = ViewRequest::decode(body).map_err(invalid)?;
        // If a store can't be reached, the forwarder tries the leader.
        if store != self.context.store() {
            return Err(Refusal::NotLeader { leader: Some(store) }.into());
        }
        self.use_views(backup, &request)
    }

    pub(crate) fn use_views(&self, backup: Ticket, request: &ViewRequest) -> Answer {
        let until = self.lease_end();
        match request {
            ViewRequest::Renew => self.views.lock().renew(backup, until),
            ViewRequest::Release => {
                // The old data is freed without the lock.
                let released = self.views.lock().0.remove(&backup);
                drop(released);
            }
            ViewRequest::Page { lock, cf, start } => {
                let data = self.views.lock().advance(backup, *lock, *cf, start);
                let data = data.ok_or_else(|| lost(self.context.store(), lock.region))?;
                return Ok(Response { results: vec![page(&data, *cf, start)] });
            }
        }
        Ok(Response::default())
    }

    pub(super) fn expire_views(&self) {
        let expired = self.views.lock().take_expired(self.context.now());
        drop(expired);
    }
}

/// Returns the error for a view that can't be read.
pub(crate) fn lost(store: StoreId, region: RegionId) -> Error {
    Error::Rejected(format!(
        "store {store} has stopped or become unreachable before it had sent region {region}, or has \
         run short of memory. Take the backup again"
    ))
}

fn page(data: &RegionData, cf: Cf, start: &[u8]) -> OpResult {
    let mut pairs = Vec::new();
    let mut bytes = 0;
    for (key, value) in data.pairs(cf, start, b"") {
        if bytes >= PAGE_BYTES {
            return OpResult::Pairs { pairs, more: true };
        }
        bytes += key.len() + value.len() + size_of::<(Bytes, Bytes)>();
        pairs.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
    }
    OpResult::Pairs { pairs, more: false }
}

impl Views {
    fn add(&mut self, backup: Ticket, lock: Ticket, data: Arc<DrainingView>, until: Duration) {
        self.0.entry(backup).or_default().views.insert(lock, data);
        self.renew(backup, until);
    }

    fn renew(&mut self, backup: Ticket, until: Duration) {
        self.0.entry(backup).and_modify(|lease| lease.until = until);
    }

    /// Releases what a backup has read before this page, and returns the rest of the view.
    fn advance(
        &mut self,
        backup: Ticket,
        lock: Ticket,
        cf: Cf,
        start: &[u8],
    ) -> Option<RegionData> {
        let Lease { views, begun, current, .. } = self.0.get_mut(&backup)?;
        let view = views.get(&lock)?;

        // A late copy of an earlier request must not release the part that is being read.
        if begun.insert((lock, cf))
            && let Some((lock, cf)) = current.replace((lock, cf))
        {
            _ = views[&lock].release(cf, None);
        }
        view.release(cf, Some(start)).ok()
    }

    fn take_expired(&mut self, now: Duration) -> Vec<(Ticket, Lease)> {
        self.0.extract_if(.., |_, lease| lease.until <= now).collect()
    }
}

impl View {
    fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        codec::put_number(&mut out, self.store.0);
        self.lock.put(&mut out);
        codec::put_number(&mut out, self.time.time);
        self.time.offset.put(&mut out);
        out.extend(self.has_keys.map(u8::from));
        self.head.iter().for_each(|head| head.put(&mut out));
        out.into()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<View, CodecError> {
        let from = &mut Reader::new(bytes);
        let store = StoreId(from.number(WHAT)?);
        let lock = Ticket::read(from)?;
        let time = RegionTime { time: from.number(WHAT)?, offset: WallOffset::read(from)? };
        let mut has_keys = [false; Cf::ALL.len()];
        for flag in &mut has_keys {
            *flag = from.flag(WHAT)?;
        }

        let head = (lock.region == RegionId::FIRST).then(|| Head::read(from)).transpose()?;
        from.end(WHAT)?;
        Ok(View { store, lock, time, has_keys, head: head.map(Box::new) })
    }
}

impl ViewRequest {
    pub(crate) fn encode(&self, store: StoreId, backup: Ticket) -> Bytes {
        let mut out = vec![Body::View as u8];
        codec::put_number(&mut out, store.0);
        backup.put(&mut out);
        match self {
            ViewRequest::Renew => out.push(0),
            ViewRequest::Release => out.push(1),
            ViewRequest::Page { lock, cf, start } => {
                out.push(2);
                lock.put(&mut out);
                out.push(cf.number());
                codec::put_string(&mut out, start);
            }
        }
        out.into()
    }

    fn decode(body: &[u8]) -> Result<(StoreId, Ticket, ViewRequest), CodecError> {
        let malformed = CodecError::Malformed { what: WHAT };
        let from = &mut Reader::new(body);
        from.u8(WHAT)?;
        let store = StoreId(from.number(WHAT)?);
        let backup = Ticket::read(from)?;

        let request = match from.u8(WHAT)? {
            0 => ViewRequest::Renew,
            1 => ViewRequest::Release,
            2 => ViewRequest::Page {
                lock: Ticket::read(from)?,
                cf: *Cf::ALL.get(usize::from(from.u8(WHAT)?)).ok_or(malformed)?,
                start: from.string(KEY_BYTES_MAX + 1, WHAT)?.to_vec(),
            },
            _ => return Err(malformed),
        };
        from.end(WHAT)?;
        Ok((store, backup, request))
    }
}

#[cfg(test)]
mod tests {
    use raft::LogId;
    use raftstore::Region;

    use super::*;
    use crate::engine::{MemEngine, RegionState};

    fn ticket(region: u64, index: u64) -> Ticket {
        Ticket { region: RegionId(region), index }
    }

    /// Returns the first region, with keys whose values have these sizes.
    fn region_with(sizes: &[usize]) -> (RegionState, RegionData) {
        let region = Arc::new(Region::first(&[StoreId(1)]));
        let state = RegionState { region, applied: LogId::new(1, 1), time: 7 };
        let mut engine = MemEngine::new();
        engine.set_region(state.clone());

        let data = engine.write(RegionId::FIRST, state.applied, |batch| {
            for (size, key) in sizes.iter().zip(0..) {
                batch.put(Cf::Default, &[key], &vec![0; *size]);
            }
            batch.data().clone()
        });
        (state, data)
    }

    fn view_of(sizes: &[usize]) -> Arc<DrainingView> {
        let ((state, data), mut engine) = (region_with(sizes), MemEngine::new());
        engine.add_region(state, data);
        engine.snapshot().draining(RegionId::FIRST, MemoryHolder::Backup)
    }

    #[test]
    fn a_request_releases_the_earlier_pages_and_a_late_one_releases_no_later_ones() {
        let (backup, left, right) = (ticket(1, 5), ticket(2, 9), ticket(3, 9));
        let mut views = Views::default();
        views.add(backup, left, view_of(&[1; 4]), Duration::MAX);
        views.add(backup, right, view_of(&[1; 4]), Duration::MAX);

        for (lock, start, keys) in
            [(left, 3, 1), (left, 3, 1), (right, 1, 3), (left, 3, 0), (right, 0, 3)]
        {
            let rest = views.advance(backup, lock, Cf::Default, &[start]).expect("it is kept");
            assert_eq!(rest.count(Cf::Default, b"", b""), keys);
        }
    }

    #[test]
    fn views_expire_unless_they_are_renewed() {
        let (kept, abandoned, lock) = (ticket(1, 5), ticket(1, 6), ticket(2, 9));
        let at = Duration::from_secs;
        let mut views = Views::default();
        views.add(kept, lock, view_of(&[]), at(10));
        views.add(abandoned, lock, view_of(&[]), at(10));
        views.renew(kept, at(20));

        assert!(views.take_expired(at(9)).is_empty());
        views.take_expired(at(10));
        views.renew(abandoned, at(20));
        assert_eq!(
            [kept, abandoned].map(|id| views.advance(id, lock, Cf::Default, b"").is_some()),
            [true, false]
        );
    }

    #[test]
    fn a_page_has_at_least_one_pair_and_ends_when_it_is_full() {
        let (_, data) = region_with(&[4 * PAGE_BYTES, 1, PAGE_BYTES, 1]);
        let shape = |start: &[u8]| match page(&data, Cf::Default, start) {
            OpResult::Pairs { pairs, more } => (pairs.len(), more),
            other => panic!("{other:?}"),
        };
        assert_eq!(
            [shape(&[]), shape(&[0, 0]), shape(&[2, 0])],
            [(1, true), (2, true), (1, false)]
        );
    }

    #[test]
    fn a_view_or_request_is_decoded_whole_or_not_at_all() {
        let (state, data) = region_with(&[1]);
        let view = View {
            store: StoreId(3),
            lock: ticket(1, 5),
            time: RegionTime::of(&state, &data),
            has_keys: [true, false, false, true, false],
            head: Some(Box::new(Head::of(&state, &data))),
        };
        let bytes = view.encode();
        assert_eq!(View::decode(&bytes), Ok(view));
        assert!((0..bytes.len()).all(|len| View::decode(&bytes[..len]).is_err()));

        let start = vec![1; KEY_BYTES_MAX + 1];
        let page = ViewRequest::Page { lock: ticket(2, 9), cf: Cf::Expiry, start };
        for request in [ViewRequest::Renew, ViewRequest::Release, page] {
            let bytes = request.encode(StoreId(3), ticket(1, 5));
            assert!(ViewRequest::decode(&bytes[..bytes.len() - 1]).is_err());
            assert_eq!(ViewRequest::decode(&bytes), Ok((StoreId(3), ticket(1, 5), request)));
        }
    }
}
