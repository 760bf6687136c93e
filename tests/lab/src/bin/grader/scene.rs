//! Follows the progress of a check, and records the part that fails.
//!
//! A check consists of *scenes*, each with new servers, and a scene of *steps*, each of which may
//! call the student's code. Nothing is recorded at first. After a failure, the check runs again,
//! and only the scene that has failed is recorded.
//!
//! A check that searches divides its scenes into named *runs*, such as seeds. Only the run that has
//! failed is repeated.

use std::cell::RefCell;
use std::fmt::Display;
use std::ops::Range;

use harness::record::{Camera, Recorder};
use serde_json::Value;

use crate::common::watch::{Sight, Watcher};
use crate::verdict::fail;
use crate::worker::{Place, Report, only_run};

/// No scene needs a tenth of this with the shipped code, or with a variant.
const STEPS_MAX: u64 = 200_000;

/// Progress is reported after this many steps.
const STRIDE: u64 = 64;

/// A page shows this many events from the start and from the end of a long scene.
const EVENTS_SHOWN: [usize; 2] = [1_000, 5_000];

#[derive(Default)]
struct Progress {
    place: Place,
    /// The scene to record, and the step from which the process may die.
    failed: Option<Place>,
    /// The events that are left out of the recording.
    gap: Range<usize>,
    recorder: Option<Recorder>,
    /// The first line is reserved for the requirement.
    captions: Vec<String>,
}

thread_local! {
    static PROGRESS: RefCell<Progress> = RefCell::default();
}

/// Starts a check. If it has `failed` before, that scene will be recorded.
pub(crate) fn reset(failed: Option<Place>) {
    let gap = EVENTS_SHOWN.iter().sum()..usize::MAX;
    PROGRESS.set(Progress { failed, gap, ..Progress::default() });
}

/// If the recording lacks the end of its scene, prepares for another run that leaves out the middle
/// instead, and returns true.
pub(crate) fn reset_if_too_long() -> bool {
    let [first, last] = EVENTS_SHOWN;
    let count = recorder().map_or(0, |recorder| recorder.count());
    if count > first + last {
        let failed = PROGRESS.take().failed;
        PROGRESS.set(Progress { failed, gap: first..count - last, ..Progress::default() });
    }
    count > first + last
}

/// Starts each of these runs in turn, or only the one that is being repeated.
pub(crate) fn runs<T: Display>(all: impl IntoIterator<Item = T>) -> impl Iterator<Item = T> {
    let is_wanted = |run: &T| only_run().is_none_or(|only| only == run.to_string());
    all.into_iter().filter(is_wanted).inspect(|run| begin_run(run.to_string()))
}

/// Starts a run, which the check must be able to repeat from this name alone.
fn begin_run(name: String) {
    PROGRESS.with_borrow_mut(|progress| progress.place = Place::default());
    Report::Run(name).send();
}

/// Returns what counts the steps of the core's servers, and records them if the scene is recorded.
/// Each start of server 1 begins a scene.
pub(crate) fn watcher() -> Watcher {
    let mut camera = Camera::default();
    Box::new(move |node, sight| {
        if matches!(sight, Sight::Started) && node.raw.id().get() == 1 {
            begin();
            camera = Camera::default();
        }
        if let Some(recorder) = recorder() {
            camera.record(&recorder, node, sight);
        }
        step();
    })
}

/// Starts a scene, and returns a recorder if it is to be recorded.
pub(crate) fn begin() -> Option<Recorder> {
    PROGRESS.with_borrow_mut(|progress| {
        progress.place = Place { scene: progress.place.scene + 1, step: 0 };
        let is_recorded = progress.failed.is_some_and(|at| at.scene == progress.place.scene);
        progress.recorder = is_recorded.then(|| Recorder::without(progress.gap.clone()));
        progress.captions = vec![String::new()];

        Report::At(progress.place).send();
        progress.recorder.clone()
    })
}

/// Returns the recorder of the current scene, if it is recorded.
pub(crate) fn recorder() -> Option<Recorder> {
    PROGRESS.with_borrow(|progress| progress.recorder.clone())
}

/// Counts a step. Call this before the student's code, which may never return.
pub(crate) fn step() {
    let (place, failed) = PROGRESS.with_borrow_mut(|progress| {
        progress.place.step += 1;
        (progress.place, progress.failed)
    });

    if place.step.is_multiple_of(STRIDE) {
        Report::At(place).send();
    }
    if failed.is_some_and(|failed| failed.scene == place.scene && failed.step <= place.step) {
        recording().into_iter().for_each(|recording| Report::Recording(recording).send());
    }
    if place.step == STEPS_MAX {
        fail("the servers never come to rest: they keep sending messages or writing".to_owned());
    }
}

/// Adds a caption for the events that follow.
pub(crate) fn say(caption: &str) {
    PROGRESS.with_borrow_mut(|progress| {
        let Some(recorder) = &progress.recorder else { return };
        progress.captions.extend([String::new(), format!("# {caption}")]);
        recorder.set_line(progress.captions.len());
    });
}

/// Returns what was recorded of the current scene so far.
pub(crate) fn recording() -> Option<Value> {
    PROGRESS.with_borrow(|progress| {
        Some(progress.recorder.as_ref()?.data("", &(progress.captions.join("\n") + "\n")))
    })
}
