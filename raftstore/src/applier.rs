//! Passes committed entries, reads and snapshots to the state machine.
//!
//! A read at a given index must wait until all entries up to there have been applied, and fails if
//! that takes too long. This uses neither threads nor clocks: callers pass in tasks and ticks, and
//! return the reports to the store.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use raft::{Applied, Apply, Entries, Index, LogId};

use crate::command::{StateCheck, is_housekeeping};
use crate::machine::{Callback, Effects, Machine, Refusal, ReplicaChange, Room, SPLIT_START};
use crate::region::{Region, RegionId, StoreId, is_of_repair};
use crate::snapshot::SnapshotSource;

/// Work for the state machine, to be run in order.
pub enum Task<M: Machine> {
    Proposed {
        region: RegionId,
        first: LogId,
        /// The clients that proposed them.
        callbacks: Vec<M::Callback>,
    },
    Apply {
        region: RegionId,
        /// Committed entries, to be handed back once applied.
        apply: Apply,
    },
    /// Reads that must observe all entries up to `index`.
    Read { region: RegionId, index: Index, queries: Vec<M::Query> },
    /// A follower needs a snapshot.
    Snapshot { region: RegionId },
    /// A snapshot has replaced the log, and now needs to be loaded.
    Install {
        region: RegionId,
        last: LogId,
        /// The name of the file.
        file: String,
    },
    /// The log now starts after the data of a split, or has been removed.
    Follow { region: RegionId, event: LogEvent },
}

impl<M: Machine> Task<M> {
    /// Returns the number of entries and reads, or `None` if the task always takes long.
    pub(crate) fn size(&self) -> Option<usize> {
        let is_long =
            matches!(self, Task::Snapshot { .. } | Task::Install { .. } | Task::Follow { .. });
        (!is_long).then(|| self.entries() + self.reads())
    }

    pub(crate) fn entries(&self) -> usize {
        if let Task::Apply { apply, .. } = self { apply.entries().len() } else { 0 }
    }

    pub(crate) fn reads(&self) -> usize {
        if let Task::Read { queries, .. } = self { queries.len() } else { 0 }
    }
}

/// Joins the entries that are waiting, for [`Machine::JOINS_BATCHES`]. If the batches take
/// longer than those of the log, the machine would otherwise lag ever further.
#[must_use]
pub fn join_batches<M: Machine>(mut tasks: Vec<Task<M>>) -> Vec<Task<M>> {
    // Proposals and reads may come earlier, since they wait for their index. Snapshots may not.
    for part in tasks.split_mut(|it| it.size().is_none()) {
        part.sort_by_key(|it| matches!(it, Task::Apply { .. }));
    }

    let mut joined = Vec::with_capacity(tasks.len());
    for task in tasks {
        match (joined.last_mut(), task) {
            (Some(Task::Apply { region, apply }), Task::Apply { region: of, apply: next })
                if *region == of =>
            {
                apply.join(next);
            }
            (_, task) => joined.push(task),
        }
    }
    joined
}

/// A record that changes a log from outside of Raft.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogEvent {
    /// The log starts after the data of a split, at [`SPLIT_START`].
    Split,
    Removal,
}

/// The effects of a task, reported to the store.
#[derive(Debug)]
#[must_use = "the store waits for it"]
pub struct AppliedReport {
    pub(crate) region: RegionId,
    pub(crate) applied: Option<Applied>,
    pub(crate) effects: Effects,
    /// Covered by a checkpoint up to here.
    pub(crate) durable: Index,
    /// The amount of log to retain for followers, if it has changed.
    pub(crate) log_bytes_max: Option<u64>,
    /// [`Machine::room`], if it has changed.
    pub(crate) room: Option<Room>,
    /// The end of a newly installed snapshot.
    pub(crate) installed: Option<LogId>,
    /// Whether there were entries other than compactions and the steps of checks.
    pub(crate) has_writes: bool,
    /// Set if a state check has progressed.
    pub(crate) check: Option<CheckReport>,
    /// The answer to [`Task::Snapshot`]. The inner value is `None` if no snapshot is available.
    pub(crate) view: Option<Option<Arc<dyn SnapshotSource>>>,
    pub(crate) replicas: Vec<ReplicaChange>,
    /// The region's data has been dropped.
    pub(crate) is_removed: bool,
    /// A repair has taken this store out of the table. Its leader no longer listens to this store,
    /// but may still send to it.
    pub(crate) is_given_up: bool,
}

