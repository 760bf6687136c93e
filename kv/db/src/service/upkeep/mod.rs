//! The periodic work of a store for the regions that it leads.
//!
//! | decides | carries it out | work |
//! |---|---|---|
//! | [`timekeeper`] | [`clocks`] | the time of the log, expiry, the version |
//! | [`chores`] | [`regions`] | splits, reports to the directory, abandoned transactions |
//!
//! [`passes`] chooses the regions that a tick looks at.

pub(crate) mod chores;
mod clocks;
mod passes;
mod regions;
pub(crate) mod timekeeper;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use raft::Term;
use raftstore::RegionId;
use raftstore::store::RegionStatus;

use self::chores::Chores;
use self::passes::Passes;
use self::timekeeper::Timekeeper;
use super::context::Context;
use super::leader::Leader;
use super::router::Router;
use crate::directory::Change;

/// Returns whether the stores have room for a split of a region.
type MaySplit<'a> = &'a dyn Fn(RegionId) -> bool;

pub(crate) struct Upkeep {
    context: Arc<Context>,
    leader: Arc<Leader>,
    router: Arc<Router>,
    /// Never locked while proposing or sending, since that may call back.
    timekeepers: Mutex<BTreeMap<RegionId, Timekeeper>>,
    /// The same goes for this.
    work: Mutex<Work>,
    is_clock_wrong: AtomicBool,
    this: Weak<Upkeep>,
}

#[derive(Debug, Default)]
struct Work {
    chores: BTreeMap<RegionId, Chores>,
    passes: Passes,
    /// For the next [`Pass`].
    resigned: Vec<(RegionId, Term)>,
}

#[derive(Default)]
pub(crate) struct Ticked {
    /// Some region needs the next tick soon.
    pub(crate) is_busy: bool,
    pub(crate) pass: Option<Pass>,
}

/// What a pass has found, for the store's next beat.
pub(crate) struct Pass {
    pub(crate) first: RegionStatus,
    /// Those of the pass's regions that this store leads.
    pub(crate) led: Vec<RegionStatus>,
    pub(crate) resigned: Vec<(RegionId, Term)>,
    pub(crate) reports: Vec<Change>,
}

impl Upkeep {
    pub(crate) fn new(router: Arc<Router>) -> Arc<Upkeep> {
        Arc::new_cyclic(|this| Upkeep {
            context: Arc::clone(&router.context),
            leader: Arc::clone(&router.leader),
            router,
            timekeepers: Mutex::default(),
            work: Mutex::default(),
            is_clock_wrong: AtomicBool::new(false),
            this: this.clone(),
        })
    }

    pub(crate) fn tick(&self, may_split: MaySplit<'_>) -> Ticked {
        match self.context.shared.has_directory() {
            true => self.tick_regions(may_split),
            false => self.tick_unsplit(may_split),
        }
    }

    /// Adds a region to the next pass.
    pub(crate) fn look_again(&self, region: RegionId) {
        self.work.lock().passes.active.insert(region);
    }

    /// Lets the next pass take all regions, and read the clocks of their voters.
    pub(crate) fn look_at_all(&self) {
        self.work.lock().passes.has_news = true;
    }
}
