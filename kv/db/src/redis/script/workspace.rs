//! The copy of some keys on which scripts run. Commands do the same here as in the state machine,
//! since both use [`execute::run`].
//!
//! A key that wasn't copied seems not to exist, and is noted as *missing*. The run is then
//! worthless, but it goes on for a moment to find further keys for the next one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use raftstore::Region;

use super::Pace;
use crate::command::{Cf, Condition, Expiry, Op, OpResult, REQUEST_BYTES_MAX};
use crate::engine::{Savepoint, WriteBatch};
use crate::machine::execute::expiry::Deadline;
use crate::machine::execute::rules::{CANCELLED, Cancelled};
use crate::machine::execute::{self, ReadBudget};

/// How long a program may go on once it has missed a key.
const TIME_AFTER_MISS: Duration = Duration::from_millis(20);

/// Ends a program in a simulation, whose clock stands still meanwhile. Real time is up long before.
const POLLS_PER_MS_MAX: u128 = 20_000;

/// The keys that a program may name, read or write.
pub(crate) const KEYS_MAX: usize = 16 << 10;

pub(crate) const TOO_MANY_KEYS: &str = "ERR a script can use at most 16384 keys";
const TOO_SLOW: &str = "ERR the script was stopped after running for 1 s";
/// No client sees this, since the program starts over at [`Pace::Large`].
const NEEDS_MEMORY: &str = "ERR the script needs more memory";
const TOO_LARGE: &str = "ERR the keys that a script uses and the values that it writes have more than \
    8388608 bytes";

/// The clocks of two regions count as equal if they differ by at most this many milliseconds.
const SKEW_MAX: u64 = 100;

/// A key as it was read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Found {
    pub(crate) value: Option<Bytes>,
    /// Both as in [`Op::ExpiresAt`].
    pub(crate) expires: i64,
    pub(crate) remaining: i64,
}

impl Found {
    /// Returns the key's deadline for a copy whose time is `now`, in milliseconds since 1970.
    fn deadline(&self, now: u64) -> Option<Deadline> {
        let wall = u64::try_from(self.expires).ok()?;
        let time = now.saturating_add_signed(self.remaining);
        let time = if time.abs_diff(wall) <= SKEW_MAX { wall } else { time };
        // The key existed when it was read, and the commit checks that it still does.
        Some(Deadline { time: time.max(now + 1), wall: Some(wall) })
    }
}

/// The keys that were written, and whether their values were, rather than only their deadlines.
type Writes = BTreeMap<Bytes, bool>;

/// What [`Workspace::roll_back`] returns to.
pub(crate) struct Mark {
    data: Savepoint,
    undo: usize,
    riders: usize,
}

pub(crate) struct Workspace<'a, 'b> {
    data: &'a mut WriteBatch<'b>,
    region: &'a Region,
    found: &'a BTreeMap<Bytes, Found>,
    clock: &'a dyn Fn() -> Duration,
    /// What `TIME` returns, in microseconds since 1970.
    pub(crate) time_of_day: u64,
    /// The found keys on which any result depends.
    checked: BTreeSet<&'a Bytes>,
    /// Those of earlier programs.
    writes: Writes,
    /// The operations that are left to the commit, see [`Workspace::ride`].
    pub(crate) riders: Vec<Op>,
    pub(crate) has_missed: bool,
    pub(crate) usage: Usage,
}

/// What the current program has done.
#[derive(Default)]
pub(crate) struct Usage {
    /// For `math.random` in the current script.
    pub(crate) seed: u64,
    /// All keys but those that it has only overwritten.
    pub(crate) reads: BTreeSet<Bytes>,
    writes: Writes,
    /// Each change of `writes`, with what it had for the key before.
    undo: Vec<(Bytes, Option<bool>)>,
    key_bytes: usize,
    /// The size of the copy before it began.
    bytes_before: u64,
    pace: Pace,
    /// See [`Pace::memory`].
    pub(crate) memory_max: u64,
    /// When the time of its pace is up.
    until: Duration,
    /// Set by [`Workspace::shorten`].
    cutoff: Option<Duration>,
    polls_left: u128,
    stop: Option<&'static str>,
}

impl<'a, 'b> Workspace<'a, 'b> {
    /// Copies the keys into an empty region, whose time must be the time of day.
    pub(crate) fn new(
        data: &'a mut WriteBatch<'b>,
        region: &'a Region,
        found: &'a BTreeMap<Bytes, Found>,
        clock: &'a dyn Fn() -> Duration,
    ) -> Workspace<'a, 'b> {
        for (key, found) in found {
            found.value.iter().for_each(|value| _ = data.put(Cf::Default, key, value));
            found.deadline(data.time).iter().for_each(|deadline| deadline.write(data, key));
        }
        Workspace {
            data,
            region,
            found,
            clock,
            time_of_day: 0,
            checked: BTreeSet::new(),
            writes: Writes::new(),
            riders: Vec::new(),
            has_missed: false,
            usage: Usage::default(),
        }
    }

