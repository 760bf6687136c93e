//! Rules of the ready loop: which work it does itself, when proposals enter the log, when it
//! resigns, and when it stops. `loop_state.rs` puts them together.
//!
//! There are no threads or clocks here, so the simulator runs the same code as a real node. All
//! times are in microseconds since any fixed point.
//!
//! A graceful stop begins with [`Input::Stop`], and lasts no longer than its timeout:
//!
//! 1. New commands and reads are refused.
//! 2. The store hands over the regions that it leads, and its pending commands complete.
//! 3. Other stores forward requests until they learn of the next leader. They can retry one that
//!    is refused, but not one that gets no reply. So the store waits until it has heard from that
//!    leader, and then until no request has arrived or been unanswered for [`QUIET_MICROS`].

use std::mem;

use super::group_commit::{GroupCommit, LogState};
pub use super::input::Input;
use crate::applier::{AppliedReport, Task};
use crate::codec::message::PeerMessage;
use crate::machine::{Machine, Refusal};
use crate::node::NodeError;
use crate::region::RegionId;
use crate::store::{Batch, Store};

/// How long input has to wait for slow work at most, until the stand-in takes it.
pub const LONG_WORK_MICROS: u64 = 5_000;
/// Time between retries of a write while the disk is full.
pub const FULL_DISK_PAUSE_MICROS: u64 = 100_000;
/// Several times the pause after which other stores retry a refused request.
pub const QUIET_MICROS: u64 = 100_000;

/// The ready loop runs up to this many entries and reads itself. Passing them to the apply thread
/// would take longer than running them.
const TASKS_MAX: usize = 128;

/// Returns whether the loop should run these tasks itself, provided that the apply thread is idle.
#[must_use]
pub fn is_small<M: Machine>(tasks: &[Task<M>]) -> bool {
    let size = tasks.iter().map(Task::size).sum::<Option<usize>>();
    !tasks.is_empty() && size.is_some_and(|size| size <= TASKS_MAX)
}

/// Joins the entries that are waiting, for [`Machine::JOINS_BATCHES`]. If the batches take
/// longer than those of the log, the machine would otherwise lag ever further.
#[doc(hidden)]
#[must_use]
pub fn join_batches<M: Machine>(mut tasks: Vec<Task<M>>) -> Vec<Task<M>> {
    // Proposals and reads may come earlier, since they wait for their index. Snapshots may not.
    for part in tasks.split_mut(|it| it.size().is_none()) {
        part.sort_by_key(|it| matches!(it, Task::Apply { .. }));
    }

    let mut joined = Vec::with_capacity(tasks.len());
    for task in tasks {
        match (joined.last_mut(), task) {
            (Some(Task::Apply { region, apply }), Task::Apply { region: of, apply: next })
                if *region == of =>
            {
                apply.join(next);
            }
            (_, task) => joined.push(task),
        }
    }
    joined
}

/// Returns the store's latest batch if it needs the log. Otherwise, reports it as written.
pub fn batch_to_write<M: Machine>(store: &mut Store<M>, batch: Batch) -> Option<Batch> {
    if batch.must_sync() || batch.has_record() || store.batches_in_flight() > 1 {
        return Some(batch);
    }
    store.persisted(batch.synced());
    None
}

/// What is left to do for an input after [`LoopControl::take`].
#[derive(Debug)]
#[non_exhaustive]
pub enum Taken {
    /// Nothing. This many bytes count towards the size of the round.
    Bytes(usize),
    /// The state machine may have halted, see [`Store::halted`].
    Reports {
        have_stores_changed: bool,
    },
    /// The file must be deleted unless the store needs it.
    Snapshot {
        region: RegionId,
        file: String,
        is_needed: bool,
    },
    /// Call [`LoopControl::begin_stop`].
    Stop,
    Failed(NodeError),
    #[doc(hidden)]
    StopAtOnce,
}

/// The state behind the decisions of one store's loop.
#[derive(Debug, Default)]
pub struct LoopControl {
    /// Other stores have until then to take over during a shutdown.
    stop_by: Option<u64>,
    /// A shutdown has begun in which other stores should take over.
    hands_over: bool,
    /// This store led when the shutdown began, and hasn't heard from the next leader yet.
    awaits_successor: bool,
    /// Requests from other stores, or the replies, may be in flight until then.
    quiet_at: u64,
    /// As of the last tick.
    was_disk_full: bool,
    group_commit: GroupCommit,
    holds_until: Option<u64>,
}

