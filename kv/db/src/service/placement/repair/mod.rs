//! `ctl repair`: continues the regions that have lost their majority, while the others serve.
//!
//! The operator's program repeats one step until it is done. Each step asks all survivors what they
//! have, and gives the next orders. So any store can take over, and nothing goes on unattended.
//!
//! 1. Check that the named stores are silent, and that all others answer.
//! 2. Have every survivor fence them, and ask again.
//! 3. Repair the first region, or just take the stores out of its table.
//! 4. With its directory, repair the other regions. The planner then adds replicas.
//!
//! `raftstore/src/store/repair.rs` chooses and forces a replica, and `machine/repaired.rs` says what
//! becomes of transactions.

mod damage;
mod messages;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftstore::forward::Call;
use raftstore::internal::versions::REPAIR_VERSION;
use raftstore::store::internal::{Repair, Report};
use raftstore::{Refusal, Region, RegionId, StoreId};

use self::damage::Damage;
pub use self::damage::Fate;
use self::messages::{Inventory, Question, Replica};
use crate::command::answer::{Answer, Error};
use crate::command::step::Step;
use crate::directory::{Change, Directory};
use crate::engine::rows::ledger::{self, Facts};
use crate::machine::callback::KvCallback;
use crate::service::context::Context;
use crate::service::context::courier::{gather, invalid};

/// The result of one step.
#[derive(Clone, Debug)]
pub struct Findings {
    /// The regions that are still affected.
    pub regions: Vec<(Region, Fate)>,
    pub progress: Progress,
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

/// One step, between its questions.
struct Round {
    lost: BTreeSet<StoreId>,
    accepts_loss: bool,
    is_fencing: bool,
    callback: KvCallback<Findings>,
}

impl Repairs {
    pub(super) fn new(context: Arc<Context>, start: u64) -> Arc<Repairs> {
        Arc::new(Repairs { context, start, watch: Mutex::default() })
    }

    /// Carries out a question on this store.
    pub(crate) fn serve(&self, body: &[u8]) -> Answer {
        let (context, me) = (&self.context, self.context.store());
        let Question { to, fence, orders } = Question::decode(body).map_err(invalid)?;
        if to != me || context.host.disk_status().is_hung {
            return Err(Refusal::Timeout.into());
        }
        let fenced = self.fence(&fence)?;
        orders.into_iter().for_each(|order| context.host.repair(order));

        let replica = |id| {
            let report = Report::of(me, context.host.status(id)?);
            Some(context.with_data(id, |data| Replica {
                report,
                is_retired: Facts::of(data).is_some_and(|facts| facts.is_retired),
                homes: ledger::homes(data, id).into_iter().collect(),
            }))
        };
        let replicas = context.host.regions().into_iter().filter_map(replica).collect();
        let others = context.others(&context.status(RegionId::FIRST)?.region).into_iter();
        let heard =
            others.filter(|it| !context.census().lock().is_silent(*it, context.now())).collect();
        let directory = checksum(&context.shared.directory.read());
        Ok(Inventory { start: self.start, directory, fenced, heard, replicas }.wrap())
    }

    fn fence(&self, stores: &BTreeSet<StoreId>) -> Answer<BTreeSet<StoreId>> {
        self.context.host.fence(stores).map_err(|why| Error::Rejected(why.to_string()))
    }

    pub(crate) fn step(
        self: &Arc<Self>,
        named: BTreeSet<StoreId>,
        accepts_loss: bool,
        callback: KvCallback<Findings>,
    ) {
        match self.check(named) {
            Ok((lost, survivors)) => {
                self.ask_all(survivors, Round { lost, accepts_loss, is_fencing: false, callback });
            }
            Err(why) => callback.answer(Err(why)),
        }
    }

    /// Returns the lost stores, including those of earlier repairs, and all others.
    fn check(
        &self,
        mut named: BTreeSet<StoreId>,
    ) -> Answer<(BTreeSet<StoreId>, BTreeSet<StoreId>)> {
        let (first, me) = (self.context.status(RegionId::FIRST)?.region, self.context.store());
        let mut fenced = self.fence(&BTreeSet::new())?;

        let why = if first.version < REPAIR_VERSION {
            "a repair needs a cluster that was fully upgraded before the loss; use `raftkv recover`"
                .to_owned()
        } else if named.contains(&me) {
            format!("store {me} still answers, so it is not lost")
        } else if let Some(id) = named.difference(&fenced).find(|id| first.peer_on(**id).is_none())
        {
            format!("no store {id}")
        } else {
            named.append(&mut fenced);
            let survivors = survivors_in(&first, &named).collect();
            return Ok((named, survivors));
        };
        Err(Error::Rejected(why))
    }

    fn ask(&self, question: &Question, callback: KvCallback) {
        let deadline = self.context.now() + self.context.timing.reply;
        let call = Call::new(RegionId::FIRST, question.encode(), callback, deadline);
        self.context.forwarder.route(call, Some(question.to));
    }

    fn ask_all(self: &Arc<Self>, survivors: BTreeSet<StoreId>, round: Round) {
        let fence = if round.is_fencing { round.lost.clone() } else { BTreeSet::new() };
        let (repairs, asked) = (Arc::clone(self), survivors.clone());

        let callbacks = gather(survivors.len(), move |answers| {
            let read = |(store, answer): (&StoreId, Answer)| {
                answer
                    .and_then(|it| Inventory::of(it).map_err(invalid))
                    .map_err(|why| (*store, why))
            };
            match asked.iter().zip(answers).map(read).collect() {
                Ok(inventories) => repairs.on_inventories(asked, inventories, round),
                Err((store, why)) => {
                    *repairs.watch.lock() = Watch::default();
                    round.block(match why {
                        Error::Rejected(why) => format!("store {store} cannot take part: {why}"),
                        _ => format!(
                            "store {store} does not answer; start it, or name it too if it is lost"
                        ),
                    });
                }
            }
        });
        for (to, callback) in survivors.into_iter().zip(callbacks) {
            self.ask(&Question { to, fence: fence.clone(), orders: Vec::new() }, callback);
        }
    }

