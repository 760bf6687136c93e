//! Runs programs one after the other on the same [`Workspace`], so that they can share a read and
//! a log entry.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft::LogId;
use raftstore::{Region, StoreId};

use super::workspace::{Found, Workspace};
use super::{Evaluate, Mode, Pace, Program, Script, SourceHash, computed};
use crate::command::limits::OPS_SHORT;
use crate::command::{Op, OpError, OpResult, RESPONSE_BYTES_MAX, Request, Response};
use crate::engine::{MemEngine, RegionState};
use crate::machine::execute::rules::{Cancelled, response_bytes};
use crate::redis::resp::{Output, Version};

/// No further program, or script of a pipeline, runs after this time or this many bytes.
const TIME_MAX: Duration = Pace::Quick.time();
const BYTES_MAX: u64 = 1 << 20;

/// Once this many calls of a script in a batch have been too slow for [`Pace::Brief`], its other calls
/// aren't tried at that pace. A single one may have been unlucky.
const OVERRUNS_MAX: usize = 2;

const FULL: OpResult = OpResult::Failed(OpError::ResponseTooLarge);

/// A program that may have to run several times.
#[derive(Debug)]
pub(crate) struct Task {
    pub(crate) program: Program,
    /// The same for each run, so that it asks for the same keys.
    pub(crate) seed: u64,
    pub(crate) pace: Pace,
    /// The keys to read: those that it names, or those that its last run has asked for.
    pub(crate) keys: BTreeSet<Bytes>,
}

/// The keys of a batch at one moment.
#[derive(Debug)]
pub(crate) struct Input {
    pub(crate) found: BTreeMap<Bytes, Found>,
    /// They may have been outdated even then, so only a commit can make the responses hold.
    pub(crate) is_guess: bool,
    /// That moment, in milliseconds since 1970.
    pub(crate) now: u64,
    /// See [`Workspace::time_of_day`].
    pub(crate) time_of_day: u64,
    /// See [`Pace::memory`].
    pub(crate) memory_max: u64,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// Read the keys of the tasks again, which have changed.
    Missed,
    Done {
        /// For the first tasks that have kept their pace. The others have had no effect, and must
        /// run again.
        responses: Vec<Draft>,
        /// The responses only hold if this succeeds. Without it, they held when the keys were read.
        commit: Option<Request>,
    },
}

/// A response that lacks the results of its [riders](Workspace::ride).
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Draft(pub(crate) Vec<Option<OpResult>>);

impl Draft {
    /// Takes what it lacks from the results of the commit that follow its checks.
    pub(crate) fn complete(self, riders: &mut impl Iterator<Item = OpResult>) -> Response {
        let results = self.0.into_iter().map_while(|result| result.or_else(|| riders.next()));
        Response { results: results.collect() }
    }
}

/// Returns the reads for these keys.
pub(crate) fn reads(keys: &BTreeSet<Bytes>) -> Request {
    let ops = keys.iter().flat_map(|key| {
        let expiry = |remaining| Op::ExpiresAt { key: key.clone(), remaining };
        [Op::get(key.clone()), expiry(false), expiry(true)]
    });
    Request::new(ops.collect())
}

/// Takes the results of [`reads`], or returns `None` if the values were too large.
pub(crate) fn found(keys: BTreeSet<Bytes>, results: &[OpResult]) -> Option<BTreeMap<Bytes, Found>> {
    use OpResult::{Integer, Value};
    let mut results = results.chunks(3);
    let find = |key| match *results.next()? {
        [Value(ref value), Integer(expires), Integer(remaining)] => {
            Some((key, Found { value: value.clone(), expires, remaining }))
        }
        _ => None,
    };
    keys.into_iter().map(find).collect()
}

