//! Aims a loss so that only a learner keeps the entry of a split, which hardly any random loss does.
//!
//! Two of the region's four voters are destroyed. Every majority then includes a survivor, so the
//! repair commits the learner's tail.

use std::sync::Arc;

use bytes::Bytes;
use kv_db::KvCallback;
use kv_db::service::KvService;
use raft::{Body, RoleKind};
use raftstore::{RegionId, StoreId};

use super::{LossRun, REPAIR_SEEDS};
use crate::cluster::ClusterBackend as _;
use crate::filter::{Drop, MessageKind, Which};
use crate::time::{Time, ms};

/// The first seed with such a loss. No campaign counts this far.
pub const AIMED_SEEDS: u64 = REPAIR_SEEDS << 8;

/// The region that the first split gives all keys.
const REGION: RegionId = RegionId(2);

impl LossRun<'_> {
    /// Needs six stores and no split so far. Returns the stores to destroy.
    pub(super) fn aim_loss(&mut self) -> Result<Vec<StoreId>, String> {
        // The first region must not lag, or any refusal would be excused. So its leader takes no part.
        let mut stores = self.survivors();
        stores.sort_by_key(|it| self.run.cluster.status(*it).map(|it| it.role == RoleKind::Leader));
        let leader = stores[0];
        let ignored = || KvCallback::new(drop);

        self.call(leader, ms(1000), &|it| it.split(Bytes::from("z"), ignored()))?;
        self.call(leader, ms(1000), &|it| it.place(REGION, stores[..4].to_vec(), ignored()))?;
        self.call(leader, ms(300), &|it| it.transfer(REGION, leader, ignored()))?;

        // The fifth store remains an empty learner until the split is in the leader's log.
        let entries_to = |store| Which::kind(MessageKind::Append).to(store);
        self.drop_only([entries_to(stores[4])]);
        self.call(leader, ms(300), &|it| it.place(REGION, stores[..5].to_vec(), ignored()))?;
        self.drop_only([2, 3, 4].map(|at| entries_to(stores[at])));
        self.call(leader, ms(300), &|it| it.split(Bytes::from("m"), ignored()))?;

        // The learner now catches up. With its promotion, the survivors would be a majority.
        let split = self.sim().status(leader, REGION).ok_or("the region's move has failed")?.last;
        let promotion = entries_to(stores[4]).when(move |it| match &it.message.body {
            Body::AppendEntries { entries, .. } => entries.iter().any(|it| it.id.index > split),
            _ => false,
        });
        self.drop_only([entries_to(stores[2]), entries_to(stores[3]), promotion]);
        self.pass(ms(300))?;
        Ok(stores[..2].to_vec())
    }

    /// Drops these messages of the region from now on, and no others.
    fn drop_only<const N: usize>(&mut self, all: [Which; N]) {
        let world = self.sim().world_mut();
        world.clear_filters();
        all.into_iter().for_each(|it| world.add_filter(Arc::new(Drop(it.region(REGION)))));
    }

    fn call(
        &mut self,
        store: StoreId,
        time: Time,
        call: &dyn Fn(&KvService),
    ) -> Result<(), String> {
        self.sim().with_service(store, &mut |service| call(service));
        self.pass(time)
    }
}
