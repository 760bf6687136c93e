//! Requests to a region, and their responses.
//!
//! A [`Request`] has a list of operations ([`Op`]) that are executed as a unit. Other requests see
//! either all of its effects or none.
//!
//! **Errors.** An individual operation can fail (e.g. an attempt to increment a value that isn't a
//! number). It then returns [`OpResult::Failed`], and the rest of the request is still executed. As
//! with `MULTI` in Redis, there is no rollback. But if the request itself is invalid, or contains a
//! key from another region, none of its operations are executed. A request with writes has no effect
//! either if its results don't fit into a response, unless it is [partial](Request::partial).
//! All of its operations then fail with the same error.
//!
//! | limit | why |
//! |---|---|
//! | [`KEY_BYTES_MAX`] | keys are compared frequently |
//! | [`VALUE_BYTES_MAX`] | every replica copies the value |
//! | [`REQUEST_BYTES_MAX`] | a request is a single log entry |
//! | [`OPS_MAX`] | operations use far more memory than their encoding |
//! | [`RESPONSE_BYTES_MAX`] | a response is a single message, held in memory |
//!
//! ```
//! use kv_db::{Cf, Condition, Op, OpError, OpResult, Request, Response, Session};
//!
//! let claim = Op::Put {
//!     cf: Cf::Lock,
//!     key: "order 7".into(),
//!     value: "me".into(),
//!     condition: Condition::IfAbsent,
//!     return_old: true,
//! };
//! let request = Request::new(vec![claim, Op::add("claims", 1)]);
//! // Within a session it takes effect once, even if it is sent again.
//! let request = request.within(Session::Command { id: 7, sequence: 1 });
//! assert!(!request.is_read_only());
//!
//! // A possible response: another client holds the order, and "claims" is not a number.
//! let taken = OpResult::Put { written: false, old: Some("you".into()) };
//! let response = Response { results: vec![taken, OpResult::Failed(OpError::NotAnInteger)] };
//! assert_eq!(Response::decode(&response.encode()), Ok(response));
//! ```
//!
//! See [`encoding`] for the format.

pub(crate) mod admin;
pub mod answer;
pub(crate) mod body;
pub(crate) mod checked;
pub mod encoding;
pub mod limits;
pub mod pattern;
pub mod remedy;
pub(crate) mod results;
pub(crate) mod step;
pub mod summary;

use std::cmp::Ordering;

use bytes::Bytes;
use raftstore::StoreChangeError;

pub const KEY_BYTES_MAX: usize = 64 << 10;
/// Also applies to the result of [`Op::Append`].
pub const VALUE_BYTES_MAX: usize = 4 << 20;
/// For an encoded request.
pub const REQUEST_BYTES_MAX: usize = 8 << 20;
pub const OPS_MAX: usize = 128 << 10;
/// The maximum total size of the keys and values in a response. An [`Op::Scan`] that exceeds it
/// stops early and sets `more`. It fails with [`OpError::ResponseTooLarge`] if not even one key
/// fits, and so does [`Op::Get`].
pub const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// Responses and replies share larger values with the state. Copying is cheaper for smaller ones.
pub(crate) const SHARED_BYTES_MIN: usize = 16 << 10;

/// Requests that visit more keys (which takes up to 20 ms) are handed to a separate thread.
const KEYS_SHORT: u64 = 16 << 10;

/// A column family. Each one has its own keys, but a request can change several of them atomically.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Cf {
    #[default]
    Default,
    /// Free for clients, like `Write`. The names are TinyKV's.
    Lock,
    Write,
    /// The state of all [`Session`]s, and the locks and records of transactions across regions.
    /// Clients can't access this.
    Session,
    /// When keys in the default column family expire ([`Expiry`]). Each value starts with eight
    /// bytes in big endian. Not accessible to clients.
    Expiry,
}

