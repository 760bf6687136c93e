//! Applies entries to a [`State`], and decides when to save it.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::{fmt, io};

use raft::{Entries, Entry, Index, LogId, SnapshotMeta};

use super::file::{STATE_FILE, UNFINISHED, check};
use super::proposal::{Envelope, ProposalOutcome};
use super::service::Origin;
use super::{Given, Look, Proposer, ReplicaError, State, StateView};
use crate::cluster::StoreChange;
use crate::command::{AdminCommand, AdminOutcome, Command, CommandKind, Content};
use crate::disk::{Disk, is_full};
use crate::machine::{Callback, Effects, Halt, Machine, RecoveredRegion, Refusal, Unknown};
use crate::proposals::{ProposalFate, Proposals};
use crate::region::{Region, RegionId};
use crate::snapshot::{FileName, SnapshotSource};
use crate::wal::{GroupLog, WalOptions};

/// After running out of disk space, skip this many calls to [`Machine::maintain`]
/// before trying again.
const PAUSE_CALLS: u32 = 256;
/// A disk that is almost full causes an early save once the log has grown by this much.
const LOG_BYTES_LEAST: u64 = 1 << 20;
/// Lagging followers get at least this much log, if there's space for it.
const LOG_BYTES_KEPT: u64 = 32 << 20;

#[derive(Clone, Copy, Debug)]
pub struct StateOptions {
    /// Write the state to disk when the log has grown this large. Lowering this makes the
    /// store start faster. If the disk is almost full, the state is written earlier.
    pub save_bytes: u64,
    /// Whether to use another thread for this.
    pub in_background: bool,
}

impl Default for StateOptions {
    fn default() -> StateOptions {
        StateOptions { save_bytes: 64 << 20, in_background: true }
    }
}

struct Saving {
    last: Index,
    /// [`StateMachine::grown`] as of `last`.
    grown: u64,
    job: JoinHandle<io::Result<()>>,
}

/// Makes a [`Machine`] out of a [`State`].
pub struct StateMachine<S: State> {
    disk: Arc<dyn Disk>,
    options: StateOptions,
    now: StateView<S>,
    proposals: Proposals<Proposer<S::Answer>>,
    origin: Arc<Origin<S>>,
    /// The last entry covered by the file.
    durable: Index,
    /// The size of the file.
    saved_bytes: u64,
    /// The size of the entries applied after `durable`, including those applied on startup.
    grown: u64,
    saving: Option<Saving>,
    /// The number of calls to [`Machine::maintain`] left to skip.
    pause: u32,
    /// Why the state can't be saved anymore, if so.
    broken: Option<String>,
    halted: Option<Halt>,
}

