//! Servers that run the student's code, and a network that the check controls.
//!
//! After every action, the rig looks at the server that has acted. So a violation of
//! safety ends the run at once, and a check itself only has to say what must be achieved.

use std::collections::BTreeSet;
use std::ops::{Deref, DerefMut};

use bytes::Bytes;
use harness::read_faults::{FaultyStorage, ReadFaults};
use raft::{Body, ConfChange, Config, Index, MemStorage, Message, RawNode, RoleKind, StepError};

use crate::common::watch::Sight;
use crate::common::{Kind, Net, Node, Setup, id, server};
use crate::scene;
use crate::verdict::{ensure, fail};

/// Enough rounds of heartbeats for a leader that goes back by one entry per round.
const ROUNDS: u32 = 40;

/// More than the longest election timeout of [`server`], which is 19 ticks.
pub(crate) const TIMEOUT: u32 = 21;

/// The core's rig. The methods here take single steps, where those of the same name there run until
/// the network is idle.
pub(crate) struct Group {
    net: Net,
    /// Messages from and to these servers are lost when they would arrive.
    isolated: BTreeSet<u64>,
}

impl Deref for Group {
    type Target = Net;

    fn deref(&self) -> &Net {
        &self.net
    }
}

impl DerefMut for Group {
    fn deref_mut(&mut self) -> &mut Net {
        &mut self.net
    }
}

/// Selects the messages of a kind.
pub(crate) fn is(kind: Kind) -> impl Fn(&Message) -> bool {
    move |message| Kind::of(&message.body) == kind
}

/// Selects the messages of elections.
pub(crate) fn is_vote(message: &Message) -> bool {
    matches!(message.body, Body::RequestVote { .. } | Body::RequestVoteReply { .. })
}

/// Selects the messages to a server.
pub(crate) fn to(n: u64) -> impl Fn(&Message) -> bool {
    move |message| message.to == id(n)
}

impl Group {
    /// Starts servers 1 to `size` with empty logs.
    pub(crate) fn new(size: u64) -> Group {
        Group::tuned(size, |_| {})
    }

    pub(crate) fn tuned(size: u64, tune: impl Fn(&mut Config)) -> Group {
        Group::prepared(size, |_, setup| setup.tune(&tune))
    }

    /// Starts a server for each log, which is given as the terms of its entries.
    pub(crate) fn with_logs(term: u64, logs: &[&[u64]], tune: impl Fn(&mut Config)) -> Group {
        let prepare = |n, setup: Setup| setup.log(logs[n as usize - 1]).term(term).tune(&tune);
        Group::prepared(logs.len() as u64, prepare)
    }

    /// Starts servers 1 to `size`, which are all voters unless `prepare` changes that.
    pub(crate) fn prepared(size: u64, prepare: impl Fn(u64, Setup) -> Setup) -> Group {
        let all: Vec<u64> = (1..=size).collect();
        let mut net = Net::of(all.iter().map(|n| prepare(*n, server(*n, &all))));
        net.on_violation = |violation| fail(violation.to_string());
        net.reports_snapshots = true;
        let mut group = Group { net, isolated: BTreeSet::new() };

        for n in all {
            // A prepared hard state comes with no promise to a leader.
            group.act(n, |node| node.raw.waive_promise());
        }
        group
    }

    pub(crate) fn leads(&self, n: u64) -> bool {
        self.nodes[&n].raw.role() == RoleKind::Leader
    }

    /// Returns the leader with the highest term.
    pub(crate) fn leader(&self) -> Option<u64> {
        let leaders = self.reachable().into_iter().filter(|n| self.leads(*n));
        leaders.max_by_key(|n| self.nodes[n].raw.term())
    }

    pub(crate) fn has_applied(&self, n: u64, text: &str) -> bool {
        self.nodes[&n].said().iter().any(|said| said == text)
    }

    fn reachable(&self) -> Vec<u64> {
        self.nodes.keys().copied().filter(|n| !self.isolated.contains(n)).collect()
    }

    // ---- Single actions ----

    pub(crate) fn campaign(&mut self, n: u64) {
        self.act(n, |node| node.raw.campaign());
    }

