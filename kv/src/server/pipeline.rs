//! Combines a client's commands into requests, and hands each command its results.
//!
//! Each connection has at most one request in flight. Commands that arrive in the meantime go into
//! the next one, so a long pipeline only takes a single log entry. This also keeps everything in
//! order: commands are executed as they were sent, and reads observe all writes before them, even
//! if requests are forwarded to another store.
//!
//! ```text
//! SET a 1   PING   MULTI  GET a  INCR n  EXEC          what arrives
//! ────┬───  ──┬─          ─────────┬─────────
//! Answer(Ok)  Ready     Transaction(Answer, Answer)    steps
//!   Put                      Get  Add                  operations
//! ```
//!
//! If a response reaches the size limit, the remaining commands move to the next request. If a
//! request is rejected for lack of space, it is sent again in [`parts`], so that reads and deletes
//! can still succeed.
//!
//! A request is atomic, so a transaction of plain commands that watches nothing joins it like one
//! write. Such a request is never executed in part: if its response is too large, it has had no
//! effect, and its commands are sent one by one.
//!
//! [`ends`] decides how far such sharing goes.
//!
//! Some commands can't be combined. For instance, a range is never sent along with a write, or all
//! replicas would have to execute it, and the write would have to lock all regions.
//!
//! A request with a write is a transaction if its keys are in several regions. So `DBSIZE`, `KEYS`
//! and `SCAN` never share one with a write, and `FLUSHALL` has its own.

mod ends;
mod load;
mod parts;

use std::collections::VecDeque;
use std::sync::Arc;
use std::vec::IntoIter;

use bytes::Bytes;
use kv_db::redis::arguments::Failure;
use kv_db::redis::reply::Shape;
use kv_db::redis::script::{Mode, Script};
use kv_db::redis::table::Translate;

use self::ends::Kind;
pub(crate) use self::ends::{End, Ends, Next, Work};
use self::load::Load;
use self::parts::{Command, Parts, may_be_due_to_sharing};
use crate::Program;
use crate::answer::{Answer, Error};
use crate::command::{Op, OpError, OpResult, Request, Response, Session};
use crate::limits;
use crate::server::RegionCommand;
use crate::server::replies::{self, Names, Reply, ReplyContext, Watched};
use crate::server::script_cache::Sha;

/// Smaller replies of `ReplyStep::Ready` count as this many bytes, since they take time as well.
const READY_BYTES_MIN: usize = 512;

/// This many values always fit into a response, even if all of them have the maximum size.
const VALUES_ALWAYS_FIT: usize = crate::command::RESPONSE_BYTES_MAX / limits::VALUE_BYTES_MAX - 1;

#[derive(Debug)]
enum ReplyStep {
    /// The reply is already known.
    Ready(Bytes),
    /// An error whose first word may yet change, see [`ReplyContext::refuse`].
    Refusal(Arc<str>),
    /// Derived from the results of the next `ops` operations.
    Answer {
        shape: Reply,
        ops: usize,
        is_write: bool,
    },
    /// The response as it is, for `CALL`.
    Encoded,
    Transaction(Box<Transaction>),
}

/// Commands whose replies form one list. Wherever a batch is cut, this counts as one command.
#[derive(Debug)]
struct Transaction {
    /// The operations that check the watched keys, and come before those of the steps.
    checks: usize,
    steps: Vec<ReplyStep>,
    /// What the client gets if it is executed, unless no command can change them.
    names: Option<Names>,
}

impl ReplyStep {
    /// Returns the number of its operations.
    fn ops(&self) -> usize {
        match self {
            ReplyStep::Answer { ops, .. } => *ops,
            ReplyStep::Transaction(it) => it.checks + it.steps.iter().map(Self::ops).sum::<usize>(),
            ReplyStep::Ready(_) | ReplyStep::Refusal(_) | ReplyStep::Encoded => 0,
        }
    }

