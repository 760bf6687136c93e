//! `ctl repair`: continues the regions that have lost their majority, while the others serve.
//!
//! The operator's program repeats one step until it is done. Each step asks all survivors what they
//! have, and gives the next orders. So any store can take over, and nothing goes on unattended.
//!
//! 1. Check that the named stores are silent, and that all others answer (`veto`).
//! 2. Find the regions that can go on without harm (`rehearsal`). Each step does so again.
//! 3. Have every survivor fence the lost stores, and ask again.
//! 4. Commit the tails of logs wherever that is safe (`raftstore/src/store/tail.rs`).
//! 5. Repair the first region, or just take the stores out of its table.
//! 6. With its directory, repair the other regions. The planner then adds replicas.
//!
//! `raftstore/src/store/repair.rs` chooses and forces a replica, and `machine/repaired.rs` says what
//! becomes of transactions.

mod damage;
mod messages;
mod rehearsal;
mod survivor;
mod veto;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raft::ConfState;
use raftstore::store::repair::{Repair, Report, placeholder};
use raftstore::{Region, RegionId, StoreId};

use self::damage::Damage;
pub use self::damage::{Fate, Price};
use self::messages::{Inventory, Question};
use self::veto::{Survey, Veto, survivors_in};
use crate::command::admin::Admin;
use crate::command::answer::{Answer, Error};
use crate::command::step::Step;
use crate::directory::{Change, Directory};
use crate::engine::rows::ledger;
use crate::service::context::Context;
use crate::service::context::courier::invalid;
use crate::service::task::{self, Failure, Reply};

/// The result of one step.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Appraisal {
    /// The regions that are still affected.
    pub regions: Vec<(Region, Fate)>,
    pub progress: Progress,
    /// Like the prices, only in a preview.
    pub survivors: BTreeSet<StoreId>,
    pub prices: BTreeMap<RegionId, Price>,
    /// The regions that keep the repair from being done.
    pub awaited: BTreeSet<RegionId>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    /// For this reason, which may pass.
    Blocked(String),
    /// No region can be repaired, or none needs it.
    Needless,
    /// The operator has yet to accept the loss.
    Planned,
    Working,
    /// All regions have a leader, except for those that are refused.
    Done,
}

pub(crate) struct Repairs {
    context: Arc<Context>,
    start: u64,
    watch: Mutex<Watch>,
}

/// What the steps so far have seen.
#[derive(Default)]
struct Watch {
    starts: Vec<u64>,
    /// The reports of each region, and since when they have been the same.
    regions: BTreeMap<RegionId, (Vec<Report>, Duration)>,
}

impl Repairs {
    pub(super) fn new(context: Arc<Context>, start: u64) -> Arc<Repairs> {
        Arc::new(Repairs { context, start, watch: Mutex::default() })
    }

    pub(crate) async fn step(
        self: Arc<Self>,
        named: BTreeSet<StoreId>,
        accepts_loss: bool,
    ) -> Result<Appraisal, Failure> {
        let (mut lost, survivors) = self.check(named)?;
        let survey = self.survey(survivors, &BTreeSet::new()).await;
        let (appraisal, unfenced) = self.appraise(survey, &mut lost, accepts_loss)?;
        let Some(survivors) = unfenced else { return Ok(appraisal) };

        let survey = self.survey(survivors, &lost).await;
        Ok(self.appraise(survey, &mut lost, accepts_loss)?.0)
    }

    /// Returns whether a store only counts as alive here because this one has just started.
    fn is_too_early_to_miss(&self, store: StoreId) -> bool {
        let has_contact =
            self.context.host.contacts().remove(&store).is_some_and(|it| it.is_alive());
        let health = self.context.health().lock();
        !has_contact
            && health.report(store).is_none()
            && !health.is_silent(store, self.context.now())
    }

