//! Work for the application, with types that enforce the correct order (T§10.2).
//!
//! ```text
//!  ready() ─► Ready ┬ messages ───────────────► send, now
//!                   ├ write: Write ─ store ─► synced() ─► Written ─► persisted() ─► send these
//!                   ├ apply: Apply ─ apply ─► done() ──► Applied ─► applied()
//!                   └ reads, soft_state
//! ```
//!
//! Votes and acknowledgements promise that certain data is on disk, so sending them early would be
//! a lie. They are therefore hidden inside the [`Write`] they depend on. Only
//! [`RawNode::persisted`](crate::RawNode::persisted) releases them, in exchange for a [`Written`],
//! which in turn can only be created by [`Write::synced`]. Reporting a `Write` or `Apply` consumes
//! it, so it can't happen twice.
//!
//! The compiler catches the rest. A promise can't be sent early:
//! ```compile_fail
//! fn send_early(write: raft::Write) -> Vec<raft::Message> { write.report.promises }
//! ```
//! Nor can a write be reported before it was synced:
//! ```compile_fail
//! fn report(node: &mut raft::RawNode, write: raft::Write) { node.persisted(write); }
//! ```
//! Reports can't be made up:
//! ```compile_fail
//! fn forge() -> raft::Written { raft::Written { number: 1 } }
//! ```
//! Or used twice:
//! ```compile_fail
//! fn twice(node: &mut raft::RawNode, write: raft::Write) {
//!     node.persisted(write.synced());
//!     node.persisted(write.synced());
//! }
//! ```
//! The same goes for applied entries:
//! ```compile_fail
//! fn twice(node: &mut raft::RawNode, apply: raft::Apply) {
//!     let done = apply.done();
//!     let _ = (node.applied(done), node.applied(done));
//! }
//! ```
//! And if you forget to report them, there's a warning:
//! ```compile_fail
//! #![deny(unused_must_use)]
//! fn forget(write: raft::Write) { write.synced(); }
//! ```

use bytes::Bytes;

use crate::entry::{Entries, EntryRef};
use crate::message::Message;
use crate::types::{HardState, Index, LogId, Snapshot, SnapshotMeta, SoftState, Term};

/// Pending work from [`RawNode::ready`](crate::RawNode::ready). It won't be returned again, so make
/// sure to process all of it.
#[must_use = "what a Ready holds is handed out only once"]
#[derive(Debug, Default)]
pub struct Ready {
    /// Messages to other servers. Send them right away, in parallel with the write (T§10.2.1).
    pub messages: Vec<Message>,
    /// Data to write to disk.
    pub write: Option<Write>,
    /// Committed entries to apply.
    pub apply: Option<Apply>,
    /// Confirmed reads. Each can be executed once its index has been applied.
    pub reads: Vec<ReadState>,
    /// Set if the role or the leader has changed.
    pub soft_state: Option<SoftState>,
}

/// A linearizable read that has been confirmed (T§6.4).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadState {
    /// Must be applied before executing the read.
    pub index: Index,
    /// As passed to [`RawNode::read_index`](crate::RawNode::read_index).
    pub context: Bytes,
}

/// Data that must be written to disk atomically. Several writes can be in progress at once, as long
/// as they're written and reported in order.
///
/// A write may contain nothing but votes and acknowledgements that depend on earlier writes. It
/// then needs no additional sync.
#[must_use = "the server makes no progress until its writes are reported"]
#[derive(Debug)]
pub struct Write {
    pub(crate) entries: Entries,
    pub(crate) hard_state: HardState,
    pub(crate) is_hard_state_new: bool,
    pub(crate) must_sync: bool,
    /// Boxed to keep writes small, because snapshots are rare.
    pub(crate) snapshot: Option<Box<Snapshot>>,
    /// Returned by [`Write::synced`].
    pub(crate) report: Written,
}

/// The entries that a write makes stable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stable {
    /// The term in which the write was returned. By the time it is on disk, a later leader may have
    /// replaced some of the entries, and we can't rely on it anymore.
    pub term: Term,
    /// The last entry, if there are new ones.
    pub last: Option<LogId>,
    pub snapshot: Option<Box<SnapshotMeta>>,
}

