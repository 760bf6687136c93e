//! Sends snapshots. If several followers need one, they share it.

use std::sync::Arc;

use raft::{Body, Index, NodeId, RawNode, SnapshotMeta, Term};

use super::{SendSnapshot, SnapshotId, SnapshotSource};
use crate::codec::message::PeerMessage;
use crate::region::StoreId;
use crate::storage::Slot;

#[derive(Debug)]
struct Stream {
    send: SendSnapshot,
    state: StreamState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StreamState {
    /// The transfer must not start before this tick.
    Waiting(u64),
    Running,
    /// The snapshot has arrived. The log entries after it are kept until this tick, or until the
    /// follower acknowledges them.
    Arrived(u64),
}

/// A follower whose snapshot transfer has failed.
#[derive(Debug)]
struct Failing {
    peer: NodeId,
    times: u32,
    /// No retry before this tick.
    until: u64,
}

/// In ticks, after the first failure. Each further one doubles it, so at 50 ms per tick, retries
/// are 100 ms to 12.8 s apart.
const BACKOFF_TICKS: u64 = 2;
const BACKOFF_DOUBLINGS: u32 = 7;

/// The leader's side of snapshot transfers.
#[derive(Debug)]
pub(crate) struct SnapshotSender {
    slot: Slot,
    view: Option<Arc<dyn SnapshotSource>>,
    /// The state machine was asked for a snapshot.
    is_asked: bool,
    /// When the snapshot was last used, in ticks.
    used: u64,
    /// How long to keep an unused snapshot, and the log entries after one that has arrived. The
    /// follower needs time to install it, and perhaps to become leader.
    keep_ticks: u64,
    streams: Vec<Stream>,
    failing: Vec<Failing>,
}

impl SnapshotSender {
    pub(crate) fn new(slot: Slot, keep_ticks: u64) -> SnapshotSender {
        let (streams, failing) = (Vec::new(), Vec::new());
        SnapshotSender { slot, view: None, is_asked: false, used: 0, keep_ticks, streams, failing }
    }

    /// Returns whether to ask the state machine for a snapshot. This is true only once for each.
    pub(crate) fn wants_view(&mut self) -> bool {
        self.slot.wants_snapshot() && !std::mem::replace(&mut self.is_asked, true)
    }

    /// Returns whether no snapshot is wanted, kept or being sent.
    pub(crate) fn is_idle(&self) -> bool {
        self.streams.is_empty() && self.view.is_none() && !self.slot.wants_snapshot()
    }

    /// Takes the requested snapshot, or `None` if the state machine has none. If it's already
    /// outdated, we drop it and request another one (S10).
    pub(crate) fn took(
        &mut self,
        now: u64,
        view: Option<Arc<dyn SnapshotSource>>,
        compacted: Index,
    ) {
        self.is_asked = false;
        self.slot.settle_snapshot();
        let Some(view) = view.filter(|view| view.last().index >= compacted) else { return };
        self.used = now;
        let (last, conf_state) = (view.last(), view.region().conf.clone());
        self.slot.put_snapshot(Some(SnapshotMeta { last, conf_state }));
        self.view = Some(view);
    }

    /// Queues a snapshot for sending. Returns false if it's no longer available.
    pub(crate) fn send(&mut self, now: u64, to: StoreId, message: PeerMessage) -> bool {
        let Body::InstallSnapshot { snapshot } = &message.message.body else { return false };
        let last = snapshot.meta.last;
        let Some(view) = self.view.as_ref().filter(|view| view.last() == last) else {
            return false;
        };
        if !view.region().has_member_on(to) || view.region().peer(message.message.to).is_none() {
            // It was taken before this peer joined, which would ignore it.
            self.drop_view();
            return false;
        }

        let peer = message.message.to;
        let failing = self.failing.iter().find(|failing| failing.peer == peer);
        let state = StreamState::Waiting(failing.map_or(now, |failing| failing.until));
        self.used = now;
        let source = Arc::clone(view);
        // Raft never requests a snapshot twice, so any other waiting transfer is from
        // an earlier term.
        self.streams.retain(|s| s.peer() != peer || s.state == StreamState::Running);
        self.streams.push(Stream { send: SendSnapshot { to, message, source }, state });
        true
    }

    /// Drops the snapshot if any log entries after it were removed, since followers couldn't catch
    /// up from there.
    pub(crate) fn compacted(&mut self, index: Index) {
        if self.view.as_ref().is_some_and(|view| view.last().index < index) {
            self.drop_view();
        }
    }

    fn drop_view(&mut self) {
        self.view = None;
        self.slot.put_snapshot(None);
    }

