//! The log entries that only a cluster with several regions has.
//!
//! | bytes | field |
//! |---|---|
//! | 1 | 7, where a request has its version |
//! | 1 | the kind of step, in the order of [`Step`] |
//! | … | its fields, in the order in which they are declared |
//!
//! A list starts with its length, an optional field with a flag, and an enum with its kind.
//! `router/transaction` explains how the steps make up a transaction.

use std::ops::Range;

use bytes::Bytes;
use raft::Index;
use raftstore::codec::{self, CodecError, Reader};
use raftstore::{Epoch, Peer, RegionId};

use crate::command::body::Body;
use crate::command::encoding::Ops;
use crate::command::{Op, Session};
use crate::directory::{BOUND_BYTES_MAX, Change, put_peers, read_peers};

const STEP: u8 = Body::Step as u8;
const FINISH: u8 = 3;
const SPLIT: u8 = 6;
const DIRECTORY: u8 = 8;
const WHAT: &str = "step";

/// Names a lock by the entry that made it. The ticket at a transaction's home is its id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Ticket {
    pub(crate) region: RegionId,
    pub(crate) index: Index,
}

/// What a lock knows about the region that decides its transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Home {
    /// This is the home's lock, and the others follow it.
    First,
    /// The home's lock, which was taken first.
    Locked(Ticket),
    /// This is the home's lock, and the others are taken at the same time.
    Here { generation: u64 },
    /// The home, whose lock is taken at the same time.
    In { region: RegionId, generation: u64 },
}

/// The positions of the operations in a share that must not be executed, in ascending order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Skips(pub(crate) Vec<Range<u32>>);

/// What a lock covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    /// The keys of its operations.
    Keys,
    Region,
    /// The region, whose data is returned. If the transaction commits, the region retires.
    Merge,
    /// The region, whose leader keeps a view of it for a backup.
    Backup,
}

