//! Decides when the clients of Sentinel should move to another store.
//!
//! They only ask for another address after losing their connection. So a store that is cut off
//! from the cluster has to close it, and must not name itself again. A store that was never used as
//! a sentinel keeps its connections, since its clients have no other address.
//!
//! A connection also stays open if its last command was `SENTINEL`, `INFO`, `CTL` or `BACKUP`, or
//! if there are several regions and the store is still in touch, since the timeout may then be due
//! to a single region.

use std::time::{Duration, Instant};

use raftstore::{Refusal, Unknown};

use crate::answer::Error;
use crate::server::StoreInfo;

/// How long a store stops naming itself after a timeout. It may hear a leader that can't hear it,
/// so knowing one is not enough.
const OUTAGE_MEMORY: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(crate) struct Failover {
    /// The store has given its address to a client.
    pub(crate) has_named_itself: bool,
    outage: Option<Outage>,
}

/// The last timeout, unless a request has succeeded since.
#[derive(Clone, Copy, Debug)]
struct Outage {
    at: Instant,
    term: u64,
    leader: Option<u64>,
}

/// The connections to close.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Disconnect {
    None,
    /// The one whose request has failed.
    One,
    /// At the start of an outage. Otherwise, each connection of a pool would have to fail first.
    All,
}

impl Failover {
    /// Returns whether clients should be sent to this store.
    pub(crate) fn can_serve(&self, status: &StoreInfo, now: Instant) -> bool {
        status.is_in_touch() && !self.is_in_outage(status, now)
    }

    pub(crate) fn on_success(&mut self) {
        self.outage = None;
    }

    pub(crate) fn on_error(
        &mut self,
        error: &Error,
        status: impl FnOnce() -> StoreInfo,
        now: Instant,
    ) -> Disconnect {
        // An ordinary election ends before any of these.
        let is_timeout = matches!(
            error,
            Error::Refused(Refusal::Timeout | Refusal::Lagging) | Error::Unknown(Unknown::Deadline)
        );
        if !is_timeout || !self.has_named_itself {
            return Disconnect::None;
        }

        // If the leader itself is slow, no other store is faster.
        let status = status();
        if status.leader == Some(status.store) {
            return Disconnect::None;
        }
        // One region of several may be down, and then it is down for all stores.
        if status.regions > 1 && status.is_in_touch() {
            return Disconnect::None;
        }

        let is_known = self.is_in_outage(&status, now);
        self.outage = Some(Outage { at: now, term: status.term, leader: status.leader });
        if is_known { Disconnect::One } else { Disconnect::All }
    }

    fn is_in_outage(&self, status: &StoreInfo, now: Instant) -> bool {
        self.outage.is_some_and(|Outage { at, term, leader }| {
            (term, leader) == (status.term, status.leader) && now < at + OUTAGE_MEMORY
        })
    }
}

/// Returns whether a connection is about this very store, judging by its last command. Such a
/// connection stays open, since an outage is when it's needed most.
pub(crate) fn is_administrative(last_command: &str) -> bool {
    matches!(last_command, "sentinel" | "info" | "ctl" | "backup")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(term: u64, leader: Option<u64>) -> StoreInfo {
        StoreInfo { term, leader, ..StoreInfo::starting(1) }
    }

    #[test]
    fn only_timeouts_away_from_the_leader_move_clients() {
        let (now, timeout) = (Instant::now(), Refusal::Timeout.into());
        let mut failover = Failover::default();
        assert_eq!(failover.on_error(&timeout, || status(1, None), now), Disconnect::None);

        failover.has_named_itself = true;
        for error in [Refusal::Busy.into(), Unknown::LeaderLost.into(), Error::OutOfMemory] {
            assert_eq!(failover.on_error(&error, || status(1, None), now), Disconnect::None);
        }
        assert_eq!(failover.on_error(&timeout, || status(1, Some(1)), now), Disconnect::None);
        assert_eq!(failover.on_error(&timeout, || status(1, None), now), Disconnect::All);
        assert_eq!(failover.on_error(&timeout, || status(1, None), now), Disconnect::One);
    }

    #[test]
    fn a_region_that_is_down_moves_no_clients_unless_the_store_is_cut_off() {
        let (now, timeout) = (Instant::now(), Refusal::Timeout.into());
        let split = |leader| StoreInfo { regions: 3, ..status(1, leader) };
        let mut failover = Failover { has_named_itself: true, outage: None };
        assert_eq!(failover.on_error(&timeout, || split(Some(2)), now), Disconnect::None);
        assert!(failover.can_serve(&split(Some(2)), now));
        assert_eq!(failover.on_error(&timeout, || split(None), now), Disconnect::All);
    }

    #[test]
    fn the_leader_of_the_first_region_does_not_decide_alone() {
        let (now, timeout) = (Instant::now(), Refusal::Timeout.into());
        let split =
            |leader, is_in_touch| StoreInfo { regions: 3, is_in_touch, ..status(1, leader) };
        let mut failover = Failover { has_named_itself: true, outage: None };
        assert_eq!(failover.on_error(&timeout, || split(None, Some(true)), now), Disconnect::None);
        assert!(failover.can_serve(&split(None, Some(true)), now));

        let cut_off = split(Some(2), Some(false));
        assert!(!failover.can_serve(&cut_off, now));
        assert_eq!(failover.on_error(&timeout, || cut_off, now), Disconnect::All);
    }

    #[test]
    fn an_outage_ends_with_a_success_a_new_leader_or_time() {
        let now = Instant::now();
        let mut failover = Failover { has_named_itself: true, outage: None };
        failover.on_error(&Unknown::Deadline.into(), || status(1, Some(2)), now);
        assert!(!failover.can_serve(&status(1, Some(2)), now));
        assert!(!failover.can_serve(&status(2, None), now));

        assert!(failover.can_serve(&status(2, Some(2)), now));
        assert!(failover.can_serve(&status(1, Some(2)), now + OUTAGE_MEMORY));
        failover.on_success();
        assert!(failover.can_serve(&status(1, Some(2)), now));
    }
}