    pub(crate) fn tick(&mut self, n: u64, ticks: u32) {
        (0..ticks).for_each(|_| self.advance(n));
    }

    /// Replaces the election timeout that a server has drawn, without restarting its timer.
    pub(crate) fn set_timeout(&mut self, n: u64, ticks: u32) {
        self.act(n, |node| node.raw.set_election_timeout(ticks));
    }

    /// Proposes a command, and returns whether it was accepted.
    pub(crate) fn propose(&mut self, n: u64, text: &str) -> bool {
        self.act(n, |node| node.raw.propose(Bytes::copy_from_slice(text.as_bytes())).is_ok())
    }

    pub(crate) fn change(&mut self, n: u64, change: &ConfChange) {
        let _ = self.act(n, |node| node.raw.propose_conf_change(change));
    }

    pub(crate) fn transfer(&mut self, n: u64, to: u64) {
        note(|| format!("n{n} is asked to hand over to n{to}"));
        self.act(n, |node| node.raw.transfer_leader(id(to)));
    }

    /// Starts a read, and returns its context.
    pub(crate) fn read(&mut self, n: u64) -> Bytes {
        let context = self.checks.ask();
        self.read_as(n, &context);
        context
    }

    /// Starts a read with the context of an earlier one.
    pub(crate) fn read_as(&mut self, n: u64, context: &Bytes) {
        note(|| format!("A client asks n{n} for a read"));
        let _ = self.act(n, |node| node.raw.read_index(context.clone()));
    }

    pub(crate) fn has_answered(&self, n: u64, context: &Bytes) -> bool {
        self.nodes[&n].reads.iter().any(|read| read.context == context)
    }

    /// Replaces the applied entries of a server with a snapshot.
    pub(crate) fn compact(&mut self, n: u64) {
        if let Some(applied) = self.compactable(n) {
            note(|| format!("n{n} replaces its entries up to {applied} with a snapshot"));
            self.act(n, |node| node.compact(applied));
        }
    }

    // ---- Disks ----

    /// Holds back the writes of a server until [`Net::sync`].
    pub(crate) fn slow_disk(&mut self, n: u64) {
        note(|| format!("The disk of n{n} stalls"));
        self.node(n).hold_writes = true;
    }

    /// Makes reads of a server fail, in a group that has just started. Returns its new storage.
    pub(crate) fn obstruct(&mut self, n: u64, faults: ReadFaults) -> FaultyStorage<MemStorage> {
        self.act(n, |node| {
            let disk = FaultyStorage::new(node.storage.clone());
            disk.set_faults(faults);
            let raw = RawNode::new(node.config.clone(), Box::new(disk.clone()));
            node.raw = raw.expect("a valid disk");
            disk
        })
    }

    /// Restarts all servers with other settings.
    pub(crate) fn retune(&mut self, tune: impl Fn(&mut Config)) {
        for n in 1..=self.nodes.len() as u64 {
            tune(&mut self.node(n).config);
            self.node(n).config.is_restarted = false;
            self.act(n, Node::restart);
            self.node(n).raw.waive_promise();
        }
    }

    // ---- The network ----

    pub(crate) fn isolate(&mut self, servers: impl IntoIterator<Item = u64>) {
        self.isolated.extend(servers);
        self.update_cuts();
    }

    pub(crate) fn heal(&mut self) {
        self.isolated.clear();
        self.update_cuts();
    }

    fn update_cuts(&mut self) {
        let others = |n: u64| self.nodes.keys().filter(move |other| **other != n);
        let cuts =
            self.isolated.iter().flat_map(|n| others(*n).flat_map(|to| [(*n, *to), (*to, *n)]));
        self.net.cut = cuts.collect();

        let Some(recorder) = scene::recorder() else { return };
        let names: Vec<String> = self.isolated.iter().map(|n| format!("n{n}")).collect();
        let text = match names.is_empty() {
            true => "All links work".to_owned(),
            false => format!("Cut off from all others: {}", names.join(", ")),
        };
        recorder.network(&text, &Vec::from_iter(self.cut.iter().copied()));
        if !names.is_empty() {
            recorder.mark_fault();
        }
    }