impl<S: State> StateMachine<S> {
    /// Loads the state from disk, where `log` describes the contents of the log. Fails if the file
    /// is unreadable or damaged.
    pub fn open(
        disk: Arc<dyn Disk>,
        log: Option<&GroupLog>,
        options: StateOptions,
    ) -> io::Result<StateMachine<S>> {
        // The directory may not have been synced since the file was replaced, and the log is about
        // to rely on it.
        disk.sync_dir()?;
        let begins = log.map_or(LogId::ZERO, |log| log.compacted);
        let mut now = match StateView::open(&*disk, STATE_FILE) {
            Ok(view) => view,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let (region, state) = (Arc::new(Region::first(&[])), Arc::default());
                StateView { last: LogId::ZERO, region, state }
            }
            Err(error) => return Err(error),
        };
        for name in disk.list()? {
            if name == UNFINISHED {
                disk.remove(&name)?;
            }
            let Some(file) = FileName::parse(&name) else { continue };
            if now.last < begins && file.last == begins {
                // A snapshot was received, but not loaded before the store stopped.
                disk.rename(&name, STATE_FILE)?;
                disk.sync_dir()?;
                now = StateView::open(&*disk, STATE_FILE)?;
            } else {
                disk.remove(&name)?;
            }
        }
        let number = disk.random().max(1);
        Ok(StateMachine {
            durable: now.last.index,
            saved_bytes: file_bytes(&*disk, STATE_FILE),
            grown: 0,
            disk,
            options,
            now,
            proposals: Proposals::default(),
            origin: Origin::new(number),
            saving: None,
            pause: 0,
            broken: None,
            halted: None,
        })
    }

    /// Returns what a [`StateService`](super::StateService) needs to get results from this machine.
    #[must_use]
    pub fn origin(&self) -> Arc<Origin<S>> {
        Arc::clone(&self.origin)
    }

    #[must_use]
    pub fn view(&self) -> &StateView<S> {
        &self.now
    }

    /// Returns whether to save the state, because the log is long or can't grow much further.
    fn is_due(&self, log_bytes: u64) -> bool {
        let grown = log_bytes.max(self.grown);
        let room = || {
            // The log reserves one segment, and can't use a part of another.
            let reserved = self.checkpoint_bytes() + 2 * WalOptions::default().segment_bytes;
            self.disk.free_bytes().saturating_sub(reserved)
        };
        grown >= self.options.save_bytes || (grown >= LOG_BYTES_LEAST && grown >= room() / 4)
    }

    /// Checks whether the state has been written (or with `wait`, waits until it has).
    fn settle(&mut self, wait: bool) {
        if let Some(Saving { last, grown, job }) =
            self.saving.take_if(|it| wait || it.job.is_finished())
        {
            let failed = || Err(io::Error::other("the thread that saves it panicked"));
            self.saved(last, grown, job.join().unwrap_or_else(|_| failed()));
        }
    }

    fn saved(&mut self, last: Index, grown: u64, outcome: io::Result<()>) {
        match outcome {
            Ok(()) => {
                self.durable = self.durable.max(last);
                self.saved_bytes = file_bytes(&*self.disk, STATE_FILE);
                self.grown -= grown;
                return;
            }
            // We don't know what is on disk after this, so the store must stop at the next entry.
            Err(error) if !is_full(&error) => self.broken = Some(error.to_string()),
            // The log still has all the entries.
            Err(error) => log::error!("could not save the state: {error}"),
        }
        self.pause = PAUSE_CALLS;
        // If this fails, the next write will replace the file.
        let _ = self.disk.remove(UNFINISHED);
    }

    fn halt(&mut self, at: LogId, why: impl fmt::Display) -> Effects {
        let region = self.now.region.id;
        self.halted = Some(Halt { region, at, why: why.to_string() });
        Effects { halt: self.halted.clone(), ..Effects::default() }
    }

    /// Applies an entry, and returns the result for a client that has proposed it on this store.
    fn run(
        &mut self,
        entry: &Entry,
        effects: &mut Effects,
    ) -> Result<Option<ProposalOutcome<S::Answer>>, String> {
        let content = Content::decode(entry, self.now.region.id);
        let command = match content.map_err(|error| error.to_string())? {
            Content::Application(command) => command,
            // There is only one region, so it gets all of the application's commands.
            Content::Misplaced(command) if command.kind == CommandKind::Application => command,
            Content::Misplaced(_) => return Ok(None),
            Content::Admin(admin) => {
                self.administer(&admin, effects);
                return Ok(None);
            }
        };

        let Envelope { is_change, origin: (from, id), body } = Envelope::decode(command.body)?;
        let outcome = if is_change {
            let change = StoreChange::decode(body).map_err(|error| error.to_string())?;
            let changed = self.administer(&AdminCommand::ChangeStores(change), effects).result;
            changed.map(Given::Changed).map_err(ReplicaError::Stores)
        } else {
            Ok(Given::Answer(Arc::make_mut(&mut self.now.state).apply(body)))
        };
        if from == self.origin.number {
            self.origin.applied(id, outcome);
            return Ok(None);
        }
        Ok(Some(outcome))
    }

    fn administer(&mut self, admin: &AdminCommand, effects: &mut Effects) -> AdminOutcome {
        let outcome = admin.apply(&self.now.region);
        effects.add(&outcome);
        if let Some(region) = &outcome.region {
            self.now.region = Arc::new(region.clone());
        }
        outcome
    }
}

fn file_bytes(disk: &dyn Disk, name: &str) -> u64 {
    disk.open(name).and_then(|file| file.len()).unwrap_or(0)
}

/// The command will certainly not be executed by this state machine.
fn decided<A: 'static>(fate: ProposalFate, waiter: Proposer<A>) {
    match fate {
        ProposalFate::Stale => waiter.0(Err(ReplicaError::Lost)),
        ProposalFate::Overtaken => waiter.unknown(Unknown::Overtaken),
    }
}

impl<S: State> Machine for StateMachine<S> {
    const IS_COMPARABLE: bool = S::IS_COMPARABLE;
    const ANSWERS_ON_FOLLOWERS: bool = true;

    type Callback = Proposer<S::Answer>;
    type Query = Look<S>;

    fn recovered(&self) -> Vec<RecoveredRegion> {
        let StateView { last, region, .. } = &self.now;
        let recovered = RecoveredRegion { region: Region::clone(region), applied: *last };
        if *last == LogId::ZERO { Vec::new() } else { vec![recovered] }
    }

    fn create(&mut self, region: Region) {
        self.now.region = Arc::new(region);
    }

    fn proposed(&mut self, _: RegionId, at: LogId, waiter: Proposer<S::Answer>) {
        self.proposals.push(at, waiter);
    }