impl Cf {
    pub const ALL: [Cf; 5] = [Cf::Default, Cf::Lock, Cf::Write, Cf::Session, Cf::Expiry];

    pub const OF_CLIENTS: [Cf; 3] = [Cf::Default, Cf::Lock, Cf::Write];

    /// Used for encoding.
    #[must_use]
    pub const fn number(self) -> u8 {
        self as u8
    }
}

/// When [`Op::Put`] should write the value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Condition {
    #[default]
    None,
    /// Only if the key does not exist (`SET NX`).
    IfAbsent,
    /// Only if the key exists (`SET XX`).
    IfPresent,
}

/// When a key should expire. Only possible in the default column family.
///
/// Leaders add the current time to every request ([`Request::time`]), and the latest one
/// counts. This way, time never goes backwards, and an expired key is gone for all later
/// requests on all replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Expiry {
    #[default]
    Never,
    /// Leave the expiry time as it is.
    Keep,
    /// After this many milliseconds.
    After(u64),
    /// In milliseconds since 1970. A time in the past deletes the key.
    At(u64),
}

/// An operation on one or more keys.
///
/// Keys and values are [`Bytes`] in a new request, but `&[u8]` during execution.
///
/// Ranges exclude `end`. If `start` or `end` is empty, that of the region applies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op<B = Bytes> {
    /// Reads a value ([`OpResult::Value`]).
    Get { cf: Cf, key: B },
    /// Checks for a key ([`OpResult::Exists`]).
    Exists { cf: Cf, key: B },
    /// Returns the length of a value ([`OpResult::Length`]), or 0 without a key.
    Length { cf: Cf, key: B },
    /// Writes a value ([`OpResult::Put`]).
    Put { cf: Cf, key: B, value: B, condition: Condition, return_old: bool },
    /// Deletes a key ([`OpResult::Deleted`]).
    Delete { cf: Cf, key: B, return_old: bool },
    /// Adds a number to a value ([`OpResult::Integer`]), like `INCRBY` in Redis. A missing key
    /// counts as 0.
    Add { cf: Cf, key: B, delta: i64 },
    /// Appends to a value (or to an empty one if there's no such key), and returns the new length
    /// as an [`OpResult::Length`].
    Append { cf: Cf, key: B, value: B },
    /// Overwrites a value of the default column family from `offset` on, and returns the new length as
    /// an [`OpResult::Length`]. The value may grow, and keeps its deadline. This fails unless the key
    /// exists and has at least `offset` bytes, so a short entry can't take much memory.
    Patch { key: B, offset: u32, bytes: B },
    /// Replaces or deletes a value, provided that it's the `expected` one ([`OpResult::Swapped`]).
    CompareAndSet {
        cf: Cf,
        key: B,
        /// With `None`, the key must not exist.
        expected: Option<B>,
        /// The new value, or `None` to delete the key.
        new: Option<B>,
    },
    /// Returns the pairs in a range ([`OpResult::Pairs`]).
    Scan {
        cf: Cf,
        start: B,
        end: B,
        /// Return at most this many pairs, or fewer if they exceed [`RESPONSE_BYTES_MAX`].
        limit: u32,
        /// Start with the last key.
        reverse: bool,
        /// Leave out the values.
        keys_only: bool,
    },
    /// Counts the keys in a range ([`OpResult::Count`]), without visiting them.
    Count { cf: Cf, start: B, end: B },
    /// Writes a value that expires ([`OpResult::Put`]).
    PutExpiring {
        key: B,
        value: B,
        condition: Condition,
        /// If set, only write if this is the current value.
        expected: Option<B>,
        expiry: Expiry,
        return_old: bool,
    },
    /// Changes when a key expires. Returns whether anything was modified ([`OpResult::Exists`]).
    Expire {
        key: B,
        expiry: Expiry,
        /// Whether the key must already have an expiry time.
        condition: Condition,
        /// How the new time must compare to the old one, if at all. Never expiring is later
        /// than any time.
        order: Option<Ordering>,
    },
    /// Returns when a key expires, in milliseconds ([`OpResult::Integer`]), or -1 if it never does
    /// and -2 if it doesn't exist.
    ExpiresAt {
        key: B,
        /// Return the remaining time instead.
        remaining: bool,
    },
    /// Deletes expired keys and returns their number ([`OpResult::Count`]). Only used by
    /// the stores themselves.
    DeleteExpired { limit: u32 },
    /// Checks whether a key is unchanged ([`OpResult::Exists`]). If it isn't, the next `dependent`
    /// operations are skipped, with the same result.
    Check {
        key: B,
        /// With `None`, the key must not exist.
        value: Option<B>,
        /// See [`Op::ExpiresAt`].
        expires: i64,
        dependent: u32,
    },
    /// Like [`Op::Check`], but requires that the key has another value (`IFNE`).
    Differs { key: B, value: Option<B>, dependent: u32 },
    /// Gives a key this random token unless it has one, and returns its token ([`OpResult::Integer`]).
    /// The next write to the key removes it. Tokens are rows of [`Cf::Session`].
    Watch { key: B, token: i64 },
    /// Like [`Op::Check`], but requires that the key still has this token, in big endian.
    Unwritten { key: B, token: Option<B>, dependent: u32 },
    /// Returns all keys of the default column family that match a pattern ([`OpResult::Pairs`]), or
    /// fails if they don't fit into the response.
    Keys { pattern: B },
    /// Deletes all keys in the default column family and returns
    /// their number ([`OpResult::Count`]).
    DeleteAll,
    /// Adds or removes stores. If one was added, returns its id ([`OpResult::Integer`]),
    /// and otherwise [`OpResult::Count`].
    ChangeStores {
        /// An encoded [`raftstore::StoreChange`].
        change: B,
    },
}