impl Write {
    /// Returns the number of this write, counting from 1 since startup.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.report.number
    }

    /// Returns the entries to append, replacing any existing ones from their first index on.
    #[must_use]
    pub fn entries(&self) -> &Entries {
        &self.entries
    }

    /// Moves the entries out of the write, for storages that can keep them as they are.
    pub(crate) fn take_entries(&mut self) -> Entries {
        std::mem::take(&mut self.entries)
    }

    /// Returns the hard state if it has changed. A write that [must be synced](Write::must_sync) also
    /// repeats a commit index that no such write has had yet, so a storage may skip all other writes.
    #[must_use]
    pub fn hard_state(&self) -> Option<HardState> {
        self.is_hard_state_new.then_some(self.hard_state)
    }

    /// Returns the snapshot that replaces the entire log and state machine. If the write also
    /// contains entries, they come after it.
    #[must_use]
    pub fn snapshot(&self) -> Option<&Snapshot> {
        self.snapshot.as_deref()
    }

    /// Returns true if the write must be synced, because it has entries, a snapshot, or a new term
    /// or vote. Its commit index must then be saved too, see [`HardState`].
    #[must_use]
    pub fn must_sync(&self) -> bool {
        self.must_sync
    }

    /// Returns the number of votes and acknowledgements that depend on this write.
    #[must_use]
    pub fn promise_count(&self) -> usize {
        self.report.promises.len()
    }

    /// Calls `show` with everything this write will report (e.g. for tracing).
    pub fn inspect(&self, mut show: impl FnMut(Inspect<'_>)) {
        self.report.promises.iter().for_each(|message| show(Inspect::Promise(message)));
        if self.report.stable.is_news() {
            show(Inspect::Stable(&self.report.stable));
        }
    }

    /// Confirms that this and all previous writes have been synced, i.e. would survive a power
    /// failure.
    #[inline]
    pub fn synced(self) -> Written {
        // Dropping the other parts on their own saves a copy of the entire write.
        let Write { entries, snapshot, report, .. } = self;
        drop((entries, snapshot));
        report
    }
}

impl Stable {
    fn is_news(&self) -> bool {
        self.last.is_some() || self.snapshot.is_some()
    }
}

#[derive(Clone, Copy, Debug)]
pub enum Inspect<'a> {
    Promise(&'a Message),
    Stable(&'a Stable),
}

/// Proof that a [`Write`] is on disk, for [`RawNode::persisted`](crate::RawNode::persisted).
#[must_use = "promises leave only when the write is reported"]
#[derive(Debug)]
pub struct Written {
    pub(crate) number: u64,
    pub(crate) stable: Stable,
    pub(crate) promises: Vec<Message>,
}

impl Written {
    /// Splits the report into parts for [`RawNode::report`](crate::RawNode::report), which must be
    /// passed in order. There is at least one. Only needed if the storage is accessed through a
    /// message queue.
    #[must_use]
    pub fn reports(self) -> Vec<Report> {
        let Written { number, stable, promises } = self;
        let stable = (stable.is_news() || promises.is_empty()).then_some(Part::Stable(stable));
        let parts = promises.into_iter().map(Part::Promise).chain(stable);

        let mut parts: Vec<_> = parts.map(|part| Report { part, completes: None }).collect();
        parts.last_mut().expect("there is at least one part").completes = Some(number);
        parts
    }
}

#[must_use = "promises leave only when they are reported"]
#[derive(Debug)]
pub struct Report {
    pub(crate) part: Part,
    /// The number of the write, if this is its last part.
    pub(crate) completes: Option<u64>,
}

#[derive(Debug)]
pub(crate) enum Part {
    Promise(Message),
    Stable(Stable),
}

impl Report {
    #[must_use]
    pub fn inspect(&self) -> Inspect<'_> {
        match &self.part {
            Part::Promise(message) => Inspect::Promise(message),
            Part::Stable(stable) => Inspect::Stable(stable),
        }
    }
}

/// Committed entries for the state machine, starting where the previous `Apply` ended.
#[must_use = "committed entries are handed out only once"]
#[derive(Debug)]
pub struct Apply {
    pub(crate) entries: Entries,
    /// Membership changes up to this index are already in effect.
    pub(crate) switched: Index,
    pub(crate) refused: Vec<Index>,
}

impl Apply {
    pub(crate) fn new(entries: Entries) -> Apply {
        Apply { entries, switched: 0, refused: Vec::new() }
    }

    /// Returns the entries (at least one). Membership changes among them take effect once this
    /// `Apply` is reported.
    #[must_use]
    pub fn entries(&self) -> &Entries {
        &self.entries
    }

    /// Refuses the membership change at `index`. All servers must make the same decision.
    ///
    /// The log keeps no trace of this. So a server that restarts after this entry must have stored
    /// its members since, in a snapshot or with [`set_members`](crate::MemStorage::set_members).
    pub fn refuse(&mut self, index: Index) {
        self.refused.push(index);
    }

    /// Adds the `Apply` that directly follows this one, so that one report covers both.
    pub fn join(&mut self, next: Apply) {
        next.entries.for_each_run(|run| self.entries.push(run).expect("it follows directly"));
        self.switched = self.switched.max(next.switched);
        self.refused.extend(next.refused);
    }

    /// Returns the next membership change that isn't in effect yet.
    pub(crate) fn next_conf_change(&self) -> Option<EntryRef<'_>> {
        let is_due = |change: &EntryRef<'_>| {
            change.id.index > self.switched && !self.refused.contains(&change.id.index)
        };
        self.entries.runs().iter().find_map(|run| run.conf_changes().find(is_due))
    }

    /// Confirms that the state machine has applied all of the entries.
    pub fn done(self) -> Applied {
        Applied(self)
    }
}

/// Proof that an [`Apply`] is done, for [`RawNode::applied`](crate::RawNode::applied).
#[must_use = "membership changes and further entries wait for this report"]
#[derive(Debug)]
pub struct Applied(pub(crate) Apply);

impl Applied {
    #[must_use]
    pub fn last(&self) -> Option<LogId> {
        self.0.entries.last()
    }
}
