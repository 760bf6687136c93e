//! Random operations on a log, and what the log should contain afterwards.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use raft::{Entries, Entry, HardState, Index, LogId, NodeId, Run, Term};
use raftstore::disk::sim::{Crash, Operation};
use raftstore::disk::{Disk, SimDisk};
use raftstore::identity::{ClusterId, Identity};
use raftstore::wal::{GroupLog, GroupRecord, Lsn, Recovered, Wal, WalError, WalOptions};
use raftstore::{RegionId, StoreId};

#[derive(Clone, Debug)]
pub(super) enum Deed {
    Append(Vec<GroupUpdate>),
    /// Makes all appended batches durable.
    Sync,
    /// Deletes segments that aren't needed anymore.
    Collect,
    /// Creates the next segment ahead of time.
    Prepare,
    /// Closes the log, or kills the process, and opens it again.
    Reopen(bool),
}

#[derive(Clone, Copy)]
enum EntrySizes {
    /// All entries have the same size, so a new record fits exactly in place of an old
    /// one (W2, W7).
    Equal(usize),
    /// Random sizes, some of which fill most of a segment.
    Any,
}

pub(super) fn deeds(seed: u64) -> Vec<Deed> {
    let mut rng = fastrand::Rng::with_seed(seed);
    let mut model = ModelLog::default();
    let mut deeds = Vec::new();
    let sizes = if rng.bool() { EntrySizes::Equal(rng.usize(20..1200)) } else { EntrySizes::Any };
    // How often to compact the log. Doing this a lot causes segments to be reused.
    let compacted = if rng.bool() { 5 } else { 1 };
    for _ in 0..rng.usize(8..20) {
        let first = rng.u64(1..=3);
        let steps = (first..=3).map(|region| step(region, &model, (sizes, compacted), &mut rng));
        let steps: Vec<GroupUpdate> = steps.collect();
        model.apply(&steps);
        deeds.push(Deed::Append(steps));
        match rng.u8(..16) {
            0..6 => deeds.push(Deed::Sync),
            6..9 => deeds.extend([Deed::Sync, Deed::Collect]),
            9..11 => deeds.push(Deed::Prepare),
            11 => deeds.push(Deed::Reopen(rng.bool())),
            _ => {}
        }
    }
    deeds
}

/// Fills several segments and compacts them, since some system calls only occur this way.
pub(super) fn rolling() -> impl Iterator<Item = Deed> {
    let append = |n| {
        let mut step = GroupUpdate::append(9, filled(1, n, 1, 3000));
        step.compact = step.entries.last();
        Deed::Append(vec![step])
    };
    (1..=12).flat_map(move |n| [append(n), Deed::Sync, Deed::Prepare, Deed::Collect])
}

fn step(
    region: u64,
    model: &ModelLog,
    how: (EntrySizes, u8),
    rng: &mut fastrand::Rng,
) -> GroupUpdate {
    let last = model.last(region);
    let back = if rng.u8(..3) == 0 { rng.u64(..4).min(last.index) } else { 0 };
    let first = (last.index + 1 - back).max(1);
    let term = last.term + rng.u64(..2) + u64::from(last.term == 0);
    let (count, bytes) = match how.0 {
        EntrySizes::Equal(bytes) => (1, bytes),
        EntrySizes::Any if rng.u8(..8) == 0 => (rng.u64(1..4), rng.usize(..6000)),
        EntrySizes::Any => (rng.u64(1..4), rng.usize(..300)),
    };
    let mut step = GroupUpdate::append(region, filled(term, first, count, bytes));
    if rng.u8(..4) == 0 {
        step.hard_state = Some(hard_state(term, 1 + rng.u64(..3), first));
    }
    let compacted = model.groups.get(&region).map_or(0, |group| group.compacted.index);
    let commit = model.groups.get(&region).map_or(0, |group| group.hard_state.commit);
    if first + count <= compacted + 1 && compacted < commit.min(last.index) {
        // The log refuses to drop committed entries for some that end before its start.
        step.entries = filled(term, compacted + 1, count, bytes);
    }
    match rng.u8(..24) {
        0 => step = GroupUpdate { region, remove: true, ..GroupUpdate::default() },
        1 => {
            // The snapshot may end before or after the end of the log.
            let at = LogId::new(term, rng.u64(compacted + 1..=last.index.max(compacted) + 5));
            let entries = filled(term, at.index + 1, 1, bytes);
            step = GroupUpdate { region, reset: Some(at), entries, ..GroupUpdate::default() };
        }
        _ if rng.u8(..8) < how.1 => {
            step.compact = step.entries.last().filter(|at| at.index > compacted);
        }
        _ => {}
    }
    step
}

