//! All keys of a tree node, in a single buffer.
//!
//! ```text
//! bytes │ user:anna user:bert user:carl │    ends  │ 9 │ 18 │ 27 │
//! shared "user:"                             heads │ anna │ bert │ carl │
//! ```
//!
//! Searching a contiguous buffer is much faster than following a pointer per key, which would mean
//! a cache miss for each comparison. Keys in the same node tend to share a prefix, which is only
//! compared once (`shared`). The seven bytes after it are also stored as integers, so most searches
//! compare these, and then at most one key. Nodes are also cheaper to copy, since all of their keys
//! are in one place.
//!
//! Everything except `bytes` is part of the node itself. If the prefix is short and the rest of a
//! key fits into its head, a search follows no pointer at all.

use std::cmp::Ordering;

use arrayvec::ArrayVec;

/// Keys per node. Lookups are faster in larger nodes, but copying and modifying them
/// is more expensive.
pub(super) const WIDTH_MAX: usize = 32;

/// Smaller nodes are merged with a sibling, if possible.
pub(super) const WIDTH_MIN: usize = WIDTH_MAX / 4;

/// For all keys of a node together. If they take up more, the node is split even if there are
/// few of them.
const KEY_BYTES_MAX: usize = 8 << 10;

/// Smaller nodes are never split, however long their keys are. Both halves need at least two
/// children, or the tree could grow higher and higher.
const SPLIT_WIDTH_MIN: usize = 4;

/// A node keeps its own copy of a prefix up to this length. With this, a leaf just fits into 1 KiB.
const PREFIX_BYTES_MAX: usize = 32;

/// The number of a key's bytes in its head.
const HEAD_BYTES: usize = 7;

/// One item for each key of a node, with room for the key that causes a split.
pub(super) type Slots<T> = ArrayVec<T, { WIDTH_MAX + 1 }>;

#[derive(Clone, Debug, Default)]
pub(super) struct Keys {
    /// All keys have this many bytes in common, and possibly more.
    shared: usize,
    /// A copy of those bytes, if they fit.
    prefix: [u8; PREFIX_BYTES_MAX],
    /// For each key, the bytes after that, see [`head`].
    heads: Slots<u64>,
    ends: Slots<u32>,
    bytes: Vec<u8>,
}

/// Converts the first seven bytes to an integer, padded with zeros and followed by the length (at
/// most 8). If two heads differ, they have the same order as their keys. If not, the keys are
/// either equal, or both are longer and need to be compared.
fn head(bytes: &[u8]) -> u64 {
    if let Some(chunk) = bytes.first_chunk() {
        return u64::from_be_bytes(*chunk) & !0xff | 8;
    }
    let padded = bytes.iter().rev().fold(0, |head, &byte| head >> 8 | u64::from(byte) << 56);
    padded | bytes.len() as u64
}