    /// Returns the lost stores, including those of earlier repairs, and all others.
    fn check(
        &self,
        mut named: BTreeSet<StoreId>,
    ) -> Answer<(BTreeSet<StoreId>, BTreeSet<StoreId>)> {
        let (first, me) = (self.context.status(RegionId::FIRST)?.region, self.context.store());
        let mut fenced = self.fence(&BTreeSet::new())?;

        let why = if named.contains(&me) {
            Veto::Alive(me).to_string()
        } else if let Some(why) = self.context.host.why_unfounded() {
            format!("a cluster cannot be repaired while it waits for its founders: {why}")
        } else {
            named.append(&mut fenced);
            let survivors = survivors_in(&first, &named);
            return Ok((named, survivors));
        };
        Err(Error::Rejected(why))
    }

    fn ask(&self, question: &Question) -> Reply {
        let deadline = self.context.now() + self.context.timing.reply;
        self.context.ask_store((question.to, RegionId::FIRST), question.encode(), deadline)
    }

    /// Asks the survivors what they have, after they have fenced these stores.
    async fn survey(&self, survivors: BTreeSet<StoreId>, fence: &BTreeSet<StoreId>) -> Survey {
        let ask = |to: &StoreId| self.ask(&Question { fence: fence.clone(), ..Question::new(*to) });
        let answers = task::all(survivors.iter().map(ask).collect()).await;

        let read = |answer: Answer| Inventory::of(answer?).map_err(invalid);
        Survey::new(self.context.store(), survivors.into_iter().zip(answers.into_iter().map(read)))
    }

    /// Judges a survey, and gives the next orders. If those need the fences of all survivors first,
    /// it also returns these stores.
    fn appraise(
        &self,
        mut survey: Survey,
        lost: &mut BTreeSet<StoreId>,
        accepts_loss: bool,
    ) -> Answer<(Appraisal, Option<BTreeSet<StoreId>>)> {
        let block = |veto: &Veto| {
            Ok((Appraisal::of(Vec::new(), Progress::Blocked(veto.to_string())), None))
        };
        let fenced = survey.any(|it| &it.fenced);
        let new = &*lost - &fenced;
        lost.extend(&fenced);
        let first = match survey.check(lost) {
            Ok(first) => first,
            Err(veto) => {
                *self.watch.lock() = Watch::default();
                return block(&match veto {
                    Veto::Alive(store) if self.is_too_early_to_miss(store) => {
                        Veto::Starting(self.context.store())
                    }
                    other => other,
                });
            }
        };

        let directory = self.context.shared.directory.read().clone();
        let replicas =
            survey.inventories.values_mut().flat_map(|it| std::mem::take(&mut it.replicas));
        let damage = Damage::new(&directory, lost, replicas);
        let is_first_lost = damage.is_lost(RegionId::FIRST);

        // Only the log of a lost region can lack a join.
        let strangers = &new - &survey.any(|it| &it.met);
        if let Some(id) =
            strangers.iter().find(|id| !is_first_lost && id.0 >= first.region.next_store)
        {
            let why = format!("no store {id}; `raftkv ctl stores` lists their ids");
            return Err(Error::Rejected(why));
        }
        if let Err(veto) = survey.check_joins(&first.region, lost) {
            return block(&veto);
        }

        // Once the repair is under way and the first region has a leader, this store catches up.
        let is_resumed = accepts_loss && new.is_empty();
        let latest_rows = survey.inventories.get(&first.store).map(|it| it.directory);
        if latest_rows != Some(checksum(&directory)) && (!is_resumed || is_first_lost) {
            return block(&Veto::Newer(first.store));
        }

        let fates = damage.fates();
        let survivors = survivors_in(&first.region, lost);
        let is_hit =
            |(_, fate): &(_, Option<Fate>)| matches!(fate, Some(Fate::Continues(_) | Fate::Merged));
        let has_work = fates.iter().any(is_hit) || placeholder(&first.region, lost).is_some();
        let is_hopeless = fates[0].1.is_some_and(Fate::is_refusal);
        if let Some(&Report { store, .. }) =
            damage.applying().pop().filter(|_| is_hopeless && !is_resumed)
        {
            return block(&Veto::Starting(store));
        }

        let (mut awaited, mut unfenced) = (BTreeSet::new(), None);
        let progress = if !is_resumed && (is_hopeless || !has_work) {
            Progress::Needless
        } else if !accepts_loss {
            Progress::Planned
        } else if survey.inventories.values().all(|it| it.fenced == *lost) {
            let starts = survey.inventories.values().map(|it| it.start).collect();
            self.watch.lock().look(starts, &damage, self.context.now());
            awaited = self.advance(&damage, &fates, &survivors, lost);
            match awaited.is_empty() {
                true if is_hopeless => Progress::Needless,
                true => Progress::Done,
                false => Progress::Working,
            }
        } else {
            unfenced = Some(survivors.clone());
            Progress::Working
        };

        let regions = fates.into_iter().filter_map(|(region, fate)| Some((region, fate?)));
        let mut appraisal = Appraisal::of(regions.collect(), progress);
        appraisal.awaited = awaited;
        if appraisal.progress == Progress::Planned {
            appraisal.survivors = survivors;
            for (region, fate) in &appraisal.regions {
                let Fate::Continues(store) = fate else { continue };
                let mut price =
                    Price { lag: self.lag(region.id, *store), ..damage.price(region.id) };
                // An earlier repair may have continued it on a store that is now lost too.
                price.is_lossless &=
                    new.is_empty() || region.voters().all(|it| !fenced.contains(&it));
                appraisal.prices.insert(region.id, price);
            }
        }
        Ok((appraisal, unfenced))
    }