/// The disk before an operation, and every state that is possible after a crash.
pub(super) struct CrashPoint {
    pub(super) operation: Operation,
    pub(super) file: String,
    pub(super) disk: SimDisk,
    /// From the last synced state to the latest.
    pub(super) states: RangeInclusive<usize>,
}

pub(super) struct WorkloadLog {
    pub(super) deeds: Vec<Deed>,
    /// The log as it should be after each batch.
    pub(super) models: Vec<ModelLog>,
    pub(super) points: Vec<CrashPoint>,
}

/// Executes the operations, and knows what the log should contain.
pub(super) struct Player {
    wal: Option<Wal>,
    /// The log as it should be after each batch.
    pub(super) models: Vec<ModelLog>,
    /// The last record of each batch.
    ends: Vec<Lsn>,
    /// The last batch that was synced.
    pub(super) synced: usize,
}

impl Player {
    pub(super) fn new(disk: Arc<dyn Disk>) -> Result<Player, WalError> {
        let (wal, _) = open(disk)?;
        let (models, ends) = (vec![ModelLog::default()], vec![wal.appended()]);
        Ok(Player { wal: Some(wal), models, ends, synced: 0 })
    }

    pub(super) fn begun(&self) -> usize {
        self.models.len() - 1
    }

    pub(super) fn wal(&mut self) -> Result<&mut Wal, WalError> {
        self.wal.as_mut().ok_or(WalError::Poisoned)
    }

    /// Executes an operation, using `reopen` to end the process and get its disk.
    pub(super) fn play(
        &mut self,
        deed: &Deed,
        reopen: &dyn Fn() -> Arc<dyn Disk>,
    ) -> Result<(), WalError> {
        match deed {
            Deed::Append(steps) => {
                let mut next = self.models[self.begun()].clone();
                next.apply(steps);
                let appended = append(self.wal()?, steps);
                // Despite the error, the data may have been written.
                if !matches!(appended, Err(WalError::Full { .. } | WalError::Poisoned)) {
                    self.models.push(next);
                    self.ends.push(*appended.as_ref().unwrap_or(&Lsn(u64::MAX)));
                }
                appended?;
            }
            Deed::Sync => drop(self.wal()?.sync()?),
            Deed::Collect => while self.wal()?.collect()? {},
            Deed::Prepare => drop(self.wal()?.preparer().prepare()?),
            Deed::Reopen(cleanly) => {
                // Without the page cache, unsynced data would be lost with the process, and the
                // remaining operations would no longer fit.
                self.wal()?.sync()?;
                self.synced = self.begun();
                match self.wal.take() {
                    Some(wal) if *cleanly => wal.close()?,
                    wal => drop(wal),
                }
                self.wal = Some(open(reopen())?.0);
            }
        }
        let durable = self.wal()?.durable();
        self.synced = self.ends.partition_point(|end| *end <= durable) - 1;
        Ok(())
    }

    /// Checks the contents of the log, and after [`Deed::Collect`] also its size.
    fn check(&mut self, deed: &Deed) -> Result<(), String> {
        let model = self.models[self.begun()].clone();
        let wal = self.wal().map_err(|error| error.to_string())?;
        let seen = ModelLog::read(wal, &model.logs())?;
        if seen != model {
            return Err(format!("readers see {}, not {}", seen.line(), model.line()));
        }
        let stats = wal.stats();
        let bound = 2 * stats.live_bytes + 3 * SEGMENT_BYTES + BATCH_BYTES_MAX;
        if matches!(deed, Deed::Collect) && stats.file_bytes > bound {
            return Err(format!("takes more than {bound} bytes: {stats:?}"));
        }
        Ok(())
    }
}

