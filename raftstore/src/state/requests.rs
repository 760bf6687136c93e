//! The commands and reads that have a future: their limit, their deadlines, and retries of reads.
//!
//! A request has an entry in a table, and a [`Promise`] that travels through the store in a
//! callback. The first of these events completes its future:
//!
//! | event | result of a command | result of a read |
//! |---|---|---|
//! | the promise is resolved | as given | as given |
//! | the deadline passes, e.g. because the disk hangs | unknown | refused |
//! | the service stops, or the store drops the callback | unknown | refused |

use std::collections::BTreeMap;
use std::mem;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use raft::Index;

use super::future::{Outcome, ReplicaFuture, Slot};
use super::{Freshness, Look, ReplicaError, State, StateMachine, StateView};
use crate::forward::Host;
use crate::ids::RegionId;
use crate::machine::{Callback, Refusal, Unknown};
use crate::task::MachineThread;

/// A store with this many commands and reads in flight refuses further futures.
pub const IN_FLIGHT_MAX: usize = 16 << 10;

/// A store whose commands in flight have this many bytes refuses further futures.
pub const IN_FLIGHT_BYTES_MAX: usize = 64 << 20;

const WAITS_FOR_ITSELF: &str = "a blocking call inside the closure of a read, `apply` or a waker would wait \
    for its own store. Make it afterwards, or use `propose_async` or `read_async`";

/// How a request is awaited.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Caller {
    Task,
    /// Exempt from the limits, since a blocked thread can't submit more.
    Thread,
}

pub(super) struct Requests<S: State> {
    host: Arc<dyn Host<StateMachine<S>>>,
    /// The number of the store's state machine.
    machine: u64,
    timeout: Duration,
    /// The last entry that the log had at the start.
    replays_to: Index,
    /// Never locked while calling the host or completing a future, since those may call back.
    table: Mutex<Table<S>>,
}

struct Table<S> {
    entries: BTreeMap<Key, Entry>,
    bytes: usize,
    last_number: u64,
    /// Refused reads that wait for the next tick.
    parked: Vec<(Read<S>, Refusal)>,
    is_stopped: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    deadline: Duration,
    number: u64,
}

struct Entry {
    kind: Kind,
    slot: Arc<dyn Fail>,
}

#[derive(Clone, Copy)]
enum Kind {
    Command { bytes: usize },
    Read,
}

struct Read<S> {
    deadline: Duration,
    freshness: Freshness,
    look: Look<S>,
}

/// The right to complete a future. Dropping it completes the future with an error.
pub(super) struct Promise<S: State, T> {
    /// Taken when the request leaves the table.
    key: Option<Key>,
    requests: Weak<Requests<S>>,
    slot: Arc<Slot<T>>,
}

/// A slot, whatever the type of its result.
trait Fail: Send + Sync {
    fn fail(&self, error: ReplicaError);
}

impl<S: State> Requests<S> {
    pub(super) fn new(
        host: Arc<dyn Host<StateMachine<S>>>,
        machine: u64,
        timeout: Duration,
    ) -> Arc<Requests<S>> {
        let (entries, parked) = (BTreeMap::new(), Vec::new());
        let table = Table { entries, bytes: 0, last_number: 0, parked, is_stopped: false };
        let replays_to = host.status(RegionId::FIRST).map_or(0, |status| status.last);
        Arc::new(Requests { host, machine, timeout, replays_to, table: Mutex::new(table) })
    }

