//! What the leader of a region does so that the region and the directory agree, and so that no
//! transaction is left half done. It's a step function without a log of its own: any leader can
//! continue at any point.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft::Index;
use raftstore::{Region, RegionId};

use crate::command::step::Step;
use crate::directory::{BOUND_BYTES_MAX, Change, Directory, Row, Standing};
use crate::engine::RegionData;
use crate::engine::rows::ledger::{self, Facts};

/// A region as its leader has applied it.
pub(crate) struct Applied {
    pub(crate) region: Arc<Region>,
    pub(crate) data: RegionData,
}

/// Only one chore of each kind runs at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Directory,
    Own,
    Lock(Index),
    Record(Index),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Chore {
    /// Send this step to the first region.
    Directory(Change),
    /// Send this step to the region itself.
    Own(Bytes),
    /// Ask the home for the verdict on this lock, and carry it out.
    Resolve(Index),
    /// Carry out the verdicts of this record, and forget it.
    Complete(Index),
}

impl Chore {
    pub(crate) fn kind(&self) -> Kind {
        match self {
            Chore::Directory(_) => Kind::Directory,
            Chore::Own(_) => Kind::Own,
            Chore::Resolve(index) => Kind::Lock(*index),
            Chore::Complete(index) => Kind::Record(*index),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Chores {
    running: BTreeSet<Kind>,
    /// When each lock and record was first seen.
    since: BTreeMap<Kind, Duration>,
    /// What the directory lacked at the last step. The report in flight may be older, since it can
    /// wait for as long as the first region is down.
    pub(super) report: Option<Change>,
}

impl Chores {
    pub(crate) fn is_idle(&self) -> bool {
        self.running.is_empty() && self.since.is_empty()
    }

    /// Returns the chores to begin. Each must end with [`Chores::done`]. Coordinators get the first
    /// `patience` to release a lock on keys, and the second for a whole region.
    pub(crate) fn step(
        &mut self,
        applied: &Applied,
        directory: &Directory,
        now: Duration,
        patience: (Duration, Duration),
    ) -> Vec<Chore> {
        let facts = Facts::of(&applied.data).unwrap_or_default();
        let mut chores =
            self.overdue(applied, now, if facts.is_locked { patience.1 } else { patience.0 });

        match directory.row(applied.region.id) {
            _ if applied.region.id == RegionId::FIRST => {
                chores.extend(first_split(applied, directory).map(Chore::Directory));
            }
            Some(row) if facts.is_retired => {
                let is_merged = row.standing == Standing::Merged;
                chores.extend(is_merged.then_some(Chore::Directory(Change::Remove(row.region.id))));
            }
            Some(row) if row.standing == Standing::Live => {
                chores.extend(for_directory(applied, facts, row, directory).map(Chore::Directory));
                chores
                    .extend(from_directory(&applied.region, facts, row, directory).map(Chore::Own));
            }
            // Behind a cut link, this store's directory can stay older than the split that made the
            // region. The others must still hear of its changes.
            Some(row) if row.standing != Standing::Merged => {
                let has_changed = row.is_older_than(applied.region.epoch, facts.plan);
                chores.extend(has_changed.then(|| Chore::Directory(report(applied, facts))));
            }
            None if directory.has_begun() && !directory.knows(applied.region.id) => {
                chores.push(Chore::Directory(report(applied, facts)));
            }
            _ => {}
        }

        self.report = chores.iter().find_map(|chore| match chore {
            Chore::Directory(report @ Change::Report { .. }) => Some(report.clone()),
            _ => None,
        });
        chores.retain(|chore| self.running.insert(chore.kind()));
        chores
    }

    pub(crate) fn done(&mut self, kind: Kind) {
        self.running.remove(&kind);
    }

    fn overdue(&mut self, applied: &Applied, now: Duration, patience: Duration) -> Vec<Chore> {
        let locks = ledger::locks(&applied.data).into_iter().map(Chore::Resolve);
        let records = ledger::records(&applied.data).into_iter().map(Chore::Complete);

        let before = std::mem::take(&mut self.since);
        let is_overdue = |chore: &Chore| {
            let since = before.get(&chore.kind()).copied().unwrap_or(now);
            self.since.insert(chore.kind(), since);
            since + patience <= now
        };
        locks.chain(records).filter(is_overdue).collect()
    }
}

fn is_too_large(data: &RegionData, directory: &Directory) -> bool {
    (1..data.client_bytes()).contains(&directory.header.region_bytes)
}

fn first_split(first: &Applied, directory: &Directory) -> Option<Change> {
    let is_due = first.region.end_key.is_empty() && is_too_large(&first.data, directory);
    is_due.then_some(if directory.has_begun() { Change::SplitFirst } else { Change::Begin })
}

pub(super) fn report(applied: &Applied, facts: Facts) -> Change {
    let region = Box::new(Region::clone(&applied.region));
    Change::Report { region, plan: facts.plan, last_child: RegionId(facts.last_child) }
}

/// Returns what the directory should hear from a region.
fn for_directory(
    applied: &Applied,
    facts: Facts,
    row: &Row,
    directory: &Directory,
) -> Option<Change> {
    let Applied { region, data } = applied;
    if row.is_older_than(region.epoch, facts.plan) {
        return Some(report(applied, facts));
    }

    let is_due = is_too_large(data, directory) && directory.reservation_of(region.id).is_none();
    let middle = is_due.then(|| data.middle_key()).flatten()?;
    let at = middle[..middle.len().min(BOUND_BYTES_MAX)].to_vec();
    // A key that was cut short may no longer divide anything.
    let divides = at == middle || data.has_keys_before(&at);
    let version = region.epoch.version;
    divides.then_some(Change::Reserve { parent: region.id, version, at, is_by_hand: false })
}

/// Returns the step that the directory asks of a region.
fn from_directory(
    region: &Region,
    facts: Facts,
    row: &Row,
    directory: &Directory,
) -> Option<Bytes> {
    let child = directory.reservation_of(region.id);
    if let Some(child) = child.filter(|child| child.standing == Standing::Reserved(region.epoch)) {
        let (at, child) = (&child.region.start_key[..], child.region.id);
        return Some(Step::Split { at, child, epoch: region.epoch }.encode());
    }
    (row.plan > facts.plan)
        .then(|| Step::SetPeers { plan: row.plan, peers: row.peers.clone() }.encode())
}

#[cfg(test)]
mod tests;
