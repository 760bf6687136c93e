//! Gives random sets of directories to the code of `raftkv recover --backup`, and reads its backups.
//!
//! - A directory of another cluster is refused by name.
//! - The intact directories of all stores need no `--accept-loss`, and their order changes nothing.
//! - Every key that lacks an acknowledged write is in a warning, unless a repair has given that up.
//! - No warning excuses a loss in a range whose quorum is in the set.
//! - A refused write only appears with a warning of its own, unless a repair has revived it.
//! - A backup without warnings has only whole transactions, but for those that a repair has halved.
//!
//! Nothing can tell that a directory is outdated without a witness. So an old copy, or the directory
//! of a store that was given up, only comes beside one that exposes it.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_db::persist::snapshot::load_backup;
use kv_db::salvage::choice::Salvaged;
use kv_db::salvage::sources::{Source, Unusable, collect};
use kv_db::salvage::warning::{KeyRange, Risk, Warning};
use kv_db::{Cf, RegionSnapshot};
use raftstore::StoreId;
use raftstore::disk::sim::Crash;
use raftstore::disk::{self, SimDisk};
use raftstore::identity::{Claim, StoreFile};
use raftstore::store::repair::has_majority;
use raftstore::wal::{Lsn, segment_id};

use super::LossRun;
use super::history::numbers;
use crate::cluster::{Cluster, ClusterBackend as _, SimCluster};
use crate::sim::world::faults::{Rot, damage};
use crate::sim::world::identity::knows_newer;

/// The number of random sets at each moment.
const SETS: usize = 6;

/// The writes that each key holds.
type Lists = BTreeMap<Bytes, Vec<usize>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Intact,
    Damaged,
    Old,
    Wiped,
    Foreign,
}

/// A directory, as a power failure would leave it.
#[derive(Clone)]
pub(super) struct Image {
    kind: Kind,
    disk: SimDisk,
    record: StoreFile,
    /// The log has no later record.
    last: Lsn,
}