/// Set by the store while it waits for a checkpoint.
#[derive(Clone, Debug, Default)]
pub(crate) struct SaveRequest(Arc<AtomicBool>);

impl SaveRequest {
    pub(crate) fn set(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    fn take(&self) -> bool {
        self.0.swap(false, Ordering::Relaxed)
    }
}

/// A step of a check, now that it's applied.
#[derive(Debug)]
pub(crate) struct CheckReport {
    pub(crate) index: Index,
    pub(crate) step: StateCheck,
    /// Captured as of this entry, if it starts a check.
    pub(crate) state: Option<Arc<dyn SnapshotSource>>,
}

impl AppliedReport {
    fn new(region: RegionId, durable: Index) -> AppliedReport {
        AppliedReport {
            region,
            applied: None,
            effects: Effects::default(),
            durable,
            log_bytes_max: None,
            room: None,
            installed: None,
            has_writes: false,
            check: None,
            view: None,
            replicas: Vec::new(),
            is_removed: false,
            is_given_up: false,
        }
    }

    /// Returns whether the members or the key range have changed.
    #[must_use]
    pub fn changes_region(&self) -> bool {
        self.effects.region.is_some()
    }
}

struct HeldReads<Q> {
    deadline: u64,
    queries: Vec<Q>,
}

/// The state of a single region.
struct Applying<Q> {
    applied: Index,
    /// The last one that was reported.
    durable: Index,
    /// The entries up to here were committed before the store started.
    replays_to: Index,
    /// By the index that they are waiting for.
    held: BTreeMap<Index, Vec<HeldReads<Q>>>,
}

/// Executes tasks with a state machine.
pub struct Applier<M: Machine> {
    machine: M,
    store: StoreId,
    save: SaveRequest,
    regions: BTreeMap<RegionId, Applying<M::Query>>,
    /// How long a read can wait.
    hold_ticks: u64,
    now: u64,
    /// Pending reads in all regions.
    held: usize,
    /// The regions that may have any.
    holding: BTreeSet<RegionId>,
    is_halted: bool,
    /// Size of the log at the time of the last checkpoint.
    log_bytes_durable: u64,
    /// [`Machine::checkpoint_number`] as of the last tick.
    checkpoint_number: Option<u64>,
    /// As last reported.
    room: Room,
}

impl<M: Machine> Applier<M> {
    pub(crate) fn new(machine: M, store: StoreId, hold_ticks: u64) -> Applier<M> {
        Applier {
            machine,
            store,
            save: SaveRequest::default(),
            regions: BTreeMap::new(),
            hold_ticks,
            now: 0,
            held: 0,
            holding: BTreeSet::new(),
            is_halted: false,
            log_bytes_durable: 0,
            checkpoint_number: None,
            room: Room::default(),
        }
    }

    pub(crate) fn open(&mut self, region: RegionId, applied: Index) {
        let durable = self.machine.durable(region);
        self.regions
            .insert(region, Applying { applied, durable, replays_to: 0, held: BTreeMap::new() });
    }

    /// Like [`Applier::open`], for a region whose log is already committed up to `commit`.
    pub(crate) fn reopen(&mut self, region: RegionId, applied: Index, commit: Index) {
        self.open(region, applied);
        self.regions.entry(region).and_modify(|state| state.replays_to = commit);
    }

    pub(crate) fn save_request(&self) -> SaveRequest {
        self.save.clone()
    }

    pub(crate) fn create(&mut self, region: Region) {
        let id = region.id;
        self.machine.create(region);
        self.open(id, 0);
    }

    #[must_use]
    pub fn machine(&self) -> &M {
        &self.machine
    }

    /// Returns the state machine. Don't use it to apply entries.
    pub fn machine_mut(&mut self) -> &mut M {
        &mut self.machine
    }

