//! Runs all seeds in parallel, and prints each test's result once it is known.

use std::collections::BTreeSet;
use std::io::Write;
use std::ops::RangeInclusive;
use std::thread;

use indicatif::{ProgressBar, ProgressStyle};
use parking_lot::Mutex;
use raftkv_node::internal::Case;

use crate::verdict::{Fault, Judge, Subject, Verdict};
use crate::{WRONG_PROGRAM, WRONG_RAFT};

/// The tests and how far they have come.
struct Schedule {
    tests: Vec<Test>,
    left_out: BTreeSet<&'static str>,
    /// The greatest so far.
    fault: Option<Fault>,
    bar: ProgressBar,
}

struct Test {
    case: &'static Case,
    /// Those that haven't begun.
    seeds: RangeInclusive<u64>,
    running: usize,
    /// The lowest seed that has failed, so that the report doesn't depend on the threads.
    failure: Option<(u64, String)>,
}

/// Runs the tests with these seeds or their own, and returns the exit code.
pub(crate) fn run(
    subject: &Subject,
    cases: &[&'static Case],
    seeds: Option<&RangeInclusive<u64>>,
    jobs: usize,
    left_out: Vec<&'static str>,
) -> u8 {
    let test = |&case: &&'static Case| {
        let seeds = seeds.cloned().unwrap_or(0..=case.seeds - 1);
        Test { case, seeds, running: 0, failure: None }
    };
    let tests: Vec<Test> = cases.iter().map(test).collect();

    let total = tests.iter().map(Test::seeds_left).fold(0, u64::saturating_add);
    let style = ProgressStyle::with_template("{bar:30} {pos} of {len} seeds, {elapsed}: {msg}");
    let bar = if subject.runs_once { ProgressBar::hidden() } else { ProgressBar::new(total) };
    let bar = bar.with_style(style.expect("the template is valid"));
    let left_out = left_out.into_iter().collect();
    let schedule = Mutex::new(Schedule { tests, left_out, fault: None, bar });

    thread::scope(|scope| {
        for _ in 0..total.min(jobs as u64) {
            scope.spawn(|| work(subject, &schedule));
        }
    });
    schedule.into_inner().finish()
}

fn work(subject: &Subject, schedule: &Mutex<Schedule>) {
    let judge = Judge::new(subject);
    loop {
        let Some((test, case, seed)) = schedule.lock().begin() else { return };
        let verdict = judge.judge(case, seed);
        schedule.lock().end(test, seed, verdict);
    }
}

/// Prints a line. A reader that has left, such as `head`, doesn't change the verdict.
pub(crate) fn print(line: &str) {
    let _ = writeln!(std::io::stdout(), "{line}");
}

impl Schedule {
    /// Returns the position and the case of a test, and its next seed.
    fn begin(&mut self) -> Option<(usize, &'static Case, u64)> {
        if self.fault >= Some(Fault::Hang) {
            return None;
        }
        let position = self.tests.iter().position(Test::needs_more)?;
        let test = &mut self.tests[position];
        test.running += 1;
        self.bar.set_message(test.case.name);
        Some((position, test.case, test.seeds.next()?))
    }

    fn end(&mut self, position: usize, seed: u64, verdict: Verdict) {
        let test = &mut self.tests[position];
        test.running -= 1;
        self.bar.inc(1);
        match verdict {
            Verdict::Passed { left_out } => self.left_out.extend(left_out),
            Verdict::Failed { fault, report } => {
                self.fault = self.fault.max(Some(fault));
                test.failure = test.failure.take().into_iter().chain([(seed, report)]).min();
            }
        }

        if test.running == 0 && !test.needs_more() {
            self.bar.inc(test.seeds_left());
            let name = test.case.name;
            self.bar.suspend(|| match &test.failure {
                Some((_, report)) => print(&format!("FAILED {name}\n{report}\n")),
                None => print(&format!("passed {name}")),
            });
        }
    }

    fn finish(self) -> u8 {
        self.bar.finish_and_clear();
        let failed = self.tests.iter().filter(|test| test.failure.is_some()).count();
        let stopped = self.tests.iter().filter(|test| test.needs_more()).count();
        let passed = self.tests.len() - failed - stopped;

        print(&format!("{passed} passed, {failed} failed, {stopped} not run to the end"));
        self.left_out.iter().for_each(|what| print(&format!("not checked: {what}")));
        match self.fault {
            None => 0,
            Some(Fault::Raft | Fault::Hang) => WRONG_RAFT,
            Some(Fault::Repetition | Fault::Protocol) => WRONG_PROGRAM,
        }
    }
}

impl Test {
    fn needs_more(&self) -> bool {
        self.failure.is_none() && !self.seeds.is_empty()
    }

    fn seeds_left(&self) -> u64 {
        self.seeds.size_hint().0 as u64
    }
}
