//! Writes and reads keys, and looks at the data of single stores.

use bytes::Bytes;
use kv_db::{Cf, Op, OpResult};
use raft::RoleKind;
use raftstore::store::RegionStatus;
use raftstore::{RegionId, StoreId};

use super::{Cluster, ClusterBackend};

/// # Keys
///
/// These go to any store, and retry until they succeed. Reads are linearizable.
impl Cluster {
    /// Sets a key.
    #[doc(alias = "MustPut")]
    #[track_caller]
    pub fn must_put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.must_put_cf(Cf::Default, key, value);
    }

    /// Sets a key in a column family.
    #[doc(alias = "MustPutCF")]
    #[track_caller]
    pub fn must_put_cf(&mut self, cf: Cf, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        let (key, value) = (key.into(), value.into());
        let condition = kv_db::Condition::None;
        let result = self.one(Op::Put { cf, key, value, condition, return_old: false });
        assert!(matches!(result, OpResult::Put { written: true, .. }), "put gives {result:?}");
    }

    /// Deletes a key, if it exists.
    #[doc(alias = "MustDelete")]
    #[track_caller]
    pub fn must_delete(&mut self, key: impl Into<Bytes>) {
        self.must_delete_cf(Cf::Default, key);
    }

    /// Deletes a key in a column family.
    #[doc(alias = "MustDeleteCF")]
    #[track_caller]
    pub fn must_delete_cf(&mut self, cf: Cf, key: impl Into<Bytes>) {
        let result = self.one(Op::Delete { cf, key: key.into(), return_old: false });
        assert!(matches!(result, OpResult::Deleted { .. }), "delete gives {result:?}");
    }

    /// Reads a key.
    #[doc(alias = "Get")]
    #[track_caller]
    pub fn get(&mut self, key: impl Into<Bytes>) -> Option<Bytes> {
        self.get_cf(Cf::Default, key)
    }

    /// Reads a key in a column family.
    #[doc(alias = "GetCF")]
    #[track_caller]
    pub fn get_cf(&mut self, cf: Cf, key: impl Into<Bytes>) -> Option<Bytes> {
        match self.one(Op::Get { cf, key: key.into() }) {
            OpResult::Value(value) => value,
            other => panic!("get gives {other:?}"),
        }
    }

    /// The key must have this value.
    #[doc(alias = "MustGet")]
    #[track_caller]
    pub fn must_get(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        let key = key.into();
        assert_eq!(self.get(key.clone()), Some(value.into()), "the value of {key:?}");
    }

    /// The key must not exist, according to a linearizable read.
    #[track_caller]
    pub fn must_get_none(&mut self, key: impl Into<Bytes>) {
        let key = key.into();
        assert_eq!(self.get(key.clone()), None, "the value of {key:?}");
    }

    /// Returns all pairs in a range. An empty `end` means no limit.
    #[doc(alias = "Scan")]
    #[track_caller]
    pub fn scan(&mut self, start: impl Into<Bytes>, end: impl Into<Bytes>) -> Vec<(Bytes, Bytes)> {
        let region = if self.back.has_split() { RegionId::FIRST } else { self.region };
        self.scan_in(region, start.into(), end.into())
    }

    #[track_caller]
    pub(super) fn scan_in(
        &mut self,
        region: RegionId,
        start: Bytes,
        end: Bytes,
    ) -> Vec<(Bytes, Bytes)> {
        match self.one_in(region, Op::scan(start, end, u32::MAX)) {
            OpResult::Pairs { pairs, more: false } => pairs,
            other => panic!("scan gives {other:?}"),
        }
    }

    #[track_caller]
    fn one(&mut self, op: Op) -> OpResult {
        let region = self.region_for(&op);
        self.one_in(region, op)
    }

    #[track_caller]
    fn one_in(&mut self, region: RegionId, op: Op) -> OpResult {
        let mut results = self.request_in(region, op.into()).results;
        assert_eq!(results.len(), 1, "one operation, one result");
        results.remove(0)
    }
}

/// # The data of single stores
impl Cluster {
    /// Waits until a store has applied this value.
    #[doc(alias = "MustGetEqual")]
    #[track_caller]
    pub fn must_get_on(&mut self, store: StoreId, key: &str, value: &str) {
        self.must_get_cf_on(store, Cf::Default, key, value);
    }

    /// Like [`Cluster::must_get_on`], in a column family.
    #[doc(alias = "MustGetCf", alias = "MustGetCfEqual")]
    #[track_caller]
    pub fn must_get_cf_on(&mut self, store: StoreId, cf: Cf, key: &str, value: &str) {
        self.check_store(store);
        let (since, mut found) = (self.now(), None);
        let has_it = self.wait_at_most(self.patience.must, |cluster| {
            found = cluster.back.peek(store, cf, key.as_bytes());
            (found.as_deref() == Some(value.as_bytes())).then_some(())
        });
        if has_it.is_none() {
            let has = found.map(|other| format!(". It has {other:?}")).unwrap_or_default();
            self.select_region_of(key.as_bytes());
            self.give_up(&format!("{key} = {value} on store {store}"), since, &has);
        }
    }

    /// The key must not exist on this store. After a delete, call [`Cluster::barrier_on`] first,
    /// since the store may not have applied it yet. After a split, [select](Cluster::turn_to) the key's
    /// region for that.
    #[doc(alias = "MustGetNone")]
    #[track_caller]
    pub fn must_get_none_on(&mut self, store: StoreId, key: &str) {
        self.must_get_cf_none_on(store, Cf::Default, key);
    }

    /// Like [`Cluster::must_get_none_on`], in a column family.
    #[doc(alias = "MustGetCfNone")]
    #[track_caller]
    pub fn must_get_cf_none_on(&mut self, store: StoreId, cf: Cf, key: &str) {
        self.check_store(store);
        let is_down = self.stores().contains(&store) && !self.is_running(store);
        assert!(!is_down, "store {store} is down, so its data can't be checked");

        let found = self.back.peek(store, cf, key.as_bytes());
        assert_eq!(found, None, "the value of {key} on store {store}");
    }

    /// Waits until no log exceeds twice this limit.
    #[track_caller]
    pub fn logs_are_bounded(&mut self, limit: u64) {
        self.wait_for("all logs to be compacted", |cluster| {
            let statuses = cluster.stores().into_iter().filter_map(|id| cluster.status(id));
            let longest = statuses.map(|status| status.applied - status.compacted).max()?;
            (longest <= 2 * limit).then_some(())
        });
    }

    /// Waits until all stores have applied the same entries, and compares their data.
    #[track_caller]
    pub fn must_agree(&mut self) {
        let states = self.wait_for("all running stores to apply the same entries", |cluster| {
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