    /// Runs a task and appends its report. This does nothing once the state machine has halted.
    pub fn run(&mut self, task: Task<M>, reports: &mut Vec<AppliedReport>) {
        match task {
            Task::Proposed { region, first, callbacks } => {
                for (callback, index) in callbacks.into_iter().zip(first.index..) {
                    self.machine.proposed(region, LogId::new(first.term, index), callback);
                }
            }
            Task::Apply { region, apply } => self.apply(region, apply, reports),
            Task::Read { region, index, queries } => self.read(region, index, queries),
            Task::Snapshot { region } => reports.extend(self.view(region)),
            Task::Follow { region, event } => reports.extend(self.follow_log(region, event)),
            Task::Install { region, last, file } => {
                if M::CAN_SPLIT && !self.regions.contains_key(&region) {
                    self.open(region, 0);
                }
                reports.extend(self.install(region, last, &file));
            }
        }
    }

    /// Follows a log that now starts after a split, or that has been removed.
    fn follow_log(&mut self, region: RegionId, event: LogEvent) -> Option<AppliedReport> {
        if event == LogEvent::Split {
            self.open(region, SPLIT_START.index);
            return None;
        }

        let held = self.regions.remove(&region).map(|state| state.held).unwrap_or_default();
        for reads in held.into_values().flatten() {
            self.held -= reads.queries.len();
            refuse_all(reads.queries, &Refusal::RegionNotFound(region));
        }
        self.machine.remove(region);
        Some(AppliedReport { is_removed: true, ..AppliedReport::new(region, 0) })
    }

    fn replica_changes(&mut self) -> Vec<ReplicaChange> {
        if M::CAN_SPLIT { self.machine.replica_changes(self.store) } else { Vec::new() }
    }

    fn room_change(&mut self) -> Option<Room> {
        let room = Some(self.machine.room()).filter(|room| *room != self.room)?;
        self.room.clone_from(&room);
        Some(room)
    }

    fn view(&mut self, region: RegionId) -> Option<AppliedReport> {
        let durable = self.regions.get(&region)?.durable;
        let view = if self.is_halted { None } else { self.machine.snapshot(region) };
        Some(AppliedReport { view: Some(view), ..AppliedReport::new(region, durable) })
    }

    fn install(&mut self, region: RegionId, last: LogId, file: &str) -> Option<AppliedReport> {
        let state = self.regions.get_mut(&region).filter(|_| !self.is_halted)?;
        assert!(last.index > state.applied, "a snapshot never undoes applied entries");
        let effects = self.machine.install(region, last, file);
        if effects.halt.is_some() {
            self.is_halted = true;
            return Some(AppliedReport { effects, ..AppliedReport::new(region, state.durable) });
        }
        let durable = self.moved(region, last.index);
        let installed = Some(last);
        let replicas = self.replica_changes();
        Some(AppliedReport { effects, installed, replicas, ..AppliedReport::new(region, durable) })
    }

    /// Runs the reads that were waiting for `applied`, and returns the last entry covered
    /// by a checkpoint.
    fn moved(&mut self, region: RegionId, applied: Index) -> Index {
        let durable = self.machine.durable(region);
        let Some(state) = self.regions.get_mut(&region) else { return durable };
        (state.applied, state.durable) = (applied, durable);
        while let Some(due) = state.held.first_entry().filter(|e| *e.key() <= applied) {
            for reads in due.remove() {
                self.held -= reads.queries.len();
                self.machine.read(region, reads.queries);
            }
        }
        durable
    }

    fn apply(&mut self, region: RegionId, apply: Apply, reports: &mut Vec<AppliedReport>) {
        let Some(state) = self.regions.get(&region).filter(|_| !self.is_halted) else { return };
        let (entries, durable) = (apply.entries(), state.durable);
        if let Some(first) = entries.first() {
            assert_eq!(first, state.applied + 1, "entries are applied in order, each once");
        }
        let applied = entries.last().map_or(state.applied, |last| last.index);
        let mut next = state.applied + 1;

        // A captured state can cost a whole copy, and each check replaces the one before. So only
        // the latest gets one, and none that is merely replayed.
        let steps = entries.iter().filter(|_| M::IS_COMPARABLE);
        let steps: Vec<_> =
            steps.filter_map(|it| Some((it.id, StateCheck::find(&it.entry.data)?))).collect();
        let latest = steps.iter().rfind(|(_, step)| matches!(step, StateCheck::Begin { .. }));
        let latest = latest.map(|(id, _)| *id).filter(|id| id.index > state.replays_to);
        if latest.is_some() {
            let earlier = reports.iter_mut().filter(|report| report.region == region);
            earlier.filter_map(|report| report.check.as_mut()).for_each(|check| check.state = None);
        }

        for (id, step) in steps {
            // The snapshot must contain exactly the state as of this entry, so capture it before
            // applying any more.
            let mut report = self.apply_part(region, &entries.slice(next..id.index + 1), durable);
            if !self.is_halted {
                let state = if latest == Some(id) { self.machine.snapshot(region) } else { None };
                report.check = Some(CheckReport { index: id.index, step, state });
            }
            reports.push(report);
            if self.is_halted {
                return;
            }
            next = id.index + 1;
        }
        let mut report = self.apply_part(region, &entries.slice(next..applied + 1), durable);
        if !self.is_halted {
            report.durable = self.moved(region, applied);
            report.applied = Some(apply.done());
            report.room = self.room_change();
        }
        reports.push(report);
    }

