//! All regions of a store, each with its own data.
//!
//! Their ranges may overlap, since a stale replica can exist next to the regions that have replaced
//! it. Code that works for a region therefore uses [`Content::data`]. The reads here are for
//! callers without a region, and take each key from the newest region that has it.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use raftstore::{Region, RegionId};

use crate::command::Cf;
use crate::engine::data::{DataBuilder, RegionData};
use crate::engine::tree::{Stats, Tree};
use crate::engine::value::Value;
use crate::engine::{PREFETCH_KEYS_MIN, RegionState};

/// The regions and their data, cheap to clone.
#[derive(Clone, Default)]
pub struct Content {
    /// The region that was changed last. It is kept out of `others`, so that a series of writes
    /// needs no lookups, and doesn't copy the map after a snapshot. `None` if there is no region.
    pub(super) current: Option<RegionState>,
    /// The data of `current`.
    pub(super) current_data: RegionData,
    others: Arc<BTreeMap<RegionId, Arc<(RegionState, RegionData)>>>,
    /// The sum over `others`.
    others_stats: Stats,
    /// The same for the number of pairs in each column family.
    others_lens: [u64; Cf::ALL.len()],
}

impl Content {
    /// Returns the data of a region, which is empty if there is no such region.
    pub(crate) fn data(&self, id: RegionId) -> &RegionData {
        static EMPTY: LazyLock<RegionData> = LazyLock::new(RegionData::default);
        self.find(id).map_or_else(|| &*EMPTY, |(_, data)| data)
    }

    /// Returns all regions in the order of their keys, or `None` unless every key can
    /// be assigned to its region by the ranges alone.
    pub(crate) fn in_key_order(&self) -> Option<Vec<RegionId>> {
        let mut all: Vec<_> = self.all().collect();
        all.sort_by_key(|&(state, _)| &state.region.start_key);

        let is_within = |&(state, data): &(&RegionState, &RegionData)| {
            let Region { start_key, end_key, .. } = &*state.region;
            let within = Cf::ALL.iter().map(|&cf| data.count(cf, start_key, end_key));
            within.sum::<u64>() == data.stats().len
        };
        let is_assignable = all.len() == 1
            || (all.is_sorted_by(|(a, _), (b, _)| is_before(a, b)) && all.iter().all(is_within));
        is_assignable.then(|| all.into_iter().map(|(state, _)| state.region.id).collect())
    }

    pub(crate) fn find(&self, id: RegionId) -> Option<(&RegionState, &RegionData)> {
        match &self.current {
            Some(state) if state.region.id == id => Some((state, &self.current_data)),
            _ => self.others.get(&id).map(|other| (&other.0, &other.1)),
        }
    }

    /// Returns all regions, in no particular order.
    pub(super) fn all(&self) -> impl Iterator<Item = (&RegionState, &RegionData)> {
        let current = self.current.iter().map(|state| (state, &self.current_data));
        current.chain(self.others.values().map(|other| (&other.0, &other.1)))
    }

    pub(super) fn stats(&self) -> Stats {
        let mut sum = self.others_stats;
        sum.add(self.current_data.stats());
        sum
    }

    /// Returns the number of pairs in constant time. A key counts once for each region that has it.
    pub(crate) fn pair_count(&self, cf: Cf) -> u64 {
        self.others_lens[cf as usize] + self.current_data.tree(cf).stats().len
    }

