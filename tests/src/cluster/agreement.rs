//! Compares the data and the logs of all stores, region by region.

use raft::RoleKind;
use raftstore::store::RegionStatus;
use raftstore::{Region, RegionId, StoreId};

use super::report::Failure;
use super::{Cluster, ClusterBackend};

/// # Comparing stores
///
/// These cover all regions, unless the test has [selected](Cluster::turn_to) one. They leave out
/// stores that are down.
impl Cluster {
    /// Waits until the peers of each region have applied the same entries, and compares their data.
    #[track_caller]
    pub fn must_agree(&mut self) {
        self.must_agree_in(Cluster::covered_regions);
    }

    /// Like [`Cluster::must_agree`], even if a region is selected.
    #[track_caller]
    pub fn must_agree_in_all_regions(&mut self) {
        self.must_agree_in(Cluster::running_regions);
    }

    /// For random runs, whose oracles compare the states of the other regions.
    #[track_caller]
    pub(crate) fn must_agree_in_first_region(&mut self) {
        self.must_agree_in(|cluster| Some(vec![cluster.newest(RegionId::FIRST)?]));
    }

    /// Waits until no log has more applied entries than twice this limit. A log is only compacted up
    /// to the last checkpoint, so a short test needs a small `checkpoint_bytes` in its options.
    #[track_caller]
    pub fn logs_are_bounded(&mut self, limit: u64) {
        let is_bounded = |cluster: &Cluster, region: &Region| {
            let length = |store| {
                let status = cluster.back.status(store, region.id)?;
                // On threads, the status may lack the latest entries.
                let (applied, _) = cluster.back.state(store, region.id)?;
                Some(applied.saturating_sub(status.compacted))
            };
            let longest = cluster.stores().into_iter().filter_map(length).max()?;
            (longest <= limit.saturating_mul(2)).then_some(())
        };
        let what = format!("all logs to be compacted to at most 2 × {limit} applied entries");
        self.wait_in_each(&what, Cluster::covered_regions, is_bounded);
    }

    #[track_caller]
    fn must_agree_in(&mut self, regions: fn(&mut Cluster) -> Option<Vec<Region>>) {
        let what = "all running stores to apply the same entries";
        for (id, hashes) in self.wait_in_each(what, regions, Cluster::hashes) {
            if hashes.windows(2).any(|two| two[0].1 != two[1].1) {
                self.fail(Failure::new(&format!("states differ in region {id}: {hashes:x?}")));
            }
        }
    }

    /// Waits until `look` returns a value for all regions. A report shows the one that has none.
    #[track_caller]
    fn wait_in_each<T>(
        &mut self,
        what: &str,
        regions: fn(&mut Cluster) -> Option<Vec<Region>>,
        look: impl Fn(&Cluster, &Region) -> Option<T>,
    ) -> Vec<(RegionId, T)> {
        let (since, mut awaited) = (self.now(), self.region);
        let found = self.wait_at_most(self.patience.must, |cluster| {
            let regions = regions(cluster)?;
            let regions = regions.iter().inspect(|region| awaited = region.id);
            regions.map(|region| Some((region.id, look(cluster, region)?))).collect()
        });
        match found {
            Some(found) => found,
            None => self.give_up_in(awaited, what, since, ""),
        }
    }

    /// Returns the hash of each running peer, if all have applied the leader's whole log.
    fn hashes(&self, region: &Region) -> Option<Vec<(StoreId, u64)>> {
        let mut stores = self.stores();
        stores.retain(|&store| self.is_running(store) && is_on(region, store));

        let statuses = stores.iter().map(|&store| self.back.status(store, region.id));
        let statuses: Vec<_> = statuses.collect::<Option<_>>()?;
        let last = statuses.first()?.last;
        let is_level = |s: &RegionStatus| s.last == last && s.applied == last;
        let one_leads = statuses.iter().filter(|s| s.role == RoleKind::Leader).count() == 1;
        if !one_leads || !statuses.iter().all(is_level) {
            return None;
        }

        // Each status is as of the last tick, so some stores may have applied more since.
        let states = stores.iter().map(|&store| self.back.state(store, region.id));
        let states: Vec<_> = states.collect::<Option<_>>()?;
        let hashes = stores.into_iter().zip(states.iter().map(|(_, hash)| *hash));
        states.windows(2).all(|two| two[0].0 == two[1].0).then(|| hashes.collect())
    }

    fn covered_regions(&mut self) -> Option<Vec<Region>> {
        match self.chosen_region() {
            Some(id) => Some(vec![self.newest(id)?]),
            None => self.running_regions(),
        }
    }

    fn running_regions(&mut self) -> Option<Vec<Region>> {
        Some(self.known_regions()?.into_iter().filter(|it| self.is_up(it)).collect())
    }

    /// Returns whether any member of a region is running.
    pub(super) fn is_up(&self, region: &Region) -> bool {
        self.stores().into_iter().any(|store| self.is_running(store) && is_on(region, store))
    }

    /// Returns the regions that a barrier on this store covers.
    pub(super) fn regions_on(&mut self, store: StoreId) -> Option<Vec<RegionId>> {
        if let Some(id) = self.chosen_region() {
            return Some(vec![id]);
        }
        Some(self.known_regions()?.iter().filter(|it| is_on(it, store)).map(|it| it.id).collect())
    }

    fn chosen_region(&self) -> Option<RegionId> {
        self.is_region_chosen.then_some(self.region)
    }
}

fn is_on(region: &Region, store: StoreId) -> bool {
    region.id == RegionId::FIRST || region.has_member_on(store)
}
