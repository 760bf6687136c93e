//! A value in a tree, shared with snapshots and responses.
//!
//! A value that has been appended to keeps up to a quarter of its size as spare room, so that
//! `APPEND` takes time in proportion to what it adds.

use std::ops::Deref;
use std::sync::Arc;

/// A shorter value is copied by each append, which takes less time than finding its key.
const GROWING_BYTES_MIN: usize = 512;

/// A string of bytes that is cheap to clone. Clones never see each other's changes.
#[derive(Clone, Debug)]
pub(crate) enum Value {
    Exact(Arc<[u8]>),
    /// Has been appended to, and has room for more.
    Growing(Arc<Vec<u8>>),
}

// A leaf only just fits into 1 KiB.
const _: () = assert!(size_of::<Value>() == size_of::<Arc<[u8]>>());

impl Value {
    /// Replaces the bytes, in the same memory if they have the same length and there is no clone.
    pub(super) fn set(&mut self, new: &[u8]) {
        if let Value::Exact(shared) = self
            && shared.len() == new.len()
            && let Some(bytes) = Arc::get_mut(shared)
        {
            bytes.copy_from_slice(new);
        } else {
            *self = Value::from(new);
        }
    }

    /// Overwrites the bytes at an offset, and appends `more`. That takes amortized time proportional
    /// to their number, unless there is a clone. Returns whether the value had to be copied.
    pub(super) fn patch(&mut self, (offset, inside): (usize, &[u8]), more: &[u8]) -> bool {
        let mut is_copied = !more.is_empty() && self.append(more);
        if !inside.is_empty() {
            is_copied |= self.references() > 1;
            let bytes = match self {
                Value::Exact(bytes) => Arc::make_mut(bytes),
                Value::Growing(bytes) => Arc::make_mut(bytes).as_mut_slice(),
            };
            bytes[offset..offset + inside.len()].copy_from_slice(inside);
        }
        is_copied
    }

    fn append(&mut self, more: &[u8]) -> bool {
        let len = self.len() + more.len();
        // The spare room counts towards the memory limit, so it's less than `Vec` would take.
        let capacity = len + len / 4;

        if let Value::Growing(shared) = self
            && let Some(bytes) = Arc::get_mut(shared)
        {
            if bytes.capacity() < len {
                bytes.reserve_exact(capacity - bytes.len());
            }
            bytes.extend_from_slice(more);
            return false;
        }

        let mut bytes = Vec::with_capacity(capacity);
        bytes.extend_from_slice(self);
        bytes.extend_from_slice(more);
        *self = match len {
            ..GROWING_BYTES_MIN => Value::Exact(bytes.into()),
            _ => Value::Growing(Arc::new(bytes)),
        };
        true
    }

    /// Returns the reference count.
    pub(super) fn references(&self) -> usize {
        match self {
            Value::Exact(bytes) => Arc::strong_count(bytes),
            Value::Growing(bytes) => Arc::strong_count(bytes),
        }
    }
}

impl From<&[u8]> for Value {
    #[inline]
    fn from(bytes: &[u8]) -> Value {
        // Empty values need no allocation. The index of expiries has one for each key.
        Value::Exact(if bytes.is_empty() { Arc::default() } else { bytes.into() })
    }
}

impl Deref for Value {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            Value::Exact(bytes) => bytes,
            Value::Growing(bytes) => bytes,
        }
    }
}

impl AsRef<[u8]> for Value {
    fn as_ref(&self) -> &[u8] {
        self
    }
}
