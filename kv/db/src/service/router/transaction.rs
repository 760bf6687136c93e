//! Coordinates a request that spans regions, as a step function. It saves nothing.
//!
//! This is a two-phase commit with the locks in the replicated state. Every request names its keys
//! in advance, so it needs no versions of values. The *home* is the region of the smallest key, or
//! in a batch, that of its first request.
//!
//! | step | where | effect |
//! |---|---|---|
//! | `Lock` | all, in parallel | Locks, and returns what the share would return. The home also checks the session. |
//! | `Try` | all | Only if a failed check cancels operations that later results may depend on. |
//! | `Commit` | home | If its lock is still there: executes its share, and keeps a *record* of the verdicts. **The client is answered.** |
//! | `Finish` | all others | Executes the share, and unlocks. |
//! | `Forget` | home | Deletes the record, once every `Finish` is applied. |
//!
//! **If the coordinator dies**, the leader of a region with an old lock asks the home to resolve it.
//! The verdict is to commit only if a record names the very ticket. Otherwise, the home must rule
//! out a late `Commit`, although its own lock may have yet to arrive. So each lock names the home's
//! *generation*, the home moves on to the next one, and `Commit` needs the current one. Clocks thus
//! decide when a lock is resolved, but never how. The coordinator itself only discards locks before
//! it sends `Commit`, or once that has certainly failed.
//!
//! **The home goes first** if whole regions are locked, or if some stores know no generations. The
//! other locks then name its ticket, and resolving one removes the home's lock.
//!
//! **Deadlocks.** Parallel locks on keys never wait. After a conflict, the coordinator releases the
//! locks beyond it, waits for that one lock, and then asks for the rest again. Locks on whole
//! regions do wait in parallel, but no lock waits for one of those while it holds another.
//!
//! **Splits.** If a region refuses its share as outdated, the other locks are kept while the request
//! is cut again. They hold back further splits, which could otherwise outrun a wide request for good.
//!
//! # Compared with TinyKV's Percolator
//!
//! | TinyKV | here |
//! |---|---|
//! | the primary key | The *home*, which is the region of the first request's smallest key. Every other lock names it. |
//! | the start timestamp, as an id | The home, and the index of the lock in its log. |
//! | `KvPrewrite` | `Lock` locks the keys of a share, and returns the results that it would have. No value is written yet. |
//! | the families `lock` and `write` | Locks and records are in a family that clients can't reach. `Cf::Lock` and `Cf::Write` exist, but the store puts nothing of its own there. |
//! | a write conflict | There is none, since a transaction reads under its locks. A request for a locked key waits. |
//! | `KvCommit` of the primary key | `Commit` executes the home's share if its lock is still there, and records which other locks are to be executed. This entry decides the outcome. |
//! | `KvCommit` of the other keys | `Finish` executes a share if it carries a *verdict*: the home's word that this lock is part of a committed transaction. |
//! | latches | None. A region applies one entry at a time. |
//! | `KvBatchRollback` | `Finish` without a verdict only unlocks. |
//! | a lock's time to live | A lock has none. The region's leader notes how long it has seen the lock, and acts by itself. In TinyKV, another client does. |
//! | `KvCheckTxnStatus` | The home looks for a record that names the lock. The answer is always final. |
//! | `KvResolveLock` | The region's leader sends `Finish` with that answer. |
//! | the rollback marker | The home's *generation*, one number for all transactions. Each lock names it, a rollback raises it, and a late commit then fails. A late lock gets a new index, which no record names, so it is discarded. |
//! | `KvGet` at a timestamp | A linearizable read of the only value. If the key is locked, the read waits. |
//! | several reads at one timestamp | The store looks at all regions until two looks agree, with no write in between. After three looks, or at a lock, it uses a transaction. |
//! | `KvScan` | A range is read like several keys, but any lock in its regions is in its way. Outside of a transaction, `SCAN`, `KEYS` and `DBSIZE` read each region at another moment. |
//! | the commit timestamp | None. The locks and the logs order the transactions. A lock does have a time, but only for the expiry of keys. |

mod walk;

use bytes::Bytes;
use raft::Index;
use raftstore::{Refusal, RegionId};

use self::walk::walk;
use super::cut::{self, Map, Share};
use crate::command::answer::{Answer, Error};
use crate::command::remedy::Remedy;
use crate::command::results::Locked;
use crate::command::step::{Commit, Home, Lock, OnConflict, Scope, Skips, Step, Ticket};
use crate::command::{Op, OpResult, Request, Response};
use crate::machine::sessions::RESPONSE_BYTES_KEPT;

