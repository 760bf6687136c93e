//! Runs one seed, confirms a failure with fresh processes, and shrinks it.
//!
//! A process is normally reused for many nodes, because starting one takes much longer than a run.
//! If it keeps a global variable from one node to the next, that looks like a mistake in Raft.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use raftkv_node::cases::{Case, SAME_RUN};
use raftkv_node::costs::Costs;
use raftkv_node::trial::{REPETITION, Setup, Trial};
use raftkv_node::watch::HANG;

use crate::piped::{Abandoned, Piped, Pool};
use crate::process::{KILLED, PROTOCOL, Program, TIMEOUT_SECS};

/// The default time for shrinking one failure.
pub(crate) const SHRINK_SECS: u64 = 10;

const RANDOM: &str = "the program may depend on a clock, on the order of a set or map, \
                      or on randomness that doesn't come from `seed`";
const GLOBAL: &str = "only the first run had reused processes, so the program keeps something \
                      from one `start` to the next, such as a global variable. Reset that, or use --fresh";

/// The program under test.
pub(crate) struct Subject {
    pub(crate) program: Program,
    pub(crate) setup: Setup,
    /// Whether no process is ever reused.
    pub(crate) is_fresh: bool,
    /// Whether the user is reading the output of a single run.
    pub(crate) runs_once: bool,
    pub(crate) shrink_time: Duration,
}

pub(crate) enum Verdict {
    Passed { left_out: Vec<&'static str> },
    Failed(Box<Failure>),
}

/// A confirmed failure that has no report yet.
pub(crate) struct Failure {
    trial: Trial<Piped>,
    evidence: Evidence,
}

enum Evidence {
    /// The run repeats, so it can be shrunk.
    Repeats,
    /// It is reported as it is, with this advice.
    Stands(String),
    /// Another run with fresh processes differs, for this likely cause.
    Differs(Box<Trial<Piped>>, &'static str),
}

/// What is at fault. The greatest one of a run decides the exit code.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fault {
    /// A run doesn't repeat, so nothing can be confirmed.
    Repetition,
    Raft,
    /// The other tests would each wait for the same hang or flood.
    Endless,
    Protocol,
}

/// Judges seeds on one thread.
pub(crate) struct Judge<'a> {
    subject: &'a Subject,
    usual: Rc<Pool>,
    fresh: Rc<Pool>,
    /// The hangs and kills that a second run didn't have.
    pub(crate) mishaps: RefCell<Vec<String>>,
}

impl Failure {
    pub(crate) fn promise(&self) -> &'static str {
        match self.evidence {
            Evidence::Differs(..) => REPETITION,
            _ => self.trial.broken().expect("it has failed"),
        }
    }

    pub(crate) fn fault(&self) -> Fault {
        match self.promise() {
            REPETITION => Fault::Repetition,
            PROTOCOL => Fault::Protocol,
            HANG => Fault::Endless,
            _ if self.trial.is_flooded() => Fault::Endless,
            _ => Fault::Raft,
        }
    }
}

/// # Confirming
impl Judge<'_> {
    pub(crate) fn new(subject: &Subject) -> Judge<'_> {
        let usual = Pool::new(&subject.program, subject.is_fresh);
        let fresh = Pool::new(&subject.program, true);
        Judge { subject, usual, fresh, mishaps: RefCell::default() }
    }

    pub(crate) fn judge(&self, case: &'static Case, seed: u64) -> Result<Verdict, Abandoned> {
        let run = |pool| self.run(pool, case, seed);
        let stands = |trial, advice| Ok(failed(trial, Evidence::Stands(advice)));
        let advice = self.how_to_repeat(case, seed);

        let first = run(&self.usual)?;
        let passed = Verdict::Passed { left_out: first.left_out() };
        match first.broken() {
            None if case.name != SAME_RUN => return Ok(passed),
            Some(_) if self.subject.runs_once => return stands(first, String::new()),
            Some(HANG) => return stands(first, advice),
            _ => {}
        }

        let second = run(&self.fresh)?;
        match second.broken() {
            Some(HANG | PROTOCOL) => return stands(second, advice),
            None if first.is_same(&second) => return Ok(passed),
            Some(_) if first.is_same(&second) => return Ok(failed(second, Evidence::Repeats)),
            _ => {}
        }

        // What fresh processes have done wrong is wrong, whether or not they do it again.
        let is_fresh = self.subject.is_fresh;
        let repeats = !is_fresh && second.is_same(&run(&self.fresh)?);
        let random = ". It won't repeat, since the program isn't deterministic".to_owned();
        if second.broken().is_some() {
            stands(second, if repeats { advice } else { random })
        } else if first.broken().is_some() && is_fresh {
            stands(first, random)
        } else {
            let cause = if repeats { GLOBAL } else { RANDOM };
            Ok(failed(first, Evidence::Differs(Box::new(second), cause)))
        }
    }

    /// Returns `None` if the machine can't start the processes, which doesn't change the verdict.
    pub(crate) fn costs(&self) -> Option<Costs> {
        self.usual.lend(None, || Costs::of::<Piped>(self.subject.setup)).ok()
    }

    /// Runs a seed. The machine can stall or kill any process, so that only counts the second time.
    fn run(
        &self,
        pool: &Rc<Pool>,
        case: &'static Case,
        seed: u64,
    ) -> Result<Trial<Piped>, Abandoned> {
        let is_doubtful =
            |it: &Trial<Piped>| it.broken() == Some(HANG) || it.how().contains(KILLED);
        let first = pool.lend(None, || Trial::run(case, seed, self.subject.setup))?;
        if !is_doubtful(&first) {
            return Ok(first);
        }

        let second = self.fresh.lend(None, || first.again())?;
        if !is_doubtful(&second) {
            let how = first.how().lines().next().unwrap_or_default();
            self.mishaps.borrow_mut().push(format!("with seed {seed} of {}, {how}", case.name));
        }
        Ok(second)
    }
}

