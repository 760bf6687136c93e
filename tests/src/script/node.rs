//! A server in a script, with its storage and the pending work of its storage threads.
//!
//! In *synchronous* mode, the work in a `Ready` is done immediately and in the same order as in a
//! simple application: store, apply, send, report. In *asynchronous* mode, two threads take care of
//! writes and applies, and report the results as messages.

use std::collections::VecDeque;

use bytes::Bytes;
use raft::progress::Window;
use raft::{
    Applied, Apply, CompactError, Config, Entries, EntryKind, HardState, Index, Inspect, Message,
    NodeId, RawNode, ReadMode, Ready, Report, RoleKind, Snapshot, Storage, StorageError, Write,
    Written,
};

use super::describe::EtcdMessage;
use super::disk::ScriptStorage;
use super::env::{Flight, Stop};
use super::output::Transcript;
use super::ready::{Shown, append_note, apply_note};
use super::safety::{Safety, compacted, promised};
use super::suite::Fatal;
use crate::read_faults::{FaultyStorage, ReadFaults};
use crate::record::view::{ServerView, TermsView, TickClock};

/// The settings shared by all nodes of an `add-nodes`.
#[derive(Clone)]
pub(super) struct Template {
    /// Everything except for the id.
    pub(super) config: Config,
    /// The initial state of the node (an empty log by default).
    pub(super) snapshot: Snapshot,
    pub(super) is_async: bool,
    pub(super) has_unordered_writes: bool,
}

/// Replaced by the id of each node.
const FIRST: NodeId = NodeId::new(1).expect("1 is not 0");

impl Default for Template {
    fn default() -> Template {
        let config = Config {
            election_ticks: 3,
            heartbeat_ticks: 1,
            append_bytes_max: u64::MAX,
            inflight_max: i32::MAX as usize,
            inflight_bytes_max: u64::MAX,
            apply_bytes_max: u64::MAX,
            uncommitted_bytes_max: u64::MAX,
            pre_vote: false,
            check_quorum: false,
            eager_appends: true,
            disable_conf_change_validation: false,
            step_down_on_removal: false,
            disable_proposal_forwarding: false,
            write_ticks_max: 0,
            applied: 0,
            read_mode: ReadMode::Safe,
            read_tag: raft::ReadTag::Off,
            ..Config::new(FIRST)
        };
        Template {
            config,
            snapshot: Snapshot::default(),
            is_async: false,
            has_unordered_writes: false,
        }
    }
}

pub(super) enum Cargo {
    /// From one server to another.
    Message(Message),
    /// Part of the report on a write, from the append thread or from the server to itself.
    Report(Report),
    /// The report on an apply, from the apply thread.
    Applied(Applied),
}

/// Pending work of a storage thread, and the request as printed.
struct StorageWork<T> {
    note: EtcdMessage,
    item: T,
}

pub(super) struct ScriptNode {
    pub(super) raw: RawNode,
    pub(super) config: Config,
    disk: FaultyStorage<ScriptStorage>,
    is_async: bool,
    /// Writes that store nothing overtake the others, and the core has to restore the order.
    has_unordered_writes: bool,
    /// The last hard state that was returned, to notice changes.
    handed: HardState,
    append_work: VecDeque<StorageWork<Write>>,
    apply_work: VecDeque<StorageWork<Apply>>,
    ticks: u64,
}

impl ScriptNode {
    pub(super) fn new(config: Config, template: &Template) -> Result<ScriptNode, Stop> {
        let config = Config { apply_unpersisted: !template.is_async, ..config };
        if let Some(words) = refusal(&config) {
            return Err(Stop::Error(words.to_owned()));
        }
        let disk = FaultyStorage::new(ScriptStorage::new(&template.snapshot).map_err(error)?);
        let raw = RawNode::new(config.clone(), Box::new(disk.clone())).map_err(error)?;
        Ok(ScriptNode {
            handed: raw.hard_state(),
            raw,
            config,
            disk,
            is_async: template.is_async,
            has_unordered_writes: template.has_unordered_writes,
            append_work: VecDeque::new(),
            apply_work: VecDeque::new(),
            ticks: 0,
        })
    }

    pub(super) fn id(&self) -> NodeId {
        self.config.id
    }