    /// Returns how many entries a store lacked in the last beat about a region, and the age of that.
    fn lag(&self, region: RegionId, store: StoreId) -> Option<(u64, Duration)> {
        let health = self.context.health().lock();
        let (_, lead) = health.regions.get(&region)?;
        let behind = lead.behind.iter().find(|it| it.0 == store).map_or(0, |it| it.1);
        Some((behind, health.age(region, self.context.now()).unwrap_or_default()))
    }

    /// Gives the next orders, and returns the regions that aren't done. `fates` begins with the first region.
    fn advance(
        &self,
        damage: &Damage<'_>,
        fates: &[(Region, Option<Fate>)],
        survivors: &BTreeSet<StoreId>,
        lost: &BTreeSet<StoreId>,
    ) -> BTreeSet<RegionId> {
        if let applying @ [_, ..] = &damage.applying()[..] {
            return applying.iter().map(|it| it.region.id).collect();
        }
        // A refusal isn't final while the survivors still take in the tails that they have committed.
        if fates[0].1.is_some_and(Fate::is_refusal) {
            let ids = fates.iter().map(|(region, _)| region.id);
            return ids
                .filter(|id| {
                    damage.is_lost(*id) && !damage.awaits_split(*id) && !self.is_stuck(*id)
                })
                .collect();
        }

        // No region is forced before the tails, since a split or a merge in one decides the fate of others.
        let tails = self.commit_tails(damage, survivors);
        if tails.is_empty() { self.give_orders(damage, fates, lost) } else { tails }
    }

    /// Has the survivors commit the tails that are safe to keep, and returns the regions that have one.
    fn commit_tails(
        &self,
        damage: &Damage<'_>,
        survivors: &BTreeSet<StoreId>,
    ) -> BTreeSet<RegionId> {
        // A survivor that has yet to report may help to elect a leader without the tail.
        let mut commits =
            Vec::from_iter(damage.commits().filter(|(id, _)| damage.has_all_reports(*id)));
        // The directory comes last, since its entries make stores delete replicas.
        if commits.len() > 1 {
            commits.retain(|(id, _)| *id != RegionId::FIRST);
        }

        commits.retain(|(id, _)| self.is_stuck(*id));
        for to in survivors.iter().filter(|_| !commits.is_empty()) {
            let question = Question { commits: commits.clone(), ..Question::new(*to) };
            self.ask(&question);
        }
        damage.commits().map(|(id, _)| id).collect()
    }

    /// Returns whether a region has stood still for so long that it won't recover by itself.
    fn is_stuck(&self, id: RegionId) -> bool {
        let since = self.watch.lock().regions.get(&id).map(|(_, since)| *since);
        since.is_some_and(|since| since + self.context.timing.lost_region <= self.context.now())
    }