    fn is_write(&self) -> bool {
        match self {
            ReplyStep::Answer { is_write, .. } => *is_write,
            ReplyStep::Transaction(it) => it.steps.iter().any(Self::is_write),
            ReplyStep::Ready(_) | ReplyStep::Refusal(_) | ReplyStep::Encoded => false,
        }
    }

    fn is_transaction(&self) -> bool {
        matches!(self, ReplyStep::Transaction(_))
    }

    /// Returns `None` unless it has operations.
    #[inline]
    fn kind(&self) -> Option<Kind> {
        match self {
            _ if self.ops() == 0 => None,
            ReplyStep::Transaction(_) => Some(Kind::Transaction),
            _ if self.script().is_some() => Some(Kind::Script),
            _ => Some(Kind::Plain),
        }
    }

    fn script(&self) -> Option<&Script> {
        if let ReplyStep::Answer { shape, .. } = self { shape.script() } else { None }
    }
}

/// The commands in a request.
#[derive(Debug, Default)]
pub(crate) struct Pipeline {
    ops: Vec<Op>,
    /// For commands that must only be executed once.
    session: Option<Session>,
    /// Takes the place of the request.
    region_command: Option<Box<RegionCommand>>,
    steps: Vec<ReplyStep>,
    bytes: usize,
    has_writes: bool,
    has_ranges: bool,
    scripts: usize,
    /// The steps that are being added belong to a transaction.
    is_in_transaction: bool,
    /// The number of operations that return an entire value. A scan counts as
    /// [`VALUES_ALWAYS_FIT`], since it can fill a response on its own.
    values: usize,
    checks: usize,
    ready_bytes: usize,
    /// What those replies really take.
    ready_memory: usize,
    /// Set if the batch is [shared](ends).
    pub(crate) load: Option<Load>,
    /// Set once a request has had to be split for lack of space.
    parts: Option<Box<Parts>>,
    /// The later stretches of a shared batch that has failed.
    stretches: VecDeque<Vec<Command>>,
}

/// Where to go back to after an invalid command.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Mark {
    ops: usize,
    steps: usize,
    ready_bytes: usize,
}

impl Pipeline {
    pub(crate) fn is_empty(&self) -> bool {
        self.steps.is_empty() && !self.is_in_transaction
    }

    /// Returns the number of operations in the log entry, or 0 if the batch is read-only.
    pub(crate) fn ops_to_log(&self) -> usize {
        if self.has_writes { self.ops.len() } else { 0 }
    }

    pub(crate) fn held_bytes(&self) -> usize {
        self.bytes + self.ready_memory
    }

    pub(crate) fn ready_bytes_since(&self, mark: Mark) -> usize {
        self.ready_bytes - mark.ready_bytes
    }

    pub(crate) fn has_ops(&self) -> bool {
        !self.ops.is_empty() || self.session.is_some() || self.region_command.is_some()
    }

    /// Returns the kind of the last command that needs the store.
    #[inline]
    fn last_kind(&self) -> Option<Kind> {
        self.steps.iter().rev().find_map(ReplyStep::kind)
    }

    pub(crate) fn mark(&self) -> Mark {
        Mark { ops: self.ops.len(), steps: self.steps.len(), ready_bytes: self.ready_bytes }
    }

    pub(crate) fn go_back(&mut self, mark: Mark) {
        self.ops.truncate(mark.ops);
        self.steps.truncate(mark.steps);
    }

    /// Adds a reply that is already known.
    pub(crate) fn ready(&mut self, answer: Bytes) {
        self.ready_bytes += answer.len().max(READY_BYTES_MIN);
        self.ready_memory += answer.len() + size_of::<ReplyStep>();
        self.steps.push(ReplyStep::Ready(answer));
    }

    /// Adds the error of a command that has had no effect, and may succeed later.
    pub(crate) fn refuse(&mut self, text: &str) {
        self.steps.push(ReplyStep::Refusal(text.into()));
    }

