//! Remembers which watched keys haven't been written, so that `EXEC` notices any write.
//!
//! `WATCH` gives a key a random token, or gets the one that it has. A write removes the token, and
//! `EXEC` checks that it's still there. Losing a token is always safe, since that only aborts a
//! transaction. Keys that aren't watched thus need no version, and tokens are never released.
//!
//! A token is a row of [`Cf::Session`], next to those of the [ledger](crate::engine::rows::ledger):
//!
//! | part | bytes |
//! |---|---|
//! | key | 255, `w`, and the CRC-32 of the watched key |
//! | value | the token and the time of the last `WATCH` as 8 bytes each, then the start of the watched key |

use raftstore::Region;

use crate::command::Cf;
use crate::engine::rows::ledger::{self, Facts};
use crate::engine::{RegionData, WriteBatch};

/// With more tokens in a region, the older half is removed.
pub(crate) const TOKENS_MAX: u64 = 32 << 10;

/// A token takes at most this much memory, with its share of the tree.
pub(crate) const TOKEN_BYTES_MAX: u64 = 256;

const START: &[u8] = b"\xffw";
const END: &[u8] = b"\xffx";

const TOKEN_BYTES: usize = 8;
const HEAD_BYTES: usize = TOKEN_BYTES + 8;

/// A row has this much of its key, to follow it in a split. If a longer key shares these bytes
/// with the split key, its row may stay behind, which aborts the transaction.
const KEY_BYTES_KEPT: usize = 64;

fn row_key(key: &[u8]) -> [u8; 6] {
    let [a, b, c, d] = ledger::hash(key).to_be_bytes();
    [START[0], START[1], a, b, c, d]
}

/// Returns the token of a key, in big endian.
pub(crate) fn token(data: &RegionData, key: &[u8]) -> Option<[u8; TOKEN_BYTES]> {
    data.value(Cf::Session, &row_key(key))?.first_chunk().copied()
}

/// Returns the token of a key, which is `new` if it had none.
pub(crate) fn watch(batch: &mut WriteBatch<'_>, region: &Region, key: &[u8], new: i64) -> i64 {
    // The snapshots of other regions would leave out the row.
    let is_whole = region.start_key.is_empty() && region.end_key.is_empty();
    if !is_whole && Facts::of(batch.data()).is_none() {
        return new;
    }

    let token = token(batch.data(), key).unwrap_or(new.to_be_bytes());
    if count(batch.data()) >= TOKENS_MAX {
        remove_older_half(batch);
    }

    let kept = &key[..key.len().min(KEY_BYTES_KEPT)];
    let row = [&token, &batch.time.to_be_bytes(), kept].concat();
    batch.put(Cf::Session, &row_key(key), &row);
    i64::from_be_bytes(token)
}

pub(crate) fn count(data: &RegionData) -> u64 {
    data.count(Cf::Session, START, END)
}

/// Removes half of the tokens, or a single one that is left.
pub(crate) fn remove_older_half(batch: &mut WriteBatch<'_>) {
    let mut rows = rows(batch.data());
    rows.sort_by(|(_, a), (_, b)| a.get(TOKEN_BYTES..).cmp(&b.get(TOKEN_BYTES..)));
    for (key, _) in &rows[..(rows.len() / 2).max(rows.len().min(1))] {
        batch.delete(Cf::Session, key);
    }
}

fn rows(data: &RegionData) -> Vec<(Vec<u8>, Vec<u8>)> {
    data.pairs(Cf::Session, START, END).map(|(key, row)| (key.to_vec(), row.to_vec())).collect()
}

/// Removes the token of a key that has been written.
pub(crate) fn on_write(batch: &mut WriteBatch<'_>, key: &[u8]) {
    if token(batch.data(), key).is_some() {
        batch.delete(Cf::Session, &row_key(key));
    }
}

/// Removes and returns the rows of the keys from `at` on.
pub(crate) fn split_off(batch: &mut WriteBatch<'_>, at: &[u8]) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut moved = rows(batch.data());
    moved.retain(|(_, row)| row.get(HEAD_BYTES..).is_some_and(|key| key >= at));
    for (key, _) in &moved {
        batch.delete(Cf::Session, key);
    }
    moved
}

/// Removes all tokens. A region must do this when it gains keys: a split may have left their rows
/// behind, which have missed the writes since.
pub(crate) fn clear(batch: &mut WriteBatch<'_>) {
    split_off(batch, b"");
}