    /// Speeds up the next reads and writes of these keys of the default column family. Each of those
    /// also looks for the key's deadline.
    pub(crate) fn prefetch<'a>(&self, keys: impl Iterator<Item = (RegionId, &'a [u8])> + Clone) {
        for cf in [Cf::Default, Cf::Expiry] {
            if self.pair_count(cf) >= PREFETCH_KEYS_MIN {
                let keys = keys.clone().map(|(region, key)| (self.data(region).tree(cf), key));
                Tree::prefetch(&keys.collect::<Vec<_>>());
            }
        }
    }

    pub(crate) fn region_count(&self) -> usize {
        self.others.len() + usize::from(self.current.is_some())
    }

    /// Makes a region the current one, if it exists, and returns its state.
    #[inline]
    pub(super) fn select(&mut self, id: RegionId) -> Option<&mut RegionState> {
        if self.current.as_ref().is_none_or(|state| state.region.id != id) {
            self.switch_to(id)?;
        }
        self.current.as_mut()
    }

    #[inline(never)]
    fn switch_to(&mut self, id: RegionId) -> Option<()> {
        let (state, data) = self.take_other(id)?;
        self.insert(state, data);
        Some(())
    }

    /// Adds a region, which must not exist yet, and makes it the current one.
    pub(super) fn insert(&mut self, state: RegionState, data: RegionData) {
        let data = std::mem::replace(&mut self.current_data, data);
        if let Some(state) = self.current.replace(state) {
            self.others_stats.add(data.stats());
            for cf in Cf::ALL {
                self.others_lens[cf as usize] += data.tree(cf).stats().len;
            }
            Arc::make_mut(&mut self.others).insert(state.region.id, Arc::new((state, data)));
        }
    }

    /// Removes a region, and returns the size of its data.
    pub(super) fn remove(&mut self, id: RegionId) -> u64 {
        if self.select(id).is_none() {
            return 0;
        }
        self.current = None;
        let bytes = std::mem::take(&mut self.current_data).stats().bytes;

        if let Some(&next) = self.others.keys().next() {
            self.switch_to(next);
        }
        bytes
    }

    fn take_other(&mut self, id: RegionId) -> Option<(RegionState, RegionData)> {
        let (state, data) = Arc::unwrap_or_clone(Arc::make_mut(&mut self.others).remove(&id)?);
        self.others_stats.sub(data.stats());
        for cf in Cf::ALL {
            self.others_lens[cf as usize] -= data.tree(cf).stats().len;
        }
        Some((state, data))
    }

    pub(super) fn newest_value(&self, cf: Cf, key: &[u8]) -> Option<&Value> {
        let found = self.all().filter_map(|(state, data)| Some((state, data.value(cf, key)?)));
        found.max_by_key(|(state, _)| recency(state)).map(|(_, value)| value)
    }

    /// Merges the pairs of all regions, see [`Read::scan`](super::Read::scan).
    pub(super) fn scan_all(
        &self,
        cf: Cf,
        start: &[u8],
        end: &[u8],
        reverse: bool,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) {
        if self.others.is_empty() {
            return self.current_data.scan(cf, start, end, reverse, visit);
        }

        let mut all: Vec<_> = self.all().collect();
        all.sort_by_key(|(state, _)| Reverse(recency(state)));
        let trees = all.into_iter().map(|(_, data)| data.tree(cf));
        let ranges = trees
            .map(|tree| if reverse { tree.range_back(start, end) } else { tree.range(start, end) });
        let mut ranges: Vec<_> = ranges.map(Iterator::peekable).collect();

        loop {
            // Among equal keys, `min_by` returns the first, which is the newest region's.
            let heads = ranges.iter_mut().filter_map(|range| range.peek().copied());
            let next = heads.min_by(|(a, _), (b, _)| if reverse { b.cmp(a) } else { a.cmp(b) });
            let Some((key, value)) = next else { return };
            if !visit(key, value) {
                return;
            }
            for range in &mut ranges {
                range.next_if(|(head, _)| *head == key);
            }
        }
    }

    /// Counts the keys that [`Content::scan_all`] visits.
    pub(super) fn count_all(&self, cf: Cf, start: &[u8], end: &[u8]) -> u64 {
        if let Some(all) = self.in_key_order() {
            return all.iter().map(|id| self.data(*id).count(cf, start, end)).sum();
        }

        let mut count = 0;
        self.scan_all(cf, start, end, false, &mut |_, _| {
            count += 1;
            true
        });
        count
    }
}

/// Orders regions from old to new. Each change of a range raises the version.
fn recency(state: &RegionState) -> (u64, RegionId) {
    (state.region.epoch.version, state.region.id)
}

/// Returns whether the range of `a` ends before that of `b` starts.
fn is_before(a: &RegionState, b: &RegionState) -> bool {
    !a.region.end_key.is_empty() && a.region.end_key <= b.region.start_key
}

/// All regions of a store while they are being loaded.
pub(crate) struct ContentBuilder {
    regions: Vec<(RegionState, DataBuilder)>,
    /// Positions in `regions`, sorted by start key.
    by_start: Vec<usize>,
    is_disjoint: bool,
}

impl ContentBuilder {
    pub(crate) fn new(regions: Vec<RegionState>) -> ContentBuilder {
        let mut by_start: Vec<usize> = (0..regions.len()).collect();
        by_start.sort_by_key(|&at| &regions[at].region.start_key);
        let is_disjoint = by_start.is_sorted_by(|&a, &b| is_before(&regions[a], &regions[b]));

        let regions = regions.into_iter().map(|state| (state, DataBuilder::default())).collect();
        ContentBuilder { regions, by_start, is_disjoint }
    }

    /// Adds a pair to the region at this position of the list.
    pub(crate) fn push(&mut self, position: usize, cf: Cf, key: &[u8], value: &[u8]) {
        self.regions[position].1.push(cf, key, value);
    }

    /// Adds a pair to each region whose range contains the key, or else to the first region.
    pub(crate) fn deal(&mut self, cf: Cf, key: &[u8], value: &[u8]) {
        let mut is_dealt = false;
        if self.regions.len() > 1 {
            let has_started = |&at: &usize| *self.regions[at].0.region.start_key <= *key;
            let end = self.by_start.partition_point(has_started);
            let start = if self.is_disjoint { end.saturating_sub(1) } else { 0 };
            for &at in &self.by_start[start..end] {
                let (state, data) = &mut self.regions[at];
                if state.region.contains(key) {
                    data.push(cf, key, value);
                    is_dealt = true;
                }
            }
        }

        if !is_dealt && let Some((_, data)) = self.regions.first_mut() {
            data.push(cf, key, value);
        }
    }

    pub(crate) fn finish(self) -> Content {
        let mut content = Content::default();
        for (state, data) in self.regions {
            content.remove(state.region.id);
            content.insert(state, data.finish());
        }
        content
    }
}
