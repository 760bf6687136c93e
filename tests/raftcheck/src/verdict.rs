//! Runs one seed, and confirms a failure with fresh processes.
//!
//! A process is normally reused for many nodes, because starting one takes much longer than a run.
//! If it keeps a global variable from one node to the next, that looks like a mistake in Raft.

use std::rc::Rc;

use raftkv_node::internal::{Case, HANG, SAME_RUN, Setup, Trial};

use crate::piped::{Piped, Pool};
use crate::process::{PROTOCOL, Program, TIMEOUT_SECS};

const RANDOM: &str = "the program may depend on a clock, on the order of a set or map, \
                      or on randomness that doesn't come from `seed`";
const GLOBAL: &str = "only the first run had reused processes, so the program keeps something \
                      from one `start` to the next, such as a global variable. Reset that, or use --fresh";
const SLOW: &str = "a call of the first run took too long. On a busy machine, raise --timeout";

/// The program under test.
pub(crate) struct Subject {
    pub(crate) program: Program,
    pub(crate) setup: Setup,
    /// Whether no process is ever reused.
    pub(crate) is_fresh: bool,
    /// Whether the user is reading the output of a single run.
    pub(crate) runs_once: bool,
}

pub(crate) enum Verdict {
    Passed { left_out: Vec<&'static str> },
    Failed { fault: Fault, report: String },
}

/// What is at fault. The greatest one of a run decides the exit code.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fault {
    /// A run doesn't repeat, so nothing can be confirmed.
    Repetition,
    Raft,
    /// The other tests would each wait for the same hang.
    Hang,
    Protocol,
}

/// Judges seeds on one thread.
pub(crate) struct Judge<'a> {
    subject: &'a Subject,
    usual: Rc<Pool>,
    fresh: Rc<Pool>,
}

impl Judge<'_> {
    pub(crate) fn new(subject: &Subject) -> Judge<'_> {
        let usual = Pool::new(&subject.program, subject.is_fresh);
        Judge { subject, usual, fresh: Pool::new(&subject.program, true) }
    }

    pub(crate) fn judge(&self, case: &'static Case, seed: u64) -> Verdict {
        let first = self.usual.lend(|| Trial::<Piped>::run(case, seed, self.subject.setup));
        let passed = || Verdict::Passed { left_out: first.left_out() };
        let advice = self.how_to_repeat(case, seed);
        match first.broken() {
            None if case.name != SAME_RUN => return passed(),
            Some(_) if self.subject.runs_once => return failed(&first, ""),
            _ => {}
        }

        let second = self.fresh.lend(|| first.again());
        match second.broken() {
            Some(HANG | PROTOCOL) => failed(&second, &advice),
            None if first.is_same(&second) => passed(),
            Some(_) if first.is_same(&second) => {
                let shrunk = self.shrink(second);
                let needed = self.usual.lend(|| shrunk.needed_faults(Some(&first)));
                let note = needed.map(|faults| format!("\nnote: this run passes without its {faults}, which TinyKV's own tests never inject. A Raft must tolerate them all the same"));
                failed(&shrunk, &(advice + &note.unwrap_or_default()))
            }
            _ => self.explain_difference(&first, &second, &advice),
        }
    }

    /// Returns a shorter run with the same failure, if fresh processes confirm one.
    fn shrink(&self, trial: Trial<Piped>) -> Trial<Piped> {
        let shrunk = self.usual.lend(|| trial.shrunk());
        let confirmed = shrunk.map(|shrunk| self.fresh.lend(|| shrunk.again()));
        confirmed.filter(|it| it.broken() == trial.broken()).unwrap_or(trial)
    }

    /// Judges two runs that differ, of which the second had fresh processes.
    fn explain_difference(
        &self,
        first: &Trial<Piped>,
        second: &Trial<Piped>,
        advice: &str,
    ) -> Verdict {
        let is_fresh = self.subject.is_fresh;
        let repeats = !is_fresh && second.is_same(&self.fresh.lend(|| second.again()));
        let advice = if repeats {
            advice
        } else {
            ". It won't repeat, since the program isn't deterministic"
        };

        // What fresh processes have done wrong is wrong, whether or not they do it again.
        if second.broken().is_some() {
            return failed(second, advice);
        } else if first.broken().is_some() && is_fresh {
            return failed(first, advice);
        }

        let cause = match first.broken() {
            Some(HANG) => SLOW,
            _ if repeats => GLOBAL,
            _ => RANDOM,
        };
        let mut report = first.report_difference(second, cause, "");
        if first.broken().is_some() {
            report += "\nThe first run has failed, but fresh processes didn't confirm that. Try --fresh.\n";
            report += &first.report("");
        }
        Verdict::Failed { fault: Fault::Repetition, report }
    }

    fn how_to_repeat(&self, case: &Case, seed: u64) -> String {
        let words = self.subject.program.words.iter().map(String::as_str);
        let command = shlex::try_join(words).expect("arguments have no zero bytes");
        let blind = if self.subject.setup.ignores_status { " --no-status" } else { "" };
        let timeout = match self.subject.program.timeout.as_secs() {
            TIMEOUT_SECS => String::new(),
            secs => format!(" --timeout {secs}"),
        };
        let name = case.name;
        format!(
            ". To repeat it with all its faults: raftcheck {name} --seeds {seed}{blind}{timeout} -- {command}"
        )
    }
}

fn failed(trial: &Trial<Piped>, advice: &str) -> Verdict {
    let fault = match trial.broken() {
        Some(PROTOCOL) => Fault::Protocol,
        Some(HANG) => Fault::Hang,
        _ => Fault::Raft,
    };
    Verdict::Failed { fault, report: trial.report(advice) }
}
