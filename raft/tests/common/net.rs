//! A group of servers and the network between them. By default, messages arrive in order, but tests
//! can cut connections, lose some messages at random, or pick individual ones.
//!
//! After every action, [`Checks`] looks at the server that has acted.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raft::{
    ConfChange, Config, Index, Message, NodeId, ProposeError, Proposed, ReadState, RoleKind,
    StepError, Term,
};

use super::Node;
use super::build::{Kind, Setup, id, server};
use super::check::Checks;
use super::safety::{Checked, Property, Violation};
use super::watch::Sight;

type Hook = Box<dyn FnMut(&Message) -> bool>;

pub struct Net {
    /// Running servers. Messages to any others are dropped.
    pub nodes: BTreeMap<u64, Node>,
    /// Messages in flight, in the order in which they were sent. Faults strike when they arrive.
    pub wire: Vec<Message>,
    /// The errors for rejected messages.
    pub refused: Vec<StepError>,
    /// The number of messages delivered, by kind.
    pub arrived: BTreeMap<Kind, usize>,
    pub checks: Checks,
    /// Panics by default. If it returns, the first violation is kept, and no more messages arrive.
    pub on_violation: fn(&Violation),
    pub violation: Option<Violation>,
    /// The network tells a leader whether its snapshot has arrived.
    pub reports_snapshots: bool,
    pub cut: BTreeSet<(u64, u64)>,
    loss: BTreeMap<(u64, u64), f64>,
    ignored: BTreeSet<Kind>,
    hook: Option<Hook>,
    random: fastrand::Rng,
}

pub fn group(n: u64) -> Net {
    group_with(n, |_| {})
}

/// Returns a group of `n` new servers, whose configuration can be changed by `tune`.
pub fn group_with(n: u64, tune: impl Fn(&mut Config)) -> Net {
    let all: Vec<u64> = (1..=n).collect();
    Net::of(all.iter().map(|n| server(*n, &all).tune(&tune)))
}

impl Net {
    pub fn of(setups: impl IntoIterator<Item = Setup>) -> Net {
        let nodes = setups.into_iter().map(|setup| (setup.config.id.get(), setup.start()));
        let nodes: BTreeMap<u64, Node> = nodes.collect();
        let mut checks = Checks::default();
        // These commits are trusted, since a test may leave out their quorum.
        nodes.values().for_each(|node| _ = checks.safety.commits(&node.raw));
        Net {
            nodes,
            wire: Vec::new(),
            refused: Vec::new(),
            arrived: BTreeMap::new(),
            checks,
            on_violation: |violation| panic!("safety is broken: {violation}"),
            violation: None,
            reports_snapshots: false,
            cut: BTreeSet::new(),
            loss: BTreeMap::new(),
            ignored: BTreeSet::new(),
            hook: None,
            random: fastrand::Rng::with_seed(1),
        }
    }

    pub fn node(&mut self, n: u64) -> &mut Node {
        self.nodes.get_mut(&n).expect("a server of this group")
    }

    // ---- Faults ----

    pub fn cut(&mut self, a: u64, b: u64) {
        self.cut_one_way(a, b);
        self.cut_one_way(b, a);
    }

    pub fn cut_one_way(&mut self, from: u64, to: u64) {
        self.cut.insert((from, to));
    }

    pub fn isolate(&mut self, n: u64) {
        let others: Vec<u64> = self.nodes.keys().copied().filter(|other| *other != n).collect();
        for other in others {
            self.cut(n, other);
        }
    }

    pub fn ignore(&mut self, kind: Kind) {
        self.ignored.insert(kind);
    }

    /// Drops messages between these servers with the given probability.
    pub fn lose(&mut self, from: u64, to: u64, probability: f64) {
        self.loss.insert((from, to), probability);
    }

    /// Only delivers messages that `keep` accepts.
    pub fn hook(&mut self, keep: impl FnMut(&Message) -> bool + 'static) {
        self.hook = Some(Box::new(keep));
    }

    /// Removes all faults.
    pub fn heal(&mut self) {
        self.cut.clear();
        self.loss.clear();
        self.ignored.clear();
        self.hook = None;
    }

    /// Returns whether the faults let this message through.
    pub fn passes(&mut self, message: &Message) -> bool {
        let link = (message.from.get(), message.to.get());
        if self.cut.contains(&link) || self.ignored.contains(&Kind::of(&message.body)) {
            return false;
        }
        if self.loss.get(&link).is_some_and(|p| self.random.f64() < *p) {
            return false;
        }
        self.hook.as_mut().is_none_or(|keep| keep(message))
    }

