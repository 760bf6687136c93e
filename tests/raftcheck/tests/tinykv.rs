//! What `raftcheck tinykv` does to a folder. `.ci/tinykv` compiles and runs the files that it writes.

use std::fs;
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

const MANIFEST: &str = "module github.com/pingcap-incubator/tinykv\n\ngo 1.13\n";

/// Returns a folder with the files by which TinyKV is recognized.
fn checkout(manifest: &str) -> TempDir {
    let root = TempDir::with_prefix("my tinykv").expect("a directory");
    let files =
        [("go.mod", manifest), ("raft/rawnode.go", ""), ("kv/raftstore/peer_msg_handler.go", "")];
    for (name, text) in files {
        let path = root.path().join(name);
        fs::create_dir_all(path.parent().expect("a folder")).expect("created");
        fs::write(path, text).expect("written");
    }
    root
}

/// Runs the command in a folder, and checks its exit code and the words in its output.
#[track_caller]
fn assert_says(folder: &Path, arguments: &[&str], code: i32, words: &[&str]) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_raftcheck"));
    let output = command.arg("tinykv").args(arguments).current_dir(folder).output().expect("runs");

    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(words.iter().all(|word| said.contains(word)), "{words:?} in:\n{said}");
    assert_eq!(output.status.code(), Some(code), "{said}");
}

fn names_in(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).expect("a folder").flatten();
    let mut names: Vec<_> = entries.map(|it| it.file_name().to_string_lossy().into()).collect();
    names.sort();
    names
}

#[test]
fn a_student_keeps_one_folder_through_all_stages() {
    let root = checkout(MANIFEST);
    let root = root.path();
    assert_says(root, &["2a"], 0, &["Wrote", "go run ./_raftcheck/build raft", "-- bin/raftnode"]);
    assert_says(root, &["2B"], 0, &["already", "build store", "raftcheck 2b -- bin/storenode "]);
    assert_says(root, &["2c"], 0, &["raftcheck 2c -- bin/storenode -snapshots"]);
    assert_says(root, &["3a"], 2, &["2a, 2b, 2c"]);

    assert_eq!(names_in(root), ["_raftcheck", "go.mod", "kv", "raft"]);
}

#[test]
fn the_commands_for_another_folder_begin_there() {
    let root = checkout(MANIFEST);
    let path = root.path().to_str().expect("a plain path");
    assert_says(Path::new("/"), &["2b", path], 0, &[&format!("cd '{path}'\n")]);
}

#[test]
fn a_changed_adapter_is_left_alone() {
    let root = checkout(MANIFEST);
    let store = root.path().join("_raftcheck/store");
    assert_says(root.path(), &["2b"], 0, &[]);
    fs::write(store.join("node.go"), "mine").expect("written");
    fs::remove_file(store.join("disk.go")).expect("removed");

    assert_says(root.path(), &["2c"], 2, &["node.go was changed", "Move or remove"]);
    assert_eq!(fs::read_to_string(store.join("node.go")).expect("text"), "mine");
    assert!(!store.join("disk.go").exists());
}

#[test]
fn the_imports_of_a_fork_have_its_module() {
    let root = checkout("// module old\r\nmodule \"example.com/mine\" // renamed\r\n");
    assert_says(root.path(), &["2b"], 0, &[]);

    let text = fs::read_to_string(root.path().join("_raftcheck/store/node.go")).expect("text");
    assert!(text.contains("\"example.com/mine/kv/raftstore\"") && !text.contains("pingcap"));
}

#[test]
fn another_folder_is_refused() {
    let root = checkout("go 1.13\n");
    let root = root.path();
    let refusal = "isn't the root of a TinyKV repository";
    assert_says(root, &["2b"], 2, &[refusal, "names no module"]);
    assert_says(root, &["2b", "raft"], 2, &[refusal, "has no go.mod"]);
    assert_says(root, &["2b", "missing"], 2, &[refusal, "no such folder"]);

    fs::remove_dir_all(root.join("kv")).expect("removed");
    assert_says(root, &["2b"], 2, &[refusal, "has no kv/raftstore"]);
    assert_eq!(names_in(root), ["go.mod", "raft"]);
}
