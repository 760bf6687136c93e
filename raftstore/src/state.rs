//! Replicates an application's data. All of it is kept in memory.
//!
//! [`StateMachine`] takes care of a [`State`]: it saves it to disk, sends it to other stores, and
//! delivers the results of commands. You'd normally use it through [`Replica`](crate::Replica).
//!
//! **Commands** are encoded in the log as follows:
//!
//! | bytes | field |
//! |---|---|
//! | 1 | 0 for a command, 1 for a membership change |
//! | 8 | the [`Replica`](crate::Replica) that forwarded it to the leader, or 0 |
//! | 8 | its sequence number at that replica |
//! | … | the command, or a [`StoreChange`] |
//!
//! These fields let a replica recognize the commands that it has forwarded. It computes the result
//! itself when it applies them, so the leader doesn't have to return it.
//!
//! **The file `state`** and all snapshots look like this:
//!
//! | bytes | field |
//! |---|---|
//! | 8 | `rkvstate` |
//! | 4 | length of the next two fields |
//! | n | the last entry included in the state |
//! | n | the region |
//! | … | the output of [`State::save`] |
//! | 4 | CRC-32 of the preceding bytes |

use std::collections::HashMap;
use std::fmt;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;

use crc32fast::Hasher;
use parking_lot::Mutex;
use raft::{ConfChange, Entries, EntryKind, Index, LogId, SnapshotMeta};

use crate::codec::{self, Reader};
use crate::command::{Command, CommandKind};
use crate::disk::{Disk, File, SteadyFile, is_full};
use crate::machine::{
    Callback, Effects, Halt, LocalRead, Machine, RecoveredRegion, Refusal, Unknown,
};
use crate::proposals::{ProposalFate, Proposals};
use crate::region::{Region, RegionId, StoreChange, StoreChangeError, StoreId};
use crate::snapshot::{FileName, SnapshotSource};
use crate::wal::{GroupLog, WalOptions};

/// A replicated data structure.
///
/// [`State::apply`] must be deterministic: no clocks, no random numbers, and no dependence on the
/// iteration order of a hash map.
pub trait State: Clone + Default + Send + Sync + 'static {
    /// Whether [`State::save`] always writes the same bytes for equal states, as is the case for a
    /// `BTreeMap` but not for a `HashMap`. If so, stores compare their states every now and then,
    /// and any that differs from the majority stops. Note that this requires all versions of the
    /// program to write the same bytes.
    const IS_COMPARABLE: bool = false;

    type Answer: Send + 'static;

    /// Executes a command.
    fn apply(&mut self, command: &[u8]) -> Self::Answer;

    /// Serializes the state. To keep commands from waiting, this normally runs on a clone
    /// in the background.
    fn save(&self, out: &mut dyn Write) -> io::Result<()>;

    /// Deserializes the output of [`State::save`], after its checksum was verified. If this returns
    /// an error, the store won't start.
    fn load(saved: &mut dyn Read) -> io::Result<Self>;
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReplicaError {
    /// The command was not executed, and never will be.
    #[error("{0}; nothing was done")]
    Refused(Refusal),
    /// Another leader's entry has taken its place, so the command was not executed.
    #[error("a new leader has replaced the command in the log; nothing was done")]
    Lost,
    /// The command may have been executed, or may still be.
    #[error("{0}; the command may or may not take effect")]
    Unknown(Unknown),
    /// [`Replica::wait`](crate::Replica::wait) returns the reason.
    #[error("{0}; nothing was done")]
    Stopped(String),
    #[error(
        "store {store} uses the address {address}. Use another address for the new store, or stop store {store} \
         and replace it; nothing was done"
    )]
    AddressInUse { store: StoreId, address: String },
    #[error("{0}; nothing was done")]
    Stores(StoreChangeError),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Given<A> {
    Answer(A),
    /// For a store that was added, its id; otherwise 0.
    Changed(u64),
}

type ProposalOutcome<A> = Result<Given<A>, ReplicaError>;

/// Receives the result of a command, and must not block.
pub struct Proposer<A>(Box<dyn FnOnce(ProposalOutcome<A>) + Send>);

