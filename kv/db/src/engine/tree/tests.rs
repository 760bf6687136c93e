use std::collections::BTreeMap;

use super::*;
use crate::engine::keys::WIDTH_MAX;
use proptest::prelude::*;

type Model = BTreeMap<Vec<u8>, Vec<u8>>;

impl Tree {
    /// Checks the invariants in the module documentation.
    fn check(&self) {
        fn walk(node: &TreeNode, root: bool, depth: usize, leaves: &mut Vec<usize>) -> Stats {
            let keys = node.keys();
            let all: Vec<_> = (0..keys.len()).map(|at| keys.get(at)).collect();
            assert!(all.len() <= WIDTH_MAX, "no node is wider than WIDTH_MAX");
            assert!(all.is_sorted_by(|a, b| a < b), "keys ascend");
            match node {
                TreeNode::Leaf(leaf) => {
                    assert!(root || !all.is_empty(), "only a root leaf may be empty");
                    assert_eq!(all.len(), leaf.values.len(), "a value for every key");
                    leaves.push(depth);
                }
                TreeNode::Inner(inner) => {
                    assert!(!all.is_empty(), "no inner node is empty");
                    assert_eq!(all.len(), inner.children.len(), "a bound for every child");
                    for (at, child) in inner.children.iter().enumerate() {
                        let stats = walk(&child.node, false, depth + 1, leaves);
                        assert_eq!(stats, child.stats, "stats are the sums");
                        let (least, most) = bounds(&child.node);
                        assert!(all[at] <= least, "a bound is not above its keys");
                        if let Some(right) = all.get(at + 1) {
                            assert!(most < *right, "a bound is above all keys left of it");
                        }
                    }
                }
            }
            node.stats()
        }
        fn bounds(node: &TreeNode) -> (&[u8], &[u8]) {
            match node {
                TreeNode::Leaf(leaf) => (leaf.keys.get(0), leaf.keys.get(leaf.keys.len() - 1)),
                TreeNode::Inner(inner) => {
                    let last = inner.children.len() - 1;
                    (bounds(&inner.children[0].node).0, bounds(&inner.children[last].node).1)
                }
            }
        }
        let mut leaves = Vec::new();
        assert_eq!(walk(&self.root, true, 0, &mut leaves), self.stats, "stats are the sums");
        assert!(leaves.windows(2).all(|w| w[0] == w[1]), "all leaves are equally deep");
    }

    fn put(&mut self, key: &[u8], value: &[u8]) -> Option<Vec<u8>> {
        let old = self.value(key).map(<[u8]>::to_vec);
        assert_eq!(self.insert(key, value), old.as_ref().map(|old| stats_of(key, old)));
        old
    }

    fn value(&self, key: &[u8]) -> Option<&[u8]> {
        self.get(key).map(|value| &**value)
    }
}

/// Compares the entire tree, its totals, and a range in both directions.
fn assert_same(tree: &Tree, model: &Model, start: &[u8], end: &[u8]) {
    tree.check();
    Tree::prefetch(&[
        (&Tree::default(), start),
        (tree, b""),
        (tree, start),
        (tree, end),
        (tree, &[255; 9]),
    ]);
    let all: Vec<_> = tree.range(b"", b"").prefetching().map(|(k, v)| (k, &**v)).collect();
    let expected: Vec<_> = model.iter().map(|(k, v)| (&k[..], &v[..])).collect();
    assert_eq!(all, expected);
    let inside = |k: &[u8]| k >= start && (end.is_empty() || k < end);
    let mut expected: Vec<_> = model.keys().map(Vec::as_slice).filter(|k| inside(k)).collect();
    assert_eq!(tree.within(start, end).len, expected.len() as u64);
    assert_eq!(tree.range(start, end).size_hint().0, expected.len());
    assert_eq!(tree.range(start, end).map(|(k, _)| k).collect::<Vec<_>>(), expected);
    expected.reverse();
    assert_eq!(tree.range_back(start, end).map(|(k, _)| k).collect::<Vec<_>>(), expected);
}

