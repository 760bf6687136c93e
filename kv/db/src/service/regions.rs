//! The periodic work for a cluster with several regions: each leader's [`Upkeep`], the beats, and on
//! the leader of the first region, the [`planner`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use raft::Index;
use raftstore::codec::Reader;
use raftstore::store::RegionStatus;
use raftstore::{Region, RegionId, StoreId};

use super::KvService;
use super::bulletin::Bulletin;
use super::passes::Passes;
use crate::command::answer::Answer;
use crate::command::step::{Skips, Step, Ticket};
use crate::command::{Cf, OpResult};
use crate::directory::Change;
use crate::engine::rows::ledger::{self, SavedLock};
use crate::machine::callback::KvCallback;
use crate::service::context::census::{Beat, Lead, StoreReport};
use crate::service::coordinator::planner::{self, Order, Survey};
use crate::service::coordinator::upkeep::{Applied, Chore, Upkeep};

/// After a plan without orders, the planner skips one pass for each this many regions.
const REGIONS_PER_PAUSE: usize = 500;

#[derive(Debug, Default)]
pub(super) struct RegionWork {
    pub(super) upkeep: BTreeMap<RegionId, Upkeep>,
    pub(super) passes: Passes,
    /// When the first beat was sent.
    began: Option<Duration>,
    /// The passes left until the planner runs again.
    pause: usize,
    /// Until when the planner leaves a region alone, because its news may be outdated.
    resting: BTreeMap<RegionId, Duration>,
    /// Until when a leader that an operator has chosen stays.
    pub(super) transferred: BTreeMap<RegionId, Duration>,
}

impl KvService {
    /// Begins the chores of a region that this store leads.
    pub(super) fn keep_up(&self, id: RegionId) {
        let Some(applied) = self.applied(id) else { return };
        let (now, patience) = (self.context.now(), self.context.timeout / 3);

        let mut work = self.work.lock();
        let upkeep = work.upkeep.entry(id).or_default();
        let chores = upkeep.step(&applied, &self.context.shared.directory.read(), now, patience);
        if upkeep.is_idle() {
            work.upkeep.remove(&id);
        }
        drop(work);

        chores.into_iter().for_each(|chore| self.begin_chore(&applied, chore));
    }

    fn applied(&self, id: RegionId) -> Option<Applied> {
        self.context.reader.read(|state| {
            let region = state.region(id)?.region;
            Some(Applied { region, data: state.content().data(id).clone() })
        })
    }

    fn begin_chore(&self, applied: &Applied, chore: Chore) {
        let (id, kind, service) = (applied.region.id, chore.kind(), self.this.clone());
        let done = KvCallback::new(move |_| {
            let Some(service) = service.upgrade() else { return };
            service.work.lock().upkeep.entry(id).and_modify(|upkeep| upkeep.done(kind));
        });

        match chore {
            Chore::Directory(change) => self.send(RegionId::FIRST, &Step::Directory(change), done),
            Chore::Own(step) => self.context.ask(id, step, self.context.now(), done),
            Chore::Resolve(index) => self.resolve(applied, index, done),
            Chore::Complete(index) => {
                // A region that is gone has finished all its locks.
                let mut verdicts = ledger::record(&applied.data, index);
                verdicts.retain(|(ticket, _)| !self.is_gone(ticket.region));
                let releases = verdicts.into_iter().map(|(ticket, skips)| (ticket, Some(skips)));
                self.router.release(Some(Ticket { region: id, index }), releases.collect(), done);
            }
        }
    }

    fn is_gone(&self, region: RegionId) -> bool {
        self.context.shared.directory.read().is_gone(region)
    }

    fn send(&self, region: RegionId, step: &Step<'_>, callback: KvCallback) {
        self.context.ask(region, step.encode(), self.context.now(), callback);
    }

    fn resolve(&self, applied: &Applied, lock: Index, done: KvCallback) {
        let region = applied.region.id;
        let home = SavedLock::of(&applied.data, lock).and_then(|saved| saved.lock().home);
        // A region is only merged while it has no records.
        let Some(home) = home.filter(|home| !self.is_gone(home.region)) else {
            return self.send(region, &Step::Finish { lock, verdict: None }, done);
        };

        let context = Arc::clone(&self.context);
        let finish = KvCallback::new(move |answer: Answer| match verdict_in(&answer) {
            Some(verdict) => {
                context.ask(region, Step::Finish { lock, verdict }.encode(), context.now(), done);
            }
            None => done.answer(answer),
        });
        let asker = Ticket { region, index: lock };
        self.send(home.region, &Step::Resolve { lock: home.index, asker }, finish);
    }

