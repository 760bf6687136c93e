//! Writes the adapters for TinyKV into a student's checkout.
//! `docs/testing/raftcheck-tinykv.md` is the manual.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};

/// Go's `./...` leaves out a folder that begins with `_`, so the student's own targets ignore it.
const FOLDER: &str = "_raftcheck";
/// The module path in our sources. A fork may have another.
const MODULE: &str = "github.com/pingcap-incubator/tinykv";

macro_rules! sources {
    ($($path:literal),* $(,)?) => {
        [$(($path, include_str!(concat!("../../examples/tinykv/", $path)))),*]
    };
}

/// The files that keep their paths and their text.
const SOURCES: &[(&str, &str)] = &sources![
    "badger/db.go",
    "badger/iterator.go",
    "badger/table/table.go",
    "badger/txn.go",
    "badger/y/y.go",
    "bridge/bridge.go",
    "build/main.go",
    "rand/rand.go",
    "store/apply.go",
    "store/checks.go",
    "store/commands.go",
    "store/disk.go",
    "store/main.go",
    "store/network.go",
    "store/node.go",
    "store/private.go",
    "store/sessions.go",
    "store/snapshot.go",
    "store/stalls.go",
    "store/workers.go",
];

/// The adapter for 2A is one file that works alone. The other one shares its end.
const RAFT_ADAPTER: &str = include_str!("../../examples/tinykv/main.go");
const SHARED_FROM: &str = "\n// ---- The process ----\n";
const SHARED_IMPORTS: &str = include_str!("../../examples/tinykv/store/protocol.go");

#[derive(Args)]
pub(crate) struct Options {
    /// The project that you want to test
    #[arg(ignore_case = true)]
    stage: Stage,
    /// The root of your TinyKV repository
    #[arg(value_name = "FOLDER", default_value = ".")]
    root: PathBuf,
}

#[derive(Clone, Copy, ValueEnum)]
enum Stage {
    /// Your package raft
    #[value(name = "2a")]
    Raft,
    /// Your raftstore, with your Raft
    #[value(name = "2b")]
    Store,
    /// The same, with snapshots
    #[value(name = "2c")]
    Snapshots,
}

/// Writes the files that the checkout lacks, and returns the instructions to print.
///
/// All stages have the same files, so a student who moves on keeps the folder.
pub(crate) fn install(Options { stage, root }: &Options) -> Result<String, String> {
    let module = module_of(root)?;
    let folder = root.join(FOLDER);

    // Nothing is written unless everything can be, since files of two versions may not fit together.
    let mut missing = Vec::new();
    for (name, text) in files(&module) {
        let path = folder.join(name);
        match fs::read(&path) {
            Ok(found) if found == text.as_bytes() => {}
            Ok(_) => {
                return Err(format!(
                    "{} was changed, or is from another version of raftcheck. \
                     Move or remove {}, and run this again",
                    path.display(),
                    folder.display()
                ));
            }
            Err(why) if why.kind() == ErrorKind::NotFound => missing.push((path, text)),
            Err(why) => return Err(format!("can't read {}: {why}", path.display())),
        }
    }

    for (path, text) in &missing {
        fs::create_dir_all(path.parent().expect("a file below the folder"))
            .and_then(|()| fs::write(path, text))
            .map_err(|why| format!("can't write {}: {why}", path.display()))?;
    }

    let outcome =
        if missing.is_empty() { "The adapter is already in" } else { "Wrote the adapter to" };
    Ok(format!("{outcome} {}.\n{}", folder.display(), instructions(*stage, root)))
}

/// Returns the module path of a TinyKV checkout, or why the folder isn't one.
fn module_of(root: &Path) -> Result<String, String> {
    let refuse = |why: String| {
        let root = std::path::absolute(root).unwrap_or_else(|_| root.to_owned());
        format!(
            "{} isn't the root of a TinyKV repository: {why}. \
             Run this in the folder that has go.mod, raft and kv, or name that folder after the stage",
            root.display()
        )
    };

    if !root.is_dir() {
        return Err(refuse("there is no such folder".to_owned()));
    }
    for name in ["go.mod", "raft/rawnode.go", "kv/raftstore/peer_msg_handler.go"] {
        if !root.join(name).is_file() {
            return Err(refuse(format!("it has no {name}")));
        }
    }

    let manifest = fs::read_to_string(root.join("go.mod"))
        .map_err(|why| refuse(format!("its go.mod can't be read ({why})")))?;
    let module = manifest.lines().find_map(|line| {
        let mut words = line.split("//").next()?.split_whitespace();
        (words.next()? == "module").then(|| words.next())?
    });
    let module = module.ok_or_else(|| refuse("its go.mod names no module".to_owned()))?;
    Ok(module.trim_matches('"').to_owned())
}

/// Returns the path and the text of each file of the folder.
fn files(module: &str) -> Vec<(&'static str, String)> {
    let shared = RAFT_ADAPTER.find(SHARED_FROM).expect("main.go has a shared part");
    let protocol = [SHARED_IMPORTS, &RAFT_ADAPTER[shared..]].concat();
    let others = [
        ("raft/main.go", RAFT_ADAPTER),
        ("store/protocol.go", &protocol),
        // It keeps the folder out of the student's commits.
        (".gitignore", "*\n"),
    ];

    let all = SOURCES.iter().chain(&others);
    all.map(|(name, text)| (*name, text.replace(MODULE, module))).collect()
}

fn instructions(stage: Stage, root: &Path) -> String {
    let (adapter, first, first_is, all) = match stage {
        Stage::Raft => ("raft", "2b -- bin/raftnode", "a short selection", "-- bin/raftnode"),
        Stage::Store => ("store", "2b -- bin/storenode", "the course's tests", "-- bin/storenode"),
        Stage::Snapshots => (
            "store",
            "2c -- bin/storenode -snapshots",
            "the course's tests",
            "-- bin/storenode -snapshots",
        ),
    };

    let mut text =
        String::from("Build it after each change of your code, and then run the tests:\n\n");
    if root != Path::new(".") {
        let root = root.to_string_lossy();
        text += &format!("    cd {}\n", shlex::try_quote(&root).expect("a path has no zero bytes"));
    }
    text += &format!("    go run ./{FOLDER}/build {adapter}\n");
    text += &format!("    raftcheck {first}   # {first_is}\n");
    text + &format!("    raftcheck {all:0$}   # the whole suite", first.len())
}
