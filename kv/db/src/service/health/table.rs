//! What a store has gathered from the [beats](super::beat) of all stores: how they are, who leads a
//! region, and how large it is. These are only hints, for routing, planning and reporting.
//!
//! A store is *silent* after half of the service's timeout without a beat. Whatever it has said is
//! old from then on.
//!
//! After silence or disk trouble, a store must be well for a timeout (3 s, or six election timeouts
//! if that is more) before it gets work again. After a crash or slowness, it waits as long for
//! leadership. Each relapse makes the wait for leadership four times longer, up to ten minutes. Ten
//! further minutes without trouble clear the record, and orderly stops don't count. If an election
//! or a move makes the store a leader during such a longer wait, it hands over again, except in the
//! first region.
//!
//! A hanging disk is only noticed while the store writes to it.

use std::collections::BTreeMap;
use std::time::Duration;

use raft::Term;
use raftstore::store::repair::has_majority;
use raftstore::{Region, RegionId, StoreId};

use super::beat::{Beat, Lead, StoreReport};
use crate::directory::Change;
use crate::service::timing::Timing;

/// What keeps a store from doing its share of the work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Trouble {
    /// It has sent no beat for a while.
    Silent,
    DiskHung,
    DiskFull,
    MemoryFull,
    /// It lacks entries in the first region, or in most of those in which it votes.
    Lagging,
    /// Its syncs or messages take far longer than those of the others, or it keeps standing still.
    Slow,
}

impl Trouble {
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Trouble::Silent => "silent",
            Trouble::DiskHung => "disk-hung",
            Trouble::DiskFull => "disk-full",
            Trouble::MemoryFull => "memory-full",
            Trouble::Lagging => "lagging",
            Trouble::Slow => "slow",
        }
    }
}

/// A time during which a store could not serve, with no break as long as the timeout.
#[derive(Clone, Copy, Debug)]
struct Outage {
    first: Duration,
    last: Duration,
}

/// A store gets no leaders for some time after its last trouble.
#[derive(Clone, Copy, Debug)]
struct Distrust {
    since: Duration,
    time: Duration,
}

/// Each relapse makes that time this much longer.
const RELAPSE_FACTOR: u32 = 4;

/// The latest news from all stores, including this one.
#[derive(Clone, Debug)]
pub(crate) struct HealthTable {
    pub(crate) timing: Timing,
    /// When this store sent its first beat. A store that was never heard is silent since then.
    pub(crate) began: Option<Duration>,
    /// With the time of the last beat.
    pub(crate) stores: BTreeMap<StoreId, (Duration, StoreReport)>,
    outages: BTreeMap<StoreId, Outage>,
    distrusted: BTreeMap<StoreId, Distrust>,
    /// When a store was last found to have restarted, returned or left.
    ended_at: Option<Duration>,
    /// With the last known leader.
    pub(crate) regions: BTreeMap<RegionId, (StoreId, Lead)>,
    /// The regions whose last known leader has resigned or restarted, and when.
    vacant: BTreeMap<RegionId, Duration>,
    /// The regions whose replica on this store knows no leader, and since when.
    pub(crate) leaderless: BTreeMap<RegionId, Duration>,
    /// The reports that the local directory may lack, each with its sender.
    pub(crate) reports: BTreeMap<RegionId, (StoreId, Change)>,
}

impl HealthTable {
    pub(crate) fn new(timeout: Duration) -> HealthTable {
        HealthTable {
            timing: Timing::of(timeout),
            began: None,
            stores: BTreeMap::new(),
            outages: BTreeMap::new(),
            distrusted: BTreeMap::new(),
            ended_at: None,
            regions: BTreeMap::new(),
            vacant: BTreeMap::new(),
            leaderless: BTreeMap::new(),
            reports: BTreeMap::new(),
        }
    }

