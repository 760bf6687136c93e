//! Runs all seeds in parallel, and prints each test's result once it is known.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::ops::RangeInclusive;
use std::thread;

use indicatif::{ProgressBar, ProgressStyle};
use parking_lot::{Condvar, Mutex};
use raftkv_node::cases::Case;

use crate::piped::Abandoned;
use crate::verdict::{Failure, Fault, Judge, Subject, Verdict};
use crate::{WRONG_PROGRAM, WRONG_RAFT};

/// The tests and how far they have come.
struct Schedule {
    tests: Vec<Test>,
    left_out: BTreeSet<&'static str>,
    mishaps: Vec<String>,
    /// The greatest so far.
    fault: Option<Fault>,
    /// For each broken promise, the first test with a report on it.
    reported: BTreeMap<&'static str, &'static str>,
    /// What the machine lacks for this many jobs.
    shortage: Option<String>,
    bar: ProgressBar,
}

struct Test {
    case: &'static Case,
    /// Those that haven't begun.
    seeds: RangeInclusive<u64>,
    /// Those that have to begin again.
    abandoned: BTreeSet<u64>,
    running: BTreeSet<u64>,
    /// The lowest seed that has failed, so that the report doesn't depend on the threads.
    failed: Option<u64>,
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
        Test { case, seeds, abandoned: BTreeSet::new(), running: BTreeSet::new(), failed: None }
    };
    let tests: Vec<Test> = cases.iter().map(test).collect();

    let total = tests.iter().map(Test::seeds_left).fold(0, u64::saturating_add);
    let style = ProgressStyle::with_template("{bar:30} {pos} of {len} seeds, {elapsed}: {msg}");
    let bar = if subject.runs_once { ProgressBar::hidden() } else { ProgressBar::new(total) };
    let bar = bar.with_style(style.expect("the template is valid"));
    let left_out = left_out.into_iter().collect();
    let (mishaps, fault, reported, shortage) = Default::default();
    let mut schedule =
        Mutex::new(Schedule { tests, left_out, mishaps, fault, reported, shortage, bar });

    // Fewer jobs need fewer files and processes. A single one gets a second chance.
    let halves =
        std::iter::successors(Some(total.min(jobs as u64)), |it| (*it > 1).then_some(it / 2));
    for jobs in halves.chain([1]) {
        schedule.get_mut().shortage = None;
        let ended = Condvar::new();
        let work = || work(subject, &schedule, &ended);
        thread::scope(|scope| {
            // Without threads, this one does all the work.
            (1..jobs).for_each(|_| drop(thread::Builder::new().spawn_scoped(scope, work)));
            work();
        });
        if schedule.get_mut().shortage.is_none() {
            break;
        }
    }

    let code = schedule.into_inner().finish();
    // With a new process for each start, this would take longer than a few tests.
    if code == 0 && !subject.is_fresh {
        Judge::new(subject).costs().iter().for_each(|costs| print(&costs.to_string()));
    }
    code
}

/// Judges seeds until none is left. `ended` is notified after each.
fn work(subject: &Subject, schedule: &Mutex<Schedule>, ended: &Condvar) {
    let judge = Judge::new(subject);
    loop {
        let Some((test, case, seed)) = schedule.lock().begin() else { return };
        let verdict = judge.judge(case, seed);

        let mut locked = schedule.lock();
        locked.mishaps.extend(judge.mishaps.take());
        let failure = locked.end(test, seed, verdict);
        ended.notify_all();
        let Some(failure) = failure else { continue };

        ended.wait_while(&mut locked, |it| it.tests[test].running.range(..seed).next().is_some());
        if locked.tests[test].failed == Some(seed) {
            let first = *locked.reported.entry(failure.promise()).or_insert(case.name);
            drop(locked);
            let report = judge.report(case, seed, *failure, (first != case.name).then_some(first));
            schedule.lock().print(&format!("\nreport on {}:\n{report}\n", case.name));
        }
    }
}

/// Prints a line. A reader that has left, such as `head`, doesn't change the verdict.
pub(crate) fn print(line: &str) {
    let _ = writeln!(std::io::stdout(), "{line}");
}

impl Schedule {
    /// Returns the position and the case of a test, and its next seed.
    fn begin(&mut self) -> Option<(usize, &'static Case, u64)> {
        if self.fault >= Some(Fault::Endless) || self.shortage.is_some() {
            return None;
        }
        let position = self.tests.iter().position(Test::needs_more)?;
        let test = &mut self.tests[position];
        let seed = test.abandoned.pop_first().or_else(|| test.seeds.next())?;
        test.running.insert(seed);
        self.bar.set_message(test.case.name);
        Some((position, test.case, seed))
    }

    /// Prints what is known at once. Returns a failure that may need a report.
    fn end(
        &mut self,
        position: usize,
        seed: u64,
        verdict: Result<Verdict, Abandoned>,
    ) -> Option<Box<Failure>> {
        let test = &mut self.tests[position];
        let name = test.case.name;
        test.running.remove(&seed);
        self.bar.inc(u64::from(verdict.is_ok()));

        match verdict {
            Err(Abandoned(why)) => {
                test.abandoned.insert(seed);
                self.shortage = Some(why);
            }
            Ok(Verdict::Passed { left_out }) => {
                self.left_out.extend(left_out);
                if test.failed.is_none() && test.running.is_empty() && !test.needs_more() {
                    self.print(&format!("passed {name}"));
                }
            }
            Ok(Verdict::Failed(failure)) => {
                self.fault = self.fault.max(Some(failure.fault()));
                let mut line = format!("  seed {seed} of {name} has broken: {}", failure.promise());
                match test.failed {
                    Some(lower) if lower < seed => return None,
                    Some(_) => {}
                    None => {
                        self.bar.inc(test.seeds_left());
                        line = format!("FAILED {name}\n{line}");
                    }
                }
                test.failed = Some(seed);
                self.print(&line);
                return Some(failure);
            }
        }
        None
    }

    fn print(&self, line: &str) {
        self.bar.suspend(|| print(line));
    }

    fn finish(self) -> u8 {
        self.bar.finish_and_clear();
        let failed = self.tests.iter().filter(|test| test.failed.is_some()).count();
        let stopped = self.tests.iter().filter(|test| test.needs_more()).count();
        let passed = self.tests.len() - failed - stopped;

        print(&format!("{passed} passed, {failed} failed, {stopped} not run to the end"));
        self.left_out.iter().for_each(|what| print(&format!("not checked: {what}")));
        if let Some(first) = self.mishaps.first() {
            let count = self.mishaps.len();
            print(&format!(
                "not counted, since a second run didn't repeat it (1 of {count}): {first}"
            ));
        }
        if let Some(why) = &self.shortage {
            eprintln!(
                "raftcheck: the tests can't go on, even with one job. This says nothing about your Raft: \
                 check the machine's limits (ulimit -a), its memory and the space in TMPDIR.\n{why}"
            );
        }

        match self.fault {
            None if self.shortage.is_none() => 0,
            Some(Fault::Raft | Fault::Endless) => WRONG_RAFT,
            None | Some(Fault::Repetition | Fault::Protocol) => WRONG_PROGRAM,
        }
    }
}

impl Test {
    fn needs_more(&self) -> bool {
        self.failed.is_none() && !(self.seeds.is_empty() && self.abandoned.is_empty())
    }

    fn seeds_left(&self) -> u64 {
        self.seeds.size_hint().0 as u64
    }
}
