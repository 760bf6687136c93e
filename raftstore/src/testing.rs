//! A toy state machine and a toy task for tests, and their notice of a skipped check.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::io::{self, Write as _};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use raft::{ConfChange, Entries, EntryKind, Index, LogId};

use crate::command::{Command, CommandKind};
use crate::disk::sim::{Fate, Operation, SimDisk, Unsynced};
use crate::machine::{
    Callback, Effects, Halt, LocalRead, Machine, RecoveredRegion, Refusal, Unknown,
};
use crate::region::{Region, RegionId};
use crate::snapshot::SnapshotSource;

/// Returns `is_there`. If it is false, reports that a check is skipped for lack of `what`.
/// `.ci/run` lists these notices.
pub(crate) fn require(is_there: bool, what: &str) -> bool {
    if !is_there {
        let test = std::thread::current().name().unwrap_or("a test").to_owned();
        // Unlike `eprintln`, this is visible even if the test passes.
        let _ = io::stderr().write_all(format!("NOT INSTALLED: {what}, for {test}\n").as_bytes());
    }
    is_there
}

/// Runs `step`, and checks that it syncs all data before it renames or deletes a file, and that a
/// power failure after it would lose nothing.
#[track_caller]
pub(crate) fn durably<T>(drive: &SimDisk, step: impl FnOnce() -> T) -> T {
    drive.record();
    let result = step();

    let mut lost = Vec::new();
    for moment in drive.recorded() {
        if matches!(moment.operation, Operation::Rename | Operation::Remove) {
            moment.disk.lose_power(&mut |change| {
                if !matches!(change, Unsynced::Name { .. }) {
                    lost.push(format!("{change:?} at {:?} {}", moment.operation, moment.file));
                }
                Fate::Lost
            });
        }
    }
    drive.fork().lose_power(&mut |change| {
        lost.push(format!("{change:?} at the end"));
        Fate::Lost
    });

    assert_eq!(lost.first(), None, "a sync is missing");
    result
}

/// The outcome of a command or read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// Executed at this position.
    Applied(LogId),
    /// Another command was executed instead.
    Stale,
    /// The read has observed this many commands.
    Read(usize),
    Refused(Refusal),
    Unknown(Unknown),
}

#[derive(Clone, Default)]
pub(crate) struct Answers(Arc<AnswerTable>);

#[derive(Default)]
struct AnswerTable {
    answers: Mutex<HashMap<u64, Outcome>>,
    news: Condvar,
}

/// If something takes this long, assume that it's stuck.
const LONG: Duration = Duration::from_secs(60);

impl Answers {
    pub(crate) fn asker(&self, id: u64) -> Asker {
        Asker { id, answers: self.clone(), answered: false }
    }

    pub(crate) fn of(&self, id: u64) -> Option<Outcome> {
        self.0.answers.lock().get(&id).cloned()
    }

    pub(crate) fn wait(&self, id: u64) -> Outcome {
        let deadline = Instant::now() + LONG;
        let mut answers = self.0.answers.lock();
        loop {
            if let Some(outcome) = answers.get(&id) {
                return outcome.clone();
            }
            let late = self.0.news.wait_until(&mut answers, deadline).timed_out();
            assert!(!late, "asker {id} got no answer in time");
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.0.answers.lock().len()
    }
}

/// Waits for a result, and fails the test if there is none (K3).
pub(crate) struct Asker {
    id: u64,
    answers: Answers,
    answered: bool,
}

impl Asker {
    pub(crate) fn answer(mut self, outcome: Outcome) {
        self.answered = true;
        let before = self.answers.0.answers.lock().insert(self.id, outcome);
        assert_eq!(before, None, "asker {} is answered once", self.id);
        self.answers.0.news.notify_all();
    }
}

impl Callback for Asker {
    fn refuse(self, why: Refusal) {
        self.answer(Outcome::Refused(why));
    }

    fn unknown(self, why: Unknown) {
        self.answer(Outcome::Unknown(why));
    }
}

impl LocalRead for Asker {}

impl Drop for Asker {
    fn drop(&mut self) {
        assert!(self.answered || std::thread::panicking(), "asker {} was never answered", self.id);
    }
}

/// All commands, in order of execution.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ToyRegion {
    pub(crate) region: Region,
    pub(crate) applied: LogId,
    pub(crate) commands: Vec<Bytes>,
}

impl SnapshotSource for ToyRegion {
    fn last(&self) -> LogId {
        self.applied
    }

    fn region(&self) -> &Region {
        &self.region
    }

    fn write(&self, out: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        self.commands.iter().try_for_each(|command| out(command))
    }

    fn hash(&self, _: &mut dyn FnMut(u64)) -> Option<u64> {
        Some(self.commands.len() as u64)
    }
}

/// The only thing left after a restart.
pub(crate) type ToyCheckpoint = Arc<Mutex<BTreeMap<RegionId, ToyRegion>>>;

/// Remembers all commands, and does nothing else.
pub(crate) struct Toy {
    pub(crate) regions: BTreeMap<RegionId, ToyRegion>,
    waiting: VecDeque<(RegionId, LogId, Asker)>,
    checkpoint: ToyCheckpoint,
    /// The amount of log written between checkpoints.
    pub(crate) checkpoint_bytes: u64,
    pub(crate) failure: Option<Halt>,
    pub(crate) spare_log_bytes: Arc<AtomicU64>,
}

