//! Applies one committed entry, and answers its proposal: see [`KvRegion::apply`].

use std::sync::Arc;

use raft::{EntryRef, LogId, Term};
use raftstore::command::{Command, Content};
use raftstore::machine::Halt;
use raftstore::proposals::{ProposalFate, Proposals};
use raftstore::{Effects, Refusal, Region, RegionId, Unknown};

use super::callback::KvCallback;
use super::request::{COST_SHORT, Load, VALUES_FIT, carry_out, must_be_whole, run_whole};
use super::shared::Shared;
use super::{execute, sessions, transactions};
use crate::command::Response;
use crate::command::admin::Admin;
use crate::command::answer::{Answer, Error};
use crate::command::body::Body;
use crate::command::encoding::Ops;
use crate::command::step::{Commit, Step};
use crate::directory::Change;
use crate::engine::rows::ledger::{self, Claim, Facts};
use crate::engine::{MemEngine, RegionData, RegionState, WriteBatch};

/// A region and its pending commands.
#[derive(Debug)]
pub(super) struct KvRegion {
    pub(super) region: Arc<Region>,
    pub(super) proposals: Proposals<KvCallback>,
    /// See [`super::clock::AppliedTime::stamped_term`].
    pub(super) stamped_term: Term,
    /// Whether it has [`Facts`], and may thus have locks.
    pub(super) has_ledger: bool,
}

/// How to apply an entry.
pub(super) enum Todo<'a> {
    /// Empty, or of no interest to the state machine.
    Nothing,
    /// Save the region that an admin command has changed.
    SetRegion(Box<Region>),
    Run {
        ops: Ops<'a>,
        load: Load,
    },
    Admin(Admin),
    Step(Box<Step<'a>>),
    Refuse(Error),
}

/// An entry that is being applied.
pub(super) struct Applying<'a> {
    pub(super) region: &'a Region,
    pub(super) at: LogId,
    /// Whether a client waits for the response.
    pub(super) wanted: bool,
    pub(super) shared: &'a Shared,
    pub(super) news: &'a mut News,
}

/// What entries have done beyond the data of their region.
#[derive(Default)]
pub(super) struct News {
    pub(super) has_unlocked: bool,
    /// Regions that have changed, or whose rows have.
    pub(super) changed: Vec<RegionId>,
    /// The right half of a split.
    pub(super) child: Option<Box<(RegionState, RegionData)>>,
}

impl KvRegion {
    pub(super) fn new(state: &RegionState) -> KvRegion {
        let region = Arc::clone(&state.region);
        let stamped_term = state.applied.term;
        KvRegion { region, proposals: Proposals::default(), stamped_term, has_ledger: false }
    }

    /// Applies an entry, and gives the result to the client that is waiting for it. If the entry is
    /// invalid, it has no effect, and there is no result.
    pub(super) fn apply(
        &mut self,
        engine: &mut MemEngine,
        entry: EntryRef<'_>,
        effects: &mut Effects,
        shared: &Shared,
        news: &mut News,
    ) -> Result<(), Halt> {
        let halt = |why: String| Halt { region: self.region.id, at: entry.id, why };
        let content = Content::decode(entry.entry, self.region.id);
        let todo = match content.map_err(|error| halt(error.to_string()))? {
            Content::Application(command) => self.judge(&command).map_err(halt)?,
            Content::Admin(admin) => {
                let outcome = admin.apply(&self.region);
                effects.add(&outcome);
                outcome.region.map(Box::new).map_or(Todo::Nothing, Todo::SetRegion)
            }
            Content::Misplaced(command) => {
                Todo::Refuse(Refusal::RegionNotFound(command.region).into())
            }
            _ => return Err(halt("unknown kind of entry".to_owned())),
        };

        if todo.has_stamp() {
            self.stamped_term = entry.id.term;
        } else if matches!(&todo, Todo::Step(step) if matches!(**step, Step::Repaired(_))) {
            // The lost stores may have committed these, with effects in other regions.
            self.proposals.drain().for_each(|it| it.answer(Err(Unknown::LeaderLost.into())));
        }

        let callback = self.proposals.applied(entry.id, decided);
        let (region, wanted) = (&self.region, callback.is_some());
        let at = entry.id;
        let is_long = todo.is_long();
        let mut changed = None;
        let has_ledger = &mut self.has_ledger;
        let change = |batch: &mut WriteBatch<'_>| {
            let answer = if *has_ledger || matches!(todo, Todo::Step(_)) {
                let answer = Applying { region, at, wanted, shared, news }.run(todo, batch);
                *has_ledger = *has_ledger || Facts::of(batch.data()).is_some();
                answer
            } else {
                todo.run(region, at, batch, wanted)
            };
            effects.lead = batch.lead.or(effects.lead);
            changed.clone_from(&batch.region);
            answer
        };
        let answer = if is_long {
            engine.write_apart(region.id, at, change)
        } else {
            engine.write(region.id, at, change)
        };
        if is_long && self.has_ledger {
            // Until now, a read could find the old values with the new marks.
            shared.marks.lock().note_everything();
        }
        if let Some(region) = changed {
            self.region = Arc::new(region.clone());
            effects.region = Some(region);
            news.changed.push(self.region.id);
        }
        if let Some(callback) = callback {
            callback.answer(answer);
        }
        Ok(())
    }

    /// Answers all clients that are still waiting when the store stops.
    pub(super) fn shut_down(&mut self) {
        for callback in self.proposals.drain() {
            callback.answer(Err(Unknown::ShuttingDown.into()));
        }
    }

    /// Decides what to do with a command, after checking it against the current region.
    pub(super) fn judge<'a>(&self, command: &Command<'a>) -> Result<Todo<'a>, String> {
        if let Some(admin) = Admin::decode(command.body).map_err(|error| error.to_string())? {
            return Ok(Todo::Admin(admin));
        }
        if Body::of(command.body) == Some(Body::Step) {
            let step = Step::decode(command.body).map_err(|error| error.to_string())?;
            return Ok(step.map(Box::new).map_or(Todo::Nothing, Todo::Step));
        }

        let region = &self.region;
        let ops = Ops::read(command.body).map_err(|error| error.to_string())?;
        let mut outside = None;
        let mut load = Load::default();
        for op in ops.clone() {
            let op = op.map_err(|error| error.to_string())?;
            load.add(&op);
            outside = outside.or_else(|| execute::first_outside(&op, region));
        }
        // Membership changes don't affect the keys.
        if command.epoch.version != region.epoch.version {
            let (asked, current) = (command.epoch, Box::new(Region::clone(region)));
            return Ok(Todo::Refuse(Refusal::EpochNotMatch { asked, current }.into()));
        }
        Ok(match outside {
            Some(key) => Todo::Refuse(Error::key_not_in(region, key)),
            None => Todo::Run { ops, load },
        })
    }
}

