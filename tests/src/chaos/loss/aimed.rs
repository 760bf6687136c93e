//! Aims losses at tails that hardly any random loss leaves.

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

/// The first seed in which only a learner keeps a split. No campaign counts this far.
pub const AIMED_SEEDS: u64 = REPAIR_SEEDS << 8;

/// The region that the first split gives all keys.
const REGION: RegionId = RegionId(2);

impl LossRun<'_> {
    /// Cuts a leader off with writes in its log, until its followers have gone on without it.
    /// Returns those, to be destroyed, or `None` if no region has a leader with two followers.
    pub(super) fn aim_missed_election(&mut self) -> Result<Option<Vec<StoreId>>, String> {
        let mut leaders = self.statuses();
        leaders.retain(|(_, it)| it.role == RoleKind::Leader && it.region.peers.len() > 2);
        let Some((leader, region, key)) = leaders.into_iter().find_map(|(store, it)| {
            let key = self.keys.iter().find(|key| it.region.contains(key))?.clone();
            Some((store, it.region, key))
        }) else {
            return Ok(None);
        };
        let mut followers = Vec::from_iter(region.peers.iter().map(|it| it.store));
        followers.retain(|it| *it != leader);

        // The leader still hears their writes. They learn from its successor that those are void.
        for follower in followers.iter().copied() {
            self.sim().world_mut().cut(leader, follower);
            self.send(follower, vec![key.clone()], true);
        }
        self.work(ms(30))?;
        followers.iter().for_each(|it| self.sim().world_mut().cut(*it, leader));
        self.work(ms(400))?;
        Ok(Some(followers))
    }

    /// Leaves the entry of a split with a learner alone. Two of the region's four voters are to be destroyed.
    /// Every majority then includes a survivor, so the repair commits the learner's tail.
    ///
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
