//! The task of a lane: it reads, runs and commits one batch after the other.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftstore::store::RegionStatus;
use raftstore::{Refusal, RegionId};

use super::lanes::LaneId;
use super::{ScriptJob, Scripts};
use crate::command::answer::{Answer, Error};
use crate::command::{Op, OpResult, RESPONSE_BYTES_MAX, Request, Response};
use crate::engine::rows::ledger;
use crate::machine::clock::micros;
use crate::machine::execute::expiry::wall_offset;
use crate::redis::script::batch::{self, Draft, Input, Outcome, Task};
use crate::redis::script::workspace::Found;
use crate::redis::script::{Interpreter, Pace, large};
use crate::service::context::Context;
use crate::service::leader::fences::{self, FenceId};
use crate::service::task::{self, Reply};

/// How often a batch reads further keys, before it has all that it needs.
const READS_MAX: u32 = 256;

/// After this many conflicts in a row, the writes behind a [fence](fences) get their turn.
const FENCED_ATTEMPTS: u32 = 3;

/// The jobs that a lane is running. Each leaves once it has its answer, or goes to another lane.
#[derive(Default)]
struct Batch {
    jobs: Vec<ScriptJob>,
    reads: u32,
    /// Stays the same while keys are missing, since their names may depend on it.
    time_of_day: Option<u64>,
}

impl Batch {
    fn keys(&self) -> BTreeSet<Bytes> {
        self.jobs.iter().flat_map(|job| job.task.keys.iter().cloned()).collect()
    }

    fn pace(&self) -> Pace {
        self.jobs.iter().map(|job| job.task.pace).max().unwrap_or_default()
    }

    /// Returns whether its commit may rely on tokens. A store can drop those at any time, so the attempt
    /// after a conflict does without. Guards with values must keep their positions.
    fn may_watch(&self) -> bool {
        let ScriptJob { task, conflicts, .. } = &self.jobs[0];
        *conflicts == 0 && !task.program.guards().iter().any(|op| matches!(op, Op::Check { .. }))
    }

    fn has_plain_writes(&self) -> bool {
        self.jobs.iter().flat_map(|job| job.task.program.plain_ops()).any(|op| !op.is_read_only())
    }

    /// Answers the first jobs, given the results of their riders. The others have not run.
    fn answer(&mut self, responses: Vec<Draft>, mut riders: impl Iterator<Item = OpResult>) {
        for (job, draft) in self.jobs.drain(..responses.len()).zip(responses) {
            job.callback.answer(Ok(draft.complete(&mut riders)));
        }
        self.jobs.iter_mut().for_each(|job| job.conflicts = 0);
    }

    /// Fails the jobs, unless the error may be due to just one of them. Each then tries alone.
    fn fail(&mut self, why: &Error) {
        if why.is_final() && self.jobs.len() > 1 {
            self.jobs.iter_mut().for_each(|job| job.is_alone = true);
        } else {
            self.jobs.drain(..).for_each(|job| job.callback.answer(Err(why.clone())));
        }
    }
}

/// The keys of a batch at one moment.
pub(super) struct Reading {
    pub(super) found: BTreeMap<Bytes, Found>,
    /// That moment, in microseconds since 1970.
    pub(super) now: u64,
    /// For a [guess](super::guess), the region as this store has led it.
    pub(super) guessed_as: Option<RegionStatus>,
}

/// When a lane runs its next batch.
#[derive(PartialEq, Eq)]
enum Next {
    AtOnce,
    /// After a failure, which might otherwise repeat itself without end.
    NextTick,
}

impl Scripts {
    pub(super) fn add_job(self: &Arc<Self>, job: ScriptJob) {
        let started = self.lanes.lock().add(job);
        if let Some((lane, jobs)) = started {
            task::spawn(Arc::clone(self).run_lane(lane, jobs));
        }
    }

