//! Builds the benchmarks or the simulator of the working tree and of a commit, for `cargo compare`.
//!
//! A commit's files are unpacked in `target/compare/source`, through an index of their own. Git then
//! leaves the user's files alone, and only rewrites those that differ from the last commit that was
//! built there. The programs that were used last are kept in `target/compare`.
//!
//! Only the code may differ between the sides. So both are built with the working tree's profiles,
//! and Cargo always runs in the working tree, where it finds its configuration and its toolchain.

use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::SystemTime;
use std::{env, io};

use serde_json::Value;

use crate::measure::scope::Scope;

/// The number of commits' programs that are kept.
const KEPT_MAX: usize = 4;

/// The workspace around the current directory.
pub(super) struct Checkout {
    root: PathBuf,
    /// Where Cargo keeps compiled libraries. By default, that is `target`.
    libraries: PathBuf,
    /// `target/compare`.
    home: PathBuf,
    /// A second comparison would replace the files of this one, and disturb its turns.
    _lock: File,
}

impl Checkout {
    pub(super) fn open() -> Result<Checkout, String> {
        let metadata = metadata(&mut cargo())?;
        let path = |key: &str| {
            metadata[key].as_str().map(PathBuf::from).ok_or(format!("Cargo names no {key}"))
        };

        let home = path("target_directory")?.join("compare");
        fs::create_dir_all(home.join("source")).map_err(failed(&home))?;
        let lock = File::create(home.join("lock")).map_err(failed(&home))?;
        if lock.try_lock().is_err() {
            eprintln!("waiting for another comparison to end");
            lock.lock().map_err(failed(&home))?;
        }
        let libraries = path("build_directory")?;
        Ok(Checkout { root: path("workspace_root")?, libraries, home, _lock: lock })
    }

    pub(super) fn root(&self) -> &Path {
        &self.root
    }

    /// Returns Git's hash of each file's content, one on each line.
    pub(super) fn hashes(&self, files: impl Iterator<Item = PathBuf>) -> Result<String, String> {
        output(self.git().arg("hash-object").args(files))
    }

    /// Returns the hash of a commit. Fails unless its benchmarks can take turns, or its simulator can
    /// measure.
    pub(super) fn resolve(&self, name: &str, scope: Scope) -> Result<String, String> {
        output(self.git().args(["rev-parse", "--git-dir"]))
            .map_err(|why| format!("comparing with a commit needs a Git checkout: {why}"))?;

        let verify = |name: &str| {
            output(self.git().args(["rev-parse", "--verify", "--end-of-options", name]))
        };
        let hash = verify(name).and_then(|object| verify(&format!("{object}^{{commit}}")));
        let hash = hash.map_err(|_| format!("there is no commit {name:?}; see `git log`"))?;

        let has = |word: &str| {
            output(self.git().args(["grep", "--quiet", word, &hash, "--", "tests/src"])).is_ok()
        };
        if scope == Scope::Service && !has("run_measured") {
            return Err(format!(
                "the simulator of {name} doesn't measure how clients are served. Choose a later \
                 commit, whose `sim` has --measure"
            ));
        }
        if scope == Scope::Costs && !has("CostOptions") {
            return Err(format!(
                "the simulator of {name} doesn't measure costs. Choose a later commit, which has \
                 tests/costs.txt"
            ));
        }

        let aliases = output(self.git().args(["show", &format!("{hash}:./.cargo/config.toml")]));
        if !aliases.is_ok_and(|aliases| aliases.contains("\ncompare =")) {
            return Err(format!(
                "{name} is from before `cargo compare`, so its benchmarks can't alternate. Choose \
                 a later commit, or build its `figures` for `cargo figures e2e --baseline PROGRAM`"
            ));
        }
        Ok(hash)
    }

    /// Builds the working tree's benchmarks, and returns a copy that no other build replaces.
    pub(super) fn build_working_tree(&self, scope: Scope) -> Result<PathBuf, String> {
        eprintln!("building the working tree{}", scope.remark());
        let built = self.build(&mut cargo(), &self.root, scope, "the working tree")?;
        keep(&built, self.working_tree_program())
    }

    pub(super) fn working_tree_program(&self) -> PathBuf {
        self.home.join("working-tree")
    }

    /// Returns the benchmarks of a commit. Builds them, unless an earlier comparison has.
    pub(super) fn build_commit(&self, hash: &str, scope: Scope) -> Result<PathBuf, String> {
        let manifest = self.root.join("Cargo.toml");
        let manifest = fs::read_to_string(&manifest).map_err(failed(&manifest))?;
        let settings = self.settings(&manifest, scope)?;
        let kept = self.home.join(format!("{hash:.12}-{settings:016x}"));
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

        let own = output(self.git().args(["show", &format!("{hash}:./Cargo.toml")]))?;
        fs::write(source.join("Cargo.toml"), with_profiles_of(&manifest, &own))
            .map_err(failed(&source))?;

        // Both sides share the compiled dependencies, but Cargo would mistake their own crates for
        // each other. It keeps those apart that are built through a wrapper, even an idle one.
        let mut wrapped = cargo();
        wrapped.env("RUSTC_WORKSPACE_WRAPPER", "env");
        keep(&self.build(&mut wrapped, &source, scope, hash)?, kept)
    }

