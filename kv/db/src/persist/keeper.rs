//! Writes checkpoints when they are due, and deletes the files that they replace.
//!
//! [`schedule`] decides when a checkpoint is due, and at what pace it is written. A separate thread
//! writes it from a snapshot, while further entries are being applied. Replaced values and tree
//! nodes stay in memory until they are written, within [a limit](crate::heap).
//!
//! **Log truncation.** [`Keeper::durable`] says which entries may be removed. On startup, those are
//! only the ones that are already gone. The others have to wait for a checkpoint that *this*
//! process has written and synced. An earlier process may have failed to sync the directory, in
//! which case its last checkpoint only exists in the page cache, and syncing again wouldn't tell.
//!
//! **Snapshots from other stores** replace the data of a region, and its log then starts after the
//! snapshot. We keep the file until a checkpoint includes its data. See [`raftstore::snapshot`].
//!
//! **Fallback.** If there's enough space, the last two checkpoints are kept, see [`recovery`].
//! The older one needs the log between the two, which is only kept if it is short.
//!
//! **Quotas.** At a quota, the older checkpoint is deleted, provided that this process has written
//! the newer one, or that the log no longer reaches back to it. A failed checkpoint is retried
//! within 256 ticks, or 13 s by default, unless the store is too busy for its upkeep.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use raft::{Index, LogId};
use raftstore::disk::{Disk, is_full};
use raftstore::snapshot::FileName;
use raftstore::snapshot::schedule::{self, Pacer, SaveSchedule, SaveSizes};
use raftstore::{RegionId, StoreId};

use super::blocks::BlockError;
use super::checkpoint::{Contents, WriteError, name, number, read_regions, write};
use super::recovery::{self, OpenError};
use super::snapshot;
use crate::engine::{MemEngine, Memory, Read, RegionState};

const KEPT: usize = 2;

/// The log back to the older checkpoint is kept if it's at most this fraction of
/// [`CheckpointOptions::log_bytes_min`], which is 16 MiB by default.
const FALLBACK_LOG: u64 = 4;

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
    /// default is 64 MiB. If the disk is almost full, a checkpoint may be written earlier.
    pub log_bytes_min: u64,
    /// The same as a percentage of the data size. At the default of 100, overwrites cause at most one
    /// byte of checkpoints per byte of log. Growing data counts with its size at the last checkpoint.
    pub log_percent_of_state: u32,
    pub background: Background,
}

impl Default for CheckpointOptions {
    fn default() -> CheckpointOptions {
        CheckpointOptions {
            log_bytes_min: 64 << 20,
            log_percent_of_state: 100,
            background: Background::Thread,
        }
    }
}

/// Writes new checkpoints, and deletes old ones.
#[derive(Debug)]
pub(crate) struct Keeper {
    disk: Arc<dyn Disk>,
    background: Background,
    schedule: SaveSchedule,
    next: u64,
    /// Usable checkpoints, oldest first.
    kept: Vec<u64>,
    /// To be deleted after the next checkpoint.
    surplus: Vec<u64>,
    /// Those of them that no start could use, and which may thus go at any time.
    cut_off: Vec<u64>,
    /// Snapshots from other stores that no checkpoint covers yet.
    snapshots: Vec<FileName>,
    /// The index up to which each region's log may be truncated, but for `fallback`.
    durable: BTreeMap<RegionId, Index>,
    /// What the last checkpoint covers, and the one before it if the log is kept back to there.
    covered: BTreeMap<RegionId, Index>,
    fallback: Option<BTreeMap<RegionId, Index>>,
    fallback_bytes_max: u64,
    running: Option<RunningCheckpoint>,
    /// The number of the last checkpoint since startup, or 0. Until there is one, we still need the
    /// older ones.
    written: u64,
    /// The store is waiting for this checkpoint or a later one.
    awaited: u64,
    /// See [`Keeper::put_off`].
    is_put_off: bool,
}

#[derive(Debug)]
struct RunningCheckpoint {
    covers: BTreeMap<RegionId, Index>,
    /// Whether the log will be kept back to the checkpoint before this one.
    keeps_log: bool,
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
        let (engine, loaded) = recovery::load(&*disk, &found, &snapshots, &log)?;
        for stray in strays {
            let removed = disk.remove(&stray.to_string());
            removed.map_err(failed("cannot remove a snapshot that was not installed"))?;
        }

