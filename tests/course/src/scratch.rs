//! Grades the last stage, in which the student writes a whole file, with the suite of the harness.

use std::path::Path;
use std::process::{Command, Output};

/// What `--thorough` runs of each test.
const THOROUGH_SEEDS: &str = "0..1000";

/// Runs the tests one by one, prints the first failure, and returns whether all pass.
pub(crate) fn grade(root: &Path, thorough: bool) -> Result<bool, String> {
    let listed = run(root, &["--list"], false)?;
    if !listed.status.success() {
        eprint!("{}", String::from_utf8_lossy(&listed.stderr));
        println!("FAILED  the code doesn't compile");
        return Ok(false);
    }

    let listed = String::from_utf8_lossy(&listed.stdout);
    let mut tests: Vec<&str> = listed.lines().filter_map(|it| it.strip_suffix(": test")).collect();
    if !tests.contains(&"basic_2b") {
        println!("FAILED  the file must end with `harness::suite!(Raft);`");
        return Ok(false);
    }
    // The simplest tests come first.
    tests.sort_by_key(|test| (!test.ends_with("_2b"), test.starts_with("persist"), test.len()));

    for test in &tests {
        // A call that never returns hangs its test, so the name comes first.
        eprint!("        {test}\r");
        let output = run(root, &["--exact", test, "--nocapture"], thorough)?;
        if !output.status.success() {
            let said = String::from_utf8_lossy(&output.stderr);
            let report = &said[said.find("\nbroken: ").unwrap_or(0)..];
            let report = report.split("\nnote: ").next().unwrap_or_default();
            println!("FAILED  {test}\n{}", report.trim().replace("cargo test", "cargo own-raft"));
            return Ok(false);
        }
        println!("passed  {test}");
    }
    println!("PASSED  scratch: all {} tests", tests.len());
    Ok(true)
}

fn run(root: &Path, args: &[&str], thorough: bool) -> Result<Output, String> {
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.args(["own-raft", "--quiet", "--target-dir=target", "--"]).args(args);
    cargo.env_remove("RAFTKV_SEEDS").envs(thorough.then_some(("RAFTKV_SEEDS", THOROUGH_SEEDS)));
    cargo.env_remove("RAFTKV_NO_STATUS");
    cargo.env("RUST_BACKTRACE", "0").current_dir(root).output().map_err(|it| format!("cargo: {it}"))
}