impl Applying<'_> {
    /// Applies an entry in a region that may have locks.
    #[inline(never)]
    fn run(mut self, todo: Todo<'_>, batch: &mut WriteBatch<'_>) -> Answer {
        let (region, data) = (self.region, batch.data());
        match todo {
            Todo::Step(step) => return self.step(*step, batch),
            Todo::Run { ref ops, .. } => {
                let facts = Facts::of(data).unwrap_or_default();
                execute::check_locks(facts, ops.clone().flatten(), region, data)?;
                let mut marks = self.shared.marks.lock();
                ops.clone().flatten().for_each(|op| marks.note(&op));
            }
            // This moves deadlines, so a locked share might no longer do what it has promised.
            Todo::Admin(Admin::SetOffset { .. }) if Claim::WHOLE.obstacle(data).is_some() => {
                return Err(Error::Locked);
            }
            Todo::Admin(Admin::SetOffset { .. }) => {
                self.shared.marks.lock().note_everything();
                self.news.has_unlocked = true;
            }
            _ => {}
        }
        todo.run(region, self.at, batch, self.wanted)
    }

    fn step(&mut self, step: Step<'_>, batch: &mut WriteBatch<'_>) -> Answer {
        match step {
            Step::Lock(lock) => return self.lock(&lock, batch),
            Step::Try { lock, skips } => return self.try_again(lock, &skips, batch),
            Step::Commit(commit) => return self.commit(&commit, batch),
            Step::Resolve { lock, asker } => return self.resolve(lock, asker, batch),
            Step::ResolveGeneration { generation, asker } => {
                return Ok(transactions::resolve_generation(generation, asker, batch));
            }
            Step::Split { at, child, epoch } => return self.split(at, child, epoch, batch),
            Step::Directory(change) => return self.change_directory(&change, batch),
            Step::Finish { lock, verdict } => self.finish(lock, verdict.as_ref(), batch),
            Step::Forget(records) => records.into_iter().for_each(|id| ledger::forget(batch, id)),
            Step::Repaired(step) => self.repaired(step, batch),
            Step::SetPeers { plan, peers } => self.set_peers(plan, peers, batch),
        }
        Ok(Response::default())
    }
}

impl Todo<'_> {
    pub(super) fn is_long(&self) -> bool {
        match self {
            Todo::Run { load, .. } => load.cost > COST_SHORT,
            Todo::Step(step) => matches!(
                **step,
                Step::Split { .. }
                    | Step::Directory(Change::SplitFirst)
                    | Step::Commit(Commit { merged: Some(_), .. })
            ),
            other => matches!(other, Todo::Admin(Admin::SetOffset { .. })),
        }
    }

    fn has_stamp(&self) -> bool {
        match self {
            Todo::Run { ops, .. } => ops.time > 0,
            Todo::Step(step) => step.needs_time(),
            other => matches!(other, Todo::Admin(Admin::SetOffset { .. })),
        }
    }

    /// Executes the operations. If the response isn't `wanted`, it remains empty.
    fn run(self, region: &Region, at: LogId, batch: &mut WriteBatch<'_>, wanted: bool) -> Answer {
        match self {
            Todo::Nothing => Ok(Response::default()),
            Todo::SetRegion(region) => {
                batch.region = Some(*region);
                Ok(Response::default())
            }
            Todo::Admin(Admin::Stores(change)) => {
                Ok(Response { results: vec![execute::change_stores(batch, region, change)] })
            }
            Todo::Admin(Admin::SetOffset { time, offset }) => {
                batch.time = batch.time.max(time);
                execute::expiry::set_wall_offset(batch, region, offset);
                Ok(Response::default())
            }
            Todo::Step(_) => unreachable!("steps are applied with the ledger"),
            Todo::Refuse(error) => Err(error),
            Todo::Run { ops, load } => {
                batch.time = batch.time.max(ops.time);
                if load.values > VALUES_FIT && must_be_whole(&ops, region) {
                    return run_whole(&ops, load, at, region, batch);
                }
                match ops.session {
                    None => Ok(carry_out(ops, load, region, batch, wanted)),
                    Some(session) => sessions::run(session, at.index, region, batch, |batch| {
                        carry_out(ops, load, region, batch, true)
                    }),
                }
            }
        }
    }
}

/// Answers a client whose command this store will never apply.
pub(super) fn decided(fate: ProposalFate, callback: KvCallback) {
    callback.answer(Err(match fate {
        ProposalFate::Stale => Error::StaleCommand,
        ProposalFate::Overtaken => Unknown::Overtaken.into(),
    }));
}