    /// Returns copies of messages in flight, to deliver them a second time.
    pub(crate) fn copy(&self, which: impl Fn(&Message) -> bool) -> Vec<Message> {
        self.wire.iter().filter(|m| which(m)).map(|m| self.repeat(m)).collect()
    }

    pub(crate) fn lose(&mut self, which: impl Fn(&Message) -> bool) {
        self.take(which).into_iter().for_each(|message| self.drop_message(message));
    }

    pub(crate) fn receive_all(&mut self, messages: Vec<Message>) {
        messages.into_iter().for_each(|message| self.receive(message));
    }

    /// Delivers a message that the check has made up, and returns the receiver's error, if any.
    pub(crate) fn forge(&mut self, message: Message) -> Option<StepError> {
        self.node(message.from.get()).show(Sight::Written(std::slice::from_ref(&message)));
        self.net.forge(message)
    }

    pub(crate) fn deliver_all(&mut self) {
        self.deliver(|_| true);
    }

    // ---- What must be achieved ----

    /// Lets a server campaign, and requires that it wins.
    pub(crate) fn elect(&mut self, n: u64) {
        self.campaign(n);
        self.deliver_all();
        self.must_lead(n);
    }

    /// Like [`Group::elect`], but the winner's first appends stay in flight.
    pub(crate) fn win(&mut self, n: u64) {
        self.campaign(n);
        self.deliver(is_vote);
        self.must_lead(n);
    }

    pub(crate) fn must_lead(&self, n: u64) {
        let role = self.nodes[&n].raw.role();
        ensure!(self.leads(n), "n{n} should have won the election, but is a {role}");
    }

    /// Lets a leader send heartbeats, and delivers everything.
    pub(crate) fn beat(&mut self, leader: u64, rounds: u32) {
        for _ in 0..rounds {
            self.deliver_all();
            self.tick(leader, 1);
        }
        self.deliver_all();
    }

    /// Commits a command, and requires that all reachable members apply it.
    pub(crate) fn put(&mut self, leader: u64, text: &str) {
        ensure!(self.propose(leader, text), "n{leader} refuses a proposal");
        self.catch_up(leader);
    }

    /// Sends heartbeats until all reachable members have applied the leader's entire log.
    pub(crate) fn catch_up(&mut self, leader: u64) {
        self.deliver_all();
        for _ in 0..ROUNDS {
            if self.lagging(leader).is_none() {
                return;
            }
            self.beat(leader, 1);
        }

        let Some((n, last)) = self.lagging(leader) else { return };
        let (raw, leading) = (&self.nodes[&n].raw, &self.nodes[&leader].raw);
        let what = if raw.last() != leading.last() {
            format!(
                "n{n}'s log ends with {}, and that of n{leader} with {}",
                raw.last(),
                leading.last()
            )
        } else {
            format!("n{n} has entry {last}, but has only committed up to entry {}", raw.commit())
        };
        fail(format!("after {ROUNDS} rounds of heartbeats, {what}"));
    }

    /// Returns a reachable member that hasn't applied the leader's last entry, and its index. One
    /// that lacks the entry comes first, and then the leader.
    pub(crate) fn lagging(&self, leader: u64) -> Option<(u64, Index)> {
        let leading = &self.nodes[&leader].raw;
        let last = leading.last();
        let members =
            self.reachable().into_iter().filter(|n| leading.membership().contains(id(*n)));
        let lagging = members.filter(|n| self.nodes[n].last_applied != last);
        let first = lagging.min_by_key(|n| (self.nodes[n].raw.last() == last, *n != leader));
        first.map(|n| (n, last.index))
    }

    /// Ticks all servers once, and delivers everything.
    pub(crate) fn tick_all(&mut self) {
        for n in 1..=self.nodes.len() as u64 {
            self.tick(n, 1);
        }
        self.deliver_all();
    }
}

/// Adds an event to the page, if there is one.
fn note(text: impl FnOnce() -> String) {
    if let Some(recorder) = scene::recorder() {
        recorder.note(&text());
    }
}