/// What a lock does if it meets another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OnConflict {
    Fail,
    /// Waits, unless the other lock covers the whole region. Those are taken in any order, so
    /// waiting for one while holding a lock could cause a deadlock.
    WaitForKeys,
    Wait,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Lock<'a> {
    /// Set by the leader. The share is executed at this time.
    pub(crate) time: u64,
    pub(crate) home: Home,
    /// The version of the region for which the request was cut.
    pub(crate) version: u64,
    pub(crate) scope: Scope,
    pub(crate) on_conflict: OnConflict,
    /// An encoded request. At the home, it includes the session.
    pub(crate) share: &'a [u8],
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Commit<'a> {
    /// Set by the leader, and only for a merge.
    pub(crate) time: u64,
    pub(crate) lock: Index,
    pub(crate) skips: Skips,
    /// The locks in other regions whose shares must be executed.
    pub(crate) others: Vec<(Ticket, Skips)>,
    /// For the session, unless it's too large.
    pub(crate) response: Option<&'a [u8]>,
    /// What a [`Scope::Merge`] has returned.
    pub(crate) merged: Option<&'a [u8]>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Repaired {
    /// Higher than that of any earlier repair of the region.
    pub(crate) era: u64,
    /// These are from the region's row, which may know more than the survivor.
    pub(crate) conf_ver: u64,
    pub(crate) plan: u64,
    pub(crate) peers: Vec<Peer>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step<'a> {
    /// Locks a share, and returns [`Locked`](super::results::Locked).
    Lock(Lock<'a>),
    /// Like the results of [`Step::Lock`], but with skips. Fails if the lock is gone.
    Try {
        lock: Index,
        skips: Skips,
    },
    /// Returns whether the lock was still there, and the transaction is thus committed.
    Commit(Commit<'a>),
    /// Removes a lock if it's there, and executes its share if there is a verdict.
    Finish {
        lock: Index,
        verdict: Option<Skips>,
    },
    /// Aborts the transaction of a home's lock unless it's committed, and returns the verdict for
    /// the lock `asker`.
    Resolve {
        lock: Index,
        asker: Ticket,
    },
    /// Deletes the records of these transactions.
    Forget(Vec<Index>),
    /// Splits off a reserved child, provided that the epoch is exactly this one.
    Split {
        at: &'a [u8],
        child: RegionId,
        epoch: Epoch,
    },
    /// Copies a plan from the directory.
    SetPeers {
        plan: u64,
        peers: Vec<Peer>,
    },
    Directory(Change),
    /// Returns the verdict for the lock `asker` if a record has one. Otherwise, aborts all
    /// transactions of this generation.
    ResolveGeneration {
        generation: u64,
        asker: Ticket,
    },
    /// The first entry after a repair, which may have lost others. No leader proposes it.
    Repaired(Repaired),
}

impl Step<'_> {
    pub(crate) fn may_split(body: &[u8]) -> bool {
        matches!(body, [STEP, SPLIT | DIRECTORY, ..])
    }

    /// Returns the lock of a [`Step::Finish`], without decoding any other step.
    pub(crate) fn finished_lock(body: &[u8]) -> Option<Index> {
        Reader::new(body.strip_prefix(&[STEP, FINISH])?).number(WHAT).ok()
    }

    /// Returns whether the leader must put its time into this step.
    pub(crate) fn needs_time(&self) -> bool {
        matches!(self, Step::Lock(_) | Step::Commit(Commit { merged: Some(_), .. }))
    }

    /// Returns whether a leader sends this step again and again, until it sees the effect.
    pub(crate) fn is_repeated(&self) -> bool {
        matches!(
            self,
            Step::Resolve { .. }
                | Step::ResolveGeneration { .. }
                | Step::Split { .. }
                | Step::SetPeers { .. }
                | Step::Directory(_)
        )
    }

    pub(crate) fn set_time(&mut self, now: u64) {
        if let Step::Lock(Lock { time, .. }) | Step::Commit(Commit { time, .. }) = self {
            *time = now;
        }
    }

    pub(crate) fn encode(&self) -> Bytes {
        let share_bytes = if let Step::Lock(lock) = self { lock.share.len() } else { 0 };
        let mut body = Vec::with_capacity(32 + share_bytes);
        let out = &mut body;
        out.push(STEP);
        match self {
            Step::Lock(lock) => {
                out.push(0);
                lock.put(out);
            }
            Step::Try { lock, skips } => {
                out.push(1);
                codec::put_number(out, *lock);
                skips.put(out);
            }
            Step::Commit(Commit { time, lock, skips, others, response, merged }) => {
                out.push(2);
                codec::put_number(out, *time);
                codec::put_number(out, *lock);
                skips.put(out);
                put_verdicts(out, others);
                codec::put_optional(out, *response);
                codec::put_optional(out, *merged);
            }
            Step::Finish { lock, verdict } => {
                out.push(FINISH);
                codec::put_number(out, *lock);
                out.push(u8::from(verdict.is_some()));
                verdict.iter().for_each(|skips| skips.put(out));
            }
            Step::Resolve { lock, asker } => {
                out.push(4);
                codec::put_number(out, *lock);
                asker.put(out);
            }
            Step::Forget(records) => {
                out.push(5);
                codec::put_number(out, records.len() as u64);
                records.iter().for_each(|index| codec::put_number(out, *index));
            }
            Step::Split { at, child, epoch } => {
                out.push(SPLIT);
                codec::put_string(out, at);
                codec::put_number(out, child.0);
                codec::put_epoch(out, *epoch);
            }
            Step::SetPeers { plan, peers } => {
                out.push(7);
                codec::put_number(out, *plan);
                put_peers(out, peers);
            }
            Step::Directory(change) => {
                out.push(DIRECTORY);
                change.put(out);
            }
            Step::ResolveGeneration { generation, asker } => {
                out.push(9);
                codec::put_number(out, *generation);
                asker.put(out);
            }
            Step::Repaired(Repaired { era, conf_ver, plan, peers }) => {
                out.push(10);
                [era, conf_ver, plan].into_iter().for_each(|it| codec::put_number(out, *it));
                put_peers(out, peers);
            }
        }
        body.into()
    }

    /// Decodes and checks a step, or returns `None` if this is another kind of command.
    pub(crate) fn decode(body: &[u8]) -> Result<Option<Step<'_>>, CodecError> {
        let [STEP, rest @ ..] = body else { return Ok(None) };
        let from = &mut Reader::new(rest);
        let step = match from.u8(WHAT)? {
            0 => {
                let lock = Lock::read(from)?;
                Ops::read(lock.share)?.try_for_each(|op| op.map(drop))?;
                Step::Lock(lock)
            }
            1 => Step::Try { lock: from.number(WHAT)?, skips: Skips::read(from)? },
            2 => Step::Commit(Commit {
                time: from.number(WHAT)?,
                lock: from.number(WHAT)?,
                skips: Skips::read(from)?,
                others: read_verdicts(from)?,
                response: from.optional(usize::MAX, WHAT)?,
                merged: from.optional(usize::MAX, WHAT)?,
            }),
            FINISH => Step::Finish {
                lock: from.number(WHAT)?,
                verdict: from.flag(WHAT)?.then(|| Skips::read(from)).transpose()?,
            },
            4 => Step::Resolve { lock: from.number(WHAT)?, asker: Ticket::read(from)? },
            5 => Step::Forget(read_list(from, |from| from.number(WHAT))?),
            SPLIT => Step::Split {
                at: from.string(BOUND_BYTES_MAX, WHAT)?,
                child: RegionId(from.number(WHAT)?),
                epoch: from.epoch()?,
            },
            7 => Step::SetPeers { plan: from.number(WHAT)?, peers: read_peers(from)? },
            DIRECTORY => Step::Directory(Change::read(from)?),
            9 => Step::ResolveGeneration {
                generation: from.number(WHAT)?,
                asker: Ticket::read(from)?,
            },
            10 => Step::Repaired(Repaired {
                era: from.number(WHAT)?,
                conf_ver: from.number(WHAT)?,
                plan: from.number(WHAT)?,
                peers: read_peers(from)?,
            }),
            _ => return Err(CodecError::Malformed { what: WHAT }),
        };
        from.end(WHAT)?;
        Ok(Some(step))
    }
}

