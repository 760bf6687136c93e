//! Checkpoints: files with all data of a store at some point in time.
//!
//! Changes go to the log first, and checkpoints make it possible to truncate it. On startup, a
//! store loads the latest checkpoint and then applies the log entries after it.
//!
//! ```text
//! "raftkv checkpoint 5\n" │ regions │ pairs │ pairs │ … │ ── sync ── │ trailer │ ── sync, rename, sync directory
//! ```
//!
//! See [`crate::blocks`] for the format. The first checksum covers the type of file and the number
//! of the checkpoint. The trailer is only written once everything before it is durable, so a file
//! can be loaded either in full or not at all (S8).
//!
//! # When checkpoints are written
//!
//! A checkpoint is due once the log has grown by at least [`CheckpointOptions::log_bytes_min`] and
//! by a certain percentage of the data size. Otherwise, a few changes could cause a large amount of
//! data to be written again. A separate thread writes it from a snapshot, while further entries are
//! being applied. Until it is complete, replaced values and tree nodes stay in memory.
//!
//! **Pacing.** At full speed, a checkpoint would take most of the disk's time away from the log.
//! [`Pacer`] therefore spreads it over the time until the next one is due, up to two seconds. A
//! checkpoint that takes longer than that anyway is written without pauses.
//!
//! **Log truncation.** [`Keeper::durable`] says which entries may be removed. On startup, those are
//! only the ones that are already gone. The others have to wait for a checkpoint that *this*
//! process has written and synced. An earlier process may have failed to sync the directory, in
//! which case its last checkpoint only exists in the page cache, and syncing again wouldn't tell.
//!
//! **Snapshots from other stores** replace the data of a region, and its log then starts after the
//! snapshot. We keep the file until a checkpoint includes its data. See [`raftstore::snapshot`].
//!
//! **Fallback.** If there's enough space, the last two checkpoints are kept. When the latest one is
//! damaged, the other can take its place, provided that the log still has all entries since then.
//! If not, acknowledged writes would be missing, and the store refuses to start.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use raft::{Index, LogId};
use raftstore::disk::{Disk, SteadyFile, is_full};
use raftstore::snapshot::FileName;
use raftstore::{RegionId, StoreId};

use crate::blocks::{BlockError, BlockReader, BlockWriter, Seed};
use crate::command::Cf;
use crate::engine::{MemEngine, MemSnapshot, Memory, Read, RegionState};
use crate::region_snapshot;

const MAGIC: &[u8] = b"raftkv checkpoint 5\n";

/// Sorts by number.
fn name(seq: u64) -> String {
    format!("checkpoint-{seq:016x}")
}

fn number(name: &str) -> Option<u64> {
    let digits = name.strip_prefix("checkpoint-").filter(|digits| digits.len() == 16)?;
    u64::from_str_radix(digits, 16).ok()
}

/// The checkpoint has failed, but no data is lost.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WriteError {
    #[error("stopped")]
    Stopped,
    /// Most likely the disk is full, so a later attempt may succeed.
    #[error("{what}: {source}")]
    Failed { what: &'static str, source: io::Error },
    /// The sync has failed, so we don't know what is on disk.
    #[error("{what} failed, so the disk can no longer be trusted: {source}")]
    SyncFailed { what: &'static str, source: io::Error },
}

fn failed(what: &'static str) -> impl FnOnce(io::Error) -> WriteError {
    move |source| WriteError::Failed { what, source }
}

/// The schedule of a checkpoint, through which another thread can also abort it.
/// `Pacer::default()` never pauses.
#[derive(Debug, Default)]
pub(crate) struct Pacer {
    is_stopped: AtomicBool,
    /// The expected size of the checkpoint.
    bytes: u64,
    /// The checkpoint should be complete when the log has grown by this much.
    log_bytes_max: u64,
    /// The growth of the log since the checkpoint began.
    log_bytes: AtomicU64,
}

impl Pacer {
    /// There are no more pauses after this time, however slowly the log grows. Writes may be
    /// waiting for the memory or disk space that the checkpoint will free.
    const TIME_MAX: Duration = Duration::from_secs(2);
    const PAUSE: Duration = Duration::from_millis(2);

    /// Returns whether the checkpoint has made more progress than both the log and the clock.
    fn should_pause(&self, written: u64, elapsed: Duration) -> bool {
        let done = (written as f64 / self.bytes as f64).min(1.0);
        let log_bytes_due = (done * self.log_bytes_max as f64) as u64;
        self.log_bytes.load(Ordering::Relaxed) < log_bytes_due
            && elapsed < Pacer::TIME_MAX.mul_f64(done)
            && !self.is_stopped()
    }

    fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Relaxed)
    }
}

