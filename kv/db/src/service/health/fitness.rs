//! Which stores should not be given leadership, as far as their beats tell.
//!
//! Transfers and stopping leaders both go by this. Beats are a moment old, so the store that hands
//! over also waits until its successor has written a fresh entry.

use std::time::Duration;

use raftstore::StoreId;

use super::table::{HealthTable, Trouble};

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Unfit {
    #[error("the disk of store {0} is full or hangs, so it cannot lead")]
    SickDisk(StoreId),
    #[error("store {0} is much slower than the others, so it would hand over again")]
    Slow(StoreId),
    #[error("store {0} has stopped or does not answer")]
    Absent(StoreId),
}

impl Unfit {
    pub(crate) fn of(store: StoreId, health: &HealthTable, now: Duration) -> Option<Unfit> {
        let is_stopping = health.report(store).is_some_and(|it| it.vitals.is_stopping);
        match health.trouble(store, now) {
            Some(Trouble::DiskFull | Trouble::DiskHung) => Some(Unfit::SickDisk(store)),
            _ if health.is_slow(store) => Some(Unfit::Slow(store)),
            Some(Trouble::Silent) => Some(Unfit::Absent(store)),
            _ => is_stopping.then_some(Unfit::Absent(store)),
        }
    }
}