    pub(super) fn tick(&mut self) {
        self.ticks += 1;
        self.raw.tick();
    }

    pub(super) fn ticks(&self) -> u64 {
        self.ticks
    }

    pub(super) fn has_ready(&self) -> bool {
        self.raw.has_ready()
    }

    pub(super) fn append_work(&self) -> usize {
        self.append_work.len()
    }

    pub(super) fn apply_work(&self) -> usize {
        self.apply_work.len()
    }

    pub(super) fn window(&self) -> Window {
        let Config { inflight_max, inflight_bytes_max, .. } = self.config;
        Window { appends_max: inflight_max, bytes_max: inflight_bytes_max }
    }

    pub(super) fn latest_snapshot(&self) -> Snapshot {
        self.disk.inner.latest()
    }

    /// Restarts the server with only what was stored and applied.
    pub(super) fn restart(&mut self) -> Result<(), Stop> {
        self.config.applied = self.disk.inner.last_applied().last.index;
        self.config.is_restarted = true;
        self.raw = RawNode::new(self.config.clone(), Box::new(self.disk.clone())).map_err(error)?;
        self.handed = self.raw.hard_state();
        self.append_work.clear();
        self.apply_work.clear();
        Ok(())
    }

    // ---- The stored log ----

    /// The index of the first entry, or of the next one if the log is empty.
    pub(super) fn first(&self) -> Index {
        self.disk.inner.log.compacted().index + 1
    }

    pub(super) fn last(&self) -> Index {
        self.disk.inner.log.last().index
    }

    pub(super) fn log(&self) -> Result<Entries, Fatal> {
        let range = self.first()..self.last() + 1;
        if range.is_empty() {
            return Ok(Entries::new());
        }
        self.disk.inner.log.entries(range, u64::MAX).map_err(|e| Fatal::new(e.to_string()))
    }

    pub(super) fn view(&self) -> ServerView {
        let stored = self.log().unwrap_or_default();
        let terms: Vec<_> = stored.iter().map(|entry| entry.id.term).collect();
        let first = self.first();
        let term_at = |index| terms.get((index - first) as usize).copied();
        let disk = TermsView::new(self.disk.inner.log.compacted(), self.last(), term_at);
        let clock = TickClock { next: self.ticks + 1, period: 1 };
        ServerView::new(&self.raw, self.disk.inner.log.hard_state(), disk, clock)
    }

    /// Returns the work that it takes to check and record this server, see [`super::limits`].
    pub(super) fn size(&self) -> u64 {
        let membership = self.raw.membership();
        let members = (membership.voters.voters().count() + membership.learners.len()) as u64;
        let entries = self.raw.last().index.saturating_sub(self.raw.compacted().index);
        // Only a leader has state for each member.
        let members = if self.raw.role() == RoleKind::Leader { 4 * members } else { members / 4 };
        members + entries / 2 + self.log().unwrap_or_default().size() / 1024
    }

    /// Makes stored entries unavailable until they have been fetched.
    pub(super) fn delay_entries(&self) {
        self.disk.set_faults(ReadFaults { entries: Some(|| StorageError::Later), snapshot: None });
    }

    /// The entries have been fetched.
    pub(super) fn entries_fetched(&mut self) {
        self.disk.set_faults(ReadFaults::default());
        self.raw.entries_fetched();
    }

    /// Compacts the log up to `to`.
    pub(super) fn compact(&mut self, to: Index) -> Result<(), Stop> {
        let stable = self.raw.status().stable;
        if to > stable {
            let reason = format!("{to} is not in the stored log, whose last index is {stable}");
            return Err(Fatal::new(reason).into());
        }

        let allowed = self.raw.compact(to);
        if let Err(refusal @ CompactError::NotApplied) = allowed {
            return Err(error(refusal));
        }
        match self.disk.inner.log.compact(to) {
            Ok(()) => {}
            Err(StorageError::Compacted) => return Err(error(StorageError::Compacted)),
            // The script wants to compact entries that don't exist.
            Err(e) => return Err(Fatal::new(e.to_string()).into()),
        }
        allowed.map_err(|e| Fatal::new(e.to_string()))?;
        Ok(compacted(self.id(), to, self.raw.applied_index())?)
    }

