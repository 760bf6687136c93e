//! A test as a list of steps, and how they are carried out.
//!
//! A correct node passes every list, since each step that demands something first ends the faults
//! that would be in its way. So a failed list can be shrunk by leaving steps out.

use std::ops::Range;

use fastrand::Rng;

use super::clients::Retries;
use super::io::Outage;
use super::net::Rates;
use super::trial::Setup;
use super::watch::Watch;
use super::world::World;
use super::{Checked, Node, Op, TICK, answers};
use raftkv_check::time::Time;

/// [`Step::Rewind`] leaves out this many of the oldest messages. Their refusals could take a leader
/// back beyond the start of its log, and it would then send a snapshot instead of an append.
const NEVER_REWOUND: usize = 8;

#[derive(Clone, Debug)]
pub(super) struct Plan {
    pub(super) seed: u64,
    pub(super) nodes: u64,
    pub(super) keys: usize,
    pub(super) log_limit: Option<u64>,
    pub(super) setup: Setup,
    pub(super) watch: Watch,
    pub(super) steps: Vec<Step>,
}

#[derive(Clone, Debug)]
pub(super) enum Step {
    /// Waits for this percentage of an election timeout.
    Wait(u64),
    /// Waits until this many messages have arrived, so the next step hits the middle of an exchange.
    WaitMessages(usize),
    /// Waits briefly for the next `Done`.
    WaitDone,

    /// From now on, this many clients send random operations, and retry them.
    Clients(usize),
    /// Sends one append to each of these nodes, and never retries it.
    Write(Vec<u64>),
    Read(Vec<u64>),
    /// Sends this many writes to the leader of the separated nodes, and never retries them.
    Tail(usize),
    /// Sends all nodes a copy of an earlier request, counted from the latest.
    RepeatRequest(usize),

    /// Separates these nodes from the others, in place of all earlier cuts.
    Partition(Vec<u64>),
    /// The same for a group of this size around the leader.
    PartitionLeader(usize),
    Cut {
        from: u64,
        to: u64,
    },
    Network(Rates),
    /// Delivers earlier messages to this node, lost or not. They are counted from the latest.
    RepeatMessages(u64, Range<usize>),
    /// Delivers earlier messages to this node, the latest first, except those that never left their
    /// senders. Its replies keep that order.
    Rewind(u64),
    Crash(u64),
    Start(u64),
    /// Makes the power fail at a later moment. The node then restarts at once.
    Outage(u64, Outage),
    /// Ticks a node until it sends something, which makes a follower campaign.
    Hurry(u64),
    /// Stops the clock of a node for this percentage of an election timeout.
    Stall(u64, u64),

    /// Ends all faults but the partition, and demands that all keys can be written and read.
    Serve,
    /// Serves, and demands that this many appends are done, one after another.
    Commit(usize),
    /// Ends all faults, and demands that a candidate follows the leader of its term.
    Concede,
    /// Ends all faults, serves, and demands that all nodes learn of the commit.
    Agree,
    /// Serves, ends the partition, and demands the same without another write, unless a term changes.
    CatchUp,
    /// Demands that the leader stays, and that few messages are sent, while no client is active.
    Idle,
    /// Overwrites a key many times, and demands that no disk keeps all the values.
    Fill,
}

impl Step {
    /// Names the faults of this step that TinyKV's own tests lack.
    fn further_faults(&self, setup: Setup) -> &'static [&'static str] {
        const REPEATED: &str = "repeated messages";
        const LATE: &str = "late messages";
        match self {
            Step::Network(Rates { duplicated: 1.., delayed: 1.., .. }) => &[REPEATED, LATE],
            Step::Network(Rates { duplicated: 1.., .. })
            | Step::RepeatMessages(..)
            | Step::Rewind(_) => &[REPEATED],
            Step::Network(Rates { delayed: 1.., .. }) => &[LATE],
            Step::RepeatRequest(_) => &["repeated requests"],
            Step::Cut { .. } => &["one-way cuts"],
            Step::Crash(_) | Step::Outage(..) if setup.has_disk => &["power loss"],
            Step::Hurry(_) | Step::Stall(..) | Step::Concede if !setup.trusts_clocks => {
                &["uneven clocks"]
            }
            _ => &[],
        }
    }

    /// Returns what is left of this step without those faults.
    fn within_course(&self, setup: Setup) -> Option<Step> {
        match *self {
            Step::Network(Rates { lost, .. }) => {
                Some(Step::Network(Rates { lost, ..Rates::default() }))
            }
            // The world turns these into clean stops.
            Step::Crash(_) | Step::Outage(..) => Some(self.clone()),
            _ => self.further_faults(setup).is_empty().then(|| self.clone()),
        }
    }
}

