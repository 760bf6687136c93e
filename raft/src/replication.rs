//! Log replication and heartbeats, for both leaders and followers (§5.3, T§10.2).
//!
//! ```text
//!  propose ─► append ─► broadcast ─► send ──AppendEntries──► on_append
//!                            ▲                                   │ (on disk)
//!                 commit ◄── on_accepted ◄──AppendEntriesReply─┘
//! ```
//!
//! The leader sends entries without waiting for acknowledgements. If a follower rejects an append,
//! the leader goes back to where the logs might match. The rejection contains an index and term as
//! a hint, which usually lets the leader skip an entire term at a time.
//!
//! Appends are normally deferred until the next `ready()`, which combines all new proposals.
//! [`Config::eager_appends`](crate::Config::eager_appends) changes this.
//!
//! This implements the following rules of Figure 2. AppendEntries, receiver 1–5: [`on_append`] and
//! `Log::append`. Leaders, "if last log index ≥ nextIndex for a follower: send AppendEntries":
//! [`send`]. "If successful: update nextIndex and matchIndex; if it fails because of log
//! inconsistency: decrement nextIndex and retry": [`on_accepted`] and [`on_rejected`].
//!
//! # The commit rule (§5.3, §5.4.2)
//!
//! From Figure 2: "if there exists an N such that N > commitIndex, a majority of `matchIndex[i] ≥
//! N`, and `log[N].term == currentTerm`: set commitIndex = N". The condition on the term is
//! essential, as Figure 8 shows. Being stored on a majority is not sufficient for entries from
//! earlier terms. They are only committed indirectly, once an entry from the current term is.
//!
//! # Reading entries asynchronously (like TiKV's async fetch)
//!
//! Entries needed by a lagging follower may no longer be in memory, and reading them from disk must
//! not hold up the other groups in the process. [`Storage::entries`](crate::Storage::entries) can
//! therefore return [`StorageError::Later`] and fetch them in the background, after which the
//! application calls [`RawNode::entries_fetched`]. In the meantime:
//!
//! * Nothing is sent to this follower. The storage is only asked again when the follower replies to
//!   a heartbeat, so it may safely drop the request. The state is discarded if the follower is
//!   removed or this server loses leadership.
//! * After a restart, committed entries that are not in memory are fetched in the same way.
//! * A server doesn't campaign if the missing entries could contain a membership change. It retries
//!   after the next election timeout.

use std::ops::Range;

use crate::entry::{Entries, Entry, EntryKind};
use crate::error::{ProposeError, StepError, StorageError};
use crate::message::{AppendReply, Body};
use crate::node::RawNode;
use crate::obstacle::Blocked;
use crate::progress::{Flow, Progress};
use crate::state::{Leader, Role, Server};
use crate::types::{Index, LogId, NodeId};
use crate::{election, membership, read, snapshot};

// ---- Leader: proposals ----

/// Appends client proposals.
// We almost always get a single entry, and inlining this allows the compiler to eliminate the loop.
#[inline(always)]
pub(crate) fn propose(
    server: &mut Server,
    leader: &mut Leader,
    mut entries: impl AsMut<[Entry]> + IntoIterator<Item = Entry>,
) -> Result<LogId, ProposeError> {
    if leader.progress.place(server.config.id).is_none() {
        return Err(ProposeError::Removed);
    }
    if leader.transferee.is_some() {
        return Err(ProposeError::Transferring);
    }
    let pending_before = leader.pending_conf_index;
    let checked = entries.as_mut();
    if checked.iter().any(|entry| entry.kind != EntryKind::Normal) {
        membership::check_changes(server, leader, checked);
    }
    // A proposal of any size is fine if nothing else is outstanding, and empty ones never count.
    let bytes = checked.iter().map(|entry| entry.data.len() as u64).sum::<u64>();
    let outstanding = leader.uncommitted_bytes;
    if outstanding > 0 && bytes > 0 && outstanding + bytes > server.config.uncommitted_bytes_max {
        leader.pending_conf_index = pending_before;
        return Err(ProposeError::TooMuchUncommitted);
    }
    leader.uncommitted_bytes += bytes;

    // Reading the position back from the log, right after it was written, stalls the processor.
    let last = LogId::new(server.term, server.log.terms.last.index + checked.len() as u64);
    append(server, leader, entries);
    Ok(last)
}

/// Appends entries to the leader's own log, and schedules them for replication.
#[inline(always)]
pub(crate) fn append(
    server: &mut Server,
    leader: &mut Leader,
    entries: impl IntoIterator<Item = Entry>,
) {
    for entry in entries {
        server.log.append_own(server.term, entry);
    }
    if server.config.eager_appends {
        let index = server.log.terms.last.index;
        let reply = Body::AppendEntriesReply(AppendReply::Accepted { index, commit: 0 });
        server.promise(server.config.id, server.term, reply);
    }
    broadcast(server, leader);
}

