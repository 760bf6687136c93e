//! The network between servers. By default, messages arrive in order, but tests can cut
//! connections, lose some messages at random, or filter individual ones.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use raft::{
    ConfChange, Config, Index, Message, NodeId, ProposeError, Proposed, ReadState, RoleKind,
    StepError, Term,
};

use super::Node;
use super::build::{Kind, Setup, id, server};
use super::check::Checks;

type Hook = Box<dyn FnMut(&Message) -> bool>;

pub struct Net {
    /// Running servers. Messages to any others are dropped.
    pub nodes: BTreeMap<u64, Node>,
    pub wire: VecDeque<Message>,
    /// Rejected messages, with the error.
    pub refused: Vec<(Message, StepError)>,
    /// The number of messages delivered, by kind.
    pub arrived: BTreeMap<Kind, usize>,
    checks: Checks,
    cut: BTreeSet<(u64, u64)>,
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
        nodes.values().for_each(|node| checks.inherit(node));
        Net {
            nodes,
            wire: VecDeque::new(),
            refused: Vec::new(),
            arrived: BTreeMap::new(),
            checks,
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

    pub fn seed(&mut self, seed: u64) {
        self.random = fastrand::Rng::with_seed(seed);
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

    fn passes(&mut self, message: &Message) -> bool {
        let link = (message.from.get(), message.to.get());
        if self.cut.contains(&link) || self.ignored.contains(&Kind::of(&message.body)) {
            return false;
        }
        if self.loss.get(&link).is_some_and(|p| self.random.f64() < *p) {
            return false;
        }
        self.hook.as_mut().is_none_or(|keep| keep(message))
    }

    // ---- Running ----

    /// Queues messages, except for those to be dropped.
    pub fn post(&mut self, messages: impl IntoIterator<Item = Message>) {
        for message in messages {
            if self.passes(&message) {
                self.wire.push_back(message);
            }
        }
    }

    /// Processes all pending work of the servers, and queues the resulting messages.
    pub fn gather(&mut self) {
        let all: Vec<u64> = self.nodes.keys().copied().collect();
        all.into_iter().for_each(|n| self.settle(n));
    }

    /// Lets a server do its work, checks the result, and queues its messages.
    fn settle(&mut self, n: u64) {
        let messages = self.node(n).settle();
        let sent = self.checks.sent(&messages, &self.nodes);
        sent.and_then(|()| self.checks.look_at_state(n, &self.nodes)).expect("the group is safe");
        self.post(messages);
    }

    /// Delivers the next message, if there is one.
    pub fn deliver(&mut self) -> bool {
        let Some(message) = self.wire.pop_front() else { return false };
        let to = message.to.get();
        let Some(node) = self.nodes.get_mut(&to) else { return true };
        *self.arrived.entry(Kind::of(&message.body)).or_default() += 1;
        if let Err(refused) = node.step(message.clone()) {
            self.refused.push((message, refused));
        }
        self.settle(to);
        true
    }

    /// Delivers messages until the network is idle.
    pub fn pump(&mut self) {
        self.gather();
        for _ in 0..100_000 {
            if !self.deliver() {
                self.checks.compare(&self.nodes);
                return;
            }
        }
        panic!("the servers keep exchanging messages");
    }

    /// Delivers the given message, and any messages sent in response.
    pub fn send(&mut self, message: Message) {
        self.wire.push_back(message);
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