impl LossRun<'_> {
    pub(super) fn images(&mut self) -> Vec<Image> {
        let sim = &*self.sim();
        sim.world().stores_ever().filter_map(|store| Image::of(sim, store)).collect()
    }

    /// Works on copies, and with random numbers of its own, so the run goes on as it would without this.
    pub(super) fn recover_offline(&mut self) -> Result<(), String> {
        let rng = &mut fastrand::Rng::with_seed(self.run.plan.seed ^ self.run.cluster.now());
        let mut all = self.images();
        rng.shuffle(&mut all);

        self.check_complete_set(&all)?;
        for _ in 0..SETS {
            let set = self.draw_set(&all, rng);
            self.check_set(&set)?;
        }

        self.copies.extend(all);
        Ok(())
    }

    /// Returns the list of each key that the tool saves from these stores, as their directories are now.
    pub(super) fn saved_from(&mut self, stores: &[StoreId]) -> Result<Lists, String> {
        let sim = &*self.sim();
        let images = stores.iter().filter_map(|store| Image::of(sim, *store));
        let salvaged = recover(images.map(|it| it.source()))?;
        self.lists_in(&salvaged)
    }

    fn lists_in(&self, salvaged: &Salvaged) -> Result<Lists, String> {
        let backup = restored(salvaged)?;
        let list = |key: &Bytes| numbers(&backup.get(Cf::Default, key).unwrap_or_default());
        Ok(self.keys.iter().map(|key| (key.clone(), list(key))).collect())
    }

    fn draw_set(&self, all: &[Image], rng: &mut fastrand::Rng) -> Vec<Image> {
        // This one knows the cluster, and all stores that it has given up.
        let is_living = |it: &&Image| self.run.cluster.status(it.record.store).is_some();
        let living: Vec<&Image> = all.iter().filter(is_living).collect();
        let witness = living[rng.usize(..living.len())];

        let mut set = vec![if rng.u8(..4) == 0 { witness.damaged(rng) } else { witness.clone() }];
        for image in all.iter().filter(|it| it.record.store != witness.record.store) {
            set.extend(match rng.u8(..8) {
                0 => None,
                1 => Some(image.damaged(rng)),
                2 => image.wiped(rng),
                3 => self.old_copy(image.record.store, witness, rng),
                _ => Some(image.clone()),
            });
        }
        if rng.u8(..12) == 0 {
            set.extend(Image::foreign(self.run.plan.options.stores, rng));
        }
        rng.shuffle(&mut set);
        set
    }

    fn old_copy(&self, store: StoreId, witness: &Image, rng: &mut fastrand::Rng) -> Option<Image> {
        let known = witness.record.peers.get(&store);
        let copies = self.copies.iter().filter(|it| it.record.store == store);
        let exposed: Vec<_> = copies.filter(|it| knows_newer(known, &it.record, it.last)).collect();
        Some(Image { kind: Kind::Old, ..rng.choice(exposed)?.clone() })
    }

    fn check_complete_set(&mut self, all: &[Image]) -> Result<(), String> {
        let salvaged = recover(all.iter().map(Image::source))?;
        let warnings = &salvaged.warnings;
        if salvaged.needs_consent() {
            return Err(format!("recover needs --accept-loss with all directories: {warnings:?}"));
        }

        let other = recover(all.iter().rev().map(Image::source))?;
        if other.warnings != *warnings || self.lists_in(&other)? != self.lists_in(&salvaged)? {
            return Err("recover depends on the order of the directories".to_owned());
        }
        self.check_backup(all, &salvaged)
    }

    fn check_set(&mut self, set: &[Image]) -> Result<(), String> {
        set.iter().for_each(|it| self.count(it.kind.name(), 1));
        let sources: Vec<Source> = set.iter().map(Image::source).collect();
        let count = |kind| set.iter().filter(|it| it.kind == kind).count();
        let own = set.len() - count(Kind::Wiped) - count(Kind::Foreign);

        let mut notes = Vec::new();
        let checked = match collect(&sources, |at, note| notes.push((at, note))) {
            Ok(_) if count(Kind::Foreign) > 0 => Err("recover mixes two clusters".to_owned()),
            Ok(salvaged) => self.check_backup(set, &salvaged),
            Err(Unusable::Foreign { odd, other })
                if set[odd].kind == Kind::Foreign
                    || own == 1 && set[other].kind == Kind::Foreign =>
            {
                Ok(())
            }
            Err(Unusable::Unreadable(..)) if count(Kind::Damaged) == own => Ok(()),
            Err(why) => Err(format!("recover refuses good directories: {why:?}")),
        };

        let names: Vec<_> = set.iter().map(|it| (it.record.store, it.kind)).collect();
        checked.map_err(|what| format!("{what}, from {names:?}: {notes:?}"))
    }

    fn check_backup(&mut self, set: &[Image], salvaged: &Salvaged) -> Result<(), String> {
        let lists = self.lists_in(salvaged)?;
        let is_intact =
            |store| set.iter().any(|it| (it.record.store, it.kind) == (store, Kind::Intact));
        for (key, list) in &lists {
            if self.applied_by_quorum(key, is_intact).is_some_and(|it| !list.starts_with(&it)) {
                return Err(format!(
                    "recover loses what a quorum has: {key:?}, {:?}",
                    salvaged.warnings
                ));
            }
        }

        if salvaged.warnings.is_empty() {
            self.check_transactions(&lists)?;
        }

        // A warning about a range only excuses a loss that the operator has to accept.
        let mut warnings = salvaged.warnings.clone();
        warnings.retain(|it| salvaged.needs_consent() || matches!(it, Warning::Lock(..)));
        self.check_writes(&lists, &warnings)
    }

    /// Returns a key's list on its newest running replica, if most voters of that run and count.
    fn applied_by_quorum(
        &mut self,
        key: &[u8],
        counts: impl Fn(StoreId) -> bool,
    ) -> Option<Vec<usize>> {
        let replicas =
            self.statuses().into_iter().filter(|(_, it)| it.applied > 0 && it.region.contains(key));
        let (store, newest) =
            replicas.max_by_key(|(_, it)| (it.region.epoch.version, it.applied))?;

        let (sim, region) = (&*self.sim(), &newest.region);
        let is_voting = |store| counts(store) && sim.status(store, region.id).is_some();
        has_majority(&region.conf, |id| region.peer(id).is_some_and(|peer| is_voting(peer.store)))
            .then(|| numbers(&sim.peek(store, Cf::Default, key).unwrap_or_default()))
    }

    fn check_transactions(&self, lists: &Lists) -> Result<(), String> {
        for (number, call) in self.calls.iter().enumerate() {
            let saved = call.keys.iter().filter(|key| lists[*key].contains(&number)).count();
            // If the repaired cluster serves half a transaction, then so must its backup.
            if 0 < saved && saved < call.keys.len() && !self.halved.contains(&number) {
                return Err(format!("recover halves a transaction in silence: {number}"));
            }
        }
        Ok(())
    }

    fn check_writes(&mut self, lists: &Lists, warnings: &[Warning]) -> Result<(), String> {
        let mut reported = 0;
        for (key, list) in lists {
            let calls = self.calls.iter().enumerate();
            for (number, call) in calls.filter(|(_, it)| it.is_write && it.keys.contains(key)) {
                let is_saved = list.contains(&number);
                if !is_saved && call.succeeded_at().is_some() && !call.is_excused {
                    if !warnings.iter().any(|warning| warns_of_loss(warning, key)) {
                        let what = format!("{number} in {key:?}, despite {warnings:?}");
                        return Err(format!("recover loses a write in silence: {what}"));
                    }
                    reported += 1;
                }

                // One region's log decides about all keys of a transaction.
                let is_warned =
                    |warning| call.keys.iter().any(|key| warns_of_refused(warning, key));
                if is_saved && call.is_ruled_out() && !warnings.iter().any(is_warned) {
                    let what = format!("{number} in {key:?}, despite {warnings:?}");
                    return Err(format!("recover saves a refused write in silence: {what}"));
                }
            }
        }

        if reported > 0 {
            self.count("offline: loss reported", 1);
        }
        Ok(())
    }
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Kind::Intact => "offline: intact directory",
            Kind::Damaged => "offline: damaged directory",
            Kind::Old => "offline: old copy",
            Kind::Wiped => "offline: wiped directory",
            Kind::Foreign => "offline: foreign directory",
        }
    }
}

