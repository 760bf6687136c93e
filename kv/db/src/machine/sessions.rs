//! Sessions make sure that a retry isn't executed twice (T§6.3).
//!
//! If a client doesn't get a response, it can't know whether its command was executed. With a
//! session, it can simply send the command again: the region remembers the number of the last
//! command along with its response, and returns that if the same number arrives again.
//!
//! ```text
//! Open ───────────► session 7, sequence 0
//! Command 7, 1 ───► carried out, response kept          7: 1, response
//! Command 7, 1 ───► the response again                  (a retry, perhaps through another leader)
//! Command 7, 2 ───► carried out, response kept          7: 2, response
//! Command 7, 1 ───► Superseded                          (a late duplicate)
//! Command 3, 5 ───► SessionExpired
//! ```
//!
//! Sessions have their own column family, [`Cf::Session`]. They are updated atomically with the
//! other data of the region, and part of all checkpoints and snapshots. The key consists of the
//! region's start key and the session id, which is never used again (`engine/rows/session_ids.rs`).
//!
//! **Limits.** There can be up to [`SESSIONS_MAX`] sessions in a region, after which new ones
//! replace the least recently used. This is decided using the log rather than a clock, so all
//! replicas remove the same session. If its client returns, it gets [`Error::SessionExpired`].
//! We don't keep responses larger than [`RESPONSE_BYTES_KEPT`], but still remember that the
//! command was executed.
//!
//! **Several regions.** Once the cluster has a directory, a session opens in the first region, and
//! its keys have no prefix. Any region accepts an id that it doesn't know, unless it may have
//! evicted it: the id must be above the region's *floor*. A command is recorded in the region of its
//! smallest key, and both halves of a split get all sessions.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft::Index;
use raftstore::{Refusal, Region};

use crate::command::answer::{Answer, Error};
use crate::command::{Cf, KEY_BYTES_MAX, OpResult, Response, Session};
use crate::engine::rows::ledger::{self, Facts};
use crate::engine::rows::session_ids;
use crate::engine::{RegionData, WriteBatch};
pub use crate::persist::session::RESPONSE_BYTES_KEPT;
use crate::persist::session::SessionEntry;

pub const SESSIONS_MAX: u64 = 1024;

/// The keys of all sessions, in a cluster with a directory.
pub(crate) const RANGE: (&[u8], &[u8]) = (&[0], ledger::START);

/// Returns what the keys of a region's sessions start with. That key itself belongs to
/// [`crate::machine::execute::expiry`].
pub(crate) fn prefix<'a>(region: &'a Region, data: &RegionData) -> &'a [u8] {
    if region.start_key.is_empty() || Facts::of(data).is_some() { b"" } else { &region.start_key }
}

/// Returns the key of a session, or `None` if there can't be one.
fn key(region: &Region, data: &RegionData, id: u64) -> Option<Vec<u8>> {
    let key = [prefix(region, data), &id.to_be_bytes()].concat();
    let is_within = Facts::of(data).is_some() || region.contains(&key);
    (key.len() <= KEY_BYTES_MAX && is_within && i64::try_from(id).is_ok()).then_some(key)
}

/// Returns the range of the keys of all sessions.
fn range(region: &Region, data: &RegionData) -> (Vec<u8>, Vec<u8>) {
    let prefix = prefix(region, data);
    ([prefix, RANGE.0].concat(), [prefix, RANGE.1].concat())
}

fn find(id: u64, region: &Region, data: &RegionData) -> Option<SessionEntry> {
    match data.value(Cf::Session, &key(region, data, id)?) {
        Some(bytes) => SessionEntry::decode(bytes).ok(),
        None => Facts::of(data).filter(|facts| id > facts.floor).map(|_| SessionEntry::default()),
    }
}

