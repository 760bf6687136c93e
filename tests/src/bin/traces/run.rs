//! A random run of three servers on a network that loses and reorders messages. It never
//! duplicates one, because `Traceetcdraft.tla` has no event for that.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};

use fastrand::Rng;
use raft::{Body, Message, NodeId, RawNode, RoleKind};

use crate::server::{Sent, Server};
use crate::trace::{Trace, VOTERS};

pub(crate) struct Recording {
    pub(crate) text: String,
    pub(crate) counts: Counts,
    /// False if the core has failed an assertion or refused a message. The trace then ends there.
    pub(crate) is_complete: bool,
}

/// What has happened in a run.
#[derive(Default)]
pub(crate) struct Counts {
    /// Elections won.
    leaders: u32,
    /// Entries committed.
    commits: u64,
    /// Appends that replaced entries of a follower.
    overwrites: u32,
    restarts: u32,
    /// Messages lost by chance or to a partition.
    lost: u32,
    /// Messages that overtook an earlier one between the same servers.
    reordered: u32,
    /// Vote requests lost on purpose (see [`is_vote_beside_a_leader`]).
    withheld: u32,
}

struct Run {
    random: Rng,
    servers: [Server; 3],
    /// Oldest first.
    in_flight: Vec<Sent>,
    /// All messages from and to this server are lost.
    isolated: Option<NodeId>,
    trace: Trace,
    counts: Counts,
}

/// Returns the trace of a run, which depends on nothing but the arguments and the core.
pub(crate) fn record(seed: u64, steps: u32) -> Recording {
    // With one entry per append, followers also see prefixes of the leader's log, as in Figure 8.
    let append_bytes_max = if seed.is_multiple_of(2) { 1 } else { 1 << 20 };
    let mut trace = Trace::default();
    let servers = VOTERS.map(|id| Server::new(id, append_bytes_max, &mut trace));
    let mut run = Run {
        random: Rng::with_seed(seed),
        servers,
        in_flight: Vec::new(),
        isolated: None,
        trace,
        counts: Counts::default(),
    };

    // A bug often causes a panic long after its first wrong step, which TLC can find in the trace.
    let is_complete = catch_unwind(AssertUnwindSafe(|| run.play(steps))).is_ok();

    let commits = run.servers.iter().map(Server::commits).max().unwrap_or(0);
    let counts = Counts { commits, ..run.counts };
    Recording { text: run.trace.into_text(), counts, is_complete }
}

impl Run {
    fn play(&mut self, steps: u32) {
        for _ in 0..steps {
            self.step();
        }

        // The specification only sees the effect of a message at the server's next event.
        for server in &mut self.servers {
            server.restart(&mut self.trace);
        }
    }

    /// Takes one random step, and sends the messages that result from it.
    fn step(&mut self) {
        let at = usize::from(self.random.u8(..3));
        match self.random.u8(..100) {
            0..2 => self.restart(at),
            2..5 => self.isolate_or_heal(),
            5..12 => self.time_out(at),
            12..30 => self.servers[at].propose(&mut self.trace),
            _ if self.in_flight.is_empty() => self.time_out(at),
            _ => self.deliver(),
        }

        for server in &mut self.servers {
            self.in_flight.extend(server.handle_ready(&mut self.trace));
        }
    }

    fn restart(&mut self, at: usize) {
        self.servers[at].restart(&mut self.trace);
        self.counts.restarts += 1;
    }

    /// Ends the partition, or cuts off a leader. The entries that it goes on to append are the ones
    /// that its successor overwrites.
    fn isolate_or_heal(&mut self) {
        self.isolated = match self.isolated {
            Some(_) => None,
            None => self.leaders().next(),
        };
    }

    /// Lets a leader send heartbeats, or another server campaign. As with real timers, elections are
    /// less likely while a leader is within reach.
    fn time_out(&mut self, at: usize) {
        let has_leader = self.leaders().any(|leader| Some(leader) != self.isolated);
        let server = &mut self.servers[at];

        if server.node().role() == RoleKind::Leader {
            server.send_heartbeats();
        } else if !has_leader || self.random.u8(..5) == 0 {
            server.campaign(&mut self.trace);
        }
    }

    fn leaders(&self) -> impl Iterator<Item = NodeId> {
        let nodes = self.servers.iter().map(Server::node);
        nodes.filter(|node| node.role() == RoleKind::Leader).map(RawNode::id)
    }

    /// Delivers or loses one of the oldest messages. A lost one leaves no event.
    fn deliver(&mut self) {
        let place = self.random.u32(..self.in_flight.len().min(4) as u32) as usize;
        let sent = self.in_flight.remove(place);
        let Message { from, to, .. } = sent.message;
        let server = &mut self.servers[to.get() as usize - 1];

        let is_cut = self.isolated.is_some_and(|id| id == from || id == to);
        if is_cut || self.random.u8(..100) < 8 {
            self.counts.lost += 1;
            return;
        }
        if is_vote_beside_a_leader(server.node(), &sent.message) {
            self.counts.withheld += 1;
            return;
        }

        let (role, last) = (server.node().role(), server.node().last());
        server.receive(sent, &mut self.trace);

        let node = server.node();
        let mut earlier = self.in_flight[..place].iter().map(|sent| &sent.message);
        self.counts.reordered += u32::from(earlier.any(|it| (it.from, it.to) == (from, to)));
        self.counts.leaders += u32::from(role != node.role() && node.role() == RoleKind::Leader);
        self.counts.overwrites += u32::from(node.term_at(last.index) != Some(last.term));
    }
}

/// Returns whether the message asks for the unused vote of a server that knows the leader of that
/// term.
///
/// Concession: the network loses these requests. Like etcd's code, the core refuses them, but the
/// specification would grant them. Requests to a server that has voted still arrive, so a second
/// vote isn't hidden.
fn is_vote_beside_a_leader(node: &RawNode, message: &Message) -> bool {
    matches!(message.body, Body::RequestVote { .. })
        && message.term == node.term()
        && node.hard_state().vote.is_none()
        && node.leader().is_some()
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Counts { leaders, commits, overwrites, restarts, lost, reordered, withheld } = self;
        write!(f, "leaders={leaders} commits={commits} overwrites={overwrites} ")?;
        write!(f, "restarts={restarts} lost={lost} reordered={reordered} withheld={withheld}")
    }
}