    /// Runs one batch after the other, until the lane has no more jobs.
    async fn run_lane(self: Arc<Self>, lane: LaneId, mut jobs: Vec<ScriptJob>) {
        let mut fences = Vec::new();
        while let Some(first) = jobs.first() {
            let is_fenced = first.conflicts % (FENCED_ATTEMPTS + 1) > 0;
            let reads =
                jobs.iter_mut().map(|job| std::mem::take(&mut job.reads)).max().unwrap_or(0);
            let mut batch = Batch { jobs, reads, time_of_day: None };

            // Lowering the old ones first would let their writes slip through.
            let raised =
                if is_fenced { self.raise_fences(&batch.keys()).await } else { Vec::new() };
            self.lower_fences(&mut fences);
            fences = raised;

            if self.run_batch(lane, &mut batch, &mut fences).await == Next::NextTick {
                self.context.sleep(Duration::ZERO).await;
            }
            jobs = self.next_batch(lane, batch.jobs);
        }
        self.lower_fences(&mut fences);
    }

    /// Ends the batch of a lane, and returns the next.
    fn next_batch(&self, lane: LaneId, mut again: Vec<ScriptJob>) -> Vec<ScriptJob> {
        loop {
            let mut jobs = self.lanes.lock().next(lane, std::mem::take(&mut again));
            let is_closed = jobs.is_empty();
            self.refuse_late(&mut jobs);
            if is_closed || !jobs.is_empty() {
                return jobs;
            }
        }
    }

    fn refuse_late(&self, jobs: &mut Vec<ScriptJob>) {
        let now = self.context.waiting_time();
        for job in jobs.extract_if(.., |job| job.deadline <= now) {
            job.callback.answer(Err(Error::Contended));
        }
    }

    /// Reads, runs and commits a batch. The jobs that are left in it must run again.
    async fn run_batch(
        self: &Arc<Self>,
        lane: LaneId,
        batch: &mut Batch,
        fences: &mut Vec<FenceId>,
    ) -> Next {
        loop {
            let Some(reading) = self.read_batch(batch).await else { return Next::NextTick };
            let guessed_as = reading.guessed_as.clone();
            match self.run_on_worker(batch, reading).await {
                _ if batch.jobs.is_empty() => return Next::AtOnce,
                Outcome::Missed if batch.reads < READS_MAX => {
                    if !self.lanes.lock().claim(lane, &batch.jobs) {
                        return Next::AtOnce;
                    }
                    batch.reads += 1;
                }
                Outcome::Missed => {
                    let why = format!(
                        "the script has asked for further keys {READS_MAX} times; pass its keys in KEYS"
                    );
                    batch.fail(&Error::Rejected(why));
                    return Next::NextTick;
                }
                Outcome::Done { responses, commit: None } => {
                    batch.answer(responses, std::iter::empty());
                    return Next::AtOnce;
                }
                Outcome::Done { responses, commit: Some(request) } => {
                    let request =
                        if batch.may_watch() { self.shrink(request).await } else { request };
                    return self.commit_batch(batch, request, guessed_as, responses, fences).await;
                }
            }
        }
    }

