//! What a user of `raftcheck` is told about a program, and with which exit code.

use std::io::Write;
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

/// The start of a shell script that greets, and then reads `start`.
const GREETS: &str = r#"read call; echo '{"protocol": 1}'; read call;"#;

/// Runs `raftcheck`, and checks its exit code and the words in its output.
#[track_caller]
fn assert_says(arguments: &[&str], code: i32, words: &[&str]) {
    // Each failure leaves a page.
    let pages = TempDir::new().expect("a directory");
    let mut command = Command::new(env!("CARGO_BIN_EXE_raftcheck"));
    command.args(arguments).env("TMPDIR", pages.path()).env_remove("PYTHONDONTWRITEBYTECODE");
    let output = command.output().expect("it runs");

    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(words.iter().all(|word| said.contains(word)), "{words:?} in:\n{said}");
    assert_eq!(output.status.code(), Some(code), "{said}");
}

/// Like [`assert_says`], for the Python example with each `old` text replaced by a `new` one.
#[track_caller]
fn assert_python(changes: &[[&str; 2]], arguments: &[&str], code: i32, words: &[&str]) {
    // A version manager's wrapper may take longer to start than Python itself.
    let path = ["-c", "import sys; print(end=sys.executable)"];
    let Ok(python) = Command::new("python3").args(path).output() else {
        // The test runner would swallow an `eprintln!`.
        return writeln!(std::io::stderr(), "NOT INSTALLED: python3").expect("written");
    };
    let python = str::from_utf8(&python.stdout).expect("a plain path");

    let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples");
    let mut text = std::fs::read_to_string(examples.join("figure_2.py")).expect("the example");
    for [old, new] in changes {
        assert!(text.contains(old), "{old}");
        text = text.replace(old, new);
    }

    let dir = TempDir::new().expect("a directory");
    let script = dir.path().join("raft.py");
    std::fs::write(&script, text).expect("written");
    std::fs::copy(examples.join("raftcheck.py"), dir.path().join("raftcheck.py")).expect("copied");
    let command = ["--timeout", "60", "--", python, "-S", script.to_str().expect("a plain path")];
    assert_says(&[arguments, &command].concat(), code, words);
}