    /// Adds a command that needs no connection.
    #[inline]
    pub(crate) fn translate(&mut self, command: Translate, args: &[Bytes]) -> Result<(), Failure> {
        let before = self.ops.len();
        let shape = command(&mut self.ops, args)?;
        self.expect(shape.into(), before);
        Ok(())
    }

    /// Adds operations, and how to turn their results into a reply.
    pub(crate) fn answer(&mut self, shape: impl Into<Reply>, ops: impl IntoIterator<Item = Op>) {
        let before = self.ops.len();
        self.ops.extend(ops);
        self.expect(shape.into(), before);
    }

    /// Adds the reply for the operations from position `before` on.
    #[inline]
    fn expect(&mut self, shape: Reply, before: usize) {
        let mut is_write = false;
        for op in &self.ops[before..] {
            is_write |= !op.is_read_only();
            self.has_ranges |= op.is_range();
            self.bytes += op.bytes();
            self.checks += usize::from(op.is_check());
            self.values += match op {
                Op::Scan { .. } | Op::Keys { .. } => VALUES_ALWAYS_FIT,
                op => usize::from(returns_value(op)),
            };
        }
        self.has_writes |= is_write;
        let ops = self.ops.len() - before;
        self.steps.push(ReplyStep::Answer { shape, ops, is_write });
    }

    /// Adds an operation whose result goes to the client.
    pub(crate) fn ask(&mut self, shape: impl Into<Reply>, op: Op) {
        self.answer(shape, [op]);
    }

    pub(crate) fn script(&mut self, sha: Sha, script: Script) {
        let is_write = script.mode == Mode::Run;
        self.expect_script(Reply::Script(Box::new((sha, script))), is_write);
    }

    pub(crate) fn compute(&mut self, command: Script) {
        self.expect_script(Reply::Computed(Box::new(command)), /* is_write */ true);
    }

    fn expect_script(&mut self, shape: Reply, is_write: bool) {
        self.bytes += shape.script().map_or(0, Script::bytes);
        self.scripts += 1;
        self.has_writes = true;

        self.steps.push(ReplyStep::Answer { shape, ops: 1, is_write });
        Script::add_slot(&mut self.ops);
    }

    fn has_scripts(&self) -> bool {
        self.scripts > 0
    }

    /// Returns whether the next request is to become a [program](Pipeline::program).
    pub(crate) fn is_program(&self) -> bool {
        self.has_scripts() && !self.is_probing()
    }

    /// Adds the batch's scripts to its [request](Pipeline::request).
    pub(crate) fn program(&self, request: Request) -> Program {
        // A transaction with scripts is alone in its batch.
        let (steps, mut at, is_transaction) = match &self.steps[..] {
            [ReplyStep::Transaction(it)] => (&it.steps, it.checks, true),
            _ => (&self.steps, 0, false),
        };
        let mut scripts = Vec::new();
        for step in steps {
            scripts.extend(step.script().map(|script| (at, script.clone())));
            at += step.ops();
        }
        Program::new(request.ops, scripts, is_transaction)
    }

    /// Returns true if scripts are combined with ranges, whose keys can't be checked at a commit.
    pub(crate) fn has_scripts_and_ranges(&self) -> bool {
        self.has_scripts() && self.ops.iter().any(Op::is_range)
    }

    /// Makes the batch part of a session, so that it's only executed once. It must still be empty.
    pub(crate) fn within(&mut self, session: Session) {
        self.session = Some(session);
        self.has_writes = true;
        if session == Session::Open {
            self.steps.push(ReplyStep::Answer {
                shape: Shape::Integer.into(),
                ops: 1,
                is_write: true,
            });
        }
    }

    /// Makes a change to the regions the only command of the batch, which must still be empty.
    pub(crate) fn change_regions(&mut self, command: RegionCommand) {
        let shape = if matches!(command, RegionCommand::Repair { .. }) {
            Shape::Value
        } else {
            Shape::Done
        };
        self.region_command = Some(Box::new(command));
        self.steps.push(ReplyStep::Answer { shape: shape.into(), ops: 1, is_write: true });
    }