    /// Compares the server with the history of all servers.
    pub(super) fn observe(&self, safety: &mut Safety) -> Result<(), Fatal> {
        safety.figure_3.leads(&self.raw)?;
        safety.advanced(self.id(), self.raw.term(), self.raw.commit())?;
        let log = self.log()?;
        safety.figure_3.stored(Some(self.disk.inner.log.compacted().term), &log)?;
        // Beyond the applied index, the storage may still contain entries that the core
        // has already replaced.
        Ok(safety.figure_3.applied(&self.raw, &log.slice(0..self.raw.applied_index() + 1))?)
    }

    // ---- Inputs ----

    pub(super) fn receive(&mut self, cargo: Cargo) -> Result<(), String> {
        match cargo {
            Cargo::Message(message) => self.raw.step(message).map_err(|e| e.to_string()),
            Cargo::Report(report) => {
                if let Inspect::Promise(_) = report.inspect()
                    && !self.raw.membership().contains(self.id())
                {
                    // The usual error for replies from non-members.
                    return Err(raft::StepError::PeerNotFound.to_string());
                }
                let message = self.raw.report(report);
                debug_assert!(message.is_none(), "what is for others was sent already");
                Ok(())
            }
            Cargo::Applied(applied) => self.applied(applied).map_err(|e| e.to_string()),
        }
    }

    // ---- Processing a `Ready` ----

    /// Prints a `Ready`, and either processes it immediately or passes it to the storage threads.
    pub(super) fn process_ready(
        &mut self,
        ready: Ready,
        out: &mut Transcript,
        flights: &mut Vec<Flight>,
        safety: &mut Safety,
    ) -> Result<(), Stop> {
        let append = ready.write.as_ref().map(|write| append_note(self.id(), write, self.handed));
        let apply = ready.apply.as_ref().map(|apply| apply_note(self.id(), apply));
        let shown = Shown {
            id: self.id(),
            is_async: self.is_async,
            before: self.handed,
            append: append.as_ref(),
            apply: apply.as_ref(),
        };
        out.push(&shown.describe(&ready));
        if let Some(state) = ready.write.as_ref().and_then(Write::hard_state) {
            self.handed = state;
        }
        if let Some(apply) = &ready.apply {
            safety.figure_3.applied(&self.raw, apply.entries()).map_err(Fatal::from)?;
        }
        ready.reads.iter().try_for_each(|read| safety.read_served(self.id(), read))?;
        if !self.is_async {
            return self.finish(ready, flights);
        }
        flights.extend(ready.messages.into_iter().map(Flight::of));
        let append = append.zip(ready.write);
        self.append_work.extend(append.map(|(note, item)| StorageWork { note, item }));
        let apply = apply.zip(ready.apply);
        self.apply_work.extend(apply.map(|(note, item)| StorageWork { note, item }));
        Ok(())
    }

    /// Does all the work immediately, as in synchronous mode.
    fn finish(&mut self, ready: Ready, flights: &mut Vec<Flight>) -> Result<(), Stop> {
        let written = ready.write.map(|write| self.disk.inner.store(write)).transpose();
        let written = written.map_err(error)?;
        let applied = ready.apply.map(|apply| self.apply(apply));
        flights.extend(ready.messages.into_iter().map(Flight::of));
        let reports = written.map_or(Vec::new(), Written::reports);
        // Promises to others go first, then this server's own, and then the report on the log.
        let (others, own): (Vec<Report>, Vec<Report>) =
            reports.into_iter().partition(|report| self.is_for_others(report));
        for report in others {
            self.check_promise(&report)?;
            flights.extend(self.raw.report(report).map(Flight::of));
        }
        for report in own {
            self.check_promise(&report)?;
            let message = self.raw.report(report);
            debug_assert!(message.is_none(), "what is for others was sent already");
        }
        if let Some(applied) = applied {
            self.applied(applied)?;
        }
        Ok(())
    }

    /// Reports applied entries. At this point, their membership changes have already taken effect.
    fn applied(&mut self, applied: Applied) -> Result<(), Fatal> {
        match self.raw.applied(applied) {
            Ok(None) => Ok(()),
            other => Err(Fatal::new(format!("a membership change was put off: {other:?}"))),
        }
    }

