//! Runs `play` and `mutants` as a user would.

use std::fs;
use std::io::Write;
use std::process::{Command, Stdio};

use harness::script::{Options, run_text};

/// Types lines into `play`, and returns what it prints.
fn typed(arguments: &[&str], lines: &str) -> String {
    let mut program = Command::new(env!("CARGO_BIN_EXE_play"))
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("the program runs");
    program.stdin.take().expect("a pipe").write_all(lines.as_bytes()).expect("it reads");
    let output = program.wait_with_output().expect("it ends");
    assert!(output.status.success());
    String::from_utf8(output.stdout).expect("text")
}

#[test]
fn commands_are_answered_as_they_are_typed_and_can_be_saved() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("mine.txt");
    let lines = "# Node 1 asks for votes.\nadd-nodes 3 voters=(1,2,3) index=10\ncampaign\nfly\ncampaign 1\n\
                 propose-conf-change 1\nv4\nstate 1\nsave ";
    let printed = typed(&[], &format!("{lines}{}\n", path.display()));
    let answers: Vec<&str> = printed.lines().skip(1).collect();
    let expected = [
        "> > ok",
        "> campaign: argument 1 is missing. Write `campaign N`",
        "> unknown command. `help` lists the commands",
        "> ok",
        "> changes: raft proposal dropped",
        "> n1@1 candidate last=10@1 commit=10 applied=10",
        "> ok",
        "> ",
    ];
    assert_eq!(answers, expected);
    let saved = fs::read_to_string(&path).expect("a script");
    assert!(saved.starts_with("# Node 1 asks for votes.\nadd-nodes 3 "), "{saved}");
    assert!(run_text(&saved, &Options::default()).passed(), "{saved}");
    assert_eq!(saved.matches("\n----\n").count(), 4, "{saved}");
}

#[test]
fn typed_commands_may_have_any_line_ends_and_spaces() {
    let lines =
        "# A test.\nadd-nodes 1 voters=(1) index=3\npropose-conf-change 1\nv2 v3\nstate 1\n";
    let plain = typed(&[], lines);
    assert!(plain.contains("follower"), "{plain}");

    for (from, to) in
        [("\n", "\r"), ("\n", "\r\n"), (" ", "\u{a0}"), (" ", "\t"), ("#", "\u{feff}#")]
    {
        assert_eq!(typed(&[], &lines.replace(from, to)), plain, "{to:?}");
    }
}

#[test]
fn playing_an_empty_file_says_so() {
    let file = tempfile::NamedTempFile::new().expect("a file");
    assert!(typed(&[file.path().to_str().expect("text")], "").contains("the file has no commands"));
}

#[test]
fn a_script_is_played_step_by_step_and_can_be_interrupted() {
    let printed = typed(&["election/one_vote_a_term"], "\n\n\ncampaign 2\nrest\n");
    assert!(printed.contains("\n[campaign 1]> ok\n[process-ready 1]> ok\n"), "{printed}");
    // Node 2 has voted for itself, so the script takes a different course.
    let differs =
        "The output differs from the script:\n  Ready MustSync=true:\n- HardState Term:1 Vote:1";
    assert!(printed.contains(differs), "{printed}");
    assert!(printed.ends_with("\n[restart 2]> "), "{printed}");
}

#[test]
fn selecting_an_unknown_bug_is_an_error() {
    for option in ["--only", "--list"] {
        let output = Command::new(env!("CARGO_BIN_EXE_mutants")).args([option, "typo"]).output();
        let output = output.expect("the program starts");
        assert_eq!(output.status.code(), Some(2), "{output:?}");
        assert!(output.stderr.ends_with(b" typo\n"), "{output:?}");
    }
}

#[test]
fn a_mistyped_command_gets_advice() {
    for (lines, advice) in [
        ("help", "stores 3 "),
        ("stores 3\nhelp", "power-off N "),
        ("add-nodes 1\nhelp", "stabilize [IDS] "),
        ("kill 2", "Begin with `stores 3`"),
        ("stores 3\ncrash 2", "Did you mean `kill N`?"),
        ("stores 3\nput x 5", "Did you mean `set N KEY VALUE`?"),
        ("stores 3\nPartiton 1", "Did you mean `partition IDS`?"),
        ("stores 3\nset x 5", "x is not a server such as 2 or n2. Write `set N KEY VALUE`"),
        ("stores 3\nkill n2\nstate", "n2 is stopped"),
        ("stores 3\nkill n9", "there is no store n9"),
        ("add-nodes 1\nkill 1", "Did you mean `crash N`?"),
    ] {
        let printed = typed(&[], &format!("{lines}\n"));
        assert!(printed.contains(advice), "{lines}: {printed}");
    }
}