impl LoopControl {
    /// Passes an input to the store.
    #[inline]
    pub fn take<M: Machine>(&self, store: &mut Store<M>, input: Input<M>) -> Taken {
        match input {
            Input::Raft(from, messages) => {
                let bytes = messages.iter().map(PeerMessage::size_hint).sum();
                messages.into_iter().for_each(|message| store.step(from, message));
                return Taken::Bytes(bytes);
            }
            Input::Propose { .. } | Input::Read { .. } if self.is_stopping() => {
                input.refuse(Refusal::ShuttingDown);
            }
            Input::Propose { region, epoch, data, callback } => {
                let bytes = data.len();
                store.take_proposal(region, epoch, data, callback);
                return Taken::Bytes(bytes);
            }
            Input::Read { region, query } => store.read(region, query),
            Input::Transfer { region, to } => {
                // If this fails, the caller can still see who is the leader.
                let _ = store.transfer(region, to);
            }
            Input::Campaign(region) => store.campaign(region),
            Input::MoveVote { region, from, to } => store.move_vote(region, from, to),
            Input::Repair(order) => store.repair(&order),
            Input::Tails(order) => store.on_tail_order(order),
            Input::Applied(reports) => {
                let have_stores_changed = reports.iter().any(AppliedReport::changes_region);
                reports.into_iter().for_each(|report| store.applied(report));
                return Taken::Reports { have_stores_changed };
            }
            Input::Hashed(region, hash, work) => store.hashed(region, hash, work),
            Input::HasRead(read) => store.has_read(&read),
            Input::Lost(other) => store.unreachable(other),
            Input::Gone(other) => store.gone(other),
            Input::Snapshot(from, received) => {
                let (region, file) = (received.message.region, received.file.clone());
                let is_needed = store.snapshot_received(from, received);
                return Taken::Snapshot { region, file, is_needed };
            }
            Input::SnapshotSent(id, arrived) => store.snapshot_sent(id, arrived),
            Input::Failed(error) => return Taken::Failed(error),
            Input::Stop => return Taken::Stop,
            Input::StopAtOnce => return Taken::StopAtOnce,
            Input::Unfit(stores) => {
                store.unfit = stores;
                if self.hands_over {
                    store.resign();
                }
            }
        }
        Taken::Bytes(0)
    }

    /// Notes how long a write with a sync has taken.
    pub fn synced(&mut self, time: u64) {
        self.group_commit.synced(time);
    }

    /// Returns whether the stand-in should take [replies](Input::has_reply) at once during the write
    /// that begins now. They may commit an earlier batch, whose clients needn't wait for this sync.
    #[must_use]
    pub fn is_reply_urgent<M: Machine>(&self, store: &Store<M>) -> bool {
        self.group_commit.is_sync_slow() && store.pending() > 1
    }

    /// Holds the store's proposals for a larger write, or lets them go. Call this before the rounds
    /// of each turn, and again if they have made a batch that held proposals could join.
    pub fn pace<M: Machine>(&mut self, store: &mut Store<M>, is_writing: bool, now: u64) {
        let (load, has_batch) = (store.look_at_load(), store.batches_in_flight() > 0);
        let log = if is_writing {
            LogState::Writing
        } else if has_batch || load.has_appends {
            LogState::Due
        } else {
            LogState::Idle
        };

        self.holds_until = self.group_commit.hold_until(load, log, now);
        store.hold_proposals(self.holds_until.is_some());
    }

    /// Returns when [`LoopControl::pace`] is due even without input, if it holds any proposals.
    #[must_use]
    pub fn holds_until(&self) -> Option<u64> {
        self.holds_until
    }

    /// Resigns if another store should lead. Call this after each tick of the store. If the disk
    /// has filled up or has space again since the last call, returns whether it is full.
    pub fn tick<M: Machine>(&mut self, store: &mut Store<M>) -> Option<bool> {
        let is_full = store.is_disk_full();
        let has_changed = mem::replace(&mut self.was_disk_full, is_full) != is_full;

        // A full store may have been elected again, or handed a region.
        store.make_way();

        // Keep trying during a shutdown, since this store could be reelected.
        if self.hands_over || (has_changed && is_full && store.has_space_elsewhere()) {
            store.resign();
        }
        has_changed.then_some(is_full)
    }

    /// Notes whether another store has forwarded a request since the last call, or during a stop,
    /// still waits for a reply. Call this on each tick, and before [`LoopControl::may_stop`].
    pub fn watch_requests(&mut self, now: u64, has_request: bool) {
        if has_request || self.awaits_successor {
            self.quiet_at = now + QUIET_MICROS;
        }
    }

    /// Begins a graceful stop that ends at `deadline` at the latest. `has_service` tells whether
    /// other stores can forward requests to this one.
    pub fn begin_stop<M: Machine>(
        &mut self,
        store: &mut Store<M>,
        deadline: u64,
        has_service: bool,
    ) {
        if self.is_stopping() {
            return;
        }

        self.stop_by = Some(deadline);
        self.hands_over = true;
        self.awaits_successor |= has_service && !store.is_resigned();
        store.resign();
    }

    /// Stops after this turn, without a handover.
    pub(crate) fn stop_at_once(&mut self) {
        self.stop_by = Some(0);
    }

    #[must_use]
    #[inline]
    pub fn is_stopping(&self) -> bool {
        self.stop_by.is_some()
    }

    /// Returns whether a graceful stop is over, because the store can close its connections without
    /// failing a request or because the time is up. Call this after the rounds of each turn.
    pub fn may_stop<M: Machine>(&mut self, store: &Store<M>, now: u64) -> bool {
        let Some(stop_by) = self.stop_by else { return false };

        if self.awaits_successor {
            let is_other = |leader| leader != store.config().store;
            let mut shared = store.statuses().filter(|it| it.region.conf.voters.len() > 1);
            self.awaits_successor = !shared.all(|status| status.leader.is_some_and(is_other));
        }
        (store.is_resigned() && now >= self.quiet_at) || now >= stop_by
    }
}