/// Writes a checkpoint. When this returns, it's safely on disk. On failure, or if aborted via
/// `pacer`, there may be a temporary file left.
pub(crate) fn write(
    disk: &dyn Disk,
    seq: u64,
    state: &MemSnapshot,
    pacer: &Pacer,
) -> Result<(), WriteError> {
    let temporary = format!("{}.tmp", name(seq));
    let file = disk.create(&temporary).map_err(failed("cannot make a checkpoint"))?;
    let file = RefCell::new(SteadyFile::new(file));
    let began = Instant::now();
    let mut out = BlockWriter::new(seed(seq), |bytes: &[u8]| {
        if pacer.is_stopped() {
            return Err(WriteError::Stopped);
        }
        let mut file = file.borrow_mut();
        file.append(bytes).map_err(failed("cannot write a checkpoint"))?;
        if file.is_due() {
            sync(&mut file)?;
            while pacer.should_pause(file.bytes(), began.elapsed()) {
                thread::sleep(Pacer::PAUSE);
            }
        }
        Ok(())
    })?;
    out.regions(&state.regions())?;
    for cf in Cf::ALL {
        out.pairs(cf, state.range(cf, b"", b""))?;
    }
    sync(&mut file.borrow_mut())?;
    out.trailer(seq)?;
    sync(&mut file.borrow_mut())?;
    disk.rename(&temporary, &name(seq)).map_err(failed("cannot rename a checkpoint"))?;
    disk.sync_dir()
        .map_err(|source| WriteError::SyncFailed { what: "sync of the directory", source })
}

fn sync(file: &mut SteadyFile) -> Result<(), WriteError> {
    // A full disk may go unnoticed until the sync. That's not fatal here: nothing depends on
    // this file yet.
    file.sync().map_err(|source| match is_full(&source) {
        true => WriteError::Failed { what: "sync of a checkpoint", source },
        false => WriteError::SyncFailed { what: "sync of a checkpoint", source },
    })
}

fn seed(seq: u64) -> Seed {
    Seed::new(MAGIC, "not a checkpoint", &[seq])
}

pub(crate) fn read(disk: &dyn Disk, seq: u64) -> Result<MemEngine, BlockError> {
    let mut input = BlockReader::open(disk, name(seq), &seed(seq))?;
    MemEngine::load(input.regions()?, |load| input.pairs(seq, load))
}

const KEPT: usize = 2;

/// Even on a full disk, the log grows by this much between two checkpoints.
const LOG_BYTES_LEAST: u64 = 1 << 20;

/// A checkpoint is always due after this much log, no matter how little data there is. This keeps
/// the log of a small cluster so short that it soon reuses the same few segments, and has no new
/// ones to fill with zeros.
const LOG_BYTES_SMALL: u64 = 8 << 20;

/// With less free space than this, on top of twice the data size, there's only one checkpoint.
const FREE_BYTES_LOW: u64 = 128 << 20;

/// Lagging followers get at least this much log.
const LOG_BYTES_KEPT: u64 = 32 << 20;

/// Calls to [`Keeper::maintain`] to skip after a failure. Doubled for each further failure (up
/// to a limit).
const RETRY_CALLS: u32 = 64;
const RETRY_CALLS_MAX: u32 = 4096;

/// Where to write checkpoints.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Background {
    /// On a separate thread.
    #[default]
    Thread,
    /// As part of `maintain`. Used by simulations, as they only have one thread.
    Inline,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CheckpointOptions {
    /// How much the log must grow between checkpoints, unless that's more than twice the data
    /// size. Raising this means that the data is written less often, but also that there are more
    /// entries to apply on startup: up to twice this much if a checkpoint was interrupted. The
    /// default is 32 MiB. If the disk is almost full, a checkpoint may be written earlier.
    pub log_bytes_min: u64,
    /// The same as a percentage of the data size. At 50, at most two bytes of checkpoints are
    /// written per byte of log.
    pub log_percent_of_state: u32,
    pub background: Background,
}