    fn on_inventories(
        self: &Arc<Self>,
        asked: BTreeSet<StoreId>,
        all: Vec<Inventory>,
        mut round: Round,
    ) {
        let fenced: BTreeSet<StoreId> = all.iter().flat_map(|it| &it.fenced).copied().collect();
        let new = &round.lost - &fenced;
        if let Some(id) = new.iter().find(|id| all.iter().any(|it| it.heard.contains(id))) {
            return round.block(format!("store {id} still answers, so it is not lost"));
        }

        round.lost.extend(&fenced);
        let is_fenced = all.iter().all(|it| it.fenced == round.lost);
        let checksums: BTreeMap<_, _> =
            asked.iter().copied().zip(all.iter().map(|it| it.directory)).collect();
        let starts = all.iter().map(|it| it.start).collect();
        let directory = self.context.shared.directory.read().clone();
        let damage =
            Damage::new(&directory, &round.lost, all.into_iter().flat_map(|it| it.replicas));
        let Some(first) = damage.latest(RegionId::FIRST) else {
            return round.callback.answer(Err(Refusal::Lagging.into()));
        };

        // Once the repair is under way and the first region has a leader, this store catches up.
        let is_resumed = round.accepts_loss && new.is_empty();
        let lacks_rows = checksums.get(&first.store) != Some(&checksum(&directory))
            && (!is_resumed || damage.is_lost(RegionId::FIRST));
        if lacks_rows || survivors_in(&first.region, &round.lost).any(|it| !asked.contains(&it)) {
            let why = format!(
                "store {} knows more about the cluster; ask it with --address",
                first.store
            );
            return round.block(why);
        }

        let fates = damage.fates();
        let is_hit =
            |(_, fate): &(_, Option<Fate>)| matches!(fate, Some(Fate::Continues(_) | Fate::Merged));
        let is_hopeless = fates[0].1.is_some_and(Fate::is_refusal);
        let progress = if is_hopeless || (!is_resumed && !fates.iter().any(is_hit)) {
            Progress::Needless
        } else if !round.accepts_loss {
            Progress::Planned
        } else if is_fenced {
            self.watch.lock().look(starts, &damage, self.context.now());
            self.give_orders(&damage, &fates, &round.lost)
        } else if round.is_fencing {
            Progress::Working
        } else {
            return self.ask_all(asked, Round { is_fencing: true, ..round });
        };

        let regions =
            fates.into_iter().filter_map(|(region, fate)| Some((region, fate?))).collect();
        round.callback.answer(Ok(Findings { regions, progress }));
    }

    /// `fates` begins with the first region.
    fn give_orders(
        &self,
        damage: &Damage<'_>,
        fates: &[(Region, Option<Fate>)],
        lost: &BTreeSet<StoreId>,
    ) -> Progress {
        let leader = |id| damage.reports[&id].iter().find(|it| it.is_leader).map(|it| it.store);
        let mut orders: BTreeMap<StoreId, Vec<Repair>> = BTreeMap::new();

        // Once no table has the lost stores, all directories have everything that those have reported.
        let tables = damage.reports[&RegionId::FIRST].iter().flat_map(|it| &it.region.peers);
        let is_table_clear = !tables.into_iter().any(|peer| lost.contains(&peer.store));
        let listed = fates[0].0.peers.iter().find(|peer| lost.contains(&peer.store));
        if let Some((to, peer)) =
            leader(RegionId::FIRST).zip(listed).filter(|_| !damage.is_lost(RegionId::FIRST))
        {
            orders.entry(to).or_default().push(Repair::Expel(peer.store));
        }

        let mut is_done = is_table_clear;
        for &(Region { id, .. }, fate) in if is_table_clear { fates } else { &fates[..1] } {
            let is_stuck = self.watch.lock().regions.get(&id).is_some_and(|(_, since)| {
                *since + self.context.timing.lost_region <= self.context.now()
            });
            is_done &= match fate {
                None | Some(Fate::Depends(_)) => leader(id).is_some(),
                Some(fate) => fate.is_refusal() && is_stuck,
            };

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
                    self.context.send_step(RegionId::FIRST, &step, KvCallback::new(drop));
                }
                _ => {}
            }
        }

        for (to, orders) in orders {
            self.ask(&Question { to, fence: BTreeSet::new(), orders }, KvCallback::new(drop));
        }
        if is_done { Progress::Done } else { Progress::Working }
    }
}

impl Watch {
    fn look(&mut self, starts: Vec<u64>, damage: &Damage<'_>, now: Duration) {
        let before = std::mem::take(self);
        for (id, reports) in &damage.reports {
            let same =
                before.regions.get(id).filter(|(old, _)| old == reports && before.starts == starts);
            self.regions.insert(*id, (reports.clone(), same.map_or(now, |(_, since)| *since)));
        }
        self.starts = starts;
    }
}

impl Round {
    fn block(self, why: String) {
        self.callback
            .answer(Ok(Findings { regions: Vec::new(), progress: Progress::Blocked(why) }));
    }
}

fn checksum(directory: &Directory) -> u64 {
    directory.rows().map(|row| u64::from(ledger::hash(&row.encode()))).sum()
}

fn survivors_in(first: &Region, lost: &BTreeSet<StoreId>) -> impl Iterator<Item = StoreId> {
    first.peers.iter().map(|peer| peer.store).filter(|store| !lost.contains(store))
}
