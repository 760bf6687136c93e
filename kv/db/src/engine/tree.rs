//! A B+ tree that can be cloned without copying its data.
//!
//! ```text
//!            root ──► [ a… │ k… │ t… ]            inner: lower bound, count and bytes of each child
//!                       │     │    └─► …
//!  copy of the root ────┼─────┘
//!                       ▼
//!                 [ a=1 │ c=2 │ h=3 ]             leaf: keys in one piece, values shared one by one
//! ```
//!
//! A cloned [`Tree`] shares all nodes with the original. When either of them is modified, it first
//! copies the affected nodes, unless they're no longer shared. Snapshots are therefore cheap: they
//! can be read without locking, and dropping one frees exactly the nodes that nothing else uses.
//!
//! Nodes also know the number and total size of the keys in each child, so a range can be counted
//! without visiting its keys.
//!
//! Invariants (see `Tree::check`):
//! 1. Keys are sorted. `first` is less than or equal to all keys in its child, and greater than
//!    all preceding keys.
//! 2. `stats` contains the totals of each child.
//! 3. All leaves are at the same depth. Nodes have at most `WIDTH_MAX` keys, and are only empty if
//!    the entire tree is.
//!
//! **Alternatives.** With crossbeam-skiplist and versioned keys, reading or replacing one of 10⁵
//! values took 1.5 to 2 times as long, and scans 10 to 20 times, because there's a pointer to
//! follow for each key. Old versions would also need garbage collection. `OrdMap` from the imbl
//! crate is just as fast, but can't count the keys in a range.

mod builder;
mod prefetch;
mod repack;
mod sharing;
mod split;

use std::sync::Arc;
use std::{ops, slice};

use crate::engine::keys::{Keys, Slots, WIDTH_MIN};
use crate::engine::value::Value;
pub(crate) use builder::TreeBuilder;
pub(crate) use repack::Repacking;

/// Approximate memory per key, in addition to the key and value. This includes an allocation for
/// the value, and the unused part of nodes.
const PAIR_OVERHEAD_BYTES: u64 = 64;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Stats {
    pub(crate) len: u64,
    pub(crate) bytes: u64,
}

impl Stats {
    pub(crate) fn add(&mut self, other: Stats) {
        self.len += other.len;
        self.bytes += other.bytes;
    }

    pub(crate) fn sub(&mut self, other: Stats) {
        self.len -= other.len;
        self.bytes -= other.bytes;
    }

    /// Accounts for a value that has been replaced.
    fn replace(&mut self, old: Option<Stats>, new: Stats) {
        self.add(new);
        self.sub(old.unwrap_or_default());
    }
}

#[derive(Clone, Debug)]
enum TreeNode {
    Leaf(Arc<Leaf>),
    Inner(Arc<Inner>),
}

#[derive(Clone, Debug, Default)]
struct Leaf {
    keys: Keys,
    values: Slots<Value>,
}

#[derive(Clone, Debug, Default)]
struct Inner {
    /// No key in a child is less than its entry here.
    firsts: Keys,
    children: Slots<Child>,
}

#[derive(Clone, Debug)]
struct Child {
    stats: Stats,
    node: TreeNode,
}

/// The right half of a split node, and its first key.
struct Split {
    first: Box<[u8]>,
    right: Child,
}

/// A sorted map that is cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Tree {
    root: TreeNode,
    stats: Stats,
    left_bytes: u64,
}

impl Default for Tree {
    fn default() -> Tree {
        Tree { root: TreeNode::empty(), stats: Stats::default(), left_bytes: 0 }
    }
}

