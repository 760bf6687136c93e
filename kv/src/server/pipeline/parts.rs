//! Sends a batch again in parts, after a refusal that may only be due to some of its commands.
//!
//! A [shared](super::ends) batch falls apart into its stretches, each of which is then a batch like any other.
//!
//! For lack of space, the leader refuses a whole request if any of its commands may add data. A request
//! for each command would cost many times as much as accepting them all, so the batch is *sifted*:
//!
//! 1. One read, the *probe*, fetches the values that the batch would replace.
//! 2. By the leader's own rule, the commands that add data get the refusal here.
//! 3. The others are sent again as one request.
//!
//! Deletes may make room, so whatever follows the first and the last of them gets another attempt.
//! Only batches with scripts in a full store, and commands that are refused even after sifting, are sent
//! one by one.

use std::collections::VecDeque;
use std::mem;
use std::sync::Arc;

use kv_db::command::remedy::Remedy;

use super::{Kind, Pipeline, ReplyStep};
use crate::answer::{Answer, Error};
use crate::command::{Op, OpResult, Request, Response};
use crate::server::replies::ReplyContext;

/// A command, and its operations.
pub(super) type Command = (ReplyStep, Vec<Op>);

#[derive(Debug)]
pub(super) struct Parts {
    stage: Stage,
    /// The commands after those of the current request.
    later: VecDeque<Command>,
}

/// What the current request is.
#[derive(Debug, PartialEq, Eq)]
enum Stage {
    /// After this error, with its reply.
    Probe(Error, Arc<str>),
    Sifted,
    /// Commands that have yet to be refused.
    Rest,
    OneByOne,
}

impl Parts {
    /// Takes the commands of the next request.
    fn take_next(&mut self) -> Vec<Command> {
        let mut count = self.later.len();
        if self.stage == Stage::OneByOne {
            // A request has a single write or script, or several reads.
            let mut asking = self.later.iter().enumerate().filter(|(_, (_, ops))| !ops.is_empty());
            let is_alone = |it: &Command| is_write(it) || it.0.script().is_some();
            let is_first_alone = asking.next().is_some_and(|(_, first)| is_alone(first));
            count =
                asking.find(|(_, it)| is_first_alone || is_alone(it)).map_or(count, |(at, _)| at);
        } else {
            self.stage = Stage::Rest;
        }
        self.later.drain(..count).collect()
    }
}

impl Pipeline {
    pub(super) fn may_succeed_in_parts(&self, why: &Error) -> bool {
        let is_limit = match Remedy::of(why) {
            Remedy::Room => true,
            // The size of a script's request isn't known in advance.
            Remedy::Hopeless => self.has_scripts(),
            // Each part that is refused again has waited again.
            _ => is_held(why) && self.parts.is_none(),
        };
        is_limit && self.has_parts()
    }

    /// Returns whether the batch has several stretches, and would fare differently with each alone.
    pub(super) fn is_shared(&self) -> bool {
        self.load.is_some() && self.has_parts()
    }

    /// Returns whether a shared batch has failed, and some of its stretches have yet to be sent.
    pub(crate) fn has_stretches_left(&self) -> bool {
        !self.stretches.is_empty()
    }

    /// Returns whether any command comes after those of the current request.
    pub(super) fn has_later_parts(&self) -> bool {
        self.has_stretches_left() || self.parts.as_ref().is_some_and(|it| !it.later.is_empty())
    }

    /// Returns whether the batch can be split into smaller requests.
    pub(super) fn has_parts(&self) -> bool {
        let commands = self.steps.iter().filter(|step| step.ops() > 0);
        self.has_writes && !self.ops.is_empty() && commands.count() > 1
    }

    /// Prepares the first request after a refusal. Returns whether there is one.
    pub(super) fn divide(&mut self, why: Error, to: &mut ReplyContext<'_>) -> bool {
        let stage = self.parts.as_ref().map(|parts| &parts.stage);
        if (self.has_scripts() && !is_held(&why))
            || stage.is_some_and(|stage| *stage != Stage::Rest)
        {
            return self.go_one_by_one();
        }

        let mut commands = self.take_commands();
        let adds = |(_, ops): &Command| !ops.iter().all(Op::never_adds);
        let mut deletes =
            (0..commands.len()).filter(|at| is_write(&commands[*at]) && !adds(&commands[*at]));
        let delete = if self.parts.is_none() { deletes.next() } else { deletes.next_back() };
        let delete = delete.filter(|_| !is_held(&why));
        let end = delete.and_then(|at| (at..commands.len()).find(|at| adds(&commands[*at])));
        let mut later = commands.split_off(end.unwrap_or(commands.len()));
        later.extend(self.parts.take().into_iter().flat_map(|parts| parts.later));

        self.put_commands(commands);
        let needs_probe = lacks_memory(&why) && self.ops.iter().any(|op| old_value(op).is_some());
        let refusal = to.error_text(&why, true).into();
        self.parts = Some(Box::new(Parts { stage: Stage::Probe(why, refusal), later }));
        needs_probe || self.sift(Ok(Response::default()), to)
    }

