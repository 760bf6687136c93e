//! Which faults strike, and when.
//!
//! The harness knows neither the leader nor the election timeout. So the nodes take turns as
//! victims, and a fault lasts until the others have answered reads and writes without them.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::thread::{self, Scope, ScopedJoinHandle};
use std::time::{Duration, Instant};

use fastrand::Rng;

use super::children::Children;
use super::journal::{KeyCall, KeyOp};
use super::wires::Wires;
use super::workload::Workload;
use super::{Controls, PATIENCE, TestedStore};

/// Each step waits for this many successful writes, and as many reads.
const ANSWERS_PER_STEP: usize = 4;

/// The same for the first step, which has no faults.
const ANSWERS_AT_START: usize = 25;

/// How long to wait for nodes that have the right not to answer.
const COURTESY: Duration = Duration::from_secs(3);

/// The time between two calls to a victim, and the limit on those in flight.
const PROBE_INTERVAL: Duration = Duration::from_millis(40);
const PROBES_MAX: usize = 96;

/// For the linearizability checker.
const STEPS_MAX: u64 = 10_000_000;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    Kill,
    Partition,
    Pause,
    /// The victims wake up behind a partition, so no message tells them that time has passed.
    PauseInPartition,
    SplitVote,
}

pub(super) struct Plan {
    pub(super) clients: usize,
    pub(super) keys: usize,
    pub(super) faults: Vec<Fault>,
    /// The shortest time between two steps.
    pub(super) rest: Duration,
    pub(super) patience: Duration,
    /// Whether a majority must answer while the other nodes are cut off or paused.
    pub(super) needs_failover: bool,
    pub(super) seed: u64,
}

/// The outcome of a test that found nothing wrong.
#[derive(Debug)]
pub(super) struct TestReport {
    pub(super) answers: u64,
    /// Why the test proves nothing about one of its faults.
    pub(super) ineffective: Option<&'static str>,
}

impl Plan {
    pub(super) fn new(clients: usize, faults: &[(Fault, usize)], seed: u64) -> Plan {
        Plan {
            clients,
            keys: 3,
            faults: faults.iter().flat_map(|&(fault, count)| vec![fault; count]).collect(),
            rest: Duration::from_millis(20),
            patience: PATIENCE,
            needs_failover: true,
            seed,
        }
    }

    pub(super) fn run(
        &self,
        store: &dyn TestedStore,
        controls: &dyn Controls,
    ) -> Result<TestReport, String> {
        if self.clients == 0 || self.keys == 0 || store.nodes() == 0 {
            return Err("a test needs at least one client, one key and one node".to_owned());
        }

        let load = &Workload::new(store, controls, self.keys);
        let outcome = thread::scope(|scope| Schedule::new(self, load, scope).run());

        // A wrong answer is often the cause of a later crash or silence, so it comes first.
        let journal = load.journal.lock();
        journal.judge(STEPS_MAX).map_err(|why| why + &last_outputs(controls))?;
        let ineffective = outcome?;
        store.check_nodes()?;

        let answers = journal.calls.iter().filter_map(KeyCall::answer).count() as u64;
        Ok(TestReport { answers, ineffective })
    }
}

struct Schedule<'scope, 'env> {
    plan: &'env Plan,
    load: &'env Workload<'env>,
    scope: &'scope Scope<'scope, 'env>,
    rng: Rng,
    all: Vec<usize>,
    /// The nodes that have yet to be victims in this round.
    turns: Vec<usize>,
    /// The nodes that are cut off.
    cut: Vec<usize>,
    kills: usize,
    /// The longest time that the store has needed to answer again. It approximates an election.
    outage: Duration,
    probes: Vec<ScopedJoinHandle<'scope, bool>>,
    probed: Instant,
    /// The number of probes depends on timing, and must not change the faults of a seed.
    probe_rng: Rng,
    ineffective: Option<&'static str>,
}