// ---- Leader: sending entries ----

/// Schedules an append to all members, for new entries or a new commit index.
#[inline]
pub(crate) fn broadcast(server: &mut Server, leader: &mut Leader) {
    leader.wants_broadcast = true;
    leader.wants_flush = true;
    if server.config.eager_appends {
        flush_eagerly(server, leader);
    }
}

/// Sends to every follower now, rather than in the next `ready()`.
#[cold]
fn flush_eagerly(server: &mut Server, leader: &mut Leader) {
    (leader.wants_broadcast, leader.wants_flush) = (false, false);
    server.log.seal();
    for (to, pr) in &mut leader.progress.0 {
        if *to != server.config.id {
            send(server, *to, pr, true);
        }
    }
}

/// Schedules an append to the member at position `at` for the next `ready()`. Without any new
/// entries, this does nothing unless `may_be_empty` is set.
pub(crate) fn request_append(
    server: &mut Server,
    leader: &mut Leader,
    at: usize,
    may_be_empty: bool,
) {
    let (to, pr) = &mut leader.progress.0[at];
    if server.config.eager_appends {
        send(server, *to, pr, may_be_empty);
    } else if !pr.is_paused() && (may_be_empty || pr.next <= server.log.terms.last.index) {
        pr.wants_append |= may_be_empty;
        leader.wants_flush = true;
    }
}

/// Sends everything scheduled since the last `ready()`: as many appends as each follower's window
/// allows, and one round of heartbeats for all reads.
pub(crate) fn flush(server: &mut Server, leader: &mut Leader) {
    if !std::mem::take(&mut leader.wants_flush) {
        return;
    }
    if std::mem::take(&mut leader.wants_heartbeat) {
        broadcast_heartbeat(server, leader);
    }
    server.log.seal();
    let all = std::mem::take(&mut leader.wants_broadcast);
    for (to, pr) in &mut leader.progress.0 {
        let mut may_be_empty = std::mem::take(&mut pr.wants_append) || all;
        while *to != server.config.id
            && (may_be_empty || pr.next <= server.log.terms.last.index)
            && send(server, *to, pr, may_be_empty)
        {
            may_be_empty = false;
        }
    }
}

/// Sends an append to `to`, or a snapshot if the entries were compacted. Returns false if there was
/// nothing to send or the follower is paused.
fn send(server: &mut Server, to: NodeId, pr: &mut Progress, may_be_empty: bool) -> bool {
    if pr.is_paused() {
        return false;
    }

    let index = pr.next - 1;
    let Some(term) = server.log.terms.get(index) else { return snapshot::send(server, pr, to) };
    let unsent = pr.next..server.log.terms.last.index + 1;
    let Some(entries) = entries_for(server, pr, unsent) else {
        return snapshot::send_if_needed(server, pr, to);
    };
    if entries.is_empty() && !may_be_empty {
        return false;
    }

    record_append(server, pr, &entries);
    let commit = server.log.committed;
    server.send(to, Body::AppendEntries { prev: LogId { term, index }, entries, commit });
    true
}

/// Returns as many entries from the start of `range` as one append to this follower may carry, or
/// `None` if the storage can't provide them now.
#[inline(always)]
fn entries_for(server: &Server, pr: &mut Progress, range: Range<Index>) -> Option<Entries> {
    // With a full window, still send an empty append now and then, to find out if the others were
    // lost.
    let window = server.config.window();
    if matches!(&pr.flow, Flow::Replicate { inflights } if inflights.is_full(window)) {
        return Some(Entries::new());
    }

    match server.log.entries(range, server.config.append_bytes_max) {
        Ok(entries) => Some(entries),
        Err(error) => {
            note_failed_read(pr, &error);
            None
        }
    }
}

/// Leaves a follower's next entries for later, or to a snapshot if they are gone. If the storage
/// notifies us when they're available, we don't even retry before that.
#[cold]
fn note_failed_read(pr: &mut Progress, error: &StorageError) {
    pr.awaits_entries = matches!(error, StorageError::Later);
    pr.needs_snapshot = matches!(error, StorageError::Compacted);
    if !pr.needs_snapshot {
        pr.blocked = Blocked::by_error(pr.next, error);
    }
}

/// Records that an append with `entries` and the current commit index is in flight.
#[inline(always)]
fn record_append(server: &Server, pr: &mut Progress, entries: &Entries) {
    let last = entries.last().map(|id| id.index);
    pr.sent(server.config.window(), last, entries.payload_bytes());
    pr.sent_commit = server.log.committed;
}

// ---- Follower ----

