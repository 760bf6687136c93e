//! Copies leaves and their values to new memory, so that the allocator can pack them more tightly.

use std::sync::Arc;

use super::{Leaf, Tree, TreeNode, Value};

/// What to copy, and what that has saved.
pub(crate) struct Repacking {
    /// Values of this size stay where they are.
    pub(crate) large_bytes: usize,
    /// Whether the leaves lose their spare room for keys. They then have other sizes, and so need new
    /// pages before the old ones are free.
    pub(crate) may_trim: bool,
    pub(crate) trimmed_bytes: usize,
}

/// The copying of the keys from `start` up to `last`, or else up to the end.
struct Repack<'a> {
    start: &'a [u8],
    last: Option<&'a [u8]>,
    how: &'a mut Repacking,
    /// The old leaves stay until the end, so that no copy takes their place.
    old: Vec<Arc<Leaf>>,
    has_met_shared: bool,
}

impl Tree {
    /// Copies the leaves from `start` up to `last`, and their small values. It leaves
    /// out what a clone shares, since that would free nothing, and returns whether there is any.
    pub(crate) fn repack(
        &mut self,
        start: &[u8],
        last: Option<&[u8]>,
        how: &mut Repacking,
    ) -> bool {
        let mut job = Repack { start, last, how, old: Vec::new(), has_met_shared: false };
        job.has_met_shared |= job.copy(&mut self.root).is_none();
        job.has_met_shared
    }
}

impl Repack<'_> {
    /// Returns `None` if the node is shared.
    fn copy(&mut self, node: &mut TreeNode) -> Option<()> {
        match node {
            TreeNode::Inner(inner) => {
                let inner = Arc::get_mut(inner)?;
                let from = inner.child_for(self.start);
                let to = self.last.map_or(inner.children.len() - 1, |last| inner.child_for(last));
                for child in &mut inner.children[from..=to] {
                    self.has_met_shared |= self.copy(&mut child.node).is_none();
                }
            }
            TreeNode::Leaf(shared) => {
                let leaf = Arc::get_mut(shared)?;
                let values = leaf.pairs(0, leaf.values.len()).map(|(key, value)| {
                    let is_within = self.start <= key && self.last.is_none_or(|last| key <= last);
                    let must_move = is_within && (1..self.how.large_bytes).contains(&value.len());
                    let is_shared = value.references() > 1;
                    self.has_met_shared |= must_move && is_shared;
                    if must_move && !is_shared { Value::from(&**value) } else { value.clone() }
                });
                let mut new = Leaf { keys: leaf.keys.clone(), values: values.collect() };
                if !self.how.may_trim {
                    new.keys.grow_to(leaf.keys.capacity());
                }
                self.how.trimmed_bytes += leaf.keys.capacity().saturating_sub(new.keys.capacity());
                self.old.push(std::mem::replace(shared, Arc::new(new)));
            }
        }
        Some(())
    }
}
