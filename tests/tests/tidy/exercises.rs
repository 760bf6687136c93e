//! Checks the solutions to the tour's exercises, which are patches for the example `ready_loop`.
//!
//! They don't apply once a reader has solved an exercise, so plain `cargo test` must not try them.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use crate::{root, texts};

const EXAMPLE: &str = "raftstore/examples/ready_loop";

/// A reader may do either exercise, or both.
const CHOICES: [&[&str]; 3] = [&["reads"], &["members"], &["reads", "members"]];

/// Returns the example's files by path, with these solutions applied.
fn solved(exercises: &[&str]) -> BTreeMap<String, String> {
    let mut files = texts();
    files.retain(|path, _| path.starts_with(EXAMPLE));

    for name in exercises {
        let patch = fs::read_to_string(root().join(format!("{EXAMPLE}/{name}.patch")));
        for changes in patch.expect("a solution").split("--- a/").skip(1) {
            let path = changes.lines().next().expect("a path");
            let text = files.get_mut(path).expect("a file of the example");
            for hunk in changes.split("\n@@").skip(1) {
                let [old, new] = ['-', '+'].map(|sign| side(hunk, sign));
                assert_eq!(text.matches(&old).count(), 1, "{name}.patch expects in {path}:\n{old}");
                *text = text.replace(&old, &new);
            }
        }
    }
    files
}

/// Returns the lines of a hunk that are unchanged or have this sign.
fn side(hunk: &str, sign: char) -> String {
    let lines = hunk.lines().skip(1).filter_map(|line| line.strip_prefix([' ', sign]));
    lines.flat_map(|line| [line, "\n"]).collect()
}

/// A package of its own spares us the dependencies of all other tests of `raftstore`.
#[test]
#[ignore = "long"]
fn the_solutions_pass_their_tests() {
    let package = Path::new(env!("CARGO_TARGET_TMPDIR")).join("exercises");
    let [raft, raftstore] = ["raft", "raftstore"].map(|name| root().join(name));
    let manifest = format!(
        r#"
        package = {{ name = "exercises", edition = "2024" }}
        bin = [{{ name = "ready_loop", path = "{EXAMPLE}.rs" }}]
        lints.rust.warnings = "deny"
        profile.dev.debug = false
        [workspace]
        [dependencies]
        raft.path = {raft:?}
        raftstore = {{ path = {raftstore:?}, default-features = false }}
        crc32fast = "*"
        fastrand = "*"
        parking_lot = "*"
        "#
    );
    fs::create_dir_all(package.join(EXAMPLE)).unwrap();
    fs::write(package.join("Cargo.toml"), manifest).unwrap();
    fs::copy(root().join("Cargo.lock"), package.join("Cargo.lock")).unwrap();

    for exercises in CHOICES {
        for (path, text) in solved(exercises) {
            fs::write(package.join(path), text).unwrap();
        }
        let data = tempfile::tempdir().unwrap();
        let cargo = |command: &str, arguments: &[&str]| {
            let mut cargo = Command::new(env!("CARGO"));
            cargo.args([command, "--offline", "--target-dir", "target", "--"]).args(arguments);
            let output = cargo.current_dir(&package).env("TMPDIR", data.path()).output().unwrap();
            let printed = String::from_utf8([output.stderr, output.stdout].concat()).unwrap();
            assert!(output.status.success(), "{exercises:?}: {printed}");
            printed
        };

        let (tested, ran) = (cargo("test", exercises), cargo("run", &[]));
        assert!(exercises.iter().all(|it| tested.contains(&format!("tests::{it}::"))), "{tested}");
        assert_eq!(ran.contains("n3 reads 320 lines"), exercises.contains(&"reads"), "{ran}");
        assert_eq!(ran.contains("n4 has 320 lines"), exercises.contains(&"members"), "{ran}");
    }
}
