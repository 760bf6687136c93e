//! The servers in a script, and the messages between them.
//!
//! ```text
//!            process-ready                    deliver-msgs
//!   server ───────────────► messages in flight ───────────► server
//!      │                          ▲
//!      └► append and apply work ──┘ responses   (asynchronous storage)
//!          process-append-thread, process-apply-thread
//! ```
//!
//! Delivering a message doesn't send any others; that only happens when a `Ready` is processed.
//! In asynchronous mode, the storage threads use messages as well, and a script can deliver those
//! in any order.

use bytes::Bytes;
use raft::{AppendReply, Body, Config, Index, Message, NodeId, Write};

use super::args::node;
use super::cuts::Cuts;
use super::describe::{EtcdMessage, MessageType, Target};
use super::grammar::Directive;
use super::limits::{self, STEP_WORK, Work};
use super::node::{Cargo, ScriptNode, Template};
use super::output::Transcript;
use super::safety::Safety;
use super::suite::Fatal;
use super::{ElectionTimeout, Options};
use crate::record::words::describe_entry;
use crate::record::{Recorder, Trigger};

#[derive(Debug)]
pub(super) enum Stop {
    /// Part of the expected output.
    Error(String),
    /// Ends the script.
    Fatal(Fatal),
}

impl From<Fatal> for Stop {
    fn from(fatal: Fatal) -> Stop {
        Stop::Fatal(fatal)
    }
}

pub(super) struct Flight {
    /// The message as printed.
    pub(super) note: EtcdMessage,
    /// The message as received.
    pub(super) cargo: Cargo,
    /// Its number in the recording.
    recorded: Option<usize>,
}

impl Flight {
    pub(super) fn of(message: Message) -> Flight {
        Flight::new(EtcdMessage::of(&message), Cargo::Message(message))
    }

    pub(super) fn new(note: EtcdMessage, cargo: Cargo) -> Flight {
        Flight { note, cargo, recorded: None }
    }

    /// True if the message stays on the same server.
    fn is_local(&self) -> bool {
        self.note.from == self.note.to || !matches!(self.note.from, Target::Node(_))
    }

    /// A copy, or `None` if the message stays on the same server.
    fn copy(&self) -> Option<Flight> {
        match &self.cargo {
            Cargo::Message(message) if !self.is_local() => {
                Some(Flight { recorded: self.recorded, ..Flight::of(message.clone()) })
            }
            _ => None,
        }
    }

    /// Returns the message with a wrong index, or `None` for a kind that can't be damaged.
    fn damaged(&self, wrong: Index) -> Option<Message> {
        let Cargo::Message(message) = &self.cargo else { return None };
        let mut message = message.clone();
        match &mut message.body {
            Body::RequestVote { last, .. } => last.index = wrong,
            Body::AppendEntries { prev, .. } => prev.index = wrong,
            Body::AppendEntriesReply(AppendReply::Accepted { index, .. }) => *index = wrong,
            Body::Heartbeat { commit, .. } => *commit = wrong,
            _ => return None,
        }
        Some(message)
    }
}

/// Selects messages to deliver (by default, all of them).
#[derive(Clone, Debug, Default)]
pub(super) struct DeliveryFilter {
    /// Only messages of this kind.
    pub(super) kind: Option<MessageType>,
    /// Only messages from these servers.
    pub(super) from: Option<Vec<NodeId>>,
}

