//! A student's copy of the workspace.
//!
//! `.course/stages` lists the stages that were started, and `.course/original` has the shipped
//! version of their files. A function is only emptied while it equals that version, so the
//! student's own code is never overwritten.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::files::{TOOL, at, copy_times, list};
use crate::stages::{self, Function, Stage};
use raftkv_source as source;

pub(crate) const STARTED: &str = ".course/stages";
const ORIGINAL: &str = ".course/original";

/// What is copied. Builds, data and the history of Git are not.
const PARTS: [&str; 16] = [
    ".cargo",
    ".gitignore",
    "CHANGELOG.md",
    "Cargo.lock",
    "Cargo.toml",
    "LICENSE-APACHE",
    "LICENSE-MIT",
    "README.md",
    "benches",
    "clippy.toml",
    "docs",
    "kv",
    "raft",
    "raftstore",
    "rustfmt.toml",
    "tests",
];

/// A copy in which at least one stage was started.
#[derive(Debug)]
pub struct StudentCopy {
    root: PathBuf,
    started: Vec<Stage>,
}

impl StudentCopy {
    /// Copies the workspace at `from` to the directory `to`, and starts a stage there.
    ///
    /// # Errors
    /// Fails if `to` exists and isn't empty.
    pub fn create(from: &Path, to: &Path, stage: &Stage) -> Result<StudentCopy, String> {
        if to.exists() && fs::read_dir(to).map_err(at(to))?.next().is_some() {
            return Err(format!(
                "{} is not empty, and was left as it is. Name a new directory. To continue in an \
                 earlier copy, run `cargo course` there",
                to.display()
            ));
        }

        // Listed first, since `to` may be inside one of the parts.
        for file in list(from, &PARTS)? {
            copy(&from.join(&file), &to.join(&file))?;
        }
        for file in stages::functions().map(|function| function.file).chain([stages::SCRATCH_FILE])
        {
            copy(&from.join(file), &to.join(ORIGINAL).join(file))?;
        }

        let mut created = StudentCopy { root: to.to_owned(), started: Vec::new() };
        created.start(stage)?;
        Ok(created)
    }

    /// Takes over the build of the running `cargo course` from the workspace at `from`, so that the
    /// copy doesn't compile the tool and its dependencies again. After an error, the copy starts
    /// without a build.
    pub fn reuse_build(&self, from: &Path) {
        const BUILD: [&str; 3] = [".fingerprint", "build", "deps"];

        let program = std::env::current_exe().unwrap_or_default();
        let Some(built) = program.parent().filter(|dir| dir.ends_with("course")) else { return };
        let own = self.root.join("target/course");
        let reuse = || {
            for file in list(built, &BUILD)? {
                copy(&built.join(&file), &own.join(&file))?;
            }
            copy_times(built, &own, &BUILD)?;
            copy_times(from, &self.root, &TOOL)
        };
        if reuse().is_err() {
            let _ = fs::remove_dir_all(&own);
        }
    }

    /// Opens the workspace at `root`, or returns `None` if it isn't a student's copy.
    ///
    /// # Errors
    /// Fails if the list of started stages is unreadable.
    pub fn open(root: &Path) -> Result<Option<StudentCopy>, String> {
        let path = root.join(STARTED);
        let names = match fs::read_to_string(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.map_err(at(&path))?,
        };

        let names = names.trim_start_matches('\u{feff}').split_whitespace();
        let started: Result<Vec<Stage>, String> = names.map(stages::by_name).collect();
        match started {
            Ok(started) if started.is_empty() => Err(format!("{STARTED} names no stage")),
            Ok(started) => Ok(Some(StudentCopy { root: root.to_owned(), started })),
            Err(why) => Err(format!("{STARTED}: {why}")),
        }
    }

    /// Returns the stages that were started, the current one last.
    #[must_use]
    pub fn started(&self) -> &[Stage] {
        &self.started
    }

    /// Returns whether this stage was started, or even completed.
    #[must_use]
    pub fn has_started(&self, stage: &Stage) -> bool {
        self.started.iter().any(|started| started.name == stage.name)
    }

