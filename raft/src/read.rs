//! Linearizable reads that bypass the log, known as ReadIndex (§8, T§6.4).
//!
//! When a read arrives, the leader records its current commit index. The read can be served once
//! everything up to that index has been applied. However, the leader may have been deposed without
//! noticing, in which case a new leader could have committed further entries. To rule this out, it
//! sends a round of heartbeats and waits for a quorum of replies. Reads are numbered, and
//! heartbeats contain the latest number, which determines the reads confirmed by a reply:
//!
//! ```text
//!  ask(read 7, index 40) ─► Heartbeat{read: 7} ─► HeartbeatReply{read: 7} ×quorum ─► ReadState
//! ```
//!
//! Numbers are unique within a term, so the reply to an old heartbeat can't confirm a new read. A
//! follower recognizes its answer by the context, to which it adds a [`ReadTag`] for this start. A
//! single round of heartbeats confirms all reads that arrive between two calls to `ready()`.
//!
//! A new leader doesn't know yet which of its predecessors' entries are committed. Reads therefore
//! wait until it has committed an entry of its own (§8).
//!
//! # Lease reads (T§6.4.1)
//!
//! While a leader holds a lease, it can skip the heartbeats and answer reads immediately.
//!
//! A server that hears from a leader neither votes nor campaigns for an election timeout. If a
//! quorum has replied to heartbeats sent at tick `t`, no new leader can be elected until an
//! election timeout after `t`. This period is measured by the followers, whose clocks may be faster
//! than the leader's, so the lease is considerably shorter:
//!
//! ```text
//!  leader    t ───── ticks_of ─────┐ · · · clocks differ
//!            └► heartbeat n ─► answer n ─► lease holds
//!  follower          └──── election_ticks ──────────────► may vote
//! ```
//!
//! Check-quorum alone wouldn't be enough: it only guarantees that a quorum has responded since the
//! previous check, up to two election timeouts ago. Heartbeats are therefore numbered even without
//! any reads.
//!
//! The follower's promise must hold in all of the following cases:
//!
//! * The follower receives a message with a higher term. The promise carries over to the new term.
//! * The application tells it to [`campaign`](crate::RawNode::campaign). It refuses.
//! * It restarts and forgets the promise. It must then wait for an election timeout before it
//!   may vote. Its hard state tells it that it has run before, so the leader only relies on
//!   followers that have acknowledged a write.
//! * The leader transfers leadership and asks it to campaign. This message can be delayed for
//!   any length of time, so a leader that has started a transfer gives up leases for the rest of
//!   its term (I3).
//! * The membership changes. The leader must obtain a new lease from the new members.

use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};

use bytes::Bytes;

use crate::config::ReadTag;
use crate::message::Body;
use crate::ready::ReadState;
use crate::replication;
use crate::state::{Leader, Server};
use crate::types::{Index, NodeId};

/// Maximum number of postponed reads. If a majority answers heartbeats but can't write
/// (e.g. because of full disks), the leader never commits anything and clients keep
/// repeating their requests.
const POSTPONED_MAX: usize = 4096;

/// The leader's unanswered reads.
#[derive(Default)]
pub(crate) struct PendingReads {
    /// The last number given to a read or to heartbeats that can extend the lease.
    count: u64,
    /// `None` without any reads, to save memory on idle leaders.
    pub(crate) open: Option<Box<Open>>,
}

#[derive(Default)]
pub(crate) struct Open {
    /// Waiting for confirmation, ordered by number.
    waiting: VecDeque<Waiting>,
    /// Waiting for the leader to commit an entry in its term.
    postponed: Vec<(NodeId, Bytes)>,
}

struct Waiting {
    number: u64,
    index: Index,
    asker: NodeId,
    context: Bytes,
}

impl PendingReads {
    /// Returns the latest pending read, or 0 if there is none. Heartbeats include this number.
    pub(crate) fn last_waiting(&self) -> u64 {
        self.open.as_ref().and_then(|open| open.waiting.back()).map_or(0, |read| read.number)
    }

    /// Returns a new number for heartbeats that can extend the lease. Like any other number, it
    /// also confirms the reads before it.
    pub(crate) fn number_heartbeat(&mut self) -> u64 {
        self.count += 1;
        self.count
    }