impl<A> Proposer<A> {
    pub fn new(tell: impl FnOnce(ProposalOutcome<A>) + Send + 'static) -> Proposer<A> {
        Proposer(Box::new(tell))
    }
}

impl<A: 'static> Callback for Proposer<A> {
    fn refuse(self, why: Refusal) {
        self.0(Err(ReplicaError::Refused(why)));
    }

    fn unknown(self, why: Unknown) {
        self.0(Err(ReplicaError::Unknown(why)));
    }
}

/// Looks at the state, while commands have to wait.
pub struct Look<S>(Box<LookFn<S>>);

type LookFn<S> = dyn FnOnce(Result<&StateView<S>, ReplicaError>) + Send;

impl<S> Look<S> {
    /// Calls `look` once everything that it must observe has been applied.
    pub fn new(look: impl FnOnce(Result<&StateView<S>, ReplicaError>) + Send + 'static) -> Look<S> {
        Look(Box::new(look))
    }
}

impl<S: 'static> Callback for Look<S> {
    fn refuse(self, why: Refusal) {
        self.0(Err(ReplicaError::Refused(why)));
    }

    fn unknown(self, why: Unknown) {
        self.0(Err(ReplicaError::Unknown(why)));
    }
}

impl<S: 'static> LocalRead for Look<S> {}

/// The state as of some log entry. Clones are cheap; the state is only copied if another command is
/// applied while one exists.
#[derive(Clone)]
pub struct StateView<S> {
    pub last: LogId,
    pub region: Arc<Region>,
    pub state: Arc<S>,
}

impl<S> fmt::Debug for StateView<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "StateView({})", self.last)
    }
}

pub const STATE_FILE: &str = "state";
const UNFINISHED: &str = "state.tmp";

/// After running out of disk space, skip this many calls to [`Machine::maintain`]
/// before trying again.
const PAUSE_CALLS: u32 = 256;
/// A disk that is almost full causes an early save once the log has grown by this much.
const LOG_BYTES_LEAST: u64 = 1 << 20;
/// Lagging followers get at least this much log, if there's space for it.
const LOG_BYTES_KEPT: u64 = 32 << 20;
const MAGIC: &[u8; 8] = b"rkvstate";
/// For writing and sending.
const PIECE_BYTES: usize = 256 << 10;

impl<S: State> StateView<S> {
    /// Writes the state in the format described at the top of this file.
    pub fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut head = Vec::new();
        codec::put_log_id(&mut head, self.last);
        codec::put_region(&mut head, &self.region);
        let mut out = Summed { inner: out, sum: Hasher::new() };
        out.write_all(MAGIC)?;
        out.write_all(&(head.len() as u32).to_le_bytes())?;
        out.write_all(&head)?;
        self.state.save(&mut out)?;
        let sum = out.sum.finalize();
        out.inner.write_all(&sum.to_le_bytes())
    }

    fn save(&self, disk: &dyn Disk) -> io::Result<()> {
        let file = Growing(SteadyFile::new(disk.create(UNFINISHED)?));
        let mut out = BufWriter::with_capacity(PIECE_BYTES, file);
        self.write(&mut out)?;
        out.into_inner().map_err(io::IntoInnerError::into_error)?.0.sync()?;
        disk.rename(UNFINISHED, STATE_FILE)?;
        disk.sync_dir()
    }

    /// Reads a file, and checks that it isn't damaged.
    fn open(disk: &dyn Disk, name: &str) -> io::Result<StateView<S>> {
        let file = disk.open(name)?;
        let (last, region, at, end) = check(&*file)?;
        let mut content = BufReader::with_capacity(PIECE_BYTES, FilePart { file: &*file, at, end });
        let state = S::load(&mut content)?;
        Ok(StateView { last, region: Arc::new(region), state: Arc::new(state) })
    }
}

impl<S: State> SnapshotSource for StateView<S> {
    fn last(&self) -> LogId {
        self.last
    }

    fn region(&self) -> &Region {
        &self.region
    }

