//! Writes and reads keys, and looks at the data of single stores.

use bytes::Bytes;
use kv_db::engine::Read as _;
use kv_db::{Cf, Op, OpResult};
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
            found = cluster.try_peek(store, cf, key.as_bytes()).unwrap_or_default();
            (found.as_deref() == Some(value.as_bytes())).then_some(())
        });
        if has_it.is_none() {
            let has = found.map(|other| format!(". It has {other:?}")).unwrap_or_default();
            self.select_region_of(key.as_bytes());
            self.give_up(&format!("{key} = {value} on store {store}"), since, &has);
        }
    }

    /// Waits until a store doesn't have this key. That also holds while the store has yet to apply
    /// the key, so after a write or a restart, call [`Cluster::barrier_on`] first.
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
        let (since, mut found) = (self.now(), None);
        self.wait_at_most(self.patience.must, |cluster| {
            found = cluster.try_peek(store, cf, key.as_bytes()).unwrap_or_default();
            (found.is_none() || !cluster.is_running(store)).then_some(())
        });

        if !self.is_running(store) {
            let kept = self.peek(store, cf, key.as_bytes());
            assert_eq!(
                kept, None,
                "the value of {key} on store {store}, which has left but keeps its data"
            );
        } else if let Some(value) = found {
            self.select_region_of(key.as_bytes());
            self.give_up(
                &format!("no {key} on store {store}"),
                since,
                &format!(". It has {value:?}"),
            );
        }
    }

    /// Reads a value directly from a store, so it may be outdated. The store must not be down. One
    /// that has left the cluster keeps the data with which it has ended, as its directory does.
    #[track_caller]
    pub fn peek(&self, store: StoreId, cf: Cf, key: &[u8]) -> Option<Bytes> {
        match self.try_peek(store, cf, key) {
            Ok(found) => found,
            Err(why) => panic!("{why}"),
        }
    }

    fn try_peek(&self, store: StoreId, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, String> {
        if self.is_running(store) {
            return Ok(self.back.peek(store, cf, key));
        }
        if self.stores().contains(&store) {
            return Err(format!("store {store} is down, so its data can't be checked"));
        }

        let data = self.back.last_data(store).ok_or_else(|| {
            format!("there is no store {store}, or it has left and the backend has no `last_data`")
        })?;
        Ok(data.snapshot().get(cf, key).map(|value| Bytes::copy_from_slice(&value)))
    }
}
