//! Coordinates a request that spans regions, as a step function. It saves nothing.
//!
//! This is a two-phase commit with the locks in the replicated state. Every request names its keys
//! in advance, so it needs no versions of values. The *home* is the region of the smallest key.
//!
//! | step | where | effect |
//! |---|---|---|
//! | `Lock` | home | Checks the session, locks, and returns what the share would return. Its ticket is the transaction's id. |
//! | `Lock` | all others | The same, in parallel. |
//! | `Try` | all | Only if a failed check cancels operations that later results may depend on. |
//! | `Commit` | home | If its lock is still there: executes its share, and keeps a *record* of the verdicts. **The client is answered.** |
//! | `Finish` | all others | Executes the share, and unlocks. |
//! | `Forget` | home | Deletes the record, once every `Finish` is applied. |
//!
//! **If the coordinator dies**, the leader of a region with an old lock sends `Resolve` to the home.
//! That removes the home's lock, so that a late `Commit` fails. The verdict is to commit only if a
//! record names the very ticket. Clocks thus decide when a lock is resolved, but never how. The
//! coordinator itself only discards locks before it sends `Commit`, or once that has certainly
//! failed.
//!
//! **Deadlocks.** Parallel locks on keys never wait. After a conflict, the coordinator releases the
//! locks beyond it, and takes the rest in the order of their keys, now waiting. Locks on whole
//! regions do wait in parallel, but no lock waits for one of those while it holds another.
//!
//! **Splits.** If a region refuses its share as outdated, the other locks are kept while the request
//! is cut again. They hold back further splits, which could otherwise outrun a wide request for good.

use bytes::Bytes;
use raft::Index;
use raftstore::{Refusal, RegionId};

use super::cut::{self, Map, Share};
use crate::command::answer::{Answer, Error};
use crate::command::remedy::Remedy;
use crate::command::results::Locked;
use crate::command::step::{Commit, Lock, OnConflict, Scope, Skips, Step, Ticket};
use crate::command::{Op, OpError, OpResult, Request, Response};
use crate::machine::execute::rules::{CANCELLED, Cancelled, Space};
use crate::machine::sessions::RESPONSE_BYTES_KEPT;

/// How often a transaction waits for the directory, before it lets its locks go.
const CUTS_MAX: u32 = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    Request,
    /// Of the second share's region into that of the first.
    Merge,
    /// The same, unless an operator has chosen where the second region starts.
    AutomaticMerge,
    /// Returns the results of all locks, one after the other.
    Backup,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Next {
    /// Send these steps, and pass their answers to [`Transaction::step`] in the same order.
    Ask(Vec<(RegionId, Bytes)>),
    /// Ask the latest directory whether this region may be merged automatically, and pass any error
    /// to [`Transaction::step`]. The region is locked, so a later `split` finds out about the merge.
    Consent(RegionId),
    /// Pass the latest directory to [`Transaction::cut_again`] in a moment, and go on without answers.
    Cut,
    Done(Answer),
    /// Nothing was done, and nothing will be.
    Aborted(Error),
}

/// A lock to release, with its verdict if it's part of a committed transaction.
pub(crate) type Release = (Ticket, Option<Skips>);

#[derive(Debug)]
struct Held {
    index: Index,
    results: Vec<OpResult>,
}

#[derive(Debug)]
enum Phase {
    /// Waits for the locks of these shares.
    Locking(Vec<usize>, OnConflict),
    Trying,
    Consenting,
    Committing(Response),
}

#[derive(Debug)]
pub(crate) struct Transaction {
    request: Request,
    purpose: Purpose,
    shares: Vec<Share>,
    /// For each share.
    held: Vec<Option<Held>>,
    /// The operations that the held results have skipped.
    skips: Skips,
    is_ordered: bool,
    cuts_left: u32,
    phase: Phase,
    releases: Vec<Release>,
}

impl Transaction {
    /// Creates a transaction whose first [step](Transaction::step) takes no answers.
    pub(crate) fn new(request: Request, purpose: Purpose, shares: Vec<Share>) -> Transaction {
        Transaction {
            request,
            purpose,
            held: shares.iter().map(|_| None).collect(),
            shares,
            skips: Skips::default(),
            is_ordered: false,
            cuts_left: 0,
            phase: Phase::Locking(Vec::new(), OnConflict::Wait),
            releases: Vec::new(),
        }
    }