impl Op {
    /// Like all functions below, this uses the default column family.
    pub fn get(key: impl Into<Bytes>) -> Op {
        Op::Get { cf: Cf::Default, key: key.into() }
    }

    pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Op {
        let (key, value) = (key.into(), value.into());
        Op::Put { cf: Cf::Default, key, value, condition: Condition::None, return_old: false }
    }

    pub fn delete(key: impl Into<Bytes>) -> Op {
        Op::Delete { cf: Cf::Default, key: key.into(), return_old: false }
    }

    pub fn add(key: impl Into<Bytes>, delta: i64) -> Op {
        Op::Add { cf: Cf::Default, key: key.into(), delta }
    }

    pub fn exists(key: impl Into<Bytes>) -> Op {
        Op::Exists { cf: Cf::Default, key: key.into() }
    }

    /// Writes `new` if the current value is `expected`.
    pub fn compare_and_set(
        key: impl Into<Bytes>,
        expected: Option<Bytes>,
        new: Option<Bytes>,
    ) -> Op {
        Op::CompareAndSet { cf: Cf::Default, key: key.into(), expected, new }
    }

    pub fn scan(start: impl Into<Bytes>, end: impl Into<Bytes>, limit: u32) -> Op {
        let (start, end) = (start.into(), end.into());
        Op::Scan { cf: Cf::Default, start, end, limit, reverse: false, keys_only: false }
    }

    #[must_use]
    pub fn count() -> Op {
        Op::Count { cf: Cf::Default, start: Bytes::new(), end: Bytes::new() }
    }

    /// Skips the next operation if the key has this value.
    pub(crate) fn unless_equal(key: Bytes, value: Bytes) -> Op {
        Op::Differs { key, value: Some(value), dependent: 1 }
    }

    /// Checks that the key hasn't been written since an [`Op::Watch`] has returned `token`.
    pub fn unwritten(key: impl Into<Bytes>, token: i64) -> Op {
        let token = Some(Bytes::copy_from_slice(&token.to_be_bytes()));
        Op::Unwritten { key: key.into(), token, dependent: 0 }
    }

