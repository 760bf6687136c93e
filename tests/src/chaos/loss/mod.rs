//! Destroys stores during transactions, splits, moves and merges, and repairs their regions.
//!
//! ```text
//! changes ──► a store is away, others join ──► some survivors lag ──► loss
//!
//! ──► one-way cuts ──► preview ──► repair ──────────────────────────► changes ──► judge
//!                                  restarts, a further loss, a lost store returns
//! ```
//!
//! Some clusters then get a new store, lose their earlier survivors, and are repaired again.
//!
//! - An [`operator`] who follows the messages finishes, and never gives up a living store.
//! - After a refusal, `recover` saves no less from the survivors than before.
//! - No region is refused as outdated unless a survivor lags in its range, or in the first region.
//!   While the first region has a tail, any lag or move also counts for that one.
//! - A repair loses no committed entry if every majority includes a survivor.
//! - It only touches the regions of its preview.
//! - A key that a store has served since the last fault stays served.
//! - A lost store that returns is refused.
//! - No list loses what a survivor had, and the requests pass [`history`].
//! - The regions come to rest with equal replicas and without locks, also after a power failure.
//! - Before and after the repair, the [`offline`] tool saves what the directories have.

pub(crate) mod aimed;
mod history;
mod offline;
mod operator;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use crossbeam::channel::Receiver;
use kv_db::service::repair::{Appraisal, Fate, Progress};
use kv_db::{Answer, Cf, Error, KvCallback, Op, OpResult, RegionSnapshot, Request};
use raft::RoleKind;
use raftstore::store::RegionStatus;
use raftstore::{Machine, Region, RegionId, StoreChange, StoreId};

use self::history::{Call, numbers};
use super::faults::ChaosPlan;
use super::{ChaosRun, regions};
use crate::cluster::{ClusterBackend as _, SimCluster, StopMode};
use crate::sim::SimOptions;
use crate::sim::oracle::Repaired;
use crate::time::{Time, ms};

/// The first seed with a repair.
pub const REPAIR_SEEDS: u64 = 1 << 40;

const STEP: Time = ms(2);

/// The time that a cluster gets to cope with a fault.
const GRACE: Time = ms(500);

/// Takes the faults out of a plan with regions.
pub(super) fn adapt(plan: &mut ChaosPlan) {
    let rng = &mut fastrand::Rng::with_seed(plan.seed.rotate_left(20));
    let SimOptions { read_mode, compact_entries, append_bytes_max, .. } = plan.options;
    let stores = if plan.seed >= aimed::AIMED_SEEDS { 6 } else { rng.u64(3..=6) };
    plan.options = SimOptions::for_faults(stores, plan.seed);
    plan.options.read_mode = read_mode;
    plan.options.compact_entries = compact_entries;
    plan.options.shrink_appends(append_bytes_max);
    plan.options.image_every = 1000;
    plan.faults.regions.replicas_min = 3;
    plan.chaos /= 3;
    plan.patience = ms(1500);
    plan.dead.clear();
}

struct LossRun<'a> {
    run: &'a mut ChaosRun,
    rng: fastrand::Rng,
    keys: Vec<Bytes>,
    has_regions: bool,
    calls: Vec<Call>,
    /// The number of each open request, and its store.
    open: Vec<(usize, StoreId, Receiver<Answer>)>,
    /// During a repair: when the last fault has stopped to excuse errors.
    calm_from: Option<Time>,
    /// When each store has first served each key since then.
    served: BTreeMap<(StoreId, Bytes), Time>,
    /// The stores of the first loss, which every repair has fenced.
    victims: Vec<StoreId>,
    /// The regions in the preview, unless a fault has followed it.
    listed: Option<Vec<Region>>,
    /// Those whose writes the preview has promised to keep.
    promised: Vec<RegionId>,
    /// The repairs that have been accounted for.
    repairs: usize,
    /// The lists that survivors had at a repair.
    kept: Vec<(StoreId, Bytes, Vec<usize>)>,
    /// The survivors that have lost power during a repair.
    restarted: BTreeSet<StoreId>,
    /// The ranges in which a survivor may have missed a split, a merge or a move.
    lags: Vec<Arc<Region>>,
    /// The lists that `recover` would have saved from the survivors instead of the repair.
    saved: BTreeMap<Bytes, Vec<usize>>,
    /// The excused requests whose keys have all been served after a repair, which may have halved them.
    halved: BTreeSet<usize>,
    /// Earlier copies of the directories.
    copies: Vec<offline::Image>,
}