    /// Deletes the commits' programs, except for those in use and those that were used last.
    pub(super) fn prune(&self, in_use: [&Path; 2]) {
        let is_kept = |path: &Path| {
            let name = path.file_stem().and_then(|name| name.to_str()?.split_once('-'));
            name.is_some_and(|(hash, settings)| (hash.len(), settings.len()) == (12, 16))
        };
        let in_use: Vec<_> = in_use.into_iter().flat_map(Path::canonicalize).collect();

        let mut programs = Vec::new();
        for path in fs::read_dir(&self.home).into_iter().flatten().flatten().map(|it| it.path()) {
            let Some(file) = is_kept(&path).then(|| File::open(&path).ok()).flatten() else {
                continue;
            };
            if path.canonicalize().is_ok_and(|path| in_use.contains(&path)) {
                let _ = file.set_modified(SystemTime::now());
            }
            programs.push((file.metadata().and_then(|it| it.modified()).ok(), path));
        }

        programs.sort();
        programs.iter().rev().skip(KEPT_MAX).for_each(|(_, path)| _ = fs::remove_file(path));
    }

    /// Builds the program of the workspace in `source`, and returns its path.
    fn build(
        &self,
        cargo: &mut Command,
        source: &Path,
        scope: Scope,
        name: &str,
    ) -> Result<PathBuf, String> {
        let (arguments, target) = match scope.is_simulator() {
            // The simulator's figures don't depend on its speed, so it gets the build of `cargo sim`.
            true => ("build --package tests --features sim --bin", "sim"),
            false => ("bench --package benches --no-run --bench", "all"),
        };
        cargo.args(arguments.split(' ')).args([target, "--locked"]);
        cargo.current_dir(&self.root).arg("--manifest-path").arg(source.join("Cargo.toml"));
        cargo.args(["--no-default-features", "--message-format=json-render-diagnostics"]);
        if matches!(scope, Scope::Log | Scope::All) {
            cargo.args(["--features", &self.features(source, scope)?]);
        }
        // Cargo also builds this side's `figures`, which must not replace the one in `target`.
        cargo.arg("--target-dir").arg(self.home.join("out"));
        cargo.env("CARGO_BUILD_BUILD_DIR", &self.libraries);

        let messages = output(cargo.stderr(Stdio::inherit()));
        let messages = messages.map_err(|_| match scope.is_simulator() {
            true => format!("the simulator of {name} doesn't build"),
            false => format!("the benchmarks of {name} don't build"),
        })?;

        for message in messages.lines().flat_map(serde_json::from_str::<Value>) {
            if message["target"]["name"] == target
                && let Some(program) = message["executable"].as_str()
            {
                return Ok(program.into());
            }
        }
        Err(format!("Cargo has built no program for {name}"))
    }

    /// Returns the features that the benchmarks in `source` need. A comparison draws no plots.
    fn features(&self, source: &Path, scope: Scope) -> Result<String, String> {
        let metadata = metadata(cargo().current_dir(source))?;
        let mut packages = metadata["packages"].as_array().into_iter().flatten();
        let features = &packages
            .find(|package| package["name"] == "benches")
            .unwrap_or(&Value::Null)["features"];
        // An older commit only has the log with all else.
        if scope == Scope::Log && features["log"].is_array() {
            return Ok("log".to_owned());
        }

        let names = features["default"].as_array().into_iter().flatten().filter_map(Value::as_str);
        Ok(Vec::from_iter(names.filter(|name| *name != "plots")).join(","))
    }

    /// Hashes the compiler's version and options. A kept build is of no use after they change.
    fn settings(&self, manifest: &str, scope: Scope) -> Result<u64, String> {
        let names = ["RUSTFLAGS", "RUSTC", "LINKER", "BUILD_TARGET", "CARGO_INCREMENTAL"];
        let profiles: &[&str] = match scope.is_simulator() {
            true => &["CARGO_PROFILE_DEV"],
            false => &["CARGO_PROFILE_RELEASE", "CARGO_PROFILE_BENCH"],
        };
        let names = [&names[..], profiles].concat();
        let mut options: Vec<_> = env::vars_os().collect();
        options.retain(|(name, _)| names.iter().any(|part| name.to_string_lossy().contains(part)));
        options.sort();

        let cargo_home = env::var_os("CARGO_HOME").map(PathBuf::from);
        let cargo_home = cargo_home.or_else(|| Some(env::home_dir()?.join(".cargo")));
        let homes = self.root.ancestors().map(|dir| dir.join(".cargo")).chain(cargo_home);
        let files = homes.flat_map(|home| ["config.toml", "config"].map(|name| home.join(name)));
        let configs: Vec<_> = files.flat_map(|file| with_includes(&file, 4)).collect();

        let version = output(Command::new("rustc").arg("-vV").current_dir(&self.root))?;
        let mut hasher = DefaultHasher::new();
        let profiles = lines(manifest, true);
        // Both kinds of simulation use the same program.
        let scope = if scope.is_simulator() { Scope::Service } else { scope };
        (version, options, configs, profiles, scope, &self.libraries).hash(&mut hasher);
        Ok(hasher.finish())
    }

