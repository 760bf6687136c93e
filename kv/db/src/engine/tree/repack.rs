//! Copies leaves and their values to new memory, so that the allocator can pack them more tightly.

use std::sync::Arc;

use super::{Leaf, Tree, TreeNode, Value};

/// Larger values have pages of their own.
const VALUE_BYTES_MAX: usize = 16 << 10;

/// A leaf that a copy has replaced.
pub(crate) struct OldLeaf {
    _leaf: Arc<Leaf>,
}

impl Tree {
    /// Copies the leaves with the keys from `start` up to `last`, or else up to the end.
    pub(crate) fn repack(&mut self, start: &[u8], last: Option<&[u8]>, old: &mut Vec<OldLeaf>) {
        self.root.repack(start, last, old);
    }
}

impl TreeNode {
    /// Leaves out whatever a snapshot shares, since a copy of that would free nothing.
    fn repack(&mut self, start: &[u8], last: Option<&[u8]>, old: &mut Vec<OldLeaf>) {
        match self {
            TreeNode::Inner(inner) => {
                let Some(inner) = Arc::get_mut(inner) else { return };
                let from = inner.child_for(start);
                let to = last.map_or(inner.children.len() - 1, |last| inner.child_for(last));
                inner.children[from..=to]
                    .iter_mut()
                    .for_each(|it| it.node.repack(start, last, old));
            }
            TreeNode::Leaf(shared) => {
                let Some(leaf) = Arc::get_mut(shared) else { return };
                let copy = |value: &Value| match value.references() {
                    1 if value.len() < VALUE_BYTES_MAX => Value::from(&**value),
                    _ => value.clone(),
                };
                let new = Leaf {
                    keys: leaf.keys.clone(),
                    values: leaf.values.iter().map(copy).collect(),
                };
                old.push(OldLeaf { _leaf: std::mem::replace(shared, Arc::new(new)) });
            }
        }
    }
}
