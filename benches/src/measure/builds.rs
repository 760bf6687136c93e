//! Builds the programs that are measured.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::measure::checkout::{self, metadata};
use crate::measure::options::FigureOptions;

/// Builds `raftkv`, and returns its path.
pub(crate) fn build_server() -> Result<PathBuf, String> {
    let mut cargo = cargo_in("..", &["build", "--release", "--package", "kv", "--bin", "raftkv"]);
    built(&mut cargo).ok_or_else(|| "the server does not build".to_owned())
}

/// Returns a command of Cargo for the workspace in `dir`, relative to `benches`.
fn cargo_in(dir: &str, arguments: &[&str]) -> Command {
    let manifest = Path::new(env!("CARGO_MANIFEST_DIR")).join(dir).join("Cargo.toml");
    let mut cargo = checkout::cargo();
    cargo.args(arguments).arg("--manifest-path").arg(manifest);
    cargo
}

/// Runs a build of a single program, and returns where Cargo says that it is.
fn built(cargo: &mut Command) -> Option<PathBuf> {
    cargo.arg("--message-format=json-render-diagnostics").stderr(Stdio::inherit());
    let output = cargo.output().ok().filter(|output| output.status.success())?;
    let messages = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>();
    messages.flatten().find_map(|message| message["executable"].as_str().map(PathBuf::from))
}

/// Returns the program of the other implementation. Builds it, unless the options name one.
pub(super) fn peers_program(feature: &str, options: &FigureOptions) -> Result<PathBuf, String> {
    if let Some(program) = &options.peers {
        return Ok(program.clone());
    }

    // This is the profile of `cargo figures`, so a setting for either profile reaches both sides.
    let mut cargo = cargo_in("peers", &["build", "--profile", "bench", "--locked"]);
    cargo.args(["--no-default-features", "--features", feature]);
    let ours = metadata(checkout::cargo().current_dir(env!("CARGO_MANIFEST_DIR")))?;
    let target = ours["target_directory"].as_str().ok_or("Cargo names no target directory")?;
    cargo.arg("--target-dir").arg(Path::new(target).join("peers"));

    eprintln!("building the other side, which takes some minutes the first time");
    let why = "benches/peers does not build; raft-engine needs a C compiler";
    built(&mut cargo).ok_or_else(|| why.to_owned())
}
