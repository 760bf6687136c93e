//! Applies the steps of transactions. `router/transaction` explains the protocol.
//!
//! A share is executed twice: on a copy when it's locked, for the results, and for good when the
//! transaction has committed. Its keys are locked in between, and both runs use the time of the
//! lock, so they do the same.

use raft::Index;
use raftstore::{Epoch, Refusal, Region};

use super::apply::{Action, Applying};
use super::ranges;
use crate::command::admin::Admin;
use crate::command::answer::{Answer, Error};
use crate::command::results::Locked;
use crate::command::step::{Commit, Home, Lock, Scope, Skips, Ticket};
use crate::command::{Condition, Op, OpResult, Response};
use crate::engine::rows::ledger::{self, Claim, Facts, SavedLock};
use crate::engine::{RegionData, WriteBatch};
use crate::machine::execute::{self, ReadBudget};
use crate::machine::sessions;

impl Applying<'_> {
    /// Refuses an action that meets the lock of a transaction. Otherwise, marks the keys that it is
    /// about to write, so that a read across regions notices. Steps see to both themselves.
    pub(super) fn isolate_from_transactions(
        &mut self,
        action: &Action<'_>,
        data: &RegionData,
    ) -> Result<(), Error> {
        if let Action::Request(request) = action {
            let facts = Facts::of(data).unwrap_or_default();
            execute::check_locks(facts, request.ops.clone().flatten(), self.region, data)?;
            let mut marks = self.shared.marks.lock();
            request.ops.clone().flatten().for_each(|op| marks.note(&op));
        } else if let Action::Admin(Admin::SetOffset { .. }) = action {
            // This moves deadlines, so a locked share might no longer do what it has promised.
            if Claim::WHOLE.obstacle(data).is_some() {
                return Err(Error::Locked);
            }
            self.shared.marks.lock().note_everything();
            self.news.has_unlocked = true;
        }
        Ok(())
    }

    pub(super) fn lock(&mut self, lock: &Lock<'_>, batch: &mut WriteBatch<'_>) -> Answer {
        let region = self.region;
        let facts = Facts::of(batch.data()).filter(|facts| !facts.is_retired);
        let facts = facts.ok_or(Refusal::RegionNotFound(region.id))?;
        if lock.version != region.epoch.version {
            let asked = Epoch { version: lock.version, ..region.epoch };
            return Err(Refusal::EpochNotMatch { asked, current: Box::new(region.clone()) }.into());
        }
        if let Some(key) = lock.ops().find_map(|op| execute::first_outside(&op, region)) {
            return Err(Error::key_not_in(region, key));
        }

        if is_outdated(lock, facts) {
            return Ok(Locked::Outdated(facts.generation).wrap());
        }

        let claim = Claim::of_lock(lock);
        if claim.obstacle(batch.data()).is_some() {
            return Err(Error::Locked);
        }
        let earlier = lock.session().and_then(|it| sessions::earlier(it, region, batch.data()));
        if let Some(answer) = earlier {
            return Ok(Locked::Executed(answer?.results).wrap());
        }
        if lock.scope == Scope::Merge {
            ranges::check_mergeable(region, batch.data())?;
        }

        batch.time = batch.time.max(lock.time);
        let lock = Lock { time: batch.time, ..*lock };
        let ticket = self.at.index + ledger::offset(batch.data());
        ledger::add_lock(batch, ticket, &lock, &claim);

        let results = match lock.scope {
            _ if !self.wanted => Vec::new(),
            Scope::Merge => ranges::export(region, batch),
            _ => rehearse(&lock, &Skips::default(), region, batch),
        };
        Ok(Locked::Held(ticket, results).wrap())
    }

    pub(super) fn try_again(
        &self,
        index: Index,
        skips: &Skips,
        batch: &mut WriteBatch<'_>,
    ) -> Answer {
        let saved = SavedLock::of(batch.data(), index).ok_or(Error::Locked)?;
        let results = self.wanted.then(|| rehearse(&saved.lock(), skips, self.region, batch));
        Ok(Locked::Held(index, results.unwrap_or_default()).wrap())
    }

    pub(super) fn commit(&mut self, commit: &Commit<'_>, batch: &mut WriteBatch<'_>) -> Answer {
        let is_committed = self.commit_if_locked(commit, batch);
        Ok(Response { results: vec![OpResult::Exists(is_committed)] })
    }

    fn commit_if_locked(&mut self, commit: &Commit<'_>, batch: &mut WriteBatch<'_>) -> bool {
        let Some(saved) = self.unlock(commit.lock, batch) else { return false };
        let lock = saved.lock();
        if is_outdated(&lock, Facts::of(batch.data()).unwrap_or_default()) {
            return false;
        }

        // A later command of the session may have overtaken this one.
        let session = lock.session();
        if session.is_some_and(|it| sessions::earlier(it, self.region, batch.data()).is_some()) {
            return false;
        }
        if let Some(merged) = commit.merged {
            batch.time = batch.time.max(commit.time);
            if !self.absorb(merged, batch) {
                return false;
            }
        }

        self.execute(&lock, &commit.skips, batch);
        if let Some(session) = session {
            sessions::executed(session, commit.response, self.at.index, self.region, batch);
        }
        if !commit.others.is_empty() {
            ledger::add_record(batch, commit.lock, &commit.others);
        }
        true
    }

    pub(super) fn finish(
        &mut self,
        index: Index,
        verdict: Option<&Skips>,
        batch: &mut WriteBatch<'_>,
    ) {
        let Some((saved, skips)) = self.unlock(index, batch).zip(verdict) else { return };
        let lock = saved.lock();
        self.execute(&lock, skips, batch);

        if lock.scope == Scope::Merge {
            Facts::update(batch, |facts| facts.is_retired = true);
            self.news.changed.push(self.region.id);
        }
    }

    /// Returns the encoded skips if the asker's share must be executed.
    pub(super) fn resolve(
        &mut self,
        id: Index,
        asker: Ticket,
        batch: &mut WriteBatch<'_>,
    ) -> Answer {
        self.unlock(id, batch);

        // A repeated lock has another ticket, and isn't part of the transaction.
        let verdict = ledger::record(batch.data(), id).into_iter().find(|(it, _)| *it == asker);
        Ok(encode_verdict(verdict.map(|(_, skips)| skips)))
    }

    fn unlock(&mut self, index: Index, batch: &mut WriteBatch<'_>) -> Option<SavedLock> {
        let saved = SavedLock::take(batch, index)?;
        self.news.has_unlocked = true;
        Some(saved)
    }

    fn execute(&self, lock: &Lock<'_>, skips: &Skips, batch: &mut WriteBatch<'_>) {
        let mut marks = self.shared.marks.lock();
        lock.ops().for_each(|op| marks.note(&op));
        drop(marks);

        execute::locked_writes(lock, skips, self.region, batch);
    }
}

