//! Writes and reads keys, and looks at the data of single stores.

use bytes::Bytes;
use kv_db::{Cf, Op, OpResult};
use raft::RoleKind;
use raftstore::StoreId;
use raftstore::store::RegionStatus;

use super::{Cluster, ClusterBackend};

impl Cluster {
    pub(super) fn one(&mut self, op: Op) -> OpResult {
        let region = self.region_for(&op);
        let mut results = self.in_region(region, |cluster| cluster.request(op)).results;
        assert_eq!(results.len(), 1, "one operation, one result");
        results.remove(0)
    }

    #[doc(alias = "MustPut")]
    pub fn must_put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.must_put_cf(Cf::Default, key, value);
    }

    pub fn must_put_cf(&mut self, cf: Cf, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        let (key, value) = (key.into(), value.into());
        let condition = kv_db::Condition::None;
        let result = self.one(Op::Put { cf, key, value, condition, return_old: false });
        assert!(matches!(result, OpResult::Put { written: true, .. }), "put gives {result:?}");
    }

    pub fn must_delete(&mut self, key: impl Into<Bytes>) {
        self.must_delete_cf(Cf::Default, key);
    }

    pub fn must_delete_cf(&mut self, cf: Cf, key: impl Into<Bytes>) {
        let result = self.one(Op::Delete { cf, key: key.into(), return_old: false });
        assert!(matches!(result, OpResult::Deleted { .. }), "delete gives {result:?}");
    }

    pub fn get(&mut self, key: impl Into<Bytes>) -> Option<Bytes> {
        self.get_cf(Cf::Default, key)
    }

    /// The key must have this value.
    pub fn must_get(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        let key = key.into();
        assert_eq!(self.get(key.clone()), Some(value.into()), "the value of {key:?}");
    }

    /// The key must not exist, according to a linearizable read.
    pub fn must_get_none(&mut self, key: impl Into<Bytes>) {
        let key = key.into();
        assert_eq!(self.get(key.clone()), None, "the value of {key:?}");
    }

    /// Returns all pairs in a range. An empty `end` means no limit.
    pub fn scan(&mut self, start: impl Into<Bytes>, end: impl Into<Bytes>) -> Vec<(Bytes, Bytes)> {
        match self.one(Op::scan(start, end, u32::MAX)) {
            OpResult::Pairs { pairs, more: false } => pairs,
            other => panic!("scan gives {other:?}"),
        }
    }
}

impl Cluster {
    /// Waits until a store has applied this value.
    pub fn must_get_on(&mut self, store: StoreId, key: &str, value: &str) {
        self.wait_for(&format!("{key} = {value} on {store:?}"), |cluster| {
            let found = cluster.back.peek(store, Cf::Default, key.as_bytes());
            (found.as_deref() == Some(value.as_bytes())).then_some(())
        });
    }

    /// The key must not exist on this store. After a delete, call [`Cluster::barrier_on`] first,
    /// since the store may not have applied it yet.
    pub fn must_get_none_on(&mut self, store: StoreId, key: &str) {
        let found = self.back.peek(store, Cf::Default, key.as_bytes());
        assert_eq!(found, None, "the value of {key} on {store:?}");
    }

    /// Waits until a store has applied everything that is committed now.
    pub fn barrier_on(&mut self, store: StoreId) {
        let leader = self.wait_leader();
        let commit = self.status(leader).map_or(0, |status| status.commit);
        self.wait_for(&format!("{store:?} to apply {commit}"), |cluster| {
            cluster.status(store).filter(|status| status.applied >= commit).map(drop)
        });
    }

    /// Returns the status of the region, or `None` if the store is down.
    pub fn status(&self, store: StoreId) -> Option<RegionStatus> {
        self.back.status(store, self.region)
    }

    /// Waits until no log exceeds twice this limit.
    pub fn logs_are_bounded(&mut self, limit: u64) {
        self.wait_for("all logs to be compacted", |cluster| {
            let statuses = cluster.stores().into_iter().filter_map(|id| cluster.status(id));
            let mut lengths = statuses.map(|status| status.applied - status.compacted);
            lengths.all(|length| length <= 2 * limit).then_some(())
        });
    }

    /// Waits until all stores have applied the same entries, and compares their data.
    pub fn must_agree(&mut self) {
        let states = self.wait_for("all stores to be level", |cluster| {
            let stores = cluster.stores();
            let statuses: Vec<_> = stores.iter().filter_map(|&id| cluster.status(id)).collect();
            let first = statuses.first()?;
            let is_level = |s: &RegionStatus| s.last == first.last && s.applied == first.last;
            let one_leads = statuses.iter().filter(|s| s.role == RoleKind::Leader).count() == 1;
            if !one_leads || !statuses.iter().all(is_level) {
                return None;
            }
            // Each status is as of the last tick, so some stores may have applied more since.
            let running = stores.into_iter().filter(|&id| cluster.back.is_running(id));
            let states = running.map(|id| Some((id, cluster.back.state(id, cluster.region)?)));
            let states: Vec<_> = states.collect::<Option<_>>()?;
            states.windows(2).all(|two| two[0].1.0 == two[1].1.0).then_some(states)
        });
        assert!(states.windows(2).all(|two| two[0].1 == two[1].1), "states differ: {states:x?}");
    }
}