    /// Like [`Op::unwritten`], and also checks that the key hasn't vanished if it `has_existed`. Only
    /// its expiry and [`Op::DeleteAll`] leave its token.
    pub fn unchanged(
        key: &Bytes,
        token: i64,
        has_existed: bool,
    ) -> impl Iterator<Item = Op> + use<> {
        let exists = Op::Differs { key: key.clone(), value: None, dependent: 0 };
        std::iter::once(Op::unwritten(key.clone(), token)).chain(has_existed.then_some(exists))
    }
}

impl<B> Op<B> {
    /// Returns true if the operation can't modify anything.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        match self {
            Op::Get { .. }
            | Op::Exists { .. }
            | Op::Length { .. }
            | Op::Scan { .. }
            | Op::Keys { .. }
            | Op::Count { .. }
            | Op::ExpiresAt { .. } => true,
            Op::Put { .. }
            | Op::Delete { .. }
            | Op::Add { .. }
            | Op::Append { .. }
            | Op::Patch { .. }
            | Op::CompareAndSet { .. }
            | Op::PutExpiring { .. }
            | Op::Expire { .. }
            | Op::DeleteExpired { .. }
            | Op::Check { .. }
            | Op::Differs { .. }
            | Op::Watch { .. }
            | Op::Unwritten { .. }
            | Op::DeleteAll
            | Op::ChangeStores { .. } => false,
        }
    }

    /// Returns true if the operation concerns a range of keys, or all of them.
    #[must_use]
    pub fn is_range(&self) -> bool {
        matches!(self, Op::Scan { .. } | Op::Keys { .. } | Op::Count { .. } | Op::DeleteAll)
    }

    /// Matches writes that return the old value. These have no effect if the value doesn't fit
    /// into the response.
    #[must_use]
    pub fn returns_old(&self) -> bool {
        matches!(
            self,
            Op::Put { return_old: true, .. }
                | Op::PutExpiring { return_old: true, .. }
                | Op::Delete { return_old: true, .. }
                | Op::CompareAndSet { .. }
        )
    }

    /// Returns true if the operation only decides whether later ones are executed.
    #[must_use]
    pub fn is_check(&self) -> bool {
        self.dependent().is_some()
    }

    /// For a check, returns how many operations are skipped if it fails.
    #[must_use]
    pub fn dependent(&self) -> Option<u32> {
        match self {
            Op::Check { dependent, .. }
            | Op::Differs { dependent, .. }
            | Op::Unwritten { dependent, .. } => Some(*dependent),
            _ => None,
        }
    }

    /// Changes that number, if this is a check.
    pub fn set_dependent(&mut self, count: u32) {
        if let Op::Check { dependent, .. }
        | Op::Differs { dependent, .. }
        | Op::Unwritten { dependent, .. } = self
        {
            *dependent = count;
        }
    }

    #[must_use]
    pub fn cf(&self) -> Cf {
        match self {
            Op::Get { cf, .. }
            | Op::Exists { cf, .. }
            | Op::Length { cf, .. }
            | Op::Put { cf, .. }
            | Op::Delete { cf, .. }
            | Op::Add { cf, .. }
            | Op::Append { cf, .. }
            | Op::CompareAndSet { cf, .. }
            | Op::Scan { cf, .. }
            | Op::Count { cf, .. } => *cf,
            Op::Watch { .. } => Cf::Session,
            Op::PutExpiring { .. }
            | Op::Patch { .. }
            | Op::Expire { .. }
            | Op::ExpiresAt { .. }
            | Op::DeleteExpired { .. }
            | Op::Check { .. }
            | Op::Differs { .. }
            | Op::Unwritten { .. }
            | Op::Keys { .. }
            | Op::DeleteAll
            | Op::ChangeStores { .. } => Cf::Default,
        }
    }

    #[must_use]
    pub fn key(&self) -> Option<&B> {
        match self {
            Op::Get { key, .. }
            | Op::Exists { key, .. }
            | Op::Length { key, .. }
            | Op::Put { key, .. }
            | Op::Delete { key, .. }
            | Op::Add { key, .. }
            | Op::Append { key, .. }
            | Op::Patch { key, .. }
            | Op::CompareAndSet { key, .. }
            | Op::PutExpiring { key, .. }
            | Op::Expire { key, .. }
            | Op::ExpiresAt { key, .. }
            | Op::Check { key, .. }
            | Op::Differs { key, .. }
            | Op::Watch { key, .. }
            | Op::Unwritten { key, .. } => Some(key),
            Op::Scan { .. }
            | Op::Keys { .. }
            | Op::Count { .. }
            | Op::DeleteExpired { .. }
            | Op::DeleteAll
            | Op::ChangeStores { .. } => None,
        }
    }
}

