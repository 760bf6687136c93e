//! What one store knows about all regions and stores, for `/metrics` and `/ready`.

use super::{CLUSTER_METRICS, Samples, page};
use crate::http::Page;
use crate::service::{KvService, RegionInfo, StoreHealth, Trouble};

const TROUBLES: [Trouble; 6] = [
    Trouble::Silent,
    Trouble::DiskHung,
    Trouble::DiskFull,
    Trouble::MemoryFull,
    Trouble::Lagging,
    Trouble::Slow,
];

/// The cluster as one store sees it. To a store that is cut off, all others look silent.
pub(crate) struct ClusterView {
    pub(super) is_in_touch: bool,
    pub(super) regions: Vec<RegionInfo>,
    pub(super) stores: Vec<StoreHealth>,
}

impl ClusterView {
    pub(crate) fn of(service: &KvService) -> ClusterView {
        ClusterView {
            is_in_touch: service.is_in_touch(),
            regions: service.regions(),
            stores: service.stores(),
        }
    }

    pub(crate) fn to_text(&self) -> String {
        page(CLUSTER_METRICS, self)
    }

    /// Returns `/ready` for a store that hasn't failed. A few regions without a leader don't make it
    /// fail, since they are as unavailable through any other store.
    pub(crate) fn readiness(&self) -> Page {
        let outage = match (self.without_leader(), self.regions.len()) {
            (0, _) => String::new(),
            (1, 1) => "; region 1 has no leader".to_owned(),
            (1, all) => format!("; 1 of {all} regions has no leader"),
            (some, all) => format!("; {some} of {all} regions have no leader"),
        };
        match self.is_in_touch {
            true => Page::Text(format!("ready{outage}\n")),
            false => Page::Unavailable(format!("out of touch with the cluster{outage}")),
        }
    }

    pub(super) fn without_leader(&self) -> usize {
        self.count(|info| info.leader.is_none())
    }

    pub(super) fn count(&self, is_counted: fn(&RegionInfo) -> bool) -> usize {
        self.regions.iter().filter(|info| is_counted(info)).count()
    }
}

/// Writes a value for each store and kind of trouble, so that no series comes and goes with a fault.
pub(super) fn troubles(stores: &[StoreHealth], to: &mut Samples<'_>) {
    for store in stores {
        for kind in TROUBLES {
            let labels = format!("{{store=\"{}\",kind=\"{}\"}}", store.id, kind.name());
            to.line("", &labels, u8::from(store.trouble == Some(kind)));
        }
    }
}