impl Toy {
    pub(crate) fn open(checkpoint: &ToyCheckpoint, checkpoint_bytes: u64) -> Toy {
        let regions = checkpoint.lock().clone();
        let (checkpoint, waiting, spare_log_bytes) =
            (checkpoint.clone(), VecDeque::new(), Arc::default());
        Toy { regions, waiting, checkpoint, checkpoint_bytes, failure: None, spare_log_bytes }
    }

    pub(crate) fn commands(&self, region: RegionId) -> &[Bytes] {
        self.regions.get(&region).map_or(&[], |r| &r.commands)
    }

    /// Decides all proposals up to `at`.
    fn answer(&mut self, region: RegionId, at: LogId) {
        while let Some((_, proposed, _)) =
            self.waiting.front().filter(|(r, proposed, _)| *r == region && *proposed <= at)
        {
            let outcome = if *proposed == at { Outcome::Applied(at) } else { Outcome::Stale };
            let (_, _, asker) = self.waiting.pop_front().expect("there is a front");
            asker.answer(outcome);
        }
    }
}

impl Machine for Toy {
    const IS_COMPARABLE: bool = true;

    type Callback = Asker;
    type Query = Asker;

    fn recovered(&self) -> Vec<RecoveredRegion> {
        let recovered =
            |r: &ToyRegion| RecoveredRegion { region: r.region.clone(), applied: r.applied };
        self.regions.values().map(recovered).collect()
    }

    fn create(&mut self, region: Region) {
        let id = region.id;
        let new = ToyRegion { region, applied: LogId::ZERO, commands: Vec::new() };
        assert!(self.regions.insert(id, new).is_none(), "a region is created once");
    }

    fn proposed(&mut self, region: RegionId, at: LogId, callback: Asker) {
        self.waiting.push_back((region, at, callback));
    }

    fn apply(&mut self, region: RegionId, entries: &Entries) -> Effects {
        let mut effects = Effects::default();
        for entry in entries.iter() {
            let state = self.regions.get_mut(&region).expect("only known regions apply");
            assert_eq!(
                entry.id.index,
                state.applied.index + 1,
                "every entry is applied once and in order"
            );
            if entry.entry.kind == EntryKind::Normal && !entry.entry.data.is_empty() {
                let command = Command::decode(&entry.entry.data).expect("what was proposed");
                if command.region != region {
                    let why = "of another region".to_owned();
                    effects.halt = Some(Halt { region, at: entry.id, why });
                    return effects;
                }
                match command.kind {
                    CommandKind::Application if command.body == b"panic" => panic!("as asked"),
                    CommandKind::Application if command.body == b"slow" => {
                        std::thread::sleep(std::time::Duration::from_millis(5));
                    }
                    CommandKind::Application => {
                        state.commands.push(entry.entry.data.slice_ref(command.body));
                    }
                    CommandKind::CompactLog => {
                        effects.compact = Some(command.compact_index().expect("an index"));
                    }
                    CommandKind::CheckState => {}
                }
            }
            if entry.entry.kind != EntryKind::Normal
                && let Ok(change) = ConfChange::decode(&entry.entry.data)
                && state.region.change_members(&change).is_ok()
            {
                effects.region = Some(state.region.clone());
            }
            state.applied = entry.id;
            self.answer(region, entry.id);
        }
        effects
    }

    fn read(&mut self, region: RegionId, queries: Vec<Asker>) {
        let count = self.commands(region).len();
        queries.into_iter().for_each(|q| q.answer(Outcome::Read(count)));
    }

    fn snapshot(&mut self, region: RegionId) -> Option<Arc<dyn SnapshotSource>> {
        Some(Arc::new(self.regions.get(&region)?.clone()))
    }

    fn maintain(&mut self, log_bytes: u64) {
        if self.commands(RegionId::FIRST).first().is_some_and(|it| it == "slow upkeep") {
            std::thread::sleep(Duration::from_millis(40));
        }
        if log_bytes >= self.checkpoint_bytes {
            *self.checkpoint.lock() = self.regions.clone();
        }
    }

    fn failure(&mut self) -> Option<Halt> {
        self.failure.clone()
    }

    fn spare_log_bytes(&self) -> u64 {
        self.spare_log_bytes.load(Ordering::Relaxed)
    }

    fn durable(&self, region: RegionId) -> Index {
        self.checkpoint.lock().get(&region).map_or(0, |r| r.applied.index)
    }

    fn shut_down(&mut self) {
        for (_, _, asker) in self.waiting.drain(..) {
            asker.unknown(Unknown::ShuttingDown);
        }
    }
}

/// A task that counts how often it is woken.
pub(crate) struct CountedTask(AtomicUsize);

impl CountedTask {
    pub(crate) fn new() -> Arc<CountedTask> {
        Arc::new(CountedTask(AtomicUsize::new(0)))
    }

    pub(crate) fn poll<F: Future>(self: &Arc<Self>, future: Pin<&mut F>) -> Poll<F::Output> {
        future.poll(&mut Context::from_waker(&Waker::from(Arc::clone(self))))
    }

    pub(crate) fn wakes(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    /// Returns whether any of its wakers still exists.
    pub(crate) fn is_held(self: &Arc<Self>) -> bool {
        Arc::strong_count(self) > 1
    }
}

impl Wake for CountedTask {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}
