//! Starts workers and watches them, so that code that never returns or crashes gets a verdict too.

use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader, PipeReader, Read};
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError, SyncSender};
use std::time::Duration;

use course::blame::Outcome;
use course::stages::Function;
use course::switch::{CALLED, KEPT};
use serde_json::Value;

use crate::worker::{Fault, Place, Report};

/// A worker reports every few milliseconds. It counts as stuck after repeated runs with a silence this long.
const PATIENCE: Duration = Duration::from_secs(1);

/// How often a check starts over after a silence at the same place, if that run passes alone.
const RETRIES_MAX: usize = 2;

/// For a worker that records a failure after which it is known to go on.
const RECORDING_PATIENCE: Duration = Duration::from_secs(60);

/// Of what the student's code prints, only the last lines are kept.
const PRINTED_LINES_MAX: usize = 40;
const PRINTED_CHARS_MAX: usize = 400;

/// Longer than any recording.
const LINE_BYTES_MAX: u64 = 32 << 20;

/// The first check that has failed.
#[derive(Debug)]
pub(crate) struct Failed {
    pub(crate) check: String,
    pub(crate) fault: Fault,
    /// The scene that has failed. It is missing if the check has passed when it ran again.
    pub(crate) recording: Option<Value>,
    /// The end of what the student's code has printed in that scene.
    pub(crate) printed: Vec<String>,
    /// The functions with a switch that have run.
    pub(crate) called: Vec<String>,
    /// The run that has failed, if the check has several.
    run: Option<String>,
    /// The scene, and the first step after which the worker may not have reported its failure.
    place: Place,
    is_stuck: bool,
}

/// What a worker is started for.
#[derive(Clone, Copy)]
enum Job<'a> {
    Grade(&'a [&'a str]),
    /// Records the scene that has failed before.
    Record(&'a Failed),
    /// Repeats a failed run with the shipped version of all functions but these, as [`KEPT`] lists them.
    Keep(&'a Failed, &'a [String]),
}

/// Runs checks up to the first failure, and returns it with its recording.
pub(crate) fn first_failure(checks: &[&str], is_thorough: bool) -> io::Result<Option<Failed>> {
    let mut left = checks;
    let mut silences = Vec::new();
    while let Some(first) = work(Job::Grade(left), is_thorough)? {
        if let Some(again) = work_patiently(Job::Record(&first), is_thorough)? {
            return Ok(Some(again));
        }

        let here = (first.check.clone(), first.run.clone(), first.place);
        if !first.is_stuck || silences.iter().filter(|it| **it == here).count() == RETRIES_MAX {
            return Ok(Some(first));
        }

        // The machine was busy, so the check starts over.
        silences.push(here);
        left = &left[left.iter().position(|check| *check == first.check).unwrap_or(0)..];
    }
    Ok(None)
}

/// Repeats a failed run with only these of the student's functions, and compares the results.
pub(crate) fn trial(failed: &Failed, kept: &[Function], is_thorough: bool) -> io::Result<Outcome> {
    let kept: Vec<String> = kept.iter().map(Function::to_string).collect();
    let symptom = |it: &Failed| (it.place.scene, it.fault.clone());
    Ok(match work_patiently(Job::Keep(failed, &kept), is_thorough)? {
        None => Outcome::Passes,
        Some(again) if symptom(&again) == symptom(failed) => Outcome::FailsAlike,
        Some(_) => Outcome::FailsOtherwise,
    })
}

/// Returns the suspect that was called last, if a search's failed run passes with the shipped
/// version from that call on. Unlike in a [`trial`], the run can't take another course before then.
pub(crate) fn try_last_call(
    failed: &Failed,
    suspects: &[Function],
    is_thorough: bool,
) -> io::Result<Option<Function>> {
    if failed.run.is_none() || failed.is_stuck || suspects.len() < 2 {
        return Ok(None);
    }
    let repeat = |limited: &[Function], calls: usize| {
        let limits = limited.iter().map(|function| format!("{function}<{calls}"));
        let kept: Vec<String> = limits.chain(failed.called.iter().cloned()).collect();
        work_patiently(Job::Keep(failed, &kept), is_thorough)
    };

    let calls = repeat(suspects, usize::MAX)?.map(|again| again.called).unwrap_or_default();
    let suspect = |name: &String| suspects.iter().copied().find(|it| it.to_string() == *name);
    let mut calls = calls.iter().filter_map(suspect);
    let Some(last) = calls.next_back() else { return Ok(None) };

    let earlier = calls.filter(|it| *it == last).count();
    Ok(repeat(&[last], earlier)?.is_none().then_some(last))
}