impl Plan {
    pub(super) fn run<N: Node>(&self) -> (World<N>, Checked) {
        let world =
            World::new(self.nodes, self.seed, self.log_limit, self.setup, self.watch.clone());
        let rng = Rng::with_seed(!self.seed);
        let mut run = Run {
            world,
            side: Vec::new(),
            load: Load { clients: 0, keys: self.keys, next: 0, rng },
        };

        let ran = run.calm().and_then(|()| self.steps.iter().try_for_each(|step| run.take(step)));
        // A wrong answer came before whatever has ended the run.
        let checked = answers::check(&run.world.clients.calls).and(ran);
        (run.world, checked)
    }
}

pub(super) struct Run<N: Node> {
    pub(super) world: World<N>,
    /// One side of the partition.
    pub(super) side: Vec<u64>,
    pub(super) load: Load,
}

impl<N: Node> Run<N> {
    fn take(&mut self, step: &Step) -> Checked {
        let setup = self.world.setup;
        if setup.keeps_to_course {
            return step.within_course(setup).map_or(Ok(()), |step| self.carry_out(&step));
        }
        self.world.further_faults.extend(step.further_faults(setup));
        self.carry_out(step)
    }

    fn carry_out(&mut self, step: &Step) -> Checked {
        let world = &mut self.world;
        let (delivered, done, slack) = (world.delivered, world.clients.done, world.slack());
        match *step {
            Step::Wait(percent) => self.wait(percent, |_| false)?,
            Step::WaitMessages(count) => self.wait(200, |it| it.delivered >= delivered + count)?,
            Step::WaitDone => self.wait(30 * slack as u64, |it| it.clients.done > done)?,

            Step::Clients(count) => self.load.clients = count,
            Step::Write(ref nodes) => self.ask(nodes, append)?,
            Step::Read(ref nodes) => self.ask(nodes, |_| Op::Get { key: key(0) })?,
            Step::Tail(count) => self.tail(count)?,
            Step::RepeatRequest(age) => self.repeat_request(age)?,

            Step::Partition(ref side) => self.partition(side.clone()),
            Step::PartitionLeader(size) => {
                let mut side = world.ids();
                side.rotate_left(world.leader_among(&world.ids()).unwrap_or(1) as usize - 1);
                self.partition(side[..size].to_vec());
            }
            Step::Cut { from, to } => {
                if world.net.cuts.insert((from, to)) {
                    world.note(format!("nothing from n{from} reaches n{to} any more"));
                }
            }
            Step::Network(rates) => world.set_rates(rates),
            Step::RepeatMessages(to, ref ages) => self.repeat_messages(to, ages)?,
            Step::Rewind(to) => self.rewind(to)?,
            Step::Crash(id) if !world.setup.has_disk => world.unplug(id),
            Step::Crash(id) => world.crash(id),
            Step::Start(id) => world.start(id)?,
            Step::Outage(..) if !world.setup.has_disk => {}
            Step::Outage(id, outage) => world.host_mut(id).io.outage = Some(outage),
            Step::Hurry(_) | Step::Stall(..) | Step::Concede if world.setup.trusts_clocks => {}
            Step::Hurry(id) => self.hurry(id)?,
            Step::Stall(id, percent) => world.stall(id, percent),

            Step::Serve => self.serve()?,
            Step::Commit(count) => self.commit(count)?,
            Step::Concede => self.concede()?,
            Step::Agree => self.agree()?,
            Step::CatchUp => self.catch_up()?,
            Step::Idle => self.idle()?,
            Step::Fill => self.fill()?,
        }
        Ok(())
    }

    pub(super) fn wait(&mut self, percent: u64, is_done: impl Fn(&World<N>) -> bool) -> Checked {
        let look = |world: &mut World<N>| {
            self.load.feed(world);
            is_done(world)
        };
        self.world.run(self.world.setup.timeout() * percent / 100, look).map(drop)
    }

    fn ask(&mut self, nodes: &[u64], op: fn(&World<N>) -> Op) -> Checked {
        for &id in nodes {
            if self.world.is_reachable(id) {
                let call = self.world.clients.begin(op(&self.world), Retries::Never);
                self.world.ask(id, call)?;
            }
        }
        Ok(())
    }

