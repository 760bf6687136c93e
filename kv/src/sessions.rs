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
//! region's start key and the session id. The id is the index of the log entry that opened the
//! session, and thus unique.
//!
//! **Limits.** There can be up to [`SESSIONS_MAX`] sessions in a region, after which new ones
//! replace the least recently used. This is decided using the log rather than a clock, so all
//! replicas remove the same session. If its client returns, it gets [`Error::SessionExpired`].
//! We don't keep responses larger than [`RESPONSE_BYTES_KEPT`], but still remember that the
//! command was executed.

use raft::Index;
use raftstore::Region;

use crate::answer::{Answer, Error};
use crate::command::{Cf, KEY_BYTES_MAX, OpResult, Response, Session};
use crate::engine::{Read, WriteBatch};
pub use crate::persist::session::RESPONSE_BYTES_KEPT;
use crate::persist::session::SessionEntry;

pub const SESSIONS_MAX: u64 = 1024;

/// Returns the key of a session, or `None` if it would be too long or outside of the region.
fn key(region: &Region, id: u64) -> Option<Vec<u8>> {
    let key = [&region.start_key[..], &id.to_be_bytes()].concat();
    (key.len() <= KEY_BYTES_MAX && region.contains(&key)).then_some(key)
}

/// Returns where the sessions begin. The start key itself belongs to [`crate::execute::expiry`].
fn first_key(region: &Region) -> Vec<u8> {
    [&region.start_key[..], &[0]].concat()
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
    let (id, sequence) = match session {
        Session::Open => return open(at, region, batch),
        Session::Command { id, sequence } => (id, sequence),
    };
    let key = key(region, id).ok_or(Error::SessionExpired)?;
    let known = batch.get(Cf::Session, &key).map(|bytes| SessionEntry::decode(&bytes));
    let Some(Ok(mut entry)) = known else { return Err(Error::SessionExpired) };
    if sequence < entry.sequence || sequence == 0 {
        return Err(Error::Superseded);
    }
    entry.used = at;
    let answer = if sequence == entry.sequence {
        // We've encoded this ourselves, so decoding can't fail.
        let response = entry.response.as_ref().and_then(|bytes| Response::decode(bytes).ok());
        response.ok_or(Error::ResponseForgotten)
    } else {
        let response = carry_out(batch);
        let bytes = response.encode();
        entry.response = (bytes.len() <= RESPONSE_BYTES_KEPT).then_some(bytes);
        entry.sequence = sequence;
        Ok(response)
    };
    batch.put(Cf::Session, &key, &entry.encode());
    answer
}

fn open(at: Index, region: &Region, batch: &mut WriteBatch<'_>) -> Answer {
    let key = key(region, at).ok_or(Error::SessionExpired)?;
    while batch.count(Cf::Session, &first_key(region), &region.end_key) >= SESSIONS_MAX {
        let Some(oldest) = least_recently_used(region, batch) else { break };
        batch.delete(Cf::Session, &oldest);
    }
    batch.put(Cf::Session, &key, &SessionEntry { used: at, ..SessionEntry::default() }.encode());
    let id = i64::try_from(at).unwrap_or(i64::MAX);
    Ok(Response { results: vec![OpResult::Integer(id)] })
}

/// Returns the least recently used session, by looking at all of them.
fn least_recently_used(region: &Region, from: &WriteBatch<'_>) -> Option<Vec<u8>> {
    let mut oldest: Option<(Index, Vec<u8>)> = None;
    from.scan(Cf::Session, &first_key(region), &region.end_key, false, &mut |key, value| {
        let used = SessionEntry::decode(value).map_or(0, |entry| entry.used);
        if oldest.as_ref().is_none_or(|(before, _)| used < *before) {
            oldest = Some((used, key.to_vec()));
        }
        true
    });
    oldest.map(|(_, key)| key)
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