impl DeliveryFilter {
    fn lets_through(&self, flight: &Flight) -> bool {
        let is_from =
            |ids: &Vec<NodeId>| ids.iter().any(|id| flight.note.from == Target::Node(*id));
        self.kind.is_none_or(|kind| flight.note.kind == kind)
            && self.from.as_ref().is_none_or(is_from)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Recipient {
    pub(super) id: NodeId,
    pub(super) dropped: bool,
}

/// A round of `stabilize` consists of these.
#[derive(Clone, Copy)]
enum StabilizePhase {
    Ready,
    Messages,
    AppendThread,
    ApplyThread,
}

/// After this many rounds, the servers are probably stuck in a loop.
const ROUNDS_MAX: usize = 10_000;

/// Everything that a script can see.
pub(super) struct Env {
    /// The first server is number 1, so its index is 0.
    nodes: Vec<ScriptNode>,
    /// Servers that have crashed, and wait for a restart.
    stopped: Vec<NodeId>,
    cuts: Cuts,
    flights: Vec<Flight>,
    /// Messages held back until they are released.
    held: Vec<Flight>,
    pub(super) out: Transcript,
    pub(super) safety: Safety,
    work: Work,
    election_timeout: ElectionTimeout,
    pub(super) recorder: Option<Recorder>,
}

impl Env {
    /// Creates an environment without any servers. We use a box because other kinds of scripts
    /// are much smaller.
    pub(super) fn boxed(options: &Options, recorder: Option<Recorder>) -> Box<Env> {
        Box::new(Env {
            nodes: Vec::new(),
            stopped: Vec::new(),
            cuts: Cuts::default(),
            flights: Vec::new(),
            held: Vec::new(),
            out: Transcript::default(),
            safety: Safety::default(),
            work: Work::default(),
            election_timeout: options.election_timeout,
            recorder,
        })
    }

    /// Adds `count` servers with the settings in `template`.
    pub(super) fn add_nodes(&mut self, count: usize, template: &Template) -> Result<(), Stop> {
        limits::NODES.check(self.nodes.len().saturating_add(count))?;
        let first = self.nodes.len();
        for _ in 0..count {
            let number = self.nodes.len() as u64 + 1;
            let id = NodeId::new(number).ok_or_else(|| Fatal::new("there is no node 0"))?;
            let mut config = Config { id, seed: number, ..template.config.clone() };
            config.election_ticks_range = self.election_timeout.range(config.election_ticks);
            self.safety.added(config.read_mode);
            self.nodes.push(ScriptNode::new(config, template)?);
            self.add_work(id, STEP_WORK)?;
            self.observe(id)?;
        }
        if let Some(recorder) = &self.recorder {
            recorder
                .started(self.nodes[first..].iter().map(|node| (node.id(), node.view())).collect());
        }
        Ok(())
    }

    /// Stops a server until [`Env::restart`]. Messages that reach it in the meantime are lost.
    pub(super) fn crash(&mut self, id: NodeId) -> Result<(), Stop> {
        self.reset(id)?;
        self.stopped.push(id);
        if let Some(recorder) = &self.recorder {
            recorder.stopped(id, "it crashes");
            recorder.mark_fault();
        }
        Ok(())
    }

    /// Cuts or restores links. A message is lost if its link is cut when it is delivered.
    pub(super) fn change_links(&mut self, directive: &Directive) -> Result<(), Fatal> {
        let servers: Vec<u64> = self.ids().into_iter().map(NodeId::get).collect();
        self.work.add(STEP_WORK + 4 * servers.len().pow(2) as u64)?;

        let mut cuts = std::mem::take(&mut self.cuts);
        let what = if directive.command == "heal" {
            "All links work again".to_owned()
        } else {
            let what =
                cuts.change(directive, &servers, |it| Ok(self.node(node(it)?)?.id().get()))?;
            self.cuts = cuts;
            what
        };

        if let Some(recorder) = &self.recorder {
            recorder.network(&what, &self.cuts.links());
            if matches!(&*directive.command, "cut" | "partition") {
                recorder.mark_fault();
            }
        }
        Ok(())
    }

    fn is_cut(&self, flight: &Flight) -> bool {
        let Cargo::Message(Message { from, to, .. }) = &flight.cargo else { return false };
        !flight.is_local() && self.cuts.contains(from.get(), to.get())
    }

    pub(super) fn is_stopped(&self, id: NodeId) -> bool {
        self.stopped.contains(&id)
    }

    /// Restarts a server. It loses anything that wasn't written or applied.
    pub(super) fn restart(&mut self, id: NodeId) -> Result<(), Stop> {
        let is_fault = !self.is_stopped(id);
        self.stopped.retain(|stopped| *stopped != id);
        self.reset(id)?;

        self.record(id, Trigger::Restart);
        self.recorder.iter().filter(|_| is_fault).for_each(Recorder::mark_fault);
        Ok(self.observe(id)?)
    }

    /// Discards all that a server has only in memory.
    fn reset(&mut self, id: NodeId) -> Result<(), Stop> {
        self.add_work(id, STEP_WORK)?;
        self.node_mut(id)?.restart()?;
        let own = Target::Node(id);
        self.flights.retain(|flight| !(flight.note.to == own && flight.is_local()));
        self.safety.restarted(id);
        Ok(())
    }

    pub(super) fn ids(&self) -> Vec<NodeId> {
        self.nodes.iter().map(ScriptNode::id).collect()
    }

    pub(super) fn node(&self, id: NodeId) -> Result<&ScriptNode, Fatal> {
        position(id).and_then(|at| self.nodes.get(at)).ok_or_else(|| no_node(id))
    }

    pub(super) fn node_mut(&mut self, id: NodeId) -> Result<&mut ScriptNode, Fatal> {
        let at = self.running(id)?;
        Ok(&mut self.nodes[at])
    }

    /// Returns the position of a server that can act.
    fn running(&self, id: NodeId) -> Result<usize, Fatal> {
        if self.is_stopped(id) {
            return Err(Fatal::new(format!("node {id} has crashed. `restart {id}` starts it")));
        }
        position(id).filter(|at| *at < self.nodes.len()).ok_or_else(|| no_node(id))
    }

    pub(super) fn send(&mut self, message: Message) -> Result<(), Fatal> {
        self.work.add_message(&message)?;
        let from = message.from;
        self.flights.push(Flight::of(message));
        self.record(from, Trigger::Command);
        Ok(())
    }

    /// Counts something that a server does towards the limits of the script. Besides these `units`,
    /// it takes work to look at the server and at the messages in flight.
    pub(super) fn add_work(&mut self, id: NodeId, units: u64) -> Result<(), Fatal> {
        let size = self.node(id)?.size();
        self.work.add(units + size + self.flights.len() as u64 / 32)
    }

    fn check_messages(&self) -> Result<(), Fatal> {
        limits::MESSAGES.check(self.flights.len() + self.held.len())
    }

    /// Adds the work for printing these messages.
    fn add_work_for(&mut self, flights: &[Flight]) -> Result<(), Fatal> {
        flights.iter().try_for_each(|flight| match &flight.cargo {
            Cargo::Message(message) => self.work.add_message(message),
            Cargo::Report(_) | Cargo::Applied(_) => Ok(()),
        })
    }

    /// Adds an event to the recording, if there is one.
    pub(super) fn record(&mut self, id: NodeId, input: Trigger) {
        let Some(recorder) = self.recorder.as_ref().filter(|_| !self.is_stopped(id)) else {
            return;
        };
        let Some(node) = position(id).and_then(|at| self.nodes.get(at)) else { return };
        for flight in self.flights.iter_mut().filter(|flight| flight.recorded.is_none()) {
            if let Cargo::Message(message) = &flight.cargo {
                flight.recorded = Some(recorder.sent(message));
            }
        }
        recorder.entries(node.log().unwrap_or_default().iter(), describe_entry);
        recorder.set_ticks(node.ticks());
        recorder.set_next(&node.raw);
        recorder.step(id, input, node.view());
    }

    pub(super) fn observe(&mut self, id: NodeId) -> Result<(), Fatal> {
        let node = position(id).and_then(|at| self.nodes.get(at)).ok_or_else(|| no_node(id))?;
        node.observe(&mut self.safety)
    }

    pub(super) fn read_index(&mut self, id: NodeId, context: Bytes) -> Result<(), Stop> {
        let at = self.running(id)?;
        let raw = &mut self.nodes[at].raw;
        raw.read_index(context.clone()).map_err(|e| Stop::Error(e.to_string()))?;
        Ok(self.safety.read_began(raw, context)?)
    }

    pub(super) fn process_ready(&mut self, id: NodeId) -> Result<(), Stop> {
        let at = self.running(id)?;
        self.add_work(id, STEP_WORK)?;

        let node = &mut self.nodes[at];
        let ready = node.raw.ready();
        ready.messages.iter().try_for_each(|message| self.work.add_message(message))?;
        let promises = ready.write.as_ref().map_or(0, Write::promise_count);
        limits::MESSAGES.check(ready.messages.len() + promises)?;
        self.recorder.iter().for_each(|recorder| recorder.ready(id, &ready));
        node.process_ready(ready, &mut self.out, &mut self.flights, &mut self.safety)?;
        self.check_messages()?;

        self.record(id, Trigger::Ready);
        Ok(self.observe(id)?)
    }

    /// Completes the next write in asynchronous mode.
    pub(super) fn process_append_thread(&mut self, id: NodeId) -> Result<(), Stop> {
        let at = self.running(id)?;
        self.add_work(id, STEP_WORK)?;
        self.nodes[at].process_append(&mut self.out, &mut self.flights)?;
        self.check_messages()?;
        self.record(id, Trigger::Ready);
        Ok(self.observe(id)?)
    }

    /// Completes the next apply in asynchronous mode.
    pub(super) fn process_apply_thread(&mut self, id: NodeId) -> Result<(), Stop> {
        let at = self.running(id)?;
        self.add_work(id, STEP_WORK)?;
        self.nodes[at].process_apply(&mut self.out, &mut self.flights)?;
        self.record(id, Trigger::Ready);
        Ok(self.observe(id)?)
    }

    /// Delivers or drops messages, and returns their number.
    pub(super) fn deliver(
        &mut self,
        filter: &DeliveryFilter,
        recipients: &[Recipient],
    ) -> Result<usize, Fatal> {
        let mut count = 0;
        for recipient in recipients {
            let to = Target::Node(recipient.id);
            let taken = self.take_out(|flight| {
                flight.note.to == to
                    && filter.lets_through(flight)
                    && !(recipient.dropped && flight.is_local())
            });
            count += taken.len();
            self.work.add(self.flights.len() as u64 / 8)?;
            self.add_work_for(&taken)?;
            for flight in taken {
                let is_lost =
                    recipient.dropped || self.is_stopped(recipient.id) || self.is_cut(&flight);
                let mark = if is_lost { "dropped: " } else { "" };
                self.out.line(&format!("{mark}{}", flight.note.describe("")));
                if is_lost {
                    if let Some((recorder, message)) = self.recorder.as_ref().zip(flight.recorded) {
                        recorder.lost(message);
                        recorder.mark_fault();
                    }
                    continue;
                }
                self.add_work(recipient.id, STEP_WORK)?;
                if let Cargo::Message(message) = &flight.cargo {
                    self.safety.delivered(message);
                }
                let refused = self.node_mut(recipient.id)?.receive(flight.cargo);
                self.record(
                    recipient.id,
                    flight.recorded.map_or(Trigger::Storage, Trigger::Message),
                );
                if let Err(error) = refused {
                    self.out.line(&error);
                    let note = format!("{:?} refuses the message: {error}", recipient.id);
                    self.recorder.iter().for_each(|recorder| recorder.note(&note));
                }
                self.observe(recipient.id)?;
            }
        }
        Ok(count)
    }

    /// Removes messages from the queue, and returns them in order.
    fn take_out(&mut self, is_taken: impl Fn(&Flight) -> bool) -> Vec<Flight> {
        let (taken, left) = std::mem::take(&mut self.flights).into_iter().partition(is_taken);
        self.flights = left;
        taken
    }

    /// Holds messages back until [`Env::release`], and returns their number.
    pub(super) fn hold(&mut self, filter: &DeliveryFilter, ids: &[NodeId]) -> Result<usize, Fatal> {
        self.work.add((self.flights.len() * ids.len()) as u64 / 32)?;
        let taken = self.take_out(|flight| is_between(flight, ids) && filter.lets_through(flight));
        self.add_work_for(&taken)?;
        taken
            .iter()
            .for_each(|flight| self.out.line(&format!("held: {}", flight.note.describe(""))));
        let count = taken.len();
        self.record_fault(&taken, "held back");
        self.held.extend(taken);
        Ok(count)
    }

    /// Keeps a copy of each message until [`Env::release`], and returns their number.
    pub(super) fn copy(&mut self, filter: &DeliveryFilter, ids: &[NodeId]) -> Result<usize, Fatal> {
        self.work.add((self.flights.len() * ids.len()) as u64 / 32)?;
        let meant = |flight: &&Flight| is_between(flight, ids) && filter.lets_through(flight);
        let mut copies: Vec<Flight> =
            self.flights.iter().filter(meant).filter_map(Flight::copy).collect();
        limits::MESSAGES.check(self.flights.len() + self.held.len() + copies.len())?;
        self.add_work_for(&copies)?;

        if let Some(recorder) = &self.recorder {
            let copied = copies.iter_mut().filter_map(|copy| copy.recorded.as_mut());
            copied.for_each(|message| *message = recorder.copied(*message));
        }
        copies
            .iter()
            .for_each(|copy| self.out.line(&format!("copied: {}", copy.note.describe(""))));
        let count = copies.len();
        self.record_fault(&copies, "duplicated");
        self.held.extend(copies);
        Ok(count)
    }

    /// Replaces messages with ones that name another index, and returns their number.
    pub(super) fn damage(
        &mut self,
        filter: &DeliveryFilter,
        ids: &[NodeId],
        index: Index,
    ) -> Result<usize, Fatal> {
        self.work.add((self.flights.len() * ids.len()) as u64 / 32)?;
        let taken = self.take_out(|flight| {
            is_between(flight, ids)
                && filter.lets_through(flight)
                && flight.damaged(index).is_some()
        });
        if let Some(recorder) = &self.recorder {
            taken
                .iter()
                .filter_map(|flight| flight.recorded)
                .for_each(|it| recorder.lost_at_once(it));
        }
        self.record_fault(&taken, &format!("damaged, and sent with index {index} instead"));

        for message in taken.iter().filter_map(|flight| flight.damaged(index)) {
            self.add_work(message.from, STEP_WORK)?;
            self.out.line(&format!("damaged: {}", EtcdMessage::of(&message).describe("")));
            self.send(message)?;
        }
        Ok(taken.len())
    }

    fn record_fault(&self, flights: &[Flight], fate: &str) {
        let Some(recorder) = &self.recorder else { return };
        match flights.len() {
            0 => {}
            1 => recorder.fault(&format!("A message is {fate}")),
            count => recorder.fault(&format!("{count} messages are {fate}")),
        }
    }

    /// Moves everything that was held back to the end of the queue.
    pub(super) fn release(&mut self) {
        self.flights.append(&mut self.held);
    }

    /// Repeats all phases until there's nothing left to do.
    pub(super) fn stabilize(&mut self, ids: &[NodeId]) -> Result<(), Stop> {
        for id in ids {
            self.node(*id)?;
        }
        for _ in 0..ROUNDS_MAX {
            self.work.add((ids.len() * (1 + self.flights.len() / 32)) as u64)?;
            let mut idle = true;
            for phase in [
                StabilizePhase::Ready,
                StabilizePhase::Messages,
                StabilizePhase::AppendThread,
                StabilizePhase::ApplyThread,
            ] {
                for id in ids {
                    idle &= !self.run_phase(phase, *id)?;
                }
            }
            if idle {
                return Ok(());
            }
        }
        Err(Fatal::new(format!("no rest after {ROUNDS_MAX} rounds")).into())
    }

    /// Runs a phase for one server, and returns whether there was anything to do.
    fn run_phase(&mut self, phase: StabilizePhase, id: NodeId) -> Result<bool, Stop> {
        let node = self.node(id)?;
        let (todo, what) = match phase {
            StabilizePhase::Ready => {
                (usize::from(node.has_ready() && !self.is_stopped(id)), "handling Ready")
            }
            StabilizePhase::Messages => {
                let to = Target::Node(id);
                let any = self.flights.iter().any(|flight| flight.note.to == to);
                (usize::from(any), "receiving messages")
            }
            StabilizePhase::AppendThread => (node.append_work(), "processing append thread"),
            StabilizePhase::ApplyThread => (node.apply_work(), "processing apply thread"),
        };
        if todo == 0 {
            return Ok(false);
        }
        self.out.line(&format!("> {id} {what}"));
        for _ in 0..todo {
            self.indented(|env| match phase {
                StabilizePhase::Ready => env.process_ready(id),
                StabilizePhase::Messages => {
                    env.deliver(&DeliveryFilter::default(), &[Recipient { id, dropped: false }])?;
                    Ok(())
                }
                StabilizePhase::AppendThread => env.process_append_thread(id),
                StabilizePhase::ApplyThread => env.process_apply_thread(id),
            })?;
        }
        Ok(true)
    }

    /// Indents the output of `run`.
    pub(super) fn indented<T>(&mut self, run: impl FnOnce(&mut Env) -> T) -> T {
        let before = self.out.take();
        let result = run(self);
        self.out.indent_after(before);
        result
    }
}

/// Whether this is a message from another server to one of these.
fn is_between(flight: &Flight, ids: &[NodeId]) -> bool {
    !flight.is_local() && ids.iter().any(|id| flight.note.to == Target::Node(*id))
}

fn position(id: NodeId) -> Option<usize> {
    usize::try_from(id.get() - 1).ok()
}

fn no_node(id: NodeId) -> Fatal {
    Fatal::new(format!("there is no node {id}"))
}