/// Tries again after a silence, which may only mean that the machine was busy.
fn work_patiently(job: Job<'_>, is_thorough: bool) -> io::Result<Option<Failed>> {
    match work(job, is_thorough)? {
        Some(Failed { is_stuck: true, .. }) => work(job, is_thorough),
        result => Ok(result),
    }
}

/// Does a job in a new process.
fn work(job: Job<'_>, is_thorough: bool) -> io::Result<Option<Failed>> {
    let (output, input) = io::pipe()?;
    let mut command = Command::new(std::env::current_exe()?);
    command.arg("--worker").args(is_thorough.then_some("--thorough"));
    if let Job::Record(failed) | Job::Keep(failed, _) = job {
        command.arg(&failed.check).args(failed.run.iter().map(|run| format!("--run={run}")));
    }
    match job {
        Job::Grade(checks) => command.args(checks),
        Job::Record(Failed { place, .. }) => {
            command.arg("--record").args([place.scene, place.step].map(|n| n.to_string()))
        }
        Job::Keep(_, kept) => command.env(KEPT, kept.join(",")),
    };
    let mut child =
        command.stdin(Stdio::null()).stdout(input.try_clone()?).stderr(input).spawn()?;
    drop(command);

    let may_hang = !matches!(job, Job::Record(Failed { is_stuck: false, .. }));
    let patience = if may_hang { PATIENCE } else { RECORDING_PATIENCE };
    let (sender, reports) = mpsc::sync_channel(16);
    let reader = std::thread::spawn(move || read(output, &sender));
    let (mut check, mut place, mut recording) = (None, Place::default(), None);
    let mut run = None;
    let end = loop {
        match reports.recv_timeout(patience) {
            Ok(Report::Starts(next)) => (check, run, place) = (Some(next), None, Place::default()),
            Ok(Report::Run(next)) => run = Some(next),
            Ok(Report::At(next)) => place = next,
            Ok(Report::Recording(next)) => recording = Some(next),
            Ok(Report::Failed(fault)) => break Ok(Some(fault)),
            Ok(Report::Passed) => break Ok(None),
            // The student's code hasn't run yet.
            Err(RecvTimeoutError::Timeout) if check.is_none() => {}
            Err(silence) => break Err(silence),
        }
    };

    drop(reports);
    child.kill()?;
    child.wait()?;
    let (mut printed, called) = reader.join().unwrap_or_default();

    let is_stuck = matches!(end, Err(RecvTimeoutError::Timeout));
    let fault = match end {
        Ok(None) => return Ok(None),
        Ok(Some(fault)) => {
            place.step = u64::MAX;
            fault
        }
        Err(_) => Fault { what: cause_of_death(is_stuck, &mut printed).to_owned(), panic: None },
    };
    let check = check.ok_or_else(|| io::Error::other(printed.join("\n")))?;
    Ok(Some(Failed { check, fault, recording, printed, called, run, place, is_stuck }))
}

/// Passes on the reports of a worker. Returns the other lines of its last scene, and the functions
/// that have run.
fn read(output: PipeReader, reports: &SyncSender<Report>) -> (Vec<String>, Vec<String>) {
    let mut output = BufReader::new(output);
    let mut printed = VecDeque::new();
    let mut called = Vec::new();
    let mut line = Vec::new();
    while output.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut line).is_ok_and(|n| n > 0) {
        let text = String::from_utf8_lossy(&line);
        let (mut own, report) = Report::parse(&text);
        if let Some((before, function)) = own.split_once(CALLED) {
            called.push(function.trim_end().to_owned());
            own = before;
        }
        if !own.trim().is_empty() {
            printed.push_back(own.trim_end().chars().take(PRINTED_CHARS_MAX).collect());
        }
        if printed.len() > PRINTED_LINES_MAX {
            printed.pop_front();
        }

        if matches!(report, Some(Report::At(Place { step: 0, .. }))) {
            printed.clear();
        }
        if report.is_some_and(|report| reports.send(report).is_err()) {
            break;
        }
        line.clear();
    }
    (printed.into(), called)
}

/// Says why a worker has ended without a result, and removes the runtime's own words for it.
fn cause_of_death(is_stuck: bool, printed: &mut Vec<String>) -> &'static str {
    if is_stuck {
        return "a server hangs: there is an endless loop in your code, or in a caller that relies on its effect";
    }

    let causes = [
        ("has overflowed its stack", "the stack overflows: there must be an endless recursion"),
        (
            "memory allocation of",
            "a server takes more than 1 GiB: look for an endless loop in your code, or in a caller that relies on its effect",
        ),
    ];
    for (sign, cause) in causes {
        if let Some(at) = printed.iter().position(|line| line.contains(sign)) {
            printed.truncate(at);
            return cause;
        }
    }
    "the code ends the process"
}
