//! Runs the stories and other scripts for the lab.

pub mod continued;

use std::fs::read_to_string;
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::Recorder;
use crate::script::{Options, run_text};
use continued::ContinuedRun;
use raftkv_source::mutants::Mutant;

/// Runs a script. The recording also contains the script with its actual `outputs`, and any
/// errors in `wrong`.
#[must_use]
pub fn run(title: &str, text: &str) -> Value {
    record(title, text, &Recorder::default())
}

/// Like [`run`], with a new recorder that the caller provides.
#[must_use]
pub fn record(title: &str, text: &str, recorder: &Recorder) -> Value {
    ContinuedRun::start(title, text, recorder).1
}

/// The stories in the menu. Links may name one by its position, so new ones go to the end.
pub const STORIES: [(&str, &str); 23] = [
    ("An election, and the first write", "stories/election"),
    ("One write: propose, Ready, apply, notify", "stories/write"),
    ("The deposed leader whose write succeeds", "stories/deposed_leader"),
    ("The command that was replaced: StaleCommand", "stories/replaced_command"),
    ("The snapshot that overtakes a proposal: unknown", "stories/overtaken"),
    ("The retry that is executed only once", "stories/duplicate"),
    ("The split vote", "scripts/election/split_vote"),
    ("Figure 7: six logs become one", "scripts/log/figure_7"),
    ("Figure 8: a majority is not enough", "stories/figure_8"),
    ("Figure 8, with an entry of the new term", "stories/figure_8_settled"),
    ("The server that returns and disrupts", "scripts/election/prevote_without"),
    ("The server that asks before it disrupts", "scripts/election/prevote_returns_quietly"),
    ("The vote that was not yet on disk", "stories/unsynced_vote"),
    ("From three members to five", "scripts/membership/three_to_five"),
    ("The read that an old leader must not answer", "stories/stale_read"),
    ("The write behind a split: EpochNotMatch", "stories/split"),
    ("A region moves to another store", "stories/move"),
    ("A transaction across two regions", "stories/transaction"),
    ("The leader crashes", "stories/leader_crashes"),
    ("2 | 3: the network splits", "stories/two_three"),
    ("The entry that was not yet on disk", "stories/power_failure"),
    ("Batching: three writes share one sync", "stories/batching"),
    ("The follower that needs a snapshot", "stories/snapshot"),
];

/// The course shows these scripts of the core.
const OTHER_TITLES: [(&str, &str); 2] = [
    ("Figure 8: a majority is not enough", "scripts/commit/figure_8_overwritten"),
    ("Figure 8, with an entry of the new term", "scripts/commit/figure_8_settled"),
];

/// Returns the title of a story, or just the name for other scripts.
#[must_use]
pub fn title(script: &Path) -> String {
    let is_it = |name: &str| script.with_extension("").ends_with(name);
    let story = STORIES
        .iter()
        .chain(&OTHER_TITLES)
        .find(|(_, name)| is_it(name))
        .map(|(title, _)| (*title).to_owned());
    let name = || script.file_stem().unwrap_or_default().to_string_lossy().replace('_', " ");
    story.unwrap_or_else(name)
}

pub fn stories() -> Result<Vec<Value>, String> {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut runs = Vec::new();
    for (title, name) in STORIES {
        let mut run = watch(title, &tests.join(name).with_extension("txt"))?;
        run["name"] = name.into();
        runs.push(run);
    }
    Ok(runs)
}

/// Returns the story that shows what a rule is for, unless a script of the core does.
#[must_use]
pub fn story_of(rule: &Mutant) -> Option<PathBuf> {
    let caught_by = |suite: &str| rule.caught.iter().find(|caught| caught.suite == suite);
    let has_script = caught_by("scripts").is_some_and(|it| it.what.starts_with("tests/scripts"));
    let title = &caught_by("stories").filter(|_| !has_script)?.what;
    let (_, name) = STORIES.iter().find(|(known, _)| known == title)?;
    Some(Path::new(env!("CARGO_MANIFEST_DIR")).join(name).with_extension("txt"))
}

/// Runs a script, and reports any difference from the expected output.
pub fn watch(title: &str, script: &Path) -> Result<Value, String> {
    let source = script.display();
    let text = read_to_string(script).map_err(|e| format!("{source}: {e}"))?;
    let first = run_text(&text, &Options::default()).first;
    let run = run(title, &text);
    if run["events"].as_array().is_none_or(Vec::is_empty) {
        let reason = first.map_or("it has no servers".to_owned(), |first| first.what);
        return Err(format!("{source}: nothing to show: {reason}"));
    }
    if let Some(first) = first {
        eprintln!("lab: {source}:{}: {}", first.line, first.what);
    }
    Ok(run)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_runs_again_in_the_same_way_and_can_be_saved_as_a_test() {
        let session = [
            "stores 3",
            "run until=leader",
            "set leader x 1",
            "run 5ms",
            "cut 1 2 3",
            "get 1 x",
            "hold 2->3",
            "run 200ms",
            "power-off 2",
            "slow-disk 3 20ms",
            "heal",
            "start 2",
            "run 300ms",
            "set leader x 2",
            "run 50ms",
            "drop 1->2",
            "transfer 3",
            "get 2 x",
            "run 50ms",
            "state",
        ];
        let script: String = session.map(|line| format!("{line}\n----\n\n")).concat();
        let run = super::run("", &script);
        assert_eq!((&run["wrong"], &run), (&Value::Null, &super::run("", &script)));
        let saved = run["outputs"].as_str().expect("a script");
        assert!(saved.contains("answers set x 2: done"), "{saved}");
        let again = crate::script::run_text(saved, &Options::default());
        assert!(again.passed(), "{again:?}");
    }

    #[test]
    fn a_server_campaigns_when_its_timer_runs_out() {
        let stores = "stores 3\n----\n\nrun until=leader\n----";
        let core = "add-nodes 1 voters=(1,2) index=10\n----\n\ntick 1 9\n----";
        for (script, clock) in [(stores, "time"), (core, "ticks")] {
            let run = super::run("", script);
            let events = run["events"].as_array().expect("events");
            let ended = events.iter().find(|event| event["timeout"] == true).expect("a timeout");
            let id = ended["server"].to_string();
            let mut timers = events.iter().map(|event| &event["states"][&id]["timer"][1]);
            let end = timers.find(|end| !end.is_null()).expect("a timer");
            if clock == "time" {
                assert_eq!(end, &ended[clock]);
            }
            assert!(end.as_u64() <= ended[clock].as_u64(), "{end} is after {ended}");
        }
    }
}