/// Whether this seed bypasses the page cache.
pub(super) fn is_direct(seed: u64) -> bool {
    !seed.is_multiple_of(2)
}

/// Runs the workload on a simulated disk, and records the state before each operation.
pub(super) fn record(seed: u64) -> Result<WorkloadLog, String> {
    let disk = SimDisk::new(seed);
    disk.set_direct(is_direct(seed));
    let deeds = deeds(seed);
    let refused = |error: WalError| format!("error on a working disk: {error}");
    let mut points = Vec::new();
    disk.record();
    let mut player = Player::new(disk.mount()).map_err(refused)?;
    points.extend(recorded(&disk, 0..=0));
    let reopen = || {
        disk.crash(Crash::Process);
        disk.mount()
    };
    let end = Deed::Reopen(true);
    for deed in deeds.iter().chain([&end]) {
        disk.record();
        let before = player.synced;
        player.play(deed, &reopen).map_err(refused)?;
        player.check(deed).map_err(|what| format!("after {deed:?}: {what}"))?;
        points.extend(recorded(&disk, before..=player.begun()));
    }
    let (operation, file, states) =
        (Operation::SyncDir, String::new(), player.synced..=player.begun());
    points.push(CrashPoint { operation, file, disk: disk.fork(), states });
    Ok(WorkloadLog { deeds, models: player.models, points })
}

fn recorded(disk: &SimDisk, states: RangeInclusive<usize>) -> impl Iterator<Item = CrashPoint> {
    disk.recorded().into_iter().map(move |moment| CrashPoint {
        operation: moment.operation,
        file: moment.file,
        disk: moment.disk,
        states: states.clone(),
    })
}

impl WorkloadLog {
    pub(super) fn batches_after(&self, state: usize) -> impl Iterator<Item = &[GroupUpdate]> {
        let batches = self.deeds.iter().filter_map(|deed| match deed {
            Deed::Append(steps) => Some(steps.as_slice()),
            _ => None,
        });
        batches.skip(state)
    }
}

/// Of the log's store.
pub(super) const IDENTITY: Identity =
    Identity { store: StoreId(1), cluster: ClusterId(7), generation: 3, reached: None };

/// Small, so that it takes few batches to fill a segment.
pub(super) const SEGMENT_BYTES: u64 = 16 << 10;
/// Larger than any batch.
pub(super) const BATCH_BYTES_MAX: u64 = 64 << 10;

/// Opens the log with segments of [`SEGMENT_BYTES`].
pub(super) fn open(disk: Arc<dyn Disk>) -> Result<(Wal, Recovered), WalError> {
    Wal::open(disk, &IDENTITY, WalOptions { segment_bytes: SEGMENT_BYTES })
}

/// The payload depends on the index and term.
pub(super) fn filled(term: Term, first: Index, count: u64, bytes: usize) -> Entries {
    let fill = |index: Index| (index as u8) ^ (term as u8).rotate_left(4);
    let entry = |index| Entry::normal(Bytes::from(vec![fill(index); bytes]));
    let entries: Vec<Entry> = (first..first + count).map(entry).collect();
    Run::new(term, first, entries).map(Entries::from).unwrap_or_default()
}

pub(super) fn hard_state(term: Term, vote: u64, commit: Index) -> HardState {
    HardState { term, vote: NodeId::new(vote), commit }
}

#[derive(Clone, Debug, Default)]
pub(super) struct GroupUpdate {
    pub(super) region: u64,
    pub(super) hard_state: Option<HardState>,
    pub(super) entries: Entries,
    pub(super) reset: Option<LogId>,
    pub(super) compact: Option<LogId>,
    pub(super) remove: bool,
}