        // If the log has left a checkpoint behind, a later one was known to be durable.
        let has_gap = |RegionState { region, applied, .. }: &RegionState| {
            log.get(&region.id).is_some_and(|start| applied.index < *start)
                && snapshots.iter().all(|name| name.region != region.id)
        };
        let older = found.iter().copied().filter(|seq| Some(*seq) < loaded);
        let is_cut_off =
            |seq: &u64| read_regions(&*disk, *seq).is_ok_and(|it| it.iter().any(has_gap));
        let cut_off = older.filter(is_cut_off).collect();

        // The log of a new region may begin after data that only a split has provided.
        let mut durable = log;
        engine.read(|state| durable.retain(|region, _| state.region(*region).is_some()));

        let mut schedule = SaveSchedule::new(options.log_bytes_min, options.log_percent_of_state);
        schedule.slow_down();
        schedule.loaded(engine.memory().live_bytes);

        let regions = engine.read(|state| state.regions());
        let covered = regions.iter().map(|it| (it.region.id, it.applied.index)).collect();

        let next = found.last().map_or(1, |last| last + 1);
        let keeper = Keeper {
            disk,
            background: options.background,
            schedule,
            next,
            surplus: found.into_iter().filter(|seq| Some(*seq) != loaded).collect(),
            cut_off,
            kept: loaded.into_iter().collect(),
            snapshots,
            durable,
            covered,
            fallback: None,
            fallback_bytes_max: options.log_bytes_min / FALLBACK_LOG,
            running: None,
            written: 0,
            awaited: 0,
            is_put_off: false,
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
            snapshot::read(&*self.disk, file, region, last, &mut |cf, key, value| {
                bytes += (key.len() + value.len()) as u64;
                load(cf, key, value);
            })
        })?;
        // Earlier snapshots of this region are obsolete.
        for old in self.snapshots.extract_if(.., |name| name.region == region) {
            remove(&*self.disk, &old.to_string());
        }
        self.snapshots.extend(FileName::parse(file));
        for covers in [&mut self.durable, &mut self.covered].into_iter().chain(&mut self.fallback) {
            let index = covers.entry(region).or_default();
            *index = last.index.max(*index);
        }
        self.schedule.grew(bytes);
        Ok(state)
    }

    /// Writes a checkpoint in which `founders` are the members of all regions. The store must
    /// not be running.
    pub(crate) fn change_founders(
        &self,
        engine: &mut MemEngine,
        founders: &[StoreId],
    ) -> Result<(), WriteError> {
        for old in engine.read(|state| state.regions()) {
            snapshot::found_cluster(engine, old, founders);
        }
        write(&*self.disk, self.next, engine.snapshot().into(), &Pacer::default())
    }

    /// Forgets a region whose log has been removed.
    pub(crate) fn remove(&mut self, region: RegionId) {
        for name in self.snapshots.extract_if(.., |name| name.region == region) {
            remove(&*self.disk, &name.to_string());
        }
        for covers in [&mut self.durable, &mut self.covered].into_iter().chain(&mut self.fallback) {
            covers.remove(&region);
        }
        if let Some(running) = &mut self.running {
            running.covers.remove(&region);
        }
    }

    /// Returns the number of the first checkpoint that will contain the current data.
    pub(crate) fn next_number(&self) -> u64 {
        self.next
    }

    /// Returns the number of the last checkpoint that this process has completed, or 0.
    pub(crate) fn written(&self) -> u64 {
        self.written
    }

    /// Makes checkpoints due until this one or a later one is complete.
    pub(crate) fn await_checkpoint(&mut self, number: u64) {
        self.awaited = number;
    }

    /// Returns the index up to which the log may be truncated.
    pub(crate) fn durable(&self, region: RegionId) -> Index {
        self.fallback.as_ref().unwrap_or(&self.durable).get(&region).copied().unwrap_or(0)
    }

    /// Returns a number that changes with each checkpoint, and when the log for the older one is given up.
    pub(crate) fn durable_number(&self) -> u64 {
        2 * self.written + u64::from(self.fallback.is_none())
    }

    /// Returns how much log to retain for lagging followers.
    pub(crate) fn log_bytes_max(&self, engine: &MemEngine) -> u64 {
        schedule::log_bytes_max(&self.sizes(engine))
    }

    /// Returns how many bytes of retired segments are worth keeping for reuse.
    pub(crate) fn spare_log_bytes(&self, engine: &MemEngine) -> u64 {
        self.schedule.spare_log_bytes(&self.sizes(engine))
    }

    /// Called after applying entries of this size.
    pub(crate) fn grew(&mut self, bytes: u64) {
        self.schedule.grew(bytes);
    }

    pub(crate) fn ran_out_of_space(&mut self) {
        self.schedule.ran_out_of_space();
    }

    pub(crate) fn is_out_of_space(&self) -> bool {
        self.schedule.is_out_of_space()
    }

    /// Lets the current checkpoint finish without pauses.
    pub(crate) fn hurry(&self) {
        self.schedule.hurry();
    }

    /// Keeps the next [`Keeper::maintain`] from starting a checkpoint, unless the store is waiting for one,
    /// or the disk is almost full.
    pub(crate) fn put_off(&mut self) {
        self.is_put_off = true;
    }

    /// Finishes the current checkpoint, or starts one if it's due. After an error, the
    /// store must stop.
    pub(crate) fn maintain(
        &mut self,
        log_bytes: u64,
        engine: &MemEngine,
    ) -> Result<(), WriteError> {
        // If a checkpoint completes now, `log_bytes` still includes the entries that it covers.
        let was_running = self.running.is_some();
        self.settle(false)?;

        let sizes = self.sizes(engine);
        self.schedule.tick(&sizes);

        let has_fallback = self.kept.len() + self.cut_off.len() > 1 || self.fallback.is_some();
        if has_fallback && schedule::is_disk_low(&sizes) {
            self.drop_fallbacks();
        }

        let is_awaited = self.written < self.awaited;
        if is_awaited {
            self.schedule.hurry();
        }

        let log_bytes = if is_awaited { u64::MAX } else { log_bytes };
        let is_put_off =
            std::mem::take(&mut self.is_put_off) && !is_awaited && !schedule::is_disk_low(&sizes);
        if !was_running && !is_put_off && self.schedule.is_due(log_bytes, &sizes) {
            let has_room = !schedule::is_disk_low(&sizes) && !self.schedule.lacks_space();
            let is_short = log_bytes.max(self.schedule.unsaved_bytes()) <= self.fallback_bytes_max;
            self.begin(engine);
            self.running.iter_mut().for_each(|running| running.keeps_log = has_room && is_short);
            // In a simulation, it's already complete.
            self.settle(false)?;
        }
        Ok(())
    }

    /// Returns the free space needed for the next two checkpoints.
    pub(crate) fn bytes_needed(&self, engine: &MemEngine) -> u64 {
        // Whatever a quota leaves must go to deletes, and to the checkpoint after them.
        if self.schedule.exceeds_quota() {
            return u64::MAX;
        }
        schedule::reserved_bytes(&self.sizes(engine))
    }

    fn sizes(&self, engine: &MemEngine) -> CheckpointSizes {
        CheckpointSizes {
            disk: Arc::clone(&self.disk),
            memory: engine.memory(),
            last: self.kept.last().copied(),
            running: self.running.as_ref().map(|_| self.next - 1),
            is_out_of_space: self.schedule.is_out_of_space(),
        }
    }

    fn begin(&mut self, engine: &MemEngine) {
        let state = engine.snapshot();
        let covers: BTreeMap<RegionId, Index> =
            state.regions().iter().map(|r| (r.region.id, r.applied.index)).collect();
        let is_saved = covers.iter().all(|(region, index)| self.durable.get(region) == Some(index));
        if is_saved && self.written >= self.awaited {
            return self.schedule.skip();
        }

        let seq = self.next;
        self.next += 1;
        let pacer = self.schedule.begin(&self.sizes(engine), self.background == Background::Thread);
        let disk = Arc::clone(&self.disk);

        // The new checkpoint is durable, so only the one before it is still of use.
        let checkpoints = self.kept[..self.kept.len().saturating_sub(KEPT - 1)].iter();
        let mut surplus: Vec<String> =
            self.surplus.iter().chain(checkpoints).map(|&seq| name(seq)).collect();
        let has = |name: &&FileName| is_covered(name, &covers);
        surplus.extend(self.snapshots.iter().filter(has).map(ToString::to_string));
        let state = Contents::from(state);
        let job = move || {
            let written = write(&*disk, seq, state, &pacer);
            finish(&*disk, seq, written, &surplus)
        };
        let job = match self.background {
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
        self.running = Some(RunningCheckpoint { covers, keeps_log: false, job });
    }

    /// Checks whether the checkpoint has finished (or with `wait`, waits until it has).
    fn settle(&mut self, wait: bool) -> Result<(), WriteError> {
        let done = |running: &RunningCheckpoint| match &running.job {
            WriteJob::Thread(thread) => wait || thread.is_finished(),
            WriteJob::Done(_) => true,
        };
        let Some(RunningCheckpoint { covers, keeps_log, job }) =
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
                self.cut_off.clear();
                self.kept.push(self.next - 1);
                self.kept.drain(..self.kept.len().saturating_sub(KEPT));
                self.snapshots.retain(|name| !is_covered(name, &covers));
                for (region, index) in covers {
                    // A snapshot may have been installed while we were writing.
                    let durable = self.durable.entry(region).or_default();
                    *durable = index.max(*durable);
                }
                let older = std::mem::replace(&mut self.covered, self.durable.clone());
                self.fallback = keeps_log.then_some(older);
                self.written = self.next - 1;
                self.schedule.succeeded();
                Ok(())
            }
            Err(error @ WriteError::SyncFailed { .. }) => {
                self.schedule.aborted();
                Err(error)
            }
            Err(WriteError::Stopped) => {
                self.schedule.aborted();
                Ok(())
            }
            Err(error @ WriteError::Failed { .. }) => {
                let is_no_room =
                    matches!(&error, WriteError::Failed { source, .. } if is_full(source));
                if !is_no_room || !self.schedule.lacks_space() {
                    log::warn!("could not write checkpoint {}: {error}", self.next - 1);
                }
                self.schedule.failed(is_no_room.then(|| self.disk.free_bytes()));
                Ok(())
            }
        }
    }

    /// Aborts the current checkpoint and releases its snapshot. The store must stop if this fails.
    pub(crate) fn break_off(&mut self) -> Result<(), WriteError> {
        self.schedule.stop();
        self.settle(true)
    }

    /// Writes a checkpoint of the present data at full speed, and waits for it.
    pub(crate) fn save_now(&mut self, engine: &MemEngine) -> Result<(), WriteError> {
        self.break_off()?;
        // There is no second attempt, so this one gets all the space.
        self.drop_fallbacks();

        let seq = self.next;
        self.begin(engine);
        self.schedule.hurry();
        self.settle(true)?;
        if self.next > seq && self.written < seq {
            log::error!(
                "the state is not saved, so this directory lacks the writes after the damage"
            );
        }
        Ok(())
    }

    /// Deletes the older checkpoints, if the last one is known to be durable.
    fn drop_fallbacks(&mut self) {
        self.cut_off.drain(..).for_each(|seq| remove(&*self.disk, &name(seq)));
        if self.written > 0 {
            self.fallback = None;
            let older = self.kept.drain(..self.kept.len() - 1);
            older.for_each(|seq| remove(&*self.disk, &name(seq)));
        }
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

struct CheckpointSizes {
    disk: Arc<dyn Disk>,
    memory: Memory,
    /// The number of the last usable checkpoint.
    last: Option<u64>,
    /// The number of the checkpoint that is being written.
    running: Option<u64>,
    is_out_of_space: bool,
}

impl CheckpointSizes {
    fn file_bytes(&self, file: &str) -> u64 {
        self.disk.open(file).and_then(|file| file.len()).unwrap_or(0)
    }
}

impl SaveSizes for CheckpointSizes {
    fn state_bytes(&self) -> u64 {
        self.memory.live_bytes
    }

    fn next_file_bytes(&self) -> u64 {
        // A pair takes up 64 bytes more than its content in memory, but at most 8 in a file.
        self.memory.live_bytes - 56 * self.memory.keys + 4096
    }

    fn last_file_bytes(&self) -> u64 {
        self.last.map_or(0, |seq| self.file_bytes(&name(seq)))
    }

    fn written_bytes(&self) -> u64 {
        // The file gets its final name before we learn that it is complete.
        let Some(file) = self.running.map(name) else { return 0 };
        self.file_bytes(&format!("{file}.tmp")).max(self.file_bytes(&file))
    }

    fn free_bytes(&self) -> u64 {
        if self.is_out_of_space { 0 } else { self.disk.free_bytes() }
    }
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

#[cfg(test)]
mod tests;