    /// Returns `None` if the batch can't run now.
    async fn read_batch(self: &Arc<Self>, batch: &mut Batch) -> Option<Reading> {
        if batch.reads == 0
            && let guess @ Some(_) = self.guess(&batch.jobs)
        {
            return guess;
        }

        let keys = batch.keys();
        let is_common = batch.jobs[0].lane_keys == 0 && self.context.shared.has_directory();
        let needed =
            BTreeSet::from_iter(batch.jobs.iter().filter(|_| is_common).flat_map(ScriptJob::needs));
        let regions = Vec::from_iter(needed.into_iter().map(|key| self.context.region_of_key(key)));
        let Some(answer) = self.read_keys(&keys, regions).await else {
            self.set_apart(batch);
            return None;
        };

        let too_large =
            || format!("the values of a script's keys exceed {RESPONSE_BYTES_MAX} bytes");
        let found = match answer {
            Ok(response) => {
                batch::found(keys, &response.results).ok_or_else(|| Error::Rejected(too_large()))
            }
            Err(why) if why.is_unknown() => Err(Refusal::Timeout.into()),
            Err(why) => Err(why),
        };
        let found = found.inspect_err(|why| batch.fail(why)).ok()?;

        let ScriptJob { task, region, .. } = &batch.jobs[0];
        let Some(now) = self.time_of_day(*region).or(task.program.only_compiles().then_some(0))
        else {
            // If the region has been merged or moved, the client's store must find the new leader.
            if let Err(why) = self.context.status(*region) {
                let gone = *region;
                for job in batch.jobs.extract_if(.., |job| job.region == gone) {
                    job.callback.answer(Err(why.clone()));
                }
            }
            return None;
        };
        Some(Reading { found, now, guessed_as: None })
    }

    /// Returns `None` if a key seems to be stuck. `regions` has that of each key which could hold up the
    /// jobs that don't need it.
    async fn read_keys(&self, keys: &BTreeSet<Bytes>, regions: Vec<RegionId>) -> Option<Answer> {
        let may_hold_up = regions.len() > 1;
        if may_hold_up && self.context.is_any_down(regions) {
            return None;
        }
        if keys.is_empty() {
            return Some(Ok(Response::default()));
        }

        let timeout = may_hold_up.then(|| self.context.timeout(self.context.timing.lock));
        let mut reply = self.execute(batch::reads(keys));
        match timeout {
            Some(mut timeout) => timeout.wait(&mut reply).await,
            None => Some(reply.await),
        }
    }

    fn execute(&self, request: Request) -> Reply {
        Reply::to(|done| self.router.execute(std::iter::once((request, done))))
    }

    /// Frees the lane of a batch that is stuck on some key. Its jobs go on with those that have the
    /// same keys, and thus the same trouble.
    fn set_apart(self: &Arc<Self>, Batch { jobs, reads, .. }: &mut Batch) {
        for job in jobs.drain(..) {
            let hash = job.needs().map(|key| ledger::hash(key)).fold(0, u32::wrapping_add);
            self.add_job(ScriptJob {
                lane_keys: hash.rotate_left(16).max(1),
                reads: *reads,
                ..job
            });
        }
    }

    fn memory_for(&self, pace: Pace) -> u64 {
        let memory = &self.leader.admission.memory;
        pace.memory(memory.max, || memory.usage().lasting())
    }

    /// Returns the microseconds since 1970 on which the voters of a region agree, if they are known.
    pub(super) fn time_of_day(&self, id: RegionId) -> Option<u64> {
        let Context { clocks, reader, .. } = &*self.context;
        let offset = reader.read(|state| {
            let region = state.region(id)?.region;
            Some(wall_offset(state.content().data(id), &region))
        })?;

        let now = micros(self.context.now());
        let time = clocks.with(id, |clock| clock.time(now))?;
        let time = time.saturating_sub(offset.ms.saturating_mul(1000));
        Some(time.max(0).cast_unsigned())
    }

    async fn run_on_worker(self: &Arc<Self>, batch: &mut Batch, reading: Reading) -> Outcome {
        let Reading { found, now, guessed_as } = reading;
        let is_guess = guessed_as.is_some();
        let time_of_day = if is_guess { now } else { *batch.time_of_day.get_or_insert(now) };
        let (pace, source) = (batch.pace(), batch.jobs[0].task.program.source_hash());
        let (scripts, mut lent) = (Arc::clone(self), std::mem::take(batch));
        let ran = Reply::of(|done| {
            let work = move || {
                scripts.refuse_late(&mut lent.jobs);
                let memory_max = scripts.memory_for(pace);
                let input = Input { found, is_guess, now: now / 1000, time_of_day, memory_max };
                let outcome = scripts.run_jobs(&mut lent, &input);
                done.send((lent, outcome));
            };
            (self.interpreter.spawn)(pace, source, Box::new(work));
        });

        let (returned, outcome) = ran.await;
        *batch = returned;
        outcome
    }