    fn apply_part(&mut self, region: RegionId, part: &Entries, durable: Index) -> AppliedReport {
        let effects = self.machine.apply(region, part);
        self.is_halted = effects.halt.is_some();
        let has_writes = part.iter().any(|it| !is_housekeeping(it.entry));
        let replicas = self.replica_changes();
        let is_given_up = region == RegionId::FIRST
            && effects.region.as_ref().is_some_and(|table| table.has_left(self.store))
            && part.iter().any(|it| is_of_repair(it.entry));
        let report = AppliedReport::new(region, durable);
        AppliedReport { effects, has_writes, replicas, is_given_up, ..report }
    }

    fn read(&mut self, region: RegionId, index: Index, queries: Vec<M::Query>) {
        match self.regions.get_mut(&region) {
            _ if self.is_halted => refuse_all(queries, &Refusal::ShuttingDown),
            Some(state) if index <= state.applied => self.machine.read(region, queries),
            Some(state) => {
                self.held += queries.len();
                self.holding.insert(region);
                let deadline = self.now + self.hold_ticks;
                state.held.entry(index).or_default().push(HeldReads { deadline, queries });
            }
            None => refuse_all(queries, &Refusal::RegionNotFound(region)),
        }
    }

    /// Only advances the clock. The next [`Applier::tick`] refuses the reads that are late.
    pub(crate) fn skip_tick(&mut self) {
        self.now += 1;
    }

    /// Advances the clock by one tick. Reads may time out, and the state machine may use this to
    /// write a checkpoint.
    ///
    /// `log_bytes` is the number of bytes ever written to the log.
    pub fn tick(&mut self, log_bytes: u64, reports: &mut Vec<AppliedReport>) {
        self.now += 1;
        self.holding.retain(|region| {
            let Some(state) = self.regions.get_mut(region) else { return false };
            state.held.retain(|_, held| {
                for late in held.extract_if(.., |reads| reads.deadline <= self.now) {
                    self.held -= late.queries.len();
                    refuse_all(late.queries, &Refusal::Lagging);
                }
                !held.is_empty()
            });
            !state.held.is_empty()
        });
        if self.is_halted {
            return;
        }

        if self.save.take() {
            self.machine.save_soon();
        }
        self.machine.maintain(log_bytes.saturating_sub(self.log_bytes_durable));
        if let Some(halt) = self.machine.failure() {
            self.is_halted = true;
            let mut report = AppliedReport::new(halt.region, 0);
            report.effects.halt = Some(halt);
            return reports.push(report);
        }

        let (replicas, room) = (self.replica_changes(), self.room_change());
        if !replicas.is_empty() || room.is_some() {
            reports.push(AppliedReport {
                replicas,
                room,
                ..AppliedReport::new(RegionId::FIRST, 0)
            });
        }

        let number = self.machine.checkpoint_number();
        let before = std::mem::replace(&mut self.checkpoint_number, number);
        // A new checkpoint counts even if the machine keeps the log that it covers.
        if before.is_some() && before != number {
            self.log_bytes_durable = log_bytes;
        }
        if before != number || number.is_none() {
            self.report_durable(log_bytes, reports);
        }
    }

    /// Reports the regions for which a new checkpoint covers more entries.
    fn report_durable(&mut self, log_bytes: u64, reports: &mut Vec<AppliedReport>) {
        let mut log_bytes_max = None;
        for (&region, state) in &mut self.regions {
            let durable = self.machine.durable(region);
            if durable != state.durable {
                state.durable = durable;
                self.log_bytes_durable = log_bytes;
                log_bytes_max.get_or_insert_with(|| self.machine.log_bytes_max());
                reports
                    .push(AppliedReport { log_bytes_max, ..AppliedReport::new(region, durable) });
            }
        }
    }

