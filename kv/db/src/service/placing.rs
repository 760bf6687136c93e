//! Runs the [`planner`] on the leader of the first region, and checks that changes fit.

use std::collections::BTreeMap;
use std::time::Duration;

use raftstore::{Region, RegionId, StoreId};

use super::KvService;
use crate::command::answer::Error;
use crate::command::step::Step;
use crate::directory::{Change, Directory, HEALTH_VERSION, Row};
use crate::machine::callback::KvCallback;
use crate::service::context::census::Census;
use crate::service::coordinator::planner::{self, Order};
use crate::service::coordinator::stores::{NoRoom, Stores, Survey};
use crate::service::router::admin::Goal;

/// After a plan without orders, the planner skips one pass for each this many regions.
const REGIONS_PER_PAUSE: usize = 500;

#[derive(Debug, Default)]
pub(super) struct Placing {
    /// The passes left until the planner runs again.
    pause: usize,
    /// See [`planner::Resting`]. Each has the time at which it ends.
    resting: BTreeMap<RegionId, (Duration, Option<StoreId>)>,
    /// The stores at some recent time, with what has been admitted since.
    admitted: Option<(Duration, Stores)>,
}

impl KvService {
    /// Looks at copies, since requests need the originals and planning takes much longer than copying.
    pub(super) fn survey<R>(&self, first: &Region, look: impl FnOnce(&Survey<'_>) -> R) -> R {
        let directory = self.context.shared.directory.read().clone();
        let census = self.context.census().lock().clone();
        look(&self.survey_of(first, &directory, &census))
    }

    fn survey_of<'a>(
        &self,
        first: &'a Region,
        directory: &'a Directory,
        census: &'a Census,
    ) -> Survey<'a> {
        Survey { directory, first, census, now: self.context.now(), dead_after: self.dead_after }
    }

    pub(super) fn plan(&self, first: &Region) {
        let now = self.context.now();
        let mut placing = self.placing.lock();
        if let Some(pause) = placing.pause.checked_sub(1) {
            placing.pause = pause;
            return;
        }

        placing.resting.retain(|_, (until, _)| now < *until);
        let resting = placing.resting.iter().map(|(id, (_, leader))| (*id, *leader)).collect();
        let (orders, regions) =
            self.survey(first, |it| (planner::plan(it, &resting), it.directory.rows().len()));
        if orders.is_empty() {
            placing.pause = regions / REGIONS_PER_PAUSE;
        }

        let until = now + self.context.timeout;
        for order in &orders {
            match *order {
                Order::Place { .. } | Order::MoveVote { .. } | Order::RegionBytes(_) => {}
                Order::Transfer { region, to } => {
                    _ = placing.resting.insert(region, (until, Some(to)));
                }
                Order::Merge(left, right) => {
                    placing.resting.extend([left, right].map(|id| (id, (until, None))));
                }
            }
        }
        drop(placing);

        orders.into_iter().for_each(|order| self.carry_out_order(order));
    }

    /// If an order fails, the planner gives it again.
    fn carry_out_order(&self, order: Order) {
        let ignored = || KvCallback::new(drop);
        match order {
            Order::Place { region, plan, stores } => {
                log::info!("region {region}: moving to the stores {stores:?}");
                let change = Change::Place { region, plan, stores, is_by_hand: false };
                self.send(RegionId::FIRST, &Step::Directory(change), ignored());
            }
            Order::MoveVote { from, to } => {
                log::info!(
                    "region {}: moving the vote of store {from} to store {to}",
                    RegionId::FIRST
                );
                self.host().move_vote(RegionId::FIRST, from, to);
            }
            Order::Transfer { region, to } => self.router.transfer(region, to, ignored()),
            Order::RegionBytes(bytes) => {
                self.send(
                    RegionId::FIRST,
                    &Step::Directory(Change::FitRegionBytes(bytes)),
                    ignored(),
                );
            }
            Order::Merge(_, region) => {
                self.router.pursue(Goal::Merge { region, is_by_hand: false }, ignored());
            }
        }
    }

    /// Tells the directory this store's zone, unless it has it already.
    pub(super) fn announce_zone(&self, first: &Region) {
        let Some(zone) = self.zone.lock().clone().filter(|_| first.version >= HEALTH_VERSION)
        else {
            return;
        };
        let store = self.context.store();
        if self.context.shared.directory.read().zones.of(store) != zone.as_ref() {
            let change = Change::SetZone { store, zone };
            self.send(first.id, &Step::Directory(change), KvCallback::new(drop));
        }
    }

    /// Reserves the memory for a step of the first region, if it is a split. All splits pass through
    /// the leader of that region, so two of them can't count on the same memory.
    pub(super) fn admit_step(&self, body: &[u8]) -> Result<(), Error> {
        match Step::decode(body) {
            Ok(Some(Step::Directory(Change::Reserve { parent, .. }))) => {
                self.admit(parent, Stores::admit_split)
            }
            _ => Ok(()),
        }
    }

    /// Returns whether a split seems to fit, without reserving anything.
    pub(super) fn has_room_to_split(&self, region: RegionId) -> bool {
        self.admit(region, |stores, survey, row| stores.clone().admit_split(survey, row)).is_ok()
    }

    /// Reserves the memory for a change of a region. If there's no such region, the change will fail
    /// by itself.
    pub(super) fn admit(
        &self,
        region: RegionId,
        admit: impl FnOnce(&mut Stores, &Survey<'_>, &Row) -> Result<(), NoRoom>,
    ) -> Result<(), Error> {
        let first = self.context.status(RegionId::FIRST)?.region;
        let admitted = &mut self.placing.lock().admitted;
        // A new picture takes a look at every region.
        admitted.take_if(|(at, _)| *at + self.context.timeout / 8 <= self.context.now());
        let (_, stores) =
            admitted.get_or_insert_with(|| self.survey(&first, |it| (it.now, Stores::of(it))));

        let directory = self.context.shared.directory.read();
        let census = self.context.census().lock();
        let Some(row) = directory.row(region) else { return Ok(()) };
        admit(stores, &self.survey_of(&first, &directory, &census), row)
            .map_err(|lack| Error::Rejected(lack.to_string()))
    }
}
