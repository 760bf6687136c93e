//! Sends this store's [`Beat`], and draws the consequences from those that it hears.
//!
//! None of this needs the first region, so it goes on while that is down.

use std::collections::BTreeMap;
use std::time::Duration;

use raft::{Index, Term};
use raftstore::store::{MemberStatus, RegionStatus};
use raftstore::{Region, RegionId, StoreId, Unknown};

use super::KvService;
use super::bulletin::Bulletin;
use crate::command::Cf;
use crate::directory::{Change, HEALTH_VERSION};
use crate::engine::RegionData;
use crate::machine::callback::KvCallback;
use crate::machine::clock::{Micros, micros};
use crate::service::context::beat::{Beat, Lead, StoreReport, Vitals};
use crate::service::coordinator::TOLERANCE;

/// What a store remembers from one beat to the next.
#[derive(Debug, Default)]
pub(super) struct BeatState {
    /// The wall clock minus the monotonic one, as of its last step.
    wall_base: Option<Micros>,
    clock_steps: u64,
    /// Where the logs ended in which some member was behind.
    ends: BTreeMap<RegionId, Index>,
    /// Since when this store has been unfit to serve its clients.
    unfit_since: Option<Duration>,
    /// For the next beat.
    pub(super) resigned: Vec<(RegionId, Term)>,
    /// The reports that are in flight to the directory.
    pub(super) reports: BTreeMap<RegionId, Change>,
    /// Whether most regions had a leader, at some recent time.
    pub(super) are_most_led: Option<(Duration, bool)>,
}

impl KvService {
    /// Tells all stores about this one, and about some of the regions that it leads.
    pub(super) fn beat(&self, first: &Region, led: &[RegionStatus]) {
        let (context, me) = (&self.context, self.context.store());
        context.amend_directory(first);

        let ends = std::mem::take(&mut self.work.lock().beats.ends);
        let leads =
            led.iter().map(|it| self.lead_of(it, ends.get(&it.region.id).copied())).collect();
        let store = self.store_report();
        let mut work = self.work.lock();
        let resigned = std::mem::take(&mut work.beats.resigned);
        let beat = Beat {
            store,
            leads,
            resigned,
            reports: work.beats.reports.values().cloned().collect(),
        };
        drop(work);

        let others = first.peers.iter().map(|peer| peer.store).filter(|store| *store != me);
        Bulletin::Census(beat.clone()).send(context, others);
        context.census().lock().began.get_or_insert(context.now());
        self.on_beat(me, beat);

        let directory = context.shared.directory.read();
        let mut census = context.census().lock();
        if census.regions.len() > directory.rows().len() {
            census.forget_regions(|id| directory.is_gone(id));
        }
        census.forget_stores(|id| first.has_left(id), context.now());
        drop((census, directory));

        self.abandon_lost_leaders(first);
        if first.version >= HEALTH_VERSION {
            self.choose_deputy(first);
            self.evacuate(led);
        }
    }

    pub(super) fn on_beat(&self, from: StoreId, beat: Beat) {
        let is_news = self.context.census().lock().hear(from, beat, self.context.now());
        if is_news {
            self.work.lock().passes.has_news = true;
        }
    }

    fn store_report(&self) -> StoreReport {
        let (context, admission) = (&self.context, &self.leader.admission);
        let (now, disk) = (context.now(), context.host.disk_status());

        let first_bytes = context.with_data(RegionId::FIRST, RegionData::bytes);
        let range_changes = context.shared.directory.read().range_changes();
        let vitals = Vitals {
            memory_used: (admission.memory_used)(),
            replicas: context.host.regions().len().saturating_sub(1) as u64,
            data_bytes: context.reader.memory().live_bytes.saturating_sub(first_bytes),
            clock_steps: self.count_clock_steps(),
            range_changes,
            is_disk_full: disk.is_full,
            is_disk_hung: disk.is_hung,
            disk_room: disk.room,
        };

        let mut transferred = context.transferred.lock();
        transferred.retain(|_, at| now < *at + self.dead_after);
        StoreReport {
            start: self.seed,
            memory_max: admission.memory_max,
            is_full: vitals.memory_used > admission.memory_max,
            transferred: transferred.keys().copied().collect(),
            vitals,
        }
    }

    /// A slow drift counts too, once it has added up.
    fn count_clock_steps(&self) -> u64 {
        let base = micros(self.host().wall_time()).saturating_sub(micros(self.context.now()));
        let beats = &mut self.work.lock().beats;
        if beats.wall_base.is_none_or(|last| last.abs_diff(base) > TOLERANCE.cast_unsigned() / 2) {
            beats.wall_base = Some(base);
            beats.clock_steps += 1;
        }
        beats.clock_steps
    }