impl Default for CheckpointOptions {
    fn default() -> CheckpointOptions {
        CheckpointOptions {
            log_bytes_min: 32 << 20,
            log_percent_of_state: 50,
            background: Background::Thread,
        }
    }
}

#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    #[error("{what}: {source}")]
    Io { what: String, source: io::Error },
    #[error(
        "{0} was created by an earlier version of raftkv. Use that version, or an empty directory"
    )]
    OldFormat(String),
    /// The latest checkpoint is damaged, and we can't fall back to the previous one.
    #[error("{file} is damaged at offset {offset}: {what}{}", if *fallback {
        ". The previous checkpoint can't be used, because the log no longer contains all entries since then"
    } else {
        ""
    })]
    Damaged {
        file: String,
        offset: u64,
        what: &'static str,
        /// We have another checkpoint, but the log no longer reaches back to it.
        fallback: bool,
    },
    /// Some log entries between the checkpoint and the start of the log are missing.
    #[error(
        "region {region}: entries are missing between the last checkpoint ({applied}) and the start of the log ({log})"
    )]
    Gap {
        region: RegionId,
        /// The end of the checkpoint, or 0 if there is none.
        applied: Index,
        /// The last entry removed from the log.
        log: Index,
    },
}

/// Checks whether a store could start from this disk, without modifying anything. `log` contains
/// the last entry removed from each region's log.
pub(crate) fn check(disk: &dyn Disk, log: &BTreeMap<RegionId, Index>) -> Result<(), OpenError> {
    let what = "cannot list the directory".to_owned();
    let files = disk.list().map_err(|source| OpenError::Io { what, source })?;
    let found: Vec<u64> = files.iter().filter_map(|file| number(file)).collect();
    let snapshots = files.iter().filter_map(|file| FileName::parse(file));
    let snapshots: Vec<_> =
        snapshots.filter(|name| log.get(&name.region) == Some(&name.last.index)).collect();
    load(disk, &found, &snapshots, log).map(drop)
}

/// Writes new checkpoints, and deletes old ones.
#[derive(Debug)]
pub(crate) struct Keeper {
    disk: Arc<dyn Disk>,
    options: CheckpointOptions,
    next: u64,
    /// Usable checkpoints, oldest first.
    kept: Vec<u64>,
    /// To be deleted after the next checkpoint.
    surplus: Vec<u64>,
    /// Snapshots from other stores that no checkpoint covers yet.
    snapshots: Vec<FileName>,
    /// The index up to which each region's log may be truncated.
    durable: BTreeMap<RegionId, Index>,
    running: Option<RunningCheckpoint>,
    /// The number of calls to `maintain` left to skip.
    wait: u32,
    /// The number of calls to skip after the next failure.
    backoff: u32,
    /// Set after the first checkpoint since startup. Until then we still need the older ones.
    has_written: bool,
    /// If the last checkpoint didn't fit on the disk, the approximate number of bytes missing.
    lacks: Option<u64>,
    /// The size of all entries applied since the last checkpoint, including those
    /// applied on startup.
    grown: u64,
}

#[derive(Debug)]
struct RunningCheckpoint {
    covers: BTreeMap<RegionId, Index>,
    /// Roughly the size of the data.
    bytes: u64,
    /// [`Keeper::grown`] at the start of the checkpoint.
    grown: u64,
    pacer: Arc<Pacer>,
    job: WriteJob,
}

#[derive(Debug)]
enum WriteJob {
    Thread(JoinHandle<Result<(), WriteError>>),
    Done(Result<(), WriteError>),
}

