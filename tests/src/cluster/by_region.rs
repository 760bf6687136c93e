//! The methods of TinyKV's cluster that concern regions and their peers.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv::{Cf, Op, OpResult, Request};
use raftstore::{Region, RegionId, StoreChange, StoreId};

use super::{Cluster, ClusterBackend};

/// The data of a region at one moment, like the response to TinyKV's `Snap` command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snap {
    region: Region,
    /// In the order of [`Cf::OF_CLIENTS`].
    families: Vec<BTreeMap<Bytes, Bytes>>,
}

impl Snap {
    pub fn region(&self) -> &Region {
        &self.region
    }

    pub fn get_cf(&self, cf: Cf, key: impl AsRef<[u8]>) -> Option<&Bytes> {
        self.family(cf)?.get(key.as_ref())
    }

    /// Returns the pairs of a column family, ordered by key.
    pub fn iter_cf(&self, cf: Cf) -> impl Iterator<Item = (&Bytes, &Bytes)> {
        self.family(cf).into_iter().flatten()
    }

    fn family(&self, cf: Cf) -> Option<&BTreeMap<Bytes, Bytes>> {
        self.families.get(Cf::OF_CLIENTS.iter().position(|known| *known == cf)?)
    }
}

impl Cluster {
    // ---- Finding regions ----

    /// Returns all regions in the order of their keys, each with the newest epoch that a running
    /// store knows.
    pub fn get_regions(&mut self) -> Vec<Region> {
        self.wait_for("a store that knows the regions", |cluster| {
            let ids = (1..).map(RegionId);
            let mut all: Vec<Region> = ids.map_while(|id| cluster.newest(id)).collect();
            all.sort_by(|a, b| a.start_key.cmp(&b.start_key));
            all.last()?.end_key.is_empty().then_some(all)
        })
    }

    /// Returns the region that contains a key.
    #[doc(alias = "GetRegion")]
    pub fn get_region(&mut self, key: impl AsRef<[u8]>) -> Region {
        let found = self.get_regions().into_iter().find(|region| region.contains(key.as_ref()));
        found.expect("the regions cover all keys")
    }

    /// Returns any region. In a simulation, the same seed gives the same choices.
    #[doc(alias = "GetRandomRegion")]
    pub fn get_random_region(&mut self) -> Region {
        let mut all = self.get_regions();
        self.random.seed(self.random.get_seed() ^ self.back.now());
        all.swap_remove(self.random.usize(..all.len()))
    }

    /// Returns the stores that have a peer of a region, with or without a vote.
    #[doc(alias = "GetStoreIdsOfRegion")]
    pub fn get_stores_of_region(&mut self, region: RegionId) -> Vec<StoreId> {
        let region = self.region_by_id(region);
        let stores = region.peers.iter().map(|peer| peer.store);
        stores.filter(|store| region.has_member_on(*store)).collect()
    }

    fn region_by_id(&mut self, id: RegionId) -> Region {
        let found = self.get_regions().into_iter().find(|region| region.id == id);
        found.unwrap_or_else(|| panic!("there is no region {id}"))
    }

    /// Returns a region as of the last entry that any running store has applied.
    fn newest(&self, id: RegionId) -> Option<Region> {
        let statuses = self.stores().into_iter().filter_map(|store| self.back.status(store, id));
        let statuses = statuses.filter(|status| status.region.id == id);
        statuses.max_by_key(|status| status.applied).map(|status| Region::clone(&status.region))
    }

    // ---- Reading ----

    /// Reads a key linearizably.
    #[doc(alias = "GetCF")]
    pub fn get_cf(&mut self, cf: Cf, key: impl Into<Bytes>) -> Option<Bytes> {
        match self.one(Op::Get { cf, key: key.into() }) {
            OpResult::Value(value) => value,
            other => panic!("get gives {other:?}"),
        }
    }

    /// Reads all data of a region linearizably, in one request. It must fit into a response.
    pub fn snap(&mut self, region: RegionId) -> Snap {
        let scan = |cf| Op::Scan {
            cf,
            start: Bytes::new(),
            end: Bytes::new(),
            limit: u32::MAX,
            reverse: false,
            keys_only: false,
        };
        let pairs = |result| match result {
            OpResult::Pairs { pairs, more: false } => pairs.into_iter().collect(),
            OpResult::Pairs { .. } => panic!("region {region} is too large for one response"),
            other => panic!("scan gives {other:?}"),
        };

        let region = self.region_by_id(region);
        let request = Request::new(Cf::OF_CLIENTS.map(scan).into());
        let response = self.in_region(region.id, |cluster| cluster.request(request));
        Snap { region, families: response.results.into_iter().map(pairs).collect() }
    }