    /// Processes a beat. Returns whether the store's time may differ from what the leaders think:
    /// it has started, or was away for the whole timeout, or its wall clock has stepped.
    pub(crate) fn hear(&mut self, from: StoreId, beat: Beat, now: Duration) -> bool {
        let Beat { store, leads, resigned, reports, .. } = beat;
        let (start, steps) = (store.start, store.vitals.clock_steps);
        let (silence, was_silent) = (self.silence(from, now), self.is_silent(from, now));
        let before = self.stores.insert(from, (now, store)).map(|(_, report)| report);

        let has_returned = was_silent && before.is_some();
        if has_returned {
            self.ended_at = Some(now);
        }
        if has_returned || !self.can_serve(from, now) {
            let earlier = self.outages.get(&from).filter(|_| self.is_recovering(from, now));
            let first = earlier.map_or(now, |outage| outage.first);
            self.outages.insert(from, Outage { first, last: now });
        }

        let has_restarted = before.as_ref().is_some_and(|before| before.start != start);
        let was_stopped = before.as_ref().is_some_and(|before| before.vitals.is_stopping);
        let has_failed = (has_returned || has_restarted) && !was_stopped;
        if has_failed || !self.can_serve(from, now) || self.is_slow(from) {
            self.distrust(from, now);
        }

        if has_restarted {
            self.ended_at = Some(now);
            for (region, _) in self.regions.iter().filter(|(_, (leader, _))| *leader == from) {
                self.vacant.entry(*region).or_insert(now);
            }
        }
        for (region, term) in resigned {
            if self.regions.get(&region).is_some_and(|(_, known)| known.term == term) {
                self.vacant.entry(region).or_insert(now);
            }
        }
        for lead in leads {
            if self.regions.get(&lead.region).is_none_or(|(_, known)| known.term <= lead.term) {
                self.vacant.remove(&lead.region);
                self.regions.insert(lead.region, (from, lead));
            }
        }
        for report in reports {
            let Change::Report { region, .. } = &report else { continue };
            // A follower may lag. A leader always counts, since a repair can take a region back.
            let is_behind =
                self.reports.get(&region.id).is_some_and(|it| rank(&report) < rank(&it.1));
            if !is_behind || self.leader(region.id, now) == Some(from) {
                self.reports.insert(region.id, (from, report));
            }
        }

        silence >= self.timing.timeout
            || before.is_none_or(|it| (it.start, it.vitals.clock_steps) != (start, steps))
    }

    fn distrust(&mut self, store: StoreId, now: Duration) {
        // If most stores seem to be in trouble, it may well have been this one.
        let is_hit = |it: &&StoreId| !self.can_serve(**it, now) || self.is_recovering(**it, now);
        let are_most_hit = 2 * self.stores.keys().filter(is_hit).count() > self.stores.len();

        let Timing { timeout, distrust: longest, .. } = self.timing;
        let time = match self.distrusted.get(&store) {
            Some(it) if now < it.since + timeout => it.time,
            _ if are_most_hit => return,
            Some(it) if now < it.since + it.time + longest => longest.min(RELAPSE_FACTOR * it.time),
            _ => timeout,
        };
        self.distrusted.insert(store, Distrust { since: now, time });
    }

    /// Returns whether a store is well, and has been able to serve for a timeout.
    pub(crate) fn is_steady(&self, store: StoreId, now: Duration) -> bool {
        self.can_serve(store, now)
            && self.report(store).is_some_and(|it| !it.vitals.is_slow && !it.vitals.is_stopping)
            && !self.is_recovering(store, now)
    }

    /// Returns whether it has also outlasted its relapses, and may thus be given leaders.
    pub(crate) fn is_trusted(&self, store: StoreId, now: Duration) -> bool {
        self.is_steady(store, now)
            && self.distrusted.get(&store).is_none_or(|it| it.since + it.time <= now)
    }

    /// Returns whether a store has failed repeatedly, and has yet to outlast that.
    pub(crate) fn has_relapsed(&self, store: StoreId, now: Duration) -> bool {
        let distrust = self.distrusted.get(&store);
        distrust.is_some_and(|it| it.time > self.timing.timeout && now < it.since + it.time)
    }

    pub(crate) fn is_slow(&self, store: StoreId) -> bool {
        self.report(store).is_some_and(|report| report.vitals.is_slow)
    }

    pub(crate) fn forget_regions(&mut self, is_gone: impl Fn(RegionId) -> bool) {
        self.regions.retain(|id, _| !is_gone(*id));
        self.vacant.retain(|id, _| !is_gone(*id));
    }

    pub(crate) fn forget_stores(&mut self, has_left: impl Fn(StoreId) -> bool, now: Duration) {
        if self.stores.extract_if(.., |id, _| has_left(*id)).count() > 0 {
            // Their reports may be about entries that a repair has lost.
            self.reports.retain(|_, (sender, _)| !has_left(*sender));
            self.ended_at = Some(now);
        }
    }

    /// Returns whether a store has fallen silent, returned, restarted or left within the last timeout.
    /// Its transactions may have been cut short.
    pub(crate) fn has_lost_store(&self, now: Duration) -> bool {
        let newly_silent = self.timing.silence..self.timing.silence + self.timing.timeout;
        self.ended_at.is_some_and(|at| now < at + self.timing.timeout)
            || self.stores.keys().any(|store| newly_silent.contains(&self.silence(*store, now)))
    }

    pub(crate) fn report(&self, store: StoreId) -> Option<&StoreReport> {
        self.stores.get(&store).map(|(_, report)| report)
    }

    /// Returns the time since a store's last beat.
    pub(crate) fn silence(&self, store: StoreId, now: Duration) -> Duration {
        let heard = self.stores.get(&store).map(|(heard, _)| *heard).or(self.began);
        now.saturating_sub(heard.unwrap_or(now))
    }

    pub(crate) fn is_silent(&self, store: StoreId, now: Duration) -> bool {
        self.silence(store, now) >= self.timing.silence
    }

