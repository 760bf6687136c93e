//! What the program prints, and the files that it leaves.

#![allow(clippy::unwrap_used, reason = "panicking fails the test")]

mod shell;

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use shell::{SHELL_STORE, shell_node};
use tempfile::TempDir;

/// A run of `Basic2B` with a temporary directory of its own.
struct Run {
    code: i32,
    printed: String,
    tmp: TempDir,
}

impl Run {
    fn new(args: &[&str]) -> Run {
        let tmp = TempDir::new().unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_raftkv-torture"));
        command.args(["--test", "Basic2B"]).args(args).env("TMPDIR", tmp.path());
        let output = command.output().unwrap();
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        Run { code: output.status.code().unwrap(), printed, tmp }
    }

    #[track_caller]
    fn expect(&self, code: i32, text: &str) {
        assert!(
            self.code == code && self.printed.contains(text),
            "{}: {}",
            self.code,
            self.printed
        );
    }

    /// Reads a log from the directory that the report names.
    fn log(&self, name: &str) -> String {
        let line = self.printed.lines().find_map(|line| line.split_once("logs are kept in "));
        let dir = PathBuf::from(line.unwrap_or_else(|| panic!("{}", self.printed)).1);
        fs::read_to_string(dir.join(name)).unwrap()
    }

    fn has_left_files(&self) -> bool {
        fs::read_dir(&self.tmp).unwrap().next().is_some()
    }
}

/// Reads return a value that no client writes.
const WRONG_STORE: &str = r#"echo "sending ${type}_ok" >&2; ok ',"value":-1'"#;

#[test]
fn a_wrong_answer_comes_with_the_last_output_of_each_node() {
    let run = Run::new(&["--maelstrom", &shell_node(WRONG_STORE), "--nodes", "2"]);
    for text in ["<-- impossible", "output of n1:", "read_ok", "output of n2:"] {
        run.expect(1, text);
    }
    assert!(!run.printed.contains("init_ok"), "{}", run.printed);
}

#[test]
fn a_failed_test_keeps_the_whole_logs() {
    let run = Run::new(&["--maelstrom", &shell_node(WRONG_STORE), "--nodes", "2"]);
    assert!(run.log("n1.log").contains("init_ok") && run.log("n1.log").contains("sending read_ok"));
    assert!(run.log("n2.log").contains("init_ok"));
}

#[test]
fn a_server_that_does_not_start_keeps_its_log() {
    let run = Run::new(&["--start", "sh -c 'echo last words'"]);
    run.expect(2, "node 1 has ended by itself");
    assert_eq!(run.log("node-1.log"), "last words\n");
}

#[test]
fn neither_a_pass_nor_silent_nodes_leave_files() {
    for (command, code, text) in
        [(&shell_node(SHELL_STORE)[..], 0, "passed Basic2B"), ("false", 2, "has printed nothing")]
    {
        let run = Run::new(&["--maelstrom", command, "--nodes", "2"]);
        run.expect(code, text);
        assert!(!run.has_left_files() && !run.printed.contains("kept"), "{}", run.printed);
    }
}

#[test]
fn a_node_that_needs_n0_is_told_the_option_and_passes_with_it() {
    let demand = "field dest; [ $dest,{id} = n0,0 ] || exit 1";
    let command = shell_node(&format!("{demand}; {SHELL_STORE}"));
    Run::new(&["--maelstrom", &command, "--nodes", "1"]).expect(1, "add --from-n0");
    Run::new(&["--maelstrom", &command, "--nodes", "1", "--from-n0"]).expect(0, "passed Basic2B");
}

#[test]
fn a_crash_before_init_only_points_to_an_option_that_could_help() {
    Run::new(&["--maelstrom", "false"]).expect(2, "add --from-n0");
    for args in [&["--maelstrom", "false", "--from-n0"][..], &["--start", "false"]] {
        let run = Run::new(args);
        run.expect(2, "has ended by itself");
        assert!(!run.printed.contains("--from-n0"), "{}", run.printed);
    }
}
