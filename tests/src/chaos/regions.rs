//! Splits, moves and merges, in the seeds from [`REGION_SEEDS`] on.
//!
//! Once such a cluster has healed, every region must have a leader and the replicas that the
//! directory names, and no others. No lock or record may be left, moves must cease, and the regions
//! must go quiet: none sends heartbeats of its own. The accounts must add up in every backup.
//!
//! Leaders change too, and a region must serve no key after a newer one has. Each pipeline and
//! script across regions must get its own results, and take effect whole, in order and at most
//! once. Without the feature `stores`, plain commands stand in for the Lua of a script.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use kv_db::service::{Backup, KvService, RegionInfo};
use kv_db::{Answer, Cf, KvCallback, RegionSnapshot};
use parking_lot::Mutex;
use raft::RoleKind;
use raftstore::{RegionId, StoreChange, StoreId};

use super::faults::ChaosPlan;
use crate::clients::bank::{self, ACCOUNTS};
use crate::cluster::members::change_stores;
use crate::cluster::{ClusterBackend as _, SimCluster};

/// The first seed with several regions.
pub const REGION_SEEDS: u64 = 1 << 32;

/// Between the keys of each kind of client.
pub(super) const SPLIT_KEYS: [&str; 16] = [
    "bank 1", "bank 2", "bank 3", "bank 4", "f", "list 1", "list 2", "lock 1", "lock 2",
    "shared 1", "shared 2", "shared 3", "shared 5", "sum", "time", "z",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RegionFault {
    Split,
    Merge,
    Move,
    Transfer,
    Replicas,
    RegionBytes,
    Backup,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct RegionPlan {
    /// Each as often as it should be drawn. Empty with one region.
    faults: Vec<RegionFault>,
    /// The number of them between two other faults, at most.
    burst: u32,
    pub(super) split_keys: Vec<&'static str>,
    /// With fewer, the stores that are lost for good could be a majority.
    pub(super) replicas_min: u64,
    pub(super) bankers: usize,
    pub(super) pipelines: usize,
}

impl RegionPlan {
    pub(super) fn draw(plan: &ChaosPlan) -> RegionPlan {
        use RegionFault::{Backup, Merge, Move, RegionBytes, Replicas, Split, Transfer};
        if plan.seed < REGION_SEEDS {
            return RegionPlan::default();
        }

        let mut rng = fastrand::Rng::with_seed(plan.seed.rotate_left(24));
        let mut faults = vec![Split; rng.usize(3..10)];
        for (fault, most) in
            [(Merge, 6), (Move, 6), (Transfer, 3), (Replicas, 2), (RegionBytes, 1), (Backup, 2)]
        {
            faults.extend(vec![fault; if rng.u8(..4) > 0 { rng.usize(1..=most) } else { 0 }]);
        }
        let count = rng.usize(2..7);
        let split_keys = rng.choose_multiple(SPLIT_KEYS, count);
        let lost = (plan.dead.len() + plan.faults.may_rot.len()) as u64;
        RegionPlan {
            faults,
            burst: rng.u32(1..5),
            split_keys,
            replicas_min: 2 * lost + 1,
            bankers: rng.usize(1..4),
            pipelines: rng.usize(..5),
        }
    }

    pub(super) fn is_on(&self) -> bool {
        !self.faults.is_empty()
    }

    /// Returns the seeds of the next few faults.
    pub(super) fn draw_faults(&self, rng: &mut fastrand::Rng) -> Vec<u64> {
        let count = if self.is_on() { rng.u32(..=self.burst) } else { 0 };
        (0..count).map(|_| rng.u64(..)).collect()
    }

    /// Asks any store for a change, and returns its name for the report.
    pub(super) fn inject(
        &self,
        sim: &mut SimCluster,
        seed: u64,
        Replies { backups, answers }: &Replies,
    ) -> Option<&'static str> {
        answers.lock().drain(..).for_each(|answer| sim.world_mut().note(answer));

        let rng = &mut fastrand::Rng::with_seed(seed);
        let mut stores = sim.stores();
        rng.shuffle(&mut stores);
        let through = *stores.iter().find(|store| sim.is_running(**store))?;
        let regions = regions_of(sim, through);
        let region = rng.choice(&regions).filter(|it| it.region.id != RegionId::FIRST);
        let count = rng.u64(self.replicas_min.min(stores.len() as u64)..=stores.len() as u64);

        let noted = || {
            let answers = Arc::clone(answers);
            KvCallback::new(move |answer: Answer| {
                answers.lock().push(format!("{through:?} has answered {answer:?}"));
            })
        };
        let mut ask = |what: String, call: &dyn Fn(&KvService)| {
            sim.world_mut().note(format!("{through:?} is asked to {what}"));
            sim.with_service(through, &mut |service| call(service));
        };
        match *rng.choice(&self.faults)? {
            RegionFault::Split => {
                let key = Bytes::from(*rng.choice(&self.split_keys)?);
                ask(format!("split at {key:?}"), &|it| it.split(key.clone(), noted()));
                Some("split asked")
            }
            RegionFault::Merge => {
                let id = region?.region.id;
                ask(format!("merge {id:?}"), &|it| it.merge(id, noted()));
                Some("merge asked")
            }
            RegionFault::Move if count >= self.replicas_min => {
                let (id, to) = (region?.region.id, &stores[..count as usize]);
                ask(format!("move {id:?} to {to:?}"), &|it| it.place(id, to.to_vec(), noted()));
                Some("move asked")
            }
            RegionFault::Transfer => {
                let (id, to) = (region?.region.id, *rng.choice(&stores)?);
                let transfer =
                    rng.choice([KvService::transfer, KvService::transfer_and_confirm])?;
                ask(format!("let {to:?} lead {id:?}"), &|it| transfer(it, id, to, noted()));
                Some("transfer asked")
            }
            RegionFault::RegionBytes if rng.u8(..4) == 0 => {
                ask("choose the size of regions".to_owned(), &|it| {
                    it.set_auto_region_bytes(noted());
                });
                Some("size of regions set")
            }
            RegionFault::RegionBytes => {
                let bytes = rng.choice([0, 600, 2000])?;
                ask(format!("split at {bytes} bytes"), &|it| it.set_region_bytes(bytes, noted()));
                Some("size of regions set")
            }
            RegionFault::Backup => {
                ask("make a backup".to_owned(), &|it| back_up(it, Arc::clone(backups)));
                Some("backup asked")
            }
            RegionFault::Replicas if count >= self.replicas_min => {
                sim.world_mut().note(format!("{count} replicas"));
                change_stores(sim, &StoreChange::Replicas(count), noted());
                Some("replicas set")
            }
            RegionFault::Move | RegionFault::Replicas => None,
        }
    }
}

/// What the stores have answered to the operator.
#[derive(Default)]
pub(super) struct Replies {
    pub(super) backups: Backups,
    /// Those that the trace has yet to get.
    answers: Arc<Mutex<Vec<String>>>,
}

/// The sum of the accounts in each complete backup.
pub(super) type Backups = Arc<Mutex<Vec<Result<i64, String>>>>;

pub(super) fn back_up(service: &KvService, backups: Backups) {
    service.backup(KvCallback::new(move |answer: Answer<Backup>| {
        let Ok(backup) = answer else { return };
        backup.load(KvCallback::new(move |answer: Answer<RegionSnapshot>| {
            let Ok(data) = answer else { return };
            let balances = ACCOUNTS.map(|key| data.get(Cf::Default, key.as_bytes()));
            backups.lock().push(bank::sum(balances.iter().map(Option::as_deref)));
        }));
    }));
}

pub(super) fn judge_backups(backups: &Backups) -> Result<(), String> {
    match backups.lock().iter().find(|sum| **sum != Ok(0)) {
        Some(sum) => Err(format!("the accounts in a backup hold {sum:?}")),
        None => Ok(()),
    }
}

/// Returns a replica other than those of the first region that isn't quiet.
pub(super) fn awake(sim: &SimCluster) -> Option<(StoreId, RegionId)> {
    sim.stores().into_iter().find_map(|id| {
        let store = &sim.world().host(id).process.as_ref()?.store;
        Some((id, store.regions().skip(1).find(|region| !store.is_quiet(*region))?))
    })
}

pub(super) fn regions_of(sim: &mut SimCluster, store: StoreId) -> Vec<RegionInfo> {
    let mut regions = Vec::new();
    sim.with_service(store, &mut |service| regions = service.regions());
    regions
}

/// The stores of each region.
pub(super) type Layout = Vec<(RegionId, Vec<StoreId>)>;

/// Returns where the regions are, or else why they aren't at rest.
pub(super) fn layout(sim: &mut SimCluster) -> Result<Layout, String> {
    let (running, stopped): (Vec<_>, Vec<_>) =
        sim.stores().into_iter().partition(|id| sim.is_running(*id));
    let regions = regions_of(sim, *running.first().ok_or("no store runs")?);
    let world = sim.world();

    let mut replicas = BTreeSet::new();
    for RegionInfo { region, wanted, .. } in regions.iter().skip(1) {
        let id = region.id;
        let statuses: Vec<_> =
            running.iter().filter_map(|store| world.status(*store, id)).collect();
        let leader = statuses.iter().find(|status| status.role == RoleKind::Leader);
        let leader = leader.ok_or_else(|| format!("{id:?} has no leader: {statuses:#?}"))?;
        if leader.region.epoch != region.epoch {
            return Err(format!("the directory has {region:?}, but its leader {leader:?}"));
        }
        if let Some(status) = statuses.iter().find(|status| status.applied != leader.last) {
            return Err(format!("{status:?} lags behind {leader:?}"));
        }

        // A move to or from a store that stays down may have to wait for it.
        let members: BTreeSet<_> = leader.region.peers.iter().map(|peer| peer.store).collect();
        let is_moving = members != wanted.iter().copied().collect()
            || leader.region.voters().count() != members.len();
        if is_moving && members.iter().all(|store| !stopped.contains(store)) {
            return Err(format!("{:?} should be on {wanted:?}", leader.region));
        }
        replicas
            .extend(members.into_iter().filter(|it| running.contains(it)).map(|store| (store, id)));
    }

    for store in running {
        let Some(process) = &world.host(store).process else { continue };
        let open: Vec<_> = process.store.regions().skip(1).collect();
        let named: Vec<_> =
            replicas.iter().filter(|(of, _)| *of == store).map(|(_, id)| *id).collect();
        if open != named {
            return Err(format!("{store:?} has {open:?}, but should have {named:?}"));
        }
        let left = process.applier.machine().open_transactions();
        if left > 0 {
            return Err(format!("{store:?} has {left} locks and records"));
        }
    }
    Ok(regions.into_iter().map(|info| (info.region.id, info.wanted)).collect())
}