impl<B> Op<B> {
    /// Applies `hold` to all keys and values.
    pub(crate) fn map<'a, C>(&'a self, hold: impl Fn(&'a B) -> C) -> Op<C> {
        match self {
            Op::Get { cf, key } => Op::Get { cf: *cf, key: hold(key) },
            Op::Exists { cf, key } => Op::Exists { cf: *cf, key: hold(key) },
            Op::Length { cf, key } => Op::Length { cf: *cf, key: hold(key) },
            Op::Put { cf, key, value, condition, return_old } => Op::Put {
                cf: *cf,
                key: hold(key),
                value: hold(value),
                condition: *condition,
                return_old: *return_old,
            },
            Op::Delete { cf, key, return_old } => {
                Op::Delete { cf: *cf, key: hold(key), return_old: *return_old }
            }
            Op::Add { cf, key, delta } => Op::Add { cf: *cf, key: hold(key), delta: *delta },
            Op::Append { cf, key, value } => {
                Op::Append { cf: *cf, key: hold(key), value: hold(value) }
            }
            Op::Patch { key, offset, bytes } => {
                Op::Patch { key: hold(key), offset: *offset, bytes: hold(bytes) }
            }
            Op::CompareAndSet { cf, key, expected, new } => Op::CompareAndSet {
                cf: *cf,
                key: hold(key),
                expected: expected.as_ref().map(&hold),
                new: new.as_ref().map(&hold),
            },
            Op::Scan { cf, start, end, limit, reverse, keys_only } => Op::Scan {
                cf: *cf,
                start: hold(start),
                end: hold(end),
                limit: *limit,
                reverse: *reverse,
                keys_only: *keys_only,
            },
            Op::Count { cf, start, end } => {
                Op::Count { cf: *cf, start: hold(start), end: hold(end) }
            }
            Op::PutExpiring { key, value, condition, expected, expiry, return_old } => {
                Op::PutExpiring {
                    key: hold(key),
                    value: hold(value),
                    condition: *condition,
                    expected: expected.as_ref().map(&hold),
                    expiry: *expiry,
                    return_old: *return_old,
                }
            }
            Op::Expire { key, expiry, condition, order } => {
                Op::Expire { key: hold(key), expiry: *expiry, condition: *condition, order: *order }
            }
            Op::ExpiresAt { key, remaining } => {
                Op::ExpiresAt { key: hold(key), remaining: *remaining }
            }
            Op::DeleteExpired { limit } => Op::DeleteExpired { limit: *limit },
            Op::Check { key, value, expires, dependent } => {
                let (key, value) = (hold(key), value.as_ref().map(&hold));
                Op::Check { key, value, expires: *expires, dependent: *dependent }
            }
            Op::Differs { key, value, dependent } => Op::Differs {
                key: hold(key),
                value: value.as_ref().map(&hold),
                dependent: *dependent,
            },
            Op::Watch { key, token } => Op::Watch { key: hold(key), token: *token },
            Op::Unwritten { key, token, dependent } => {
                let (key, token) = (hold(key), token.as_ref().map(&hold));
                Op::Unwritten { key, token, dependent: *dependent }
            }
            Op::Keys { pattern } => Op::Keys { pattern: hold(pattern) },
            Op::DeleteAll => Op::DeleteAll,
            Op::ChangeStores { change } => Op::ChangeStores { change: hold(change) },
        }
    }
}

