//! Builds the benchmarks of the working tree and of a commit, for `cargo compare`.
//!
//! A commit's files are unpacked in `target/compare/source`, through an index of their own. Git then
//! leaves the user's files alone, and only rewrites those that differ from the last commit that was
//! built there. Each finished program is kept in `target/compare`.

use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, io};

use serde_json::Value;

/// The workspace around the current directory.
pub(super) struct Checkout {
    root: PathBuf,
    target: PathBuf,
    /// `target/compare`.
    home: PathBuf,
    /// A second comparison would replace the files of this one, and disturb its turns.
    _lock: File,
}

impl Checkout {
    pub(super) fn open() -> Result<Checkout, String> {
        let metadata = output(cargo().args(["metadata", "--no-deps", "--format-version=1"]))?;
        let metadata: Value = serde_json::from_str(&metadata).map_err(|error| error.to_string())?;
        let path = |key: &str| {
            metadata[key].as_str().map(PathBuf::from).ok_or(format!("Cargo names no {key}"))
        };
        let target = path("target_directory")?;

        let home = target.join("compare");
        fs::create_dir_all(home.join("source")).map_err(failed(&home))?;
        let lock = File::create(home.join("lock")).map_err(failed(&home))?;
        if lock.try_lock().is_err() {
            eprintln!("waiting for another comparison to end");
            lock.lock().map_err(failed(&home))?;
        }
        Ok(Checkout { root: path("workspace_root")?, target, home, _lock: lock })
    }

    /// Returns the hash of a commit. Fails unless its benchmarks can take turns.
    pub(super) fn resolve(&self, name: &str) -> Result<String, String> {
        output(self.git().args(["rev-parse", "--git-dir"]))
            .map_err(|why| format!("comparing with a commit needs a Git checkout: {why}"))?;

        let verify = |name: &str| {
            output(self.git().args(["rev-parse", "--verify", "--end-of-options", name]))
        };
        let hash = verify(name).and_then(|object| verify(&format!("{object}^{{commit}}")));
        let hash = hash.map_err(|_| format!("there is no commit {name:?}; see `git log`"))?;

        let aliases = output(self.git().args(["show", &format!("{hash}:./.cargo/config.toml")]));
        if !aliases.is_ok_and(|aliases| aliases.contains("\ncompare =")) {
            return Err(format!(
                "{name} is from before `cargo compare`, so its benchmarks can't take turns. Choose \
                 a later commit, or build its `figures` for `cargo figures e2e --baseline PROGRAM`"
            ));
        }
        Ok(hash)
    }

    /// Builds the working tree's benchmarks, and returns a copy that no other build replaces.
    pub(super) fn build_working_tree(&self) -> Result<PathBuf, String> {
        eprintln!("building the working tree");
        let built = self.build(cargo().current_dir(&self.root), "the working tree")?;
        keep(&built, self.working_tree_program())
    }

    pub(super) fn working_tree_program(&self) -> PathBuf {
        self.home.join("working-tree")
    }

    /// Returns the benchmarks of a commit. Builds them, unless an earlier comparison has.
    pub(super) fn build_commit(&self, hash: &str) -> Result<PathBuf, String> {
        let kept = self.home.join(format!("{hash:.12}-{:016x}", self.settings()?));
        if kept.exists() {
            eprintln!("using the kept build of {hash:.12}");
            return Ok(kept);
        }

        eprintln!("building {hash:.12}, which is kept for next time");
        let source = self.home.join("source");
        let tree = output(self.git().args(["rev-parse", &format!("{hash}:./")]))?;
        let mut unpack = self.git();
        unpack.env("GIT_INDEX_FILE", self.home.join("index")).env("GIT_WORK_TREE", &source);
        output(unpack.args(["read-tree", "--reset", "-u", "--no-sparse-checkout", &tree]))?;

        // Both sides share the compiled dependencies, but Cargo would mistake their own crates for
        // each other. It keeps those apart that are built through a wrapper, even an idle one.
        let mut wrapped = cargo();
        wrapped.current_dir(&source).env("RUSTC_WORKSPACE_WRAPPER", "env");

        // Cargo also builds the commit's `figures`, which must not pass for the working tree's.
        let figures = self.target.join("release/figures");
        let aside = self.home.join("figures");
        let _ = fs::rename(&figures, &aside);
        let built = self.build(&mut wrapped, hash);
        let _ = fs::rename(&aside, &figures).or_else(|_| fs::remove_file(&figures));
        keep(&built?, kept)
    }

    /// Builds the program that `cargo bench` runs, and returns its path.
    fn build(&self, cargo: &mut Command, name: &str) -> Result<PathBuf, String> {
        cargo.args(["bench", "--package", "benches", "--bench", "all", "--no-run", "--locked"]);
        cargo.args(["--message-format=json-render-diagnostics", "--target-dir"]).arg(&self.target);
        let messages = output(cargo.stderr(Stdio::inherit()));
        let messages = messages.map_err(|_| format!("the benchmarks of {name} don't build"))?;

        for message in messages.lines().flat_map(serde_json::from_str::<Value>) {
            if message["target"]["name"] == "all"
                && let Some(program) = message["executable"].as_str()
            {
                return Ok(program.into());
            }
        }
        Err(format!("Cargo has built no benchmarks for {name}"))
    }

    /// Hashes the compiler's version and options. A kept build is of no use after they change.
    fn settings(&self) -> Result<u64, String> {
        let names = ["RUSTFLAGS", "CARGO_PROFILE_RELEASE", "CARGO_PROFILE_BENCH"];
        let mut options: Vec<_> = env::vars_os().collect();
        options.retain(|(name, _)| names.iter().any(|part| name.to_string_lossy().contains(part)));
        options.sort();

        // Cargo also applies these files to the commit, since it is built below the workspace.
        let homes = self.root.ancestors().map(|dir| dir.join(".cargo"));
        let homes = homes.chain(env::var_os("CARGO_HOME").map(PathBuf::from));
        let configs: Vec<_> = homes.flat_map(|home| fs::read(home.join("config.toml"))).collect();

        let version = output(Command::new("rustc").arg("-vV").current_dir(&self.root))?;
        let mut hasher = DefaultHasher::new();
        (version, options, configs, &self.target).hash(&mut hasher);
        Ok(hasher.finish())
    }

    fn git(&self) -> Command {
        let mut git = Command::new("git");
        git.current_dir(&self.root);
        git
    }
}

fn cargo() -> Command {
    Command::new(env::var_os("CARGO").unwrap_or("cargo".into()))
}

/// Copies a program, so that an interruption leaves no part of it under its name.
fn keep(built: &Path, kept: PathBuf) -> Result<PathBuf, String> {
    let partial = kept.with_extension("partial");
    fs::copy(built, &partial).and_then(|_| fs::rename(&partial, &kept)).map_err(failed(&kept))?;
    Ok(kept)
}

/// Runs a command, and returns its output. If it fails, the error has its messages.
fn output(command: &mut Command) -> Result<String, String> {
    let output = command.output().map_err(failed(command.get_program().as_ref()))?;
    let text = |bytes| String::from_utf8_lossy(bytes).trim_end().to_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

fn failed(path: &Path) -> impl Fn(io::Error) -> String {
    move |error| format!("{}: {error}", path.display())
}
