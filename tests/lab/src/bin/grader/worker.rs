//! Runs checks in a process of their own, and reports to the supervisor on the standard output.

use std::cell::RefCell;
use std::io::Write as _;
use std::panic::{self, PanicHookInfo};
use std::sync::OnceLock;

use rustix::process::{Resource, Rlimit, setrlimit};
use serde_json::{Value, json};

use crate::verdict::Failure;
use crate::{checks, common, scene};

/// Tells reports from what the student's code prints.
const MARK: &str = "\u{1}grader ";

/// An endless loop that allocates must not exhaust the machine.
const MEMORY_BYTES_MAX: u64 = 1 << 30;

static IS_THOROUGH: OnceLock<bool> = OnceLock::new();
static ONLY_RUN: OnceLock<Option<String>> = OnceLock::new();

thread_local! {
    static PANIC: RefCell<Option<Fault>> = const { RefCell::new(None) };
}

/// How far a check has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Place {
    pub(crate) scene: u64,
    pub(crate) step: u64,
}

/// Why a check has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Fault {
    pub(crate) what: String,
    /// The file and line of a panic.
    pub(crate) panic: Option<(String, usize)>,
}

/// A line from the worker to the supervisor.
#[derive(Debug)]
pub(crate) enum Report {
    Starts(String),
    Run(String),
    At(Place),
    Recording(Value),
    Failed(Fault),
    Passed,
}

impl Report {
    pub(crate) fn send(self) {
        let value = match self {
            Report::Starts(check) => json!(["starts", check]),
            Report::Run(name) => json!(["run", name]),
            Report::At(place) => json!(["at", place.scene, place.step]),
            Report::Recording(recording) => Value::Array(vec!["recording".into(), recording]),
            Report::Failed(fault) => json!(["failed", fault.what, fault.panic]),
            Report::Passed => json!(["passed"]),
        };

        let line = format!("{MARK}{value}\n");
        if std::io::stdout().write_all(line.as_bytes()).is_err() {
            // The supervisor is gone.
            std::process::exit(2);
        }
    }

    /// Splits a line into what the student's code has printed, and the report after it.
    pub(crate) fn parse(line: &str) -> (&str, Option<Report>) {
        let Some((printed, report)) = line.split_once(MARK) else { return (line, None) };
        (printed, serde_json::from_str(report).ok().and_then(Report::from_json))
    }

    fn from_json(mut value: Value) -> Option<Report> {
        let text = |value: &Value| value.as_str().map(str::to_owned);
        Some(match value[0].as_str()? {
            "starts" => Report::Starts(text(&value[1])?),
            "run" => Report::Run(text(&value[1])?),
            "at" => Report::At(Place { scene: value[1].as_u64()?, step: value[2].as_u64()? }),
            "recording" => Report::Recording(value[1].take()),
            "failed" => {
                let line = value[2][1].as_u64().map(|line| line as usize);
                Report::Failed(Fault {
                    what: text(&value[1])?,
                    panic: text(&value[2][0]).zip(line),
                })
            }
            "passed" => Report::Passed,
            _ => return None,
        })
    }
}

/// Returns whether checks should take the time for a much larger search.
pub(crate) fn is_thorough() -> bool {
    IS_THOROUGH.get() == Some(&true)
}

/// Returns the name of the run to repeat, if the check is to skip all others.
pub(crate) fn only_run() -> Option<&'static str> {
    ONLY_RUN.get()?.as_deref()
}

/// Runs checks up to the first failure, and records the scene that has `failed` before.
pub(crate) fn run(
    names: &[String],
    only_run: Option<String>,
    failed: Option<Place>,
    is_thorough: bool,
) -> Result<(), String> {
    // Not all systems support these limits, and the supervisor also stops a worker that is stuck.
    for (resource, bytes) in [(Resource::Data, MEMORY_BYTES_MAX), (Resource::Core, 0)] {
        let _ = setrlimit(resource, Rlimit { current: Some(bytes), maximum: Some(bytes) });
    }
    IS_THOROUGH.get_or_init(|| is_thorough);
    ONLY_RUN.get_or_init(|| only_run);
    common::watch::WATCHER.set(Some(scene::watcher()));
    panic::set_hook(Box::new(|info| PANIC.set(Some(describe(info)))));

    for name in names {
        let check = checks::by_name(name).ok_or_else(|| format!("there is no check {name}"))?;
        Report::Starts(name.clone()).send();
        scene::reset(failed);
        let mut outcome = panic::catch_unwind(check);
        if outcome.is_err() && scene::reset_if_too_long() {
            outcome = panic::catch_unwind(check);
        }
        let Err(payload) = outcome else { continue };

        let fault = match payload.downcast::<Failure>() {
            Ok(failure) => Fault { what: failure.0, panic: None },
            Err(_) => PANIC.take().ok_or("a panic has no message")?,
        };
        scene::recording().into_iter().for_each(|recording| Report::Recording(recording).send());
        Report::Failed(fault).send();
        return Ok(());
    }
    Report::Passed.send();
    Ok(())
}

fn describe(info: &PanicHookInfo<'_>) -> Fault {
    let what = info.payload_as_str().unwrap_or("no message").to_owned();
    // The path of an included file leads through the grader's own folder.
    let file = |path: &str| path.rsplit("../").next().unwrap_or(path).to_owned();
    Fault { what, panic: info.location().map(|at| (file(at.file()), at.line() as usize)) }
}