    pub(crate) fn len(&self) -> usize {
        self.open.as_ref().map_or(0, |open| open.waiting.len() + open.postponed.len())
    }

    pub(crate) fn free_empty_buffers(&mut self) {
        self.open.take_if(|open| open.waiting.is_empty() && open.postponed.is_empty());
    }
}

/// Starts a read for `asker` (this server or another one).
pub(crate) fn ask(server: &mut Server, leader: &mut Leader, asker: NodeId, context: Bytes) {
    if replication::has_committed_in_term(server) {
        number(server, leader, asker, context);
    } else {
        let postponed = &mut leader.reads.open.get_or_insert_default().postponed;
        if postponed.len() < POSTPONED_MAX {
            postponed.push((asker, context));
        }
    }
}

/// Starts the postponed reads, now that the leader has committed an entry.
pub(crate) fn release_postponed(server: &mut Server, leader: &mut Leader) {
    let Some(open) = &mut leader.reads.open else { return };
    for (asker, context) in std::mem::take(&mut open.postponed) {
        number(server, leader, asker, context);
    }
}

fn number(server: &mut Server, leader: &mut Leader, asker: NodeId, context: Bytes) {
    let index = server.log.committed;
    // If we hold a lease or are the only voter, no later leader can have been elected.
    if server.membership.is_singleton(server.config.id) || has_lease(server, leader) {
        return answer(server, asker, index, context);
    }
    let reads = &mut leader.reads;
    reads.count += 1;
    reads.open.get_or_insert_default().waiting.push_back(Waiting {
        number: reads.count,
        index,
        asker,
        context,
    });
    if server.config.eager_appends {
        replication::broadcast_heartbeat(server, leader);
    } else {
        leader.wants_heartbeat = true;
        leader.wants_flush = true;
    }
}

/// Answers the reads that a quorum has confirmed.
pub(crate) fn confirm(server: &mut Server, leader: &mut Leader) {
    let last = leader.reads.last_waiting();
    let Some(open) = &mut leader.reads.open else { return };
    let (id, progress) = (server.config.id, &leader.progress);
    let acked = |voter: NodeId| {
        if voter == id { last } else { progress.get(voter).map_or(0, |pr| pr.read_acked) }
    };
    let confirmed = server.membership.voters.committed(acked);
    while let Some(read) = open.waiting.pop_front_if(|read| read.number <= confirmed) {
        answer(server, read.asker, read.index, read.context);
    }
}

fn answer(server: &mut Server, asker: NodeId, index: Index, context: Bytes) {
    if asker == server.config.id {
        server.out.reads.get_or_insert_default().push(ReadState { index, context });
    } else {
        server.send(asker, Body::ReadIndexReply { index, context });
    }
}

/// Turns a random tag into a given one, for a server that is starting.
pub(crate) fn draw(tag: ReadTag) -> ReadTag {
    match tag {
        ReadTag::Random => ReadTag::Given(RandomState::new().hash_one(0).to_le_bytes()),
        other => other,
    }
}

/// Returns the context under which a follower forwards a read of its own client.
pub(crate) fn tagged(server: &Server, context: Bytes) -> Bytes {
    match server.config.read_tag {
        ReadTag::Given(tag) => [&tag[..], &context].concat().into(),
        _ => context,
    }
}

/// Returns the client's context, or `None` if the read is from before a restart.
pub(crate) fn untagged(server: &Server, context: Bytes) -> Option<Bytes> {
    match server.config.read_tag {
        ReadTag::Given(tag) => context.starts_with(&tag).then(|| context.slice(tag.len()..)),
        _ => Some(context),
    }
}

/// Returns the context of a forwarded read. A former leader may have sent this server its own.
pub(crate) fn received(server: &Server, asker: NodeId, context: Bytes) -> Option<Bytes> {
    if asker == server.config.id { untagged(server, context) } else { Some(context) }
}

// ---- Leases ----

/// Returns the duration of a lease in ticks.
///
/// This is an election timeout minus one tick, because a follower's first tick may directly follow
/// the heartbeat. Of that, we only use 2/3, so that followers' clocks can run 1.5 times as fast as
/// the leader's. It's enough if all clocks are accurate to within 20%.
fn ticks_of(election_ticks: u32) -> u64 {
    u64::from(election_ticks.saturating_sub(1)) * 2 / 3
}