    fn give_orders(
        &self,
        damage: &Damage<'_>,
        fates: &[(Region, Option<Fate>)],
        lost: &BTreeSet<StoreId>,
    ) -> BTreeSet<RegionId> {
        let leader = |id| damage.reports[&id].iter().find(|it| it.is_leader).map(|it| it.store);
        let mut orders: BTreeMap<StoreId, Vec<Repair>> = BTreeMap::new();

        // Once no table has the lost stores, all directories have everything that those have reported.
        let tables = damage.reports[&RegionId::FIRST].iter().flat_map(|it| &it.region.peers);
        let first = &fates[0].0;
        let join = placeholder(first, lost);
        let is_table_clear =
            join.is_none() && !tables.into_iter().any(|peer| lost.contains(&peer.store));
        if let Some(to) = leader(RegionId::FIRST).filter(|_| !damage.is_lost(RegionId::FIRST)) {
            if let Some(peer) = first.peers.iter().find(|peer| lost.contains(&peer.store)) {
                orders.entry(to).or_default().push(Repair::Expel(peer.store));
            } else if let Some(join) = join {
                let body = Admin::Stores(join).encode();
                self.context.ask(RegionId::FIRST, body, self.context.now());
            }
        }

        let mut awaited = BTreeSet::from_iter((!is_table_clear).then_some(RegionId::FIRST));
        for &(Region { id, .. }, fate) in if is_table_clear { fates } else { &fates[..1] } {
            let is_stuck = self.is_stuck(id);
            let is_done = if damage.is_lost(id) {
                fate.is_some_and(Fate::is_refusal) && is_stuck && damage.has_all_reports(id)
            } else {
                leader(id).is_some() && !damage.may_become_lost(id)
            };
            awaited.extend((!is_done).then_some(id));

            match fate.filter(|_| is_stuck) {
                Some(Fate::Continues(to)) => {
                    orders
                        .entry(to)
                        .or_default()
                        .extend(damage.force(id).map(Box::new).map(Repair::Force));
                }
                // It can't retire, but neither can it ever serve again.
                Some(Fate::Merged) => {
                    let step = Step::Directory(Change::Remove(id));
                    self.context.send_step(RegionId::FIRST, &step);
                }
                _ => {}
            }
        }

        for (to, orders) in orders {
            self.ask(&Question { orders, ..Question::new(to) });
        }
        awaited
    }
}

impl Watch {
    fn look(&mut self, starts: Vec<u64>, damage: &Damage<'_>, now: Duration) {
        let before = std::mem::take(self);
        // The empty replicas of a reserved region stand still too. If that counted, it would pass
        // for lost in the moment after its parent has split.
        for (id, reports) in damage.reports.iter().filter(|(id, _)| !damage.awaits_split(**id)) {
            // The commit of a tail is the repair's own doing, so it needn't wait again after that,
            // unless other voters may now hold an election.
            let mut reports = reports.clone();
            for report in &mut reports {
                if let Some(tail) = damage.tails(*id).iter().find(|it| it.peer == report.peer) {
                    (report.commit, report.applied) = (tail.last.index, tail.last.index);
                    let conf = ConfState { learners: Vec::new(), ..report.region.conf.clone() };
                    report.region = Arc::new(Region { conf, ..Region::first(&[]) });
                }
            }

            let same = before
                .regions
                .get(id)
                .filter(|(old, _)| *old == reports && before.starts == starts);
            self.regions.insert(*id, (reports, same.map_or(now, |(_, since)| *since)));
        }
        self.starts = starts;
    }
}

impl Appraisal {
    fn of(regions: Vec<(Region, Fate)>, progress: Progress) -> Appraisal {
        let (survivors, prices, awaited) = Default::default();
        Appraisal { regions, progress, survivors, prices, awaited }
    }
}

fn checksum(directory: &Directory) -> u64 {
    directory.rows().map(|row| u64::from(ledger::hash(&row.encode()))).sum()
}
