//! Steps the [`Timekeeper`] of each region that this store leads, and carries out its actions.
//!
//! The leader of an idle region reads its voters' clocks again when the wall clock of any store
//! steps, when a store restarts or returns, and when the region gets a new voter.

use std::sync::atomic::Ordering;

use raft::Term;
use raftstore::forward::Proposal;
use raftstore::store::RegionStatus;
use raftstore::{RegionId, StoreId};

use super::Upkeep;
use super::timekeeper::notice::{Notice, NoticeBody, Reading};
use super::timekeeper::{Action, Input, Sight, Task, Timekeeper};
use crate::command::checked::Checked;
use crate::engine::RegionState;
use crate::engine::rows::session_ids;
use crate::machine::callback::KvCallback;
use crate::machine::clock::{Micros, micros};
use crate::machine::execute::expiry::wall_offset;
use crate::service::context::Context;

/// A store warns if its wall clock differs from the cluster's time of day by more than this.
const CLOCK_ERROR_MAX: Micros = 5_000_000;

impl Upkeep {
    /// Steps the timekeeper of a region, if this store leads it (in `term`, if that is given).
    /// Returns whether it needs the next tick soon.
    pub(super) fn keep_time(&self, region: RegionId, term: Option<Term>, input: Input) -> bool {
        let mut timekeepers = self.timekeepers.lock();
        let status = self.context.host.status(region);
        let Some(status) = status.filter(|status| status.leader == Some(self.context.host.store()))
        else {
            timekeepers.remove(&region);
            return false;
        };
        if term.is_some_and(|term| term != status.term) {
            return false;
        }

        let timekeeper = timekeepers.entry(region).or_insert(Timekeeper::new(status.term));
        if timekeeper.term() != status.term {
            *timekeeper = Timekeeper::new(status.term);
        }

        let Some(sight) = self.sight(region) else { return true };
        let (actions, is_busy) = self.context.clocks.with(region, |clock| {
            (timekeeper.step(input, &sight, clock), timekeeper.is_busy(clock))
        });
        drop(timekeepers);

        actions.into_iter().for_each(|action| self.carry_out(&status, action));
        is_busy
    }

    /// Deletes the expired keys of a region without waiting for the next tick.
    pub(crate) fn sweep_now(&self, region: RegionId) {
        self.keep_time(region, None, Input::Writes);
    }

    pub(super) fn sight(&self, id: RegionId) -> Option<Sight> {
        let Context { host, clocks, reader, .. } = &*self.context;

        // The clock is updated after the data, so the data that is read next is at least as new.
        let applied_term = clocks.with(id, |clock| clock.applied.term);
        let (region, offset, are_ids_suspended, [expiring, expired]) = reader.read(|state| {
            let RegionState { region, time, .. } = state.region(id)?;
            let data = state.content().data(id);
            let offset = wall_offset(data, &region);
            let keys = [data.expiring(), data.count_expired(time)];
            Some((region, offset, session_ids::are_suspended(data), keys))
        })?;
        // The first region has the table of stores, and with it the version of the cluster.
        let next_version = match id {
            RegionId::FIRST => host.next_version(),
            _ => self.cluster_version().filter(|version| *version > region.version),
        };

        let before = micros(host.now());
        let wall = micros(host.wall_time());
        let now = micros(host.now());
        Some(Sight {
            me: host.store(),
            applied_term,
            region,
            offset,
            are_ids_suspended,
            expiring,
            expired,
            next_version,
            before,
            now,
            wall,
        })
    }

    /// Returns the version that regions other than the first should have.
    fn cluster_version(&self) -> Option<u32> {
        let has_directory = self.context.shared.has_directory();
        has_directory
            .then(|| Some(self.context.host.status(RegionId::FIRST)?.region.version))
            .flatten()
    }

    fn carry_out(&self, status: &RegionStatus, action: Action) {
        match action {
            Action::Send(to, notice) => self.context.notify(to, notice.encode()),
            Action::Propose(task, body) => {
                let (region, term) = (status.region.id, status.term);
                let upkeep = self.this.clone();
                let callback = KvCallback::new(move |answer| {
                    if let Some(upkeep) = upkeep.upgrade() {
                        upkeep.keep_time(region, Some(term), Input::Done(task, answer));
                    }
                });
                let (body, _) = Checked::validate(body).expect("the timekeeper has encoded it");
                let proposal = Proposal { region, epoch: status.region.epoch, body, callback };
                match task {
                    Task::Offset => self.leader.propose_unlocked(proposal),
                    _ => self.leader.propose(proposal),
                }
            }
        }
    }

    pub(crate) fn on_notice(&self, from: StoreId, notice: Notice) {
        let Notice { region, term, sent, body } = notice;
        let host = &self.context.host;
        match body {
            NoticeBody::Reading(reading) => {
                self.keep_time(region, Some(term), Input::Reading { from, sent, reading });
            }
            NoticeBody::Poll(_) if host.status(region).is_none() => {}
            NoticeBody::Poll(time) => {
                let (now, wall) = (micros(host.now()), micros(host.wall_time()));
                let reading = self.context.clocks.with(region, |clock| {
                    time.into_iter().for_each(|time| clock.follow(term, time, now));
                    Reading::of(clock, now, wall)
                });
                let reply = Notice { body: NoticeBody::Reading(reading), ..notice };
                self.context.notify(from, reply.encode());
            }
        }
    }

    /// Logs when this store's wall clock leaves the time of the cluster, and when it's back.
    pub(crate) fn watch_clock(&self) {
        let Some(Sight { me, offset, now, wall, .. }) = self.sight(RegionId::FIRST) else { return };
        let time = self.context.clocks.with(RegionId::FIRST, |clock| clock.time(now));
        let Some(time) = time else { return };

        let error = wall.saturating_sub(time).saturating_add(offset.ms.saturating_mul(1000));
        let is_wrong = error.saturating_abs() > CLOCK_ERROR_MAX;
        match (self.is_clock_wrong.swap(is_wrong, Ordering::Relaxed), is_wrong) {
            (false, true) => log::warn!(
                "the clock of store {me} is {} s {} the cluster's time of day, which follows a majority of the \
                 voters. Check the time service of this machine",
                error.saturating_abs() / 1_000_000,
                if error > 0 { "ahead of" } else { "behind" }
            ),
            (true, false) => log::info!("the clock of store {me} agrees with the cluster again"),
            _ => {}
        }
    }
}