impl<'a> Lock<'a> {
    pub(crate) fn ops(&self) -> impl Iterator<Item = Op<&'a [u8]>> + use<'a> {
        Ops::read(self.share).into_iter().flatten().flatten()
    }

    pub(crate) fn session(&self) -> Option<Session> {
        Ops::read(self.share).ok()?.session
    }

    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        codec::put_number(out, self.time);
        self.home.put(out);
        codec::put_number(out, self.version);
        out.extend([self.scope as u8, self.on_conflict as u8]);
        codec::put_string(out, self.share);
    }

    pub(crate) fn read(from: &mut Reader<'a>) -> Result<Lock<'a>, CodecError> {
        const SCOPES: [Scope; 4] = [Scope::Keys, Scope::Region, Scope::Merge, Scope::Backup];
        const CONFLICTS: [OnConflict; 3] =
            [OnConflict::Fail, OnConflict::WaitForKeys, OnConflict::Wait];
        let malformed = CodecError::Malformed { what: WHAT };
        Ok(Lock {
            time: from.number(WHAT)?,
            home: Home::read(from)?,
            version: from.number(WHAT)?,
            scope: *SCOPES.get(usize::from(from.u8(WHAT)?)).ok_or(malformed)?,
            on_conflict: *CONFLICTS.get(usize::from(from.u8(WHAT)?)).ok_or(malformed)?,
            share: from.string(usize::MAX, WHAT)?,
        })
    }
}

impl Home {
    /// Returns the home, unless that is the lock's own region.
    pub(crate) fn region(self) -> Option<RegionId> {
        match self {
            Home::First | Home::Here { .. } => None,
            Home::Locked(Ticket { region, .. }) | Home::In { region, .. } => Some(region),
        }
    }

