//! Makes a process a [`Node`]. Each call takes one round trip, since a reply lists its effects in
//! order, and the simulator can cut the power between any two of them.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Instant;

use raftkv_node::world::PANIC;
use raftkv_node::{Answer, Io, Node, Request, Status};

use crate::process::{ABANDONED, DEATH, PROTOCOL, Process, Program, Trouble, check_reply};
use crate::protocol::{Call, Data, Effect, Line, Message};

thread_local! {
    /// The pool from which this thread's nodes start, since [`Node::start`] has no other argument.
    static CURRENT: RefCell<Option<Rc<Pool>>> = const { RefCell::new(None) };
}

/// Where nodes get their processes.
pub(crate) struct Pool {
    program: Program,
    /// The processes whose nodes have stopped, or `None` if each node gets a fresh one.
    idle: Option<RefCell<Vec<Process>>>,
    /// The rest is about the current loan.
    deadline: Cell<Option<Instant>>,
    has_started: Cell<bool>,
    abandoned: Cell<Option<Abandoned>>,
}

/// Why a run has ended through no fault of a node: a limit of the machine, or a deadline.
pub(crate) struct Abandoned(pub(crate) String);

pub(crate) struct Piped {
    pool: Rc<Pool>,
    /// `None` after a failure.
    process: Option<Process>,
    status: Option<Status>,
    /// The index of the entry that its error is about.
    entry: Option<u64>,
    /// How many more ticks the node has asked to skip, and how many it has missed.
    idle: u64,
    skipped: u64,
}

impl Pool {
    pub(crate) fn new(program: &Program, is_fresh: bool) -> Rc<Pool> {
        let (program, idle) = (program.clone(), (!is_fresh).then(RefCell::default));
        let (deadline, has_started, abandoned) = Default::default();
        Rc::new(Pool { program, idle, deadline, has_started, abandoned })
    }

    /// Lets the nodes that start during `run` use this pool. After the deadline, all their calls fail.
    pub(crate) fn lend<T>(
        self: &Rc<Pool>,
        deadline: Option<Instant>,
        run: impl FnOnce() -> T,
    ) -> Result<T, Abandoned> {
        self.deadline.set(deadline);
        self.has_started.set(false);
        CURRENT.set(Some(Rc::clone(self)));
        let result = run();
        CURRENT.set(None);
        self.abandoned.take().map_or(Ok(result), Err)
    }

    fn take(&self) -> Result<Process, Trouble> {
        if let Some(mut process) = self.idle.as_ref().and_then(|idle| idle.borrow_mut().pop()) {
            process.forget_output();
            return Ok(process);
        }

        // The program has greeted before the first test, and has been told nothing new since.
        let (process, _) = Process::start(&self.program).map_err(|why| Trouble {
            promise: ABANDONED,
            how: format!("needs another process, but the program {why}"),
        })?;
        Ok(process)
    }
}

impl Node for Piped {
    type Message = Message;

    fn start(io: &mut Io<Self>) -> Piped {
        let pool = CURRENT.with_borrow(Clone::clone).expect("a pool is lent");
        let mut node =
            Piped { pool, process: None, status: None, entry: None, idle: 0, skipped: 0 };

        // Every language can take a seed of 31 bits.
        let seed = io.random(0..1 << 31);
        let files = io.files().map(|(name, bytes)| (name.to_owned(), Data(bytes))).collect();
        let (id, peers, log_limit) = (io.id(), io.peers(), io.log_limit());
        node.call(&Call::Start { id, peers, seed, log_limit, files }, io);
        node
    }

    fn tick(&mut self, io: &mut Io<Self>) {
        if self.skipped < self.idle {
            self.skipped += 1;
        } else {
            self.call(&Call::Tick, io);
        }
    }

    fn receive(&mut self, from: u64, message: Message, io: &mut Io<Self>) {
        self.call(&Call::Receive { from, message: &message.0 }, io);
    }

    fn request(&mut self, request: Request, io: &mut Io<Self>) {
        self.call(&Call::request(&request), io);
    }

    fn status(&self) -> Option<Status> {
        self.status.clone()
    }
}

impl Piped {
    fn call(&mut self, call: &Call<'_>, io: &mut Io<Self>) {
        let Err(Trouble { mut promise, how }) = self.try_call(call, io) else { return };
        let how = format!("n{} {how}", io.id());
        if promise == ABANDONED {
            self.pool.abandoned.set(Some(Abandoned(how.clone())));
        } else if promise == DEATH {
            // A program that has never started a node has no Raft to blame.
            promise = if self.pool.has_started.get() { PANIC } else { PROTOCOL };
        }
        io.fail(promise, how, self.entry);
    }

    fn try_call(&mut self, call: &Call<'_>, io: &mut Io<Self>) -> Result<(), Trouble> {
        let mut process = self.process.take().map_or_else(|| self.pool.take(), Ok)?;
        let skipped = Some(std::mem::take(&mut self.skipped)).filter(|count| *count > 0);
        let mut reply = process.call(&Line { call, skipped }, self.pool.deadline.get())?;

        // The report on an error shows these too.
        self.status = reply.status.0.take().or(self.status.take());
        self.entry = (reply.is_error() && reply.entry > 0).then_some(reply.entry.into());
        check_reply(call.name(), &reply)?;
        self.pool.has_started.set(true);

        self.process = Some(process);
        self.idle = reply.idle;
        reply.effects.into_iter().try_for_each(|effect| carry_out(effect.0, io))
    }
}

impl Drop for Piped {
    fn drop(&mut self) {
        if let Some(idle) = &self.pool.idle {
            idle.borrow_mut().extend(self.process.take());
        }
    }
}

fn carry_out(effect: Effect, io: &mut Io<Piped>) -> Result<(), Trouble> {
    match effect {
        Effect::Send { to, .. } if to != io.id() && !io.peers().contains(&to) => {
            let how = format!("sends a message to node {to}, but its peers are {:?}", io.peers());
            return Err(Trouble { promise: "Messages go to members", how });
        }
        Effect::Send { to, message } => io.send(to, Message(message.into())),
        Effect::Write { file, data } => io.write(&file, data.0),
        Effect::Append { file, data } => io.append(&file, data.0),
        Effect::Remove { file } => io.remove(&file),
        Effect::Sync { file } => io.sync(&file),
        Effect::Done { id, result } => {
            // No value is empty.
            io.reply(id, Answer::Done(result.filter(|it| !it.is_empty())));
        }
        Effect::NotApplied { id, leader } => {
            io.reply(id, Answer::NotApplied { leader: leader.filter(|it| *it > 0) });
        }
        Effect::Unknown { id } => io.reply(id, Answer::Unknown),
    }
    Ok(())
}