impl<B: AsRef<[u8]>> Op<B> {
    /// Turns all keys and values into slices.
    #[must_use]
    pub fn borrowed(&self) -> Op<&[u8]> {
        self.map(AsRef::as_ref)
    }

    /// Adds up the sizes of all keys and values.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let len = |part: &B| part.as_ref().len();
        match self {
            Op::Get { key, .. }
            | Op::Exists { key, .. }
            | Op::Length { key, .. }
            | Op::Delete { key, .. }
            | Op::Add { key, .. }
            | Op::Expire { key, .. }
            | Op::ExpiresAt { key, .. }
            | Op::Watch { key, .. }
            | Op::Keys { pattern: key }
            | Op::ChangeStores { change: key } => len(key),
            Op::PutExpiring { key, value, expected, .. } => {
                len(key) + len(value) + expected.as_ref().map_or(0, len)
            }
            Op::Check { key, value, .. }
            | Op::Differs { key, value, .. }
            | Op::Unwritten { key, token: value, .. } => len(key) + value.as_ref().map_or(0, len),
            Op::DeleteExpired { .. } | Op::DeleteAll => 0,
            Op::Put { key, value, .. }
            | Op::Append { key, value, .. }
            | Op::Patch { key, bytes: value, .. } => len(key) + len(value),
            Op::CompareAndSet { key, expected, new, .. } => {
                len(key) + expected.as_ref().map_or(0, len) + new.as_ref().map_or(0, len)
            }
            Op::Scan { start, end, .. } | Op::Count { start, end, .. } => len(start) + len(end),
        }
    }
}

/// Operations to be executed as a unit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Request {
    pub ops: Vec<Op>,
    /// Makes sure that retries aren't executed twice.
    pub session: Option<Session>,
    /// The time of the log in milliseconds, set by the leader. It counts from 1970, unless the
    /// clocks of a majority have been wrong.
    pub time: u64,
    /// Allows the request to be executed in part. The first operation whose result exceeds the
    /// response limit then fails with [`OpError::ResponseTooLarge`], and the rest is skipped. Not
    /// possible in a session.
    ///
    /// If the request is read-only, its ranges may also be read one region at a time.
    pub partial: bool,
}

/// Executes requests exactly once (T§6.3). A client numbers the requests of its session and sends
/// them one at a time, and the store remembers the last number along with its response. If the same
/// number arrives again, it just returns that response.
///
/// [`crate::client`] does all of this for you.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Session {
    /// Opens a session, and returns its id as an [`OpResult::Integer`]. This can't be combined
    /// with any operations.
    Open,
    /// A request in an open session.
    Command {
        id: u64,
        /// Starts at 1. A retry must use the same number again, and anything lower than the last
        /// one is not executed.
        sequence: u64,
    },
}

impl Request {
    #[must_use]
    pub fn new(ops: Vec<Op>) -> Request {
        Request { ops, ..Request::default() }
    }

    /// Returns a request in which a failed check cancels all later operations.
    #[must_use]
    pub fn all_or_nothing(mut ops: Vec<Op>) -> Request {
        ops.iter_mut().rev().zip(0..).for_each(|(op, following)| op.set_dependent(following));
        Request::new(ops)
    }

    #[must_use]
    pub fn within(self, session: Session) -> Request {
        Request { session: Some(session), ..self }
    }

    /// Returns true if the request can bypass the log, because it never modifies anything. In a
    /// session, that's not the case, since the number has to be recorded.
    #[must_use]
    #[inline]
    pub fn is_read_only(&self) -> bool {
        self.session.is_none() && self.ops.iter().all(Op::is_read_only)
    }