pub(super) fn run(run: &mut ChaosRun) -> Result<(), String> {
    let mut rng = run.rng.fork();
    let keys = run
        .plan
        .faults
        .regions
        .split_keys
        .iter()
        .chain(&["a"])
        .map(|it| Bytes::from(*it))
        .collect();
    let mut loss = LossRun {
        run,
        keys,
        has_regions: rng.u8(..6) > 0,
        rng,
        calls: Vec::new(),
        open: Vec::new(),
        calm_from: None,
        served: BTreeMap::new(),
        victims: Vec::new(),
        listed: Some(Vec::new()),
        promised: Vec::new(),
        repairs: 0,
        kept: Vec::new(),
        restarted: BTreeSet::new(),
        lags: Vec::new(),
        saved: BTreeMap::new(),
        halved: BTreeSet::new(),
        copies: Vec::new(),
    };

    loss.lose()?;
    let mut findings = loss.operate()?;
    if loss.run.plan.seed % 8 == 2 && findings.progress == Progress::Done && is_whole(&findings) {
        loss.lose_again()?;
        findings = loss.operate()?;
    }
    let kept = loss.sim().world().oracles().tail_entries;
    loss.count("entry of a tail kept", kept);
    let kept = loss.sim().world().oracles().forced_tail_entries();
    loss.count("entry of a minority's tail kept", kept);
    loss.recover_offline()?;
    loss.judge(&findings)
}