    /// Like [`Cluster::scan`], but through all regions. Each is read at a different moment.
    pub fn scan_regions(
        &mut self,
        start: impl Into<Bytes>,
        end: impl Into<Bytes>,
    ) -> Vec<(Bytes, Bytes)> {
        let (start, end) = (start.into(), end.into());
        let mut pairs = Vec::new();
        for region in self.get_regions() {
            let is_before = !region.end_key.is_empty() && region.end_key <= start;
            let is_after = !end.is_empty() && end <= region.start_key;
            if is_before || is_after {
                continue;
            }

            // An empty bound stands for that of the region.
            let within =
                |key: &Bytes| if region.contains(key) { key.clone() } else { Bytes::new() };
            pairs.extend(
                self.in_region(region.id, |cluster| cluster.scan(within(&start), within(&end))),
            );
        }
        pairs
    }

    /// Returns the region to which an operation must go.
    pub(super) fn region_for(&mut self, op: &Op) -> RegionId {
        match (op.key(), self.newest(self.region)) {
            (Some(key), Some(selected)) if !selected.contains(key) => self.get_region(key).id,
            _ => self.region,
        }
    }

    pub(super) fn in_region<T>(
        &mut self,
        region: RegionId,
        act: impl FnOnce(&mut Cluster) -> T,
    ) -> T {
        let selected = std::mem::replace(&mut self.region, region);
        let result = act(self);
        self.region = selected;
        result
    }

    // ---- Peers ----

    /// Adds a voter to a region, and waits until it has its vote. Any learners get one too.
    ///
    /// Every store has a peer of the only region, so this starts a new store. Since ids are never
    /// reused, `store` must be the region's [`next_store`](Region::next_store).
    #[doc(alias = "MustAddPeer")]
    pub fn must_add_peer(&mut self, region: RegionId, store: StoreId) {
        let before = self.only_region(region);
        assert_eq!(store.0, before.next_store, "the id of the next store");
        assert_eq!(self.must_join(None), store, "another store has joined meanwhile");

        let staying = before.peers.iter().filter(|peer| !peer.is_leaving).count() as u64;
        self.must_change(&StoreChange::Replicas(staying + 1));
        self.wait_for(&format!("{store:?} to get a vote"), |cluster| {
            cluster.newest(region)?.voters().find(|voter| *voter == store)
        });
    }

    /// Removes a peer from a region, and waits until it is gone. That also stops its store.
    #[doc(alias = "MustRemovePeer")]
    pub fn must_remove_peer(&mut self, region: RegionId, store: StoreId) {
        let before = self.only_region(region);
        assert!(before.peer_on(store).is_some(), "{store:?} has no peer of region {region}");
        let left =
            before.peers.iter().filter(|peer| peer.store != store && !peer.is_leaving).count();
        assert!(left > 0, "{store:?} has the last peer of region {region}");

        self.must_change(&StoreChange::Replicas(before.replicas.min(left as u64)));
        self.must_change(&StoreChange::Leave(store));
        self.must_none_peer(region, store);
    }

    /// Waits until a store is a member of a region.
    #[doc(alias = "MustHavePeer")]
    pub fn must_have_peer(&mut self, region: RegionId, store: StoreId) {
        self.wait_for(&format!("a peer of region {region} on {store:?}"), |cluster| {
            cluster.newest(region)?.has_member_on(store).then_some(())
        });
    }

    /// Waits until a store is no member of a region.
    #[doc(alias = "MustNonePeer")]
    pub fn must_none_peer(&mut self, region: RegionId, store: StoreId) {
        self.wait_for(&format!("no peer of region {region} on {store:?}"), |cluster| {
            (!cluster.newest(region)?.has_member_on(store)).then_some(())
        });
    }

    fn only_region(&mut self, region: RegionId) -> Region {
        assert_eq!(self.get_regions().len(), 1, "peers only change in a cluster with one region");
        self.region_by_id(region)
    }

    fn must_change(&mut self, change: &StoreChange) {
        let response = self.request(Op::ChangeStores { change: change.encode().into() });
        assert!(
            !matches!(response.results[..], [OpResult::Failed(_)]),
            "{change:?} gives {response:?}"
        );
    }
}