#[derive(Clone, Debug)]
enum Step {
    Put(u16),
    Append(u16),
    Remove(u16),
    RemoveFrom(u16, u16),
    Snapshot,
    Drop(prop::sample::Index),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let key = 0..400u16;
    prop::collection::vec(
        prop_oneof![
            12 => key.clone().prop_map(Step::Put),
            6 => (0..8u16).prop_map(|key| Step::Append(50 * key)),
            6 => key.clone().prop_map(Step::Remove),
            1 => (key, 0..150u16).prop_map(|(from, len)| Step::RemoveFrom(from, len)),
            1 => Just(Step::Snapshot),
            1 => any::<prop::sample::Index>().prop_map(Step::Drop),
        ],
        0..600,
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    /// Compares the tree with a `BTreeMap`, and checks that clones aren't affected
    /// by later changes.
    #[test]
    fn equals_a_sorted_map_with_copies_held(steps in steps(), start in 0..400u16, len in 0..400u16) {
        let name = |key: u16| format!("{key:03}").into_bytes();
        let (from, to) = (name(start), name(start.saturating_add(len)));
        let (mut tree, mut model) = (Tree::default(), Model::new());
        let mut held: Vec<(Tree, Model)> = Vec::new();
        for (at, step) in steps.into_iter().enumerate() {
            match step {
                Step::Put(key) => {
                    let value = vec![b'v'; at % 50];
                    let old = tree.put(&name(key), &value);
                    prop_assert_eq!(old, model.insert(name(key), value));
                }
                Step::Append(key) => {
                    let more = vec![at as u8; at % 300];
                    if let Some(value) = model.get_mut(&name(key)) {
                        value.extend(&more);
                        tree.patch(&name(key), (0, b""), &more);
                    }
                }
                Step::Remove(key) => {
                    let old = tree.remove(&name(key)).map(|old| old.to_vec());
                    prop_assert_eq!(old, model.remove(&name(key)));
                }
                Step::RemoveFrom(key, len) => {
                    for key in key..key + len {
                        let old = tree.remove(&name(key)).map(|old| old.to_vec());
                        prop_assert_eq!(old, model.remove(&name(key)));
                    }
                }
                Step::Snapshot => held.push((tree.clone(), model.clone())),
                Step::Drop(which) if !held.is_empty() => {
                    let (tree, model) = held.swap_remove(which.index(held.len()));
                    assert_same(&tree, &model, &from, &to);
                }
                Step::Drop(_) => {}
            }
            let key = name(at as u16 % 400);
            prop_assert_eq!(tree.value(&key), model.get(&key).map(Vec::as_slice));
        }
        held.push((tree, model));
        for (tree, model) in &held {
            assert_same(tree, model, &from, &to);
            assert_same(tree, model, b"", &from);
            assert_same(tree, model, &to, b"");
        }
    }
}

/// Some keys are prefixes of others, and the order causes many splits and merges.
#[test]
fn ascending_descending_and_nested_keys_keep_the_invariants() {
    let ascending: Vec<Vec<u8>> = (0..5000u32).map(|i| i.to_be_bytes().to_vec()).collect();
    let descending = ascending.iter().rev().cloned().collect::<Vec<_>>();
    let nested = (0..2000usize).map(|len| vec![0; len]).collect::<Vec<_>>();
    // Only a few of these long keys fit into a node.
    let long = (0..2000u32).map(|i| [&vec![0; 3000][..], &i.to_be_bytes()].concat());
    let long = long.collect::<Vec<_>>();
    for keys in [&ascending, &descending, &nested, &long] {
        let (mut tree, mut model) = (Tree::default(), Model::new());
        for key in keys {
            tree.put(key, b"x");
            model.insert(key.clone(), b"x".to_vec());
        }
        assert_same(&tree, &model, &keys[700], &keys[1500]);
        for key in keys.iter().step_by(3).chain(&keys[1000..1900]) {
            assert_eq!(tree.remove(key).is_some(), model.remove(key).is_some());
        }
        assert_same(&tree, &model, &keys[1500], &keys[700]);
        for key in keys {
            tree.remove(key);
        }
        assert_same(&tree, &Model::new(), b"", b"");
        assert_eq!(tree.stats(), Stats::default());
        assert_eq!(tree.root.keys().len(), 0, "an empty tree is one empty leaf");
    }
}

/// As when a client imports sorted data.
#[test]
fn ascending_keys_fill_their_leaves() {
    let mut tree = Tree::default();
    for i in 0..10_000u32 {
        tree.put(&i.to_be_bytes(), b"");
    }
    fn leaves(node: &TreeNode) -> usize {
        match node {
            TreeNode::Leaf(_) => 1,
            TreeNode::Inner(inner) => inner.children.iter().map(|c| leaves(&c.node)).sum(),
        }
    }
    assert!(leaves(&tree.root) <= 10_000 / (WIDTH_MAX - 1) + 1);
}

/// Tests that shared nodes are copied exactly once, and others never.
#[test]
fn writes_copy_only_shared_nodes() {
    let mut tree = Tree::default();
    for i in 0..1000u32 {
        tree.put(&i.to_be_bytes(), b"old");
    }
    let leaf = |tree: &Tree| {
        let mut node = &tree.root;
        loop {
            match node {
                TreeNode::Inner(inner) => node = &inner.children[0].node,
                TreeNode::Leaf(leaf) => return Arc::as_ptr(leaf),
            }
        }
    };
    let before = leaf(&tree);
    tree.put(&0u32.to_be_bytes(), b"new");
    assert_eq!(leaf(&tree), before, "changed in place");
    let snapshot = tree.clone();
    tree.remove(b"not there");
    assert_eq!(leaf(&tree), before, "a miss copies nothing");
    tree.put(&0u32.to_be_bytes(), b"newer");
    let copied = leaf(&tree);
    assert_ne!(copied, before, "shared, so copied");
    tree.put(&1u32.to_be_bytes(), b"newer");
    assert_eq!(leaf(&tree), copied, "copied once");
    assert_eq!(snapshot.value(&0u32.to_be_bytes()), Some(&b"new"[..]));
}

/// The allocator's next size is a quarter larger.
#[test]
fn a_leaf_and_its_reference_counts_fit_into_a_kibibyte() {
    assert!(size_of::<Leaf>() + 2 * size_of::<usize>() <= 1024);
}

/// Builds a tree from the bottom, and a model with the same pairs.
fn built(keys: impl Iterator<Item = Vec<u8>>) -> (Tree, Model) {
    let (mut builder, mut model) = (TreeBuilder::default(), Model::new());
    for (at, key) in keys.enumerate() {
        let value = at.to_string().into_bytes();
        builder.push(&key, value[..].into());
        model.insert(key, value);
    }
    (builder.finish(), model)
}

/// Nodes take 28 short keys, or only two or three long ones. The sizes are around full levels.
#[test]
fn a_built_tree_of_any_size_can_be_modified() {
    let short = [0, 1, 28, 29, 784, 785, 813, 21_953].map(|len| (0, len));
    let long = (1..30).flat_map(|len| [(3000, len), (9000, len)]);
    for (prefix, len) in short.into_iter().chain(long) {
        let name = |key: u32| [&vec![0; prefix][..], &key.to_be_bytes()].concat();
        let (mut tree, mut model) = built((0..len).map(|key| name(2 * key + 1)));
        assert_same(&tree, &model, &name(len / 2), &name(len));

        for key in (0..2 * len).step_by(3).map(name) {
            assert_eq!(tree.put(&key, b"new"), model.insert(key, b"new".to_vec()));
        }
        for key in (len / 2..2 * len).rev().map(name) {
            assert_eq!(tree.remove(&key).map(|old| old.to_vec()), model.remove(&key));
        }
        assert_same(&tree, &model, &name(1), &name(len));
    }
}

proptest! {
    #[test]
    fn a_builder_accepts_unsorted_and_repeated_keys(lags in prop::collection::vec(0..5usize, 0..300)) {
        let keys = lags.iter().enumerate().map(|(at, lag)| vec![0; at.saturating_sub(lag * lag)]);
        let (tree, model) = built(keys);
        assert_same(&tree, &model, &[0; 20], &[0; 100]);
    }
}

/// Both halves must also take further writes, and a copy from before must not change.
#[test]
fn a_split_equals_that_of_a_sorted_map() {
    let name = |key: u32| format!("{key:05}").into_bytes();
    for seed in 0..60 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let keys = [1, 40, 400, 8000][seed as usize % 4];
        let mut edit = |tree: &mut Tree, model: &mut Model, edits: u32| {
            for _ in 0..edits {
                let (key, value) = (name(rng.u32(..keys)), vec![b'v'; rng.usize(..20)]);
                match rng.u8(..4) {
                    0 => assert_eq!(tree.remove(&key).is_some(), model.remove(&key).is_some()),
                    _ => assert_eq!(tree.put(&key, &value), model.insert(key, value)),
                }
            }
        };
        let (mut whole, mut all) = (Tree::default(), Model::new());
        edit(&mut whole, &mut all, keys);

        for at in [0, 1, seed as u32 * 131 % keys, keys - 1, keys].map(name) {
            let (mut left, mut before) = (whole.clone(), all.clone());
            let (right, after) = (left.split_off(&at), before.split_off(&at));
            for (mut tree, mut model) in [(left, before), (right, after)] {
                assert_same(&tree, &model, b"", &at);
                edit(&mut tree, &mut model, keys.min(100));
                assert_same(&tree, &model, &at, b"");
            }
        }
        assert_same(&whole, &all, b"", b"");
    }
}

