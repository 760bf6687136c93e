//! Sending and installing snapshots (§7).
//!
//! A follower that needs compacted entries receives a snapshot instead. It replaces the follower's
//! log and membership, unless these are already up to date. The application installs the snapshot
//! as part of the next write, and only then is it acknowledged.

use crate::error::StorageError;
use crate::membership::{Changed, Membership};
use crate::message::{AppendReply, Body};
use crate::obstacle::Blocked;
use crate::progress::{Flow, Progress};
use crate::state::{Leader, Next, Server};
use crate::step::Raft;
use crate::types::{NAMED_MAX, NodeId, Snapshot, SnapshotMeta, Term};

// ---- Leader ----

/// Sends a snapshot to `to`. Returns false if the follower wasn't active recently, or there's no
/// snapshot that is recent enough.
pub(crate) fn send(server: &mut Server, pr: &mut Progress, to: NodeId) -> bool {
    if !pr.recent_active {
        return false;
    }

    // Without a suitable snapshot, we try again after the next reply to a heartbeat.
    let needed = server.log.terms.compacted.index.max(pr.next);
    let snapshot = match server.log.storage().snapshot() {
        Ok(snapshot) if snapshot.meta.last.index >= needed => Box::new(snapshot),
        Ok(_) | Err(StorageError::SnapshotUnavailable) => {
            pr.blocked = Blocked::by_snapshot(pr.next, pr.blocked.take_offer());
            return false;
        }
        Err(error) => {
            pr.blocked = Blocked::by_error(pr.next, &error);
            return false;
        }
    };
    pr.blocked.expire_offer(server.clock.now, server.config.election_ticks);
    if !note_offer(pr, to, &snapshot.meta) {
        return false;
    }

    pr.become_snapshot(snapshot.meta.last.index);
    server.send(to, Body::InstallSnapshot { snapshot });
    true
}

/// Sends a snapshot if a read has failed because the storage was compacted without telling Raft.
#[cold]
pub(crate) fn send_if_needed(server: &mut Server, pr: &mut Progress, to: NodeId) -> bool {
    pr.needs_snapshot && send(server, pr, to)
}

/// Sends a snapshot although the log may still have the entries that `to` needs.
pub(crate) fn send_unasked(server: &mut Server, leader: &mut Leader, to: NodeId) {
    let Some(pr) = leader.progress.get_mut(to).filter(|_| to != server.config.id) else { return };
    if !matches!(pr.flow, Flow::Snapshot { .. }) {
        pr.become_probe();
        pr.paused = true;
        // The caller vouches for it, but that must not count for a quorum.
        let was_active = std::mem::replace(&mut pr.recent_active, true);
        send(server, pr, to);
        pr.recent_active = was_active;
    }
}

/// Notes whether `to` can use this snapshot, and returns whether to send it. A follower ignores one
/// from before it joined. Each is still sent, since an application may renew its snapshot when it
/// sees the message. The follower may lose that one in a crash, so the offer expires.
fn note_offer(pr: &mut Progress, to: NodeId, meta: &SnapshotMeta) -> bool {
    let members = Membership::from_conf_state(&meta.conf_state);
    if members.is_some_and(|members| members.contains(to)) {
        pr.blocked = Blocked::default();
        return true;
    }

    let mut offer = pr.blocked.take_offer().unwrap_or_default();
    let before = offer.index.replace(meta.last.index);
    pr.blocked = Blocked::by_snapshot(pr.next, Some(offer));
    offer.index != before
}

/// Processes the outcome of a transfer to `id`. Even if it has failed, wait for the follower to
/// respond before sending anything else, because we would otherwise send one snapshot after another
/// to a follower that can't receive them.
pub(crate) fn on_report(leader: &mut Leader, id: NodeId, arrived: bool) {
    let Some(pr) = leader.progress.get_mut(id) else { return };
    if !matches!(pr.flow, Flow::Snapshot { .. }) {
        return;
    }
    if arrived {
        pr.become_probe();
    } else {
        pr.become_probe_after_failure();
        pr.blocked.take_offer();
    }
    pr.paused = true;
}

// ---- Follower ----

/// Returns whether a leader of this term could have sent the snapshot.
pub(crate) fn is_well_formed(meta: &SnapshotMeta, term: Term) -> bool {
    meta.last.index < NAMED_MAX
        && meta.last.term <= term
        // Only index 0 has no term.
        && (meta.last.index == 0) == (meta.last.term == 0)
        && Membership::from_conf_state(&meta.conf_state).is_some()
}

impl Raft {
    /// Handles a snapshot from the leader (Figure 13).
    pub(crate) fn on_install_snapshot(&mut self, from: NodeId, snapshot: Snapshot) {
        let restored = self.restore(snapshot);
        let log = &self.server.log;
        let index = if restored { log.terms.last.index } else { log.committed };
        let reply = Body::AppendEntriesReply(AppendReply::Accepted { index, commit: 0 });
        self.server.promise(from, self.server.term, reply);
    }

    /// Replaces the log with the snapshot, or returns false if its entries are already committed.
    /// If the log contains the snapshot's last entry, it's kept and committed up to there (rule 6).
    /// Snapshots without this server as a member are ignored.
    fn restore(&mut self, snapshot: Snapshot) -> bool {
        let server = &mut self.server;
        let meta = &snapshot.meta;
        if meta.last.index <= server.log.committed {
            return false;
        }
        let Some(membership) = Membership::from_conf_state(&meta.conf_state) else { return false };
        if !membership.contains(server.config.id) {
            return false;
        }
        if server.log.terms.matches(meta.last) {
            server.log.commit_to(meta.last.index);
            return false;
        }
        server.log.restore(snapshot);
        let next = self.switch(Changed { membership, fresh: Vec::new() });
        debug_assert_eq!(next, Next::Stay, "a follower has nothing to step down from");
        true
    }
}