    pub(crate) fn take_region_command(&mut self) -> Option<Box<RegionCommand>> {
        self.region_command.take()
    }

    /// Uses an existing request, and returns the response as it is.
    pub(crate) fn call(&mut self, request: Request) {
        self.ops = request.ops;
        self.session = request.session;
        self.has_writes = true;
        self.steps.push(ReplyStep::Encoded);
    }

    /// Starts a transaction, which is only executed if the `watched` keys are unchanged. At the
    /// end, pass the return value to [`Pipeline::end_transaction`].
    pub(crate) fn begin_transaction(&mut self, watched: Vec<Watched>) -> Mark {
        let begin = self.mark();
        self.has_writes |= !watched.is_empty();
        for Watched { key, token, has_existed } in watched {
            self.ops.extend(Op::unchanged(&key, token, has_existed));
            self.bytes += key.len();
        }
        self.is_in_transaction = true;
        begin
    }

    pub(crate) fn end_transaction(&mut self, begin: Mark, names: Option<Names>) {
        let (steps, end) = (self.steps.split_off(begin.steps), self.ops.len());
        let checks = end - begin.ops - steps.iter().map(ReplyStep::ops).sum::<usize>();
        for (at, op) in self.ops.iter_mut().enumerate().skip(begin.ops).take(checks) {
            op.set_dependent((end - at - 1) as u32);
        }
        self.steps.push(ReplyStep::Transaction(Box::new(Transaction { checks, steps, names })));
        self.is_in_transaction = false;
    }

    /// Returns the request for the store, but keeps what we need for the reply.
    pub(crate) fn request(&mut self) -> Request {
        if let Some(probe) = self.probe() {
            return probe;
        }

        let session = self.session.take();
        let is_whole = session.is_some()
            || matches!(self.steps[..], [ReplyStep::Transaction(_) | ReplyStep::Encoded]);
        let may_be_full = !is_whole && self.values > VALUES_ALWAYS_FIT;
        let may_be_refused = !is_whole && self.has_writes && self.steps.len() > 1;
        let ops = match may_be_full || may_be_refused {
            true => self.ops.clone(),
            false => std::mem::take(&mut self.ops),
        };
        let partial =
            may_be_full && self.has_writes && !self.steps.iter().any(ReplyStep::is_transaction);
        let mut request = Request { ops, session, time: 0, partial };
        // Outside of a transaction, a range doesn't have to be read at one moment.
        if self.has_ranges && !is_whole && !self.has_writes {
            request.allow_survey();
        }
        request
    }

    /// Writes the replies. Returns true if the results were incomplete, and we need to send another
    /// request for the rest.
    pub(crate) fn finish(&mut self, answer: Answer, to: &mut ReplyContext<'_>) -> bool {
        if self.is_probing() {
            return self.sift(answer, to);
        }

        let may_have_run = answer.as_ref().err().is_none_or(Error::is_unknown);
        to.has_other_effects = self.has_later_parts()
            || (may_have_run && self.has_writes && self.steps.iter().any(ReplyStep::is_write));

        match answer {
            Ok(response) if is_undone(&response.results) && self.has_parts() => {
                return if self.is_shared() {
                    self.go_in_stretches()
                } else {
                    self.go_one_by_one()
                };
            }
            Ok(response) => {
                if let Some(step) = self.write(response, to) {
                    self.skip(step);
                    return !self.is_shared() || self.go_in_stretches();
                }
            }
            Err(why) if self.is_shared() && may_be_due_to_sharing(&why) => {
                return self.go_in_stretches();
            }
            Err(why) if self.may_succeed_in_parts(&why) => return self.divide(why, to),
            Err(error) => self.write_error(&error, to),
        }
        self.next_part()
    }