    /// Returns the first stage after the current one that wasn't started, continuing with the
    /// first stage of the course after the last.
    #[must_use]
    pub fn next_stage(&self) -> Option<Stage> {
        let mut all = stages::all();
        let current = self.started.last()?.name;
        let position = all.iter().position(|stage| stage.name == current).unwrap_or(0);
        all.rotate_left(position);
        all.into_iter().find(|stage| !self.has_started(stage))
    }

    /// Empties the functions of a stage. Returns those that were kept, because the student has
    /// changed or removed them.
    ///
    /// # Errors
    /// Fails if the stage was started before.
    pub fn start(&mut self, stage: &Stage) -> Result<Vec<Function>, String> {
        if self.has_started(stage) {
            return Err(format!("{} was started before, and your code stays as it is", stage.name));
        }

        if let Some(file) = stage.file {
            let path = self.root.join(file);
            if shipped_copy(&self.root, file) == Some(fs::read_to_string(&path).map_err(at(&path))?)
            {
                replace(&path, include_str!("../scratch.rs.in"))?;
            }

            // The harness's own tests name the messages of the shipped file.
            let tests = self.root.join("tests/tests/node/main.rs");
            let text = fs::read_to_string(&tests).map_err(at(&tests))?;
            let shipped = format!("../../../{ORIGINAL}/{file}");
            replace(&tests, &text.replace("../../examples/figure_2.rs", &shipped))?;
        }

        let mut kept = Vec::new();
        for function in &stage.functions {
            if !self.empty(*function)? {
                kept.push(*function);
            }
        }

        self.started.push(stage.clone());
        let names: Vec<&str> = self.started.iter().map(|stage| stage.name).collect();
        replace(&self.root.join(STARTED), &(names.join("\n") + "\n"))?;
        Ok(kept)
    }

    /// Returns the functions that the student has changed before their stage.
    #[must_use]
    pub fn changed_early(&self) -> Vec<Function> {
        let later = stages::all().into_iter().filter(|stage| !self.has_started(stage));
        let is_changed = |function: &Function| {
            let text = fs::read_to_string(self.root.join(function.file)).unwrap_or_default();
            source::find(&text, function.name).is_some()
                && self.is_shipped(*function, &text) == Ok(false)
        };
        later.flat_map(|stage| stage.functions).filter(is_changed).collect()
    }

    /// Empties a function if it still has the shipped body, and returns whether it did.
    fn empty(&self, function: Function) -> Result<bool, String> {
        let path = self.root.join(function.file);
        let text = fs::read_to_string(&path).map_err(at(&path))?;
        match source::emptied(&text, function.name) {
            Some(emptied) if self.is_shipped(function, &text)? => {
                replace(&path, &emptied).map(|()| true)
            }
            _ => Ok(false),
        }
    }

    /// Returns whether a function has the shipped body in `text`, apart from white space.
    fn is_shipped(&self, function: Function, text: &str) -> Result<bool, String> {
        let original = self.root.join(ORIGINAL).join(function.file);
        let shipped = fs::read_to_string(&original).map_err(at(&original))?;
        Ok(source::has_same_body(text, &shipped, function.name))
    }
}

/// Returns the shipped text of a stage's file. In the project itself, that is its last commit.
#[must_use]
pub fn shipped(root: &Path, file: &str) -> Option<String> {
    if root.join(STARTED).exists() {
        return shipped_copy(root, file);
    }
    let git =
        Command::new("git").args(["show", &format!("HEAD:./{file}")]).current_dir(root).output();
    String::from_utf8(git.ok().filter(|git| git.status.success())?.stdout).ok()
}

fn shipped_copy(root: &Path, file: &str) -> Option<String> {
    fs::read_to_string(root.join(ORIGINAL).join(file)).ok()
}

fn copy(from: &Path, to: &Path) -> Result<(), String> {
    if let Some(directory) = to.parent() {
        fs::create_dir_all(directory).map_err(at(directory))?;
    }
    fs::copy(from, to).map(drop).map_err(at(to))
}