    /// Allows [`Next::Cut`]. The shares must be those of the whole request.
    pub(crate) fn following_splits(self) -> Transaction {
        Transaction { cuts_left: CUTS_MAX, ..self }
    }

    /// Replaces the shares, and keeps the locks of those that stay the same. The others' locks name
    /// the home's, so they go with it.
    pub(crate) fn cut_again(&mut self, map: &Map<'_>) {
        let shares = map.cut(&self.request.ops, None);
        if shares.first() != self.shares.first() {
            self.release_from(0);
        }

        let mut held: Vec<Option<Held>> = shares.iter().map(|_| None).collect();
        for (share, lock) in self.shares.iter().zip(&mut self.held) {
            if let Some(at) = shares.iter().position(|it| it == share) {
                held[at] = lock.take();
            }
        }
        self.release_from(0);
        (self.shares, self.held) = (shares, held);
    }

    /// Returns the ticket at the home, for as long as that lock is held or committed.
    pub(crate) fn id(&self) -> Option<Ticket> {
        self.ticket(0)
    }

    pub(crate) fn regions(&self) -> impl Iterator<Item = RegionId> {
        self.shares.iter().map(|share| share.region)
    }

    /// Returns the locks that are no longer needed.
    pub(crate) fn take_releases(&mut self) -> Vec<Release> {
        std::mem::take(&mut self.releases)
    }

    /// Takes the answers to the last [`Next::Ask`]. If `is_late`, it aborts rather than ask again.
    pub(crate) fn step(&mut self, answers: Vec<Answer>, is_late: bool) -> Next {
        let next = match std::mem::replace(&mut self.phase, Phase::Trying) {
            Phase::Locking(asked, on_conflict) => self.on_locks(&asked, on_conflict, answers),
            Phase::Trying => self.on_tries(answers),
            Phase::Consenting => {
                answers.into_iter().collect::<Result<Vec<_>, _>>().map(|_| self.commit(Vec::new()))
            }
            Phase::Committing(response) => self.on_commit(response, answers),
        };
        match next {
            Ok(Next::Ask(_) | Next::Cut) if is_late => self.abort(Refusal::Timeout.into()),
            Ok(next) => next,
            Err(why) => self.abort(why),
        }
    }

    fn ticket(&self, at: usize) -> Option<Ticket> {
        let held = self.held.get(at)?.as_ref()?;
        Some(Ticket { region: self.shares[at].region, index: held.index })
    }

    fn release_from(&mut self, first: usize) {
        for at in first..self.shares.len() {
            self.releases.extend(self.ticket(at).map(|ticket| (ticket, None)));
            self.held[at] = None;
        }
    }

    fn abort(&mut self, why: Error) -> Next {
        self.release_from(0);
        // A lock whose outcome is unknown will be resolved as aborted.
        Next::Aborted(if matches!(why, Error::Unknown(_)) { Refusal::Timeout.into() } else { why })
    }

    fn scope(&self, at: usize) -> Scope {
        match self.purpose {
            Purpose::Merge | Purpose::AutomaticMerge if at > 0 => Scope::Merge,
            Purpose::Backup => Scope::Backup,
            Purpose::Request if !self.request.ops.iter().any(Op::is_range) => Scope::Keys,
            _ => Scope::Region,
        }
    }

