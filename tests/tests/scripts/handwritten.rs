//! A rewrite runs every command of a handwritten script, or fails and leaves the file alone.

use std::fs;

use harness::lab::live;
use harness::script::{
    FileReport, FileVerdict, Options, Play, run_file, run_text, without_outputs,
};

/// Returns the report, and the file afterwards.
fn rewrite(text: &str) -> (FileReport, String) {
    let file = tempfile::NamedTempFile::new().expect("a file");
    fs::write(&file, text).expect("there is room");
    let report = run_file(file.path(), &Options { rewrite: true, ..Options::default() });
    (report.expect("it is readable"), fs::read_to_string(&file).expect("it is readable"))
}

#[test]
fn the_scripts_of_the_manual_run() {
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/study/lab-scripts.md");
    let page = fs::read_to_string(page).expect("the page exists");
    let blocks: Vec<_> = page
        .split("```")
        .filter_map(|it| it.strip_prefix("text\n"))
        .filter(|it| it.starts_with('#'))
        .collect();
    assert!(blocks.len() >= 2);

    for script in blocks {
        // The lab's editor adds the separators itself.
        let typed = || script.replace('\n', "\n----\n\n").replacen("----\n\n", "", 1);
        let file = if script.contains("----") { without_outputs(script) } else { typed() };
        let (report, filled) = rewrite(&file);
        assert_eq!(report.verdict, FileVerdict::Rewritten, "{script}");
        assert!(filled == script || filled.contains("answers set x 1: done"), "{filled}");
        assert!(run_text(&filled, &Options::default()).passed(), "{filled}");
    }
}

#[test]
fn a_mistake_is_named_and_the_file_is_left_alone() {
    for (text, why) in [
        ("stores 3\nkill 1\n----\n", ":1: stores has no separator before \"kill 1\""),
        (
            "add-nodes 1\n\n# Next.\nstate\n----\n",
            ":1: add-nodes has no separator before \"state\"",
        ),
        ("simple\nv1\nsimple\nv2\n----\n", ":1: simple has no separator before \"simple\""),
        ("stores 3\n----\nstate\n----\n", ":1: stores has a separator in its output"),
        ("vote\n----\n----\n\nvote\n----\n", ":1: vote has a separator in its output"),
        ("stores 3\n----\nkill 1\n", ":1: stores has \"kill 1\" in its output"),
        ("add-nodes 1\n----\nok\nstabilize\n", ":1: add-nodes has \"stabilize\" in its output"),
        ("vote\n----\n# Next.\n\nvote\n----\n", ":1: vote has \"# Next.\" in its output"),
        ("store 3\n----\n\ncampaign 1\n----\n", ":1: store was not run: unknown command"),
        ("log-level none\n----\n\nstabilise\n----\n", ":4: stabilise was not run"),
        ("simple\nv1\n----\n\nleave\n----\n", ":5: leave was not run"),
        ("leave-joint\nleave-joint\n----\n", ":1: leave-joint was not run"),
        ("leave-joint\nv1\n----\n", ":1: leave-joint was not run"),
        ("propose-conf-change 1\nstabilize\n----\n", "not run: unknown input: stabilize"),
        ("propose-conf-change 1 v1=true\nv2 v3\n----\n", "not run: v1 conf change"),
        ("add-nodes 1 voters=(1)\n----\n", "not run: index must be"),
        ("add-nodes 1 read-only=yes\n----\n", "not run: invalid read-only"),
        ("log-level loud\n----\n", "not run: log levels"),
        ("vote cfg=(1,2) votes=(y)\n----\n", "not run: error: mismatched"),
        ("stores 3\n----\n\nkill 4\n----\n", ":4: kill: there is no store 4"),
    ] {
        let (report, after) = rewrite(text);
        assert!(!report.passed() && report.to_string().contains(why), "{text}{report}");
        assert_eq!(after, text);
    }
}

#[test]
fn a_script_may_expect_a_complaint_and_have_comments_as_input() {
    let text = "fly\n----\nunknown command\n\nadd-nodes 1\n# Alone.\n----\n";
    assert_eq!(rewrite(text).1, format!("{text}ok\n"));
}

#[test]
fn the_lab_and_play_drop_no_commands_either() {
    for text in ["stores 3\n----\nstate\n----\n", "stores 3\nstate\n----\n"] {
        assert!(live::run("", text)["wrong"].is_string(), "{text}");
        assert!(Play::of(text).is_err(), "{text}");
    }
}