/// # Reporting
impl Judge<'_> {
    /// Writes the report on a failure. `earlier` names a test that has broken the same promise before.
    pub(crate) fn report(
        &self,
        case: &Case,
        seed: u64,
        failure: Failure,
        earlier: Option<&str>,
    ) -> String {
        let Failure { trial, evidence } = failure;
        match evidence {
            Evidence::Repeats => self.explain(&trial, self.how_to_repeat(case, seed), earlier),
            Evidence::Stands(advice) => report_with_faults(&trial, advice),
            Evidence::Differs(other, cause) => {
                let mut report = trial.report_difference(&other, cause, "");
                if trial.broken().is_some() {
                    report += "\nThe first run has failed, but fresh processes didn't confirm that. Try --fresh.\n";
                    report += &trial.report("");
                }
                report
            }
        }
    }

    /// Reports a run that repeats, with the faults that it needs.
    fn explain(&self, whole: &Trial<Piped>, mut advice: String, earlier: Option<&str>) -> String {
        let mut shrunk = None;
        if let Some(test) = earlier {
            advice += &format!(
                "\nnot shrunk, since {test} has broken the same promise. Run this test alone for that"
            );
        } else {
            let deadline = Instant::now() + self.subject.shrink_time;
            let is_late = || Instant::now() > deadline;
            // Whatever ends the search, the shortest run so far is still good.
            let _ = self.usual.lend(Some(deadline), || shrunk = whole.shrunk(is_late));
            if is_late() {
                advice += "\nshrinking has run out of time, so some faults may not matter; see --shrink-secs";
            }
        }
        let confirmed = shrunk.and_then(|it| self.fresh.lend(None, || it.again()).ok());
        let shrunk = confirmed.filter(|it| it.broken() == whole.broken());

        report_with_faults(shrunk.as_ref().unwrap_or(whole), advice)
    }

    fn how_to_repeat(&self, case: &Case, seed: u64) -> String {
        let words = self.subject.program.words.iter().map(String::as_str);
        let command = shlex::try_join(words).expect("arguments have no zero bytes");
        let blind = if self.subject.setup.ignores_status { " --no-status" } else { "" };
        let course = if self.subject.setup.keeps_to_course { " --course-faults" } else { "" };
        let timeout = match self.subject.program.timeout.as_secs() {
            TIMEOUT_SECS => String::new(),
            secs => format!(" --timeout {secs}"),
        };
        let name = case.name;
        format!(
            ". To repeat it with all its faults: raftcheck {name} --seeds {seed}{blind}{course}{timeout} -- {command}"
        )
    }
}

/// Only says which faults were on. A run that passes without one wouldn't show that the mistake needs it.
fn report_with_faults(trial: &Trial<Piped>, mut advice: String) -> String {
    if let Some(faults) = trial.further_faults().filter(|_| trial.broken() != Some(PROTOCOL)) {
        advice += &format!(
            "\nfurther faults that were on: {faults}. To keep to those of TinyKV's own tests, add --course-faults"
        );
    }
    trial.report(&advice)
}

fn failed(trial: Trial<Piped>, evidence: Evidence) -> Verdict {
    Verdict::Failed(Box::new(Failure { trial, evidence }))
}