    fn is_for_others(&self, report: &Report) -> bool {
        matches!(report.inspect(), Inspect::Promise(message) if message.to != self.id())
    }

    /// Everything that a promise depends on must be in the storage.
    fn check_promise(&self, report: &Report) -> Result<(), Fatal> {
        match report.inspect() {
            Inspect::Promise(message) => {
                promised(message, self.disk.inner.log.hard_state(), self.last())
            }
            Inspect::Stable(_) => Ok(()),
        }
    }

    /// Applies entries. The state machine just concatenates all commands.
    fn apply(&mut self, mut apply: Apply) -> Applied {
        let entries = apply.entries().clone();
        for seen in entries.iter() {
            let (update, conf_state) = match seen.entry.kind {
                EntryKind::Normal => (seen.entry.data.clone(), None),
                EntryKind::ConfChange | EntryKind::ConfChangeV2 => {
                    // An impossible change has no effect.
                    (Bytes::new(), self.raw.apply_conf_change(&mut apply).ok().flatten())
                }
            };
            self.disk.inner.applied(seen.id, &update, conf_state);
        }
        apply.done()
    }

    // ---- Storage threads ----

    /// Completes the next request of the append thread.
    pub(super) fn process_append(
        &mut self,
        out: &mut Transcript,
        flights: &mut Vec<Flight>,
    ) -> Result<(), Stop> {
        let is_next = |StorageWork { item, .. }: &StorageWork<Write>| {
            !self.has_unordered_writes || (!item.must_sync() && item.hard_state().is_none())
        };
        let next = self.append_work.iter().position(is_next).unwrap_or(0);
        let Some(StorageWork { mut note, item: write }) = self.append_work.remove(next) else {
            out.push("no append work to perform");
            return Ok(());
        };
        let responses = std::mem::take(&mut note.responses);
        print_request(out, &note);
        let written = self.disk.inner.store(write).map_err(error)?;
        print_responses(out, &responses);

        if self.has_unordered_writes {
            for message in self.raw.persisted(written) {
                promised(&message, self.disk.inner.log.hard_state(), self.last())?;
                flights.push(Flight::of(message));
            }
            return Ok(());
        }
        let mut reports = written.reports().into_iter();
        for (note, report) in responses.into_iter().zip(&mut reports) {
            self.check_promise(&report)?;
            if self.is_for_others(&report) {
                flights.extend(self.raw.report(report).map(Flight::of));
            } else {
                flights.push(Flight::new(note, Cargo::Report(report)));
            }
        }
        // etcd has no response for a write without news, but the core counts that write too.
        flights.extend(reports.filter_map(|report| self.raw.report(report)).map(Flight::of));
        Ok(())
    }

    /// Completes the next request of the apply thread.
    pub(super) fn process_apply(
        &mut self,
        out: &mut Transcript,
        flights: &mut Vec<Flight>,
    ) -> Result<(), Stop> {
        let Some(StorageWork { mut note, item: apply }) = self.apply_work.pop_front() else {
            out.push("no apply work to perform");
            return Ok(());
        };
        let responses = std::mem::take(&mut note.responses);
        print_request(out, &note);
        let applied = self.apply(apply);
        print_responses(out, &responses);
        let response = responses.into_iter().next().map(|note| (note, Cargo::Applied(applied)));
        flights.extend(response.map(|(note, cargo)| Flight::new(note, cargo)));
        Ok(())
    }
}

/// Etcd's error for an invalid configuration.
fn refusal(config: &Config) -> Option<&'static str> {
    if config.inflight_max == 0 {
        return Some("max inflight messages must be greater than 0");
    }
    if config.read_mode == ReadMode::Lease && !config.check_quorum {
        return Some("CheckQuorum must be enabled when ReadOnlyOption is ReadOnlyLeaseBased");
    }
    None
}

fn error(error: impl ToString) -> Stop {
    Stop::Error(error.to_string())
}

fn print_request(out: &mut Transcript, note: &EtcdMessage) {
    out.line("Processing:");
    out.line(&note.describe(""));
}

fn print_responses(out: &mut Transcript, responses: &[EtcdMessage]) {
    out.line("Responses:");
    for response in responses {
        out.line(&response.describe(""));
    }
}