impl Keeper {
    /// Loads the latest checkpoint that is intact and followed by a complete log.
    ///
    /// `log` contains the last entry removed from each region's log. If there should be a
    /// checkpoint but none is usable, this fails.
    pub(crate) fn open(
        disk: Arc<dyn Disk>,
        options: CheckpointOptions,
        log: BTreeMap<RegionId, Index>,
    ) -> Result<(Keeper, MemEngine), OpenError> {
        let failed = |what: &str| {
            let what = what.to_owned();
            move |source| OpenError::Io { what, source }
        };
        let (mut found, mut snapshots) = (Vec::new(), Vec::new());
        for file in disk.list().map_err(failed("cannot list the directory"))? {
            if file.strip_suffix(".tmp").and_then(number).is_some() {
                disk.remove(&file).map_err(failed("cannot remove an unfinished checkpoint"))?;
            }
            found.extend(number(&file));
            snapshots.extend(FileName::parse(&file));
        }
        // No log starts after any of the other snapshots, so they're obsolete.
        let is_start = |name: &FileName| log.get(&name.region) == Some(&name.last.index);
        let (snapshots, strays): (Vec<_>, Vec<_>) = snapshots.into_iter().partition(is_start);
        let (engine, loaded) = load(&*disk, &found, &snapshots, &log)?;
        for stray in strays {
            let removed = disk.remove(&stray.to_string());
            removed.map_err(failed("cannot remove a snapshot that was not installed"))?;
        }
        let next = found.last().map_or(1, |last| last + 1);
        let keeper = Keeper {
            disk,
            options,
            next,
            surplus: found.into_iter().filter(|seq| Some(*seq) != loaded).collect(),
            kept: loaded.into_iter().collect(),
            snapshots,
            durable: log,
            running: None,
            wait: 0,
            backoff: RETRY_CALLS,
            has_written: false,
            lacks: None,
            grown: 0,
        };
        Ok((keeper, engine))
    }

    /// Replaces a region's data with the snapshot in `file`, after which the log already starts. If
    /// the file can't be read, the region is unusable.
    pub(crate) fn install(
        &mut self,
        engine: &mut MemEngine,
        region: RegionId,
        last: LogId,
        file: &str,
    ) -> Result<RegionState, BlockError> {
        let mut bytes = 0;
        let state = engine.replace_region(region, |load| {
            region_snapshot::read(&*self.disk, file, region, last, &mut |cf, key, value| {
                bytes += (key.len() + value.len()) as u64;
                load(cf, key, value);
            })
        })?;
        // Earlier snapshots of this region are obsolete.
        for old in self.snapshots.extract_if(.., |name| name.region == region) {
            remove(&*self.disk, &old.to_string());
        }
        self.snapshots.extend(FileName::parse(file));
        let durable = self.durable.entry(region).or_default();
        *durable = last.index.max(*durable);
        self.grown += bytes;
        Ok(state)
    }

    /// Writes a checkpoint in which `founders` are the members of all regions. The store must
    /// not be running.
    pub(crate) fn change_founders(
        &self,
        engine: &mut MemEngine,
        founders: &[StoreId],
    ) -> Result<(), WriteError> {
        for RegionState { region, applied, time } in engine.read(|state| state.regions()) {
            let region = Arc::new(region.with_founders(founders));
            engine.set_region(RegionState { region, applied, time });
        }
        write(&*self.disk, self.next, &engine.snapshot(), &Pacer::default())
    }

    /// Returns the index up to which the log may be truncated.
    pub(crate) fn durable(&self, region: RegionId) -> Index {
        self.durable.get(&region).copied().unwrap_or(0)
    }

    /// Returns how much log to retain for lagging followers. There's no point in keeping more than
    /// the size of the data, since a snapshot would then be cheaper, and if there's little free
    /// space, we keep even less.
    pub(crate) fn log_bytes_max(&self, engine: &MemEngine) -> u64 {
        engine.memory().live_bytes.max(LOG_BYTES_KEPT).min(self.disk.free_bytes() / 4)
    }

