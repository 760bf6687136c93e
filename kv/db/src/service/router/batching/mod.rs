//! Lets the requests of many clients share a transaction, whose cost is mostly per region.
//!
//! ```text
//!  the client's store: sending    the batcher's store: serving
//!  request ─► window ── ForBatch ─► batcher ─► joined ─► transaction ─► cut apart ─► answers
//! ```
//!
//! The requests of a batch are all in flight together, so any order among them is strictly
//! serializable. A connection only has one in flight, so its own order holds. No safety depends on
//! which store batches: batchers merely get in each other's way, so all stores prefer the same.
//!
//! If a batch has certainly had no effect, its requests try again in [smaller company](sharing).
//! Only an unknown outcome reaches all of them. A batcher that can't serve a request hands it back.
//!
//! The batcher is the leader of the first region. If that votes in none of a request's regions, it
//! is one of their leaders. Each command of a session has a batch of its own. A long chain of
//! checks that depend on each other, as in `MSETNX`, gets `TRYAGAIN` after half a second if other
//! requests wait for its keys.

mod batcher;
mod sending;
mod serving;
mod sharing;
mod speeds;
mod window;

use std::sync::Arc;
use std::time::Duration;

use raftstore::{Refusal, RegionId};

pub(super) use self::batcher::BatchId;
use self::batcher::Batcher;
use self::serving::{Lot, Waiting};
pub(super) use self::sharing::Sharing;
use self::speeds::Speeds;
use self::window::{Slot, Window};
use super::Router;
use crate::command::answer::{Answer, Error};
use crate::service::context::Context;
use crate::service::task::{self, Done, Reply};

pub(super) struct Batching {
    /// For light requests and for heavy ones. Each is told its slot, and how long it has waited.
    windows: [Window<Done<(Slot, Duration)>>; 2],
    batcher: Batcher<Waiting>,
    speeds: Speeds,
    /// A thread is in [`Router::take_turns`], and will look again before it leaves.
    is_attended: bool,
}

impl Batching {
    pub(super) fn new(context: &Context) -> Batching {
        let windows = [context.timing; 2].map(Window::new);
        Batching {
            windows,
            batcher: Batcher::new(context.timing),
            speeds: Speeds::new(context.timing),
            is_attended: false,
        }
    }

    fn has_waiting(&self) -> bool {
        self.windows.iter().any(Window::has_waiting) || self.batcher.has_waiting()
    }
}

impl Router {
    /// Ends the waits whose time is up. Returns whether any request still waits.
    pub(crate) fn tick_batches(self: &Arc<Self>) -> bool {
        let now = self.context.waiting_time();
        let expired = self.batching.lock().batcher.expire(now);
        for (Waiting { lot, .. }, is_suspect) in expired {
            lot.send(Lot::Expired(if is_suspect { Error::Locked } else { Refusal::Busy.into() }));
        }

        self.take_turns(|_| {});
        self.batching.lock().has_waiting()
    }

    /// Notes that locks in these regions have failed, and have been slow about it.
    pub(super) fn suspect(&self, regions: impl Iterator<Item = RegionId>) {
        let (now, mut batching) = (self.context.now(), self.batching.lock());
        regions.for_each(|region| batching.batcher.suspect(region, now));
    }

    /// Notes how long a lock takes that was sent at `began`.
    pub(super) async fn time_lock(
        self: Arc<Self>,
        region: RegionId,
        began: Duration,
        lock: Reply,
    ) -> Answer {
        let response = lock.await?;
        let now = self.context.now();
        self.batching.lock().speeds.note(region, now.saturating_sub(began), now);
        Ok(response)
    }

    /// Lets the next round begin without a batch that waits for another's lock, or keeps trying.
    pub(super) fn set_aside(self: &Arc<Self>, id: BatchId) {
        self.take_turns(|it| it.batcher.set_aside(id));
    }

    /// See [`Batcher::prolong`].
    pub(super) fn prolong(&self, id: BatchId, now: Duration) -> bool {
        self.batching.lock().batcher.prolong(id, now)
    }

    pub(super) fn on_released(self: &Arc<Self>, id: BatchId) {
        self.take_turns(|it| it.batcher.on_released(id));
    }

    /// Makes a change, and starts whatever may start then. A request can fail at once, so this must
    /// be a loop rather than a recursion.
    fn take_turns(self: &Arc<Self>, change: impl FnOnce(&mut Batching)) {
        let mut batching = self.batching.lock();
        change(&mut batching);
        if std::mem::replace(&mut batching.is_attended, true) {
            return;
        }

        loop {
            let now = self.context.now();
            let sent = batching.windows.iter_mut().find_map(|window| window.next(now));
            let batches =
                if sent.is_none() { batching.batcher.next_round(now) } else { Vec::new() };
            if sent.is_none() && batches.is_empty() {
                break;
            }

            drop(batching);
            if let Some((slot, turn, waited)) = sent {
                turn.send((slot, waited));
            }
            batches.into_iter().for_each(|batch| task::spawn(Arc::clone(self).run_batch(batch)));
            batching = self.batching.lock();
        }

        batching.is_attended = false;
        if batching.has_waiting() {
            self.context.host.wake();
        }
    }
}