impl<'scope, 'env> Schedule<'scope, 'env> {
    fn new(
        plan: &'env Plan,
        load: &'env Workload<'env>,
        scope: &'scope Scope<'scope, 'env>,
    ) -> Self {
        Schedule {
            plan,
            load,
            scope,
            rng: Rng::with_seed(plan.seed),
            all: (0..load.store.nodes()).collect(),
            turns: Vec::new(),
            cut: Vec::new(),
            kills: 0,
            outage: Duration::ZERO,
            probes: Vec::new(),
            probed: Instant::now(),
            probe_rng: Rng::with_seed(!plan.seed),
            ineffective: None,
        }
    }

    fn run(mut self) -> Result<Option<&'static str>, String> {
        let load = self.load;
        for _ in 0..self.plan.clients {
            let rng = self.rng.fork();
            self.scope.spawn(move || load.run_client(rng));
        }
        self.serve(&[], ANSWERS_AT_START, true)?;
        // The hint is about the nodes' settings, which have now proved to work.
        if let Some(children) = load.controls.children() {
            children.set_crash_hint(None);
        }

        let writers: BTreeSet<usize> = {
            let journal = load.journal.lock();
            journal.calls.iter().filter(|call| call.has_written()).map(|call| call.node).collect()
        };

        let mut faults = self.plan.faults.clone();
        self.rng.shuffle(&mut faults);
        // The other faults measure the election timeout, which a split vote needs.
        faults.sort_by_key(|fault| *fault == Fault::SplitVote);
        let mut judged = 0;
        for fault in faults {
            match fault {
                Fault::Kill => self.kill()?,
                _ if self.ineffective.is_some() => continue,
                Fault::SplitVote => self.split_vote()?,
                _ => self.isolate(fault)?,
            }
            // Half of the faults strike while the previous victims are still lagging.
            if self.rng.bool() {
                self.recover()?;
            }

            // Fail early, but don't check a long history after every fault.
            let journal = load.journal.lock();
            if journal.calls.len() > judged + judged / 4 {
                judged = journal.calls.len();
                journal.judge(STEPS_MAX)?;
            }
        }
        self.recover()?;

        let patience = self.plan.patience;
        let is_swap = |call: &KeyCall| matches!(call.op, KeyOp::Cas { .. }) && call.has_written();
        let has_swapped = || load.journal.lock().calls.iter().any(is_swap);
        if load.controls.has_cas() && !load.wait(patience, has_swapped)? {
            return Err(self.silence(&format!("no cas succeeded in {patience:?}")));
        }