    pub(crate) fn begin(&mut self, seed: u64, pace: Pace, memory_max: u64) {
        self.usage =
            Usage { seed, pace, memory_max, bytes_before: self.bytes(), ..Usage::default() };
        self.renew();
    }

    /// Gives the program the full time of its pace, unless it has been [shortened](Self::shorten).
    pub(crate) fn renew(&mut self) {
        let time = self.usage.pace.time();
        self.usage.until = (self.clock)() + time;
        self.usage.polls_left = time.as_millis() * POLLS_PER_MS_MAX;
    }

    /// Ends a program, and returns the keys that it needs.
    pub(crate) fn end(&mut self) -> BTreeSet<Bytes> {
        let Usage { reads, writes, .. } = std::mem::take(&mut self.usage);
        for (key, has_value) in writes {
            *self.writes.entry(key).or_default() |= has_value;
        }
        reads
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.data.data().client_bytes()
    }

    /// Returns the error once the program has exceeded a limit.
    pub(crate) fn must_stop(&mut self) -> Option<&'static str> {
        let usage = &mut self.usage;
        let now = (self.clock)();
        usage.polls_left = usage.polls_left.saturating_sub(1);
        if usage.polls_left == 0 || now > usage.until || usage.cutoff.is_some_and(|at| now > at) {
            usage.stop.get_or_insert(TOO_SLOW);
        }
        usage.stop
    }

    /// Stops a program that has exceeded `memory_max`, if another pace would give it more.
    pub(crate) fn ask_for_memory(&mut self) {
        if self.usage.pace != Pace::Large {
            self.usage.stop.get_or_insert(NEEDS_MEMORY);
        }
    }

    /// Returns the pace at which the program must start over, if it has exceeded its own.
    pub(crate) fn next_pace(&self) -> Option<Pace> {
        match (self.usage.stop?, self.usage.pace) {
            (NEEDS_MEMORY, _) => Some(Pace::Large),
            (TOO_SLOW, Pace::Brief) => Some(Pace::Quick),
            (TOO_SLOW, Pace::Quick) if !self.has_missed => Some(Pace::Slow),
            _ => None,
        }
    }

    /// Forgets that a limit was exceeded, once the script that did so has been rolled back.
    pub(crate) fn pardon(&mut self) {
        self.usage.stop = None;
    }

    /// Leaves the program at most this much time.
    pub(crate) fn shorten(&mut self, time: Duration) {
        let cutoff = (self.clock)() + time;
        self.usage.cutoff = Some(self.usage.cutoff.map_or(cutoff, |earlier| earlier.min(cutoff)));
    }

    /// Returns a budget for the operations of one response.
    pub(crate) fn budget(&self) -> ReadBudget<'a> {
        ReadBudget::new(self.region, self.data.time)
    }

    /// Executes an operation on a key of the default column family. A failed check skips operations
    /// as usual.
    pub(crate) fn execute(
        &mut self,
        op: &Op,
        budget: &mut ReadBudget<'_>,
        cancelled: &mut Cancelled,
    ) -> OpResult {
        let (false, Some(key)) = (cancelled.skips_next(), op.key()) else { return CANCELLED };
        if !overwrites(op) {
            self.note_read(key);
        }

        let borrowed = op.borrowed();
        let result = execute::run(&borrowed, self.data, budget, /* wanted */ true);
        cancelled.note(op, &result);
        if execute::written_key(&borrowed, &result).is_some() {
            self.note_write(key, !matches!(op, Op::Expire { .. }));
        }
        self.check_limits();
        result
    }

    /// Leaves an operation to the commit as it is, unless the copy has its key. Nothing is read or
    /// checked for such a *rider*, so it can't cause a conflict.
    ///
    /// Riders run before the changes of the copy. That keeps the order: whatever reads the key later
    /// misses it, and the next run has it in the copy.
    pub(crate) fn ride(&mut self, op: &Op) -> bool {
        let is_copied = |key| self.found.contains_key(key) || self.has_written(key);
        let rides = !op.key().is_some_and(is_copied);
        self.riders.extend(rides.then(|| op.clone()));
        rides
    }

    fn has_written(&self, key: &Bytes) -> bool {
        self.usage.writes.contains_key(key) || self.writes.contains_key(key)
    }

    fn note_read(&mut self, key: &Bytes) {
        if self.usage.reads.insert(key.clone()) {
            self.usage.key_bytes += key.len();
        }
        // It was either read before it was written, or overwritten.
        if self.has_written(key) {
            return;
        }

        match self.found.get_key_value(key) {
            Some((key, _)) => _ = self.checked.insert(key),
            None => {
                self.has_missed = true;
                self.shorten(TIME_AFTER_MISS);
            }
        }
    }

    fn note_write(&mut self, key: &Bytes, has_value: bool) {
        let Usage { writes, undo, key_bytes, reads, .. } = &mut self.usage;
        let before = writes.get(key).copied();
        if before.is_none() && !reads.contains(key) {
            *key_bytes += key.len();
        }
        if before < Some(has_value) {
            writes.insert(key.clone(), has_value);
            undo.push((key.clone(), before));
        }
    }

    fn check_limits(&mut self) {
        let added = self.bytes().saturating_sub(self.usage.bytes_before);
        let usage = &mut self.usage;
        if usage.reads.len().max(usage.writes.len()) > KEYS_MAX {
            usage.stop.get_or_insert(TOO_MANY_KEYS);
        }
        if added.max(usage.key_bytes as u64) > REQUEST_BYTES_MAX as u64 {
            usage.stop.get_or_insert(TOO_LARGE);
        }
        if added > usage.memory_max {
            self.ask_for_memory();
        }
    }

    pub(crate) fn mark(&self) -> Mark {
        Mark { data: self.data.savepoint(), undo: self.usage.undo.len(), riders: self.riders.len() }
    }

    /// Undoes the current program's writes since the mark. What it has read stays checked.
    pub(crate) fn roll_back(&mut self, to: Mark) {
        self.data.roll_back(to.data);
        self.riders.truncate(to.riders);
        for (key, before) in self.usage.undo.drain(to.undo..).rev() {
            match before {
                Some(had_value) => self.usage.writes.insert(key, had_value),
                None => self.usage.writes.remove(&key),
            };
        }
    }

    /// Returns whether anything is written, or any rider couldn't run on a copy of its key.
    pub(crate) fn needs_commit(&self) -> bool {
        let only_reads =
            |op: &Op| op.is_read_only() && op.key().is_some() && op.cf() == Cf::Default;
        !self.writes.is_empty() || !self.riders.iter().all(only_reads)
    }

    /// Returns the checks that the keys are still as they were found.
    pub(crate) fn checks(&self) -> impl Iterator<Item = Op> {
        self.checked.iter().map(|&key| {
            let Found { value, expires, .. } = self.found[key].clone();
            Op::Check { key: key.clone(), value, expires, dependent: 0 }
        })
    }

    /// Returns operations that leave the written keys as they are here. Repeating the commands
    /// wouldn't, since a deadline may pass between two of them.
    pub(crate) fn changes(&self) -> Vec<Op> {
        let mut ops = Vec::with_capacity(self.writes.len());
        for (key, has_value) in &self.writes {
            let (key, condition) = (key.clone(), Condition::None);
            let expiry = self.expiry(&key);
            match self.data.data().value(Cf::Default, &key) {
                Some(_) if !has_value => {
                    // A deadline may have been set and removed, which `WATCH` must notice.
                    if expiry == Expiry::Never
                        && self.checked(&key).is_none_or(|found| found.expires < 0)
                    {
                        let expiry = Expiry::After(u32::MAX.into());
                        ops.push(Op::Expire { key: key.clone(), expiry, condition, order: None });
                    }
                    ops.push(Op::Expire { key, expiry, condition, order: None });
                }
                Some(value) => {
                    let value = Bytes::copy_from_slice(value);
                    let (expected, return_old) = (None, false);
                    ops.push(Op::PutExpiring {
                        key,
                        value,
                        condition,
                        expected,
                        expiry,
                        return_old,
                    });
                }
                // The key may have been created and deleted, which `WATCH` must notice.
                None if self.checked(&key).is_none_or(|found| found.value.is_none()) => {
                    ops.extend([Op::put(key.clone(), ""), Op::delete(key)]);
                }
                None => ops.push(Op::delete(key)),
            }
        }
        ops
    }

    /// Returns what makes another key expire together with this one. A time of day is exact, whereas
    /// a duration only starts with the commit. But it needs the clocks of the regions to agree.
    pub(crate) fn lifetime(&self, key: &[u8]) -> Expiry {
        match Deadline::of(self.data.data(), key) {
            None => Expiry::Never,
            Some(Deadline { time, wall }) if wall == Some(time) => Expiry::At(time),
            Some(Deadline { time, .. }) => Expiry::After(time - self.data.time),
        }
    }

    fn checked(&self, key: &Bytes) -> Option<&Found> {
        self.found.get(key).filter(|_| self.checked.contains(key))
    }

    fn expiry(&self, key: &Bytes) -> Expiry {
        let now = self.data.time;
        match Deadline::of(self.data.data(), key) {
            None => Expiry::Never,
            same if same == self.checked(key).and_then(|found| found.deadline(now)) => Expiry::Keep,
            Some(Deadline { wall: Some(wall), .. }) => Expiry::At(wall),
            Some(Deadline { time, .. }) => Expiry::After(time - now),
        }
    }
}

/// Returns whether an operation does and returns the same, whatever its key holds.
fn overwrites(op: &Op) -> bool {
    match op {
        Op::Put { condition: Condition::None, return_old: false, .. } => true,
        Op::PutExpiring {
            condition: Condition::None,
            expected: None,
            return_old: false,
            expiry,
            ..
        } => *expiry != Expiry::Keep,
        _ => false,
    }
}