/// Like [`Applying::resolve`]. The home's lock may have yet to arrive, so removing it wouldn't do.
pub(super) fn resolve_generation(
    generation: u64,
    asker: Ticket,
    batch: &mut WriteBatch<'_>,
) -> Response {
    let verdict = ledger::verdict(batch.data(), asker);
    let is_current = Facts::of(batch.data()).is_some_and(|facts| facts.generation <= generation);
    if verdict.is_none() && is_current {
        Facts::update(batch, |facts| facts.generation = generation.saturating_add(1));
    }
    encode_verdict(verdict)
}

fn encode_verdict(verdict: Option<Skips>) -> Response {
    let encoded = verdict.map(|skips| {
        let mut out = Vec::new();
        skips.put(&mut out);
        out.into()
    });
    Response { results: vec![OpResult::Value(encoded)] }
}

/// Returns whether this is a home's lock, whose other locks may have been resolved as aborted.
fn is_outdated(lock: &Lock<'_>, facts: Facts) -> bool {
    matches!(lock.home, Home::Here { generation } if generation != facts.generation)
}

/// Returns the results that a share would have.
fn rehearse(
    lock: &Lock<'_>,
    skips: &Skips,
    region: &Region,
    batch: &mut WriteBatch<'_>,
) -> Vec<OpResult> {
    // These don't depend on the data, and a write to a copy would copy its path in the tree.
    let plain = |op| {
        matches!(op, Op::Put { condition: Condition::None, return_old: false, .. })
            .then_some(OpResult::Put { written: true, old: None })
    };
    if let Some(results) = lock.ops().map(plain).collect() {
        return results;
    }

    let before = batch.savepoint();
    let now = std::mem::replace(&mut batch.time, lock.time);

    let mut reads = ReadBudget::new(region, lock.time);
    let run = |(op, at)| match skips.contains(at) {
        true => OpResult::Exists(false),
        false => execute::run(&op, batch, &mut reads, /* wanted */ true),
    };
    let results = lock.ops().zip(0..).map(run).collect();

    batch.time = now;
    batch.roll_back(before);
    results
}