    pub(super) fn is_probing(&self) -> bool {
        self.parts.as_ref().is_some_and(|parts| matches!(parts.stage, Stage::Probe(..)))
    }

    /// Returns the probe, if that is the next request.
    pub(super) fn probe(&self) -> Option<Request> {
        let ops = self.ops.iter().filter_map(old_value);
        self.is_probing().then(|| Request { ops: ops.collect(), ..Request::default() })
    }

    /// Refuses the commands that add data. Returns whether any request is left.
    pub(super) fn sift(&mut self, probed: Answer, to: &mut ReplyContext<'_>) -> bool {
        let stage = self.parts.as_mut().map(|parts| mem::replace(&mut parts.stage, Stage::Sifted));
        let (Some(Stage::Probe(why, refusal)), Ok(probed)) = (stage, probed) else {
            return self.go_one_by_one();
        };

        let mut olds = probed.results.into_iter();
        let mut may_pass = |op: &Op| match old_value(op).and_then(|_| olds.next()) {
            _ if !lacks_memory(&why) => op.never_adds(),
            None => op.needs_no_memory(None),
            Some(OpResult::Value(old)) => op.needs_no_memory(old.as_deref()),
            // The value didn't fit into the response, so the leader has to decide.
            Some(_) => true,
        };

        let mut commands = self.take_commands();
        for command in &mut commands {
            // What a script writes is unknown, and each further refusal would wait again.
            let may_add = command.0.script().is_some() && is_write(command);
            if command.1.iter().filter(|op| !may_pass(op)).count() > 0 || may_add {
                *command = (ReplyStep::Refusal(Arc::clone(&refusal)), Vec::new());
            }
        }
        self.put_commands(commands);
        !self.ops.is_empty() || self.finish(Ok(Response::default()), to)
    }

    /// Ends the current request, and returns whether it has prepared another.
    pub(super) fn next_part(&mut self) -> bool {
        let Pipeline { parts, mut stretches, values, .. } = mem::take(self);
        let mut parts = parts.filter(|parts| !parts.later.is_empty());
        let next = parts.as_deref_mut().map(Parts::take_next).or_else(|| stretches.pop_front());
        let Some(commands) = next else { return false };

        self.put_commands(commands);
        (self.parts, self.stretches, self.values) = (parts, stretches, values);
        true
    }

    /// Prepares the first stretch of a shared batch.
    pub(super) fn go_in_stretches(&mut self) -> bool {
        let (mut stretch, mut last) = (Vec::new(), None::<Kind>);
        for command in self.take_all() {
            let kind = command.0.kind();
            if last.zip(kind).is_some_and(|(last, kind)| last.has_seam_before(kind)) {
                self.stretches.push_back(mem::take(&mut stretch));
            }
            last = kind.or(last);
            stretch.push(command);
        }
        self.stretches.push_back(stretch);
        self.next_part()
    }

    pub(super) fn go_one_by_one(&mut self) -> bool {
        let later = self.take_all();
        self.parts = Some(Box::new(Parts { stage: Stage::OneByOne, later }));
        self.next_part()
    }

    /// Takes the commands of the current request, and those of its later parts.
    fn take_all(&mut self) -> VecDeque<Command> {
        let mut commands = self.take_commands();
        commands.extend(self.parts.take().into_iter().flat_map(|parts| parts.later));
        commands
    }

    /// Drops the first commands, which have their replies.
    pub(super) fn skip(&mut self, count: usize) {
        let commands = self.take_commands();
        self.put_commands(commands.into_iter().skip(count));
    }

    fn take_commands(&mut self) -> VecDeque<Command> {
        let mut ops = self.ops.drain(..);
        let command = |step: ReplyStep| {
            let own = ops.by_ref().take(step.ops()).collect();
            (step, own)
        };
        self.steps.drain(..).map(command).collect()
    }

    fn put_commands(&mut self, commands: impl IntoIterator<Item = Command>) {
        (self.has_writes, self.scripts) = (false, 0);
        for command in commands {
            self.scripts += usize::from(command.0.script().is_some());
            self.has_writes |= is_write(&command) || self.has_scripts();
            self.steps.push(command.0);
            self.ops.extend(command.1);
        }
    }
}

/// Returns whether a request has been refused for its size or for lack of room, or has lost its keys to
/// other clients. Sending any other again would repeat a timeout, or add to an overload.
pub(super) fn may_be_due_to_sharing(why: &Error) -> bool {
    matches!(Remedy::of(why), Remedy::Room | Remedy::Hopeless) || *why == Error::Contended
}

fn is_held(why: &Error) -> bool {
    matches!(why, Error::MemoryHeld(_))
}

fn lacks_memory(why: &Error) -> bool {
    *why == Error::OutOfMemory || is_held(why)
}

fn is_write((step, _): &Command) -> bool {
    step.is_write()
}

/// Returns a read of the value that an operation replaces, if the leader's rule depends on that.
fn old_value(op: &Op) -> Option<Op> {
    match op {
        Op::Put { key, .. } | Op::PutExpiring { key, .. } => Some(Op::get(key.clone())),
        _ => None,
    }
}
