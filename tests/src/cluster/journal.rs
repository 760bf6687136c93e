//! Repeats the simulation of a failed test, in order to show it in the lab.
//!
//! Recording a run takes far longer than simulating it, and most tests pass. So a test only keeps a
//! journal of its inputs. Together with the seed, they determine the run. Each step also has the
//! hash of the run after it, so a page never shows something that didn't happen.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use parking_lot::Mutex;
use raftstore::StoreId;
use raftstore::codec::message::PeerMessage;
use serde_json::Value;

use super::report::Failure;
use crate::filter::{MessageFilter, Passage};
use crate::page::{PAGE_BYTES_MAX, page_within, save, test_name};
use crate::record::Recorder;
use crate::sim::{SimFailure, SimOptions, SimWorld, Subject, Time};

/// A page shows this many election timeouts of a wait that has failed. The rest is more of the same.
const SHOWN_TIMEOUTS: u64 = 10;

/// Simulated stores.
pub(super) trait Simulation {
    type Subject: Subject;

    fn simulated_world(&mut self) -> &mut SimWorld<Self::Subject>;

    /// See [`SimWorld::advance`].
    fn next_event(&mut self, until: Time);

    /// Returns a hash of all that has happened so far.
    fn run_hash(&self) -> u64;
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

    /// Writes the page of a failed run. Returns two lines: the seed, and where the page is.
    pub(super) fn conclude(&self, world: &SimWorld<B::Subject>, failure: Failure<'_>) -> String {
        let options = world.options();
        let what = &failure.headline();
        let (page, note) = match &options.recorder {
            Some(recorder) => {
                recorder.violated(what);
                (crate::page::page(&[data(recorder, options)], false), String::new())
            }
            None => self.page(options, what, failure.waited_since),
        };

        let place = match save(&page, &test_name(), options.seed) {
            Ok(path) => format!("{}{note}", path.display()),
            Err(why) => format!("it can't be written: {why}"),
        };
        let (seed, now) = (options.seed, world.now() / 1000);
        format!("seed {seed}, at {now} ms of simulated time\npage: {place}")
    }

    /// Returns the page, and a note if it doesn't show the run up to the failure.
    fn page(
        &self,
        options: &SimOptions,
        what: &str,
        waited_since: Option<Time>,
    ) -> (String, String) {
        let shown = SHOWN_TIMEOUTS * u64::from(options.election_ticks) * options.tick;
        let end = waited_since.map_or(Time::MAX, |since| since + shown);
        let is_shown = |(step, _): &&(Step<B>, u64)| !matches!(step, Step::Events { until, .. } if *until > end);
        let wanted = self.steps.iter().take_while(is_shown).count();
        let (same, parted_at) = self.replay(options.clone(), wanted);

        let page = page_within(PAGE_BYTES_MAX, |recorder| {
            self.replay(SimOptions { recorder: Some(recorder.clone()), ..options.clone() }, same);
            if same < wanted {
                recorder.note("The rest of the run can't be repeated, and is not shown");
            } else if wanted < self.steps.len() {
                recorder.note("The rest of the wait is not shown");
            }
            recorder.violated(what);
            data(recorder, options)
        });
        let note = format!(
            " (only up to {} ms, since the rest can't be repeated; `SimOptions::recorder` records all)",
            parted_at / 1000
        );
        (page, if same < wanted { note } else { String::new() })
    }

    /// Repeats at most `steps` steps. Returns how many had the same effect as in the test, and the
    /// time after those.
    fn replay(&self, options: SimOptions, steps: usize) -> (usize, Time) {
        let Ok(mut sim) = (self.create)(options) else { return (0, 0) };
        let mut now = 0;
        for (done, (step, hash)) in self.steps[..steps].iter().enumerate() {
            // This may run while a test unwinds, where a second panic would abort the process.
            let taken = catch_unwind(AssertUnwindSafe(|| match step {
                Step::Input(input) => input(&mut sim),
                Step::Events { until, count } => (0..*count).for_each(|_| sim.next_event(*until)),
            }));
            if taken.is_err() || sim.run_hash() != *hash {
                return (done, now);
            }
            now = sim.simulated_world().now();
        }
        (steps, now)
    }
}

fn data(recorder: &Recorder, options: &SimOptions) -> Value {
    let title = format!("Seed {} of {}", options.seed, test_name());
    recorder.data(&title, "# A test that has failed. Store 1 is n1, and so on.")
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