impl Tree {
    pub(crate) fn stats(&self) -> Stats {
        self.stats
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&Value> {
        let mut node = &self.root;
        loop {
            match node {
                TreeNode::Inner(inner) => node = &inner.children[inner.child_for(key)].node,
                TreeNode::Leaf(leaf) => return Some(&leaf.values[leaf.keys.search(key).ok()?]),
            }
        }
    }

    /// Inserts a value, and returns the size of the pair that it replaces.
    pub(crate) fn insert(&mut self, key: &[u8], value: &[u8]) -> Option<Stats> {
        let new = stats_of(key, value);
        let mut old = None;
        let split = self.root.insert(key, value, &mut old, &mut self.left_bytes);
        self.stats.replace(old, new);
        if let Some(split) = split {
            // The old root becomes the first child. An empty key would do as its lower bound, but
            // would leave the keys of the new root without a common prefix.
            let left = std::mem::replace(&mut self.root, TreeNode::empty());
            let mut inner = Inner::default();
            let first = left.keys().get(0).to_vec();
            inner.insert(0, &first, Child { stats: left.stats(), node: left });
            inner.insert(1, &split.first, split.right);
            self.root = TreeNode::Inner(Arc::new(inner));
        }
        old
    }

    /// Changes the value of a key, which must exist, see [`Value::patch`].
    pub(crate) fn patch(&mut self, key: &[u8], inside: (usize, &[u8]), more: &[u8]) -> bool {
        self.stats.bytes += more.len() as u64;
        let mut node = &mut self.root;
        loop {
            match node {
                TreeNode::Inner(inner) => {
                    let at = inner.child_for(key);
                    let child = &mut Arc::make_mut(inner).children[at];
                    child.stats.bytes += more.len() as u64;
                    node = &mut child.node;
                }
                TreeNode::Leaf(leaf) => {
                    let at = leaf.keys.search(key).expect("the key exists");
                    let leaf = Leaf::for_write(leaf, Some(at), &mut self.left_bytes);
                    return leaf.values[at].patch(inside, more);
                }
            }
        }
    }

    /// Deletes a key and returns its value.
    pub(crate) fn remove(&mut self, key: &[u8]) -> Option<Value> {
        // If the key doesn't exist, don't copy any nodes.
        self.left_bytes = 0;
        self.get(key)?;
        let removed = self.root.remove(key, &mut self.left_bytes)?;
        self.stats.sub(stats_of(key, &removed));
        while let TreeNode::Inner(inner) = &self.root
            && inner.children.len() <= 1
        {
            self.root = inner.children.first().map_or(TreeNode::empty(), |c| c.node.clone());
        }
        Some(removed)
    }

    pub(crate) fn before(&self, key: &[u8]) -> Stats {
        let mut sum = Stats::default();
        let mut node = &self.root;
        loop {
            match node {
                TreeNode::Inner(inner) => {
                    let at = inner.child_for(key);
                    inner.children[..at].iter().for_each(|c| sum.add(c.stats));
                    node = &inner.children[at].node;
                }
                TreeNode::Leaf(leaf) => {
                    let at = leaf.keys.search(key).unwrap_or_else(|at| at);
                    leaf.pairs(0, at).for_each(|(key, value)| sum.add(stats_of(key, value)));
                    return sum;
                }
            }
        }
    }

    /// Returns the totals of a range, which excludes `end`. An empty `start` or `end`
    /// means no limit.
    pub(crate) fn within(&self, start: &[u8], end: &[u8]) -> Stats {
        let mut sum = if end.is_empty() { self.stats } else { self.before(end) };
        if start.is_empty() {
            return sum;
        }
        let before = self.before(start);
        if before.len >= sum.len {
            return Stats::default();
        }
        sum.sub(before);
        sum
    }

    /// Returns all pairs in a range, see [`Tree::within`].
    pub(crate) fn range(&self, start: &[u8], end: &[u8]) -> Range<'_> {
        let mut range = Range::new(self.within(start, end).len, false);
        range.seek_from(&self.root, start);
        range
    }

    /// The same in reverse order.
    pub(crate) fn range_back(&self, start: &[u8], end: &[u8]) -> Range<'_> {
        let mut range = Range::new(self.within(start, end).len, true);
        range.seek_before(&self.root, end);
        range
    }
}

pub(crate) fn stats_of(key: &[u8], value: &[u8]) -> Stats {
    Stats { len: 1, bytes: (key.len() + value.len()) as u64 + PAIR_OVERHEAD_BYTES }
}

impl TreeNode {
    fn empty() -> TreeNode {
        TreeNode::Leaf(Arc::default())
    }

    fn keys(&self) -> &Keys {
        match self {
            TreeNode::Leaf(leaf) => &leaf.keys,
            TreeNode::Inner(inner) => &inner.firsts,
        }
    }

    fn stats(&self) -> Stats {
        let mut sum = Stats::default();
        match self {
            TreeNode::Leaf(leaf) => leaf
                .pairs(0, leaf.values.len())
                .for_each(|(key, value)| sum.add(stats_of(key, value))),
            TreeNode::Inner(inner) => inner.children.iter().for_each(|c| sum.add(c.stats)),
        }
        sum
    }