    fn on_locks(
        &mut self,
        asked: &[usize],
        on_conflict: OnConflict,
        answers: Vec<Answer>,
    ) -> Result<Next, Error> {
        let mut conflict = None;
        let mut failure = None;
        let mut is_outdated = false;
        for (&at, answer) in asked.iter().zip(answers) {
            match answer.and_then(read_locked) {
                Ok(Locked::Executed(results)) => return Ok(Next::Done(Ok(self.repeat(results)))),
                Ok(Locked::Held(_, results)) if results.len() < self.shares[at].ops.len() => {
                    failure = Some(mismatch());
                }
                Ok(Locked::Held(index, results)) => self.held[at] = Some(Held { index, results }),
                Err(Error::Locked) if on_conflict == OnConflict::Fail => {
                    conflict = conflict.or(Some(at));
                }
                Err(why) if self.may_cut_again(&why) => is_outdated = true,
                Err(why) => failure = failure.or(Some(why)),
            }
        }
        failure.map_or(Ok(()), Err)?;

        if let Some(at) = conflict {
            self.release_from(at);
            self.is_ordered = true;
        }
        if is_outdated {
            self.cuts_left -= 1;
            self.phase = Phase::Locking(Vec::new(), on_conflict);
            return Ok(Next::Cut);
        }
        let missing: Vec<usize> =
            (0..self.held.len()).filter(|at| self.held[*at].is_none()).collect();
        if missing.is_empty() { Ok(self.conclude()) } else { self.lock(missing) }
    }

    fn may_cut_again(&self, why: &Error) -> bool {
        let is_gone = matches!(why, Error::Refused(Refusal::RegionNotFound(_)));
        let has_changed = is_gone || (Remedy::of(why) == Remedy::Reroute && *why != Error::Locked);
        has_changed && self.cuts_left > 0 && self.id().is_some()
    }

    fn lock(&mut self, mut missing: Vec<usize>) -> Result<Next, Error> {
        let home = self.id();
        if home.is_none() || self.is_ordered {
            missing.truncate(1);
        }
        let scope = self.scope(missing[0]);
        let on_conflict = match home {
            None => OnConflict::Wait,
            Some(_) if scope == Scope::Keys && !self.is_ordered && self.shares.len() > 2 => {
                OnConflict::Fail
            }
            Some(_) => OnConflict::WaitForKeys,
        };

        let mut steps = Vec::with_capacity(missing.len());
        for Share { region, version, ops, .. } in missing.iter().map(|at| &self.shares[*at]) {
            let session = self.request.session.filter(|_| home.is_none());
            let share = Request { session, ..Request::new(ops.clone()) }.encode();
            let share = &share?;
            let lock = Lock { time: 0, home, version: *version, scope, on_conflict, share };
            steps.push((*region, Step::Lock(lock).encode()));
        }
        self.phase = Phase::Locking(missing, on_conflict);
        Ok(Next::Ask(steps))
    }

    /// Returns the response that the session has kept.
    fn repeat(&self, mut results: Vec<OpResult>) -> Response {
        if let Some(why) = results.first().and_then(OpResult::exceeded) {
            results.resize(self.request.ops.len(), OpResult::Failed(why));
        }
        Response { results }
    }

    fn on_tries(&mut self, answers: Vec<Answer>) -> Result<Next, Error> {
        for (held, answer) in self.held.iter_mut().flatten().zip(answers) {
            match answer.and_then(read_locked)? {
                Locked::Held(_, results) if results.len() == held.results.len() => {
                    held.results = results;
                }
                _ => return Err(mismatch()),
            }
        }
        Ok(self.conclude())
    }

    fn results(&self) -> impl Iterator<Item = &[OpResult]> {
        self.held.iter().flatten().map(|held| &held.results[..])
    }

    /// Commits if the results are final, and otherwise tries the shares again.
    fn conclude(&mut self) -> Next {
        let results = match self.purpose {
            Purpose::Request => self.walk(),
            Purpose::Merge => Some(Vec::new()),
            Purpose::AutomaticMerge => {
                (self.purpose, self.phase) = (Purpose::Merge, Phase::Consenting);
                return Next::Consent(self.shares[1].region);
            }
            Purpose::Backup => Some(self.results().flatten().cloned().collect()),
        };
        if let Some(results) = results {
            return self.commit(results);
        }

        let try_again = |(share, held): (&Share, &Held)| {
            (share.region, Step::Try { lock: held.index, skips: share.skips(&self.skips) }.encode())
        };
        Next::Ask(self.shares.iter().zip(self.held.iter().flatten()).map(try_again).collect())
    }