    fn check(command: &Command<'_>) -> Result<(), String> {
        Envelope::decode(command.body).map(drop)
    }

    fn apply(&mut self, _: RegionId, entries: &Entries) -> Effects {
        let mut effects = Effects { halt: self.halted.clone(), ..Effects::default() };
        if effects.halt.is_some() {
            return effects;
        }
        if let (Some(why), Some(entry)) = (self.broken.take(), entries.iter().next()) {
            return self.halt(entry.id, format!("the state is not saved: {why}"));
        }
        self.grown += entries.size();
        for entry in entries.iter() {
            let at = entry.id;
            let outcome = match self.run(entry.entry, &mut effects) {
                Ok(outcome) => outcome,
                Err(why) => return self.halt(at, why),
            };
            self.now.last = at;
            if let Some(waiter) = self.proposals.applied(at, decided) {
                waiter.0(outcome.unwrap_or(Err(ReplicaError::Unknown(Unknown::LeaderLost))));
            }
        }
        effects
    }

    fn snapshot(&mut self, _: RegionId) -> Option<Arc<dyn SnapshotSource>> {
        self.halted.is_none().then(|| Arc::new(self.now.clone()) as Arc<dyn SnapshotSource>)
    }

    fn verify(
        disk: &dyn Disk,
        file: &str,
        region: RegionId,
        meta: &SnapshotMeta,
    ) -> Result<(), String> {
        let file = disk.open(file).map_err(|error| error.to_string())?;
        let (last, found, ..) = check(&*file).map_err(|error| error.to_string())?;
        if (last, found.id, &found.conf) != (meta.last, region, &meta.conf_state) {
            return Err(format!("it has region {} up to {last}", found.id));
        }
        Ok(())
    }

    fn install(&mut self, _: RegionId, last: LogId, file: &str) -> Effects {
        // An older state may still be in the process of being written, and must not
        // replace the snapshot.
        self.settle(true);
        let renamed = self.disk.rename(file, STATE_FILE).and_then(|()| self.disk.sync_dir());
        match renamed.and_then(|()| StateView::open(&*self.disk, STATE_FILE)) {
            Ok(view) => self.now = view,
            Err(error) => return self.halt(last, error),
        }
        self.durable = last.index;
        self.saved_bytes = file_bytes(&*self.disk, STATE_FILE);
        self.grown = 0;
        self.proposals.overtaken(last, decided);
        // Some of our own commands may be in the snapshot, but we can't tell which.
        self.origin.give_up(Unknown::Overtaken);
        Effects { region: Some(Region::clone(&self.now.region)), ..Effects::default() }
    }

    fn read(&mut self, _: RegionId, looks: Vec<Look<S>>) {
        for look in looks {
            match self.halted {
                None => look.0(Ok(&self.now)),
                Some(_) => look.refuse(Refusal::ShuttingDown),
            }
        }
    }

    fn maintain(&mut self, log_bytes: u64) {
        // If a save completes now, `log_bytes` still includes the entries that it covers.
        let was_saving = self.saving.is_some();
        self.settle(false);
        self.pause = self.pause.saturating_sub(1);
        let is_stuck = self.pause > 0 || self.broken.is_some() || self.halted.is_some();
        if is_stuck || was_saving || self.now.last.index == self.durable || !self.is_due(log_bytes)
        {
            return;
        }
        let (view, disk, last) = (self.now.clone(), Arc::clone(&self.disk), self.now.last.index);
        if !self.options.in_background {
            let outcome = view.save(&*disk);
            return self.saved(last, self.grown, outcome);
        }
        let thread = std::thread::Builder::new().name("state".to_owned());
        match thread.spawn(move || view.save(&*disk)) {
            Ok(job) => self.saving = Some(Saving { last, grown: self.grown, job }),
            Err(error) => log::error!("could not start a thread for saving the state: {error}"),
        }
    }

    fn durable(&self, _: RegionId) -> Index {
        self.durable
    }

    fn log_bytes_max(&self) -> u64 {
        self.saved_bytes.max(LOG_BYTES_KEPT).min(self.disk.free_bytes() / 4)
    }

    /// Assumes that a command adds at most its own size to the state. The growth counts twice,
    /// because the save after the next one only regains the space of the current file.
    fn checkpoint_bytes(&self) -> u64 {
        let written = self.saving.as_ref().map_or(0, |_| file_bytes(&*self.disk, UNFINISHED));
        (self.saved_bytes + 2 * self.grown).saturating_sub(written)
    }

    fn shut_down(&mut self) {
        self.settle(true);
        self.proposals.drain().for_each(|waiter| waiter.unknown(Unknown::ShuttingDown));
        self.origin.give_up(Unknown::ShuttingDown);
    }
}
