//! The methods of TinyKV's cluster that concern regions and their peers.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_db::service::{KvService, RegionInfo};
use kv_db::{Answer, Cf, Error, KvCallback, Op, OpResult, Request, Response};
use raftstore::{Region, RegionId, StoreChange, StoreId};

use super::{Cluster, ClusterBackend, Named};
use crate::filter::name_stores;
use crate::sim::ms;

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

/// # Finding and reading regions
impl Cluster {
    /// Selects the region for all further calls.
    #[track_caller]
    pub fn turn_to(&mut self, region: RegionId) {
        assert!(!self.lacks_region(region), "there is no region {region}");
        (self.region, self.is_region_chosen) = (region, true);
    }

    /// Returns the store that leads a region. If several believe so, the one with the highest term.
    #[doc(alias = "LeaderOfRegion")]
    pub fn leader_of(&self, region: RegionId) -> Option<StoreId> {
        self.latest_leader(region)
    }

    /// Returns all regions in the order of their keys, each with the newest epoch that a running
    /// store knows.
    #[track_caller]
    pub fn get_regions(&mut self) -> Vec<Region> {
        self.wait_for("a store that knows the regions", Cluster::known_regions)
    }

    pub(super) fn known_regions(&mut self) -> Option<Vec<Region>> {
        let mut all: Vec<Region> = match self.back.has_split() {
            true => {
                let listed = self.directory().into_iter().map(|it| it.region);
                // Only the directory knows a region whose peers are all down.
                listed
                    .filter_map(|it| self.newest(it.id).or((!self.is_up(&it)).then_some(it)))
                    .collect()
            }
            false => (1..).map(RegionId).map_while(|id| self.newest(id)).collect(),
        };
        all.sort_by(|a, b| a.start_key.cmp(&b.start_key));
        // These have appeared, even if they are merged before the end of the test.
        self.expected.retain(|(named, _)| all.iter().all(|it| *named != Named::Region(it.id)));

        // The directory lags behind a split or a merge for a moment.
        let is_whole = all.windows(2).all(|two| two[0].end_key == two[1].start_key);
        (is_whole && all.last()?.end_key.is_empty()).then_some(all)
    }

    /// Selects the region of a key if it's known, so that the report of a failure shows its peers.
    pub(super) fn select_region_of(&mut self, key: &[u8]) {
        let region = self.known_regions().into_iter().flatten().find(|region| region.contains(key));
        self.region = region.map_or(self.region, |region| region.id);
    }

    /// Returns the latest directory that a running store has.
    pub(crate) fn directory(&mut self) -> Vec<RegionInfo> {
        let applied = |id: &StoreId| self.back.status(*id, RegionId::FIRST).map(|it| it.applied);
        let mut regions = Vec::new();
        if let Some(store) = self.stores().into_iter().max_by_key(applied) {
            self.back.with_service(store, &mut |service| regions = service.regions());
        }
        regions
    }

    /// Returns the region that contains a key.
    #[doc(alias = "GetRegion")]
    #[track_caller]
    pub fn get_region(&mut self, key: impl AsRef<[u8]>) -> Region {
        let found = self.get_regions().into_iter().find(|region| region.contains(key.as_ref()));
        found.expect("the regions cover all keys")
    }

    /// Returns any region. In a simulation, the same seed gives the same choices.
    #[doc(alias = "GetRandomRegion")]
    #[track_caller]
    pub fn get_random_region(&mut self) -> Region {
        let mut all = self.get_regions();
        self.random.seed(self.random.get_seed() ^ self.back.now());
        all.swap_remove(self.random.usize(..all.len()))
    }

    /// Returns the stores that have a peer of a region, with or without a vote.
    #[doc(alias = "GetStoreIdsOfRegion")]
    #[track_caller]
    pub fn get_stores_of_region(&mut self, region: RegionId) -> Vec<StoreId> {
        let region = self.region_by_id(region);
        let stores = region.peers.iter().map(|peer| peer.store);
        stores.filter(|store| region.has_member_on(*store)).collect()
    }