    /// Runs the jobs of a batch. One that exceeds its pace moves to another lane.
    fn run_jobs(self: &Arc<Self>, batch: &mut Batch, input: &Input) -> Outcome {
        let Interpreter { evaluate, cpu_time, refresh_memory, .. } = self.interpreter;
        let paces: Vec<Pace> = batch.jobs.iter().map(|job| job.task.pace).collect();

        // On a busy host, a second of CPU time can outlast the clients, or a stop. The clock then
        // jumps, which ends the run, and the jobs are refused as late.
        let deadline = batch.jobs.iter().map(|job| job.deadline).max().unwrap_or_default();
        let give_up = deadline + self.context.timing.stalled_script;
        let is_late = || self.context.waiting_time() > give_up;
        let clock = || {
            let jump = if is_late() { Pace::Slow.time() } else { Duration::ZERO };
            cpu_time.map_or_else(|| self.context.now(), |read| read()) + jump
        };

        let tasks = batch.jobs.iter_mut().map(|job| &mut job.task);
        let outcome = batch::run(tasks, input, evaluate, &clock);
        if paces.contains(&Pace::Large) {
            // What it has freed must not count against its commit, or against the next script.
            refresh_memory();
        }
        if is_late() {
            return Outcome::Done { responses: Vec::new(), commit: None };
        }

        let mut paces = paces.into_iter();
        for job in batch.jobs.extract_if(.., |job| paces.next() != Some(job.task.pace)) {
            self.add_job(ScriptJob {
                lane_pace: job.task.pace,
                conflicts: 0,
                reads: batch.reads,
                ..job
            });
        }
        outcome
    }

    /// Replaces the large values in a commit with tokens, if that is possible.
    async fn shrink(&self, commit: Request) -> Request {
        let Some(watch) = large::watch(&commit, || self.seeds.lock().i64(..)) else {
            return commit;
        };
        match self.execute(watch).await {
            Ok(response) => large::shrink(commit, &response.results),
            Err(_) => commit,
        }
    }

    async fn commit_batch(
        self: &Arc<Self>,
        batch: &mut Batch,
        mut request: Request,
        guessed_as: Option<RegionStatus>,
        responses: Vec<Draft>,
        fences: &mut Vec<FenceId>,
    ) -> Next {
        let checked = request.ops.iter().take_while(|op| op.is_check());
        let checked: Vec<Bytes> = checked.filter_map(Op::key).cloned().collect();
        if checked.is_empty() {
            // It would wait for its own fences.
            self.lower_fences(fences);
        }

        // Fences let pass what begins with a check, but must hold back plain writes, and thus the
        // whole commit. A batch with its own fences still passes, so none waits for another.
        let must_wait = fences.is_empty() && batch.has_plain_writes();
        let prefix = checked.first().filter(|_| must_wait).cloned().map(Op::exists);
        let skipped = usize::from(prefix.is_some());
        request.ops.splice(..0, prefix);

        let fit = |Response { results }| match results.iter().find_map(OpResult::exceeded) {
            // The results of its riders were too large, so it has had no effect.
            Some(why) => Err(Error::Rejected(why.to_string())),
            None => Ok(Vec::from_iter(results.into_iter().skip(skipped))),
        };
        let answer = match &guessed_as {
            Some(status) => self.commit_guess(status, request).await,
            None => self.execute(request).await,
        };
        let results = match answer.and_then(fit) {
            Ok(results) => results,
            // The guess may be the cause. It counts as a read, so the next run has a real one.
            Err(why) if guessed_as.is_some() && !why.is_unknown() => {
                batch.jobs.iter_mut().for_each(|job| job.reads = 1);
                return Next::AtOnce;
            }
            Err(why) => {
                let waiting = batch.jobs.split_off(responses.len());
                batch.fail(&why);
                batch.jobs.extend(waiting);
                return Next::NextTick;
            }
        };

        let program = &batch.jobs[0].task.program;
        match (0..checked.len()).find(|at| results.get(*at) != Some(&OpResult::Exists(true))) {
            None => batch.answer(responses, results.into_iter().skip(checked.len())),
            Some(at) if at < program.guards().len() => {
                let aborted = Draft(vec![Some(OpResult::Exists(false)); program.ops.len()]);
                batch.answer(vec![aborted], std::iter::empty());
            }
            Some(at) => {
                let moved = self.join_rivals(batch, responses.len(), &checked[at]);
                self.on_conflict(batch, responses.len() - moved);
            }
        }
        Next::AtOnce
    }

