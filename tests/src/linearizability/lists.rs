//! Linearizability of append-only lists.
//!
//! Clients append unique tokens to shared keys. The final list contains all tokens in the order in
//! which they were appended, and the length of a read shows when it took place. Every operation
//! thus has a *position*, which makes this check a lot faster than one for arbitrary values. A
//! history is linearizable if:
//!
//! - every token in a list was appended to the same key, and there are no duplicates;
//! - all acknowledged appends are in the list, and none that were refused;
//! - every read has returned a prefix of the list, and every append its correct position;
//! - the order matches real time: `floor` is the highest position of all operations that were
//!   complete when an operation was started. A read must be at `floor` or later, and an
//!   append after it.
//!
//! For the last condition, it's enough to compare pairs. If no pair contradicts real time, there's
//! a total order that doesn't either. An append with an unknown outcome may be missing, or anywhere
//! after its floor, and doesn't affect the floor of other operations.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use raftstore::StoreId;

use super::{describe_call, stale_read};
use crate::time::Time;

pub const TOKEN_BYTES: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpId(usize);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendOutcome {
    /// The length of the list after the append.
    Length(u64),
    /// It must not be in the list.
    Refused,
    Unknown,
}

#[derive(Clone, Debug)]
enum ListOutcome {
    /// There was no response, so the append may take effect at any time.
    Pending,
    Length(u64),
    Read(Bytes),
    Refused,
}

#[derive(Clone, Debug)]
struct ListOp {
    key: usize,
    token: Option<u32>,
    outcome: ListOutcome,
    /// The store to which it was last sent, and when.
    origin: Option<(u64, Time)>,
}

/// Each operation is named as in the replay, with its store and time if those are known.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ListViolation {
    /// The list contains something that was never appended to it.
    Phantom { key: Bytes, token: Bytes },
    /// The same token is in the list twice.
    Twice { op: String },
    /// An acknowledged append is missing.
    Lost { op: String },
    /// An append was refused, but executed anyway.
    RefusedButDone { op: String },
    /// The position returned for an append is wrong.
    WrongLength { op: String, told: u64, is: u64 },
    /// A read has returned something that isn't a prefix of the list.
    NeverSo { op: String },
    /// A read doesn't see an append that was acknowledged or read before it started.
    Stale { op: String, missed: String },
    /// An append precedes such an append in the list.
    Reordered { op: String, missed: String },
}

/// The kind comes before the first quote, since the simulator groups its failures by those words.
impl fmt::Display for ListViolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ListViolation::Phantom { key, token } => {
                let (key, token) = (key.escape_ascii(), token.escape_ascii());
                write!(f, "a value that was never appended: \"{token}\" is in \"{key}\"")
            }
            ListViolation::Twice { op } => write!(f, "a write is applied twice: {op}"),
            ListViolation::Lost { op } => write!(f, "an acknowledged write is lost: {op}"),
            ListViolation::RefusedButDone { op } => write!(f, "a refused write is applied: {op}"),
            ListViolation::WrongLength { op, told, is } => {
                write!(f, "a wrong length: {op} returns {told} instead of {is}")
            }
            ListViolation::NeverSo { op } => write!(f, "a read of what never was there: {op}"),
            ListViolation::Stale { op, missed } => f.write_str(&stale_read(op, missed)),
            ListViolation::Reordered { op, missed } => {
                write!(f, "writes out of order: {op} is applied before the earlier {missed}")
            }
        }
    }
}

impl std::error::Error for ListViolation {}

#[derive(Clone, Copy, Debug)]
enum ListMoment {
    Invoked(OpId),
    Returned(OpId),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ListTally {
    pub appends: u64,
    pub reads: u64,
    /// Operations that certainly had no effect.
    pub refused: u64,
    pub unknown: u64,
}

impl ListTally {
    pub fn total(&self) -> u64 {
        self.appends + self.reads + self.refused + self.unknown
    }

    pub fn add(&mut self, other: &ListTally) {
        self.appends += other.appends;
        self.reads += other.reads;
        self.refused += other.refused;
        self.unknown += other.unknown;
    }
}

/// The operations of all clients, in the order in which they start and end.
#[derive(Clone, Debug, Default)]
pub struct Lists {
    keys: Vec<Bytes>,
    ops: Vec<ListOp>,
    moments: Vec<ListMoment>,
}

impl Lists {
    pub fn new() -> Lists {
        Lists::default()
    }

    fn invoke(&mut self, key: &Bytes, token: Option<u32>) -> OpId {
        let key = self.keys.iter().position(|k| k == key).unwrap_or_else(|| {
            self.keys.push(key.clone());
            self.keys.len() - 1
        });
        let id = OpId(self.ops.len());
        self.ops.push(ListOp { key, token, outcome: ListOutcome::Pending, origin: None });
        self.moments.push(ListMoment::Invoked(id));
        id
    }

    /// Starts an append, and returns the token for it.
    pub fn append(&mut self, key: &Bytes) -> (OpId, Bytes) {
        let token = u32::try_from(self.ops.len()).unwrap_or(u32::MAX);
        let id = self.invoke(key, Some(token));
        (id, Bytes::from(format!("{token:07x};")))
    }

    pub fn read(&mut self, key: &Bytes) -> OpId {
        self.invoke(key, None)
    }

    /// Notes where and when an operation was sent. Only for error messages.
    pub fn sent(&mut self, op: OpId, to: StoreId, at: Time) {
        self.ops[op.0].origin = Some((to.0, at));
    }

    fn returned(&mut self, op: OpId, outcome: ListOutcome) {
        self.ops[op.0].outcome = outcome;
        self.moments.push(ListMoment::Returned(op));
    }

