//! Writes seeded runs of the core as traces for etcd's TLA+ specification.
//! The README beside this file says how to check them.
//!
//! | file | job |
//! |---|---|
//! | `run.rs` | picks what happens next, and plays the network |
//! | `server.rs` | drives one `RawNode`, and names its steps as the specification does |
//! | `trace.rs` | writes these steps in the format of `Traceetcdraft.tla` |
//!
//! Exits with 0 if all runs are complete, 1 if some end in a panic, and 2 if the command line is
//! invalid or a file can't be written.
//!
//! A step makes about two lines. If the core panics or refuses a message, its trace ends there.
//!
//! The traces concede two differences between the specification and the core:
//!
//! - There, a server that knows the leader of a term grants its unused vote in that term. The core
//!   refuses, so the network loses these requests, and counts them as `withheld`. Requests to a
//!   server that has voted are still checked.
//! - There, the leader caps the commit index of an append at its last entry. Here the follower
//!   does, as in Figure 2. The trace shows the capped index, if the message has the leader's own.
//!   The follower gets the original message, so its cap is still checked.
//!
//! # Bugs that TLC finds
//!
//! TLC rejects a trace with each of these bugs from `tests/rules.txt`, and accepts the same seed
//! without the bug:
//!
//! | broken rule | seed | first line that doesn't match |
//! |---|---|---|
//! | `one-vote-a-term` | 14 | 34: a candidate votes for its rival |
//! | `up-to-date` | 12 | 64: a shorter log gets a vote |
//! | `commit-by-majority` | 2 | 23: a commit without an acknowledgement |
//! | `commit-own-term-only` | 4 | 137: an earlier term's entry is committed by counting |
//! | `commit-what-is-proven` | 244 | 434: a follower commits beyond an append |
//!
//! The last bug changes only one of the first 300 traces. To repeat a row, break the rule, empty
//! `target/traces`, and check that seed. Write it without the core's assertions, which would find
//! the double vote first:
//!
//! ```sh
//! CARGO_PROFILE_DEV_DEBUG_ASSERTIONS=false cargo run -q -p tests --no-default-features --bin traces -- --seed 14 --seeds 1
//! ```

mod run;
mod server;
mod trace;

use std::fs;
use std::io::{Write as _, stdout};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, value_parser};

use crate::run::Recording;

/// Write random runs of three servers as traces for etcd's TLA+ specification
#[derive(Parser)]
#[command(name = "traces")]
struct Arguments {
    /// The first seed
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// The number of traces, one for each seed from the first on
    #[arg(long, default_value_t = 21, value_parser = value_parser!(u64).range(1..=10_000))]
    seeds: u64,
    /// The length of each run. A step is a message, proposal, timeout or fault
    #[arg(long, default_value_t = 250, value_parser = value_parser!(u32).range(1..=10_000))]
    steps: u32,
    /// The folder for the traces, which is created if necessary. Files of the same seeds are
    /// replaced
    #[arg(long, value_name = "FOLDER", default_value = "target/traces")]
    out: PathBuf,
}

fn main() -> ExitCode {
    match write_traces(&Arguments::parse()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        Err(reason) => {
            eprintln!("traces: {reason}");
            ExitCode::from(2)
        }
    }
}

/// Writes one file for each seed, and prints one line about it. Returns whether all runs are
/// complete.
fn write_traces(arguments: &Arguments) -> Result<bool, String> {
    let Arguments { seed: first, seeds, steps, out } = arguments;
    let last = first.checked_add(seeds - 1);
    let last = last.ok_or(format!("the last seed would exceed {}; lower --seed", u64::MAX))?;
    fs::create_dir_all(out)
        .map_err(|e| format!("can't create the folder {}: {e}", out.display()))?;

    let mut are_complete = true;
    for seed in *first..=last {
        let Recording { text, counts, is_complete } = run::record(seed, *steps);

        let name = format!("{seed:02}.ndjson");
        let path = out.join(&name);
        fs::write(&path, &text).map_err(|e| format!("can't write {}: {e}", path.display()))?;

        let events = text.lines().count();
        writeln!(stdout(), "{name} digest={:016x} events={events} {counts}", digest(&text))
            .map_err(|e| format!("standard output: {e}"))?;

        if !is_complete {
            eprintln!("traces: seed {seed} has found a bug, and {name} ends at the panic above");
            are_complete = false;
        }
    }
    Ok(are_complete)
}

/// Returns the FNV-1a hash, which unlike the standard library's is the same in every Rust version.
fn digest(text: &str) -> u64 {
    let mix = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
    text.bytes().fold(0xcbf2_9ce4_8422_2325, mix)
}
