//! Starts workers and watches them, so that code that never returns or crashes gets a verdict too.

use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader, PipeReader, Read};
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError, SyncSender};
use std::time::Duration;

use serde_json::Value;

use crate::worker::{Fault, Place, Report};

/// A worker reports every few milliseconds. It counts as stuck after two runs with a silence this long.
const PATIENCE: Duration = Duration::from_secs(1);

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
    /// The scene, and the first step after which the worker may not have reported its failure.
    place: Place,
    is_stuck: bool,
}

/// Runs checks up to the first failure, and returns it with its recording.
pub(crate) fn first_failure(checks: &[&str], is_thorough: bool) -> io::Result<Option<Failed>> {
    let mut left = checks;
    while let Some(first) = work(left, None, is_thorough)? {
        match work(&[&first.check], Some(&first), is_thorough)? {
            Some(again) => return Ok(Some(again)),
            // The machine was busy. The check has passed now, so we continue after it.
            None if first.is_stuck => {
                let done = left.iter().position(|check| *check == first.check);
                left = &left[done.map_or(0, |at| at + 1)..];
            }
            None => return Ok(Some(first)),
        }
    }
    Ok(None)
}

/// Runs checks in a new process, which records the scene that has `failed` before.
fn work(checks: &[&str], failed: Option<&Failed>, is_thorough: bool) -> io::Result<Option<Failed>> {
    let (output, input) = io::pipe()?;
    let mut command = Command::new(std::env::current_exe()?);
    command.arg("--worker").args(checks).args(is_thorough.then_some("--thorough"));
    command.args(
        failed
            .map(|failed| failed.place)
            .iter()
            .flat_map(|at| ["--record".to_owned(), at.scene.to_string(), at.step.to_string()]),
    );
    let mut child =
        command.stdin(Stdio::null()).stdout(input.try_clone()?).stderr(input).spawn()?;
    drop(command);

    let may_hang = failed.is_none_or(|failed| failed.is_stuck);
    let patience = if may_hang { PATIENCE } else { RECORDING_PATIENCE };
    let (sender, reports) = mpsc::sync_channel(16);
    let reader = std::thread::spawn(move || read(output, &sender));
    let (mut check, mut place, mut recording) = (None, Place::default(), None);
    let end = loop {
        match reports.recv_timeout(patience) {
            Ok(Report::Starts(next)) => (check, place) = (Some(next), Place::default()),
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
    let mut printed = reader.join().unwrap_or_default();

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
    Ok(Some(Failed { check, fault, recording, printed, place, is_stuck }))
}

/// Passes on the reports of a worker, and returns the other lines of its last scene.
fn read(output: PipeReader, reports: &SyncSender<Report>) -> Vec<String> {
    let mut output = BufReader::new(output);
    let mut printed = VecDeque::new();
    let mut line = Vec::new();
    while output.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut line).is_ok_and(|n| n > 0) {
        let text = String::from_utf8_lossy(&line);
        let (own, report) = Report::parse(&text);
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
    printed.into()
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