    pub fn appended(&mut self, op: OpId, outcome: AppendOutcome) {
        match outcome {
            AppendOutcome::Length(length) => self.returned(op, ListOutcome::Length(length)),
            AppendOutcome::Refused => self.returned(op, ListOutcome::Refused),
            AppendOutcome::Unknown => {}
        }
    }

    /// Records the result of a read, or `None` without a key.
    pub fn was_read(&mut self, op: OpId, list: Option<Bytes>) {
        self.returned(op, ListOutcome::Read(list.unwrap_or_default()));
    }

    /// Ignores a read, since there was no result.
    pub fn read_failed(&mut self, op: OpId) {
        self.ops[op.0].outcome = ListOutcome::Refused;
    }

    pub fn keys(&self) -> &[Bytes] {
        &self.keys
    }

    pub fn tally(&self) -> ListTally {
        let mut tally = ListTally::default();
        for op in &self.ops {
            *match op.outcome {
                ListOutcome::Pending => &mut tally.unknown,
                ListOutcome::Length(_) => &mut tally.appends,
                ListOutcome::Read(_) => &mut tally.reads,
                ListOutcome::Refused => &mut tally.refused,
            } += 1;
        }
        tally
    }

    /// Checks all operations, given the final value of each key.
    pub fn check(&self, lists: &BTreeMap<Bytes, Bytes>) -> Result<(), ListViolation> {
        let empty = Bytes::new();
        let mut positions = BTreeMap::new();
        for (number, key) in self.keys.iter().enumerate() {
            let list = lists.get(key).unwrap_or(&empty);
            self.place_appends(number, list, &mut positions)?;
        }
        for (number, op) in self.ops.iter().enumerate() {
            let list = lists.get(&self.keys[op.key]).unwrap_or(&empty);
            self.check_outcome(number, list, positions.get(&number).copied())?;
        }
        self.check_times(&positions)
    }

    /// Finds the position of each append.
    fn place_appends(
        &self,
        key: usize,
        list: &Bytes,
        positions: &mut BTreeMap<usize, u64>,
    ) -> Result<(), ListViolation> {
        for (at, token) in list.chunks(TOKEN_BYTES).enumerate() {
            let phantom = || ListViolation::Phantom {
                key: self.keys[key].clone(),
                token: Bytes::copy_from_slice(token),
            };
            let text = token.strip_suffix(b";").and_then(|text| std::str::from_utf8(text).ok());
            let number = text.and_then(|text| u32::from_str_radix(text, 16).ok());
            let number = number.ok_or_else(phantom)?;
            let op = self.ops.get(number as usize).filter(|op| op.token == Some(number));
            op.filter(|op| op.key == key).ok_or_else(phantom)?;
            if positions.insert(number as usize, at as u64 + 1).is_some() {
                return Err(ListViolation::Twice { op: self.describe(number as usize) });
            }
        }
        Ok(())
    }

    /// The order must match real time.
    fn check_times(&self, positions: &BTreeMap<usize, u64>) -> Result<(), ListViolation> {
        let position = |op: OpId| match &self.ops[op.0].outcome {
            ListOutcome::Read(list) => Some((list.len() / TOKEN_BYTES) as u64),
            ListOutcome::Refused => None,
            ListOutcome::Length(_) | ListOutcome::Pending => positions.get(&op.0).copied(),
        };
        let mut floors = vec![0; self.keys.len()];
        for moment in &self.moments {
            let (ListMoment::Invoked(id) | ListMoment::Returned(id)) = *moment;
            let op = &self.ops[id.0];
            let Some(position) = position(id) else { continue };
            let floor = &mut floors[op.key];
            match moment {
                ListMoment::Returned(_) => *floor = position.max(*floor),
                ListMoment::Invoked(_) if position < *floor + u64::from(op.token.is_some()) => {
                    let is_floor =
                        |it: &(&usize, &u64)| self.ops[*it.0].key == op.key && it.1 == floor;
                    let (missed, _) =
                        positions.iter().find(is_floor).expect("an append has each position");
                    let (is_read, op, missed) =
                        (op.token.is_none(), self.describe(id.0), self.describe(*missed));
                    return Err(match is_read {
                        true => ListViolation::Stale { op, missed },
                        false => ListViolation::Reordered { op, missed },
                    });
                }
                ListMoment::Invoked(_) => {}
            }
        }
        Ok(())
    }

    /// Compares the result of an operation with the final list.
    fn check_outcome(
        &self,
        number: usize,
        list: &Bytes,
        position: Option<u64>,
    ) -> Result<(), ListViolation> {
        let op = || self.describe(number);
        match (&self.ops[number].outcome, position) {
            (ListOutcome::Length(_), None) => Err(ListViolation::Lost { op: op() }),
            (ListOutcome::Length(told), Some(at)) if *told != at * TOKEN_BYTES as u64 => {
                let is = at * TOKEN_BYTES as u64;
                Err(ListViolation::WrongLength { op: op(), told: *told, is })
            }
            (ListOutcome::Refused, Some(_)) => Err(ListViolation::RefusedButDone { op: op() }),
            (ListOutcome::Read(read), _)
                if read.len() % TOKEN_BYTES != 0 || !list.starts_with(read) =>
            {
                Err(ListViolation::NeverSo { op: op() })
            }
            _ => Ok(()),
        }
    }

    fn describe(&self, number: usize) -> String {
        let ListOp { key, token, origin, .. } = self.ops[number];
        let key = self.keys[key].escape_ascii();
        match token {
            Some(token) => describe_call(&format!("append {key} {token:07x};"), origin),
            None => describe_call(&format!("get {key}"), origin),
        }
    }
}

#[cfg(test)]
#[path = "lists_tests.rs"]
mod tests;