    fn git(&self) -> Command {
        let mut git = Command::new("git");
        git.current_dir(&self.root);
        git
    }
}

/// Returns a command for Cargo, without the variables in which `cargo run` describes this package.
/// Build scripts such as that of `ring` watch them, so Cargo would not reuse a build from a shell.
pub(super) fn cargo() -> Command {
    let mut cargo = Command::new(env::var_os("CARGO").unwrap_or("cargo".into()));
    for name in env::vars_os().filter_map(|(name, _)| name.into_string().ok()) {
        if name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_") {
            cargo.env_remove(name);
        }
    }
    cargo
}

pub(super) fn metadata(cargo: &mut Command) -> Result<Value, String> {
    let metadata = output(cargo.args(["metadata", "--no-deps", "--format-version=1"]))?;
    serde_json::from_str(&metadata).map_err(|error| error.to_string())
}

/// Returns the text of a file of Cargo's configuration, and of the files that it includes.
fn with_includes(file: &Path, depth: u32) -> Vec<String> {
    // Any name of such a file counts, so this may find cycles that Cargo doesn't.
    let (Ok(text), 1..) = (fs::read_to_string(file), depth) else { return Vec::new() };
    let code = text.lines().filter_map(|line| line.split('#').next());
    let names = code.flat_map(|line| line.split(['"', '\''])).filter(|it| it.ends_with(".toml"));
    let paths = names.map(|name| file.with_file_name(name));
    let included: Vec<_> = paths.flat_map(|path| with_includes(&path, depth - 1)).collect();
    [vec![text], included].concat()
}

/// Returns `manifest` with the profiles of `other` instead of its own.
fn with_profiles_of(other: &str, manifest: &str) -> String {
    // Keys outside of any table must come first.
    let profiles = lines(other, true);
    let (keys, tables) =
        profiles.split_at(profiles.partition_point(|(is_in_table, _)| !is_in_table));
    let all = [keys, &lines(manifest, false), tables].concat();
    all.iter().flat_map(|(_, line)| [line, "\n"]).collect()
}

/// Returns the lines of a manifest that define profiles, or else all others, without comments.
/// Each comes with whether it is part of a table.
fn lines(manifest: &str, of_profiles: bool) -> Vec<(bool, &str)> {
    let mut table = None;
    let mut lines = Vec::new();
    for line in manifest.lines().map(str::trim).filter(|line| !line.starts_with('#')) {
        table = line.strip_prefix('[').or(table);
        if table.unwrap_or(line).trim_start().starts_with("profile") == of_profiles {
            lines.push((table.is_some(), line));
        }
    }
    lines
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn our_cargo_and_that_of_a_shell_reuse_each_others_builds() {
        // Cargo has set these for this test. The build script of `ring` watches them too.
        let watched = ["CARGO_MANIFEST_DIR", "CARGO_PKG_NAME", "CARGO_PKG_VERSION_PRE"];
        let watches =
            watched.map(|name| format!("println!(\"cargo::rerun-if-env-changed={name}\");"));
        let dir = tempfile::tempdir().unwrap();
        for (file, text) in [
            ("Cargo.toml", "package.name = 'a'\nlib.path = 'lib.rs'\n[workspace]"),
            ("build.rs", &format!("fn main() {{ {} }}", watches.concat())),
            ("lib.rs", ""),
        ] {
            fs::write(dir.path().join(file), text).unwrap();
        }

        let compiles = |cargo: &mut Command| {
            cargo.args(["check", "--offline", "--message-format=json", "--target-dir=target"]);
            output(cargo.current_dir(&dir)).unwrap().contains(r#""fresh":false"#)
        };
        let mut in_shell = Command::new(env!("CARGO"));
        assert!(compiles(watched.iter().fold(&mut in_shell, Command::env_remove)));
        assert!(!compiles(&mut cargo()));
    }

    #[test]
    fn a_manifest_gets_the_profiles_of_another() {
        let old = "profile.dev.debug = 1\n[profile.bench]\nlto = true\n[workspace]\nresolver = '3'";
        let new = "profile.bench.debug = 2\n[workspace]\n[profile.release]\n# Why.\nstrip = true";
        assert_eq!(
            with_profiles_of(new, old),
            "profile.bench.debug = 2\n[workspace]\nresolver = '3'\n[profile.release]\nstrip = true\n"
        );
    }

    #[test]
    fn the_other_libraries_have_the_profile_of_our_benchmarks() {
        let settings = |manifest| {
            let mut is_used = false;
            let mut lines = lines(manifest, true);
            lines.retain(|&(_, line)| {
                if line.starts_with('[') {
                    is_used = ["[profile.release]", "[profile.bench]"].contains(&line);
                }
                is_used && !line.is_empty()
            });
            lines
        };
        let ours = settings(include_str!("../../../Cargo.toml"));
        assert!(!ours.is_empty());
        assert_eq!(ours, settings(include_str!("../../peers/Cargo.toml")));
    }
}
