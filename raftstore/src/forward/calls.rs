//! The commands that wait for a leader or for its reply, as a step function.

use std::collections::BTreeMap;
use std::mem;
use std::time::Duration;

use bytes::Bytes;

use crate::ids::{RegionId, StoreId};
use crate::machine::{Refusal, Unknown};

/// No request has this id. A reply with it is a message of its own, which stores of earlier
/// releases drop without a warning.
pub const NOTICE_ID: u64 = 0;

/// After this many redirects, a call waits for the next tick.
pub(super) const HOPS_MAX: u32 = 3;

/// A command for the leader of a region, and the client that waits for it.
#[derive(Debug)]
pub struct Call<W> {
    pub(super) region: RegionId,
    pub(super) body: Bytes,
    pub(super) waiter: W,
    pub(super) deadline: Duration,
    hops: u32,
    pub(super) is_movable: bool,
    pub(super) is_direct: bool,
    /// What the client is told if no attempt succeeds.
    pub(super) refusal: Option<Refusal>,
}

/// Where a call goes next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Hop {
    Here,
    To(StoreId),
    Wait,
}

impl<W> Call<W> {
    /// Creates a call. No attempt begins after `deadline`, which is on the clock of
    /// [`Host::now`](super::Host::now).
    pub fn new(region: RegionId, body: Bytes, waiter: W, deadline: Duration) -> Call<W> {
        Call {
            region,
            body,
            waiter,
            deadline,
            hops: 0,
            is_movable: false,
            is_direct: false,
            refusal: None,
        }
    }

    /// Passes the outcome to [`Protocol::conclude`](super::Protocol::conclude), which may take the
    /// command to another region.
    #[must_use]
    pub fn movable(self) -> Call<W> {
        Call { is_movable: true, ..self }
    }

    /// Makes a single attempt, so that only the store that is asked can execute the command.
    #[doc(hidden)]
    #[must_use]
    pub fn direct(self) -> Call<W> {
        Call { is_direct: true, ..self }
    }

    pub(super) fn is_late(&self, now: Duration) -> bool {
        self.deadline <= now
    }

    pub(super) fn hop(&mut self, me: StoreId, leader: Option<StoreId>) -> Hop {
        self.hops += 1;
        match leader.filter(|_| self.hops <= HOPS_MAX) {
            Some(leader) if leader == me => Hop::Here,
            Some(leader) => Hop::To(leader),
            None => Hop::Wait,
        }
    }
}

/// What to do with a call that no longer waits.
#[derive(Debug)]
pub(super) enum Action<W> {
    Retry(Call<W>),
    /// No attempt has had any effect.
    Refuse(W, Option<Refusal>),
    /// The last attempt may have been executed.
    GiveUp(W, Unknown),
}

#[derive(Debug)]
pub(super) struct Calls<W> {
    /// By their ids, with the stores they were sent to.
    sent: BTreeMap<u64, (StoreId, Call<W>)>,
    parked: Vec<Call<W>>,
    last_id: u64,
    is_stopped: bool,
}

impl<W> Calls<W> {
    /// Ids start after `seed`. It must differ on each start, or a reply from before a restart could
    /// be mistaken for a current one.
    pub(super) fn new(seed: u64) -> Calls<W> {
        Calls { sent: BTreeMap::new(), parked: Vec::new(), last_id: seed, is_stopped: false }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.sent.is_empty() && self.parked.is_empty()
    }

    /// Returns the id with which to send a call, or its client if the store has stopped.
    pub(super) fn send(&mut self, to: StoreId, call: Call<W>) -> Result<u64, W> {
        if self.is_stopped {
            return Err(call.waiter);
        }

        self.last_id = self.last_id.wrapping_add(1).max(NOTICE_ID + 1);
        self.sent.insert(self.last_id, (to, call));
        Ok(self.last_id)
    }

    /// Keeps a call until the next tick, or returns its client if the store has stopped.
    pub(super) fn park(&mut self, mut call: Call<W>) -> Result<(), W> {
        if self.is_stopped {
            return Err(call.waiter);
        }

        call.hops = 0;
        self.parked.push(call);
        Ok(())
    }

    /// Removes a call that was sent, provided that it went to `store` if that is given.
    pub(super) fn take(&mut self, id: u64, store: Option<StoreId>) -> Option<Call<W>> {
        let (to, _) = self.sent.get(&id)?;
        if store.is_some_and(|store| store != *to) {
            return None;
        }
        self.sent.remove(&id).map(|(_, call)| call)
    }

    pub(super) fn tick(&mut self, now: Duration) -> Vec<Action<W>> {
        let mut actions = self.give_up(Unknown::Deadline, |_, call| call.is_late(now));
        actions.extend(self.parked.drain(..).map(|call| match call.is_late(now) {
            true => Action::Refuse(call.waiter, call.refusal),
            false => Action::Retry(call),
        }));
        actions
    }

    /// Stops waiting for the replies to some of the calls that were sent.
    pub(super) fn give_up(
        &mut self,
        why: Unknown,
        is_lost: impl Fn(StoreId, &Call<W>) -> bool,
    ) -> Vec<Action<W>> {
        let lost = self.sent.extract_if(.., |_, (to, call)| is_lost(*to, call));
        lost.map(|(_, (_, call))| Action::GiveUp(call.waiter, why)).collect()
    }

    pub(super) fn stop(&mut self) -> Vec<Action<W>> {
        self.is_stopped = true;

        let mut actions = self.give_up(Unknown::ShuttingDown, |_, _| true);
        let parked = mem::take(&mut self.parked).into_iter();
        actions.extend(parked.map(|call| Action::Refuse(call.waiter, Some(Refusal::ShuttingDown))));
        actions
    }
}