    /// Allows the router to read the ranges one region at a time, unless there is a write.
    pub fn allow_survey(&mut self) {
        self.partial |= self.reads_ranges();
    }

    /// Returns whether [`Request::allow_survey`] has had an effect.
    #[inline]
    pub(crate) fn is_survey(&self) -> bool {
        self.partial && self.reads_ranges()
    }

    fn reads_ranges(&self) -> bool {
        self.is_read_only() && self.ops.iter().any(Op::is_range)
    }

    /// Returns whether this is a `WATCH`: it only looks for each key, and then gives it a token.
    pub(crate) fn is_watch(&self) -> bool {
        let is_of_key = |ops: &[Op]| matches!(ops, [Op::Exists { key, .. }, Op::Watch { key: same, .. }] if key == same);
        self.session.is_none() && self.ops.chunks(2).all(is_of_key)
    }

    /// Returns whether the request may be slow and needs a separate thread. Ranges may contain any
    /// number of expired keys (`expired` returns their total number).
    pub(crate) fn is_long(&self, expired: impl Fn() -> u64) -> bool {
        let keys = |op: &Op| match op {
            Op::Scan { limit, .. } => u64::from(*limit) + expired(),
            Op::Keys { .. } => KEYS_SHORT + 1,
            Op::Count { .. } => expired(),
            _ => 1,
        };
        self.ops.iter().map(keys).sum::<u64>() > KEYS_SHORT
    }
}

impl From<Op> for Request {
    fn from(op: Op) -> Request {
        Request::new(vec![op])
    }
}

/// One result per operation of the [`Request`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Response {
    pub results: Vec<OpResult>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpResult {
    /// For [`Op::Get`].
    Value(Option<Bytes>),
    /// For [`Op::Exists`].
    Exists(bool),
    /// For [`Op::Length`], [`Op::Append`] and [`Op::Patch`].
    Length(u64),
    /// For [`Op::Put`].
    Put {
        written: bool,
        /// The previous value, if requested.
        old: Option<Bytes>,
    },
    /// For [`Op::Delete`].
    Deleted {
        existed: bool,
        /// The previous value, if requested.
        old: Option<Bytes>,
    },
    /// For [`Op::Add`].
    Integer(i64),
    /// For [`Op::CompareAndSet`].
    Swapped {
        /// Whether it was the expected value.
        swapped: bool,
        /// If not, the actual value.
        current: Option<Bytes>,
    },
    /// For [`Op::Scan`].
    Pairs {
        pairs: Vec<(Bytes, Bytes)>,
        /// True if the range contains more keys.
        more: bool,
    },
    /// For [`Op::Count`].
    Count(u64),
    /// The operation has failed, and had no effect.
    Failed(OpError),
}

impl OpResult {
    /// Returns the error if the operation has exceeded a limit that the whole request shares.
    #[must_use]
    pub fn exceeded(&self) -> Option<OpError> {
        match *self {
            OpResult::Failed(why @ (OpError::ResponseTooLarge | OpError::PatternTooSlow)) => {
                Some(why)
            }
            _ => None,
        }
    }
}

/// Why an operation has failed, usually with the same message as in Redis.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum OpError {
    /// [`Op::Add`] requires a 64-bit integer.
    #[error("value is not an integer or out of range")]
    NotAnInteger,
    #[error("increment or decrement would overflow")]
    Overflow,
    #[error("string exceeds maximum allowed size (proto-max-bulk-len)")]
    ValueTooLarge,
    #[error("the reply would be too large; ask for fewer keys at a time")]
    ResponseTooLarge,
    #[error(transparent)]
    Stores(#[from] StoreChangeError),
    #[error("the pattern takes too long to match; use one with fewer wildcards")]
    PatternTooSlow,
    #[error("the patch starts beyond the end of the value")]
    BeyondEnd,
}