    /// Inserts a value. If this splits the node, returns the right half.
    fn insert(
        &mut self,
        key: &[u8],
        value: &[u8],
        old: &mut Option<Stats>,
        left_bytes: &mut u64,
    ) -> Option<Split> {
        match self {
            TreeNode::Leaf(leaf) => {
                let at = leaf.keys.search(key);
                let leaf = Leaf::for_write(leaf, at.ok(), left_bytes);
                let at = match at {
                    Ok(at) => {
                        *old = Some(stats_of(key, &leaf.values[at]));
                        leaf.values[at].set(value);
                        return None;
                    }
                    Err(at) => at,
                };
                leaf.keys.insert(at, key);
                leaf.values.insert(at, value.into());
                let middle = leaf.keys.split_point(at)?;
                let right = Leaf {
                    keys: leaf.keys.split_off(middle),
                    values: leaf.values.drain(middle..).collect(),
                };
                Some(Split::new(TreeNode::Leaf(Arc::new(right))))
            }
            TreeNode::Inner(inner) => {
                let at = inner.child_for(key);
                let inner = Arc::make_mut(inner);
                if at == 0 && key < inner.firsts.get(at) {
                    inner.firsts.remove(at);
                    inner.firsts.insert(at, key);
                }
                let new = stats_of(key, value);
                let child = &mut inner.children[at];
                let split = child.node.insert(key, value, old, left_bytes);
                child.stats.replace(*old, new);
                let split = split?;
                child.stats.sub(split.right.stats);
                inner.insert(at + 1, &split.first, split.right);
                let middle = inner.firsts.split_point(at + 1)?;
                let right = Inner {
                    firsts: inner.firsts.split_off(middle),
                    children: inner.children.drain(middle..).collect(),
                };
                Some(Split::new(TreeNode::Inner(Arc::new(right))))
            }
        }
    }

    fn remove(&mut self, key: &[u8], left_bytes: &mut u64) -> Option<Value> {
        match self {
            TreeNode::Leaf(leaf) => {
                let at = leaf.keys.search(key).ok()?;
                let leaf = Leaf::for_write(leaf, Some(at), left_bytes);
                leaf.keys.remove(at);
                Some(leaf.values.remove(at))
            }
            TreeNode::Inner(inner) => {
                let at = inner.child_for(key);
                let inner = Arc::make_mut(inner);
                let removed = inner.children[at].node.remove(key, left_bytes)?;
                inner.children[at].stats.sub(stats_of(key, &removed));
                inner.shrink(at);
                Some(removed)
            }
        }
    }

    /// Merges this node with its right sibling at the same depth.
    fn absorb(&mut self, right: TreeNode) {
        match (self, right) {
            (TreeNode::Leaf(left), TreeNode::Leaf(right)) => {
                let (left, right) = (Arc::make_mut(left), Arc::unwrap_or_clone(right));
                left.keys.append(&right.keys);
                left.values.extend(right.values);
            }
            (TreeNode::Inner(left), TreeNode::Inner(right)) => {
                let (left, right) = (Arc::make_mut(left), Arc::unwrap_or_clone(right));
                left.firsts.append(&right.firsts);
                left.children.extend(right.children);
            }
            (TreeNode::Leaf(_), TreeNode::Inner(_)) | (TreeNode::Inner(_), TreeNode::Leaf(_)) => {
                unreachable!("all leaves are equally deep")
            }
        }
    }
}

impl Split {
    fn new(right: TreeNode) -> Split {
        Split {
            first: right.keys().get(0).into(),
            right: Child { stats: right.stats(), node: right },
        }
    }
}

impl Leaf {
    fn pairs(&self, from: usize, to: usize) -> impl Iterator<Item = (&[u8], &Value)> {
        (from..to).map(|at| (self.keys.get(at), &self.values[at]))
    }
}

impl Inner {
    /// Returns the child where `key` would be.
    fn child_for(&self, key: &[u8]) -> usize {
        self.firsts.search(key).unwrap_or_else(|at| at.saturating_sub(1))
    }

    fn insert(&mut self, at: usize, first: &[u8], child: Child) {
        self.firsts.insert(at, first);
        self.children.insert(at, child);
    }