    /// Sends those of the first `finished` jobs that have lost a key despite a fence to its
    /// leader, and returns their number. A stream of programs there would always win, but
    /// shares its lane. Each job only moves once.
    fn join_rivals(&self, batch: &mut Batch, finished: usize, key: &Bytes) -> usize {
        let (to, now) = (self.context.region_of_key(key), self.context.now());
        let must_move = |job: &mut ScriptJob| {
            let Task { program, keys, .. } = &job.task;
            let home = || program.keys().first().map(|first| self.context.region_of_key(first));
            let has_lost = job.conflicts > 0 && keys.contains(key) && now < job.deadline;
            has_lost && job.region != to && home() == Some(job.region)
        };

        let before = batch.jobs.len();
        for job in batch.jobs.extract_if(..finished, must_move) {
            match job.task.program.encode() {
                Ok(body) => {
                    self.context.pass_on(to, body, now + self.context.timing.timeout, job.callback);
                }
                Err(why) => job.callback.answer(Err(why.into())),
            }
        }
        before - batch.jobs.len()
    }

    /// Prepares the next run of a batch, of which the first `finished` jobs have lost their commit.
    fn on_conflict(self: &Arc<Self>, batch: &mut Batch, finished: usize) {
        batch.jobs[..finished].iter_mut().for_each(|job| job.conflicts += 1);
        for job in batch
            .jobs
            .extract_if(..finished, |job| (job.lane_pace, job.lane_keys) != (Pace::Brief, 0))
        {
            self.add_job(ScriptJob { lane_pace: Pace::Brief, lane_keys: 0, ..job });
        }
    }

    /// Returns once all leaders have answered or failed.
    async fn raise_fences(&self, keys: &BTreeSet<Bytes>) -> Vec<FenceId> {
        let number = self.seeds.lock().u64(..);
        let mut hashes: BTreeMap<RegionId, Vec<u32>> = BTreeMap::new();
        for key in keys {
            hashes.entry(self.context.region_of_key(key)).or_default().push(ledger::hash(key));
        }
        let mut ids: Vec<FenceId> = hashes.keys().map(|region| (*region, number)).collect();

        // This one is for the batcher. Scripts must not depend on the first region, so it isn't awaited.
        if self.context.shared.has_directory() {
            let all: Vec<u32> = hashes.values().flatten().copied().collect();
            self.set_fence((RegionId::FIRST, !number), &all);
            ids.push((RegionId::FIRST, !number));
        }

        task::all(
            hashes.iter().map(|(region, keys)| self.set_fence((*region, number), keys)).collect(),
        )
        .await;
        ids
    }

    fn lower_fences(&self, fences: &mut Vec<FenceId>) {
        fences.drain(..).for_each(|id| drop(self.set_fence(id, &[])));
    }

    fn set_fence(&self, (region, number): FenceId, keys: &[u32]) -> Reply {
        self.context.ask(region, fences::encode(number, keys), self.context.now())
    }
}