    #[track_caller]
    fn region_by_id(&mut self, id: RegionId) -> Region {
        let found = self.get_regions().into_iter().find(|region| region.id == id);
        let Some(region) = found else { panic!("there is no region {id}") };
        region
    }

    /// Returns a region as of the last entry that any running store has applied.
    pub(super) fn newest(&self, id: RegionId) -> Option<Region> {
        let statuses = self.stores().into_iter().filter_map(|store| self.back.status(store, id));
        let statuses =
            statuses.filter(|status| status.region.id == id && status.region.epoch.version > 0);
        statuses.max_by_key(|status| status.applied).map(|status| Region::clone(&status.region))
    }

    /// Reads all data of a region linearizably, in one request. It must fit into a response.
    #[doc(alias = "NewSnapCmd")]
    #[track_caller]
    pub fn snap(&mut self, region: RegionId) -> Snap {
        let region = self.region_by_id(region);
        let scan = |cf| Op::Scan {
            cf,
            start: region.start_key.clone().into(),
            end: region.end_key.clone().into(),
            limit: u32::MAX,
            reverse: false,
            keys_only: false,
        };
        let pairs = |result| match result {
            OpResult::Pairs { pairs, more: false } => pairs.into_iter().collect(),
            OpResult::Pairs { .. } => panic!("{region:?} is too large for one response"),
            other => panic!("scan gives {other:?}"),
        };

        let request = Request::new(Cf::OF_CLIENTS.map(scan).into());
        let to = if self.back.has_split() { RegionId::FIRST } else { region.id };
        let response = self.request_in(to, request);
        let families = response.results.into_iter().map(pairs).collect();
        Snap { region, families }
    }

    /// Like [`Cluster::scan`], but also through fixed regions, each at a different moment.
    #[track_caller]
    pub fn scan_regions(
        &mut self,
        start: impl Into<Bytes>,
        end: impl Into<Bytes>,
    ) -> Vec<(Bytes, Bytes)> {
        let (start, end) = (start.into(), end.into());
        if self.back.has_split() {
            return self.scan(start, end);
        }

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
            pairs.extend(self.scan_in(region.id, within(&start), within(&end)));
        }
        pairs
    }

    /// Returns the region to which an operation must go.
    #[track_caller]
    pub(super) fn region_for(&mut self, op: &Op) -> RegionId {
        match (op.key(), self.newest(self.region)) {
            // The router finds it.
            _ if self.back.has_split() => RegionId::FIRST,
            (Some(key), Some(selected)) if !selected.contains(key) => self.get_region(key).id,
            _ => self.region,
        }
    }

    /// Returns the region for a request that passes through a store's router.
    #[track_caller]
    pub(super) fn region_to_route(&mut self, request: &Request) -> RegionId {
        // A router finds the regions of a split itself, but not fixed ones.
        if self.back.has_split() { self.region } else { self.region_to_submit(request) }
    }

    /// Returns the region for a request to a single peer. Any other region would refuse it, which a
    /// test could take for the effect of its fault.
    #[track_caller]
    pub(super) fn region_to_submit(&mut self, request: &Request) -> RegionId {
        let mut ops = request.ops.iter();
        let op = ops.find(|op| {
            op.key().is_some() || matches!(op, Op::Scan { .. } | Op::Count { .. } | Op::Keys { .. })
        });
        // With fixed regions, only the region that has opened a session knows it.
        let is_bound =
            self.is_region_chosen || (request.session.is_some() && !self.back.has_split());
        let Some(op) = op.filter(|_| !is_bound) else { return self.region };

        // This must not wait. In the middle of a split, the request goes to the old region.
        let regions = self
            .known_regions()
            .unwrap_or_else(|| self.directory().into_iter().map(|it| it.region).collect());
        regions.iter().find(|it| is_meant_for(op, it)).map_or(self.region, |it| it.id)
    }

    #[track_caller]
    pub(super) fn request_in(&mut self, region: RegionId, request: Request) -> Response {
        let selected = (self.region, self.is_region_chosen);
        (self.region, self.is_region_chosen) = (region, true);
        let response = self.request(request);
        (self.region, self.is_region_chosen) = selected;
        response
    }
}