        // In some stores, only the leader answers. In the others, all nodes must have come back.
        let copies = if writers.len() == self.all.len() { writers.len() } else { 1 };
        load.targets.lock().clear();
        let audit = load.audit(copies, patience);
        load.store.check_nodes()?;
        audit.map_err(|why| self.silence(&why))?;
        Ok(self.ineffective)
    }

    /// Cuts off or pauses a minority, until the others have moved on.
    fn isolate(&mut self, fault: Fault) -> Result<(), String> {
        let victims = self.next_victims();
        let intercepted = self.load.controls.wires().map(Wires::intercepted);
        self.heal();
        if fault != Fault::Pause {
            if self.all.len() == 1 || !self.load.store.partition(&victims) {
                self.ineffective = Some("the store can't be partitioned");
                return Ok(());
            }
            self.cut.clone_from(&victims);
            self.note(&victims, "cut off");
        }
        if fault != Fault::Partition {
            self.set_paused(&victims, true);
        }

        // Signals take a moment to arrive.
        thread::sleep(self.plan.rest);
        let start = self.load.journal.lock().now();
        let began = Instant::now();

        // At times, a deposed leader should end up with a longer log than its successor.
        if self.rng.bool() {
            (0..PROBES_MAX / 2).for_each(|_| self.probe(&victims));
        }
        let must_answer = self.plan.needs_failover && 2 * victims.len() < self.all.len();
        self.serve(&victims, ANSWERS_PER_STEP, must_answer)?;
        self.outage = self.outage.max(began.elapsed()).min(COURTESY);

        // The others hardly miss a follower. At times, let it reach its election timeout too.
        if self.rng.bool() {
            let outage = self.outage;
            self.load.is_idle.store(true, Ordering::Relaxed);
            self.probe_until(&victims, outage, || began.elapsed() > outage)?;
            self.load.is_idle.store(false, Ordering::Relaxed);
        }

        // The victims are stale now, and must not say what they know.
        let load = self.load;
        for &node in &victims {
            self.scope.spawn(move || load.read_latest(node));
        }
        if fault == Fault::PauseInPartition {
            thread::sleep(self.plan.rest);
            self.set_paused(&victims, false);
        }
        self.serve(&victims, ANSWERS_PER_STEP, must_answer)?;

        let end = load.journal.lock().now();
        let is_bypassed = || {
            intercepted.is_some() && load.controls.wires().map(Wires::intercepted) == intercepted
        };
        if load.journal.lock().has_crossed(&victims, start..end) {
            self.ineffective = Some("values still reached a node that was cut off or paused");
        } else if fault != Fault::Pause && !load.wait(COURTESY, || !is_bypassed())? {
            self.ineffective = Some("a partition intercepted no traffic between the nodes");
        }
        if fault == Fault::Pause {
            self.set_paused(&victims, false);
        }
        Ok(())
    }

    /// Pauses all nodes until their election timeouts have passed. They wake up at once, in two
    /// halves that compete for the vote of a node between them.
    fn split_vote(&mut self) -> Result<(), String> {
        let wires = self.load.controls.wires().expect("only plans for processes split votes");
        self.recover()?;
        let bridge = self.next_victims()[0];
        let others = self.except(&[bridge]);

        // The bridge goes first, so that none of its heartbeats is still waiting for the others.
        self.set_paused(&[bridge], true);
        thread::sleep(2 * self.plan.rest);
        self.set_paused(&others, true);
        self.cut = others[..others.len() / 2].to_vec();
        *wires.bridge.lock() = Some(bridge);
        self.load.store.partition(&self.cut);
        self.note(&self.cut, &format!("cut off, except from {}", self.load.controls.name(bridge)));
        thread::sleep(self.outage.max(Duration::from_secs(1)));

        self.set_paused(&others, false);
        thread::sleep(2 * self.plan.rest);
        self.set_paused(&[bridge], false);
        self.serve(&[], 2 * ANSWERS_PER_STEP, false)?;
        self.heal();
        *wires.bridge.lock() = None;
        Ok(())
    }

    /// Kills and restarts nodes. The first kill of a test, like most others, strikes all at once.
    fn kill(&mut self) -> Result<(), String> {
        let all = self.all.clone();
        self.kills += 1;
        match self.kills % 4 {
            3 => {
                let victims = self.next_victims();
                self.restart(&victims, &victims);
            }
            0 | 2 if all.len() > 2 && self.plan.needs_failover => self.restart_bare_majority()?,
            _ => self.restart(&all, &all),
        }
        self.recover()
    }

    /// Lets a minority lag, kills all nodes, and first starts a bare majority that includes it.
    /// The latest writes then depend on the disks and the votes of as few nodes as possible.
    fn restart_bare_majority(&mut self) -> Result<(), String> {
        let mut running = self.all.clone();
        let mut first = self.cut.clone();
        if first.is_empty() {
            first = self.next_victims();
            running = self.except(&first);
            self.restart(&first, &[]);
            self.serve(&first, ANSWERS_PER_STEP, false)?;
        }

        let mut late = self.except(&first);
        self.rng.shuffle(&mut late);
        first.extend(late.split_off((self.all.len() - 1) / 2));
        self.restart(&running, &first);
        self.serve(&late, ANSWERS_PER_STEP, false)?;
        self.restart(&[], &late);
        Ok(())
    }

    /// Kills some nodes, heals the network, and starts some nodes.
    fn restart(&mut self, killed: &[usize], started: &[usize]) {
        let store = self.load.store;
        self.note(killed, "killed");
        in_parallel(killed, |node| store.kill(node));

        self.heal();
        thread::sleep(self.plan.rest / 4);

        // A start may wait for an answer, which needs the other nodes.
        self.note(started, "started");
        *self.load.targets.lock() = self.all.clone();
        in_parallel(started, |node| store.start(node));
    }

    fn recover(&mut self) -> Result<(), String> {
        self.heal();
        self.serve(&[], ANSWERS_PER_STEP, true)
    }

    fn heal(&mut self) {
        if !self.cut.is_empty() {
            self.note(&self.cut, "connected again");
            self.load.store.partition(&[]);
            self.cut.clear();
        }
    }

    fn set_paused(&self, nodes: &[usize], is_paused: bool) {
        let children = self.load.controls.children().expect("only plans for processes have pauses");
        self.note(nodes, if is_paused { "paused" } else { "resumed" });
        nodes.iter().for_each(|&node| children.set_paused(node, is_paused));
    }

    /// Sends the clients to all nodes but the victims, and waits for new reads and writes.
    fn serve(&mut self, victims: &[usize], count: usize, must_answer: bool) -> Result<(), String> {
        let load = self.load;
        *load.targets.lock() = self.except(victims);
        let start = load.journal.lock().now();
        let successes = |is_write: bool| {
            let journal = load.journal.lock();
            let calls = journal.since(start).iter().filter(|call| !victims.contains(&call.node));
            let has_read = |call: &KeyCall| call.op == KeyOp::Get && call.answer().is_some();
            calls.filter(|call| if is_write { call.has_written() } else { has_read(call) }).count()
        };

        // Each success renews the patience, so a slow store isn't mistaken for a dead one.
        let within = if must_answer { self.plan.patience } else { COURTESY };
        for (kind, is_write) in [("write", true), ("read", false)] {
            for done in 0..count {
                if self.probe_until(victims, within, || successes(is_write) > done)? {
                    continue;
                }
                let up = if victims.is_empty() { "all nodes" } else { "a majority" };
                let what = format!("no {kind} succeeded in {within:?}, with {up} up and connected");
                return if must_answer { Err(self.silence(&what)) } else { Ok(()) };
            }
        }
        thread::sleep(self.plan.rest);
        Ok(())
    }

    /// Keeps calling the victims while it waits.
    fn probe_until(
        &mut self,
        victims: &[usize],
        within: Duration,
        is_met: impl Fn() -> bool,
    ) -> Result<bool, String> {
        let load = self.load;
        load.wait(within, || {
            if self.probed.elapsed() >= PROBE_INTERVAL {
                self.probe(victims);
            }
            is_met()
        })
    }

    /// Calls a victim. Such a call tends to hang, so it gets a thread.
    fn probe(&mut self, victims: &[usize]) {
        self.probes.retain(|probe| !probe.is_finished());
        if self.probes.len() < PROBES_MAX
            && let Some(&node) = self.probe_rng.choice(victims)
        {
            let (load, mut rng) = (self.load, self.probe_rng.fork());
            self.probes.push(self.scope.spawn(move || load.probe(node, &mut rng)));
            self.probed = Instant::now();
        }
    }

    /// Returns the node whose turn it is, and perhaps more, up to the largest minority.
    fn next_victims(&mut self) -> Vec<usize> {
        if self.turns.is_empty() {
            self.turns.clone_from(&self.all);
            self.rng.shuffle(&mut self.turns);
        }

        let mut victims = vec![self.turns.remove(0)];
        let mut others = self.except(&victims);
        self.rng.shuffle(&mut others);
        victims.extend(&others[..self.rng.usize(..(others.len() / 2).max(1))]);
        victims
    }

    fn except(&self, nodes: &[usize]) -> Vec<usize> {
        self.all.iter().copied().filter(|node| !nodes.contains(node)).collect()
    }

    fn note(&self, nodes: &[usize], what: &str) {
        self.load.journal.lock().note(nodes, what);
    }

    /// Adds the last faults and the nodes' last output to a complaint about missing answers.
    fn silence(&self, what: &str) -> String {
        let output = last_outputs(self.load.controls);
        format!("{what}{}{output}", self.load.journal.lock().last_faults())
    }
}

/// Stops the clients, also after a failure or a panic.
impl Drop for Schedule<'_, '_> {
    fn drop(&mut self) {
        self.load.targets.lock().clear();
        self.heal();
    }
}

fn last_outputs(controls: &dyn Controls) -> String {
    controls.children().map(Children::last_outputs).unwrap_or_default()
}

fn in_parallel(nodes: &[usize], action: impl Fn(usize) + Sync) {
    let action = &action;
    thread::scope(|scope| {
        for &node in nodes {
            scope.spawn(move || action(node));
        }
    });
}