    fn may_begin(&self, stream: &Stream, now: u64) -> bool {
        let is_busy = |s: &Stream| s.peer() == stream.peer() && s.state == StreamState::Running;
        matches!(stream.state, StreamState::Waiting(until) if until <= now)
            && !self.streams.iter().any(is_busy)
    }

    /// Returns the next snapshot to send. A snapshot can't be used after a change of term, or if
    /// the entries after it were removed.
    pub(crate) fn begin(
        &mut self,
        now: u64,
        term: Term,
        compacted: Index,
    ) -> Option<Result<SendSnapshot, NodeId>> {
        let at = self.streams.iter().position(|stream| self.may_begin(stream, now))?;
        let stream = &mut self.streams[at];
        if stream.send.message.message.term != term || stream.send.source.last().index < compacted {
            return Some(Err(self.streams.remove(at).peer()));
        }
        stream.state = StreamState::Running;
        Some(Ok(stream.send.clone()))
    }

    /// Gives a transfer that has begun the only reference to its data, if it can release that as it goes.
    pub(crate) fn hand_over(&mut self, send: &mut SendSnapshot) {
        let Some(source) = send.source.for_single_use() else { return };
        send.source = source;

        let is_it = |s: &&mut Stream| s.state == StreamState::Running && s.send.id() == send.id();
        if let Some(stream) = self.streams.iter_mut().find(is_it) {
            stream.send = send.clone();
        }
        self.drop_view();
    }

    /// Completes a transfer. Returns false if there's a newer one, in which case Raft must
    /// not be told.
    pub(crate) fn sent(&mut self, now: u64, id: SnapshotId, arrived: bool) -> bool {
        let is_it = |s: &Stream| s.state == StreamState::Running && s.send.id() == id;
        let Some(at) = self.streams.iter().position(is_it) else { return false };
        if arrived {
            self.streams[at].state = StreamState::Arrived(now + self.keep_ticks);
            self.failing.retain(|failing| failing.peer != id.peer);
        } else {
            self.streams.remove(at);
            self.failed(now, id.peer);
            // The receiver's disk may be too small for this one, but not for a newer one.
            self.drop_view();
        }
        self.used = now;
        let replaces =
            |s: &Stream| s.peer() == id.peer && matches!(s.state, StreamState::Waiting(_));
        !self.streams.iter().any(replaces)
    }

    fn failed(&mut self, now: u64, peer: NodeId) {
        if !self.failing.iter().any(|failing| failing.peer == peer) {
            self.failing.push(Failing { peer, times: 0, until: 0 });
        }
        for failing in self.failing.iter_mut().filter(|failing| failing.peer == peer) {
            failing.until = now + (BACKOFF_TICKS << failing.times.min(BACKOFF_DOUBLINGS));
            failing.times += 1;
        }
    }

    /// Returns the index up to which we can truncate the log without affecting followers that are
    /// installing a snapshot.
    pub(crate) fn pin(&self) -> Option<Index> {
        let kept = self.streams.iter().filter(|s| !matches!(s.state, StreamState::Waiting(_)));
        kept.map(|stream| stream.send.source.last().index).min()
    }

    /// Advances the clock by one tick, and drops expired transfers.
    pub(crate) fn tick(&mut self, now: u64, raw: &RawNode) {
        let is_leader = raw.role() == raft::RoleKind::Leader;
        let is_over = |stream: &Stream| match stream.state {
            StreamState::Waiting(_) => !is_leader,
            StreamState::Running => false,
            StreamState::Arrived(until) => !is_leader || until <= now,
        };
        self.streams.retain(|stream| !is_over(stream));
        if self.streams.iter().any(|s| matches!(s.state, StreamState::Arrived(_))) {
            self.drop_acknowledged(raw);
        }
        if !is_leader {
            self.failing.clear();
            self.slot.settle_snapshot();
        }
        let is_old = self.streams.is_empty() && now >= self.used + self.keep_ticks;
        if is_old || !is_leader {
            self.drop_view();
        }
    }

    fn drop_acknowledged(&mut self, raw: &RawNode) {
        let progress = raw.status().progress;
        let matched = |peer| progress.iter().find(|(id, _)| *id == peer).map(|(_, pr)| pr.matched);
        self.streams.retain(|stream| {
            let last = stream.send.source.last().index;
            !matches!(stream.state, StreamState::Arrived(_))
                || matched(stream.peer()).is_some_and(|matched| matched < last)
        });
    }
}

impl Stream {
    fn peer(&self) -> NodeId {
        self.send.message.message.to
    }
}