    pub(crate) fn ticket(self) -> Option<Ticket> {
        if let Home::Locked(ticket) = self { Some(ticket) } else { None }
    }

    /// Returns the step that asks the home for its verdict on a lock in another region.
    pub(crate) fn question(self, asker: Ticket) -> Option<(RegionId, Step<'static>)> {
        match self {
            Home::First | Home::Here { .. } => None,
            Home::Locked(home) => Some((home.region, Step::Resolve { lock: home.index, asker })),
            Home::In { region, generation } => {
                Some((region, Step::ResolveGeneration { generation, asker }))
            }
        }
    }

    fn put(self, out: &mut Vec<u8>) {
        let (kind, numbers): (u8, &[u64]) = match self {
            Home::First => (0, &[]),
            Home::Locked(Ticket { region, index }) => (1, &[region.0, index]),
            Home::Here { generation } => (2, &[generation]),
            Home::In { region, generation } => (3, &[region.0, generation]),
        };
        out.push(kind);
        numbers.iter().for_each(|number| codec::put_number(out, *number));
    }

    fn read(from: &mut Reader<'_>) -> Result<Home, CodecError> {
        Ok(match from.u8(WHAT)? {
            0 => Home::First,
            1 => Home::Locked(Ticket::read(from)?),
            2 => Home::Here { generation: from.number(WHAT)? },
            3 => Home::In { region: RegionId(from.number(WHAT)?), generation: from.number(WHAT)? },
            _ => return Err(CodecError::Malformed { what: WHAT }),
        })
    }
}

impl Ticket {
    pub(crate) fn put(self, out: &mut Vec<u8>) {
        codec::put_number(out, self.region.0);
        codec::put_number(out, self.index);
    }

    pub(crate) fn read(from: &mut Reader<'_>) -> Result<Ticket, CodecError> {
        Ok(Ticket { region: RegionId(from.number(WHAT)?), index: from.number(WHAT)? })
    }
}

impl Skips {
    /// Adds a position, which must come after all others.
    pub(crate) fn push(&mut self, at: u32) {
        match self.0.last_mut() {
            Some(last) if last.end == at => last.end += 1,
            _ => self.0.push(at..at + 1),
        }
    }

    pub(crate) fn contains(&self, at: u32) -> bool {
        let next = self.0.partition_point(|range| range.end <= at);
        self.0.get(next).is_some_and(|range| range.start <= at)
    }

    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        codec::put_number(out, self.0.len() as u64);
        for range in &self.0 {
            codec::put_number(out, range.start.into());
            codec::put_number(out, range.end.into());
        }
    }

    pub(crate) fn read(from: &mut Reader<'_>) -> Result<Skips, CodecError> {
        let malformed = CodecError::Malformed { what: WHAT };
        let position =
            |from: &mut Reader<'_>| u32::try_from(from.number(WHAT)?).map_err(|_| malformed);
        let ranges = read_list(from, |from| Ok(position(from)?..position(from)?))?;

        let is_sorted = ranges.iter().flat_map(|range| [range.start, range.end]).is_sorted();
        is_sorted.then_some(Skips(ranges)).ok_or(malformed)
    }
}

pub(crate) fn put_verdicts(out: &mut Vec<u8>, verdicts: &[(Ticket, Skips)]) {
    codec::put_number(out, verdicts.len() as u64);
    for (ticket, skips) in verdicts {
        ticket.put(out);
        skips.put(out);
    }
}

pub(crate) fn read_verdicts(from: &mut Reader<'_>) -> Result<Vec<(Ticket, Skips)>, CodecError> {
    read_list(from, |from| Ok((Ticket::read(from)?, Skips::read(from)?)))
}

fn read_list<T>(
    from: &mut Reader<'_>,
    item: impl Fn(&mut Reader<'_>) -> Result<T, CodecError>,
) -> Result<Vec<T>, CodecError> {
    (0..from.count(1, WHAT)?).map(|_| item(from)).collect()
}

#[cfg(test)]
mod tests;