    /// Returns the future of a command, and calls `submit` unless the command is refused.
    pub(super) fn command<T: Send + 'static>(
        self: &Arc<Self>,
        caller: Caller,
        bytes: usize,
        submit: impl FnOnce(Promise<S, T>),
    ) -> ReplicaFuture<T> {
        // The forwarder's deadline comes first, since it may know that nothing was done.
        let deadline = self.host.now() + self.timeout + self.timeout / 10;
        self.start(caller, Kind::Command { bytes }, deadline, submit)
    }

    /// Starts a read, which is retried until the timeout as long as it is refused.
    pub(super) fn read<T: Send + 'static>(
        self: &Arc<Self>,
        caller: Caller,
        freshness: Freshness,
        look: impl FnOnce(&StateView<S>) -> T + Send + 'static,
    ) -> ReplicaFuture<T> {
        let deadline = self.host.now() + self.timeout;
        self.start(caller, Kind::Read, deadline, |promise| {
            let look = Look::new(move |view| match view {
                Ok(view) => promise.resolve_with(|| look(view)),
                Err(error) => promise.resolve(Err(error)),
            });
            self.attempt(Read { deadline, freshness, look });
        })
    }

    /// Retries the refused reads, and ends the requests that have timed out. Returns whether any
    /// are left.
    pub(super) fn tick(self: &Arc<Self>, now: Duration) -> bool {
        let parked = mem::take(&mut self.table.lock().parked);
        for (read, why) in parked {
            if read.deadline <= now { read.look.refuse(why) } else { self.attempt(read) }
        }

        self.give_up(now, Unknown::Deadline, &Refusal::Timeout);
        !self.table.lock().entries.is_empty()
    }

    /// Fails all requests, now and in the future.
    pub(super) fn stop(&self) {
        let mut table = self.table.lock();
        table.is_stopped = true;
        let parked = mem::take(&mut table.parked);
        drop(table);

        self.give_up(Duration::MAX, Unknown::ShuttingDown, &Refusal::ShuttingDown);
        drop(parked);
    }

    fn start<T: Send + 'static>(
        self: &Arc<Self>,
        caller: Caller,
        kind: Kind,
        deadline: Duration,
        submit: impl FnOnce(Promise<S, T>),
    ) -> ReplicaFuture<T> {
        let (future, slot) = ReplicaFuture::new();
        let entry = Entry { kind, slot: Arc::clone(&slot) as Arc<_> };
        let admitted = match self.host.why_stopped() {
            Some(why) => Err(ReplicaError::Stopped(why)),
            None if caller == Caller::Thread && MachineThread::is_current(self.machine) => {
                Err(ReplicaError::Invalid(WAITS_FOR_ITSELF.to_owned()))
            }
            None => self.table.lock().admit(caller, deadline, entry).map_err(ReplicaError::Refused),
        };

        match admitted {
            Ok(key) => submit(Promise { key: Some(key), requests: Arc::downgrade(self), slot }),
            Err(error) => slot.fail(error),
        }
        future
    }

    fn attempt(self: &Arc<Self>, read: Read<S>) {
        let freshness = read.freshness;
        let requests = Arc::downgrade(self);
        let look = Look::new(move |view| match (view, requests.upgrade()) {
            (Err(ReplicaError::Refused(why)), Some(requests)) => requests.park(read, why),
            (view, _) => (read.look.call)(view),
        });
        self.host.read(RegionId::FIRST, Look { freshness, ..look });
    }

    fn park(&self, read: Read<S>, why: Refusal) {
        let mut table = self.table.lock();
        if table.is_stopped {
            return drop(table);
        }
        table.parked.push((read, why));
        drop(table);

        self.host.wake();
    }

    /// Fails the commands and reads whose deadline is at most `until`.
    fn give_up(&self, until: Duration, command: Unknown, read: &Refusal) {
        let late = self.table.lock().remove_until(until);
        for entry in late {
            self.fail(&entry, command, read);
        }
    }

    fn fail(&self, entry: &Entry, command: Unknown, read: &Refusal) {
        entry.slot.fail(match entry.kind {
            Kind::Command { .. } => ReplicaError::Unknown(command),
            Kind::Read => self.explain(ReplicaError::Refused(read.clone())),
        });
    }

    /// Replaces a refusal with the reason why the store has stopped, has no cluster yet, or is late.
    fn explain(&self, error: ReplicaError) -> ReplicaError {
        match error {
            ReplicaError::Refused(why) => {
                let blames_leader = matches!(why, Refusal::Timeout | Refusal::NotLeader { .. });
                let why = if blames_leader && self.is_replaying() { Refusal::Lagging } else { why };
                let stopped = self.host.why_stopped().map(ReplicaError::Stopped);
                let unfounded = || self.host.why_unfounded().map(ReplicaError::Unfounded);
                stopped.or_else(unfounded).unwrap_or(ReplicaError::Refused(why))
            }
            error => error,
        }
    }

    fn is_replaying(&self) -> bool {
        let status = self.host.status(RegionId::FIRST);
        status.is_some_and(|status| status.applied < status.commit.min(self.replays_to))
    }
}