/// Runs tasks until the batch is full. A task with [guards](Program::guards) must be alone.
pub(crate) fn run<'t>(
    tasks: impl IntoIterator<Item = &'t mut Task>,
    input: &Input,
    evaluate: Evaluate,
    clock: &dyn Fn() -> Duration,
) -> Outcome {
    let region = Region { version: raftstore::VERSION, ..Region::first(&[StoreId(1)]) };
    let region = Arc::new(region);
    let state = RegionState { region: Arc::clone(&region), applied: LogId::ZERO, time: input.now };
    let mut engine = MemEngine::new();
    engine.set_region(state);

    engine.write(region.id, LogId::ZERO, |data| {
        let mut workspace = Workspace::new(data, &region, &input.found, clock);
        workspace.time_of_day = input.time_of_day;
        let until = clock() + TIME_MAX;
        let bytes_max = workspace.bytes() + BYTES_MAX;

        let (mut responses, mut finished) = (Vec::new(), Vec::new());
        let mut guards = Vec::new();
        let mut held = 0;
        let mut overruns = Vec::new();
        for task in tasks {
            if task.pace == Pace::Brief && keeps_overrunning(&task.program, &overruns) {
                task.pace = Pace::Quick;
                continue;
            }

            // Commands are bounded, so they needn't wait behind scripts that may not be.
            match task.program.has_lua() {
                true => workspace.begin(task.seed, task.pace, input.memory_max),
                false => workspace.begin(task.seed, task.pace.max(Pace::Quick), u64::MAX),
            }

            let riders = workspace.riders.len();
            if let Some(response) = run_task(task, &mut workspace, evaluate) {
                held += task.keys.iter().map(Bytes::len).sum::<usize>();
                held += response.0.iter().flatten().map(response_bytes).sum::<usize>();
                held += workspace.riders[riders..].iter().map(Op::bytes).sum::<usize>();
                guards.extend_from_slice(task.program.guards());
                responses.push(response);
                finished.push(task);
            } else if task.pace == Pace::Quick {
                overruns.push(task.program.source_hash());
            }
            let is_full = workspace.bytes() + held as u64 > bytes_max
                || workspace.riders.len() > OPS_SHORT / 2;
            if clock() > until || is_full {
                break;
            }
        }

        if workspace.has_missed {
            return Outcome::Missed;
        }
        if workspace.needs_commit() || !guards.is_empty() {
            return Outcome::Done { responses, commit: Some(commit(guards, &workspace)) };
        }

        // Nothing is written, so a read replaces the commit, which would log all values of the copy.
        let is_unconfirmed = input.is_guess && !responses.is_empty();
        if is_unconfirmed || !workspace.riders.is_empty() {
            for Task { program, keys, .. } in finished {
                keys.extend(program.plain_ops().filter_map(Op::key).cloned());
            }
            return Outcome::Missed;
        }
        Outcome::Done { responses, commit: None }
    })
}

fn keeps_overrunning(program: &Program, overruns: &[SourceHash]) -> bool {
    if overruns.is_empty() {
        return false;
    }
    let source = program.source_hash();
    overruns.iter().filter(|it| **it == source).count() >= OVERRUNS_MAX
}

/// Returns `None` if the task must run again at another pace.
fn run_task(
    task: &mut Task,
    workspace: &mut Workspace<'_, '_>,
    evaluate: Evaluate,
) -> Option<Draft> {
    let start = workspace.mark();
    let response = match task.program.is_transaction {
        true => Draft(
            run_transaction(&task.program, workspace, evaluate)
                .results
                .into_iter()
                .map(Some)
                .collect(),
        ),
        false => run_pipeline(&task.program, workspace, evaluate),
    };
    if let Some(pace) = workspace.next_pace() {
        workspace.roll_back(start);
        task.keys.extend(workspace.end());
        task.pace = pace;
        return None;
    }

    task.keys = workspace.end();
    Some(response)
}