#[test]
fn each_byte_belongs_to_the_key_of_its_pair() {
    let mut tree = Tree::default();
    assert_eq!(tree.key_at(0), None);
    for key in 0..5000 {
        tree.put(format!("{:04}", key * 7 % 5000).as_bytes(), &vec![b'v'; key % 90]);
    }

    let mut first = 0;
    for (key, value) in tree.range(b"", b"") {
        let next = first + stats_of(key, value).bytes;
        assert_eq!([first, next - 1].map(|byte| tree.key_at(byte)), [Some(key); 2]);
        first = next;
    }
    assert_eq!(tree.key_at(first), None);
}

#[test]
fn a_value_is_only_overwritten_in_place_if_nothing_shares_it() {
    let mut tree = Tree::default();
    let address = |tree: &Tree| tree.value(b"k").map(<[u8]>::as_ptr);
    tree.put(b"k", b"1");
    let first = address(&tree);
    tree.put(b"k", b"2");
    assert_eq!(address(&tree), first);

    let snapshot = tree.clone();
    tree.put(b"k", b"3");
    let response = tree.get(b"k").cloned();
    tree.put(b"k", b"4");
    let seen = [snapshot.value(b"k"), response.as_deref(), tree.value(b"k")];
    assert_eq!(seen.map(Option::unwrap), [b"2", b"3", b"4"]);
}