    // ---- Single actions ----

    /// Calls `what` with a server, lets it do its work, and checks the result.
    pub fn act<R>(&mut self, n: u64, what: impl FnOnce(&mut Node) -> R) -> R {
        let node = self.node(n);
        let result = what(node);
        let messages = node.settle();
        self.post(n, messages);
        result
    }

    /// Checks a server that has sent these messages, and queues them.
    pub fn post(&mut self, n: u64, messages: Vec<Message>) {
        let checked = self.checks.look(n, &messages, &mut self.nodes);
        self.judge(checked);
        self.wire.extend(messages);
    }

    fn judge(&mut self, checked: Checked) {
        if let Err(violation) = checked {
            (self.on_violation)(&violation);
            self.violation.get_or_insert(violation);
        }
    }

    /// Advances the clock of a server by one tick.
    pub fn advance(&mut self, n: u64) {
        let messages = self.node(n).tick(1);
        self.post(n, messages);
    }

    /// Completes the oldest write of a server.
    pub fn persist(&mut self, n: u64) {
        let released = self.node(n).persist();
        self.post(n, released);
        self.act(n, |_| {});
    }

    /// Completes all writes of a server, and later ones at once.
    pub fn sync(&mut self, n: u64) {
        while !self.node(n).writes.is_empty() && self.violation.is_none() {
            self.persist(n);
        }
        self.node(n).hold_writes = false;
    }

    /// Cuts the power of a server and restarts it.
    pub fn crash(&mut self, n: u64) {
        self.node(n).config.is_restarted = true;
        self.act(n, Node::restart);
    }

    /// Returns the index up to which a server can replace entries with a snapshot, if there are any.
    pub fn compactable(&self, n: u64) -> Option<Index> {
        let Node { raw, storage, .. } = &self.nodes[&n];
        let is_installing = storage.compacted().index < raw.compacted().index;
        Some(raw.applied_index()).filter(|to| *to > raw.compacted().index && !is_installing)
    }

    // ---- Single messages ----

    /// Takes messages out of the network, to deliver them later or never.
    pub fn take(&mut self, which: impl Fn(&Message) -> bool) -> Vec<Message> {
        self.wire.extract_if(.., |message| which(message)).collect()
    }

    /// Returns a copy of a message that was sent, to deliver it once more.
    pub fn repeat(&self, message: &Message) -> Message {
        self.nodes[&message.from.get()].show(Sight::Copied(message));
        message.clone()
    }

    pub fn drop_message(&mut self, message: Message) {
        self.nodes.values().take(1).for_each(|node| node.show(Sight::Lost(&message)));
        self.report_snapshot(message.from, message.to, Kind::of(&message.body), false);
    }

    /// Delivers a message that a server has sent, unless a fault drops it.
    pub fn receive(&mut self, message: Message) {
        if self.violation.is_some() {
            return;
        }
        if !self.nodes.contains_key(&message.to.get()) || !self.passes(&message) {
            return self.drop_message(message);
        }

        let Message { from, to, term, ref body } = message;
        let kind = Kind::of(body);
        let error = self.forge(message);
        let is_impossible = |error: &StepError| {
            use StepError::{BeyondLog, ConflictsWithCommitted, Malformed};
            matches!(error, Malformed | BeyondLog { .. } | ConflictsWithCommitted { .. })
        };
        if let Some(error) = error.filter(|it| is_impossible(it) && !self.checks.only_harm) {
            self.judge(Property::Rule.broken(format!(
                "{to:?} returns an error for {kind:?} from {from:?}, in term {term}: {error}"
            )));
        }
        self.report_snapshot(from, to, kind, true);
    }

    /// Delivers any message despite all faults, and returns the receiver's error, if any.
    pub fn forge(&mut self, message: Message) -> Option<StepError> {
        *self.arrived.entry(Kind::of(&message.body)).or_default() += 1;
        let error = self.act(message.to.get(), |node| node.step(message)).err()?;
        self.refused.push(error);
        Some(error)
    }

    fn report_snapshot(&mut self, from: NodeId, to: NodeId, kind: Kind, has_arrived: bool) {
        if self.reports_snapshots && kind == Kind::Snapshot {
            self.act(from.get(), |node| node.raw.report_snapshot(to, has_arrived));
        }
    }

    // ---- Running until the network is idle ----

    /// Delivers the selected messages and those that they cause. The others stay in flight.
    pub fn deliver(&mut self, which: impl Fn(&Message) -> bool) {
        for _ in 0..100_000 {
            let Some(at) = self.wire.iter().position(&which) else { return };
            let message = self.wire.remove(at);
            self.receive(message);
        }
        self.judge(Property::Rule.broken("the servers keep exchanging messages".to_owned()));
    }

