//! Tests a [`State`] in the simulator: [`trial`] checks that it stays the same on all stores
//! despite all kinds of failures. See the [manual](crate#random-trials) for an example.

use std::error::Error;
use std::fmt::{self, Debug, Display};
use std::ops::{Deref, Range};
use std::time::{Duration, Instant};

pub use fastrand::Rng;
use raftstore::disk::sim::Fault;
use raftstore::{RegionId, State, StoreId};

use crate::cluster::report::Failure;
use crate::cluster::scenario::{StateRequest, StateStores, StateWorld};
use crate::cluster::{Scenario, StopMode, TestedState};
use crate::sim::{Time, ms};

/// How long a store retries a command. This allows for a few elections.
const TIMEOUT: Duration = Duration::from_millis(500);

/// A future resolves within this time: the timeout, the longest pause of its store, and some ticks.
const RESOLVED_WITHIN: Time = ms(1500);

/// After this much real time, even a clock that counts whole seconds has moved on.
const CLOCK_STEP: Duration = Duration::from_secs(1);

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

/// Tests a state with a cluster of three stores, once per seed. Clients read, and propose the
/// commands returned by `draw`, on any store and through the futures of a `Replica`. Meanwhile,
/// stores are killed or lose power, disks fail or hang, and connections are cut. We also keep the
/// log very short, so that there are snapshots.
///
/// A seed passes if the states never diverge, each save loads as the same state, no read is stale,
/// every future resolves, and the answers are proven linearizable. Otherwise, this returns a
/// [report](crate#when-a-test-fails) on the first seed that fails.
///
/// To find a state that reads the clock, the first seed's commands are applied again after a real
/// second. A trial thus takes at least that long.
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
    let mut first = None;
    for seed in seeds {
        let stores = StateStores::<S>::new(Scenario::<S>::options(3, seed), TIMEOUT);
        let stores = stores.map_err(|why| TrialFailure(format!("seed {seed}: {why}")))?;
        let mut run = TrialRun { stores, rng: Rng::with_seed(seed) };
        run.stores.loads_saves = true;

        let answers = match run.run(&draw, &mut report) {
            Ok(()) => run.stores.check_history(),
            Err(why) => Err(format!("{why}\n{}", run.stores.last_events())),
        };
        report.answers += answers.map_err(|why| {
            let what = format!("seed {seed}: {why}");
            TrialFailure(run.stores.explain(Failure::new(&what), RegionId::FIRST).0)
        })?;
        report.seeds += 1;
        report.snapshots += run.stores.world().installed();
        first.get_or_insert_with(|| (seed, Instant::now(), run.stores.replay()));
    }

    let (seed, ended, repeats) = first.expect("there is a seed");
    std::thread::sleep(CLOCK_STEP.saturating_sub(ended.elapsed()));
    if !repeats() {
        return Err(TrialFailure(format!(
            "seed {seed}: a second later, the same commands give another state or other answers; \
             `apply` may depend on a clock"
        )));
    }
    Ok(report)
}

struct TrialRun<S: TestedState> {
    stores: StateStores<S>,
    rng: Rng,
}

impl<S: TestedState> TrialRun<S> {
    fn run(
        &mut self,
        draw: impl Fn(&mut Rng) -> Vec<u8>,
        report: &mut TrialReport,
    ) -> Result<(), String> {
        for _ in 0..400 {
            let time = self.rng.u64(ms(1)..ms(20));
            self.run_for(time, |_| false)?;

            let store = StoreId(self.rng.u64(1..=3));
            if self.rng.u8(..8) > 0 {
                let command = draw(&mut self.rng);
                self.ask(store, StateRequest::Command(command));
                if self.rng.u8(..4) == 0 {
                    self.ask(StoreId(store.0 % 3 + 1), StateRequest::Read);
                }
            } else if self.stores.world().is_running(store) {
                self.disturb(store);
                report.faults += 1;
            } else if self.stores.start(store) {
                report.starts += 1;
                report.faults += 1;
                let last = self.stores.view(store).map_or(0, |view| view.last.index);
                self.stores
                    .note(format!("store {store} starts again, with the state after entry {last}"));
            }
        }

        // The faults remain, since a future must not depend on their end.
        self.run_for(RESOLVED_WITHIN, |stores| stores.pending() == 0)?;
        match self.stores.pending() {
            0 => Ok(()),
            count => Err(format!("{count} futures have not resolved")),
        }
    }

    /// Lets time pass, but stops early once `is_done` holds.
    fn run_for(
        &mut self,
        time: Time,
        is_done: impl Fn(&StateStores<S>) -> bool,
    ) -> Result<(), String> {
        let (until, stores) = (self.stores.world().now() + time, &mut self.stores);
        while stores.failure().is_none() && stores.world().now() < until && !is_done(stores) {
            stores.advance(until);
        }
        stores.failure().map_or(Ok(()), Err)
    }