impl LossRun<'_> {
    fn sim(&mut self) -> &mut SimCluster {
        self.run.cluster.sim_mut().expect("a seed is simulated")
    }

    fn count(&mut self, what: &'static str, count: u64) {
        *self.run.chaos.injected.entry(what).or_default() += count;
    }

    /// Returns the running stores, in any order.
    fn survivors(&mut self) -> Vec<StoreId> {
        let mut stores = self.run.cluster.stores();
        stores.retain(|it| !self.run.lost.contains(it) && self.run.cluster.status(*it).is_some());
        self.rng.shuffle(&mut stores);
        stores
    }

    fn lose(&mut self) -> Result<(), String> {
        // With four voters, two can be lost without being a majority.
        let replicas = self.rng.u64(3..=4).min(self.run.plan.options.stores);
        self.run.cluster.change_stores(&StoreChange::Replicas(replicas));
        self.copies = self.images();

        let is_aimed = self.run.plan.seed >= aimed::AIMED_SEEDS;
        let (victims, absent) = if is_aimed { (self.aim_loss()?, None) } else { self.draw_loss()? };
        self.recover_offline()?;

        self.lags = if absent.is_some() { all_keys() } else { self.differing_replicas() };
        self.note_first_tail();
        victims.iter().for_each(|store| self.destroy(*store));
        self.victims = victims;
        self.sim().world_mut().heal();
        absent.map_or(Ok(()), |store| self.run.restart(store))
    }

    /// Works for a while, and lets some stores lag. Returns those to destroy, and one that has been away.
    fn draw_loss(&mut self) -> Result<(Vec<StoreId>, Option<StoreId>), String> {
        self.work(ms(300) + self.run.plan.chaos)?;
        if (self.run.plan.seed - REPAIR_SEEDS) % 11 == 3
            && let Some(victims) = self.aim_missed_election()?
        {
            return Ok((victims, None));
        }
        let absent = if self.rng.u8(..3) == 0 { Some(self.miss_joins()?) } else { None };

        // The loss should often hit a change in its middle.
        (0..3).try_for_each(|_| self.change_regions())?;
        let delay = self.rng.u64(..ms(25));
        self.pass(delay)?;

        let mut victims = self.survivors();
        let count = match absent {
            Some(_) => self.rng.usize(2..=victims.len()),
            None if victims.len() > 4 && self.rng.u8(..3) == 0 => 3,
            None => 2,
        };
        if absent.is_some() && self.rng.bool() {
            // Takes the stores that the absent one knows.
            victims.sort_unstable();
        }
        let others = victims.split_off(count);
        // A leader that can't be heard either appends entries which the next one replaces.
        let is_mute = self.run.plan.seed % 3 == 1;
        for other in others {
            let is_deaf = self.rng.bool();
            for victim in victims.iter().copied().filter(|_| is_deaf) {
                self.sim().world_mut().cut(victim, other);
                if is_mute {
                    self.sim().world_mut().cut(other, victim);
                }
            }
        }
        let lag = [0, 5, 20, 60, 250][self.rng.usize(..5)];
        self.work(ms(lag))?;
        Ok((victims, absent))
    }

    /// Stops a store, and goes on for a long time without it. Returns that store.
    fn miss_joins(&mut self) -> Result<StoreId, String> {
        let absent = self.survivors()[0];
        self.cut_power(absent);

        for _ in 0..self.rng.u8(..=2) {
            self.run.cluster.must_join(None);
            self.count("join missed", 1);
        }
        let time = self.rng.u64(ms(50)..ms(800));
        self.work(time)?;
        Ok(absent)
    }

    /// Lets a repaired cluster live on with a new store, and then destroys up to two of the others.
    fn lose_again(&mut self) -> Result<(), String> {
        let earlier = self.survivors();
        self.calm_from = None;
        self.run.cluster.must_join(None);
        self.work(ms(400))?;

        self.count("repaired cluster lost again", 1);
        self.lags = self.differing_replicas();
        self.note_first_tail();
        earlier.iter().take(2).for_each(|store| self.destroy(*store));
        Ok(())
    }

    fn statuses(&mut self) -> Vec<(StoreId, RegionStatus)> {
        let world = self.sim().world();
        let on = |store| world.host(store).process.iter().flat_map(|it| it.store.statuses());
        world.stores_ever().flat_map(|store| on(store).map(move |it| (store, it))).collect()
    }

    /// Returns the ranges of all pairs of replicas of a region that are `apart`.
    fn ranges(&mut self, apart: fn(&RegionStatus, &RegionStatus) -> bool) -> Vec<Arc<Region>> {
        let (statuses, mut ranges) = (self.statuses(), Vec::new());
        for (_, it) in &statuses {
            for (_, other) in &statuses {
                if it.region.id != other.region.id || !apart(it, other) {
                    continue;
                }
                // The first region has the directory, which concerns all keys.
                if it.region.id == RegionId::FIRST {
                    return all_keys();
                }
                ranges.extend([it, other].map(|it| Arc::clone(&it.region)));
            }
        }
        ranges
    }

    fn differing_replicas(&mut self) -> Vec<Arc<Region>> {
        self.ranges(|it, other| {
            it.region.epoch != other.region.epoch
                || it.region.id == RegionId::FIRST && it.applied != other.applied
        })
    }

    /// The first region's tail may report a merge that a survivor has missed, or the end of a move.
    /// With a leader, the directory would then drop the only copy of those keys. A leader that
    /// survives may only append that tail after the loss.
    fn note_first_tail(&mut self) {
        let mut statuses = self.statuses().into_iter().map(|(_, it)| it);
        let tail = statuses.find(|it| it.region.id == RegionId::FIRST && it.applied < it.last);
        if let Some(first) = tail
            && (!self.lags.is_empty() || self.is_moving())
        {
            self.lags.push(first.region);
        }
    }

    /// Returns whether the directory has a region leave any store.
    fn is_moving(&mut self) -> bool {
        let mut rows = self.run.cluster.directory().into_iter();
        rows.any(|row| row.region.peers.iter().any(|peer| !row.wanted.contains(&peer.store)))
    }

    /// Returns where a survivor has both a shorter log and an older range than another. If no store
    /// had applied the split or merge at the loss, this only shows once the repair has committed the tails.
    fn missed_range_changes(&mut self) -> Vec<Arc<Region>> {
        self.ranges(|it, other| {
            it.region.epoch.version < other.region.epoch.version
                && (1..other.applied).contains(&it.last)
        })
    }

    /// Returns what `recover` saves of the survivors' replicas. It also finds dropped replicas in old
    /// checkpoints, but those vanish with or without a repair.
    fn saved_from_survivors(&mut self) -> Result<BTreeMap<Bytes, Vec<usize>>, String> {
        let mut stores = self.run.cluster.stores();
        stores.retain(|it| !self.run.lost.contains(it));
        let mut saved = self.saved_from(&stores)?;

        let (world, mut replicas) = (self.sim().world(), Vec::new());
        for machine in stores.iter().filter_map(|store| world.machine(*store)) {
            let ids = machine.recovered().into_iter().map(|it| it.region.id);
            replicas.extend(ids.filter_map(|id| RegionSnapshot::of(&machine.reader(), id)));
        }
        for (key, list) in &mut saved {
            let values = replicas.iter().filter_map(|it| it.get(Cf::Default, key));
            let held = BTreeSet::from_iter(values.flat_map(|it| numbers(&it)));
            list.retain(|number| held.contains(number));
        }
        Ok(saved)
    }

    fn destroy(&mut self, store: StoreId) {
        self.kept.retain(|(on, ..)| *on != store);
        self.run.lost.insert(store);
        self.stop(store);
    }

    fn cut_power(&mut self, store: StoreId) {
        if self.run.cluster.is_running(store) {
            self.run.cluster.stop(store, StopMode::PowerLoss);
        }
    }

    fn stop(&mut self, store: StoreId) {
        self.cut_power(store);
        self.calm_from = Some(self.run.cluster.now() + GRACE);
        self.served.clear();
    }

    /// Runs requests and changes of the regions.
    fn work(&mut self, time: Time) -> Result<(), String> {
        for _ in 0..time.div_ceil(STEP) {
            if self.rng.u8(..12) == 0 {
                self.change_regions()?;
            }
            self.step(2)?;
        }
        Ok(())
    }

    fn change_regions(&mut self) -> Result<(), String> {
        if self.has_regions {
            self.run.chaos.change_regions(self.run.cluster.sim_mut().ok_or("not a simulation")?);
        }
        Ok(())
    }

    /// Lets a moment pass, with a request in one of `rarity`.
    fn step(&mut self, rarity: u8) -> Result<(), String> {
        if self.rng.u8(..rarity) == 0 {
            let count = self.rng.usize(1..=3);
            let keys = self.rng.choose_multiple(self.keys.iter().cloned(), count);
            let is_write = self.rng.u8(..4) > 0;
            let store = self.survivors()[0];
            self.send(store, keys, is_write);
        }
        self.pass(STEP)
    }

    fn send(&mut self, store: StoreId, keys: Vec<Bytes>, is_write: bool) {
        let (began, number) = (self.run.cluster.now(), self.calls.len());
        let (is_excused, may_revive) = (false, false);
        let call = Call { keys, is_write, began, answer: None, is_excused, may_revive };

        let (callback, answer) = KvCallback::pair();
        self.sim().route(store, RegionId::FIRST, call.request(number), callback);
        self.open.push((number, store, answer));
        self.calls.push(call);
    }

    fn pass(&mut self, time: Time) -> Result<(), String> {
        self.run.driver.drain_or_idle(&mut self.run.cluster, time)?;
        for (number, store, answer) in std::mem::take(&mut self.open) {
            match answer.try_recv() {
                Ok(answer) => self.on_answer(number, store, answer)?,
                Err(_) => self.open.push((number, store, answer)),
            }
        }
        while let Some(repaired) = {
            let next = self.repairs;
            self.sim().world().oracles().repaired.get(next).cloned()
        } {
            self.repairs += 1;
            self.on_repair(repaired)?;
        }
        Ok(())
    }

    fn on_answer(&mut self, number: usize, store: StoreId, answer: Answer) -> Result<(), String> {
        let (now, call) = (self.run.cluster.now(), &mut self.calls[number]);
        call.answer = Some((now, answer.clone()));
        let ([key], Some(calm_from)) = (&call.keys[..], self.calm_from) else { return Ok(()) };

        let probe = (store, key.clone());
        match answer {
            Ok(_) if call.began >= calm_from => {
                self.served.entry(probe).or_insert(now);
                self.count("served during a repair", 1);
            }
            Err(why)
                if why != Error::Locked
                    && self.served.get(&probe).is_some_and(|at| *at <= call.began) =>
            {
                return Err(format!(
                    "a repair causes an error: {why:?} for {probe:?} from {}",
                    call.began
                ));
            }
            _ => {}
        }
        Ok(())
    }

    /// Notes what a region may have lost, and what it must keep.
    fn on_repair(&mut self, repaired: Repaired) -> Result<(), String> {
        let Repaired { region: id, lost_among, has_missed_election } = repaired;
        // After a further loss, the entry may stem from the first repair.
        if let Some(voters) = lost_among.filter(|_| self.run.lost.len() == self.victims.len()) {
            let is_lost = |it: &&Option<StoreId>| it.is_none_or(|it| self.run.lost.contains(&it));
            let [then, now] =
                voters.each_ref().map(|it| 2 * it.iter().filter(is_lost).count() > it.len());
            if !then && !now {
                return Err(format!(
                    "a repair loses an entry that a survivor has: {id:?}, {voters:?}"
                ));
            }
            if self.promised.contains(&id) {
                return Err(format!(
                    "a repair loses more than its preview said: {id:?}, {voters:?}"
                ));
            }
        }
        self.count(
            if id == RegionId::FIRST { "first region repaired" } else { "other region repaired" },
            1,
        );
        self.count("tail kept after a missed election", u64::from(has_missed_election));
        // The first region may split again at once.
        if id == RegionId::FIRST && self.sim().forget_undone_splits() > 0 {
            self.count("first split undone", 1);
        }

        let survivors = self.survivors();
        let sim = self.run.cluster.sim_mut().ok_or("not a simulation")?;
        let statuses = survivors.iter().filter_map(|store| sim.status(*store, id));
        let region = statuses.max_by_key(|it| it.commit).ok_or("a repaired region is gone")?.region;

        // A split in a tail makes two regions of one.
        let is_it = |listed: &Region| listed.id == id || listed.contains(&region.start_key);
        if self.listed.as_ref().is_some_and(|listed| !listed.iter().any(is_it)) {
            return Err(format!("a repaired region wasn't in the preview: {id:?}"));
        }

        // The lost stores may have completed a merge, and then taken writes to the neighbor's keys.
        let mut ranges = vec![region];
        ranges.extend(survivors.iter().flat_map(|store| being_merged(sim, *store, id)));
        let is_at_risk = |key: &Bytes| ranges.iter().any(|range| range.contains(key));

        for call in self.calls.iter_mut().filter(|it| it.keys.iter().any(is_at_risk)) {
            call.is_excused = true;
            call.may_revive |= has_missed_election;
        }

        // After a power failure, a store may no longer know that its last entries are committed.
        // A second repair may drop those, so only what the store has applied now counts.
        self.kept.retain(|(on, key, _)| !(self.restarted.contains(on) && is_at_risk(key)));
        for store in survivors {
            for key in self.keys.iter().filter(|key| is_at_risk(key)) {
                self.kept.extend(
                    sim.peek(store, Cf::Default, key)
                        .map(|list| (store, key.clone(), numbers(&list))),
                );
            }
            // A read in the same batch has seen those writes, even if it has no key in this region.
            let undecided = undecided(sim, store, id);
            for (number, call) in self.calls.iter_mut().enumerate() {
                call.is_excused |= undecided.contains(&number) || call.has_only_read(&undecided);
            }
        }

        if self.rng.u8(..3) == 0 { self.return_lost() } else { Ok(()) }
    }

    /// Starts a lost store, which must have been fenced.
    fn return_lost(&mut self) -> Result<(), String> {
        let Some(store) = self.rng.choice(&self.victims).copied() else { return Ok(()) };
        if self.run.cluster.stores().contains(&store) {
            self.count("lost store refused", 1);
            if self.sim().start(store) {
                return Err(format!("a lost store is let in again: {store:?}"));
            }
        }
        Ok(())
    }

    fn interrupt(&mut self) -> Result<(), String> {
        self.count("repair interrupted", 1);
        (self.listed, self.lags) = (None, all_keys());
        let survivors = self.survivors();
        if survivors.len() > 1 && self.rng.u8(..3) == 0 {
            self.destroy(survivors[0]);
            self.saved.clear();
            return Ok(());
        }
        self.stop(survivors[0]);
        self.restarted.insert(survivors[0]);
        self.run.restart(survivors[0])
    }

    fn judge(&mut self, findings: &Appraisal) -> Result<(), String> {
        self.calm_from = None;
        let is_whole = is_whole(findings);
        if is_whole {
            // Without a repair, the lost stores are still members, and a move could pick them.
            self.has_regions &= findings.progress == Progress::Done;
            // A store that joins now has never heard of the lost ones.
            if findings.progress == Progress::Done && self.run.plan.seed % 8 == 4 {
                self.run.cluster.must_join(None);
            }
            self.work(ms(300))?;
            self.recover_offline()?;
            self.run.converge()?;
            self.run.cluster.must_agree_in_first_region();
            self.run.power_off_and_on()?;
            self.run.converge()?;
        }
        self.pass(2 * GRACE)?;
        self.judge_refusals(findings)?;

        let mut lists = BTreeMap::new();
        let is_unrepaired =
            findings.regions.iter().any(|(it, fate)| it.id == RegionId::FIRST && fate.is_refusal());
        for key in self.keys.clone() {
            // Without the first region, a store with an outdated directory can't find a key.
            let leads = |it: &RegionStatus| it.role == RoleKind::Leader && it.region.contains(&key);
            let leader = self.statuses().into_iter().find(|(_, it)| is_unrepaired && leads(it));
            let store = leader.as_ref().map_or(self.survivors()[0], |it| it.0);

            let (callback, answer) = KvCallback::pair();
            self.sim().route(store, RegionId::FIRST, Op::get(key.clone()).into(), callback);
            while answer.is_empty() {
                self.pass(STEP)?;
            }

            // A region that is refused keeps its locks in others.
            let is_stuck =
                findings.regions.iter().any(|(region, _)| !is_whole && region.contains(&key));
            match answer.try_iter().flatten().flat_map(|it| it.results).next() {
                Some(OpResult::Value(list)) => {
                    _ = lists.insert(key, numbers(&list.unwrap_or_default()));
                }
                _ if is_stuck || is_unrepaired && leader.is_none() => {}
                _ => {
                    return Err(format!(
                        "a key isn't served after the repair: {key:?}, {findings:?}"
                    ));
                }
            }
        }

        for (store, key, had) in &self.kept {
            if lists.get(key).is_some_and(|list| !list.starts_with(had)) {
                return Err(format!("a list has lost what a survivor had: {key:?} on {store:?}"));
            }
        }
        let harms = history::judge(&self.calls, &lists)?;
        self.count(
            "request in the history",
            self.calls.iter().filter(|it| !it.is_excused).count() as u64,
        );
        self.count("acknowledged write given up", harms.given_up);
        self.count("refused write revived", harms.revived);
        self.count("transaction halved", harms.halved);
        if is_whole && findings.progress == Progress::Done { self.go_on() } else { Ok(()) }
    }

    /// Uses the cluster as any other: with the usual clients, a backup and a new store.
    fn go_on(&mut self) -> Result<(), String> {
        let (store, backups) = (self.survivors()[0], regions::Backups::default());
        self.run.cluster.request(Request::new(self.keys.iter().cloned().map(Op::delete).collect()));
        // The emptied regions now merge one after another, which can outlast a script in any cluster.
        self.run.converge()?;
        let ChaosRun { cluster, driver, lost, .. } = &mut *self.run;

        // Clients would try them.
        for store in lost.iter() {
            cluster.sim_mut().ok_or("not a simulation")?.world_mut().leave(*store);
        }
        driver.turn_to(store);
        driver.run_for(cluster, ms(40))?;
        driver.drain_or_idle(cluster, GRACE)?;
        let error = driver.first_errors().first().cloned();

        // Scripts that also compete with the locks of a backup may rightly give up.
        driver.run_for(cluster, ms(20))?;
        cluster.with_service(store, &mut |service| regions::back_up(service, backups.clone()));
        driver.run_for(cluster, ms(20))?;
        driver.drain_or_idle(cluster, GRACE)?;

        let later =
            driver.first_errors().iter().find(|why| !matches!(why, kv_db::Error::Contended));
        match (error.as_ref().or(later), &backups.lock()[..]) {
            (None, [Ok(0)]) => {}
            other => return Err(format!("after a repair, clients or a backup fail: {other:?}")),
        }

        // The earlier backups have lists in place of accounts.
        self.run.chaos.replies.backups = backups;
        self.run.judge()?;
        self.run.cluster.must_join(None);
        Ok(())
    }

    fn judge_refusals(&mut self, findings: &Appraisal) -> Result<(), String> {
        self.count("loss without a lagging survivor", u64::from(self.lags.is_empty()));
        if is_whole(findings) {
            self.count("loss without a refusal", 1);
            return Ok(());
        }

        // What is left of a merge into a region without a replica is outdated too.
        let with = |fate| findings.regions.iter().filter(move |it| it.1 == fate).map(|it| &it.0);
        if with(Fate::NoReplica).next().is_none() {
            let revealed = self.missed_range_changes();
            for region in with(Fate::Outdated) {
                if overlaps_any(region, &self.lags) {
                    continue;
                }
                if !overlaps_any(region, &revealed) {
                    return Err(format!(
                        "a region is outdated although no survivor lags there: {findings:?}"
                    ));
                }
                self.count("lag that only the repair reveals", 1);
            }
        }

        self.count("loss with a refusal", 1);
        let after = self.saved_from_survivors()?;
        let is_owed =
            |it: &&usize| self.calls[**it].succeeded_at().is_some() && !self.calls[**it].is_excused;
        for (key, list) in &self.saved {
            if let Some(lost) = list.iter().filter(is_owed).find(|it| !after[key].contains(it)) {
                return Err(format!(
                    "recover saves less after a refusal: {lost} in {key:?}, {findings:?}"
                ));
            }
        }
        Ok(())
    }
}

