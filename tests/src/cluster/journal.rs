//! Repeats the simulation of a failed test, in order to show it in the lab.
//!
//! Recording a run takes far longer than simulating it, and most tests pass. So a test only keeps a
//! journal of its inputs. Together with the seed, they determine the run. Each step also has the
//! hash of the run after it, so a page never shows something that didn't happen.

use std::fs;
use std::io::{self, Write as _};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use parking_lot::Mutex;
use raftstore::StoreId;
use raftstore::codec::message::PeerMessage;

use super::report::Failure;
use crate::filter::{MessageFilter, Passage};
use crate::page::{PAGE_BYTES_MAX, save, test_name};
use crate::record::Recorder;
use crate::sim::{SimFailure, SimOptions, SimWorld, Subject, Time};

/// A page shows this many election timeouts of a wait that has failed. The rest is more of the same.
const SHOWN_TIMEOUTS: u64 = 10;

/// A page shows at most this many events of the simulator, since recording one is slow.
const SHOWN_EVENTS: u64 = 20_000;

/// A run with more events takes seconds to repeat.
const LONG_RUN_EVENTS: u64 = 500_000;

/// Simulated stores.
pub(super) trait Simulation {
    type Subject: Subject;

    fn simulated_world(&mut self) -> &mut SimWorld<Self::Subject>;

    /// See [`SimWorld::advance`].
    fn next_event(&mut self, until: Time);

    /// Returns a hash of all that has happened so far.
    fn run_hash(&self) -> u64;

    fn record_from_now(&mut self, recorder: &Recorder) {
        self.simulated_world().record_from_now(recorder);
    }
}

/// The inputs of a simulation.
pub(super) struct Journal<B> {
    create: Box<dyn Fn(SimOptions) -> Result<B, SimFailure>>,
    /// Each with the hash of the run after it.
    steps: Vec<(Step<B>, u64)>,
}

enum Step<B> {
    Input(Box<dyn Fn(&mut B)>),
    /// Calls of [`Simulation::next_event`].
    Events {
        until: Time,
        count: u64,
    },
}

impl<B> Step<B> {
    fn events(&self) -> u64 {
        if let Step::Events { count, .. } = self { *count } else { 0 }
    }
}

/// Writes a page when it is dropped, so that a panic can print its report first.
#[derive(Default)]
pub(crate) struct PendingPage<'a>(Option<Box<dyn FnOnce() + 'a>>);

impl Drop for PendingPage<'_> {
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(|write| write());
    }
}

impl<B: Simulation> Journal<B> {
    /// Creates the journal of a simulation that `create` has returned.
    pub(super) fn new(
        create: impl Fn(SimOptions) -> Result<B, SimFailure> + 'static,
    ) -> Journal<B> {
        Journal { create: Box::new(create), steps: Vec::new() }
    }

    /// Adds an input that has led to this hash.
    pub(super) fn push(&mut self, hash: u64, input: impl Fn(&mut B) + 'static) {
        self.steps.push((Step::Input(Box::new(input)), hash));
    }

    /// Adds a call of [`Simulation::next_event`] that has led to this hash.
    pub(super) fn push_event(&mut self, hash: u64, until: Time) {
        match self.steps.last_mut() {
            Some((Step::Events { until: same, count }, last)) if *same == until => {
                (*count, *last) = (*count + 1, hash);
            }
            _ => self.steps.push((Step::Events { until, count: 1 }, hash)),
        }
    }