    /// Returns whether a store is at its memory limit. A silent one may have been long ago.
    pub(crate) fn is_full(&self, store: StoreId, now: Duration) -> bool {
        !self.is_silent(store, now) && self.report(store).is_some_and(|report| report.is_full)
    }

    /// Returns the worst trouble that the beats of a store show, which is never lag.
    pub(crate) fn trouble(&self, store: StoreId, now: Duration) -> Option<Trouble> {
        match self.report(store) {
            _ if self.is_silent(store, now) => Some(Trouble::Silent),
            // A write that waits for space hangs too.
            Some(report) if report.vitals.is_disk_full => Some(Trouble::DiskFull),
            Some(report) if report.vitals.is_disk_hung => Some(Trouble::DiskHung),
            Some(report) if report.is_full => Some(Trouble::MemoryFull),
            Some(report) if report.vitals.is_slow => Some(Trouble::Slow),
            _ => None,
        }
    }

    /// Returns whether a store can follow a log. One that is slow or at its memory limit does.
    pub(crate) fn can_serve(&self, store: StoreId, now: Duration) -> bool {
        matches!(self.trouble(store, now), None | Some(Trouble::MemoryFull | Trouble::Slow))
    }

    /// Returns whether a store answers and writes. One with a full disk still writes deletes.
    pub(crate) fn responds(&self, store: StoreId, now: Duration) -> bool {
        !self.is_silent(store, now) && self.report(store).is_none_or(|it| !it.vitals.is_disk_hung)
    }

    /// Returns for how long a store has been unable to serve, unless it can.
    pub(crate) fn outage(&self, store: StoreId, now: Duration) -> Option<Duration> {
        match self.outages.get(&store) {
            _ if self.can_serve(store, now) => None,
            Some(outage) if !self.is_silent(store, now) => Some(now.saturating_sub(outage.first)),
            _ => Some(self.silence(store, now)),
        }
    }

    /// Returns whether a store was unable to serve within the last timeout.
    pub(crate) fn is_recovering(&self, store: StoreId, now: Duration) -> bool {
        self.outages.get(&store).is_some_and(|outage| now < outage.last + self.timing.timeout)
    }

    /// Returns the leader of a region and its news, unless they are old.
    pub(crate) fn lead(&self, region: RegionId, now: Duration) -> Option<(StoreId, &Lead)> {
        let (store, lead) = self.regions.get(&region)?;
        self.age(region, now).is_none().then_some((*store, lead))
    }

    pub(crate) fn leader(&self, region: RegionId, now: Duration) -> Option<StoreId> {
        self.lead(region, now).map(|(store, _)| store)
    }

    /// Returns the leader of a region that the local replica doesn't follow, e.g. since it has missed
    /// its own removal. A leader that has failed sends no beat after the replica has given up on it.
    pub(crate) fn unfollowed_leader(&self, region: RegionId, now: Duration) -> Option<StoreId> {
        let waited = now.saturating_sub(*self.leaderless.get(&region)?);
        self.leader(region, now).filter(|leader| self.silence(*leader, now) < waited)
    }

    /// Returns whether another store has taken over a region that `store` has led in `term`.
    pub(crate) fn is_deposed(
        &self,
        store: StoreId,
        region: RegionId,
        term: Term,
        now: Duration,
    ) -> bool {
        self.lead(region, now).is_some_and(|(leader, lead)| leader != store && lead.term > term)
    }

    /// Returns the age of the news about a region, if its leader has resigned or is silent.
    pub(crate) fn age(&self, region: RegionId, now: Duration) -> Option<Duration> {
        let (store, _) = self.regions.get(&region)?;
        let silence = self.is_silent(*store, now).then(|| self.silence(*store, now));
        silence.max(self.vacant.get(&region).map(|since| now.saturating_sub(*since)))
    }

    pub(crate) fn is_pending(&self, store: StoreId, region: RegionId, now: Duration) -> bool {
        self.lead(region, now).is_some_and(|(_, lead)| lead.pending.contains(&store))
    }

    /// Returns whether a majority of the voters [responds](HealthTable::responds).
    pub(crate) fn has_majority(&self, region: &Region, now: Duration) -> bool {
        let responds = |id| region.peer(id).is_some_and(|peer| self.responds(peer.store, now));
        has_majority(&region.conf, responds)
    }

    /// Returns whether a region has no majority, or has had no leader for longer than an election.
    pub(crate) fn is_down(&self, region: &Region, now: Duration) -> bool {
        let vacant = self.vacant.get(&region.id);
        vacant.is_some_and(|since| *since + self.timing.silence <= now)
            || !self.has_majority(region, now)
    }
}

/// Orders the reports of one region from old to new.
fn rank(report: &Change) -> Option<(u64, u64, u64)> {
    let Change::Report { region, plan, .. } = report else { return None };
    Some((region.epoch.version, region.epoch.conf_ver, *plan))
}

#[cfg(test)]
mod tests;