/// Replaces a file in one step, so that a full disk or a crash leaves the old one.
fn replace(path: &Path, text: &str) -> Result<(), String> {
    let new = path.with_added_extension("course-new");
    fs::write(&new, text).map_err(at(&new))?;
    fs::File::open(&new).and_then(|file| file.sync_all()).map_err(at(&new))?;
    fs::rename(&new, path).map_err(at(path))
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;
    use raftkv_source::PLACEHOLDER;

    fn workspace() -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
    }

    fn stage(name: &str) -> Stage {
        stages::by_name(name).expect("a stage")
    }

    fn started(name: &str) -> (TempDir, StudentCopy) {
        let dir = TempDir::new().expect("a directory");
        let copy = StudentCopy::create(&workspace(), dir.path(), &stage(name)).expect("a copy");
        (dir, copy)
    }

    fn empty_functions(root: &Path) -> Vec<Function> {
        let is_empty = |function: &Function| {
            let text = fs::read_to_string(root.join(function.file)).expect("a file");
            source::body(&text, function.name).is_some_and(|body| body.trim() == PLACEHOLDER)
        };
        stages::all().into_iter().flat_map(|stage| stage.functions).filter(is_empty).collect()
    }

    #[test]
    fn any_stage_can_be_first_and_all_others_follow_once() {
        let (dir, _) = started("reads");
        assert_eq!(empty_functions(dir.path()), stage("reads").functions);

        let mut copy = StudentCopy::open(dir.path()).expect("readable").expect("a copy");
        while let Some(next) = copy.next_stage() {
            assert_eq!(copy.start(&next), Ok(Vec::new()));
        }

        let copy = StudentCopy::open(dir.path()).expect("readable").expect("a copy");
        let order: Vec<&str> = copy.started().iter().map(|stage| stage.name).collect();
        let all: Vec<&str> = stages::all().iter().map(|stage| stage.name).collect();
        let (before, after) =
            all.split_at(all.iter().position(|it| *it == "reads").expect("reads"));
        assert_eq!(order, [after, before].concat());
    }

    #[test]
    fn the_optional_stage_empties_its_file_unless_that_was_changed() {
        let read = |dir: &TempDir| fs::read_to_string(dir.path().join(stages::SCRATCH_FILE));
        let (dir, copy) = started("scratch");
        assert_eq!(read(&dir).expect("a file").matches(PLACEHOLDER).count(), 4);
        assert_eq!(copy.next_stage().map(|stage| stage.name), Some("election"));

        let (dir, mut copy) = started("commit");
        fs::write(dir.path().join(stages::SCRATCH_FILE), "// Mine.").expect("written");
        copy.start(&stage("scratch")).expect("started");
        assert_eq!(read(&dir).expect("a file"), "// Mine.");
    }

    #[test]
    fn the_students_code_is_never_overwritten() {
        let (dir, mut copy) = started("commit");
        let path = dir.path().join("raft/src/replication.rs");
        let edited = fs::read_to_string(&path)
            .expect("a file")
            .replace(PLACEHOLDER, "my_commit_rule()")
            .replace(
                "    server.log.commit_to(commit);",
                "    server.log.commit_to(commit); // Mine.",
            )
            .replace("fn reject(", "fn my_reject(")
            .replace('\n', "\r\n");
        fs::write(&path, edited).expect("written");

        assert_eq!(
            copy.changed_early().iter().map(|it| it.name).collect::<Vec<_>>(),
            ["on_heartbeat"]
        );
        let kept = copy.start(&stage("log")).expect("started");
        assert_eq!(
            kept.iter().map(|kept| kept.name).collect::<Vec<_>>(),
            ["reject", "on_heartbeat"]
        );
        assert_eq!(empty_functions(dir.path()).len(), 4);

        assert!(copy.start(&stage("commit")).is_err());
        assert!(StudentCopy::create(&workspace(), dir.path(), &stage("commit")).is_err());
        let text = fs::read_to_string(&path).expect("a file");
        assert!(
            ["my_commit_rule()", "// Mine.", "fn my_reject("].iter().all(|own| text.contains(own))
        );
    }
}
