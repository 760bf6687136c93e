//! Decides which regions a tick looks at, in a cluster with a directory.
//!
//! Each tick takes the urgent ones. About twice per second, a *pass* adds those with new entries,
//! expired keys or unfinished work, and a slice of all others. Idle regions thus cost next to
//! nothing, and a change without an entry is noticed when its slice comes up.

use std::collections::BTreeSet;
use std::time::Duration;

use raft::Term;
use raftstore::RegionId;
use raftstore::store::RegionStatus;

use super::KvService;
use crate::command::admin::WallOffset;
use crate::machine::clock::{Micros, micros};
use crate::service::coordinator::{Coordinator, Input};

const SLICE_REGIONS: usize = 256;

#[derive(Debug, Default)]
pub(super) struct Passes {
    last: Option<Duration>,
    /// The next slice begins after this region.
    after: Option<RegionId>,
    /// Regions that the next pass has to look at again.
    active: BTreeSet<RegionId>,
    /// The next pass takes all regions, because a store knows nothing about them.
    pub(super) wants_all: bool,
    /// Of the first region, whose leader compares the wall clocks even if it's idle.
    offset: Option<WallOffset>,
}

impl Passes {
    /// Returns the next slice of these regions, which are in ascending order.
    fn slice<'a>(&mut self, all: &'a [RegionId]) -> &'a [RegionId] {
        if std::mem::take(&mut self.wants_all) {
            return all;
        }
        let rest = &all[all.partition_point(|id| Some(*id) <= self.after)..];
        self.after = rest.get(SLICE_REGIONS).map(|_| rest[SLICE_REGIONS - 1]);
        &rest[..rest.len().min(SLICE_REGIONS)]
    }
}

impl KvService {
    /// Ticks the regions that need it. Returns whether any needs the next tick soon.
    pub(super) fn tick_regions(&self) -> bool {
        let (context, now) = (&self.context, self.context.now());
        let Some(first) = self.host().status(RegionId::FIRST) else { return false };
        let is_pass = self.is_pass_due(now);
        let mut regions = std::mem::take(&mut *context.urgent.lock());
        if is_pass {
            regions.extend(self.regions_of_pass(now));
        }

        let led: Vec<RegionStatus> =
            regions.into_iter().filter_map(|id| self.status_if_led(id)).collect();
        let mut busy = Vec::new();
        for RegionStatus { region, term, .. } in &led {
            let is_resting = region.id != RegionId::FIRST
                && region.version >= first.region.version
                && self.is_resting(region.id, *term, micros(now));
            if !is_resting && self.coordinate(region.id, None, Input::Tick) {
                busy.push(region.id);
            }
            self.keep_up(region.id);
            if !is_resting || !is_pass {
                self.work.lock().passes.active.insert(region.id);
            }
        }
        context.urgent.lock().extend(&busy);

        if is_pass {
            self.beat(&first.region, &led);
            if first.leader == Some(self.context.store()) {
                self.plan(&first.region);
            }
        }
        !busy.is_empty()
    }

    pub(super) fn is_pass_due(&self, now: Duration) -> bool {
        let last = &mut self.work.lock().passes.last;
        let is_due = last.is_none_or(|last| last + self.context.timeout / 8 <= now);
        if is_due {
            *last = Some(now);
        }
        is_due
    }

    fn regions_of_pass(&self, now: Duration) -> BTreeSet<RegionId> {
        let changed = self.context.clocks.take_changed(micros(now));
        let all = self.host().regions();

        let offset = self.sight(RegionId::FIRST).map(|sight| sight.offset);
        let has_stepped = std::mem::replace(&mut self.work.lock().passes.offset, offset) != offset;
        if has_stepped {
            self.coordinators.lock().values_mut().for_each(Coordinator::poll_again);
        }

        let mut work = self.work.lock();
        work.passes.wants_all |= has_stepped;
        let mut regions = std::mem::take(&mut work.passes.active);
        regions.extend(changed.into_iter().chain([RegionId::FIRST]));
        regions.extend(work.upkeep.keys());
        regions.extend(work.passes.slice(&all));
        regions
    }

    /// Returns the status of a region that this store leads. Otherwise, forgets that it ever did.
    fn status_if_led(&self, id: RegionId) -> Option<RegionStatus> {
        let status = self.host().status(id).filter(|it| it.leader == Some(self.context.store()));
        if status.is_none() {
            self.coordinators.lock().remove(&id);
            self.work.lock().upkeep.remove(&id);
        }
        status
    }

    fn is_resting(&self, region: RegionId, term: Term, now: Micros) -> bool {
        let coordinators = self.coordinators.lock();
        coordinators.get(&region).filter(|it| it.term() == term).is_some_and(|coordinator| {
            self.context.clocks.with(region, |clock| coordinator.is_resting(clock, now))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slices_take_every_region_in_turn() {
        for count in [0, 1, SLICE_REGIONS, SLICE_REGIONS + 1, 3 * SLICE_REGIONS] {
            let all: Vec<RegionId> = (1..=count as u64).map(RegionId).collect();
            let mut passes = Passes::default();
            for _ in 0..2 {
                let slices = (0..count.div_ceil(SLICE_REGIONS)).map(|_| passes.slice(&all));
                assert_eq!(slices.collect::<Vec<_>>().concat(), all);
            }
        }
    }
}