fn all_keys() -> Vec<Arc<Region>> {
    vec![Arc::new(Region::first(&[]))]
}

fn overlaps_any(region: &Region, ranges: &[Arc<Region>]) -> bool {
    ranges.iter().any(|it| it.contains(&region.start_key) || region.contains(&it.start_key))
}

fn is_whole(findings: &Appraisal) -> bool {
    !findings.regions.iter().any(|(_, fate)| fate.is_refusal())
}

/// Returns the writes that a store has locked, and that `home` has to decide.
fn undecided(sim: &SimCluster, store: StoreId, home: RegionId) -> BTreeSet<usize> {
    let Some(machine) = sim.world().machine(store) else { return BTreeSet::new() };
    let shares = machine
        .recovered()
        .into_iter()
        .flat_map(|it| machine.reader().locked_shares(it.region.id, home));
    let ops = shares.flat_map(|share| Request::decode(&share.into())).flat_map(|it| it.ops);
    ops.flat_map(|op| if let Op::Append { value, .. } = op { numbers(&value) } else { Vec::new() })
        .collect()
}

/// Returns the regions that a store has locked for a merge into `home`.
fn being_merged(sim: &SimCluster, store: StoreId, home: RegionId) -> Vec<Arc<Region>> {
    let Some(machine) = sim.world().machine(store) else { return Vec::new() };
    let regions = machine.recovered().into_iter().map(|state| Arc::new(state.region));
    regions.filter(|region| machine.reader().awaits_merge(region.id, home)).collect()
}
