//! A graceful stop begins with [`Input::Stop`](super::Input::Stop), and lasts no longer than its timeout:
//!
//! 1. New commands and reads are refused.
//! 2. The store hands over the regions that it leads, and its pending commands complete.
//! 3. Other stores forward requests until they learn of the next leader. They can retry one that
//!    is refused, but not one that gets no reply. So the store waits until it has heard from that
//!    leader, and then until no request has arrived or been unanswered for [`QUIET_MICROS`].

use super::LoopState;
use crate::machine::Machine;
use crate::store::Store;

/// Several times the pause after which other stores retry a refused request.
pub const QUIET_MICROS: u64 = 100_000;

#[derive(Default)]
pub(super) struct Stop {
    /// Other stores have until then to take over during a shutdown.
    by: Option<u64>,
    /// A shutdown has begun in which other stores should take over.
    pub(super) hands_over: bool,
    /// This store led when the shutdown began, and hasn't heard from the next leader yet.
    awaits_successor: bool,
    /// Requests from other stores, or the replies, may be in flight until then.
    quiet_at: u64,
}

impl Stop {
    pub(super) fn watch_requests(&mut self, now: u64, has_request: bool) {
        if has_request || self.awaits_successor {
            self.quiet_at = now + QUIET_MICROS;
        }
    }
}

impl<M: Machine> LoopState<M> {
    /// Begins a graceful stop. `has_service` tells whether other stores can forward requests to this one.
    pub fn begin_stop(&mut self, store: &mut Store<M>, now: u64, has_service: bool) {
        if self.is_stopping() {
            return;
        }

        self.stop.by = Some(now.saturating_add(self.config.stop_timeout.as_micros() as u64));
        self.stop.hands_over = true;
        self.stop.awaits_successor |= has_service && !store.is_resigned();
        store.resign();
    }

    /// Stops after this turn, without a handover.
    pub(crate) fn stop_at_once(&mut self) {
        self.stop.by = Some(0);
    }

    #[must_use]
    #[inline]
    pub fn is_stopping(&self) -> bool {
        self.stop.by.is_some()
    }

    /// Returns whether a graceful stop is over, because the store can close its connections without
    /// failing a request or because the time is up. Call this after the rounds of each turn.
    ///
    /// `has_request` tells whether another store has forwarded a request since the last call or tick,
    /// or during a stop, still waits for a reply.
    pub fn may_stop(&mut self, store: &Store<M>, now: u64, has_request: bool) -> bool {
        let stop = &mut self.stop;
        stop.watch_requests(now, has_request);
        let Some(stop_by) = stop.by else { return false };

        if stop.awaits_successor {
            let is_other = |leader| leader != store.config().store;
            let mut shared = store.statuses().filter(|it| it.region.conf.voters.len() > 1);
            stop.awaits_successor = !shared.all(|status| status.leader.is_some_and(is_other));
        }
        (store.is_resigned() && now >= stop.quiet_at) || now >= stop_by
    }
}