/// Returns the answer to a command that must not be executed (again).
pub(crate) fn earlier(session: Session, region: &Region, data: &RegionData) -> Option<Answer> {
    let Session::Command { id, sequence } = session else { return None };
    let Some(entry) = find(id, region, data) else { return Some(Err(Error::SessionExpired)) };
    if sequence < entry.sequence || sequence == 0 {
        return Some(Err(Error::Superseded));
    }

    // We've encoded this ourselves, so decoding can't fail.
    let response = || entry.response.as_ref().and_then(|bytes| Response::decode(bytes).ok());
    (sequence == entry.sequence).then(|| response().ok_or(Error::ResponseForgotten))
}

/// Records that a command has been executed, with its encoded response if that is known.
pub(crate) fn executed(
    session: Session,
    response: Option<&[u8]>,
    at: Index,
    region: &Region,
    batch: &mut WriteBatch<'_>,
) {
    let Session::Command { id, sequence } = session else { return };
    let response = response.filter(|bytes| bytes.len() <= RESPONSE_BYTES_KEPT);
    let entry = SessionEntry { used: at, sequence, response: response.map(Bytes::copy_from_slice) };
    save(id, &entry, region, batch);
}

/// Executes a request in a session, unless it was executed before. In that case, this returns the
/// earlier response without calling `carry_out`, or fails if it's no longer available.
pub(crate) fn run(
    session: Session,
    at: Index,
    region: &Region,
    batch: &mut WriteBatch<'_>,
    carry_out: impl FnOnce(&mut WriteBatch<'_>) -> Response,
) -> Answer {
    let Session::Command { id, .. } = session else { return open(at, region, batch) };
    let Some(answer) = earlier(session, region, batch.data()) else {
        let response = carry_out(batch);
        executed(session, Some(&response.encode()), at, region, batch);
        return Ok(response);
    };

    let is_retry = matches!(answer, Ok(_) | Err(Error::ResponseForgotten));
    if let Some(entry) = find(id, region, batch.data()).filter(|_| is_retry) {
        save(id, &SessionEntry { used: at, ..entry }, region, batch);
    }
    answer
}

fn open(at: Index, region: &Region, batch: &mut WriteBatch<'_>) -> Answer {
    // The leader is still setting its clock. This refusal makes the store retry in a moment.
    let id = session_ids::take(batch, at).ok_or(Refusal::NotLeader { leader: None })?;
    key(region, batch.data(), id).ok_or(Error::SessionExpired)?;
    if Facts::of(batch.data()).is_none() {
        save(id, &SessionEntry { used: at, ..SessionEntry::default() }, region, batch);
    }
    let id = i64::try_from(id).unwrap_or(i64::MAX);
    Ok(Response { results: vec![OpResult::Integer(id)] })
}

/// Writes a session. If it's new, others may be evicted.
fn save(id: u64, entry: &SessionEntry, region: &Region, batch: &mut WriteBatch<'_>) {
    let Some(key) = key(region, batch.data(), id) else { return };
    if batch.data().value(Cf::Session, &key).is_none() {
        let (start, end) = range(region, batch.data());
        let count = batch.data().count(Cf::Session, &start, &end);
        evict(count.saturating_sub(SESSIONS_MAX - 1), (&start, &end), batch);
    }
    batch.put(Cf::Session, &key, &entry.encode());
}

/// Deletes the least recently used sessions, by looking at all of them.
fn evict(count: u64, (start, end): (&[u8], &[u8]), batch: &mut WriteBatch<'_>) {
    for _ in 0..count {
        let decode = |value| SessionEntry::decode(value).unwrap_or_default();
        let rows = batch.data().pairs(Cf::Session, start, end);
        let sessions = rows.map(|(key, value)| (key, decode(value)));
        let Some(key) = victim(sessions).map(<[u8]>::to_vec) else { return };

        batch.delete(Cf::Session, &key);
        if Facts::of(batch.data()).is_some() {
            Facts::update(batch, |facts| facts.floor = facts.floor.max(id_of(&key)));
        }
    }
}

/// Returns the key of the session to evict.
fn victim<'a>(sessions: impl Iterator<Item = (&'a [u8], SessionEntry)>) -> Option<&'a [u8]> {
    sessions.min_by_key(|(_, entry)| entry.used).map(|(key, _)| key)
}

fn id_of(key: &[u8]) -> u64 {
    key.last_chunk().copied().map_or(0, u64::from_be_bytes)
}

