//! Runs the [`planner`] on the leader of the first region, and carries out its orders.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use raftstore::{Region, RegionId, StoreId};

use super::Placement;
use super::planner::{self, Order};
use crate::command::step::Step;
use crate::directory::Change;
use crate::machine::callback::KvCallback;
use crate::service::router::admin::Goal;
use crate::service::task;

/// After a plan without orders, the planner skips one pass for each this many regions.
const REGIONS_PER_PAUSE: usize = 500;

#[derive(Debug, Default)]
pub(super) struct Placing {
    /// The passes left until the planner runs again.
    pause: usize,
    /// See [`planner::Resting`]. Each has the time at which it ends.
    resting: BTreeMap<RegionId, (Duration, Option<StoreId>)>,
}

impl Placement {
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
            self.overview(first, |it| (planner::plan(it, &resting), it.directory.rows().len()));
        if orders.is_empty() {
            placing.pause = regions / REGIONS_PER_PAUSE;
        }

        let until = now + self.context.timing.timeout;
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
        match order {
            Order::Place { region, plan, stores } => {
                log::info!("region {region}: moving to the stores {stores:?}");
                let change = Change::Place { region, plan, stores, is_by_hand: false };
                self.context.send_step(RegionId::FIRST, &Step::Directory(change));
            }
            Order::MoveVote { from, to } => {
                log::info!(
                    "region {}: moving the vote of store {from} to store {to}",
                    RegionId::FIRST
                );
                self.context.host.move_vote(RegionId::FIRST, from, to);
            }
            Order::Transfer { region, to } => {
                self.router.transfer(region, to, KvCallback::new(drop));
            }
            Order::RegionBytes(bytes) => {
                let change = Change::FitRegionBytes(bytes);
                self.context.send_step(RegionId::FIRST, &Step::Directory(change));
            }
            Order::Merge(_, region) => {
                if self.admit_merge(region).is_ok() {
                    let merge = Goal::Merge { region, is_by_hand: false };
                    task::start(Arc::clone(&self.router).pursue(merge));
                }
            }
        }
    }
}
