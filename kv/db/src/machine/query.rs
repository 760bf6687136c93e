//! Executes a read once the leader has confirmed it, if possible without the apply thread.
//!
//! The store calls `confirmed` when it has applied the read index. That happens on the ready loop, or
//! if the read has had to wait, on the thread that applies entries. A query's keys are then read in
//! `Lookup::execute`, and its `Kind` only decides on which thread:
//!
//! | kind | runs on | because |
//! |---|---|---|
//! | `Whole`, such as a `GET` | the thread that settles its [`LazyAnswer`] | the server can then keep lookups off the ready loop |
//! | `Part` | the thread that confirms it | the router needs the result for its next step |
//! | `LongPart` | the thread that applies entries | no write may come between its snapshot and its mark |
//! | `Plain`, `Snapshot` | the thread that applies entries | they have no other access to the data |
//! | `Barrier` | the thread that confirms it | it reads nothing |
//!
//! After a split, a local `GET` is only a `Barrier` here. Its callback in `Router::read_keys` reads
//! the value.

use std::fmt;
use std::sync::Arc;

use raftstore::{Epoch, LocalRead, Refusal, RegionId, Unknown};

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
pub struct Query {
    kind: Kind,
}

enum Kind {
    /// A client's request. It has a router if it was meant for the only region.
    Whole(Lookup, Source, Option<Arc<dyn Reroute>>, KvCallback),
    /// One region's share of a request that the router has cut.
    Part(Lookup, Source, Arc<Shared>, KvCallback),
    /// A confirmed part that visits many keys.
    LongPart(Lookup, Arc<Shared>, KvCallback),
    Plain(Lookup, KvCallback),
    Snapshot(Epoch, KvCallback<RegionSnapshot>),
    Barrier(KvCallback),
}

/// A [read-only](Request::is_read_only) request to one region.
pub(crate) struct Lookup {
    /// As known to the client.
    epoch: Epoch,
    request: Request,
    /// For remaining lifetimes, or 0 if unknown.
    now: u64,
    /// Whether it visits so many keys that it must not hold the engine's lock.
    is_long: bool,
}

/// Access to the data from any thread.
pub(crate) struct Source {
    pub(crate) reader: MemReader,
    /// Without this, keys only expire when entries are applied.
    pub(crate) log_time: Option<Arc<dyn LogTime>>,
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

impl fmt::Debug for Query {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Query").finish_non_exhaustive()
    }
}

impl Query {
    /// Requests that aren't read-only fail with [`Error::NotReadOnly`].
    #[must_use]
    pub fn new(epoch: Epoch, request: Request, callback: KvCallback) -> Query {
        Query { kind: Kind::Plain(Lookup::new(epoch, request), callback) }
    }

    /// Gives the query direct access to the state, which saves a switch to the apply thread. The
    /// read then runs wherever the callback is called. That is usually the ready loop, which must
    /// not be held up, so the server moves reads to its own thread.
    #[must_use]
    pub fn with_reader(mut self, reader: MemReader) -> Query {
        match self.kind {
            Kind::Plain(lookup, callback) => {
                return Query::whole(lookup, Source { reader, log_time: None }, None, callback);
            }
            Kind::Whole(_, ref mut it, ..) | Kind::Part(_, ref mut it, ..) => it.reader = reader,
            Kind::LongPart(..) | Kind::Snapshot(..) | Kind::Barrier(_) => {}
        }
        self
    }

    /// Creates a query that returns a consistent snapshot, like `Snap` in TinyKV.
    #[must_use]
    pub fn snapshot(epoch: Epoch, callback: KvCallback<RegionSnapshot>) -> Query {
        Query { kind: Kind::Snapshot(epoch, callback) }
    }

    pub(crate) fn whole(
        lookup: Lookup,
        source: Source,
        router: Option<Arc<dyn Reroute>>,
        callback: KvCallback,
    ) -> Query {
        Query { kind: Kind::Whole(lookup, source, router, callback) }
    }

    /// Creates a part of a request. It only needs the right epoch if it has a range. The response is
    /// [`Marked`] with a number that changes whenever one of its keys is written.
    pub(crate) fn part(
        lookup: Lookup,
        source: Source,
        shared: Arc<Shared>,
        callback: KvCallback,
    ) -> Query {
        Query { kind: Kind::Part(lookup, source, shared, callback) }
    }

    /// Creates a query that reads nothing. Its answer says that the local replica is up to date.
    pub(crate) fn barrier(callback: KvCallback) -> Query {
        Query { kind: Kind::Barrier(callback) }
    }

