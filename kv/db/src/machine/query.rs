//! Executes a read once the leader has confirmed it, if possible without the apply thread.

use std::fmt;
use std::sync::Arc;

use raftstore::{Epoch, Refusal, RegionId, Unknown};

use super::callback::KvCallback;
use super::execute;
use super::shared::Shared;
use crate::command::Response;
use crate::command::answer::{Answer, Error};
use crate::command::remedy::Remedy;
use crate::command::results::Marked;
use crate::command::{Op, Request};
use crate::engine::{MemReader, Read};
use crate::persist::snapshot::RegionSnapshot;

/// A read, to be executed once everything that it must observe has been applied.
#[derive(Debug)]
pub struct Query {
    /// As known to the client.
    pub(crate) epoch: Epoch,
    pub(crate) ask: Ask,
    /// Without this, keys only expire when entries are applied.
    log_time: Option<Arc<dyn LogTime>>,
    /// If set, the read doesn't go through the apply thread.
    reader: Option<MemReader>,
    /// Set for a part of a request that the router has cut.
    routed: Option<Arc<Shared>>,
    /// Set for a read that was meant for the only region.
    reroute: Option<Arc<dyn Reroute>>,
    /// For remaining lifetimes, or 0 if unknown.
    now: u64,
}

/// A result, or a read that has yet to be executed.
pub enum LazyAnswer<T = Response> {
    Ready(Answer<T>),
    /// An error, with a sentence about its cause.
    Explained(Error, String),
    /// To be executed on the thread that receives this.
    Read(LazyRead<T>),
    /// To be executed where it doesn't keep others waiting.
    LongRead(LazyRead<T>),
    /// The regions have changed before a read was executed.
    Again(Again<T>),
}

pub type LazyRead<T = Response> = Box<dyn FnOnce() -> LazyAnswer<T> + Send>;

/// Starts a request again, with a new callback.
pub type Again<T = Response> = Box<dyn FnOnce(KvCallback<T>) + Send>;

impl<T> fmt::Debug for LazyAnswer<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            LazyAnswer::Ready(_) => "Ready",
            LazyAnswer::Explained(..) => "Explained",
            LazyAnswer::Again(_) => "Again",
            LazyAnswer::Read(_) => "Read",
            LazyAnswer::LongRead(_) => "LongRead",
        })
    }
}

impl<T> LazyAnswer<T> {
    /// Executes a read. Returns the answer with the cause of its error, unless there is none yet.
    pub fn settle(self) -> Result<(Answer<T>, Option<String>), Again<T>> {
        match self {
            LazyAnswer::Ready(answer) => Ok((answer, None)),
            LazyAnswer::Explained(why, cause) => Ok((Err(why), Some(cause))),
            LazyAnswer::Read(read) | LazyAnswer::LongRead(read) => read().settle(),
            LazyAnswer::Again(again) => Err(again),
        }
    }
}

/// Moves the time of the log forward for a read.
pub(crate) trait LogTime: Send + Sync {
    /// Returns the current time, or `None` if no key can expire.
    fn read_time(&self, region: RegionId) -> Option<ReadTime>;

    /// Proposes an entry with the current time, and executes the read after it.
    fn read_after_entry(self: Arc<Self>, region: RegionId, query: Query);
}

/// Takes back a read that was meant for the only region, if there may be several by now.
pub(crate) trait Reroute: Send + Sync {
    fn has_regions(&self) -> bool;

    fn reroute(self: Arc<Self>, request: Request, callback: KvCallback);
}

/// Returns the answer to a read, unless the first split has come before it and `router` can help.
fn or_again(answer: Answer, request: Request, router: Option<Arc<dyn Reroute>>) -> LazyAnswer {
    match (answer, router) {
        (Err(why), Some(router)) if Remedy::of(&why) == Remedy::Reroute => {
            LazyAnswer::Again(Box::new(move |callback| router.reroute(request, callback)))
        }
        (answer, _) => LazyAnswer::Ready(answer),
    }
}

/// This store's estimate of the time of the log.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReadTime {
    /// For remaining lifetimes, or 0 if unknown.
    pub(crate) now: u64,
    /// Keys with a deadline up to this time may have expired. `None` if there are no such keys.
    pub(crate) expired_by: Option<u64>,
}

impl fmt::Debug for dyn LogTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LogTime")
    }
}

impl fmt::Debug for dyn Reroute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Reroute")
    }
}

