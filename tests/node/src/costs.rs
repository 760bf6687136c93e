//! Counts what a node's writes and failovers cost. Time is simulated, so the figures repeat exactly.

use std::fmt::{self, Display};

use super::clients::Retries;
use super::plan::key;
use super::trial::Setup;
use super::watch::Watch;
use super::world::World;
use super::{Checked, Node, Op, TICK};

/// With three nodes, the two survivors of a leader would rarely split their votes.
const NODES: u64 = 5;
const SEEDS: u32 = 20;
const WRITES: u32 = 10;

/// A failover is given up after this many election timeouts.
const TIMEOUTS_MAX: u64 = 10;

const NAMES: [&str; 4] =
    ["messages per write", "syncs per write", "ticks per failover", "terms per failover"];

/// Those of `figure_2.rs`. A test keeps them up to date.
const EXAMPLE: Costs = Costs([8.8, 5.4, 11.3, 1.1]);

/// The mean of each figure, or NaN if it is unknown.
#[derive(Clone, Copy, Debug)]
pub struct Costs([f64; 4]);

impl Costs {
    pub(super) const UNKNOWN: Costs = Costs([f64::NAN; 4]);

    /// Measures a node that limits the time of its calls by itself.
    #[must_use]
    pub fn of<N: Node>(setup: Setup) -> Costs {
        Costs::watched::<N>(setup, &Watch::default())
    }

    pub(super) fn watched<N: Node>(setup: Setup, watch: &Watch) -> Costs {
        let mut means = [0.0; 4];
        for seed in 0..SEEDS {
            let mut world = World::<N>::new(NODES, seed.into(), None, setup, watch.clone());
            let costs = world.writes().and_then(|writes| Ok([writes, world.failover()?].concat()));
            let Ok(costs) = costs else { return Costs::UNKNOWN };
            means.iter_mut().zip(costs).for_each(|(mean, cost)| *mean += cost / f64::from(SEEDS));
        }
        Costs(means)
    }
}

impl Display for Costs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let figure = |it: f64| if it.is_nan() { "-".to_owned() } else { format!("{it:.1}") };
        write!(f, "simulated costs with {NODES} nodes    yours  example")?;
        for ((name, own), example) in NAMES.iter().zip(self.0).zip(EXAMPLE.0) {
            write!(f, "\n  {name:<26} {:>8} {:>8}", figure(own), figure(example))?;
        }
        Ok(())
    }
}

impl<N: Node> World<N> {
    /// Starts the cluster, and returns the messages and syncs for each write of a single client.
    fn writes(&mut self) -> Checked<[f64; 2]> {
        let write = || Op::Delete { key: key(0) };
        let counts = |world: &Self| {
            let syncs = world.ids().into_iter().map(|id| world.host(id).io.syncs).sum();
            [world.trace.messages.len(), syncs]
        };

        // The first election doesn't count, but what the followers do after the last answer does.
        self.ids().into_iter().try_for_each(|id| self.start(id))?;
        self.execute(write())?;
        self.run(self.setup.timeout(), |_| false)?;
        let before = counts(self);
        (0..WRITES).try_for_each(|_| self.execute(write()).map(drop))?;
        self.run(TICK, |_| false)?;

        let after = counts(self);
        Ok([0, 1].map(|at| (after[at] - before[at]) as f64 / f64::from(WRITES)))
    }

    /// Cuts off the leader, and returns the ticks and terms until another node has done a write.
    /// One that takes too long counts with what it has cost so far.
    fn failover(&mut self) -> Checked<[f64; 2]> {
        let Some(leader) = self.leader_among(&self.ids()) else { return Ok([f64::NAN; 2]) };
        let others = self.others(&[leader]);
        let term = |world: &Self| {
            let statuses = world.statuses().filter(|(id, _)| *id != leader);
            statuses.map(|(_, status)| status.term).max().map_or(f64::NAN, |term| term as f64)
        };
        let (began, first_term, done) = (self.now, term(self), self.clients.done);
        self.partition(&[leader], &others);

        // The clocks tick in step, since their phases would otherwise make up for a constant timeout.
        // We ask all nodes on each tick, so that no client's pause between its retries counts.
        let end = began + TIMEOUTS_MAX * self.setup.timeout();
        others.iter().for_each(|id| self.host_mut(*id).stalled_until = end);
        while self.clients.done == done && self.now < end {
            for &id in &others {
                self.tick(id)?;
                let call = self.clients.begin(Op::Delete { key: key(0) }, Retries::Never);
                self.ask(id, call)?;
            }
            self.run(TICK, |world| world.clients.done > done)?;
        }
        Ok([(self.now - began) as f64 / TICK as f64, term(self) - first_term])
    }
}