    /// Processes all pending work of the servers, and queues the resulting messages.
    pub fn gather(&mut self) {
        let all: Vec<u64> = self.nodes.keys().copied().collect();
        all.into_iter().for_each(|n| self.act(n, |_| {}));
    }

    pub fn pump(&mut self) {
        self.gather();
        self.deliver(|_| true);
        self.compare_states();
    }

    pub fn compare_states(&mut self) {
        let compared = self.checks.compare(&self.nodes);
        self.judge(compared);
    }

    /// Delivers the given message, and any messages sent in response.
    pub fn send(&mut self, message: Message) {
        self.gather();
        self.forge(message);
        self.pump();
    }

    pub fn campaign(&mut self, n: u64) {
        self.node(n).raw.campaign();
        self.pump();
    }

    pub fn propose(&mut self, n: u64, text: &str) -> Result<Proposed, ProposeError> {
        let proposed = self.node(n).raw.propose(Bytes::copy_from_slice(text.as_bytes()));
        self.pump();
        proposed
    }

    /// Proposes an entry, and panics if it isn't accepted.
    pub fn put(&mut self, n: u64, text: &str) {
        self.propose(n, text).expect("a leader is known");
    }

    pub fn change(&mut self, n: u64, change: &ConfChange) {
        self.node(n).raw.propose_conf_change(change).expect("a leader is known");
        self.pump();
    }

    pub fn tick(&mut self, n: u64) {
        self.node(n).raw.tick();
        self.pump();
    }

    pub fn ticks(&mut self, n: u64, ticks: u32) {
        for _ in 0..ticks {
            self.tick(n);
        }
    }

    pub fn run(&mut self, ticks: u32) {
        for _ in 0..ticks {
            for node in self.nodes.values_mut() {
                node.raw.tick();
            }
            self.pump();
        }
    }

    /// Ticks until the leader has sent its next heartbeats.
    pub fn beat(&mut self, n: u64) {
        let ticks = self.node(n).config.heartbeat_ticks;
        self.ticks(n, ticks);
    }

    pub fn transfer(&mut self, leader: u64, to: u64) {
        self.node(leader).raw.transfer_leader(id(to));
        self.pump();
    }

    /// Starts a read on server `n`, and returns the result if it was confirmed.
    pub fn read(&mut self, n: u64, context: &str) -> Option<ReadState> {
        let context = Bytes::copy_from_slice(context.as_bytes());
        let _ = self.node(n).raw.read_index(context.clone());
        self.pump();
        let reads = &mut self.node(n).reads;
        let at = reads.iter().position(|read| read.context == context)?;
        Some(reads.remove(at))
    }

    pub fn restart(&mut self, n: u64) {
        self.node(n).restart();
    }

    // ---- Questions ----

    pub fn role(&self, n: u64) -> RoleKind {
        self.nodes[&n].raw.role()
    }

    pub fn term(&self, n: u64) -> Term {
        self.nodes[&n].raw.term()
    }

    pub fn commit(&self, n: u64) -> Index {
        self.nodes[&n].raw.commit()
    }

    pub fn leader(&self) -> Option<u64> {
        let leaders = self.nodes.iter().filter(|(_, node)| node.raw.role() == RoleKind::Leader);
        leaders.max_by_key(|(_, node)| node.raw.term()).map(|(n, _)| *n)
    }

    pub fn leader_of(&self, n: u64) -> Option<NodeId> {
        self.nodes[&n].raw.leader()
    }

    /// Ticks all servers until one becomes leader.
    pub fn elect(&mut self, ticks_max: u32) -> Option<u64> {
        for _ in 0..ticks_max {
            if let Some(leader) = self.leader() {
                return Some(leader);
            }
            self.run(1);
        }
        self.leader()
    }

    /// All servers must have the same log, and have committed and applied all of it.
    pub fn assert_equal(&self) {
        let mut all = self.nodes.values().map(|node| {
            let raw = &node.raw;
            (raw.last(), raw.commit(), raw.applied_index(), node.digest)
        });
        let first = all.next().expect("a group is not empty");
        assert_eq!(first.0.index, first.1, "everything is committed");
        for other in all {
            assert_eq!(other, first);
        }
    }

    pub fn roles(&self) -> Vec<RoleKind> {
        self.nodes.values().map(|node| node.raw.role()).collect()
    }

    pub fn terms(&self) -> Vec<Term> {
        self.nodes.values().map(|node| node.raw.term()).collect()
    }
}
