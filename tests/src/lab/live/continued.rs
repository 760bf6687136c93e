//! A run that goes on after its script has ended, without being replayed.

use serde_json::{Value, json};

use crate::cluster::SimCluster;
use crate::record::Recorder;
use crate::script::{Options, Runner, without_outputs};

/// The servers of a script that has run, and their recording.
pub struct ContinuedRun {
    runner: Runner,
    recorder: Recorder,
}

impl ContinuedRun {
    /// Runs a script, and also returns what [`super::record`] does.
    #[must_use]
    pub fn start(title: &str, text: &str, recorder: &Recorder) -> (ContinuedRun, Value) {
        let text = without_outputs(text);
        let options = Options { rewrite: true, ..Options::default() };
        let mut runner = Runner::new(options, Some(recorder.clone()));
        let outcome = runner.run(&text, 0);

        let mut data = recorder.data(title, &text);
        data["wrong"] = outcome.first.map(|first| first.what).into();
        data["outputs"] = outcome.rewritten.unwrap_or(text).into();
        if let Some(advice) = runner.advice() {
            data["advice"] = advice.into();
        }

        let run = ContinuedRun { runner, recorder: recorder.clone() };
        run.add_clock(&mut data);
        (run, data)
    }

    /// Runs `text` as if it followed this many lines of the script, and returns what is new.
    ///
    /// A command on the same line as the previous one counts as a part of that. So a page can
    /// lengthen a `run until=` in every frame, and its script still has the same run and limits.
    pub fn go_on(&mut self, lines_before: usize, text: &str) -> Value {
        let bookmark = self.recorder.bookmark();
        let outcome = self.runner.run(text, lines_before);

        let mut news = self.recorder.news(&bookmark);
        news["wrong"] = outcome.first.map(|first| first.what).into();
        self.add_clock(&mut news);
        news
    }

    /// Adds the time, and when each message in flight is due. Only stores have a clock.
    fn add_clock(&self, data: &mut Value) {
        let Some(world) = self.runner.cluster().map(SimCluster::world) else { return };
        let due =
            world.arrivals().map(|(message, at)| (self.recorder.place(message).to_string(), at));
        data["clock"] = json!({ "now": world.now(), "due": due.collect::<Value>() });
    }
}