/// # Splits and merges
///
/// The first split leaves only the empty key in region 1.
impl Cluster {
    /// Makes `key` the start of a region, and returns that region.
    #[track_caller]
    pub fn must_split(&mut self, key: impl Into<Bytes>) -> Region {
        let key: Bytes = key.into();
        let (what, start) = (format!("a split at {key:?}"), key.clone());
        self.must_command(&what, move |service, callback| service.split(start.clone(), callback));
        // On threads, the statuses may be older than the answer.
        self.wait_for(&what, |it| it.known_regions()?.into_iter().find(|it| it.start_key == key))
    }

    /// Merges a region into its left neighbor.
    #[track_caller]
    pub fn must_merge(&mut self, region: RegionId) {
        let start = self.region_by_id(region).start_key;
        let answer = self.command(move |service, callback| service.merge(region, callback));
        // A repeated attempt finds no such region.
        let within = if answer.is_ok() { self.patience.must } else { self.patience.request };
        let merged =
            self.wait_at_most(within, |it| (it.get_region(&start).id != region).then_some(()));
        assert!(merged.is_some(), "merging region {region} gives {answer:?}");
    }

    /// Lets regions split above this size, like TinyKV's `RegionMaxSize`. Each key counts as 64
    /// bytes more than it has with its value.
    #[doc(alias = "RegionMaxSize")]
    #[track_caller]
    pub fn set_region_bytes(&mut self, bytes: u64) {
        self.must_command("the new size", move |service, callback| {
            service.set_region_bytes(bytes, callback);
        });
    }

    #[track_caller]
    fn must_command(
        &mut self,
        what: &str,
        call: impl Fn(&KvService, KvCallback) + Clone + 'static,
    ) {
        let since = self.now();
        match self.command(call) {
            Ok(_) => {}
            Err(why @ Error::Rejected(_)) => panic!("{why}"),
            Err(why) => self.give_up(what, since, &format!(". It is not answered: {why}")),
        }
    }

    /// Gives a command to one store after another, until it succeeds or is rejected.
    #[track_caller]
    fn command(&mut self, call: impl Fn(&KvService, KvCallback) + Clone + 'static) -> Answer {
        let deadline = self.now().saturating_add(self.patience.must);
        loop {
            let (callback, answer) = KvCallback::pair();
            self.back.command(self.hint, call.clone(), callback);

            match self.answer_within(&answer, self.patience.request) {
                // This store's directory may lag.
                Err(why @ Error::Rejected(_))
                    if self.leader_of(RegionId::FIRST) == Some(self.hint) =>
                {
                    return Err(why);
                }
                Err(why) if self.now() < deadline => self.look_elsewhere(&why),
                answer => return answer,
            }
        }
    }
}

/// # Peers
impl Cluster {
    /// Adds a voter to a region, and waits until it has its vote.
    ///
    /// Every store has a peer of the first region, so there, this starts a new store, and any
    /// learners get a vote too. Since ids are never reused, `store` must then be the region's
    /// [`next_store`](Region::next_store).
    #[doc(alias = "MustAddPeer")]
    #[track_caller]
    pub fn must_add_peer(&mut self, region: RegionId, store: StoreId) {
        let before = self.movable_region(region);
        if region == RegionId::FIRST {
            assert_eq!(store.0, before.next_store, "the id of the next store");
            assert_eq!(self.must_join(None), store, "another store has joined meanwhile");
            let staying = before.peers.iter().filter(|peer| !peer.is_leaving).count() as u64;
            self.must_change(&StoreChange::Replicas(staying + 1));
        } else {
            self.check_store(store);
            self.must_place(&before, |stores| stores.push(store));
        }

        self.wait_for(&format!("store {store} to get a vote in region {region}"), |cluster| {
            cluster.newest(region)?.voters().find(|voter| *voter == store)
        });
    }