impl GroupUpdate {
    pub(super) fn append(region: u64, entries: Entries) -> GroupUpdate {
        GroupUpdate { region, entries, ..GroupUpdate::default() }
    }

    pub(super) fn record(&self) -> GroupRecord<'_> {
        GroupRecord {
            region: RegionId(self.region),
            hard_state: self.hard_state,
            entries: &self.entries,
            reset: self.reset,
            compact: self.compact,
            remove: self.remove,
        }
    }
}

/// Appends a batch.
pub(super) fn append(wal: &mut Wal, steps: &[GroupUpdate]) -> Result<Lsn, WalError> {
    let groups: Vec<_> = steps.iter().map(GroupUpdate::record).collect();
    wal.append(&groups)
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ModelGroup {
    pub(super) hard_state: HardState,
    pub(super) compacted: LogId,
    pub(super) entries: BTreeMap<Index, (Term, Bytes)>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ModelLog {
    pub(super) groups: BTreeMap<u64, ModelGroup>,
}

impl ModelLog {
    pub(super) fn apply(&mut self, steps: &[GroupUpdate]) {
        steps.iter().for_each(|step| self.apply_one(step));
    }

    fn apply_one(&mut self, step: &GroupUpdate) {
        if step.remove {
            self.groups.remove(&step.region);
            return;
        }
        let group = self.groups.entry(step.region).or_default();
        group.hard_state = step.hard_state.unwrap_or(group.hard_state);
        if let Some(at) = step.reset {
            group.entries.clear();
            group.compacted = at;
        }
        if let Some(first) = step.entries.first() {
            group.entries.retain(|index, _| *index < first);
        }
        for entry in step.entries.iter().filter(|e| e.id.index > group.compacted.index) {
            group.entries.insert(entry.id.index, (entry.id.term, entry.entry.data.clone()));
        }
        if let Some(at) = step.compact.filter(|at| at.index > group.compacted.index) {
            group.entries.retain(|index, _| *index > at.index);
            group.compacted = at;
        }
    }

    /// The last entry of a group, or the position before the log if it's empty.
    pub(super) fn last(&self, region: u64) -> LogId {
        let Some(group) = self.groups.get(&region) else { return LogId::ZERO };
        let last = group.entries.last_key_value();
        last.map_or(group.compacted, |(index, (term, _))| LogId::new(*term, *index))
    }

    /// Returns what all groups should look like, except for the starts of terms.
    pub(super) fn logs(&self) -> BTreeMap<RegionId, GroupLog> {
        let log = |(region, group): (&u64, &ModelGroup)| {
            let (hard_state, compacted) = (group.hard_state, group.compacted);
            let last = self.last(*region).index;
            (RegionId(*region), GroupLog { hard_state, compacted, terms: Vec::new(), last })
        };
        self.groups.iter().map(log).collect()
    }

    pub(super) fn read(wal: &Wal, logs: &BTreeMap<RegionId, GroupLog>) -> Result<ModelLog, String> {
        let mut model = ModelLog::default();
        let reader = wal.reader();
        for (region, log) in logs {
            let range = log.compacted.index + 1..log.last + 1;
            let read = reader.entries(*region, range, u64::MAX);
            let read = read.map_err(|error| format!("recovered but unreadable: {error}"))?;
            let entries = read.iter().map(|e| (e.id.index, (e.id.term, e.entry.data.clone())));
            let (hard_state, compacted) = (log.hard_state, log.compacted);
            let group = ModelGroup { hard_state, compacted, entries: entries.collect() };
            model.groups.insert(region.0, group);
        }
        Ok(model)
    }

    /// Formats the state in a single line.
    pub(super) fn line(&self) -> String {
        let group = |(region, group): (&u64, &ModelGroup)| {
            let last = self.last(*region);
            let HardState { term, commit, .. } = group.hard_state;
            format!("{region}: {}..{last} term {term} commit {commit}", group.compacted)
        };
        let groups: Vec<String> = self.groups.iter().map(group).collect();
        format!("[{}]", groups.join("; "))
    }
}