    pub(crate) fn durable(&self, region: RegionId) -> Index {
        self.machine.durable(region)
    }

    #[must_use]
    pub fn held(&self) -> usize {
        self.held
    }

    #[must_use]
    pub fn applied(&self, region: RegionId) -> Option<Index> {
        self.regions.get(&region).map(|state| state.applied)
    }

    /// Saves the state, unless the machine has halted and may have applied half of an entry.
    pub(crate) fn save_now(&mut self) {
        if !self.is_halted {
            self.machine.save_now();
        }
    }

    /// Fails all pending reads and commands on shutdown.
    pub fn shut_down(&mut self) {
        self.held = 0;
        for state in self.regions.values_mut() {
            for reads in std::mem::take(&mut state.held).into_values().flatten() {
                refuse_all(reads.queries, &Refusal::ShuttingDown);
            }
        }
        self.machine.shut_down();
    }
}

pub(crate) fn refuse_all<C: Callback>(callbacks: Vec<C>, why: &Refusal) {
    for callback in callbacks {
        callback.refuse(why.clone());
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use bytes::Bytes;

    use super::*;
    use crate::disk::SimDisk;
    use crate::region::StoreId;
    use crate::state::{State, StateMachine};
    use crate::testing::{Answers, Outcome, Toy, ToyCheckpoint};

    const R1: RegionId = RegionId::FIRST;

    fn applier() -> (Applier<Toy>, Answers) {
        let mut applier = Applier::new(Toy::open(&ToyCheckpoint::default(), 100), StoreId(1), 3);
        applier.create(Region::first(&[StoreId(1)]));
        (applier, Answers::default())
    }

    fn read(
        applier: &mut Applier<Toy>,
        answers: &Answers,
        id: u64,
        region: RegionId,
        index: Index,
    ) {
        let queries = vec![answers.asker(id)];
        applier.run(Task::Read { region, index, queries }, &mut Vec::new());
    }

    /// Commits `count` entries in a group of one.
    fn applies(count: usize) -> Vec<Apply> {
        applies_of(count, &Bytes::new())
    }

    /// The same, where all entries but the first have this data.
    fn applies_of(count: usize, data: &Bytes) -> Vec<Apply> {
        let id = raft::NodeId::new(1).expect("not zero");
        let storage = raft::MemStorage::with_conf_state(raft::ConfState::of_voters([id]));
        let mut raw = raft::RawNode::new(raft::Config::new(id), Box::new(storage.clone()))
            .expect("a new group");
        raw.campaign();
        let mut applies = Vec::new();
        while applies.len() < count {
            let ready = raw.ready();
            if let Some(write) = ready.write {
                storage.append(write.entries());
                assert!(raw.persisted(write.synced()).is_empty(), "it is alone");
            }
            if let Some(apply) = ready.apply {
                applies.push(apply);
                raw.propose(data.clone()).expect("it leads");
            }
        }
        applies
    }

    #[test]
    fn a_read_waits_for_its_index_or_its_deadline() {
        let (mut applier, answers) = applier();
        let mut reports = Vec::new();
        read(&mut applier, &answers, 0, R1, 0);
        assert_eq!(answers.of(0), Some(Outcome::Read(0)), "nothing to wait for");
        for (id, index) in [(1, 1), (2, 2), (3, 9)] {
            read(&mut applier, &answers, id, R1, index);
        }
        assert_eq!((applier.held(), answers.len()), (3, 1));
        for (apply, answered) in applies(2).into_iter().zip([2, 3]) {
            applier.run(Task::Apply { region: R1, apply }, &mut reports);
            assert_eq!(answers.len(), answered);
        }
        assert_eq!(answers.of(2), Some(Outcome::Read(0)));
        applier.tick(0, &mut reports);
        applier.skip_tick();
        assert_eq!(answers.of(3), None);
        applier.tick(0, &mut reports);
        assert_eq!(answers.of(3), Some(Outcome::Refused(Refusal::Lagging)));
        assert_eq!((applier.held(), applier.applied(R1)), (0, Some(2)));
        read(&mut applier, &answers, 4, RegionId(9), 1);
        let unknown = Refusal::RegionNotFound(RegionId(9));
        assert_eq!(answers.of(4), Some(Outcome::Refused(unknown)));
        read(&mut applier, &answers, 5, R1, 3);
        applier.shut_down();
        assert_eq!(answers.of(5), Some(Outcome::Refused(Refusal::ShuttingDown)));
    }

    #[test]
    fn waiting_entries_are_joined_across_reads_but_not_across_snapshots() {
        let tasks = applies(5).into_iter().map(|apply| Task::Apply { region: R1, apply });
        let mut tasks: Vec<Task<Toy>> = tasks.collect();
        let (mut applier, answers) = applier();
        tasks.insert(3, Task::Snapshot { region: R1 });
        tasks.insert(1, Task::Read { region: R1, index: 1, queries: vec![answers.asker(0)] });

        let mut reports = Vec::new();
        for task in join_batches(tasks) {
            applier.run(task, &mut reports);
        }
        let ends = reports.iter().map(|it| Some(it.applied.as_ref()?.last()?.index));
        assert_eq!(Vec::from_iter(ends), [Some(3), None, Some(5)]);
        assert_eq!(answers.of(0), Some(Outcome::Read(0)));
    }

    #[derive(Clone, Default)]
    struct Compared;

    impl State for Compared {
        const IS_COMPARABLE: bool = true;
        type Answer = ();

        fn apply(&mut self, _: &[u8]) {}

        fn save(&self, _: &mut dyn io::Write) -> io::Result<()> {
            Ok(())
        }

        fn load(_: &mut dyn io::Read) -> io::Result<Compared> {
            Ok(Compared)
        }
    }

    #[test]
    fn only_the_latest_check_captures_the_state_and_none_from_before_a_restart() {
        let check = StateCheck::Begin { version: 1 }.encode(R1, <_>::default());
        for (commit, is_joined, captured) in
            [(0, true, &[5][..]), (4, false, &[5]), (0, false, &[5]), (5, false, &[])]
        {
            let machine =
                StateMachine::<Compared>::open(SimDisk::new(1).mount(), None, <_>::default());
            let mut applier = Applier::new(machine.expect("it is empty"), StoreId(1), 3);
            applier.reopen(R1, 0, commit);

            let tasks =
                applies_of(5, &check).into_iter().map(|apply| Task::Apply { region: R1, apply });
            let tasks = if is_joined { join_batches(tasks.collect()) } else { tasks.collect() };
            let mut reports = Vec::new();
            tasks.into_iter().for_each(|task| applier.run(task, &mut reports));

            let checks = reports.into_iter().filter_map(|report| report.check);
            assert_eq!(
                Vec::from_iter(checks.filter_map(|it| it.state.map(|_| it.index))),
                captured
            );
        }
    }

    #[test]
    fn a_checkpoint_is_reported_once() {
        let (mut applier, _) = applier();
        let mut reports = Vec::new();
        for apply in applies(1) {
            applier.run(Task::Apply { region: R1, apply }, &mut reports);
        }
        assert_eq!(reports.pop().expect("applied").durable, 0);
        applier.tick(99, &mut reports);
        assert!(reports.is_empty(), "the log has not grown enough for another one");
        applier.tick(100, &mut reports);
        assert_eq!(reports.pop().expect("durable").durable, 1);
        applier.tick(199, &mut reports);
        assert!(reports.is_empty(), "counted from the last checkpoint on");
    }

    #[test]
    fn a_machine_that_has_failed_halts_at_the_next_tick() {
        let (mut applier, _) = applier();
        let halt = crate::machine::Halt { region: R1, at: LogId::ZERO, why: "no sync".to_owned() };
        applier.machine_mut().failure = Some(halt.clone());

        let mut reports = Vec::new();
        (0..2).for_each(|_| applier.tick(0, &mut reports));
        let halts: Vec<_> = reports.into_iter().map(|it| it.effects.halt).collect();
        assert_eq!(halts, [Some(halt)]);
    }

    #[test]
    #[should_panic(expected = "entries are applied in order, each once")]
    fn entries_are_applied_in_order() {
        let (mut applier, _) = applier();
        let last = applies(2).pop().expect("two");
        applier.run(Task::Apply { region: R1, apply: last }, &mut Vec::new());
    }
}