    fn write(&self, out: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        let mut out = BufWriter::with_capacity(PIECE_BYTES, Pieces(out));
        StateView::write(self, &mut out)?;
        out.flush()
    }

    fn hash(&self) -> u64 {
        let mut out = Summed { inner: io::sink(), sum: Hasher::new() };
        // The sink accepts everything, so any error comes from the application, and all stores get
        // the same one.
        let _ = self.state.save(&mut BufWriter::new(&mut out));
        out.sum.finalize().into()
    }
}

/// Verifies a file, and returns the last entry, the region, and where the state begins.
fn check(file: &dyn File) -> io::Result<(LogId, Region, u64, u64)> {
    let damaged = |what: &str| io::Error::new(io::ErrorKind::InvalidData, what.to_owned());
    let end = file.len()?.checked_sub(4).ok_or_else(|| damaged("the state is cut short"))?;
    let mut sum = Summed { inner: io::sink(), sum: Hasher::new() };
    io::copy(&mut BufReader::with_capacity(PIECE_BYTES, FilePart { file, at: 0, end }), &mut sum)?;
    let mut expected = [0; 4];
    file.read_at(end, &mut expected)?;
    if sum.sum.finalize().to_le_bytes() != expected {
        return Err(damaged("the state is damaged: wrong checksum"));
    }
    let mut start = [0; 12];
    file.read_at(0, &mut start)?;
    let [magic @ .., a, b, c, d] = start;
    if magic != *MAGIC {
        return Err(damaged("not the file of a state"));
    }
    let mut head = vec![0; u32::from_le_bytes([a, b, c, d]) as usize];
    file.read_at(12, &mut head)?;
    let mut input = Reader::new(&head);
    let read = input.log_id("state").and_then(|last| Ok((last, input.region()?)));
    let (last, region) = read.map_err(|error| damaged(&error.to_string()))?;
    Ok((last, region, 12 + head.len() as u64, end))
}

/// Computes a checksum while writing.
struct Summed<W> {
    inner: W,
    sum: Hasher,
}

impl<W: Write> Write for Summed<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.sum.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

struct Growing(SteadyFile);

impl Write for Growing {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let piece = &bytes[..bytes.len().min(PIECE_BYTES)];
        self.0.append(piece)?;
        if self.0.is_due() {
            self.0.sync()?;
        }
        Ok(piece.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct Pieces<'a>(&'a mut dyn FnMut(&[u8]) -> io::Result<()>);

impl Write for Pieces<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let piece = &bytes[..bytes.len().min(PIECE_BYTES)];
        self.0(piece).map(|()| piece.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct FilePart<'a> {
    file: &'a dyn File,
    at: u64,
    end: u64,
}

impl Read for FilePart<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let len = out.len().min((self.end - self.at) as usize);
        self.file.read_at(self.at, &mut out[..len])?;
        self.at += len as u64;
        Ok(len)
    }
}

/// As found in the log.
pub(crate) struct Envelope<'a> {
    pub(crate) is_change: bool,
    /// The replica that has forwarded the command, and the number it has given it.
    pub(crate) origin: (u64, u64),
    pub(crate) body: &'a [u8],
}

impl Envelope<'_> {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let (from, id) = self.origin;
        [&[u8::from(self.is_change)], &from.to_le_bytes()[..], &id.to_le_bytes(), self.body]
            .concat()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Envelope<'_>, String> {
        let mut input = Reader::new(bytes);
        let mut read = || {
            let is_change = input.flag("kind of a command")?;
            let origin = (input.u64("origin")?, input.u64("number")?);
            Ok(Envelope { is_change, origin, body: input.rest() })
        };
        let content = read().map_err(|error: codec::CodecError| error.to_string())?;
        if content.is_change {
            StoreChange::decode(content.body).map_err(|error| error.to_string())?;
        }
        Ok(content)
    }
}

/// Encodes a command for the log. You only need this if you don't use [`Replica`](crate::Replica).
#[must_use]
pub fn encode(command: &[u8]) -> Vec<u8> {
    Envelope { is_change: false, origin: (0, 0), body: command }.encode()
}

