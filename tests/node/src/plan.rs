//! A test as a list of steps, and how they are carried out.
//!
//! A correct node passes every list, since each step that demands something first ends the faults
//! that would be in its way. So a failed list can be shrunk by leaving steps out.

use std::ops::Range;

use fastrand::Rng;

use super::clients::Retries;
use super::io::Outage;
use super::net::Rates;
use super::world::World;
use super::{Broken, Checked, Node, Op, answers};
use raftkv_check::time::Time;

/// A heartbeat and its reply on every tick would be 2.
const IDLE_MESSAGES_PER_TICK_AND_FOLLOWER: u64 = 6;

/// What [`Step::Fill`] writes to one key.
const FILL_VALUES: usize = 200;
const FILL_VALUE_BYTES: usize = 500;

#[derive(Clone, Debug)]
pub(super) struct Plan {
    pub(super) seed: u64,
    pub(super) nodes: u64,
    pub(super) keys: usize,
    pub(super) log_limit: Option<u64>,
    pub(super) ignores_status: bool,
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
    /// Demands that few messages are sent while no client is active.
    Idle,
    /// Overwrites a key many times, and demands that no disk keeps all the values.
    Fill,
}

impl Plan {
    pub(super) fn run<N: Node>(&self) -> (World<N>, Checked) {
        let mut world = World::new(self.nodes, self.seed, self.log_limit);
        world.ignores_status = self.ignores_status;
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

struct Run<N: Node> {
    world: World<N>,
    /// One side of the partition. The number of nodes is odd, so one side is a majority.
    side: Vec<u64>,
    load: Load,
}

impl<N: Node> Run<N> {
    fn take(&mut self, step: &Step) -> Checked {
        let world = &mut self.world;
        let (delivered, done) = (world.delivered, world.clients.done);
        match *step {
            Step::Wait(percent) => self.wait(percent, |_| false)?,
            Step::WaitMessages(count) => self.wait(200, |it| it.delivered >= delivered + count)?,
            Step::WaitDone => self.wait(30, |it| it.clients.done > done)?,

            Step::Clients(count) => self.load.clients = count,
            Step::Write(ref nodes) => {
                self.ask(nodes, |world| Op::Append { key: key(0), value: token(world) })?;
            }
            Step::Read(ref nodes) => self.ask(nodes, |_| Op::Get { key: key(0) })?,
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
            Step::Crash(id) => world.crash(id),
            Step::Start(id) => world.start(id)?,
            Step::Outage(id, outage) => world.host_mut(id).io.outage = Some(outage),
            Step::Hurry(_) | Step::Stall(..) if N::TRUSTS_CLOCKS => {}
            Step::Hurry(id) => self.hurry(id)?,
            Step::Stall(id, percent) => {
                let time = World::<N>::TIMEOUT * percent / 100;
                world.host_mut(id).stalled_until = world.now + time;
                world.note(format!("the clock of n{id} stands still for {} ms", time / 1000));
            }

            Step::Serve => self.serve()?,
            Step::Idle => self.idle()?,
            Step::Fill => self.fill()?,
        }
        Ok(())
    }

    fn wait(&mut self, percent: u64, is_done: impl Fn(&World<N>) -> bool) -> Checked {
        let look = |world: &mut World<N>| {
            self.load.feed(world);
            is_done(world)
        };
        self.world.run(World::<N>::TIMEOUT * percent / 100, look).map(drop)
    }

    fn ask(&mut self, nodes: &[u64], op: fn(&World<N>) -> Op) -> Checked {
        for &id in nodes {
            if self.world.node(id).is_some() {
                let call = self.world.clients.begin(op(&self.world), Retries::Never);
                self.world.ask(id, call)?;
            }
        }
        Ok(())
    }

    fn repeat_request(&mut self, age: usize) -> Checked {
        let world = &mut self.world;
        let is_live = |world: &World<N>, call: usize| world.clients.calls[call].refusal().is_none();
        let calls = (0..world.clients.calls.len()).filter(|call| is_live(world, *call));
        let Some(call) = calls.rev().nth(age) else { return Ok(()) };

        world.note(format!("`{}` is sent again", world.clients.calls[call].op));
        for id in world.ids() {
            if world.node(id).is_some() && is_live(world, call) {
                world.ask(id, call)?;
            }
        }
        Ok(())
    }

    fn repeat_messages(&mut self, to: u64, ages: &Range<usize>) -> Checked {
        let messages = &self.world.trace.messages;
        let own = (0..messages.len()).rev().filter(|number| messages[*number].to == to);
        let numbers: Vec<usize> = own.take(ages.end).skip(ages.start).collect();

        let what = match numbers[..] {
            [] => return Ok(()),
            [only] => {
                format!("an old {} from n{} reaches", messages[only].kind(), messages[only].from)
            }
            _ => format!("{} old messages reach", numbers.len()),
        };
        self.world.note(format!("{what} n{to}"));
        numbers.into_iter().rev().try_for_each(|number| self.world.deliver(number))
    }

    fn partition(&mut self, mut side: Vec<u64>) {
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
        for _ in 0..2 * N::ELECTION_TICKS {
            if self.world.trace.messages.len() == sent {
                self.world.tick(id)?;
            }
        }
        Ok(())
    }

    /// Ends all faults but the partition.
    fn calm(&mut self) -> Checked {
        self.partition(self.side.clone());
        self.world.set_rates(Rates::default());
        for id in self.world.ids() {
            let host = self.world.host_mut(id);
            (host.io.outage, host.stalled_until) = (None, 0);
            self.world.start(id)?;
        }
        Ok(())
    }

    fn serve(&mut self) -> Checked {
        self.calm()?;
        let world = &mut self.world;

        // An append shows the whole value. It also lets a leader without a no-op commit its log.
        for key in (0..self.load.keys).map(key) {
            world.clients.begin(Op::Append { key, value: token(world) }, Retries::UntilDone);
        }
        world.clients.begin(Op::Get { key: key(0) }, Retries::UntilDone);

        let waiting: Vec<usize> = world.clients.waiting().collect();
        waiting.into_iter().try_for_each(|call| world.finish(call).map(drop))
    }

    fn idle(&mut self) -> Checked {
        self.load.clients = 0;
        self.partition(Vec::new());
        self.serve()?;
        self.wait(500, |_| false)?;

        let first = self.world.trace.messages.len();
        self.wait(1000, |_| false)?;
        let ticks = 10 * N::ELECTION_TICKS;
        let count_max =
            (IDLE_MESSAGES_PER_TICK_AND_FOLLOWER * ticks) as usize * (self.world.ids().len() - 1);
        self.world.check_traffic(first, count_max, &format!("in {ticks} idle ticks"))
    }

    fn fill(&mut self) -> Checked {
        self.serve()?;
        let world = &mut self.world;
        let before: Vec<_> =
            world.ids().into_iter().map(|id| (id, world.host(id).io.disk.bytes())).collect();
        for _ in 0..FILL_VALUES {
            let value = format!("{:.<FILL_VALUE_BYTES$}", token(world));
            world.execute(Op::Put { key: "large".to_owned(), value })?;
        }

        // A leader may keep entries for a lagging follower, or compact on a timer.
        self.partition(Vec::new());
        self.serve()?;
        let grown = |world: &World<N>| {
            let mut growth = before
                .iter()
                .map(|(id, bytes)| (*id, world.host(*id).io.disk.bytes().saturating_sub(*bytes)));
            growth.find(|(_, bytes)| *bytes >= FILL_VALUES * FILL_VALUE_BYTES)
        };
        if grown(&self.world).is_some() {
            self.wait(1000, |_| false)?;
        }

        let Some((id, bytes)) = grown(&self.world) else { return Ok(()) };
        let how = format!(
            "the files of n{id} have grown by {bytes} bytes after {FILL_VALUES} puts of \
             {FILL_VALUE_BYTES} bytes to one key. Discard the entries beyond `Io::log_limit`"
        );
        Err(Broken::new("Snapshots keep the log short (§7)", how))
    }
}

/// The clients of [`Step::Clients`].
struct Load {
    clients: usize,
    keys: usize,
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
        self.next = world.now + self.rng.u64(..World::<N>::TIMEOUT / self.clients.max(2) as u64);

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

fn key(number: usize) -> String {
    format!("k{number}")
}

/// Returns a value that no earlier call has written.
fn token<N: Node>(world: &World<N>) -> String {
    format!("({})", world.clients.calls.len())
}