#[derive(Debug)]
pub(crate) enum Ask {
    /// Must be read-only, see [`Request::is_read_only`].
    Request(Request, KvCallback),
    Snapshot(KvCallback<RegionSnapshot>),
    Barrier(KvCallback),
}

impl Query {
    /// Requests that aren't read-only fail with [`Error::NotReadOnly`].
    #[must_use]
    pub fn new(epoch: Epoch, request: Request, callback: KvCallback) -> Query {
        Query::of(epoch, Ask::Request(request, callback))
    }

    fn of(epoch: Epoch, ask: Ask) -> Query {
        Query { epoch, ask, log_time: None, reader: None, routed: None, reroute: None, now: 0 }
    }

    /// Makes this a part of a request. It is executed as soon as it is confirmed, since the router
    /// has to see the answer. It only needs the right epoch if it has a range. The response ends
    /// with an [`OpResult::Integer`] that changes whenever one of its keys is written.
    pub(crate) fn routed(self, shared: Arc<Shared>) -> Query {
        Query { routed: Some(shared), ..self }
    }

    /// Creates a query that reads nothing. Its answer says that the local replica is up to date.
    pub(crate) fn barrier(callback: KvCallback) -> Query {
        Query::of(Epoch::default(), Ask::Barrier(callback))
    }

    pub(crate) fn movable(self, router: Arc<dyn Reroute>) -> Query {
        Query { reroute: Some(router), ..self }
    }

    pub(crate) fn is_routed(&self) -> bool {
        self.routed.is_some()
    }

    pub(crate) fn run_routed(self, region: RegionId, reader: &MemReader) {
        let Query {
            epoch, ask: Ask::Request(request, callback), routed: Some(shared), now, ..
        } = self
        else {
            unreachable!("only requests are routed");
        };

        let has_range = request.ops.iter().any(Op::is_range);
        let read = |state: &dyn Read| {
            let known = state.region(region).ok_or(Refusal::RegionNotFound(region))?;
            let epoch = if has_range { epoch } else { known.region.epoch };
            let results = execute::query(&request, epoch, region, state, now)?.results;

            let keys = request.ops.iter().filter_map(|op| op.key().map(|key| &key[..]));
            let entries = if has_range { known.applied.index } else { 0 };
            let mark = shared.marks.lock().of(keys).wrapping_add(entries);
            Ok(Marked { results, mark }.wrap())
        };
        // Only the thread that applies entries runs a long read, so no write can come in between.
        let is_long =
            request.is_long(|| reader.read(|state| execute::count_expired(region, state)));
        callback.answer(if is_long { read(&reader.snapshot()) } else { reader.read(read) });
    }

    pub(crate) fn fail(self, why: Error) {
        match self.ask {
            Ask::Request(request, callback) => {
                callback.reply(or_again(Err(why), request, self.reroute));
            }
            Ask::Snapshot(callback) => callback.answer(Err(why)),
            Ask::Barrier(callback) => callback.answer(Err(why)),
        }
    }

    /// Gives the query direct access to the state, which saves a switch to the apply thread. The
    /// read then runs wherever the callback is called. That is usually the ready loop, which must
    /// not be held up, so the server moves reads to its own thread.
    #[must_use]
    pub fn with_reader(self, reader: MemReader) -> Query {
        Query { reader: Some(reader), ..self }
    }

    /// Allows the query to notice keys that have expired since the last applied entry.
    pub(crate) fn with_log_time(self, log_time: Arc<dyn LogTime>) -> Query {
        Query { log_time: Some(log_time), ..self }
    }

    /// Creates a query that returns a consistent snapshot, like `Snap` in TinyKV.
    #[must_use]
    pub fn snapshot(epoch: Epoch, callback: KvCallback<RegionSnapshot>) -> Query {
        Query::of(epoch, Ask::Snapshot(callback))
    }
}