#[test]
fn each_breach_of_the_protocol_has_its_cause() {
    for (script, words) in [
        (
            "echo 'my log line'; cat",
            ["other than a reply during `start`: my log line", "standard error"],
        ),
        (r#"echo '{"effects": ['; cat"#, ["broken JSON", r#"The line is: {"effects": ["#]),
        (r#"echo "{'term': 1}"; cat"#, ["broken JSON", "standard error"]),
        ("exec >&-; cat >&2", ["closes its standard output", "`start`"]),
        (r#"echo '{"efects": []}'; cat"#, ["unknown field `efects`", "`effects`"]),
        (r#"echo '{"effects": [{"write": {"file": "a", "data": "?"}}]}'; cat"#, ["n1", "Base64"]),
        (r"printf '{}\n{}\n'; cat", ["n1", "a second line"]),
        (r"yes | tr -d '\n'", ["n1", "more than 16 MiB"]),
        (
            "echo 'out of luck' >&2; exit 3",
            ["ends with exit status: 3 during `start`", "out of luck"],
        ),
    ] {
        let script = format!("{GREETS} {script}");
        assert_says(&["--timeout", "60", "--", "sh", "-c", &script], 2, &words);
    }
}

#[test]
fn a_wrong_command_or_greeting_runs_no_test() {
    assert_says(&["--", "./no-such-program"], 2, &["can't be run"]);
    assert_says(&["--", "cat"], 2, &["`hello`", "unknown field `call`"]);
    assert_says(
        &["--", "sh", "-c", r#"echo '{"protocol": 2}'; cat >&2"#],
        2,
        &[r#""protocol": 1"#],
    );
    assert_says(&["--timeout", "1", "--", "sleep", "60"], 2, &["`hello`", "flush"]);
    assert_says(&["figure_9", "--", "cat"], 2, &["no test has \"figure_9\""]);
    assert_says(&["2c", "--", "sh", "-c", GREETS], 2, &["need snapshots"]);
}

#[test]
fn a_hang_ends_the_run_and_no_process_outlives_it() {
    let dir = TempDir::new().unwrap();
    let fifo = dir.path().join("fifo");
    assert!(Command::new("mkfifo").arg(&fifo).status().unwrap().success());

    // This only ends once the last process has closed the other end.
    let reader = std::thread::spawn({
        let fifo = fifo.clone();
        move || std::fs::read(fifo).unwrap()
    });
    let writer = std::fs::File::options().write(true).open(&fifo).unwrap();
    let script =
        format!("exec 3>'{}'; {GREETS} (sleep 60; echo survived >&3) & wait", fifo.display());
    let words = ["n1 doesn't reply to `start`", "seed 0", "0 passed, 1 failed"];
    assert_says(&["--jobs", "1", "--timeout", "2", "--", "sh", "-c", &script], 1, &words);

    drop(writer);
    assert_eq!(reader.join().unwrap(), b"");
}

#[test]
fn the_example_passes_with_files_of_any_bytes() {
    let changes = [
        [
            r#"self.io.sync("vote")"#,
            r#"self.io.write("é", bytes(range(256))); self.io.sync("é"); self.io.sync("vote")"#,
        ],
        [
            "self.commit = 0",
            r#"self.commit = 0; assert not self.term or io.files["é"] == bytes(range(256))"#,
        ],
    ];
    let words = ["2 passed, 0 failed", "not checked: snapshots"];
    assert_python(&changes, &["persist_one", "same_seed", "2c", "--seeds", "0..2"], 0, &words);
}

#[test]
fn a_mistake_is_shrunk_and_an_exception_has_its_line() {
    let forgets = [["json.dumps([term, voted_for])", "json.dumps([term, None])"]];
    let words = ["Election Safety", "power loss", "raftcheck rival_candidates --seeds ", "page: "];
    assert_python(&forgets, &["rival"], 1, &words);

    let raises = [[r#"self.role = "leader""#, "1 / 0"]];
    let words = ["fails in `receive`", "in become_leader", "ZeroDivisionError", "faults: none"];
    assert_python(&raises, &["persist_one"], 1, &words);
}

#[test]
fn a_run_that_does_not_repeat_has_its_cause() {
    let clock = [["self.io.random.randrange", r#"__import__("random").randrange"#]];
    assert_python(&clock, &["same_seed"], 2, &["The same seed gives the same run", "a clock"]);

    let global =
        [["self.store = Store()", r#"self.store = globals().setdefault("kept", Store())"#]];
    let arguments = ["basic_2b", "--jobs", "1"];
    assert_python(&global, &arguments, 2, &["a global variable", "The first run has failed"]);
    assert_python(&global, &["basic_2b", "--fresh"], 0, &["1 passed"]);
}

#[test]
fn the_command_in_a_report_runs_only_its_test() {
    let fails = format!(r#"{GREETS} echo '{{"error": "no"}}'; cat >&2"#);
    let arguments = ["figure_8", "--fresh", "--timeout", "60", "--", "sh", "-c", &fails];
    let words = ["figure_8 --seeds 0 --timeout 60 -- sh", "0 passed, 1 failed, 0 not run"];
    assert_says(&arguments, 1, &words);
}

#[test]
fn the_result_names_what_was_left_out() {
    let changes = [
        ["class Raft(Node[Message]):", "class Raft(Node[Message]):\n    HAS_DISK = False"],
        ["self.io.sync(", "("],
        ["def status(", "def no_status("],
    ];
    assert_python(&changes, &["persist_one"], 0, &["there is no disk", "there is no status"]);
}