/// Runs one stretch after the other: a script, or all plain commands up to the next one.
///
/// None must fail because it shares the limits of earlier ones, so the first that reaches a limit is
/// left for the client's next request, along with the rest. Only a script at the very start stays, with
/// its error.
fn run_pipeline(program: &Program, workspace: &mut Workspace<'_, '_>, evaluate: Evaluate) -> Draft {
    let steps = Vec::from_iter(program.steps());
    let mut results = Vec::with_capacity(steps.len());
    let mut bytes = 0;
    for stretch in steps.chunk_by(|(_, one), (_, next)| one.is_none() && next.is_none()) {
        let (start, done, script) = (workspace.mark(), results.len(), stretch[0].1);
        match script {
            Some(script) => {
                results.push(Some(OpResult::Value(Some(run_script(script, workspace, evaluate)))));
            }
            None => run_plain(stretch.iter().map(|(op, _)| *op), workspace, &mut results),
        }

        let own = || results[done..].iter().flatten();
        bytes += own().map(response_bytes).sum::<usize>() as u64;
        let is_full = bytes > BYTES_MAX
            || own().any(|result| result.exceeded().is_some())
            || workspace.must_stop().is_some();
        if is_full && (done > 0 || script.is_none()) {
            workspace.roll_back(start);
            workspace.pardon();
            results.truncate(done);
        }
        if is_full {
            break;
        }
        workspace.shorten(TIME_MAX);
        workspace.renew();
    }

    results.resize(steps.len(), Some(FULL));
    Draft(results)
}

fn run_plain<'o>(
    ops: impl Iterator<Item = &'o Op>,
    workspace: &mut Workspace<'_, '_>,
    results: &mut Vec<Option<OpResult>>,
) {
    let (mut budget, mut cancelled) = (workspace.budget(), Cancelled::default());
    // A check and what depends on it can't ride, since any failed check ends the whole commit.
    let mut bound: u32 = 0;
    for op in ops {
        bound = op.dependent().map_or(bound, |dependent| bound.max(dependent.saturating_add(1)));
        let rides = bound == 0 && workspace.ride(op);
        results.push((!rides).then(|| workspace.execute(op, &mut budget, &mut cancelled)));
        bound = bound.saturating_sub(1);
    }
}

/// Returns the results of a transaction, assuming that its guards hold.
fn run_transaction(
    program: &Program,
    workspace: &mut Workspace<'_, '_>,
    evaluate: Evaluate,
) -> Response {
    let start = workspace.mark();
    let mut results = vec![OpResult::Exists(true); program.guards().len()];
    let mut budget = workspace.budget();
    let mut cancelled = Cancelled::default();
    let mut bytes = 0;
    for (op, script) in program.steps() {
        let result = match script {
            // Unlike a script, a command must not be left out of its transaction.
            Some(command) if command.mode == Mode::Command => match workspace.must_stop() {
                Some(_) => FULL,
                None => OpResult::Value(Some(computed::evaluate(command, workspace))),
            },
            Some(script) => OpResult::Value(Some(run_script(script, workspace, evaluate))),
            None => workspace.execute(op, &mut budget, &mut cancelled),
        };

        bytes += response_bytes(&result);
        if bytes > RESPONSE_BYTES_MAX || result.exceeded().is_some() {
            workspace.roll_back(start);
            return Response { results: vec![FULL; program.ops.len()] };
        }
        results.push(result);
    }
    Response { results }
}

/// Returns the encoded reply of a script. If it fails, it has written nothing.
fn run_script(script: &Script, workspace: &mut Workspace<'_, '_>, evaluate: Evaluate) -> Bytes {
    let error = |why: &str| {
        let mut output = Output::default();
        output.writer(Version::V2).error(why);
        output.into_bytes()
    };
    if let Some(why) = workspace.must_stop() {
        return error(why);
    }
    if script.mode == Mode::Command {
        return computed::evaluate(script, workspace);
    }

    workspace.usage.seed = workspace.usage.seed.wrapping_add(1);
    let start = workspace.mark();
    evaluate(script, workspace).unwrap_or_else(|why| {
        workspace.roll_back(start);
        error(&why)
    })
}

/// Returns a request that has no effect unless all of its checks succeed.
fn commit(mut ops: Vec<Op>, workspace: &Workspace<'_, '_>) -> Request {
    ops.extend(workspace.checks());
    ops.extend(workspace.riders.iter().cloned());
    ops.extend(workspace.changes());
    Request::all_or_nothing(ops)
}