    /// A member lags if it still lacks an entry from before the last beat, when the log ended at
    /// `earlier_end`.
    fn lead_of(&self, status: &RegionStatus, earlier_end: Option<Index>) -> Lead {
        let region = status.region.id;
        let end = status.members.iter().map(|member| member.matched).max().unwrap_or(0);
        let size = |data: &RegionData| {
            let lead = Lead::new(
                region,
                status.term,
                data.client_bytes(),
                data.count(Cf::Default, b"", b""),
            );
            Lead { private_bytes: data.bytes() - lead.bytes, ..lead }
        };
        let mut lead = self.context.with_data(region, size);

        let mut is_catching_up = false;
        for &MemberStatus { id, matched, is_active, .. } in status.members.iter() {
            let Some(store) = status.region.peer(id).map(|peer| peer.store) else { continue };
            lead.pending
                .extend((!is_active || matched < earlier_end.unwrap_or(1)).then_some(store));
            lead.behind.extend((matched < end).then_some((store, end - matched)));
            is_catching_up |= is_active && matched < end;
        }

        if is_catching_up {
            let mut work = self.work.lock();
            work.beats.ends.insert(region, end);
            work.passes.active.insert(region);
        }
        lead
    }

    /// Stops waiting for a store that is silent or whose disk hangs, once another one leads the region
    /// in question. Recent calls are spared: a store that has just restarted answers them before it is
    /// heard, and so does one whose disk only stalls for a moment.
    fn abandon_lost_leaders(&self, first: &Region) {
        let (context, now) = (&self.context, self.context.now());
        let census = context.census().lock();
        let is_lost = |store: &StoreId| {
            !census.responds(*store, now) && census.outage(*store, now) >= Some(context.lock_wait())
        };
        let lost: Vec<StoreId> =
            first.peers.iter().map(|peer| peer.store).filter(is_lost).collect();
        drop(census);

        if !lost.is_empty() {
            context.forwarder.give_up_in(Unknown::LeaderLost, |store, region, deadline| {
                let has_waited = deadline + context.lock_wait() <= now + context.timeout;
                let leader = || context.census().lock().leader(region, now);
                lost.contains(&store)
                    && has_waited
                    && leader().is_some_and(|leader| leader != store)
            });
        }
    }

    /// Chooses the store that serves this one's clients, if this one can't keep up with its logs.
    fn choose_deputy(&self, first: &Region) {
        let (context, now) = (&self.context, self.context.now());
        let census = context.census().lock();
        let known = |store| {
            let report = census.report(store).filter(|_| census.can_serve(store, now));
            report.map(|report| report.vitals.range_changes)
        };
        // Without a leader in the first region, nobody reports lag there, and nobody catches up.
        let latest = first.peers.iter().filter_map(|peer| known(peer.store)).max();
        let is_fit = |store| match census.leader(first.id, now) {
            Some(_) => known(store).is_some() && !census.is_pending(store, first.id, now),
            None => known(store).is_some() && known(store) == latest,
        };

        // The directory of this store may be older than the first split.
        let has_regions = census.regions.len() > 1;
        let others = first.peers.iter().filter(|peer| !peer.is_leaving && is_fit(peer.store));
        let next = others.map(|peer| peer.store).min_by_key(|store| *store < context.store());
        let is_unfit = has_regions && !is_fit(context.store());
        let only_lags = known(context.store()) == latest;
        drop(census);

        // A relayed request also fails with the deputy, so one report of lag isn't reason enough.
        let patience = if only_lags { context.timeout / 4 } else { Duration::ZERO };
        let since = &mut self.work.lock().beats.unfit_since;
        *since = is_unfit.then(|| since.unwrap_or(now));
        context.set_deputy(next.filter(|_| since.is_some_and(|since| since + patience <= now)));
    }

    /// Hands these regions to other voters while this store's disk is full or hangs.
    fn evacuate(&self, led: &[RegionStatus]) {
        let (context, now) = (&self.context, self.context.now());
        let directory = context.shared.directory.read();
        let census = context.census().lock();
        if census.can_serve(context.store(), now) {
            return;
        }

        let transfer = |status: &RegionStatus| {
            let region = status.region.id;
            let is_fit = |store: &StoreId| {
                census.can_serve(*store, now) && !census.is_pending(*store, region, now)
            };
            let voters = status.region.voters().filter(is_fit);
            Some((region, voters.min_by_key(|store| !directory.zones.is_for_leaders(*store))?))
        };
        let transfers: Vec<_> = led.iter().filter_map(transfer).collect();
        drop((census, directory));

        for (region, to) in transfers {
            self.work.lock().passes.active.insert(region);
            self.router.transfer(region, to, KvCallback::new(drop));
        }
    }
}