    /// Called after removing a key from a child. If the child is empty, it is removed, and if it's
    /// small, it's merged with its sibling. The result must not be almost full, though, or it would
    /// soon be split again.
    fn shrink(&mut self, at: usize) {
        let keys = self.children[at].node.keys();
        if keys.len() == 0 {
            self.firsts.remove(at);
            self.children.remove(at);
            return;
        }
        if keys.len() >= WIDTH_MIN {
            return;
        }
        let fits = |left: usize| {
            self.children.get(left + 1).is_some_and(|right| {
                self.children[left].node.keys().fit_together(right.node.keys())
            })
        };
        let left = match at.checked_sub(1) {
            Some(left) if fits(left) => left,
            _ if fits(at) => at,
            _ => return,
        };
        self.firsts.remove(left + 1);
        let right = self.children.remove(left + 1);
        self.children[left].stats.add(right.stats);
        self.children[left].node.absorb(right.node);
    }
}

/// Iterates over a range in either direction, see [`Tree::range`].
#[derive(Clone, Debug)]
pub(crate) struct Range<'a> {
    left: u64,
    reverse: bool,
    /// The remaining nodes on each level, starting at the root.
    above: Vec<slice::Iter<'a, Child>>,
    leaf: Option<&'a Leaf>,
    /// The remaining keys in the current leaf.
    places: ops::Range<usize>,
}

impl<'a> Range<'a> {
    fn new(left: u64, reverse: bool) -> Range<'a> {
        Range { left, reverse, above: Vec::new(), leaf: None, places: 0..0 }
    }

    /// Goes to the first key that isn't less than `start`.
    fn seek_from(&mut self, mut node: &'a TreeNode, start: &[u8]) {
        loop {
            match node {
                TreeNode::Inner(inner) => {
                    let at = inner.child_for(start);
                    self.above.push(inner.children[at + 1..].iter());
                    node = &inner.children[at].node;
                }
                TreeNode::Leaf(leaf) => {
                    let at = leaf.keys.search(start).unwrap_or_else(|at| at);
                    (self.leaf, self.places) = (Some(leaf.as_ref()), at..leaf.values.len());
                    return;
                }
            }
        }
    }

    /// Goes to the last key before `end`, or if that's empty, to the very last one.
    fn seek_before(&mut self, mut node: &'a TreeNode, end: &[u8]) {
        loop {
            match node {
                TreeNode::Inner(inner) => {
                    let at = match end {
                        [] => inner.children.len() - 1,
                        end => inner.child_for(end),
                    };
                    self.above.push(inner.children[..at].iter());
                    node = &inner.children[at].node;
                }
                TreeNode::Leaf(leaf) => {
                    let at = match end {
                        [] => leaf.values.len(),
                        end => leaf.keys.search(end).unwrap_or_else(|at| at),
                    };
                    (self.leaf, self.places) = (Some(leaf.as_ref()), 0..at);
                    return;
                }
            }
        }
    }

    fn next_leaf(&mut self) -> Option<()> {
        let mut node = loop {
            let siblings = self.above.last_mut()?;
            let child = if self.reverse { siblings.next_back() } else { siblings.next() };
            match child {
                Some(child) => break &child.node,
                None => self.above.pop(),
            };
        };
        loop {
            match node {
                TreeNode::Leaf(leaf) => {
                    (self.leaf, self.places) = (Some(leaf.as_ref()), 0..leaf.values.len());
                    return Some(());
                }
                TreeNode::Inner(inner) => {
                    let mut children = inner.children.iter();
                    node = match self.reverse {
                        true => &children.next_back()?.node,
                        false => &children.next()?.node,
                    };
                    self.above.push(children);
                }
            }
        }
    }
}

impl<'a> Iterator for Range<'a> {
    type Item = (&'a [u8], &'a Value);

    fn next(&mut self) -> Option<Self::Item> {
        self.left = self.left.checked_sub(1)?;
        loop {
            let at = if self.reverse { self.places.next_back() } else { self.places.next() };
            match (at, self.leaf) {
                (Some(at), Some(leaf)) => return Some((leaf.keys.get(at), &leaf.values[at])),
                _ => self.next_leaf()?,
            }
        }
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        let left = usize::try_from(self.left).ok();
        (left.unwrap_or(usize::MAX), left)
    }
}

#[cfg(test)]
mod tests;
