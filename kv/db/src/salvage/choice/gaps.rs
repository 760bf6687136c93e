//! Keeps track of the ranges of keys that still need a replica.

use std::collections::BTreeMap;

use super::KeyRange;

pub(super) fn is_before(key: &[u8], end: &[u8]) -> bool {
    end.is_empty() || key < end
}

/// The keys that no replica provides yet, as the end of each range by its start.
pub(super) struct Gaps(BTreeMap<Vec<u8>, Vec<u8>>);

impl Gaps {
    pub(super) fn all() -> Gaps {
        Gaps(BTreeMap::from([(Vec::new(), Vec::new())]))
    }

    /// Returns the start and the end of each gap that shares keys with a range.
    pub(super) fn overlapping(&self, range: &KeyRange) -> Vec<(Vec<u8>, Vec<u8>)> {
        let first = self.0.range(..=range.start.clone()).next_back();
        let from = first.map_or(&range.start, |(start, _)| start).clone();
        let near = self.0.range(from..).take_while(|(start, _)| is_before(start, &range.end));
        let overlapping = near.filter(|(_, end)| is_before(&range.start, end));
        overlapping.map(|(start, end)| (start.clone(), end.clone())).collect()
    }

    /// Removes a range, and returns those parts of it that were gaps.
    pub(super) fn fill(&mut self, range: &KeyRange) -> Vec<KeyRange> {
        let mut filled = Vec::new();
        for (mut start, mut end) in self.overlapping(range) {
            self.0.remove(&start);
            if start < range.start {
                self.0.insert(
                    std::mem::replace(&mut start, range.start.clone()),
                    range.start.clone(),
                );
            }
            if !range.end.is_empty() && is_before(&range.end, &end) {
                self.0.insert(range.end.clone(), std::mem::replace(&mut end, range.end.clone()));
            }
            filled.push(KeyRange { start, end });
        }
        filled
    }

    pub(super) fn rest(self) -> impl Iterator<Item = KeyRange> {
        self.0.into_iter().map(|(start, end)| KeyRange { start, end })
    }
}