/// Processes an append (Figure 2, AppendEntries, receiver). The acknowledgement waits
/// until the entries are on disk. An append that contradicts a committed entry is an
/// error, and gets no reply.
#[inline(always)]
pub(crate) fn on_append(
    server: &mut Server,
    from: NodeId,
    prev: LogId,
    entries: Entries,
    commit: Index,
) -> Result<(), StepError> {
    let matched = if prev.index < server.log.committed {
        // It starts among our committed entries, which may be compacted. We take none of it, and
        // acknowledge our commit index, so that the leader continues from there.
        server.log.check_committed(prev, &entries)?;
        Some(server.log.committed)
    } else {
        server.log.append(prev, entries, commit)?
    };
    let Some(index) = matched else { return reject(server, from, prev) };
    let reply = Body::AppendEntriesReply(AppendReply::Accepted { index, commit: 0 });
    server.promise(from, server.term, reply);
    Ok(())
}

/// Rejects an append because the preceding entry is missing. The leader will continue at the
/// position in the reply, the last one where the logs might match.
#[cold]
fn reject(server: &mut Server, from: NodeId, prev: LogId) -> Result<(), StepError> {
    server.log.check_committed(prev, &Entries::new())?;
    let hint =
        server.log.terms.find_conflict(prev.index.min(server.log.terms.last.index), prev.term);
    let reply = AppendReply::Rejected { prev: prev.index, hint };
    server.promise(from, server.term, Body::AppendEntriesReply(reply));
    Ok(())
}

// ---- Leader: handling replies ----

/// Processes an acknowledgement that a member has everything up to `index` on disk. That member may
/// be the leader itself.
pub(crate) fn on_accepted(
    server: &mut Server,
    leader: &mut Leader,
    from: NodeId,
    index: Index,
) -> Result<(), StepError> {
    let Some(at) = leader.progress.place(from) else { return Ok(()) };
    let (_, pr) = &mut leader.progress.0[at];
    let (first, last) = (server.log.terms.compacted.index + 1, server.log.terms.last.index);
    if index > last {
        return Err(StepError::BeyondLog { index, last });
    }
    pr.recent_active = true;
    // Repeated acknowledgements usually mean nothing. But this one may answer our probe, or show
    // that the follower has caught up with a snapshot. In both cases, we must also have the entries
    // that follow. If those are compacted, the reply was meant for a previous leader and says
    // nothing about the follower's log. Acting on it would undo a rejection and send an unnecessary
    // snapshot, as happens in etcd.
    let ends_probe =
        pr.matched == index && index + 1 >= first && (pr.is_probing() || pr.has_snapshot_at(index));
    if !pr.acknowledge(index) && !ends_probe {
        return Ok(());
    }
    match &mut pr.flow {
        Flow::Probe => pr.become_replicate(),
        // The follower has reached the start of our log, so it no longer needs any snapshot.
        Flow::Snapshot { .. } if pr.matched + 1 >= first => pr.become_replicate(),
        Flow::Snapshot { .. } => {}
        Flow::Replicate { inflights } => inflights.free_to(index),
    }
    let (matched, committed) = (pr.matched, server.log.committed);
    let has_unsent = pr.next <= last;
    let can_bump_commit = pr.can_bump_commit(committed);
    // An index that is already committed can't cause new commits.
    let has_committed = index > committed && advance_commit(server, leader);
    if from == server.config.id {
        return Ok(());
    }
    if !has_committed && can_bump_commit && announces_commits(server, leader) {
        request_append(server, leader, at, true);
    }
    // The window has room again, so we can continue sending.
    if server.config.eager_appends {
        while send(server, from, &mut leader.progress.0[at].1, false) {}
    } else if has_unsent {
        request_append(server, leader, at, false);
    }
    if leader.transferee == Some(from) {
        election::continue_transfer(server, from, matched);
    }
    Ok(())
}

/// Continues at `hint` or before, after a follower has rejected an append. If we know the term of
/// the hint, we can also skip our entries with a higher term, since the follower can't have them.
pub(crate) fn on_rejected(
    server: &mut Server,
    leader: &mut Leader,
    from: NodeId,
    prev: Index,
    hint: LogId,
) {
    let Some(at) = leader.progress.place(from) else { return };
    let (_, pr) = &mut leader.progress.0[at];
    pr.recent_active = true;
    let until = match hint.term {
        0 => hint.index,
        term => server.log.terms.find_conflict(hint.index, term).index,
    };
    if pr.reject(prev, until) {
        if matches!(pr.flow, Flow::Replicate { .. }) {
            pr.become_probe();
        }
        request_append(server, leader, at, true);
    }
}

/// Starts probing `id` again, because a message was lost, and probably the others in
/// flight as well.
pub(crate) fn on_unreachable(leader: &mut Leader, id: NodeId) {
    if let Some(pr) = leader.progress.get_mut(id)
        && matches!(pr.flow, Flow::Replicate { .. })
    {
        pr.become_probe();
    }
}

