//! The data of one region: a tree for each column family, and an index of expiries.
//!
//! A value in [`Cf::Expiry`] starts with the key's deadline, as 8 bytes in big endian. Whatever
//! follows is of no interest here. The index has an entry `deadline │ key` for each such value.

use std::borrow::Cow;

use crate::command::Cf;
use crate::engine::tree::{Stats, Tree, TreeBuilder};
use crate::engine::value::Value;

/// The pairs of one region, cheap to clone.
///
/// Ranges exclude `end`. An empty `start` or `end` means no limit.
#[derive(Clone, Default)]
pub(crate) struct RegionData {
    trees: [Tree; Cf::ALL.len()],
    /// All keys that expire, sorted by time.
    by_expiry: Tree,
}

impl RegionData {
    pub(crate) fn value(&self, cf: Cf, key: &[u8]) -> Option<&Value> {
        self.tree(cf).get(key)
    }

    pub(crate) fn get(&self, cf: Cf, key: &[u8]) -> Option<Cow<'_, [u8]>> {
        self.value(cf, key).map(|value| Cow::Borrowed(&**value))
    }

    /// Passes all pairs in a range to `visit`, until it returns false.
    pub(crate) fn scan(
        &self,
        cf: Cf,
        start: &[u8],
        end: &[u8],
        reverse: bool,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) {
        let tree = self.tree(cf);
        let range = if reverse { tree.range_back(start, end) } else { tree.range(start, end) };
        for (key, value) in range {
            if !visit(key, value) {
                return;
            }
        }
    }

    pub(crate) fn count(&self, cf: Cf, start: &[u8], end: &[u8]) -> u64 {
        self.tree(cf).within(start, end).len
    }

    pub(crate) fn keys<'a>(
        &'a self,
        cf: Cf,
        start: &[u8],
        end: &[u8],
    ) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        self.tree(cf).range(start, end).map(|(key, _)| key)
    }

    /// Returns all pairs in a range, for callers that read every value.
    pub(crate) fn pairs<'a>(
        &'a self,
        cf: Cf,
        start: &[u8],
        end: &[u8],
    ) -> impl Iterator<Item = (&'a [u8], &'a [u8])> + use<'a> {
        self.tree(cf).range(start, end).prefetching().map(|(key, value)| (key, &**value))
    }

    pub(crate) fn has_private_rows(&self) -> bool {
        self.tree(Cf::Session).stats().len > 0
    }

    pub(crate) fn expiring(&self) -> u64 {
        self.tree(Cf::Expiry).stats().len
    }

    pub(crate) fn expiry(&self, key: &[u8]) -> Option<u64> {
        if self.expiring() == 0 {
            return None;
        }
        deadline(self.value(Cf::Expiry, key)?).map(u64::from_be_bytes)
    }

    /// Returns when the next key expires. Expired keys aren't deleted immediately, so this may be
    /// in the past.
    pub(crate) fn next_expiry(&self) -> Option<u64> {
        let (key, _) = self.by_expiry.range(b"", b"").next()?;
        deadline(key).map(u64::from_be_bytes)
    }

    /// Counts the keys that have expired at this time.
    pub(crate) fn count_expired(&self, time: u64) -> u64 {
        self.by_expiry.before(&after(time)).len
    }

    /// Returns the keys that have expired at this time, in order of expiry.
    pub(crate) fn expired(&self, time: u64) -> impl Iterator<Item = &[u8]> {
        self.by_expiry.range(b"", &after(time)).map(|(key, _)| &key[size_of::<u64>()..])
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.stats().bytes
    }

    /// Returns the size of everything but the sessions and the ledger.
    pub(crate) fn client_bytes(&self) -> u64 {
        self.stats().bytes - self.tree(Cf::Session).stats().bytes
    }

    /// Returns a key that divides the largest column family in half, unless it has no two keys.
    pub(crate) fn middle_key(&self) -> Option<&[u8]> {
        let trees = Cf::OF_CLIENTS.iter().map(|cf| self.tree(*cf));
        let tree = trees.max_by_key(|tree| tree.stats().bytes)?;
        let second = tree.range(b"", b"").nth(1)?.0;
        Some(tree.key_at(tree.stats().bytes / 2)?.max(second))
    }

    pub(crate) fn has_keys_before(&self, key: &[u8]) -> bool {
        Cf::OF_CLIENTS.iter().any(|cf| self.tree(*cf).before(key).len > 0)
    }

    /// Removes `key` and all greater keys, and returns them. This leaves [`Cf::Session`] alone, and
    /// visits the moved keys that expire.
    pub(super) fn split_off(&mut self, key: &[u8]) -> RegionData {
        let mut right = RegionData::default();
        for cf in Cf::ALL.into_iter().filter(|cf| *cf != Cf::Session) {
            right.trees[cf as usize] = self.trees[cf as usize].split_off(key);
        }

        for (key, value) in right.tree(Cf::Expiry).clone().range(b"", b"") {
            self.index(key, Some(value), None);
            right.index(key, None, Some(value));
        }
        right
    }

    /// Returns the pairs alone, for a reader that doesn't ask when they expire.
    pub(super) fn without_index(&self) -> RegionData {
        RegionData { trees: self.trees.clone(), by_expiry: Tree::default() }
    }

    /// Removes the pairs of a column family before `end`, or else all of them, and returns them.
    /// This doesn't update the index.
    pub(super) fn take_before(&mut self, cf: Cf, end: Option<&[u8]>) -> RegionData {
        let tree = &mut self.trees[cf as usize];
        let rest = end.map(|end| tree.split_off(end)).unwrap_or_default();

        let mut taken = RegionData::default();
        taken.trees[cf as usize] = std::mem::replace(tree, rest);
        taken
    }

    /// See [`Tree::own_bytes`].
    pub(super) fn own_bytes(&self) -> u64 {
        self.trees.iter().map(Tree::own_bytes).sum()
    }

    /// Returns all trees, including the index.
    pub(super) fn trees_mut(&mut self) -> impl Iterator<Item = &mut Tree> {
        self.trees.iter_mut().chain([&mut self.by_expiry])
    }

    pub(super) fn tree(&self, cf: Cf) -> &Tree {
        &self.trees[cf as usize]
    }

    /// Returns the number of pairs, and their size including the index.
    pub(super) fn stats(&self) -> Stats {
        let mut sum = Stats { len: 0, ..self.by_expiry.stats() };
        self.trees.iter().for_each(|tree| sum.add(tree.stats()));
        sum
    }

    /// See [`Tree::insert`].
    #[inline]
    pub(super) fn insert(&mut self, cf: Cf, key: &[u8], value: &[u8]) -> Option<Stats> {
        if cf == Cf::Expiry {
            let old = self.value(cf, key).cloned();
            self.index(key, old.as_deref(), Some(value));
        }
        self.trees[cf as usize].insert(key, value)
    }

    /// See [`Tree::patch`].
    pub(super) fn patch(
        &mut self,
        cf: Cf,
        key: &[u8],
        inside: (usize, &[u8]),
        more: &[u8],
    ) -> bool {
        self.trees[cf as usize].patch(key, inside, more)
    }

    #[inline]
    pub(super) fn remove(&mut self, cf: Cf, key: &[u8]) -> Option<Value> {
        let old = self.trees[cf as usize].remove(key);
        if cf == Cf::Expiry {
            self.index(key, old.as_deref(), None);
        }
        old
    }

    /// Removes the default column family along with its expiries, and returns them.
    pub(super) fn take_default(&mut self) -> RegionData {
        let mut taken = RegionData::default();
        for cf in [Cf::Default, Cf::Expiry] {
            std::mem::swap(&mut taken.trees[cf as usize], &mut self.trees[cf as usize]);
        }
        std::mem::swap(&mut taken.by_expiry, &mut self.by_expiry);
        taken
    }

    /// Updates the index after a value in [`Cf::Expiry`] has changed.
    fn index(&mut self, key: &[u8], old: Option<&[u8]>, new: Option<&[u8]>) {
        let old = old.and_then(deadline);
        let new = new.and_then(deadline);
        if old == new {
            return;
        }

        if let Some(old) = old {
            self.by_expiry.remove(&[&old, key].concat());
        }
        if let Some(new) = new {
            self.by_expiry.insert(&[&new, key].concat(), b"");
        }
    }
}

fn deadline(bytes: &[u8]) -> Option<[u8; 8]> {
    bytes.first_chunk().copied()
}

/// Returns the first key in the index that could expire after `time`.
fn after(time: u64) -> [u8; 8] {
    time.saturating_add(1).to_be_bytes()
}

/// A region's data while it is being loaded.
#[derive(Default)]
pub(super) struct DataBuilder([TreeBuilder; Cf::ALL.len()]);

impl DataBuilder {
    /// Adds a pair. Only ascending keys are fast.
    pub(super) fn push(&mut self, cf: Cf, key: &[u8], value: &[u8]) {
        self.0[cf as usize].push(key, Value::from(value));
    }

    pub(super) fn finish(self) -> RegionData {
        let trees = self.0.map(TreeBuilder::finish);
        let expiries = trees[Cf::Expiry as usize].clone();

        let mut data = RegionData { trees, by_expiry: Tree::default() };
        for (key, value) in expiries.range(b"", b"") {
            data.index(key, None, Some(value));
        }
        data
    }
}