/// Forwarded commands waiting for a result.
pub(crate) struct Calls<A> {
    /// Random, and different on each start.
    pub(crate) number: u64,
    last_id: AtomicU64,
    /// With the stores they were sent to.
    waiting: Mutex<HashMap<u64, (StoreId, Proposer<A>)>>,
}

impl<A: 'static> Calls<A> {
    pub(crate) fn add(&self, to: StoreId, waiter: Proposer<A>) -> u64 {
        let id = self.last_id.fetch_add(1, Ordering::Relaxed) + 1;
        self.waiting.lock().insert(id, (to, waiter));
        id
    }

    pub(crate) fn take(&self, id: u64) -> Option<Proposer<A>> {
        self.waiting.lock().remove(&id).map(|(_, waiter)| waiter)
    }

    /// Gives up on the results of all calls to these stores.
    pub(crate) fn end(&self, is_lost: impl Fn(StoreId) -> bool, why: Unknown) {
        let lost: Vec<_> = self.waiting.lock().extract_if(|_, (to, _)| is_lost(*to)).collect();
        lost.into_iter().for_each(|(_, (_, waiter))| waiter.unknown(why));
    }
}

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
    pub(crate) calls: Arc<Calls<S::Answer>>,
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
        let calls = Calls { number, last_id: AtomicU64::new(0), waiting: Mutex::default() };
        Ok(StateMachine {
            durable: now.last.index,
            saved_bytes: file_bytes(&*disk, STATE_FILE),
            grown: 0,
            disk,
            options,
            now,
            proposals: Proposals::default(),
            calls: Arc::new(calls),
            saving: None,
            pause: 0,
            broken: None,
            halted: None,
        })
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

    fn run(
        &mut self,
        command: &Command<'_>,
        effects: &mut Effects,
    ) -> Result<Option<ProposalOutcome<S::Answer>>, String> {
        match command.kind {
            CommandKind::Application => {}
            CommandKind::CompactLog => {
                let index = command.compact_index().map_err(|error| error.to_string())?;
                effects.compact = effects.compact.max(Some(index));
                return Ok(None);
            }
            CommandKind::CheckState => return Ok(None),
        }
        let Envelope { is_change, origin: (from, id), body } = Envelope::decode(command.body)?;
        let outcome = if is_change {
            let change = StoreChange::decode(body).map_err(|error| error.to_string())?;
            let mut region = Region::clone(&self.now.region);
            let changed = region.change_stores(&change);
            if changed.is_ok() {
                self.set_region(region, effects);
            }
            if let (Ok(_), StoreChange::Lead(store)) = (&changed, change) {
                effects.lead = Some(store);
            }
            changed.map(Given::Changed).map_err(ReplicaError::Stores)
        } else {
            Ok(Given::Answer(Arc::make_mut(&mut self.now.state).apply(body)))
        };
        let own = if from == self.calls.number { self.calls.take(id) } else { None };
        match own {
            Some(waiter) => {
                waiter.0(outcome);
                Ok(None)
            }
            None => Ok(Some(outcome)),
        }
    }

    fn set_region(&mut self, region: Region, effects: &mut Effects) {
        effects.region = Some(region.clone());
        self.now.region = Arc::new(region);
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
            let (at, data) = (entry.id, &entry.entry.data);
            let mut outcome = None;
            if entry.entry.kind != EntryKind::Normal {
                let mut region = Region::clone(&self.now.region);
                // Raft ignores impossible changes, too.
                if ConfChange::decode(data)
                    .is_ok_and(|change| region.change_members(&change).is_ok())
                {
                    self.set_region(region, &mut effects);
                }
            } else if !data.is_empty() {
                let command = Command::decode(data).map_err(|error| error.to_string());
                outcome = match command.and_then(|command| self.run(&command, &mut effects)) {
                    Ok(outcome) => outcome,
                    Err(why) => return self.halt(at, why),
                };
            }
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
        self.calls.end(|_| true, Unknown::Overtaken);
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
        self.calls.end(|_| true, Unknown::ShuttingDown);
    }
}

#[cfg(test)]
mod tests;