    /// Removes a peer from a region, and waits until it is gone. With the first region, its store
    /// stops once it learns of that. [`Cluster::must_leave`] waits for this too.
    #[doc(alias = "MustRemovePeer")]
    #[track_caller]
    pub fn must_remove_peer(&mut self, region: RegionId, store: StoreId) {
        let before = self.movable_region(region);
        assert!(before.peer_on(store).is_some(), "store {store} has no peer of region {region}");
        let left =
            before.peers.iter().filter(|peer| peer.store != store && !peer.is_leaving).count();
        assert!(left > 0, "store {store} has the last peer of region {region}");

        if region == RegionId::FIRST {
            self.must_change(&StoreChange::Replicas(before.replicas.min(left as u64)));
            self.must_change(&StoreChange::Leave(store));
        } else {
            self.must_place(&before, |stores| stores.retain(|other| *other != store));
        }
        self.must_none_peer(region, store);
    }

    /// Makes a voter the leader of a region. Unlike after [`Cluster::transfer_leader`], the cluster
    /// doesn't undo this to balance its leaders. That takes entries in the log, so call this before
    /// you add a filter that blocks them.
    #[doc(alias = "MustTransferLeader")]
    #[track_caller]
    pub fn must_transfer_leader(&mut self, region: RegionId, to: StoreId) {
        self.check_store(to);
        let since = self.now();
        // A transfer can fail, so try again.
        loop {
            let answer =
                self.command(move |service, callback| service.transfer(region, to, callback));
            let leads = |it: &mut Cluster| (it.leader_of(region) == Some(to)).then_some(());
            if self.wait_at_most(ms(300), leads).is_some() && answer.is_ok() {
                return;
            }
            if self.now() >= since.saturating_add(self.patience.must) {
                let why = answer.err().map(|why| format!(". {why}")).unwrap_or_default();
                self.give_up(&format!("store {to} to lead region {region}"), since, &why);
            }
        }
    }

    /// Waits until a store is a member of a region.
    #[doc(alias = "MustHavePeer")]
    #[track_caller]
    pub fn must_have_peer(&mut self, region: RegionId, store: StoreId) {
        self.wait_for(&format!("a peer of region {region} on store {store}"), |cluster| {
            cluster.newest(region)?.has_member_on(store).then_some(())
        });
    }

    /// Waits until a store is no member of a region.
    #[doc(alias = "MustNonePeer")]
    #[track_caller]
    pub fn must_none_peer(&mut self, region: RegionId, store: StoreId) {
        self.check_store(store);
        self.wait_for(&format!("no peer of region {region} on store {store}"), |cluster| {
            (!cluster.newest(region)?.has_member_on(store)).then_some(())
        });
    }

    #[track_caller]
    fn movable_region(&mut self, region: RegionId) -> Region {
        let are_fixed = !self.back.has_split() && self.get_regions().len() > 1;
        assert!(!are_fixed, "peers only change in a cluster that has begun with one region");
        self.region_by_id(region)
    }

    #[track_caller]
    fn must_place(&mut self, region: &Region, change: impl FnOnce(&mut Vec<StoreId>)) {
        let staying = region.peers.iter().filter(|peer| !peer.is_leaving);
        let mut stores: Vec<StoreId> = staying.map(|peer| peer.store).collect();
        change(&mut stores);

        let (id, what) =
            (region.id, format!("region {} to move to {}", region.id, name_stores(&stores)));
        self.must_command(&what, move |service, callback| {
            service.place(id, stores.clone(), callback);
        });
    }

    #[track_caller]
    pub(super) fn must_change(&mut self, change: &StoreChange) {
        let op = Op::ChangeStores { change: change.encode().into() };
        let response = self.request_in(RegionId::FIRST, op.into());
        assert!(
            !matches!(response.results[..], [OpResult::Failed(_)]),
            "{change:?} gives {response:?}"
        );
    }
}

fn is_meant_for(op: &Op, region: &Region) -> bool {
    let (Op::Scan { start, end, .. } | Op::Count { start, end, .. }) = op else {
        let pattern = if let Op::Keys { pattern } = op { Some(pattern) } else { None };
        return op.key().or(pattern).is_some_and(|key| region.contains(key));
    };

    // An empty bound stands for that of the region. Region 1 only has the empty key after a split.
    match (&start[..], &end[..]) {
        ([], []) => region.contains(b"\0"),
        ([], end) => *region.start_key < *end && (region.contains(end) || *region.end_key == *end),
        (start, _) => region.contains(start),
    }
}