impl raftstore::LocalRead for Query {
    fn confirmed(mut self, region: RegionId) -> Option<Query> {
        if let Ask::Barrier(callback) = self.ask {
            callback.answer(Ok(Response::default()));
            return None;
        }

        let log_time = self.log_time.take();
        if let Some(router) = self.reroute.take_if(|router| router.has_regions())
            && let Ask::Request(request, callback) = self.ask
        {
            router.reroute(request, callback);
            return None;
        }
        let (Ask::Request(request, _), Some(reader)) = (&self.ask, &self.reader) else {
            return Some(self);
        };

        let time = log_time.as_ref().and_then(|time| time.read_time(region));
        let ReadTime { now, expired_by } = time.unwrap_or_default();
        // Other stores may still consider this key valid. To make them agree that it has
        // expired, an entry must be committed first.
        if let Some(log_time) = log_time
            && let Some(by) = expired_by
            && reader.read(|state| execute::finds_expired(request, region, state, by))
        {
            log_time.read_after_entry(region, self);
            return None;
        }

        let is_long =
            request.is_long(|| reader.read(|state| execute::count_expired(region, state)));
        let reader = self.reader.take()?;
        match self {
            query if query.is_routed() && is_long => return Some(Query { now, ..query }),
            query if query.is_routed() => Query { now, ..query }.run_routed(region, &reader),
            Query { epoch, ask: Ask::Request(request, callback), reroute, .. } if is_long => {
                let read = move || {
                    // A snapshot, because reading the state directly would block writes.
                    let answer = execute::query(&request, epoch, region, &reader.snapshot(), now);
                    or_again(answer, request, reroute)
                };
                callback.reply(LazyAnswer::LongRead(Box::new(read)));
            }
            Query { epoch, ask: Ask::Request(request, callback), reroute, .. } => {
                let read = move || {
                    let answer =
                        reader.read(|state| execute::query(&request, epoch, region, state, now));
                    or_again(answer, request, reroute)
                };
                callback.reply(LazyAnswer::Read(Box::new(read)));
            }
            query => return Some(query),
        }
        None
    }
}

impl raftstore::Callback for Query {
    fn refuse(self, why: Refusal) {
        self.fail(why.into());
    }

    fn unknown(self, why: Unknown) {
        self.fail(why.into());
    }
}

#[cfg(test)]
mod tests {
    use raft::{Entries, Entry, Run};
    use raftstore::command::{CommandKind, encode};
    use raftstore::{Machine, Region, StoreId};

    use super::*;
    use crate::command::{Condition, Expiry, OpResult, Response};
    use crate::machine::KvMachine;

    #[test]
    fn a_confirmed_read_runs_where_its_answer_is_received() {
        let region = Region::first(&[StoreId(1)]);
        let mut machine = KvMachine::in_memory();
        machine.create(region.clone());
        let (sender, replies) = crossbeam::channel::bounded(1);
        let callback = KvCallback::deferred(move |reply| drop(sender.send(reply)));
        let query = Query::new(region.epoch, Op::exists("a").into(), callback);
        let query = query.with_reader(machine.reader());
        assert!(
            raftstore::LocalRead::confirmed(query, region.id).is_none(),
            "the read was not answered"
        );
        let reply = replies.try_recv().expect("answered without another thread");
        assert!(matches!(reply, LazyAnswer::Read(_)));
        assert_eq!(
            reply.settle().ok(),
            Some((Ok(Response { results: vec![OpResult::Exists(false)] }), None))
        );
    }

    /// When many keys expire at the same time, a scan has to skip all of them.
    #[test]
    fn a_scan_that_skips_many_expired_keys_runs_apart() {
        let region = Region::first(&[StoreId(1)]);
        let mut machine = KvMachine::in_memory();
        machine.create(region.clone());
        let expiring = |n: u32| Op::PutExpiring {
            key: n.to_be_bytes().to_vec().into(),
            value: "v".into(),
            condition: Condition::None,
            expected: None,
            expiry: Expiry::At(10),
            return_old: false,
        };
        let mut apply = |index, time, ops| {
            let body = Request { time, ..Request::new(ops) }.encode().expect("within the limits");
            let entry = encode(region.id, region.epoch, CommandKind::Application, &body);
            let entries = Run::new(1, index, vec![Entry::normal(entry)]).map(Entries::from);
            machine.apply(region.id, &entries.expect("an entry"));
            let (sender, replies) = crossbeam::channel::bounded(1);
            let callback = KvCallback::deferred(move |reply| drop(sender.send(reply)));
            let query = Query::new(region.epoch, Op::scan("", "", 1).into(), callback);
            raftstore::LocalRead::confirmed(query.with_reader(machine.reader()), region.id);
            replies.try_recv().expect("answered")
        };
        let before = apply(1, 5, (0..20_000).map(expiring).collect());
        assert!(matches!(before, LazyAnswer::Read(_)));
        let after = apply(2, 10, vec![Op::put("k", "v")]);
        assert!(matches!(after, LazyAnswer::LongRead(_)));
        let pairs = vec![("k".into(), "v".into())];
        let found = OpResult::Pairs { pairs, more: false };
        assert_eq!(after.settle().ok(), Some((Ok(Response { results: vec![found] }), None)));
    }
}