    /// Completes a query on the thread that applies entries.
    pub(super) fn execute(self, region: RegionId, reader: &MemReader) {
        let Some(query) = self.confirmed(region) else { return };
        match query.kind {
            Kind::Plain(lookup, callback) => callback.answer(lookup.execute(region, reader, None)),
            Kind::LongPart(lookup, shared, callback) => {
                callback.answer(lookup.execute(region, reader, Some(&shared)));
            }
            Kind::Snapshot(epoch, callback) => {
                let state = reader.snapshot();
                let at = execute::region_of(epoch, region, &state);
                callback.answer(at.map(|at| RegionSnapshot::new(state, at)));
            }
            Kind::Whole(..) | Kind::Part(..) | Kind::Barrier(_) => unreachable!("confirmed above"),
        }
    }

    pub(crate) fn fail(self, why: Error) {
        match self.kind {
            Kind::Whole(lookup, _, router, callback) => {
                callback.reply(or_again(Err(why), lookup.request, router));
            }
            Kind::Snapshot(_, callback) => callback.answer(Err(why)),
            Kind::Part(.., it)
            | Kind::LongPart(.., it)
            | Kind::Plain(_, it)
            | Kind::Barrier(it) => it.answer(Err(why)),
        }
    }
}

impl LocalRead for Query {
    fn confirmed(mut self, region: RegionId) -> Option<Query> {
        match self.kind {
            // The first split may have moved its keys.
            Kind::Whole(lookup, _, Some(router), callback) if router.has_regions() => {
                router.reroute(lookup.request, callback);
                return None;
            }
            Kind::Whole(ref mut it, ref mut source, ..)
            | Kind::Part(ref mut it, ref mut source, ..) => {
                if let Err(log_time) = it.prepare(region, source) {
                    log_time.read_after_entry(region, self);
                    return None;
                }
            }
            _ => {}
        }

        match self.kind {
            Kind::Whole(lookup, Source { reader, .. }, router, callback) => {
                let lazy = if lookup.is_long { LazyAnswer::LongRead } else { LazyAnswer::Read };
                callback.reply(lazy(Box::new(move || {
                    or_again(lookup.execute(region, &reader, None), lookup.request, router)
                })));
            }
            Kind::Part(lookup, _, shared, callback) if lookup.is_long => {
                return Some(Query { kind: Kind::LongPart(lookup, shared, callback) });
            }
            Kind::Part(lookup, source, shared, callback) => {
                callback.answer(lookup.execute(region, &source.reader, Some(&shared)));
            }
            Kind::Barrier(callback) => callback.answer(Ok(Response::default())),
            Kind::LongPart(..) | Kind::Plain(..) | Kind::Snapshot(..) => return Some(self),
        }
        None
    }
}

impl Lookup {
    pub(crate) fn new(epoch: Epoch, request: Request) -> Lookup {
        Lookup { epoch, request, now: 0, is_long: false }
    }

    /// Notes the time and the size of a confirmed read. Fails, at most once, if a key has expired since
    /// the last entry. Other stores may still consider it valid, so an entry must be committed first.
    fn prepare(&mut self, region: RegionId, source: &mut Source) -> Result<(), Arc<dyn LogTime>> {
        let reader = &source.reader;
        if let Some(log_time) = source.log_time.take()
            && let Some(ReadTime { now, expired_by }) = log_time.read_time(region)
        {
            let finds =
                |by| reader.read(|it| execute::finds_expired(&self.request, region, it, by));
            if expired_by.is_some_and(finds) {
                return Err(log_time);
            }
            self.now = now;
        }

        self.is_long =
            self.request.is_long(|| reader.read(|it| execute::count_expired(region, it)));
        Ok(())
    }

    /// Reads the values. With `shared`, this is a [part](Query::part), whose response gets a mark.
    fn execute(&self, region: RegionId, reader: &MemReader, shared: Option<&Shared>) -> Answer {
        let Lookup { epoch, ref request, now, is_long } = *self;
        let read = |state: &dyn Read| {
            let query = |epoch| execute::query(request, epoch, region, state, now);
            let Some(shared) = shared else { return query(epoch) };

            let has_range = request.ops.iter().any(Op::is_range);
            let known = state.region(region).ok_or(Refusal::RegionNotFound(region))?;
            let results = query(if has_range { epoch } else { known.region.epoch })?.results;

            let keys = request.ops.iter().filter_map(|op| op.key().map(|key| &key[..]));
            let entries = if has_range { known.applied.index } else { 0 };
            let mark = shared.marks.lock().of(keys).wrapping_add(entries);
            Ok(Marked { results, mark }.wrap())
        };

        // Writes wait for the engine's lock, so a long read takes a snapshot instead.
        if is_long { read(&reader.snapshot()) } else { reader.read(read) }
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
        assert!(LocalRead::confirmed(query, region.id).is_none(), "the read was not answered");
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
            LocalRead::confirmed(query.with_reader(machine.reader()), region.id);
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
