//! Cursors for `SCAN`.
//!
//! Clients expect cursors to be 64-bit integers, which can't hold a key. So a cursor is a number
//! that stands for a key. It works on other connections, and more than once if a client didn't get
//! a reply. The last [`CURSORS_MAX`] cursors are remembered. If one is unknown (e.g. because it's
//! from a different store), there's an error, rather than a gap in the keys.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};

use bytes::Bytes;

/// This many cursors only take up a few megabytes, assuming that keys aren't very long.
const CURSORS_MAX: usize = 16 << 10;

/// And if they are, this is the limit.
const BYTES_MAX: usize = 16 << 20;

#[derive(Debug)]
pub(crate) struct Cursors {
    next: u64,
    keys: BTreeMap<u64, Bytes>,
    bytes: usize,
}

impl Cursors {
    /// Starts at a random number, so that a cursor from before a restart is most likely unknown.
    /// Some clients store cursors as floating-point numbers, so they stay below 2^53.
    pub(crate) fn new() -> Cursors {
        let random = RandomState::new().hash_one(0) >> (64 - 28);
        Cursors { next: (random + 1) << 24, keys: BTreeMap::new(), bytes: 0 }
    }

    /// Returns a new cursor for `key`.
    pub(crate) fn remember(&mut self, key: &Bytes) -> u64 {
        let cursor = self.next;
        self.next += 1;
        self.bytes += key.len();
        // A copy, or it would keep the entire reply in memory.
        self.keys.insert(cursor, Bytes::copy_from_slice(key));
        while self.keys.len() > CURSORS_MAX || (self.bytes > BYTES_MAX && self.keys.len() > 1) {
            if let Some((_, oldest)) = self.keys.pop_first() {
                self.bytes -= oldest.len();
            }
        }
        cursor
    }

    /// Returns the key for a cursor, or `None` if the cursor is unknown.
    pub(crate) fn get(&self, cursor: u64) -> Option<Bytes> {
        self.keys.get(&cursor).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_can_be_used_twice_and_the_oldest_is_forgotten() {
        let mut cursors = Cursors::new();
        let first = cursors.remember(&Bytes::from_static(b"a"));
        assert_ne!(first, 0);
        assert_eq!(cursors.get(first).as_deref(), Some(&b"a"[..]));
        assert_eq!(cursors.get(first).as_deref(), Some(&b"a"[..]));
        for _ in 0..CURSORS_MAX {
            cursors.remember(&Bytes::from_static(b"b"));
        }
        assert_eq!(cursors.get(first), None);
        assert_eq!(cursors.keys.len(), CURSORS_MAX);
    }

    #[test]
    fn long_keys_are_bounded_by_their_bytes() {
        let mut cursors = Cursors::new();
        for _ in 0..1000 {
            cursors.remember(&Bytes::from(vec![b'k'; 64 << 10]));
        }
        assert!(cursors.bytes <= BYTES_MAX);
        assert_eq!(cursors.bytes, cursors.keys.values().map(Bytes::len).sum::<usize>());
    }
}
