//! Builds the programs that are measured.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::measure::options::FigureOptions;

/// The target directory of the workspace.
fn target() -> PathBuf {
    let default = || Path::new(env!("CARGO_MANIFEST_DIR")).join("../target");
    std::env::var_os("CARGO_TARGET_DIR").map_or_else(default, PathBuf::from)
}

/// Builds `raftkv`, and returns its path.
pub(crate) fn build_server() -> Result<PathBuf, String> {
    let mut cargo = Command::new("cargo");
    cargo.args(["build", "--release", "--package", "kv", "--bin", "raftkv"]);
    cargo.arg("--manifest-path").arg(concat!(env!("CARGO_MANIFEST_DIR"), "/../Cargo.toml"));
    if !cargo.status().is_ok_and(|status| status.success()) {
        return Err("the server does not build".to_owned());
    }
    Ok(target().join("release/raftkv"))
}

/// Returns the program of the other implementation. Builds it, unless the options name one.
pub(super) fn peers_program(feature: &str, options: &FigureOptions) -> Result<PathBuf, String> {
    if let Some(program) = &options.peers {
        return Ok(program.clone());
    }

    let target = target().join("peers");
    let mut cargo = Command::new("cargo");
    // This is the profile of `cargo figures`, so a setting for either profile reaches both sides.
    cargo.args(["build", "--profile", "bench", "--locked"]);
    cargo.args(["--no-default-features", "--features", feature]);
    cargo.arg("--manifest-path").arg(concat!(env!("CARGO_MANIFEST_DIR"), "/peers/Cargo.toml"));
    cargo.arg("--target-dir").arg(&target);
    eprintln!("building the other side, which takes some minutes the first time");
    match cargo.status() {
        Ok(status) if status.success() => Ok(target.join("release/peers")),
        Ok(_) => Err("benches/peers does not build; raft-engine needs a C compiler".to_owned()),
        Err(error) => Err(format!("cargo: {error}")),
    }
}