    /// Writes as many replies as it can. If the response was incomplete, returns the step where
    /// to continue.
    fn write(&self, response: Response, to: &mut ReplyContext<'_>) -> Option<usize> {
        let (mut results, mut done) = (response.results.into_iter(), 0);
        for (at, step) in self.steps.iter().enumerate() {
            let ops = step.ops();
            let own = results.as_slice().get(..ops).unwrap_or_default();
            if done > 0 && self.can_be_split_at(done, own) {
                return Some(at);
            }
            self.write_step(step, &mut results, to);
            done += ops;
        }
        None
    }

    fn write_step(
        &self,
        step: &ReplyStep,
        results: &mut IntoIter<OpResult>,
        to: &mut ReplyContext<'_>,
    ) {
        match step {
            ReplyStep::Ready(answer) => to.output.raw(answer),
            ReplyStep::Refusal(text) => to.refuse(text),
            ReplyStep::Encoded => {
                let response = Response { results: results.collect() };
                to.output.writer(to.version).string(&crate::answer::encode(&Ok(response)));
            }
            ReplyStep::Answer { shape, ops, .. } => {
                let mut own = results.take(*ops);
                replies::write(shape, &mut own, to);
                own.for_each(drop);
            }
            ReplyStep::Transaction(transaction) => {
                let Transaction { checks, steps, names } = &**transaction;
                let own = &results.as_slice()[..step.ops().min(results.len())];
                if let Some(why) = self.why_aborted(own) {
                    to.output.writer(to.version).error(&why);
                } else if own.iter().take(*checks).any(|it| *it != OpResult::Exists(true)) {
                    to.output.writer(to.version).no_list();
                } else {
                    names.iter().for_each(|names| to.names.clone_from(names));
                    to.output.writer(to.version).list(steps.len());
                    results.take(*checks).for_each(drop);
                    return steps.iter().for_each(|step| self.write_step(step, results, to));
                }
                results.take(step.ops()).for_each(drop);
            }
        }
    }

    /// Returns the error for a transaction that has exceeded a limit, and has had no effect.
    fn why_aborted(&self, results: &[OpResult]) -> Option<String> {
        let why = results.iter().find_map(OpResult::exceeded)?;
        (!self.has_writes || is_undone(results)).then(|| match why {
            OpError::ResponseTooLarge if self.has_scripts() => SCRIPTS_AT_LIMIT.to_owned(),
            OpError::ResponseTooLarge => REPLIES_TOO_LARGE.to_owned(),
            why => format!("ERR {why}"),
        })
    }

    /// Returns true if the command has failed at a limit that it shares with earlier ones. It should
    /// then be retried.
    fn can_be_split_at(&self, done: usize, results: &[OpResult]) -> bool {
        done < self.ops.len() && results.iter().any(|result| result.exceeded().is_some())
    }

    fn write_error(&self, error: &Error, to: &mut ReplyContext<'_>) {
        for step in &self.steps {
            match step {
                ReplyStep::Ready(answer) => to.output.raw(answer),
                ReplyStep::Refusal(text) => to.refuse(text),
                ReplyStep::Answer { shape: Reply::Watch { .. }, .. } => to.fail_watch(error),
                ReplyStep::Answer { .. } | ReplyStep::Transaction(_) => {
                    to.error(error, step.is_write());
                }
                ReplyStep::Encoded => {
                    let answer = crate::answer::encode(&Err(error.clone()));
                    to.output.writer(to.version).string(&answer);
                }
            }
        }
    }
}

fn returns_value(op: &Op) -> bool {
    matches!(op, Op::Get { .. }) || op.returns_old()
}

/// Returns whether a request has had no effect, since it has exceeded a limit from its start or as a
/// whole.
fn is_undone(results: &[OpResult]) -> bool {
    !results.is_empty() && results.iter().all(|it| it.exceeded().is_some())
}

pub(crate) const SCRIPTS_AT_LIMIT: &str = "ERR the transaction's replies are too large, or it has reached a \
    limit for scripts; use several transactions";

pub(crate) const REPLIES_TOO_LARGE: &str =
    "ERR the transaction's replies are too large; use several transactions";