    /// Tells all stores about this one, and about some of the regions that it leads.
    pub(super) fn beat(&self, first: &Region, led: &[RegionStatus]) {
        let context = &self.context;
        let leads = led.iter().map(|status| self.lead_of(status)).collect();
        let now = self.context.now();

        let mut work = self.work.lock();
        work.began.get_or_insert(now);
        work.transferred.retain(|_, until| now < *until);
        let store = StoreReport {
            start: self.seed,
            memory_max: self.leader.admission.memory_max,
            is_full: self.leader.admission.is_full(),
            transferred: work.transferred.keys().copied().collect(),
        };
        let beat = Beat { store, leads };
        drop(work);

        let others = first.peers.iter().filter(|peer| peer.store != self.context.store());
        Bulletin::Census(beat.clone()).send(context, others.map(|peer| peer.store));

        let directory = context.shared.directory.read();
        let mut census = context.census().lock();
        census.hear(self.context.store(), beat, now);
        if census.regions.len() > directory.rows().len() {
            census.regions.retain(|id, _| !directory.is_gone(*id));
        }
        census.stores.retain(|id, _| !first.has_left(*id));
    }

    fn lead_of(&self, status: &RegionStatus) -> Lead {
        let lagging =
            status.members.iter().filter(|member| !member.is_active || member.matched == 0);
        let pending = lagging.filter_map(|member| Some(status.region.peer(member.id)?.store));

        let (region, term) = (status.region.id, status.term);
        let (bytes, keys) = self.size(region);
        Lead { region, term, bytes, keys, pending: pending.collect() }
    }

    /// Returns the bytes and the keys of the local replica.
    pub(super) fn size(&self, region: RegionId) -> (u64, u64) {
        self.context
            .with_data(region, |data| (data.client_bytes(), data.count(Cf::Default, b"", b"")))
    }

    pub(super) fn on_beat(&self, from: StoreId, beat: Beat) {
        let is_new = self.context.census().lock().hear(from, beat, self.context.now());
        if is_new {
            self.work.lock().passes.wants_all = true;
        }
    }

    pub(super) fn plan(&self, first: &Region) {
        let (context, now) = (&self.context, self.context.now());
        let mut work = self.work.lock();
        if let Some(pause) = work.pause.checked_sub(1) {
            work.pause = pause;
            return;
        }
        work.resting.retain(|_, until| now < *until);
        let resting: BTreeSet<RegionId> = work.resting.keys().copied().collect();

        let directory = context.shared.directory.read();
        let mut census = context.census().lock();
        let orders = planner::plan(&Survey {
            directory: &directory,
            first,
            census: &census,
            resting: &resting,
            began: work.began.unwrap_or(now),
            now,
            silent_after: self.context.timeout,
            dead_after: self.dead_after,
        });

        if orders.is_empty() {
            work.pause = directory.rows().len() / REGIONS_PER_PAUSE;
        }
        let until = now + self.context.timeout;
        for order in &orders {
            match *order {
                Order::Place { .. } => {}
                Order::Transfer { region, to } => {
                    census.regions.entry(region).and_modify(|(store, _)| *store = to);
                    work.resting.insert(region, until);
                }
                Order::Merge(left, right) => work.resting.extend([(left, until), (right, until)]),
            }
        }
        drop((census, directory, work));

        orders.into_iter().for_each(|order| self.carry_out_order(order));
    }

    /// If an order fails, the planner gives it again.
    fn carry_out_order(&self, order: Order) {
        let ignored = KvCallback::new(drop);
        match order {
            Order::Place { region, plan, stores } => {
                log::info!("region {region}: moving to the stores {stores:?}");
                let change = Change::Place { region, plan, stores, is_by_hand: false };
                self.send(RegionId::FIRST, &Step::Directory(change), ignored);
            }
            Order::Transfer { region, to } => self.router.transfer(region, to, ignored),
            Order::Merge(_, right) => self.merge(right, ignored),
        }
    }
}

/// Returns the verdict in the answer to a [`Step::Resolve`], unless that has failed.
fn verdict_in(answer: &Answer) -> Option<Option<Skips>> {
    match &answer.as_ref().ok()?.results[..] {
        [OpResult::Value(None)] => Some(None),
        [OpResult::Value(Some(skips))] => Skips::read(&mut Reader::new(skips)).ok().map(Some),
        _ => None,
    }
}