/// Returns the length of the common prefix of `a` and `b`.
fn common(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

impl Keys {
    pub(super) fn len(&self) -> usize {
        self.ends.len()
    }

    /// Returns the size of the buffer.
    pub(super) fn capacity(&self) -> usize {
        self.bytes.capacity()
    }

    /// Gives the buffer this size, which must hold the keys.
    pub(super) fn grow_to(&mut self, capacity: usize) {
        self.bytes.reserve_exact(capacity - self.bytes.len());
    }

    pub(super) fn get(&self, at: usize) -> &[u8] {
        &self.bytes[self.start(at)..self.ends[at] as usize]
    }

    /// Returns the position of a key, or where it would have to be inserted.
    pub(super) fn search(&self, key: &[u8]) -> Result<usize, usize> {
        let shared = self.prefix.get(..self.shared).unwrap_or_else(|| &self.bytes[..self.shared]);
        let Some(rest) = key.strip_prefix(shared) else {
            return Err(if key < shared { 0 } else { self.len() });
        };

        // A short rest is the end of the key's last word, which saves the loop in `head`.
        let wanted = match (key.last_chunk(), rest.len()) {
            (Some(word), len @ 1..=HEAD_BYTES) => {
                u64::from_be_bytes(*word) << (64 - 8 * len) | len as u64
            }
            _ => head(rest),
        };
        let mut low = self.heads.partition_point(|&head| head < wanted);
        if rest.len() <= HEAD_BYTES {
            return if self.heads.get(low) == Some(&wanted) { Ok(low) } else { Err(low) };
        }

        let mut high = low + self.heads[low..].iter().take_while(|&&head| head == wanted).count();
        while low < high {
            let middle = (low + high) / 2;
            match self.get(middle).cmp(key) {
                Ordering::Less => low = middle + 1,
                Ordering::Greater => high = middle,
                Ordering::Equal => return Ok(middle),
            }
        }
        Err(low)
    }

    pub(super) fn insert(&mut self, at: usize, key: &[u8]) {
        let start = self.start(at);
        self.bytes.extend_from_slice(key);
        self.bytes[start..].rotate_right(key.len());
        self.ends.insert(at, start as u32);
        self.ends[at..].iter_mut().for_each(|end| *end += key.len() as u32);
        // The other keys share the prefix, so it's enough to compare one of them.
        let other = if at == 0 { 1 } else { 0 };
        let shared =
            if self.len() == 1 { key.len() } else { common(key, self.get(other)).min(self.shared) };
        if shared == self.shared {
            self.heads.insert(at, head(&key[shared..]));
        } else {
            self.share(shared);
        }
    }

    pub(super) fn remove(&mut self, at: usize) {
        let (start, end) = (self.start(at), self.ends.remove(at) as usize);
        self.bytes.drain(start..end);
        self.ends[at..].iter_mut().for_each(|e| *e -= (end - start) as u32);
        self.heads.remove(at);
        if self.ends.is_empty() {
            self.shared = 0;
        }
    }

    /// Splits the keys, and returns the second part.
    pub(super) fn split_off(&mut self, at: usize) -> Keys {
        let start = self.start(at);
        let mut right = Keys::default();
        right.ends.extend(self.ends.drain(at..).map(|end| end - start as u32));
        right.bytes.extend(self.bytes.drain(start..));
        self.share_all();
        right.share_all();
        right
    }

    /// Appends keys. They must all be greater than the existing ones.
    pub(super) fn append(&mut self, right: &Keys) {
        let len = self.bytes.len() as u32;
        self.ends.extend(right.ends.iter().map(|end| len + end));
        self.bytes.extend_from_slice(&right.bytes);
        self.share_all();
    }

    /// Appends a key to a node under construction, which can't be searched before [`Keys::take`].
    pub(super) fn push(&mut self, key: &[u8]) {
        self.bytes.extend_from_slice(key);
        self.ends.push(self.bytes.len() as u32);
    }

    /// Moves all keys into a buffer of exactly their size.
    pub(super) fn take(&mut self) -> Keys {
        let mut keys =
            Keys { ends: self.ends.take(), bytes: self.bytes.split_off(0), ..Keys::default() };
        keys.share_all();
        keys
    }

    /// Reads from each cache line that a search needs, and returns a meaningless number.
    pub(super) fn touch(&self) -> u64 {
        let start = self.shared as u64 ^ u64::from(self.prefix[0]);
        self.heads.iter().step_by(8).fold(start, |sum, head| sum ^ head)
    }

    /// Returns whether a node under construction has enough keys. An eighth stays free, so that
    /// the first inserts don't split every node.
    pub(super) fn is_filled(&self) -> bool {
        self.len() >= WIDTH_MAX / 8 * 7
            || (self.bytes.len() >= KEY_BYTES_MAX / 8 * 7 && self.len() >= SPLIT_WIDTH_MIN / 2)
    }

    /// Returns whether the two nodes can be merged, with some room to spare.
    pub(super) fn fit_together(&self, right: &Keys) -> bool {
        self.len() + right.len() <= WIDTH_MAX * 3 / 4
            && self.bytes.len() + right.bytes.len() <= KEY_BYTES_MAX / 2
    }

    /// Returns where to split a node after inserting a key at `at`, or `None` if there's no need.
    /// That's normally the middle. If the key was appended, it's the end, so that inserting keys in
    /// ascending order results in full nodes.
    pub(super) fn split_point(&self, at: usize) -> Option<usize> {
        let len = self.len();
        let full = len > WIDTH_MAX || self.bytes.len() > KEY_BYTES_MAX;
        if !full || len < SPLIT_WIDTH_MIN {
            return None;
        }
        Some(if at + 1 == len { len - 2 } else { len / 2 })
    }

    fn start(&self, at: usize) -> usize {
        at.checked_sub(1).map_or(0, |before| self.ends[before] as usize)
    }

    /// Updates `shared`. As keys are sorted, it's enough to compare the first and the last one.
    fn share_all(&mut self) {
        let shared = match self.len() {
            0 => 0,
            len => common(self.get(0), self.get(len - 1)),
        };
        self.share(shared);
    }

    fn share(&mut self, shared: usize) {
        self.shared = shared;
        if let Some(prefix) = self.prefix.get_mut(..shared) {
            prefix.copy_from_slice(&self.bytes[..shared]);
        }
        self.heads = (0..self.len()).map(|at| head(&self.get(at)[shared..])).collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn check(keys: &Keys) {
        let all: Vec<&[u8]> = (0..keys.len()).map(|at| keys.get(at)).collect();
        assert!(all.iter().all(|key| key.starts_with(&keys.bytes[..keys.shared])));
        let heads: Vec<u64> = all.iter().map(|key| head(&key[keys.shared..])).collect();
        assert_eq!(keys.heads[..], heads);
    }

    /// With so few letters, common prefixes are likely.
    fn key() -> impl Strategy<Value = Vec<u8>> {
        let letter = prop::sample::select(&[0u8, 0, 1, b'a', 255][..]);
        let long = prop::collection::vec(letter.clone(), 0..14);
        let prefixed = long.clone().prop_map(|key| [b"prefix", &key[..]].concat());
        prop_oneof![2 => prefixed, 1 => long]
    }

    proptest! {
        #[test]
        fn different_heads_sort_like_their_keys(a in key(), b in key()) {
            match head(&a).cmp(&head(&b)) {
                Ordering::Equal => prop_assert!(a == b || a.len().min(b.len()) > HEAD_BYTES),
                different => prop_assert_eq!(different, a.cmp(&b)),
            }
        }

        #[test]
        fn equals_a_sorted_vector(
            steps in prop::collection::vec((key(), 0..4u8), 0..60),
            probes in prop::collection::vec(key(), 10),
            prefix in prop_oneof![Just(0), 0..PREFIX_BYTES_MAX + 8],
        ) {
            let prefixed = |key: Vec<u8>| [vec![b'p'; prefix], key].concat();
            let (mut keys, mut model) = (Keys::default(), Vec::<Vec<u8>>::new());
            for (key, what) in steps {
                let key = prefixed(key);
                let found = keys.search(&key);
                prop_assert_eq!(found, model.binary_search(&key));
                match (what, found) {
                    (3, _) => {
                        let at = found.unwrap_or_else(|at| at);
                        let right = keys.split_off(at);
                        check(&keys);
                        check(&right);
                        keys.append(&right);
                    }
                    (2, Ok(at)) => {
                        keys.remove(at);
                        model.remove(at);
                    }
                    (_, Err(at)) if keys.len() <= WIDTH_MAX => {
                        keys.insert(at, &key);
                        model.insert(at, key);
                    }
                    _ => {}
                }
                check(&keys);
                prop_assert!((0..keys.len()).map(|at| keys.get(at)).eq(model.iter()));
            }
            for probe in probes.into_iter().map(prefixed) {
                prop_assert_eq!(keys.search(&probe), model.binary_search(&probe));
            }
        }
    }
}
