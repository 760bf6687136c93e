//! What clients ask, and what a node answers.

use std::collections::BTreeMap;
use std::fmt::{self, Debug, Display};
use std::str::FromStr;

/// One attempt of a client. `to_string` turns it into a line of text, and `parse` turns that back.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Request {
    /// Names this attempt in [`Io::reply`](super::Io::reply). A retry has a new id.
    pub id: u64,
    pub client: u64,
    /// Counts the client's requests from 1. A retry has the same number.
    pub number: u64,
    pub op: Op,
}

/// An operation on one key. Keys and values are never empty, and contain no white space.
///
/// A node has to execute every kind, so this list is closed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Results in the value, if there is one.
    Get {
        key: String,
    },
    Put {
        key: String,
        value: String,
    },
    Delete {
        key: String,
    },
    /// Results in the whole new value. A missing key counts as empty.
    Append {
        key: String,
        value: String,
    },
}

/// The outcome of one attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Answer {
    /// The request has taken effect exactly once, with this result of [`Op::apply`].
    Done(Option<String>),
    /// This attempt has had no effect, and never will. The client may try `leader` next.
    #[doc(alias = "NotLeader")]
    NotApplied { leader: Option<u64> },
    /// This attempt may or may not take effect. Silence means the same, but takes longer.
    Unknown,
}

impl Op {
    /// Executes the operation, and returns its result.
    pub fn apply(&self, data: &mut BTreeMap<String, String>) -> Option<String> {
        match self {
            Op::Get { .. } => {}
            Op::Put { key, value } => _ = data.insert(key.clone(), value.clone()),
            Op::Delete { key } => _ = data.remove(key),
            Op::Append { key, value } => data.entry(key.clone()).or_default().push_str(value),
        }
        data.get(self.key()).filter(|_| self.has_result()).cloned()
    }

    pub(super) fn key(&self) -> &str {
        let (Op::Get { key } | Op::Put { key, .. } | Op::Delete { key } | Op::Append { key, .. }) =
            self;
        key
    }

    pub(super) fn value(&self) -> Option<&str> {
        match self {
            Op::Put { value, .. } | Op::Append { value, .. } => Some(value),
            Op::Get { .. } | Op::Delete { .. } => None,
        }
    }

    pub(super) fn has_result(&self) -> bool {
        matches!(self, Op::Get { .. } | Op::Append { .. })
    }
}

impl Display for Op {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Op::Get { key } => write!(f, "get {key}"),
            Op::Put { key, value } => write!(f, "put {key} {value}"),
            Op::Delete { key } => write!(f, "delete {key}"),
            Op::Append { key, value } => write!(f, "append {key} {value}"),
        }
    }
}

impl Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {} {}", self.id, self.client, self.number, self.op)
    }
}

/// This is short, since a page shows each message with all the requests in it.
impl Debug for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{}` (#{} of client {})", self.op, self.number, self.client)
    }
}

impl FromStr for Request {
    type Err = String;

    fn from_str(line: &str) -> Result<Request, String> {
        let mut words = line.trim_end().split(' ');
        let request = parse(&mut words).filter(|_| words.next().is_none());
        request.ok_or_else(|| format!("{line:?} is not the text of a request"))
    }
}

fn parse<'a>(words: &mut impl Iterator<Item = &'a str>) -> Option<Request> {
    let mut integer = || words.next()?.parse().ok();
    let (id, client, number) = (integer()?, integer()?, integer()?);

    let op = match (words.next()?, words.next()?.to_owned(), words.next().map(str::to_owned)) {
        ("get", key, None) => Op::Get { key },
        ("put", key, Some(value)) => Op::Put { key, value },
        ("delete", key, None) => Op::Delete { key },
        ("append", key, Some(value)) => Op::Append { key, value },
        _ => return None,
    };
    Some(Request { id, client, number, op })
}