#[derive(Default)]
pub(crate) struct Lease {
    /// Number and tick of the heartbeat rounds that could still extend the
    /// lease, in ascending order.
    sent: VecDeque<(u64, u64)>,
    /// When the latest heartbeats confirmed by a quorum were sent.
    since: Option<u64>,
    /// Set by leadership transfers, after which there can be no further leases.
    is_given_up: bool,
}

impl Lease {
    /// Returns true if a lease of this duration is still valid at tick `now`.
    fn holds(&self, now: u64, ticks: u64) -> bool {
        !self.is_given_up && self.since.is_some_and(|since| now - since < ticks)
    }

    /// Remembers when the heartbeats with this number were sent.
    pub(crate) fn sent(&mut self, number: u64, now: u64, election_ticks: u32) {
        let ticks = ticks_of(election_ticks);
        while self.sent.pop_front_if(|(_, left)| now - *left >= ticks).is_some() {}
        self.sent.push_back((number, now));
    }

    /// Renews the lease after a quorum has replied to heartbeat `number` or a later one.
    fn extend(&mut self, number: u64) {
        while let Some((_, left)) = self.sent.pop_front_if(|(sent, _)| *sent <= number) {
            self.since = Some(left);
        }
    }

    /// Drops the lease after a membership change, since replies from the old members
    /// no longer count.
    pub(crate) fn restart(&mut self) {
        self.sent.clear();
        self.since = None;
    }

    /// Rules out leases for the rest of the term, because of a leadership transfer.
    pub(crate) fn give_up(&mut self) {
        self.is_given_up = true;
    }
}

/// Returns true if the leader has a lease, and can thus answer reads without heartbeats.
pub(crate) fn has_lease(server: &Server, leader: &Leader) -> bool {
    let ticks = ticks_of(server.config.election_ticks);
    leader.lease.as_ref().is_some_and(|lease| lease.holds(server.clock.now, ticks))
}

/// Extends the lease if possible, once the reply to a heartbeat has been recorded.
pub(crate) fn extend_lease(server: &Server, leader: &mut Leader) {
    let Some(lease) = &mut leader.lease else { return };
    let (id, progress) = (server.config.id, &leader.progress);
    let answered = |voter| match voter == id {
        true => u64::MAX,
        // A follower that has written nothing yet couldn't tell a restart from its first start.
        false => progress.get(voter).filter(|pr| pr.matched > 0).map_or(0, |pr| pr.read_acked),
    };
    lease.extend(server.membership.voters.committed(answered));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_starts_when_the_heartbeat_is_sent() {
        let mut lease = Lease::default();
        assert!(!lease.holds(0, 6));
        for (number, left) in [(1, 10), (2, 12), (3, 14)] {
            lease.sent(number, left, 10);
        }
        lease.extend(0);
        assert!(!lease.holds(14, 6), "no reply yet");
        lease.extend(2);
        assert!(lease.holds(17, 6) && !lease.holds(18, 6));
        lease.extend(1);
        assert!(lease.holds(17, 6), "a stale reply does not shorten the lease");
        lease.extend(3);
        assert!(lease.holds(19, 6));
        lease.restart();
        assert!(!lease.holds(19, 6));
    }

    #[test]
    fn expired_heartbeats_are_forgotten() {
        let mut lease = Lease::default();
        (0..1000).for_each(|tick| lease.sent(tick, tick, 10));
        assert_eq!(lease.sent.len(), 6);
    }

    /// As long as clocks are accurate to within 20%, the lease must expire before any follower may
    /// vote. A follower may get its first tick immediately, so its timeout is one tick shorter.
    #[test]
    fn clocks_may_be_off_by_a_fifth() {
        for election_ticks in 2..100 {
            let slowest_leader = ticks_of(election_ticks) * 12;
            let fastest_follower = u64::from(election_ticks - 1) * 8;
            assert!(slowest_leader <= fastest_follower, "{election_ticks}");
        }
        assert_eq!(ticks_of(10), 6);
    }
}