    /// Sends a request to a store, or to the next one that is running.
    fn ask(&mut self, store: StoreId, request: StateRequest) {
        let mut stores = (0..3).map(|skipped| StoreId((store.0 - 1 + skipped) % 3 + 1));
        if let Some(to) = stores.find(|to| self.stores.world().is_running(*to)) {
            self.stores.ask(to, request);
        }
    }

    /// Injects a fault into a running store.
    fn disturb(&mut self, store: StoreId) {
        let (time, other) = (self.rng.u64(ms(10)..ms(500)), StoreId(store.0 % 3 + 1));
        let (until, stores) = (self.stores.world().now() + time, &mut self.stores);
        match self.rng.u8(..10) {
            0 | 1 => {
                stores.stop(store, StopMode::PowerLoss);
                stores.note(format!("store {store} loses its power"));
            }
            2 => {
                stores.stop(store, StopMode::Kill);
                stores.note(format!("store {store} is killed"));
            }
            3 => {
                let what = format!("nothing reaches store {other} from store {store}");
                stores.inject(what, move |world| world.cut(store, other));
            }
            4 => {
                let what = format!("stores {store} and {other} are cut off from each other");
                stores.inject(what, move |world| {
                    world.cut(store, other);
                    world.cut(other, store);
                });
            }
            5 => {
                let what = format!("store {store} stands still for {} ms", time / 1000);
                stores.inject(what, move |world| world.pause(store, until));
            }
            6 => {
                let what = format!("the disk of store {store} hangs for {} ms", time / 1000);
                stores.inject(what, move |world| world.hang_disk(store, until));
            }
            7 => {
                let (what, after) =
                    (format!("the disk of store {store} fails"), self.rng.u64(..20));
                stores.inject(what, move |world| world.fail_disk(store, after, Fault::Error));
            }
            _ => stores.inject("the network works again".to_owned(), StateWorld::heal),
        }
    }
}

/// A panic in `apply`, `save` or `load` gets a report as well.
impl<S: TestedState> Drop for TrialRun<S> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let what = self.stores.last_events();
            let (report, _page) = self.stores.explain(Failure::new(&what), RegionId::FIRST);
            eprintln!("{report}");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;
    use std::io::{self, Read, Write};
    use std::sync::Arc;
    use std::sync::atomic::AtomicU64;
    use std::sync::atomic::Ordering::Relaxed;

    use super::*;
    use crate::cluster::scenario::sum::Sum;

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

    /// All clones have the same count.
    #[derive(Clone, Debug, Default)]
    struct Shared(Arc<AtomicU64>);

    impl PartialEq for Shared {
        fn eq(&self, other: &Shared) -> bool {
            self.0.load(Relaxed) == other.0.load(Relaxed)
        }
    }

    impl State for Shared {
        type Answer = ();

        fn apply(&mut self, _: &[u8]) {
            self.0.fetch_add(1, Relaxed);
        }

        fn save(&self, out: &mut dyn Write) -> io::Result<()> {
            write!(out, "{:?}", self.0)
        }

        fn load(saved: &mut dyn Read) -> io::Result<Shared> {
            let count = io::read_to_string(saved)?.parse().map_err(io::Error::other)?;
            Ok(Shared(Arc::new(AtomicU64::new(count))))
        }
    }

    #[test]
    fn a_clone_that_shares_its_data_is_blamed() {
        for seed in 0..10 {
            let why = trial::<Shared>(seed..seed + 1, |_| "add".into()).expect_err("clones change");
            assert!(why.contains("`clone` must not share") && !why.contains("hash map"), "{why}");
        }
    }

    /// Answers with a random number.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    struct Dice;

    impl State for Dice {
        type Answer = u64;

        fn apply(&mut self, _: &[u8]) -> u64 {
            unreachable!("a store calls `apply_at`")
        }

        fn apply_at(&mut self, _: u64, _: &[u8]) -> u64 {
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
        assert!(!why.contains("Some(") && !why.contains("= None"), "{why}");
    }

    /// Remembers the second of its last command.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    struct Stamp(u64);

    impl State for Stamp {
        type Answer = ();

        fn apply(&mut self, _: &[u8]) {
            self.0 = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
        }

        fn save(&self, out: &mut dyn Write) -> io::Result<()> {
            write!(out, "{}", self.0)
        }

        fn load(saved: &mut dyn Read) -> io::Result<Stamp> {
            io::read_to_string(saved)?.parse().map(Stamp).map_err(io::Error::other)
        }
    }

    #[test]
    fn a_wall_clock_is_found_however_fast_the_run_is() {
        let why = trial::<Stamp>(0..1, |_| "stamp".into()).expect_err("time passes");
        assert!(why.contains("a clock"), "{why}");
    }

    /// The search alone would have to try the subsets of the unanswered commands.
    #[test]
    fn a_correct_state_with_distinct_commands_is_decided() {
        trial::<Sum>(0..60, |rng| vec![b'x'; rng.usize(1..2000)]).unwrap();
    }
}
