//! Asks for the changes that an operator makes to regions. None of them is a fault.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use kv_db::{Answer, KvCallback};
use parking_lot::Mutex;
use raftstore::{RegionId, StoreId};

use super::TroubleRun;
use crate::time::Time;

#[derive(Debug, Default)]
pub(super) struct Changes {
    /// When the last one was asked for.
    pub(super) last: Time,
    /// The start keys of regions that were to be merged.
    merged: BTreeSet<Bytes>,
    /// Keys at which a split was asked for, and no merge ever is.
    kept: BTreeSet<Bytes>,
    /// Those of `kept` whose split has succeeded.
    pub(super) boundaries: Arc<Mutex<BTreeSet<Bytes>>>,
    /// A store has confirmed the leader zone.
    pub(super) has_leader_zone: Arc<Mutex<bool>>,
    /// The first region's leader was chosen by hand. The planner then leaves that region alone, even if
    /// the chosen store leaves or fails.
    pub(super) is_first_pinned: bool,
}

impl TroubleRun<'_> {
    /// Asks for a random change, unless it was cut from the run.
    pub(super) fn change_regions(&mut self) -> Result<(), String> {
        let next = self.rng.fork();
        if self.run.chaos.keeps_next() {
            self.changes.last = self.truth.now;
            if let Some(name) = self.ask_for_change()? {
                self.run.chaos.count(name, self.truth.now);
            }
        }
        self.rng = next;
        Ok(())
    }

    fn ask_for_change(&mut self) -> Result<Option<&'static str>, String> {
        let regions = self.truth.regions.iter().filter(|region| region.id != RegionId::FIRST);
        let region = self.rng.choice(regions.cloned().collect::<Vec<_>>());
        let stores: Vec<StoreId> = self.truth.healthy_stores().collect();
        let ignored = || KvCallback::new(drop);

        Ok(Some(match (self.rng.u8(..16), region) {
            (0, _) if self.rng.bool() => {
                self.ask("choose the size of regions", |it| it.set_auto_region_bytes(ignored()))?;
                "size of regions set"
            }
            (0 | 1, _) => {
                let bytes = [0, 4000, 4000, 1 << 20][self.rng.usize(..4)];
                let what = format!("split at {bytes} bytes");
                self.ask(&what, |it| it.set_region_bytes(bytes, ignored()))?;
                "size of regions set"
            }
            (2 | 3, Some(region)) if !self.changes.kept.contains(&region.start_key[..]) => {
                self.changes.merged.insert(region.start_key.clone().into());
                self.ask(&format!("merge {:?}", region.id), |it| it.merge(region.id, ignored()))?;
                "merge asked"
            }
            (4, Some(region)) if !region.start_key.starts_with(b"\0") => {
                self.split(region.start_key.clone().into())?
            }
            (5 | 6, Some(region)) if self.plan.moves_by_hand => {
                let to = self.rng.choose_multiple(stores, self.plan.replicas as usize);
                if to.len() < self.plan.replicas as usize {
                    return Ok(None);
                }
                let what = format!("move {:?} to {to:?}", region.id);
                self.ask(&what, |it| it.place(region.id, to.clone(), ignored()))?;
                "move asked"
            }
            (7, Some(region)) if self.plan.moves_by_hand => {
                let Some(to) = self.rng.choice(stores) else { return Ok(None) };
                let what = format!("let {to:?} lead {:?}", region.id);
                self.ask(&what, |it| it.transfer(region.id, to, ignored()))?;
                "transfer asked"
            }
            (5..=7, _) if self.plan.leader_zone.is_some() => self.set_leader_zone()?,
            _ => {
                let key = self.plan.split_keys[self.rng.usize(..self.plan.split_keys.len())];
                self.split(key.into())?
            }
        }))
    }

    fn split(&mut self, key: Bytes) -> Result<&'static str, String> {
        if !self.changes.merged.contains(&key) && self.rng.bool() {
            self.changes.kept.insert(key.clone());
        }

        let kept = self.changes.kept.get(&key).cloned();
        let boundaries = Arc::clone(&self.changes.boundaries);
        self.ask(&format!("split at {key:?}"), |service| {
            let (kept, boundaries) = (kept.clone(), Arc::clone(&boundaries));
            let confirm = move |answer: Answer| boundaries.lock().extend(answer.ok().and(kept));
            service.split(key.clone(), KvCallback::new(confirm));
        })?;
        Ok("split asked")
    }

    fn set_leader_zone(&mut self) -> Result<&'static str, String> {
        let zone = self.plan.leader_zone.clone();
        let is_set = Arc::clone(&self.changes.has_leader_zone);
        self.ask(&format!("keep leaders in {zone:?}"), |service| {
            let is_set = Arc::clone(&is_set);
            let confirm = move |answer: Answer| *is_set.lock() |= answer.is_ok();
            service.set_leader_zone(zone.clone(), KvCallback::new(confirm));
        })?;
        Ok("leader zone set")
    }
}
