//! Tests a [`State`] in the simulator: [`trial`] checks that it stays the same on all stores
//! despite all kinds of failures. See [`crate::readme`] for an example.

mod ordered;

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt::{self, Debug, Display, Write as _};
use std::hash::{Hash, Hasher};
use std::marker::PhantomData;
use std::ops::{Deref, Range};
use std::sync::{Arc, Weak};
use std::time::Duration;

pub use fastrand::Rng;
use parking_lot::Mutex;
use raft::Index;
use raftstore::disk::Disk;
use raftstore::disk::sim::{Crash, Fault};
use raftstore::state::{Given, Proposer, StateMachine, StateOptions, StateService, StateView};
use raftstore::wal::GroupLog;
use raftstore::{RegionId, ReplicaError, State, StoreId};

use self::ordered::{Ordered, is_valid_order, numbered};
use crate::linearizability::{History, Judgement, Model, check};
use crate::sim::{SimFailure, SimOptions, SimWorld, StartFailure, Subject, ms};

/// How long a store retries a command. This allows for a few elections.
const TIMEOUT: Duration = Duration::from_millis(500);

/// For the linearizability checker.
const STEPS_MAX: u64 = 200_000;

/// Why the states probably differ.
const HINT: &str = "`apply` may depend on the order of a hash map, a clock or a random number";

/// Events in a report.
const EVENTS: usize = 15;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TrialReport {
    pub seeds: u64,
    pub answers: u64,
    pub faults: u64,
    /// Restarts of stores.
    pub starts: u64,
    /// Snapshots received by stores.
    pub snapshots: u64,
}

/// The state of all stores after each entry.
struct KnownStates<S> {
    states: BTreeMap<Index, Arc<S>>,
    difference: Option<String>,
}

/// Creates the state machines of a run, and compares their states.
struct Tried<S>(Arc<Mutex<KnownStates<S>>>);

impl<S: State + PartialEq + Debug> Tried<S> {
    /// Compares a state with those of other stores after the same entry.
    fn compare(&self, view: &StateView<S>, at: &str, cause: &str) -> Result<(), String> {
        let (mut known, index) = (self.0.lock(), view.last.index);
        let other = known.states.entry(index).or_insert_with(|| Arc::clone(&view.state));
        if *other == view.state {
            return Ok(());
        }
        let why = format!(
            "after entry {index} the state was {other:?}.\n{at} it is {:?}: {cause}",
            view.state
        );
        known.difference = Some(why.clone());
        Err(why)
    }
}

impl<S: State + PartialEq + Debug> Subject for Tried<S> {
    type Machine = StateMachine<S>;

    fn open(
        &mut self,
        store: StoreId,
        disk: Arc<dyn Disk>,
        log: &BTreeMap<RegionId, GroupLog>,
    ) -> Result<StateMachine<S>, StartFailure> {
        let options = StateOptions { save_bytes: 500, in_background: false };
        let machine = StateMachine::open(disk, log.get(&RegionId::FIRST), options)
            .map_err(|error| StartFailure::Disk(error.to_string()))?;
        if machine.view().last.index > 0 {
            let loaded = format!("Store {store} has saved and loaded it, and now");
            self.compare(machine.view(), &loaded, "`save` or `load` has lost something")
                .map_err(StartFailure::Violated)?;
        }
        Ok(machine)
    }

    fn state_hash(&self, machine: &StateMachine<S>, _: RegionId) -> Option<u64> {
        let cause = format!("{HINT}, or `save` or `load` has lost something");
        Some(u64::from(self.compare(machine.view(), "On another store", &cause).is_err()))
    }
}

/// A command or a fault.
#[derive(Clone, PartialEq, Eq)]
enum TrialEvent {
    Command(Vec<u8>),
    Fault(String),
}

impl Debug for TrialEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TrialEvent::Command(command) => match std::str::from_utf8(command) {
                Ok(text) => f.write_str(text),
                Err(_) => write!(f, "{}", command.escape_ascii()),
            },
            TrialEvent::Fault(what) => write!(f, "--- {what} ---"),
        }
    }
}

/// For a state that doesn't implement `Hash`, e.g. because it contains a `HashMap`.
#[derive(Clone, PartialEq)]
struct Unhashed<S>(S);

/// This is fine for floating-point numbers as well: a `NaN` just makes the checker
/// repeat some work.
impl<S: PartialEq> Eq for Unhashed<S> {}