// ---- Heartbeats ----

/// Sends a heartbeat to all members, with the number of the latest unconfirmed read. If there are
/// leases, each round gets a number of its own.
pub(crate) fn broadcast_heartbeat(server: &mut Server, leader: &mut Leader) {
    let read = match &mut leader.lease {
        None => leader.reads.last_waiting(),
        Some(lease) => {
            let number = leader.reads.number_heartbeat();
            lease.sent(number, server.clock.now, server.config.election_ticks);
            number
        }
    };
    let commit = server.log.committed;
    for (to, pr) in &mut leader.progress.0 {
        if *to != server.config.id {
            pr.sent_commit = heartbeat_commit(commit, pr);
            server.send(*to, Body::Heartbeat { commit: pr.sent_commit, read });
        }
    }
}

/// Returns how far a heartbeat may tell a follower to commit, given the leader's commit index.
fn heartbeat_commit(commit: Index, pr: &Progress) -> Index {
    // Beyond `matched`, the follower may have different entries.
    commit.min(pr.matched)
}

pub(crate) fn on_heartbeat(
    server: &mut Server,
    from: NodeId,
    commit: Index,
    read: u64,
) -> Result<(), StepError> {
    let last = server.log.terms.last.index;
    if commit > last {
        return Err(StepError::BeyondLog { index: commit, last });
    }
    server.log.commit_to(commit);
    server.send(from, Body::HeartbeatReply { read, commit: 0 });
    Ok(())
}

/// Processes a reply to a heartbeat. The follower is alive, so send any entries that it lacks. It
/// also still accepts this leader, so this may confirm pending reads.
pub(crate) fn on_heartbeat_reply(
    server: &mut Server,
    leader: &mut Leader,
    from: NodeId,
    read: u64,
) {
    let Some(at) = leader.progress.place(from) else { return };
    let (_, pr) = &mut leader.progress.0[at];
    pr.recent_active = true;
    pr.read_acked = pr.read_acked.max(read);
    retry_append(server, leader, at);
    read::extend_lease(server, leader);
    read::confirm(server, leader);
}

/// Recovers from lost appends and replies, after the member at position `at` has answered a
/// heartbeat (§5.3).
#[inline]
fn retry_append(server: &mut Server, leader: &mut Leader, at: usize) {
    let (_, pr) = &mut leader.progress.0[at];
    pr.resume();
    // If everything was sent already, the reply to an empty append tells us whether it has arrived.
    if pr.matched < server.log.terms.last.index || pr.is_probing() {
        request_append(server, leader, at, true);
    }
}

/// Sends an append to every member that is not up to date, including the first probe
/// to new members.
pub(crate) fn probe_all(server: &mut Server, leader: &mut Leader) {
    for at in 0..leader.progress.0.len() {
        if leader.progress.0[at].0 != server.config.id {
            request_append(server, leader, at, false);
        }
    }
}

// ---- The commit rule ----

/// Advances the commit index if a quorum has persisted more entries, and returns whether it did.
///
/// The leader is a member like any other: its own entries only count once they're on its disk.
pub(crate) fn advance_commit(server: &mut Server, leader: &mut Leader) -> bool {
    let matched = |id| leader.progress.get(id).map_or(0, |pr| pr.matched);
    let voters = &server.membership.voters;
    let index = voters.committed(matched);
    if index <= server.log.committed || server.log.terms.get(index) != Some(server.term) {
        return false;
    }
    server.log.commit_to(index);
    if leader.reads.open.is_some() {
        read::release_postponed(server, leader);
    }
    if announces_commits(server, leader) {
        broadcast(server, leader);
    }
    true
}

/// Returns whether to announce a new commit index right away. That's always the case for membership
/// changes, since they take effect when they are applied.
fn announces_commits(server: &Server, leader: &Leader) -> bool {
    !server.config.lazy_commits || leader.pending_conf_index > server.log.applied
}

/// Returns true if an entry was committed in this term. Before that, the leader can't know which of
/// its predecessors' entries are committed (§8).
pub(crate) fn has_committed_in_term(server: &Server) -> bool {
    server.log.terms.get(server.log.committed) == Some(server.term)
}

// ---- Reading entries asynchronously ----

impl RawNode {
    /// Reports that the storage has fetched the entries for which it had returned
    /// [`StorageError::Later`]. It does no harm if they're no longer needed.
    pub fn entries_fetched(&mut self) {
        self.raft.server.log.resume_apply();
        if let Role::Leader(leader) = &mut self.raft.role {
            for at in 0..leader.progress.0.len() {
                if std::mem::take(&mut leader.progress.0[at].1.awaits_entries) {
                    request_append(&mut self.raft.server, leader, at, false);
                }
            }
        }
        self.observe();
    }
}