    /// Goes through the results in order as a single region would, and updates the skips. Returns
    /// `None` if a result may depend on an operation that wasn't skipped, but should have been.
    ///
    /// If the request fails as a whole, there is just one result.
    fn walk(&mut self) -> Option<Vec<OpResult>> {
        const FULL: OpResult = OpResult::Failed(OpError::ResponseTooLarge);
        let Request { ops, partial, session, .. } = &self.request;
        let partial = *partial && session.is_none();
        let joined = cut::join(ops, self.shares.iter().zip(self.results()));
        let must_be_whole = !partial && !ops.iter().all(Op::is_read_only);

        let tried = std::mem::take(&mut self.skips);
        let mut results = Vec::with_capacity(ops.len());
        let mut space = Space::new();
        let mut cancelled = Cancelled::default();
        let mut is_outdated = false;
        for ((op, result), at) in ops.iter().zip(joined).zip(0..) {
            if cancelled.skips_next() {
                is_outdated |= !tried.contains(at);
                self.skips.push(at);
                results.push(CANCELLED);
                continue;
            }
            if is_outdated {
                return None;
            }

            let result = space.fit(op, result);
            if must_be_whole && result.exceeded().is_some() {
                self.skips = Skips(std::iter::once(0..ops.len() as u32).collect());
                return Some(vec![result]);
            }
            if partial && result == FULL {
                (at..ops.len() as u32).for_each(|at| self.skips.push(at));
                results.resize(ops.len(), FULL);
                break;
            }
            cancelled.note(op, &result);
            results.push(result);
        }
        Some(results)
    }

    /// Returns the verdict for a share other than the home's, unless it has nothing to execute.
    fn verdict(&self, at: usize) -> Option<Skips> {
        let share = &self.shares[at];
        let skips = share.skips(&self.skips);
        let writes = |(op, at): (&Op, u32)| {
            !op.is_read_only() && !matches!(op, Op::Check { .. }) && !skips.contains(at)
        };
        (self.purpose == Purpose::Merge || share.ops.iter().zip(0..).any(writes)).then_some(skips)
    }

    fn commit(&mut self, results: Vec<OpResult>) -> Next {
        let home = self.id().expect("all locks are held");
        let others = (1..self.shares.len()).filter_map(|at| self.ticket(at).zip(self.verdict(at)));
        let response = Response { results };
        let kept = self.request.session.map(|_| response.encode());
        let merged = (self.purpose == Purpose::Merge).then(|| concatenated(self.results()));

        let commit = Commit {
            time: 0,
            lock: home.index,
            skips: self.shares[0].skips(&self.skips),
            others: others.collect(),
            response: kept.as_deref().filter(|bytes| bytes.len() <= RESPONSE_BYTES_KEPT),
            merged: merged.as_deref(),
        };
        let step = Step::Commit(commit).encode();
        self.phase = Phase::Committing(response);
        Next::Ask(vec![(home.region, step)])
    }

    fn on_commit(&mut self, response: Response, mut answers: Vec<Answer>) -> Result<Next, Error> {
        match answers.pop().expect("a commit has one answer") {
            Ok(Response { results }) if results == [OpResult::Exists(true)] => {}
            // The locks were held for so long that another store has resolved them.
            Ok(_) => return Err(Error::Locked),
            // Only the home's log can tell now.
            Err(why) if why.is_unknown() => return Ok(Next::Done(Err(why))),
            Err(why) => return Err(why),
        }

        let others = 1..self.shares.len();
        let releases: Vec<_> =
            others.filter_map(|at| Some((self.ticket(at)?, self.verdict(at)))).collect();
        self.releases.extend(releases);
        Ok(Next::Done(Ok(match self.purpose {
            Purpose::Request => self.repeat(response.results),
            _ => response,
        })))
    }
}

fn read_locked(response: Response) -> Result<Locked, Error> {
    Locked::of(response).ok_or_else(mismatch)
}

pub(crate) fn mismatch() -> Error {
    Error::Rejected("another store has sent an invalid reply".to_owned())
}

fn concatenated<'a>(results: impl Iterator<Item = &'a [OpResult]>) -> Vec<u8> {
    let mut all = Vec::new();
    for result in results.flatten() {
        if let OpResult::Value(Some(bytes)) = result {
            all.extend_from_slice(bytes);
        }
    }
    all
}

#[cfg(test)]
mod tests;