/// Returns a session for another log, in which it counts as unused.
fn unused(value: &[u8]) -> Option<SessionEntry> {
    SessionEntry::decode(value).ok().map(|entry| SessionEntry { used: 0, ..entry })
}

/// Returns what a new region gets from its parent: all sessions, and the row before them.
pub(crate) fn inherited(parent: &RegionData) -> Vec<(Vec<u8>, Vec<u8>)> {
    let sessions = parent.pairs(Cf::Session, RANGE.0, RANGE.1);
    let sessions =
        sessions.filter_map(|(key, value)| Some((key.to_vec(), unused(value)?.encode())));
    let offset = parent.value(Cf::Session, b"").map(|row| (Vec::new(), row.to_vec()));
    sessions.chain(offset).collect()
}

/// Adds the sessions of a region that is merged into this one. A session keeps its higher sequence,
/// and is dropped if one side may have evicted it.
pub(crate) fn merge<'a>(
    batch: &mut WriteBatch<'_>,
    theirs: impl Iterator<Item = (&'a [u8], &'a [u8])>,
    their_floor: u64,
) {
    let our_floor = Facts::of(batch.data()).unwrap_or_default().floor;
    let mut both: BTreeMap<u64, [Option<SessionEntry>; 2]> = BTreeMap::new();
    for (key, value) in batch.data().pairs(Cf::Session, RANGE.0, RANGE.1) {
        both.entry(id_of(key)).or_default()[0] = SessionEntry::decode(value).ok();
    }
    for (key, value) in theirs {
        both.entry(id_of(key)).or_default()[1] = unused(value);
    }

    for (id, [ours, theirs]) in both {
        let is_whole = (ours.is_some() || id > our_floor) && (theirs.is_some() || id > their_floor);
        let latest = theirs.into_iter().chain(ours).max_by_key(|entry| entry.sequence);
        match latest.filter(|_| is_whole) {
            Some(entry) => batch.put(Cf::Session, &id.to_be_bytes(), &entry.encode()),
            None => batch.delete(Cf::Session, &id.to_be_bytes()),
        };
    }

    Facts::update(batch, |facts| facts.floor = our_floor.max(their_floor));
    let count = batch.data().count(Cf::Session, RANGE.0, RANGE.1);
    evict(count.saturating_sub(SESSIONS_MAX), RANGE, batch);
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use raft::LogId;
    use raftstore::{RegionId, StoreId};

    use super::*;
    use crate::engine::{MemEngine, Read, RegionState};

    const ID: RegionId = RegionId::FIRST;

    /// A region, and the index of the last entry.
    struct Fixture {
        engine: MemEngine,
        region: Region,
        index: Index,
        carried_out: Vec<u64>,
    }

    impl Fixture {
        fn new() -> Fixture {
            let region = Region::first(&[StoreId(1)]);
            let mut engine = MemEngine::new();
            let state =
                RegionState { region: region.clone().into(), applied: LogId::ZERO, time: 0 };
            engine.set_region(state);
            Fixture { engine, region, index: 0, carried_out: Vec::new() }
        }

        fn apply(&mut self, session: Session, response: Response) -> Answer {
            self.index += 1;
            let (at, region, carried_out) = (self.index, &self.region, &mut self.carried_out);
            self.engine.write(ID, LogId::new(1, at), |batch| {
                run(session, at, region, batch, |_| {
                    carried_out.push(at);
                    response
                })
            })
        }

        fn open(&mut self) -> u64 {
            let opened = self.apply(Session::Open, Response::default()).expect("opened");
            match opened.results[..] {
                [OpResult::Integer(id)] => id as u64,
                ref other => panic!("{other:?}"),
            }
        }

        fn command(&mut self, id: u64, sequence: u64, gives: i64) -> Answer {
            let response = Response { results: vec![OpResult::Integer(gives)] };
            self.apply(Session::Command { id, sequence }, response)
        }

        fn count(&self) -> u64 {
            self.engine.snapshot().count(Cf::Session, b"", b"")
        }
    }

    fn gave(number: i64) -> Answer {
        Ok(Response { results: vec![OpResult::Integer(number)] })
    }

    /// L1: when a command is repeated, it isn't executed again, and the response is the same.
    #[test]
    fn l1_a_retry_gets_the_same_response_and_is_not_executed() {
        let mut state = Fixture::new();
        let id = state.open();
        assert_eq!(state.command(id, 1, 10), gave(10));
        assert_eq!(state.command(id, 1, 99), gave(10));
        assert_eq!(state.command(id, 2, 20), gave(20));
        assert_eq!(state.command(id, 1, 99), Err(Error::Superseded));
        assert_eq!(state.command(id, 2, 99), gave(20));
        assert_eq!(state.carried_out, [2, 4]);
        // Numbers may be skipped, but can't be 0.
        assert_eq!(state.command(id, 7, 70), gave(70));
        assert_eq!(state.command(id, 0, 99), Err(Error::Superseded));
        assert_eq!(
            [0, 99].map(|id| state.command(id, 1, 9)),
            [(); 2].map(|()| Err(Error::SessionExpired))
        );
    }

    #[test]
    fn a_large_response_is_not_kept_but_the_command_runs_once() {
        let mut state = Fixture::new();
        let id = state.open();
        let large = Response { results: vec![OpResult::Value(Some(vec![7; 2000].into()))] };
        let command = Session::Command { id, sequence: 1 };
        assert_eq!(state.apply(command, large.clone()), Ok(large.clone()));
        assert_eq!(state.apply(command, large), Err(Error::ResponseForgotten));
        assert_eq!(state.carried_out.len(), 1);
    }

    #[test]
    fn the_least_recently_used_session_is_removed() {
        let mut state = Fixture::new();
        let ids: Vec<u64> = (0..SESSIONS_MAX).map(|_| state.open()).collect();
        assert_eq!(state.command(ids[0], 1, 1), gave(1));
        // The command wasn't executed again, but this still counts as a use of the session.
        assert_eq!(state.command(ids[1], 1, 2), gave(2));
        state.open();
        assert_eq!(state.count(), SESSIONS_MAX);
        assert_eq!(state.command(ids[2], 1, 3), Err(Error::SessionExpired));
        assert_eq!(state.command(ids[0], 1, 9), gave(1));
        assert_eq!(state.command(ids[1], 1, 9), gave(2));
        assert_eq!(state.command(ids[3], 1, 4), gave(4));
    }

    /// The start key of this region is so long that we can't append the id to it.
    #[test]
    fn a_region_without_room_for_a_session_key_refuses_sessions() {
        let mut state = Fixture::new();
        state.region.start_key = vec![b'x'; KEY_BYTES_MAX - 7];
        assert_eq!(state.apply(Session::Open, Response::default()), Err(Error::SessionExpired));
        state.region.start_key.pop();
        state.open();
        state.region.end_key = [&state.region.start_key[..], b"\0"].concat();
        assert_eq!(state.command(1, 1, 1), Err(Error::SessionExpired), "beyond the region's end");
    }

    proptest! {
        /// Compares sessions with a simple map of their last number and response.
        #[test]
        fn every_number_is_executed_at_most_once(
            commands in prop::collection::vec((0..3usize, 1..6u64), 1..60),
        ) {
            let mut state = Fixture::new();
            let ids = [state.open(), state.open(), state.open()];
            let mut model: BTreeMap<u64, (u64, i64)> = BTreeMap::new();
            for (n, (session, sequence)) in commands.into_iter().enumerate() {
                let answer = state.command(ids[session], sequence, n as i64);
                let (last, given) = model.get(&ids[session]).copied().unwrap_or_default();
                let expected = match sequence.cmp(&last) {
                    std::cmp::Ordering::Less => Err(Error::Superseded),
                    std::cmp::Ordering::Equal => gave(given),
                    std::cmp::Ordering::Greater => {
                        model.insert(ids[session], (sequence, n as i64));
                        gave(n as i64)
                    }
                };
                prop_assert_eq!(answer, expected);
            }
        }
    }
}