    fn tail(&mut self, count: usize) -> Checked {
        let Some(leader) = self.world.leader_among(&self.side) else { return Ok(()) };
        self.world.bulk_entries += count;

        // Hundreds of unanswered writes to one key would have too many orders to check.
        let filler = |world: &World<N>| Op::Delete { key: token(world) };
        (0..count).try_for_each(|at| self.ask(&[leader], if at == 0 { append } else { filler }))
    }

    fn repeat_request(&mut self, age: usize) -> Checked {
        let world = &mut self.world;
        let is_live = |world: &World<N>, call: usize| world.clients.calls[call].refusal().is_none();
        let calls = (0..world.clients.calls.len()).filter(|call| is_live(world, *call));
        let Some(call) = calls.rev().nth(age) else { return Ok(()) };

        world.note(format!("`{}` is sent again", world.clients.calls[call].op));
        for id in world.ids() {
            if world.is_reachable(id) && is_live(world, call) {
                world.ask(id, call)?;
            }
        }
        Ok(())
    }

    fn repeat_messages(&mut self, to: u64, ages: &Range<usize>) -> Checked {
        if self.world.node(to).is_some() && !self.world.is_reachable(to) {
            return Ok(());
        }
        let messages = &self.world.trace.messages;
        let own = (0..messages.len()).rev().filter(|number| messages[*number].to == to);
        let numbers: Vec<usize> = own.take(ages.end).skip(ages.start).collect();

        let what = match numbers[..] {
            [] => return Ok(()),
            [only] => {
                let kind = self.world.trace.kind(&messages[only]);
                format!("an old {kind} from n{} reaches", messages[only].from)
            }
            _ => format!("{} old messages reach", numbers.len()),
        };
        self.world.note(format!("{what} n{to}"));
        numbers.into_iter().rev().try_for_each(|number| self.world.deliver(number))
    }

    fn rewind(&mut self, to: u64) -> Checked {
        let world = &mut self.world;
        if !world.is_reachable(to) {
            return Ok(());
        }
        world.note(format!("old messages reach n{to}, the latest first"));

        let messages = world.trace.messages.iter().enumerate();
        let own = messages.filter(|(_, it)| it.to == to && !it.is_dropped);
        let numbers: Vec<usize> = own.skip(NEVER_REWOUND).map(|(number, _)| number).collect();

        let kept_order = std::mem::replace(&mut world.net.keeps_order, true);
        numbers.into_iter().rev().try_for_each(|number| world.deliver(number))?;

        // A node may leave its replies until its next tick.
        world.run(2 * TICK, |_| false)?;
        world.net.keeps_order = kept_order;
        Ok(())
    }

    pub(super) fn partition(&mut self, mut side: Vec<u64>) {
        side.sort_unstable();
        let others = self.world.others(&side);
        if side.is_empty() || others.is_empty() {
            self.world.heal();
        } else if side != self.side || self.world.net.cuts.len() != 2 * side.len() * others.len() {
            self.world.net.cuts.clear();
            self.world.partition(&side, &others);
        }
        self.side = side;
    }

    fn hurry(&mut self, id: u64) -> Checked {
        self.world.note(format!("the clock of n{id} jumps to its next timeout"));
        let sent = self.world.trace.messages.len();
        for _ in 0..2 * self.world.setup.election_ticks {
            if self.world.trace.messages.len() == sent {
                self.world.tick(id)?;
            }
        }
        Ok(())
    }
}

/// The clients of [`Step::Clients`].
pub(super) struct Load {
    pub(super) clients: usize,
    pub(super) keys: usize,
    /// When the next operation may begin.
    next: Time,
    rng: Rng,
}

impl Load {
    /// Begins an operation if one is due. The pauses keep logs short enough for a node that saves
    /// its whole log after each change.
    fn feed<N: Node>(&mut self, world: &mut World<N>) {
        if self.clients == 0
            || world.now < self.next
            || world.clients.waiting().len() >= self.clients
        {
            return;
        }
        self.next = world.now + self.rng.u64(..world.setup.timeout() / self.clients.max(2) as u64);

        let (key, value) = (key(self.rng.usize(..self.keys)), token(world));
        let op = match self.rng.u8(..16) {
            0 => Op::Delete { key },
            1 => Op::Put { key, value },
            2..7 => Op::Get { key },
            _ => Op::Append { key, value },
        };
        world.clients.begin(op, Retries::UntilDone);
    }
}

pub(super) fn key(number: usize) -> String {
    format!("k{number}")
}

fn append<N: Node>(world: &World<N>) -> Op {
    Op::Append { key: key(0), value: token(world) }
}

/// Returns a value that no earlier call has written.
pub(super) fn token<N: Node>(world: &World<N>) -> String {
    format!("({})", world.clients.calls.len())
}
