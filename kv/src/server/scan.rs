//! Cursors for `SCAN`.
//!
//! Clients expect cursors to be 64-bit integers, which can't hold a key. So a cursor is a number
//! that stands for a key. It works on other connections, and more than once if a client didn't get
//! a reply. If one is unknown (e.g. because it's from a different store), there's an error, rather
//! than a gap in the keys.
//!
//! At the limit, the connection with the most cursors loses one, so a busy client only displaces
//! its own. All closed connections count as one. The first to go are *passed* cursors, whose
//! successor has been used too: a scan needs just its last two, however many connections it takes.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};

use bytes::Bytes;

/// For all cursors together.
const BYTES_MAX: usize = 16 << 20;

/// Shorter keys count as this many bytes, which limits the number of cursors.
const KEY_BYTES_MIN: usize = 1 << 10;

/// Owns the cursors of closed connections. No client has this id.
const CLOSED: u64 = 0;

#[derive(Debug)]
pub(crate) struct Cursors {
    next: u64,
    all: BTreeMap<u64, Cursor>,
    /// By the id of the client.
    shares: BTreeMap<u64, Share>,
    bytes: usize,
}

#[derive(Debug)]
struct Cursor {
    key: Bytes,
    owner: u64,
    /// The cursor of the page before, or 0.
    previous: u64,
}

/// The cursors of one connection.
#[derive(Debug, Default)]
struct Share {
    passed: BTreeSet<u64>,
    current: BTreeSet<u64>,
    bytes: usize,
}

impl Cursor {
    fn bytes(&self) -> usize {
        self.key.len().max(KEY_BYTES_MIN)
    }
}

impl Cursors {
    /// Starts at a random number, so that a cursor from before a restart is most likely unknown.
    /// Some clients store cursors as floating-point numbers, so they stay below 2^53.
    pub(crate) fn new() -> Cursors {
        let random = RandomState::new().hash_one(0) >> (64 - 28);
        Cursors {
            next: (random + 1) << 24,
            all: BTreeMap::new(),
            shares: BTreeMap::new(),
            bytes: 0,
        }
    }

    /// Returns a new cursor for `key`, where a client's page at the cursor `previous` has ended.
    pub(crate) fn remember(&mut self, owner: u64, previous: u64, key: &Bytes) -> u64 {
        // A copy, or it would keep the entire reply in memory.
        let cursor = Cursor { key: Bytes::copy_from_slice(key), owner, previous };
        while self.bytes + cursor.bytes() > BYTES_MAX && self.forget_one().is_some() {}

        let number = self.next;
        self.next += 1;
        self.bytes += cursor.bytes();

        let share = self.shares.entry(owner).or_default();
        share.bytes += cursor.bytes();
        share.current.insert(number);
        self.all.insert(number, cursor);
        number
    }

    /// Returns the key at which a scan continues, or `None` if the cursor is unknown.
    pub(crate) fn resume(&mut self, number: u64) -> Option<Bytes> {
        let Cursor { key, previous, .. } = self.all.get(&number)?;
        if let Some(passed) = self.all.get(previous)
            && let Some(share) = self.shares.get_mut(&passed.owner)
            && share.current.remove(previous)
        {
            share.passed.insert(*previous);
        }
        Some(key.clone())
    }

    /// Keeps the cursors of a connection that was closed.
    pub(crate) fn disown(&mut self, owner: u64) {
        let Some(Share { passed, current, bytes }) = self.shares.remove(&owner) else { return };
        for number in passed.iter().chain(&current) {
            self.all.entry(*number).and_modify(|cursor| cursor.owner = CLOSED);
        }

        let closed = self.shares.entry(CLOSED).or_default();
        closed.passed.extend(passed);
        closed.current.extend(current);
        closed.bytes += bytes;
    }

    fn forget_one(&mut self) -> Option<()> {
        let share = self.shares.values_mut().max_by_key(|share| share.bytes)?;
        let number = share.passed.pop_first().or_else(|| share.current.pop_first())?;
        let bytes = self.all.remove(&number)?.bytes();
        share.bytes -= bytes;
        self.bytes -= bytes;
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: Bytes = Bytes::from_static(b"k");
    const CURSORS_MAX: usize = BYTES_MAX / KEY_BYTES_MIN;

    #[test]
    fn a_cursor_can_be_used_twice_and_the_oldest_is_forgotten() {
        let mut cursors = Cursors::new();
        let first = cursors.remember(1, 0, &KEY);
        assert_ne!(first, 0);
        assert_eq!([first, first].map(|it| cursors.resume(it)), [Some(KEY), Some(KEY)]);
        for _ in 0..CURSORS_MAX {
            cursors.remember(1, 0, &KEY);
        }
        assert_eq!(cursors.resume(first), None);
        assert_eq!(cursors.all.len(), CURSORS_MAX);
    }

    #[test]
    fn a_client_only_displaces_its_own_cursors_however_long_its_keys() {
        let mut cursors = Cursors::new();
        let kept = [1, 2].map(|owner| cursors.remember(owner, 0, &KEY));
        cursors.disown(2);
        for _ in 0..1000 {
            cursors.remember(3, 0, &Bytes::from(vec![b'k'; 64 << 10]));
        }
        assert_eq!(kept.map(|it| cursors.resume(it)), [Some(KEY), Some(KEY)]);
        assert!(cursors.bytes <= BYTES_MAX);
        assert_eq!(cursors.bytes, cursors.all.values().map(Cursor::bytes).sum::<usize>());
    }

    #[test]
    fn a_scan_with_a_connection_for_each_page_displaces_no_other() {
        let mut cursors = Cursors::new();
        let kept = cursors.remember(1, 0, &KEY);
        cursors.disown(1);

        let mut cursor = 0;
        for owner in 2..2 + 2 * CURSORS_MAX as u64 {
            cursor = cursors.remember(owner, cursor, &KEY);
            cursors.disown(owner);
            assert_eq!(cursors.resume(cursor), Some(KEY));
        }
        assert_eq!(cursors.resume(kept), Some(KEY));
        assert_eq!((cursors.all.len(), cursors.shares.len()), (CURSORS_MAX, 1));
    }
}