    /// Called after applying entries of this size.
    pub(crate) fn grew(&mut self, bytes: u64) {
        self.grown += bytes;
        if let Some(running) = &self.running {
            running.pacer.log_bytes.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    /// Finishes the current checkpoint, or starts one if it's due. After an error, the
    /// store must stop.
    pub(crate) fn maintain(
        &mut self,
        log_bytes: u64,
        engine: &MemEngine,
    ) -> Result<(), WriteError> {
        self.settle(false)?;
        self.wait = self.wait.saturating_sub(1);
        let lacking = || engine.memory().live_bytes.saturating_sub(self.disk.free_bytes());
        if self.lacks.is_some_and(|lacks| lacking() < lacks / 8 * 7) {
            // Some data was deleted, so the checkpoint may fit now.
            self.wait = 0;
        }
        if self.running.is_none()
            && self.has_written
            && self.kept.len() > 1
            && self.is_disk_low(engine)
        {
            // The older ones are just a fallback.
            let older = self.kept.drain(..self.kept.len() - 1);
            older.for_each(|seq| remove(&*self.disk, &name(seq)));
        }
        let idle = self.running.is_none() && self.wait == 0;
        // If the last checkpoint didn't fit, keep trying: the log can't be truncated without one.
        let is_due = self.lacks.is_some() || self.is_due(log_bytes, engine);
        if idle && is_due {
            self.begin(engine);
            // In a simulation, it's already complete.
            self.settle(false)?;
        }
        Ok(())
    }

    fn is_due(&self, log_bytes: u64, engine: &MemEngine) -> bool {
        let grown = log_bytes.max(self.grown);
        let is_large = grown >= self.interval_bytes(engine);
        grown > 0 && (is_large || (self.is_disk_low(engine) && self.frees_space(grown, engine)))
    }

    /// Returns how much the log grows between two checkpoints.
    fn interval_bytes(&self, engine: &MemEngine) -> u64 {
        let CheckpointOptions { log_bytes_min, log_percent_of_state, .. } = self.options;
        let live = engine.memory().live_bytes;
        let small = (2 * live).max(LOG_BYTES_SMALL);
        log_bytes_min.min(small).max(live / 100 * u64::from(log_percent_of_state))
    }

    /// Returns the schedule for a checkpoint, so that it is complete when the next one is due.
    fn pacer(&self, engine: &MemEngine) -> Pacer {
        if self.options.background == Background::Inline || self.is_disk_low(engine) {
            return Pacer::default();
        }
        let log_bytes_max = self.interval_bytes(engine);
        Pacer { bytes: estimate(engine), log_bytes_max, ..Pacer::default() }
    }

    /// Returns true if a checkpoint would free space, because the log can't grow much further, or
    /// the data is now much smaller than the last checkpoint.
    fn frees_space(&self, grown: u64, engine: &MemEngine) -> bool {
        let room = self.disk.free_bytes().saturating_sub(self.bytes_needed(engine));
        grown >= (room / 4).max(LOG_BYTES_LEAST) || self.last_bytes() / 2 >= estimate(engine)
    }

    fn is_disk_low(&self, engine: &MemEngine) -> bool {
        self.disk.free_bytes() < 2 * estimate(engine) + FREE_BYTES_LOW
    }

    fn file_bytes(&self, file: &str) -> u64 {
        self.disk.open(file).and_then(|file| file.len()).unwrap_or(0)
    }

    fn last_bytes(&self) -> u64 {
        self.kept.last().map_or(0, |&seq| self.file_bytes(&name(seq)))
    }

    /// Returns the free space needed for the next two checkpoints (the second one will reuse the
    /// space of the current one).
    pub(crate) fn bytes_needed(&self, engine: &MemEngine) -> u64 {
        let written = match &self.running {
            Some(_) => self.file_bytes(&format!("{}.tmp", name(self.next - 1))),
            None => 0,
        };
        let bytes = estimate(engine);
        (bytes + bytes.saturating_sub(self.last_bytes())).saturating_sub(written)
    }

    fn begin(&mut self, engine: &MemEngine) {
        let (state, bytes) = (engine.snapshot(), engine.memory().live_bytes);
        let covers: BTreeMap<RegionId, Index> =
            state.regions().iter().map(|r| (r.region.id, r.applied.index)).collect();
        if covers.iter().all(|(region, index)| self.durable.get(region) == Some(index)) {
            self.lacks = None;
            return;
        }
        let seq = self.next;
        self.next += 1;
        let pacer = Arc::new(self.pacer(engine));
        let (disk, paced) = (Arc::clone(&self.disk), Arc::clone(&pacer));
        // The new checkpoint is durable, so only the one before it is still of use.
        let checkpoints = self.kept[..self.kept.len().saturating_sub(KEPT - 1)].iter();
        let mut surplus: Vec<String> =
            self.surplus.iter().chain(checkpoints).map(|&seq| name(seq)).collect();
        let has = |name: &&FileName| is_covered(name, &covers);
        surplus.extend(self.snapshots.iter().filter(has).map(ToString::to_string));
        let job = move || {
            let written = write(&*disk, seq, &state, &paced);
            drop(state);
            finish(&*disk, seq, written, &surplus)
        };
        let job = match self.options.background {
            Background::Inline => WriteJob::Done(job()),
            Background::Thread => {
                match thread::Builder::new().name("checkpoint".to_owned()).spawn(job) {
                    Ok(thread) => WriteJob::Thread(thread),
                    Err(source) => {
                        let what = "cannot start a thread for a checkpoint";
                        WriteJob::Done(Err(WriteError::Failed { what, source }))
                    }
                }
            }
        };
        self.running = Some(RunningCheckpoint { covers, bytes, grown: self.grown, pacer, job });
    }

    /// Checks whether the checkpoint has finished (or with `wait`, waits until it has).
    fn settle(&mut self, wait: bool) -> Result<(), WriteError> {
        let done = |running: &RunningCheckpoint| match &running.job {
            WriteJob::Thread(thread) => wait || thread.is_finished(),
            WriteJob::Done(_) => true,
        };
        let Some(RunningCheckpoint { covers, bytes, grown, job, .. }) =
            self.running.take_if(|running| done(running))
        else {
            return Ok(());
        };
        let written = match job {
            WriteJob::Done(written) => written,
            WriteJob::Thread(thread) => thread.join().unwrap_or_else(|_| {
                let source = io::Error::other("the thread panicked");
                Err(WriteError::SyncFailed { what: "writing a checkpoint", source })
            }),
        };
        match written {
            Ok(()) => {
                self.surplus.clear();
                self.kept.push(self.next - 1);
                self.kept.drain(..self.kept.len().saturating_sub(KEPT));
                self.snapshots.retain(|name| !is_covered(name, &covers));
                for (region, index) in covers {
                    // A snapshot may have been installed while we were writing.
                    let durable = self.durable.entry(region).or_default();
                    *durable = index.max(*durable);
                }
                self.grown -= grown;
                self.backoff = RETRY_CALLS;
                self.has_written = true;
                self.lacks = None;
                Ok(())
            }
            Err(error @ WriteError::SyncFailed { .. }) => Err(error),
            Err(WriteError::Stopped) => Ok(()),
            Err(error @ WriteError::Failed { .. }) => {
                let is_no_room =
                    matches!(&error, WriteError::Failed { source, .. } if is_full(source));
                if !is_no_room || self.lacks.is_none() {
                    log::warn!("could not write checkpoint {}: {error}", self.next - 1);
                }
                self.wait = self.backoff;
                self.backoff = (2 * self.backoff).min(RETRY_CALLS_MAX);
                if is_no_room {
                    self.lacks = Some(bytes.saturating_sub(self.disk.free_bytes()));
                }
                Ok(())
            }
        }
    }

    /// Aborts the current checkpoint and releases its snapshot. The store must stop if this fails.
    pub(crate) fn break_off(&mut self) -> Result<(), WriteError> {
        if let Some(running) = &self.running {
            running.pacer.is_stopped.store(true, Ordering::Relaxed);
        }
        self.settle(true)
    }

    /// Aborts the current checkpoint, and waits for its thread.
    pub(crate) fn stop(&mut self) {
        if let Err(error) = self.break_off() {
            log::error!("{error}");
        }
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Returns roughly the size of a checkpoint, and never too little.
fn estimate(engine: &MemEngine) -> u64 {
    let Memory { keys, live_bytes, .. } = engine.memory();
    // A pair takes up 64 bytes more than its content in memory, but at most 8 in a file.
    live_bytes - 56 * keys + 4096
}

fn is_covered(name: &FileName, covers: &BTreeMap<RegionId, Index>) -> bool {
    covers.get(&name.region).is_some_and(|&index| name.last.index <= index)
}

/// Deletes the temporary file (if any).
fn finish(
    disk: &dyn Disk,
    seq: u64,
    written: Result<(), WriteError>,
    surplus: &[String],
) -> Result<(), WriteError> {
    match &written {
        Ok(()) => surplus.iter().for_each(|file| remove(disk, file)),
        Err(_) => remove(disk, &format!("{}.tmp", name(seq))),
    }
    written
}

fn remove(disk: &dyn Disk, file: &str) {
    // The file only wastes space, and we'll try again on the next startup.
    if let Err(error) = disk.remove(file)
        && error.kind() != io::ErrorKind::NotFound
    {
        log::warn!("could not delete {file}: {error}");
    }
}

/// Loads the best checkpoint in `found`, and any snapshots that the log depends on. Returns an
/// empty engine if the log is complete.
pub(super) fn load(
    disk: &dyn Disk,
    found: &[u64],
    snapshots: &[FileName],
    log: &BTreeMap<RegionId, Index>,
) -> Result<(MemEngine, Option<u64>), OpenError> {
    let mut damage = None;
    for &seq in found.iter().rev() {
        let mut engine = match read(disk, seq) {
            Ok(engine) => engine,
            Err(error) => {
                let it = damaged(error)?;
                log::warn!("{} is damaged at offset {}: {}", it.0, it.1, it.2);
                damage.get_or_insert(it);
                continue;
            }
        };
        fill(disk, &mut engine, snapshots, log)?;
        return match (gap(&engine, log), damage) {
            (None, damage) => {
                if damage.is_some() {
                    log::warn!("falling back to {} and the log", name(seq));
                }
                Ok((engine, Some(seq)))
            }
            (Some(_), Some((file, offset, what))) => {
                Err(OpenError::Damaged { file, offset, what, fallback: true })
            }
            (Some(gap), None) => Err(gap),
        };
    }
    let mut engine = MemEngine::new();
    if damage.is_none() {
        fill(disk, &mut engine, snapshots, log)?;
    }
    match (damage, gap(&engine, log)) {
        (Some((file, offset, what)), _) => {
            Err(OpenError::Damaged { file, offset, what, fallback: false })
        }
        (None, Some(gap)) => Err(gap),
        (None, None) => Ok((engine, None)),
    }
}

/// Returns the name of the damaged file, the offset and a description. This only fails if the file
/// couldn't be read at all.
fn damaged(error: BlockError) -> Result<(String, u64, &'static str), OpenError> {
    match error {
        BlockError::Io { file, source } => {
            Err(OpenError::Io { what: format!("cannot read {file}"), source })
        }
        BlockError::OldFormat { file } => Err(OpenError::OldFormat(file)),
        BlockError::Damaged { file, offset, what } => Ok((file, offset, what)),
    }
}

/// If a region's log starts after a snapshot that the checkpoint doesn't cover, loads the
/// data from there.
fn fill(
    disk: &dyn Disk,
    engine: &mut MemEngine,
    snapshots: &[FileName],
    log: &BTreeMap<RegionId, Index>,
) -> Result<(), OpenError> {
    for name in snapshots {
        // Several files may contain the same data.
        if gap(engine, log).is_none() {
            return Ok(());
        }
        let applied = engine.read(|state| state.region(name.region)).map(|state| state.applied);
        if applied.is_some_and(|applied| applied.index >= name.last.index) {
            continue;
        }
        let file = name.to_string();
        let loaded = engine.replace_region(name.region, |load| {
            region_snapshot::read(disk, &file, name.region, name.last, load)
        });
        if let Err(error) = loaded {
            let (file, offset, what) = damaged(error)?;
            return Err(OpenError::Damaged { file, offset, what, fallback: false });
        }
        log::info!("region {} was loaded from {file}", name.region);
    }
    Ok(())
}

/// Returns the first region with a gap between the checkpoint and the log.
fn gap(engine: &MemEngine, log: &BTreeMap<RegionId, Index>) -> Option<OpenError> {
    engine.read(|state| {
        log.iter().find_map(|(&region, &forgotten)| {
            let applied = state.region(region).map_or(0, |state| state.applied.index);
            let gap = OpenError::Gap { region, applied, log: forgotten };
            (applied < forgotten).then_some(gap)
        })
    })
}

#[cfg(test)]
mod tests;
