//! Counts the memory that clones of a tree take. Inner nodes are too few to matter.

use std::sync::Arc;

use super::{Leaf, Tree, TreeNode};

impl Tree {
    /// Returns what a write to this key would leave to the clones: its leaf and its value, if shared.
    pub(crate) fn shared_bytes(&self, key: &[u8]) -> u64 {
        let (mut node, mut is_shared) = (&self.root, false);
        let leaf = loop {
            is_shared |= node.is_shared();
            match node {
                TreeNode::Inner(inner) => node = &inner.children[inner.child_for(key)].node,
                TreeNode::Leaf(leaf) => break leaf,
            }
        };

        let value = leaf.keys.search(key).ok().map(|at| &leaf.values[at]);
        let value = value.filter(|value| is_shared || value.references() > 1);
        u64::from(is_shared) * leaf.bytes() + value.map_or(0, |value| value.len() as u64)
    }

    /// Returns the size of the leaves and values that dropping this tree would free.
    pub(crate) fn own_bytes(&self) -> u64 {
        self.root.own_bytes()
    }
}

impl TreeNode {
    fn is_shared(&self) -> bool {
        match self {
            TreeNode::Inner(inner) => Arc::strong_count(inner) > 1,
            TreeNode::Leaf(leaf) => Arc::strong_count(leaf) > 1,
        }
    }

    fn own_bytes(&self) -> u64 {
        match self {
            _ if self.is_shared() => 0,
            TreeNode::Inner(inner) => inner.children.iter().map(|it| it.node.own_bytes()).sum(),
            TreeNode::Leaf(leaf) if leaf.values.is_empty() => 0,
            TreeNode::Leaf(leaf) => {
                let own = leaf.values.iter().filter(|value| value.references() == 1);
                leaf.bytes() + own.map(|value| value.len() as u64).sum::<u64>()
            }
        }
    }
}

impl Leaf {
    fn bytes(&self) -> u64 {
        (size_of::<Leaf>() + self.keys.capacity()) as u64
    }
}