impl Image {
    fn new(kind: Kind, disk: SimDisk, last: Lsn) -> Option<Image> {
        disk.crash(Crash::Power);
        Some(Image { kind, record: StoreFile::read(&*disk.mount()).ok()??, disk, last })
    }

    fn of(sim: &SimCluster, store: StoreId) -> Option<Image> {
        let host = sim.world().host(store);
        let last = host.process.as_ref().map_or(Lsn(u64::MAX), |it| it.wal.appended());
        Image::new(Kind::Intact, host.disk.fork(), last)
    }

    fn source(&self) -> Source {
        Source { disk: self.disk.mount(), record: self.record.clone() }
    }

    /// Returns a directory of a cluster with the same id and the same founders.
    fn foreign(stores: u64, rng: &mut fastrand::Rng) -> Option<Image> {
        let mut other = Cluster::sim(stores, rng.u64(..));
        other.must_put("a", "foreign");
        let image = Image::of(other.sim_mut()?, StoreId(rng.u64(1..=stores)))?;
        Some(Image { kind: Kind::Foreign, ..image })
    }

    /// Starts a founder on an empty disk. Any other store would join under a new id.
    fn wiped(&self, rng: &mut fastrand::Rng) -> Option<Image> {
        let (disk, record) = (SimDisk::new(rng.u64(..)), &self.record);
        let founders = Some(record.founders()).filter(|it| it.contains(&record.store))?;
        Claim::new(disk.mount(), record.store, record.standing.cluster, &founders).ok()?;
        Image::new(Kind::Wiped, disk, Lsn(0))
    }

    /// Flips a bit, loses a write, or deletes the log.
    fn damaged(&self, rng: &mut fastrand::Rng) -> Image {
        let disk = self.disk.fork();
        if let Some(rot) = [Rot::Flip, Rot::Flip, Rot::Stale].get(rng.usize(..4)) {
            damage(&disk, *rot, rng);
        } else {
            let files = disk.mount();
            for name in files.list().iter().flatten().filter(|name| segment_id(name).is_some()) {
                files.remove(name).expect("the copy has no faults");
            }
        }
        Image { kind: Kind::Damaged, disk, ..self.clone() }
    }
}

fn recover(sources: impl Iterator<Item = Source>) -> Result<Salvaged, String> {
    let salvaged = collect(&Vec::from_iter(sources), |_, _| {});
    salvaged.map_err(|why| format!("recover refuses good directories: {why:?}"))
}

/// Writes the backup, and reads it as `raftkv restore` does.
fn restored(salvaged: &Salvaged) -> Result<RegionSnapshot, String> {
    let (mut bytes, disk) = (Vec::new(), SimDisk::new(0).mount());
    let written = salvaged.write(|part| std::io::Write::write_all(&mut bytes, part));
    let saved = written.and_then(|()| disk::replace(&*disk, "backup", &bytes));
    let file = saved.and_then(|()| disk.open("backup")).map_err(|why| why.to_string())?;
    load_backup(file, "backup".to_owned()).map_err(|why| why.to_string())
}

fn warns_of_loss(warning: &Warning, key: &[u8]) -> bool {
    match warning {
        Warning::Keys(range, loss) => *loss != Risk::Uncommitted && contains(range, key),
        Warning::Lock(_, keys) => keys.iter().any(|it| it == key),
        Warning::Share { .. } => false,
    }
}

fn warns_of_refused(warning: &Warning, key: &[u8]) -> bool {
    matches!(warning, Warning::Keys(range, Risk::Uncommitted) if contains(range, key))
}

fn contains(KeyRange { start, end }: &KeyRange, key: &[u8]) -> bool {
    **start <= *key && (end.is_empty() || *key < **end)
}