/// How often a transaction waits for the directory, before it lets its locks go.
const CUTS_MAX: u32 = 8;

/// A chain of checks takes a try for each link, which other requests must not wait for.
const SHARED_TRIES_MAX: u32 = 4;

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
    /// The position of the home's share.
    home: usize,
    /// The home's generation as far as it is known, or `None` if the home goes first.
    generation: Option<u64>,
    /// The last locks have met another one.
    has_conflict: bool,
    cuts_left: u32,
    tries: u32,
    is_shared: bool,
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
            home: 0,
            generation: None,
            has_conflict: false,
            cuts_left: 0,
            tries: 0,
            is_shared: false,
            phase: Phase::Locking(Vec::new(), OnConflict::Wait),
            releases: Vec::new(),
        }
    }

    /// Allows [`Next::Cut`]. The shares must be those of the whole request.
    pub(crate) fn following_splits(self) -> Transaction {
        Transaction { cuts_left: CUTS_MAX, ..self }
    }

    /// Aborts with a final error rather than try many times, since it serves several requests.
    pub(crate) fn shared(self) -> Transaction {
        Transaction { is_shared: true, ..self }
    }

    /// Takes all locks at once. The request must have no range.
    pub(crate) fn at_once(self, home: RegionId, generation: u64) -> Transaction {
        let home = self.regions().position(|region| region == home).expect("the home has a share");
        Transaction { home, generation: Some(generation), ..self }
    }

    /// Returns the home and the last that it has said about its generation.
    pub(crate) fn generation(&self) -> Option<(RegionId, u64)> {
        Some((self.shares[self.home].region, self.generation?))
    }

    /// Replaces the shares, and keeps the locks of those that stay the same. The others' locks name
    /// the home's, so they go with it.
    pub(crate) fn cut_again(&mut self, map: &Map<'_>) {
        let shares = map.cut(&self.request.ops, None);
        let home = shares.iter().position(|share| *share == self.shares[self.home]);
        if home.is_none() {
            self.release_from(0);
            self.generation = self.generation.and(Some(0));
        }
        self.home = home.unwrap_or(0);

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
        self.ticket(self.home)
    }

    pub(crate) fn regions(&self) -> impl Iterator<Item = RegionId> {
        self.shares.iter().map(|share| share.region)
    }

    /// Returns whether it has asked for the commit, and can thus no longer abort at will.
    pub(crate) fn is_committing(&self) -> bool {
        matches!(self.phase, Phase::Committing(_))
    }

    /// Returns whether it has asked for a lock that another transaction holds.
    pub(crate) fn has_conflict(&self) -> bool {
        self.has_conflict
    }

    pub(crate) fn has_many_tries(&self) -> bool {
        self.tries > SHARED_TRIES_MAX
    }

    /// Returns whether it will hold up all requests to its regions.
    pub(crate) fn locks_regions(&self) -> bool {
        self.scope(0) != Scope::Keys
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

    /// Returns the positions of all shares but the home's.
    fn others(&self) -> impl Iterator<Item = usize> {
        (0..self.shares.len()).filter(|at| *at != self.home)
    }

    fn release_from(&mut self, first: usize) {
        for at in first..self.shares.len() {
            self.releases.extend(self.ticket(at).map(|ticket| (ticket, None)));
            self.held[at] = None;
        }
    }

    fn abort(&mut self, why: Error) -> Next {
        self.release_from(0);
        Next::Aborted(match why {
            Error::Refused(Refusal::Timeout) if self.has_conflict => Error::Locked,
            // A lock whose outcome is unknown will be resolved as aborted.
            Error::Unknown(_) => Refusal::Timeout.into(),
            why => why,
        })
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
        let (mut conflict, mut failure, mut moved, mut executed) = (None, None, None, None);
        let generation = self.generation;
        for (&at, answer) in asked.iter().zip(answers) {
            match answer.and_then(read_locked) {
                Ok(Locked::Executed(results)) => executed = Some(results),
                Ok(Locked::Outdated(current)) => self.generation = Some(current),
                Ok(Locked::Held(_, results)) if results.len() < self.shares[at].ops.len() => {
                    failure = Some(mismatch());
                }
                Ok(Locked::Held(index, results)) => self.held[at] = Some(Held { index, results }),
                Err(Error::Locked) if on_conflict == OnConflict::Fail => {
                    conflict = conflict.or(Some(at));
                }
                Err(why) if has_moved(&why) => moved = Some(why),
                Err(why) => failure = failure.or(Some(why)),
            }
        }

        if let Some(results) = executed {
            self.release_from(0);
            return Ok(Next::Done(Ok(self.repeat(results))));
        }
        failure.map_or(Ok(()), Err)?;

        if self.generation != generation {
            self.release_from(0);
        } else if let Some(at) = conflict {
            self.release_from(at);
        }
        self.has_conflict = conflict.is_some();

        if let Some(why) = moved {
            self.cuts_left = self.id().and(self.cuts_left.checked_sub(1)).ok_or(why)?;
            self.phase = Phase::Locking(Vec::new(), on_conflict);
            return Ok(Next::Cut);
        }
        let missing: Vec<usize> =
            (0..self.held.len()).filter(|at| self.held[*at].is_none()).collect();
        if missing.is_empty() { Ok(self.conclude()) } else { self.lock(missing) }
    }

    fn lock(&mut self, mut missing: Vec<usize>) -> Result<Next, Error> {
        let is_in_turn = self.has_conflict || (self.generation.is_none() && self.id().is_none());
        if is_in_turn {
            missing.truncate(1);
        }
        let scope = self.scope(missing[0]);
        let on_conflict = match missing[..] {
            [0] if is_in_turn => OnConflict::Wait,
            [at] if is_in_turn || at + 1 == self.shares.len() => OnConflict::WaitForKeys,
            _ if scope == Scope::Keys => OnConflict::Fail,
            _ => OnConflict::WaitForKeys,
        };

        let mut steps = Vec::with_capacity(missing.len());
        for &at in &missing {
            let Share { region, version, ref ops, .. } = self.shares[at];
            let session = self.request.session.filter(|_| at == self.home);
            let share = &Request { session, ..Request::new(ops.clone()) }.encode()?;
            let lock =
                Lock { time: 0, home: self.home_for(at), version, scope, on_conflict, share };
            steps.push((region, Step::Lock(lock).encode()));
        }
        self.phase = Phase::Locking(missing, on_conflict);
        Ok(Next::Ask(steps))
    }

    fn home_for(&self, at: usize) -> Home {
        match self.generation() {
            Some((_, generation)) if at == self.home => Home::Here { generation },
            Some((region, generation)) => Home::In { region, generation },
            None => self.id().map_or(Home::First, Home::Locked),
        }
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
            Purpose::Request => {
                let joined = cut::join(&self.request.ops, self.shares.iter().zip(self.results()));
                walk(&self.request, joined, &mut self.skips)
            }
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

        self.tries += 1;
        if self.is_shared && self.has_many_tries() {
            return self.abort(Error::Rejected("too many checks depend on each other".to_owned()));
        }
        let try_again = |(share, held): (&Share, &Held)| {
            (share.region, Step::Try { lock: held.index, skips: share.skips(&self.skips) }.encode())
        };
        Next::Ask(self.shares.iter().zip(self.held.iter().flatten()).map(try_again).collect())
    }

    /// Returns the verdict for a share other than the home's, unless it has nothing to execute.
    fn verdict(&self, at: usize) -> Option<Skips> {
        let share = &self.shares[at];
        let skips = share.skips(&self.skips);
        let writes =
            |(op, at): (&Op, u32)| !op.is_read_only() && !op.is_check() && !skips.contains(at);
        (self.purpose == Purpose::Merge || share.ops.iter().zip(0..).any(writes)).then_some(skips)
    }

    fn commit(&mut self, results: Vec<OpResult>) -> Next {
        let home = self.id().expect("all locks are held");
        let others = self.others().filter_map(|at| self.ticket(at).zip(self.verdict(at)));
        let response = Response { results };
        let kept = self.request.session.map(|_| response.encode());
        let merged = (self.purpose == Purpose::Merge).then(|| concatenated(self.results()));

        let commit = Commit {
            time: 0,
            lock: home.index,
            skips: self.shares[self.home].skips(&self.skips),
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

        let releases: Vec<_> =
            self.others().filter_map(|at| Some((self.ticket(at)?, self.verdict(at)))).collect();
        self.releases.extend(releases);
        Ok(Next::Done(Ok(match self.purpose {
            Purpose::Request => self.repeat(response.results),
            _ => response,
        })))
    }
}

/// Returns whether a region has split or merged since the request was cut.
fn has_moved(why: &Error) -> bool {
    matches!(why, Error::Refused(Refusal::RegionNotFound(_)))
        || (Remedy::of(why) == Remedy::Reroute && *why != Error::Locked)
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