impl<S: State> Drop for Requests<S> {
    fn drop(&mut self) {
        self.stop();
    }
}

impl<S> Table<S> {
    /// Adds an entry. The last one may exceed the limit in bytes, so an empty table takes anything.
    fn admit(&mut self, caller: Caller, deadline: Duration, entry: Entry) -> Result<Key, Refusal> {
        if self.is_stopped {
            return Err(Refusal::ShuttingDown);
        }
        let is_full = self.entries.len() >= IN_FLIGHT_MAX || self.bytes >= IN_FLIGHT_BYTES_MAX;
        if is_full && caller == Caller::Task {
            return Err(Refusal::Busy);
        }

        self.last_number += 1;
        self.bytes += entry.kind.bytes();
        let key = Key { deadline, number: self.last_number };
        self.entries.insert(key, entry);
        Ok(key)
    }

    fn remove(&mut self, key: Key) -> Option<Entry> {
        self.entries.remove(&key).inspect(|entry| self.bytes -= entry.kind.bytes())
    }

    fn remove_until(&mut self, deadline: Duration) -> Vec<Entry> {
        let late = self.entries.range(..=Key { deadline, number: u64::MAX });
        let late: Vec<Key> = late.map(|(key, _)| *key).collect();
        late.into_iter().filter_map(|key| self.remove(key)).collect()
    }
}

impl Kind {
    fn bytes(self) -> usize {
        match self {
            Kind::Command { bytes } => bytes,
            Kind::Read => 0,
        }
    }
}

impl<S: State, T> Promise<S, T> {
    pub(super) fn resolve(mut self, result: Result<T, ReplicaError>) {
        if let Some((requests, _)) = self.leave() {
            self.slot.fill(Outcome::Done(result.map_err(|error| requests.explain(error))));
        }
    }

    /// Computes the result if it is still awaited. A panic is passed on to the future.
    fn resolve_with(mut self, compute: impl FnOnce() -> T) {
        // The request stays in the table meanwhile, so its deadline still holds.
        let result = self.slot.is_waiting().then(|| catch_unwind(AssertUnwindSafe(compute)));
        if let (Some(_), Some(result)) = (self.leave(), result) {
            self.slot.fill(result.map_or_else(Outcome::Panicked, |seen| Outcome::Done(Ok(seen))));
        }
    }

    /// Removes the request from the table, so a task that is woken finds room for its next one.
    /// Returns `None` if the table has already given up on it.
    fn leave(&mut self) -> Option<(Arc<Requests<S>>, Entry)> {
        let key = self.key.take()?;
        let requests = self.requests.upgrade()?;
        let entry = requests.table.lock().remove(key)?;
        Some((requests, entry))
    }
}

impl<S: State, T> Drop for Promise<S, T> {
    fn drop(&mut self) {
        if let Some((requests, entry)) = self.leave() {
            requests.fail(&entry, Unknown::ShuttingDown, &Refusal::ShuttingDown);
        }
    }
}

impl<T: Send> Fail for Slot<T> {
    fn fail(&self, error: ReplicaError) {
        self.fill(Outcome::Done(Err(error)));
    }
}
