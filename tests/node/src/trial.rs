//! One run of a test with one seed, which can be repeated, shrunk and reported.

use raftkv_check::shrink::{Attempt, leave_out};
use raftkv_check::time::Time;
use raftkv_record::words;

use super::cases::Case;
use super::plan::Plan;
use super::report::report;
use super::traffic::ENDLESS;
use super::watch::{HANG, Watch};
use super::world::World;
use super::{Broken, Node, TICK};

pub const REPETITION: &str = "The same seed gives the same run";

/// Shrinking stops once its runs have had this many events. A time limit wouldn't be repeatable.
const SHRINK_EVENTS_MAX: usize = 60_000;

/// The constants of a [`Node`], which a program only declares when it runs.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    pub election_ticks: u64,
    pub trusts_clocks: bool,
    pub has_disk: bool,
    /// The user wants to see how a mistake reaches the clients.
    pub ignores_status: bool,
    /// Only the faults of TinyKV's own tests are injected: lost messages, partitions and clean stops.
    pub keeps_to_course: bool,
}

/// A run that has ended.
pub struct Trial<N: Node> {
    case: &'static Case,
    plan: Plan,
    world: World<N>,
    broken: Option<Broken>,
}

impl Setup {
    pub(super) fn of<N: Node>() -> Setup {
        const { assert!(matches!(N::ELECTION_TICKS, 1..=10_000), "ELECTION_TICKS must be 1 to 10,000") };
        Setup {
            election_ticks: N::ELECTION_TICKS,
            trusts_clocks: N::TRUSTS_CLOCKS,
            has_disk: N::HAS_DISK,
            ignores_status: false,
            keeps_to_course: false,
        }
    }

    /// Returns the longest election timeout.
    pub(super) fn timeout(self) -> Time {
        self.election_ticks * TICK
    }
}

impl<N: Node> Trial<N> {
    /// Runs a test for a node that limits the time of its calls by itself.
    pub fn run(case: &'static Case, seed: u64, setup: Setup) -> Trial<N> {
        Trial::of(case, case.plan(seed, setup, Watch::default()))
    }

    pub(super) fn of(case: &'static Case, plan: Plan) -> Trial<N> {
        let (world, checked) = plan.run();
        Trial { case, plan, world, broken: checked.err() }
    }

    #[must_use]
    pub fn again(&self) -> Trial<N> {
        Trial::of(self.case, self.plan.clone())
    }

    /// Returns the promise that the run has broken, if any.
    pub fn broken(&self) -> Option<&'static str> {
        self.broken.as_ref().map(|broken| broken.promise)
    }

    /// Returns whether messages have flooded the run. Too many on an idle cluster are no flood.
    pub fn is_flooded(&self) -> bool {
        self.broken.as_ref().is_some_and(|it| it.promise == ENDLESS && it.is_in_call)
    }

    /// Says which node has broken it, and how.
    pub fn how(&self) -> &str {
        self.broken.as_ref().map_or("", |broken| &broken.how)
    }

    /// Describes the failure, and writes its page. `advice` follows the seed.
    pub fn report(&self, advice: &str) -> String {
        let broken = self.broken.as_ref().expect("only failures are reported");
        report(self.case.name, &self.world, broken, advice)
    }

    /// Returns whether another run of the same plan has had the same events.
    pub fn is_same(&self, other: &Trial<N>) -> bool {
        self.broken() == other.broken() && self.difference(other).is_none()
    }

    /// Describes how another run of the same plan differs, and writes a page. `cause` explains why.
    pub fn report_difference(&self, other: &Trial<N>, cause: &str, advice: &str) -> String {
        let promises = || {
            [self, other]
                .map(|it| it.broken().map_or("it passes".into(), |it| format!("it breaks: {it}")))
        };
        let (at, [one, other]) = self.difference(other).unwrap_or_else(|| (usize::MAX, promises()));
        let how = format!("in one run, {one}\nin another, {other}\n{cause}");
        let shown_events = (at < self.world.trace.events.len()).then(|| at + 1);
        let broken = Broken { shown_events, ..Broken::new(REPETITION, how) };
        report(self.case.name, &self.world, &broken, advice)
    }

    /// Returns the position of the first event that differs, and what happens there in each run.
    fn difference(&self, other: &Trial<N>) -> Option<(usize, [String; 2])> {
        let traces = [&self.world.trace, &other.world.trace];
        let events = |at: usize| {
            traces
                .map(|it| it.events.get(at).map_or("it is over".into(), |event| it.describe(event)))
        };
        let count = traces[0].events.len().max(traces[1].events.len());
        (0..count).map(|at| (at, events(at))).find(|(_, [one, other])| one != other)
    }

    /// Leaves out steps, as long as the same promise is broken. Returns the shortest such run, if any.
    /// `is_late` can end the search early.
    pub fn shrunk(&self, is_late: impl Fn() -> bool) -> Option<Trial<N>> {
        let (mut shortest, mut events) = (None, 0);
        leave_out(self.plan.steps.clone(), |steps| {
            let tried = Trial::of(self.case, Plan { steps: steps.to_vec(), ..self.plan.clone() });
            events += tried.world.trace.events.len();

            // Each hang takes seconds.
            let is_over = events > SHRINK_EVENTS_MAX || tried.broken() == Some(HANG) || is_late();
            let is_same = tried.broken() == self.broken();
            if is_same {
                shortest = Some(tried);
            }
            match is_same {
                _ if is_over => Attempt::GivenUp,
                true => Attempt::Fails,
                false => Attempt::Differs,
            }
        });
        shortest
    }

    /// Lists the faults that were on in this run, and that TinyKV's own tests lack.
    pub fn further_faults(&self) -> Option<String> {
        let names = Vec::from_iter(self.world.further_faults.iter().map(ToString::to_string));
        (!names.is_empty()).then(|| words::list(&names))
    }

    /// Lists what this run couldn't check, each with the reason.
    pub fn left_out(&self) -> Vec<&'static str> {
        let Setup { trusts_clocks, has_disk, keeps_to_course, .. } = self.plan.setup;
        let has_status = self.world.statuses().next().is_some();
        let all = [
            (
                !has_status,
                "Figure 3, a stable leader and a common commit index, since there is no status",
            ),
            (!has_disk, "restarts, power loss and the size of the files, since there is no disk"),
            (trusts_clocks, "clocks that jump or stand still, since the nodes trust them"),
            (keeps_to_course, "faults that TinyKV's own tests lack, since --course-faults is set"),
        ];
        all.into_iter().filter(|(applies, _)| *applies).map(|(_, what)| what).collect()
    }
}
