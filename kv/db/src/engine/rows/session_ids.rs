//! Gives each session an id that no client has had before.
//!
//! Normally, that is the index of the entry that opens it, plus the [offset](ledger::offset) of
//! repairs. But a cluster that continues from older data can't know how far the lost history got,
//! nor how often the same data was restored before. So it counts on from the time of day:
//!
//! ```text
//! by index ── restore, recover ─► suspended ── the leader commits the time ─► counting
//!                                     ▲────────── restore, recover, repair ──────┘
//! ```
//!
//! The stores are restored separately and must get the same state, so only a log entry can bring the
//! time. It is in microseconds, which pass faster than sessions are opened, and still fit into the
//! 53 bits of a JavaScript or Lua number. The ids thus never overtake the clock. They would if a
//! repair skipped ahead as usual, so it takes the time again.
//!
//! The first leader takes the time from the voters that answer. No id is used twice if that time is
//! later than at any earlier restore, recovery or repair, and if clients open fewer than a million
//! sessions per second on average.
//!
//! A session that is in the saved data goes on for its own client, and other earlier ids get
//! `NOSESSION`. Sessions only survive in a cluster that has never split, through its data directory
//! or its `raftkv backup`.

use raft::Index;

use super::ledger;
use crate::command::Cf;
use crate::engine::{RegionData, WriteBatch};

const ROW: &[u8] = b"\xffi";

/// More sessions than a lost history can have opened.
const IDS_SKIPPED: u64 = 1 << 40;

/// The year 4253. Even the time of a broken clock must leave room for ids in an `i64`.
const MICROS_MAX: u64 = 1 << 56;

/// Only a cluster that continues from older data has this row, in its first region.
struct Counter {
    last: u64,
    is_suspended: bool,
}

impl Counter {
    fn of(data: &RegionData) -> Option<Counter> {
        let (last, flag) = data.value(Cf::Session, ROW)?.split_first_chunk()?;
        Some(Counter { last: u64::from_be_bytes(*last), is_suspended: flag == [1] })
    }

    fn write(self, batch: &mut WriteBatch<'_>) {
        let row = [&self.last.to_be_bytes()[..], &[self.is_suspended.into()]].concat();
        batch.put(Cf::Session, ROW, &row);
    }
}

/// Returns the highest id that the entries up to `applied` may have given out.
pub(crate) fn last(data: &RegionData, applied: Index) -> u64 {
    Counter::of(data).map_or_else(|| applied + ledger::offset(data), |counter| counter.last)
}

/// Returns the id for the session that the entry `at` opens, or `None` while ids are suspended.
pub(crate) fn take(batch: &mut WriteBatch<'_>, at: Index) -> Option<u64> {
    match Counter::of(batch.data()) {
        Some(Counter { is_suspended: true, .. }) => return None,
        Some(counter) => Counter { last: counter.last + 1, ..counter }.write(batch),
        None => {}
    }
    Some(last(batch.data(), at))
}

pub(crate) fn follow_clock(data: &RegionData) -> bool {
    Counter::of(data).is_some()
}

pub(crate) fn are_suspended(data: &RegionData) -> bool {
    Counter::of(data).is_some_and(|counter| counter.is_suspended)
}

/// Gives out no ids until [`resume`], because the history after `applied` is lost.
pub(crate) fn suspend(batch: &mut WriteBatch<'_>, applied: Index) {
    Counter { last: last(batch.data(), applied), is_suspended: true }.write(batch);
}

/// Lets suspended ids continue after this time since 1970.
pub(crate) fn resume(batch: &mut WriteBatch<'_>, micros: u64) {
    let Some(old) = Counter::of(batch.data()).filter(|it| it.is_suspended) else { return };
    let last = match micros.min(MICROS_MAX) {
        now if now > old.last => now,
        // This clock or an earlier one is wrong. It can still tell two restores apart.
        _ => old.last + IDS_SKIPPED + micros % IDS_SKIPPED,
    };
    Counter { last, is_suspended: false }.write(batch);
}