impl<S> Hash for Unhashed<S> {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

impl<S: Debug> Debug for Unhashed<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A single copy of the state, for checking the answers.
struct Single<S>(PhantomData<S>);

impl<S: State + PartialEq + Debug> Model for Single<S>
where
    S::Answer: Clone + PartialEq + Debug,
{
    type Op = TrialEvent;
    type Answer = Option<S::Answer>;
    type State = Unhashed<S>;

    fn begin(&self) -> Unhashed<S> {
        Unhashed(S::default())
    }

    fn apply(&self, state: &mut Unhashed<S>, event: &TrialEvent) -> Option<S::Answer> {
        match event {
            TrialEvent::Command(command) => Some(state.0.apply(command)),
            TrialEvent::Fault(_) => None,
        }
    }

    fn is_read(&self, event: &TrialEvent, _: &Option<S::Answer>) -> bool {
        matches!(event, TrialEvent::Fault(_))
    }
}

type TrialHistory<S> = Arc<Mutex<History<TrialEvent, Option<<S as State>::Answer>>>>;

/// Why a trial has failed. This can have several lines, which `unwrap` prints as they are.
#[derive(Clone, PartialEq, Eq)]
pub struct TrialFailure(String);

impl Deref for TrialFailure {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl Display for TrialFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Debug for TrialFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Error for TrialFailure {}

/// Tests a state with a cluster of three stores, once per seed. Clients propose the commands
/// returned by `draw` on any store, which forwards them as a `Replica` does. Meanwhile, stores are killed or lose power, disks fail or hang, and
/// connections are cut. We also keep the log very short, so that there are snapshots.
///
/// If a seed results in diverging states or an impossible response, this returns the first such
/// error, along with the latest events. A seed only passes if its answers are proven linearizable.
pub fn trial<S>(
    seeds: Range<u64>,
    draw: impl Fn(&mut Rng) -> Vec<u8>,
) -> Result<TrialReport, TrialFailure>
where
    S: State + PartialEq + Debug,
    S::Answer: Clone + PartialEq + Debug,
{
    if seeds.is_empty() {
        return Err(TrialFailure(format!("there is no seed in {seeds:?}, so nothing was checked")));
    }

    let mut report = TrialReport::default();
    for seed in seeds {
        let known = Arc::new(Mutex::new(KnownStates { states: BTreeMap::new(), difference: None }));
        let options = SimOptions {
            state_every: 1,
            compact_entries: 10,
            log_gc_count_limit: 10,
            ..SimOptions::new(3, seed)
        };
        let world = SimWorld::new(options, Tried::<Ordered<S>>(Arc::clone(&known)));
        let world = world.map_err(|why| TrialFailure(format!("seed {seed}: {why}")))?;
        let mut run = TrialRun::<S>::new(world, seed);
        let outcome = run.run(&draw, &mut report);
        let history = run.told.lock();
        if let Err(why) = outcome {
            let what = known.lock().difference.take().unwrap_or_else(|| why.to_string());
            let last = last(&history);
            return Err(TrialFailure(format!("seed {seed}: {what}\nWhat happened last:\n{last}")));
        }

        let latest = known.lock().states.pop_last().unwrap_or_default().1;
        judge::<S>(&history, &latest.order, STEPS_MAX)
            .map_err(|why| TrialFailure(format!("seed {seed}: {why}")))?;

        report.seeds += 1;
        report.answers += history.tally().answered;
        report.snapshots += run.world.installed();
    }
    // The history also contains the faults.
    report.answers -= report.faults;
    Ok(report)
}

/// Checks the answers against the order of the log, and searches for another if that doesn't fit.
fn judge<S>(
    history: &History<TrialEvent, Option<S::Answer>>,
    order: &[usize],
    steps_max: u64,
) -> Result<(), String>
where
    S: State + PartialEq + Debug,
    S::Answer: Clone + PartialEq + Debug,
{
    if is_valid_order::<S>(history, order) {
        return Ok(());
    }
    match check(&Single::<S>(PhantomData), history, steps_max) {
        Judgement::Violation(why) => Err(format!("an answer cannot be true; {HINT}: {why}")),
        other => other
            .into_result()
            .map_err(|why| format!("replaying the log gives other answers, and {why}; {HINT}")),
    }
}

/// One event per line, up to the latest.
fn last<A: Clone + PartialEq + Debug>(history: &History<TrialEvent, Option<A>>) -> String {
    use crate::linearizability::CallOutcome;
    let calls = history.calls();
    let mut text = String::new();
    for call in &calls[calls.len().saturating_sub(EVENTS)..] {
        // Writing to a string always works.
        let _ = match (&call.op, &call.outcome) {
            (TrialEvent::Fault(_), _) => writeln!(text, "  {:?}", call.op),
            (op, CallOutcome::Answered { answer: Some(answer), .. }) => {
                writeln!(text, "  {op:?} = {answer:?}")
            }
            (op, CallOutcome::Refused) => writeln!(text, "  {op:?}: never applied"),
            (op, _) => writeln!(text, "  {op:?}: no answer; it may have been applied"),
        };
    }
    text
}

type Services<S> = Arc<Mutex<BTreeMap<StoreId, Weak<StateService<S>>>>>;

struct TrialRun<S: State + PartialEq + Debug> {
    world: SimWorld<Tried<Ordered<S>>>,
    services: Services<Ordered<S>>,
    told: TrialHistory<S>,
    rng: Rng,
}

impl<S: State + PartialEq + Debug> TrialRun<S>
where
    S::Answer: Clone + PartialEq + Debug,
{
    fn new(mut world: SimWorld<Tried<Ordered<S>>>, seed: u64) -> TrialRun<S> {
        let services = Services::default();
        let running = Arc::clone(&services);
        world.serve_with(move |host, machine, _| {
            let store = host.store();
            let service = StateService::new(host, &machine.origin(), TIMEOUT);
            running.lock().insert(store, Arc::downgrade(&service));
            service
        });
        TrialRun { world, services, told: TrialHistory::<S>::default(), rng: Rng::with_seed(seed) }
    }

    fn run(
        &mut self,
        draw: impl Fn(&mut Rng) -> Vec<u8>,
        report: &mut TrialReport,
    ) -> Result<(), SimFailure> {
        for _ in 0..400 {
            let now = self.world.now();
            self.world.run_until(now + self.rng.u64(ms(1)..ms(20)))?;
            let store = StoreId(self.rng.u64(1..=3));
            if self.rng.u8(..8) > 0 {
                let command = draw(&mut self.rng);
                self.propose(store, command)?;
            } else if self.world.is_running(store) {
                let what = self.disturb(store);
                report.faults += 1;
                self.note(what);
            } else {
                self.world.heal_disk(store);
                if self.world.start(store)? {
                    report.starts += 1;
                    report.faults += 1;
                    let last =
                        self.world.machine(store).map_or(0, |machine| machine.view().last.index);
                    self.note(format!(
                        "store {store} starts again, with the state after entry {last}"
                    ));
                }
            }
        }
        Ok(())
    }

    fn propose(&mut self, store: StoreId, command: Vec<u8>) -> Result<(), SimFailure> {
        // The client turns to the next store that is running.
        let stores = (0..3).map(|skipped| StoreId((store.0 - 1 + skipped) % 3 + 1));
        let service = |to| Some((to, self.services.lock().get(&to)?.upgrade()?));
        let Some((to, service)) = stores.into_iter().find_map(service) else { return Ok(()) };

        let body = numbered(self.told.lock().calls().len(), &command);
        let call = self.told.lock().invoke(to.0 as usize, TrialEvent::Command(command));
        let told = Arc::clone(&self.told);
        let waiter = Proposer::new(move |outcome| match outcome {
            Ok(Given::Answer(answer)) => told.lock().answer(call, Some(answer)),
            Err(ReplicaError::Refused(_) | ReplicaError::Lost) => told.lock().refuse(call),
            _ => {}
        });
        self.world.call(to, || service.propose(&body, waiter))
    }

    /// Injects a fault into a running store, and describes it.
    fn disturb(&mut self, store: StoreId) -> String {
        let (now, other) = (self.world.now(), StoreId(store.0 % 3 + 1));
        let time = self.rng.u64(ms(10)..ms(500));
        match self.rng.u8(..10) {
            0 | 1 => {
                self.world.crash(store, Crash::Power);
                format!("store {store} loses its power")
            }
            2 => {
                self.world.crash(store, Crash::Process);
                format!("store {store} is killed")
            }
            3 => {
                self.world.cut(store, other);
                format!("nothing reaches store {other} from store {store}")
            }
            4 => {
                self.world.cut(store, other);
                self.world.cut(other, store);
                format!("stores {store} and {other} are cut off from each other")
            }
            5 => {
                self.world.pause(store, now + time);
                format!("store {store} stands still for {} ms", time / 1000)
            }
            6 => {
                self.world.hang_disk(store, now + time);
                format!("the disk of store {store} hangs for {} ms", time / 1000)
            }
            7 => {
                self.world.fail_disk(store, self.rng.u64(..20), Fault::Error);
                format!("the disk of store {store} fails")
            }
            _ => {
                self.world.heal();
                "the network works again".to_owned()
            }
        }
    }

    fn note(&mut self, what: String) {
        let mut told = self.told.lock();
        let call = told.invoke(0, TrialEvent::Fault(what));
        told.answer(call, None);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;
    use std::io::{self, Read, Write};

    use super::*;

    /// Adds numbers up.
    #[derive(Clone, Debug, Default, PartialEq)]
    struct Sum(f64);

    impl State for Sum {
        type Answer = f64;

        fn apply(&mut self, command: &[u8]) -> f64 {
            self.0 += command.len() as f64;
            self.0
        }

        fn save(&self, out: &mut dyn Write) -> io::Result<()> {
            out.write_all(&self.0.to_le_bytes())
        }

        fn load(saved: &mut dyn Read) -> io::Result<Sum> {
            let mut sum = [0; 8];
            saved.read_exact(&mut sum)?;
            Ok(Sum(f64::from_le_bytes(sum)))
        }
    }

    #[test]
    fn a_correct_state_survives_everything() {
        let report = trial::<Sum>(0..60, |rng| vec![b'x'; rng.usize(1..5)]);
        let report = report.unwrap_or_else(|why| panic!("{why}"));
        assert!(report.answers > 1000 && report.starts > 50 && report.snapshots > 10, "{report:?}");
    }
    /// Removes any key once there are ten.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    struct Cache(HashMap<Vec<u8>, ()>);

    impl State for Cache {
        type Answer = ();

        fn apply(&mut self, command: &[u8]) {
            self.0.insert(command.to_vec(), ());
            if self.0.len() == 10 {
                let any = self.0.keys().next().cloned();
                any.map(|key| self.0.remove(&key));
            }
        }

        fn save(&self, out: &mut dyn Write) -> io::Result<()> {
            self.0.keys().try_for_each(|key| out.write_all(key))
        }

        fn load(saved: &mut dyn Read) -> io::Result<Cache> {
            let mut keys = Vec::new();
            saved.read_to_end(&mut keys)?;
            Ok(Cache(keys.into_iter().map(|key| (vec![key], ())).collect()))
        }
    }

    #[test]
    fn a_state_that_depends_on_the_order_of_a_hash_map_is_found() {
        let why = trial::<Cache>(0..10, |rng| vec![rng.u8(..)]).expect_err("stores differ");
        let hint =
            "`apply` may depend on the order of a hash map, a clock or a random number, or `save`";
        assert!(why.contains("On another store it is") && why.contains(hint), "{why}");
        assert_eq!(format!("{why:?}"), why.to_string(), "`unwrap` prints lines");
    }

    /// Answers with a random number.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    struct Dice;

    impl State for Dice {
        type Answer = u64;

        fn apply(&mut self, _: &[u8]) -> u64 {
            fastrand::u64(..)
        }

        fn save(&self, _: &mut dyn Write) -> io::Result<()> {
            Ok(())
        }

        fn load(_: &mut dyn Read) -> io::Result<Dice> {
            Ok(Dice)
        }
    }

    #[test]
    fn a_random_answer_is_found() {
        let why = trial::<Dice>(0..10, |_| "roll".into()).expect_err("no order gives its answers");
        let hint = "an answer cannot be true; `apply` may depend on the order of a hash map, a clock or a random number";
        assert!(why.contains(hint), "{why}");
    }

    #[test]
    fn a_report_says_what_was_applied() {
        let mut history = History::<_, Option<u8>>::new();
        let [answered, refused, _] = [&b"a"[..], b"b", b"\xff"]
            .map(|command| history.invoke(1, TrialEvent::Command(command.to_vec())));
        history.answer(answered, Some(7));
        history.refuse(refused);
        let fault = history.invoke(0, TrialEvent::Fault("store 1 is killed".to_owned()));
        history.answer(fault, None);
        let report = "  a = 7\n  b: never applied\n  \\xff: no answer; it may have been applied\n  \
                      --- store 1 is killed ---\n";
        assert_eq!(last(&history), report);
    }

    /// The search alone would have to try the subsets of the unanswered commands.
    #[test]
    fn a_correct_state_with_distinct_commands_is_decided() {
        trial::<Sum>(0..60, |rng| vec![b'x'; rng.usize(1..2000)]).unwrap();
    }

    #[test]
    fn an_undecided_history_only_passes_with_a_valid_order() {
        let mut history = History::new();
        let command = |len| TrialEvent::Command(vec![b'x'; len]);
        let [_, _, refused, answered] = [2, 1, 2, 4].map(|len| history.invoke(1, command(len)));
        history.refuse(refused);
        history.answer(answered, Some(6.0));
        history.invoke(1, command(2));
        assert_eq!(judge::<Sum>(&history, &[0, 3], 0), Ok(()));

        // A wrong answer, then a command that is lost, repeated, refused, or from the future.
        for order in [&[3][..], &[0], &[1, 1, 3], &[2, 3], &[4, 3]] {
            assert!(judge::<Sum>(&history, order, 0).unwrap_err().contains("undecided"));
        }
    }
}