    /// Returns the page of a failed run, and two lines: the seed, and where the page will be.
    pub(super) fn conclude<'a>(
        &'a self,
        world: &SimWorld<B::Subject>,
        failure: Failure<'_>,
    ) -> (String, PendingPage<'a>) {
        let (options, now) = (world.options().clone(), world.now() / 1000);
        let run = format!("seed {}, at {now} ms of simulated time\npage: ", options.seed);
        let path = match save("This page is being made.", &test_name(), options.seed) {
            Ok(path) => path,
            Err(why) => {
                return (format!("{run}it can't be written: {why}"), PendingPage::default());
            }
        };

        let run = format!("{run}{}", path.display());
        let (what, waited_since) = (failure.headline(), failure.waited_since);
        let write = move || {
            let page = match &options.recorder {
                Some(recorder) => page(recorder, &options, &what),
                None => self.page(&options, &what, waited_since),
            };
            if let Err(why) = fs::write(&path, page) {
                eprintln!("{} can't be written: {why}", path.display());
            }
        };
        (run, PendingPage(Some(Box::new(write))))
    }

    /// Repeats the run, and returns a page with as much of its end as fits.
    fn page(&self, options: &SimOptions, what: &str, waited_since: Option<Time>) -> String {
        let shown = SHOWN_TIMEOUTS * u64::from(options.election_ticks) * options.tick;
        let end = waited_since.map_or(Time::MAX, |since| since + shown);
        let is_shown = |(step, _): &&(Step<B>, u64)| !matches!(step, Step::Events { until, .. } if *until > end);
        let wanted = self.steps.iter().take_while(is_shown).count();
        let events = |steps: usize| self.steps[..steps].iter().map(|it| it.0.events()).sum::<u64>();
        if events(wanted) > LONG_RUN_EVENTS {
            // Cargo holds back all other output of a test until it ends.
            _ = writeln!(io::stderr(), "{} has failed, and makes its page: {what}", test_name());
        }

        let (mut steps, mut shown) = (wanted, SHOWN_EVENTS.min(events(wanted)));
        loop {
            let recorder = Recorder::default();
            let same = self.replay(options, steps, events(steps).saturating_sub(shown), &recorder);
            if same < steps {
                steps = same;
                continue;
            }

            if steps < wanted {
                let note =
                    "The rest of the run can't be repeated. `SimOptions::recorder` records all";
                eprintln!("{note}");
                recorder.note(note);
            } else if wanted < self.steps.len() {
                recorder.note("The rest of the wait is not shown");
            }
            let page = page(&recorder, options, what);
            if page.len() < PAGE_BYTES_MAX || shown == 0 {
                return page;
            }
            shown = shown * (PAGE_BYTES_MAX * 4 / 5) as u64 / page.len() as u64;
        }
    }

    /// Repeats at most `steps` steps, and records all but the first `skipped` events. Returns how
    /// many steps had the same effect as in the test.
    fn replay(
        &self,
        options: &SimOptions,
        steps: usize,
        skipped: u64,
        recorder: &Recorder,
    ) -> usize {
        let from_start = (skipped == 0).then(|| recorder.clone());
        let options = SimOptions { recorder: from_start, ..options.clone() };
        let Ok(mut sim) = (self.create)(options) else { return 0 };

        let mut events = 0;
        let is_same = |(step, hash): &&(Step<B>, u64)| {
            // This may run while a test unwinds, where a second panic would abort the process.
            let taken = catch_unwind(AssertUnwindSafe(|| match step {
                Step::Input(input) => input(&mut sim),
                Step::Events { until, count } => (0..*count).for_each(|_| {
                    sim.next_event(*until);
                    events += 1;
                    if events == skipped {
                        sim.record_from_now(recorder);
                    }
                }),
            }));
            taken.is_ok() && sim.run_hash() == *hash
        };
        self.steps[..steps].iter().take_while(is_same).count()
    }
}

fn page(recorder: &Recorder, options: &SimOptions, what: &str) -> String {
    recorder.violated(what);
    let title = format!("Seed {} of {}", options.seed, test_name());
    let data = recorder.data(&title, "# A test that has failed. Store 1 is n1, and so on.");
    crate::page::page(&[data], false)
}

/// Returns the input that adds a filter.
pub(super) fn add_filter<B: Simulation>(filter: Arc<dyn MessageFilter>) -> impl Fn(&mut B) {
    let what = filter.describe();
    let taped = Arc::new(Taped { filter, tape: Mutex::default() });
    move |sim| {
        taped.tape.lock().played = 0;
        let world = sim.simulated_world();
        world.add_filter(Arc::clone(&taped) as Arc<_>);
        record_filter(world, &what);
    }
}

/// The input that removes all filters.
pub(super) fn clear_filters<B: Simulation>(sim: &mut B) {
    let world = sim.simulated_world();
    world.clear_filters();
    record_no_filters(world);
}

pub(super) fn record_filter(world: &SimWorld<impl Subject>, what: &str) {
    world.record_network(&format!("From now on, {what}"));
    world.mark_fault();
}

pub(super) fn record_no_filters(world: &SimWorld<impl Subject>) {
    world.record_network("All partitions and filters are removed");
}

/// A filter whose decisions can be repeated, even if it counts or draws random numbers.
struct Taped {
    filter: Arc<dyn MessageFilter>,
    tape: Mutex<Tape>,
}

#[derive(Default)]
struct Tape {
    passages: Vec<Passage>,
    played: usize,
}

impl Taped {
    fn play(&self, decide: impl FnOnce() -> Passage) -> Passage {
        let mut tape = self.tape.lock();
        if tape.played == tape.passages.len() {
            tape.passages.push(decide());
        }
        tape.played += 1;
        tape.passages[tape.played - 1]
    }
}

impl MessageFilter for Taped {
    fn passage(&self, from: StoreId, to: StoreId, message: &PeerMessage) -> Passage {
        self.play(|| self.filter.passage(from, to, message))
    }

    fn packet_passage(&self, from: StoreId, to: StoreId) -> Passage {
        self.play(|| self.filter.packet_passage(from, to))
    }

    fn drops_piece(&self, from: StoreId, to: StoreId, snapshot: &PeerMessage) -> bool {
        self.play(|| Passage::lost_if(self.filter.drops_piece(from, to, snapshot))).lost
    }

    fn disconnects(&self, from: StoreId, to: StoreId) -> bool {
        self.filter.disconnects(from, to)
    }

    fn describe(&self) -> String {
        self.filter.describe()
    }
}
