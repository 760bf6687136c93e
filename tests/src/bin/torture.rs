//! Tests a Redis-compatible server, e.g. `cargo run -p tests --bin torture -- --start 'redis-server
//! --port {port} --dir {dir}'`. See `harness::torture`.
//!
//! Exits with 1 if a test fails, and with 2 if the server doesn't start or the test can't be run.

use std::process::ExitCode;

use clap::Parser;
use clap::builder::PossibleValuesParser;
use harness::torture::{SUITE, TestedPrograms, Torture};

/// Kills the nodes of a store while clients are accessing it, and checks the results
///
/// The following placeholders can be used in the command: {port} is the port for clients, {dir}
/// is the data directory, {id} is the number of the node (starting from 1), and {peer1},
/// {peer2} ... are ports for connections between nodes. The command is split at spaces and not
/// passed to a shell. If you use a script, it must end with `exec STORE`, because only the
/// process itself is killed.
#[derive(Parser)]
#[command(name = "torture")]
struct TortureArgs {
    /// Command that starts a node, e.g. 'redis-server --port {port} --dir {dir}'
    #[arg(long, value_name = "COMMAND")]
    start: String,
    /// Number of nodes (up to 8)
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=8))]
    nodes: u8,
    /// Seed for the client requests and for killing nodes
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Only run this test, e.g. PersistOneClient2B
    #[arg(long, value_parser = PossibleValuesParser::new(SUITE.map(|(name, ..)| name)))]
    test: Option<String>,
}

/// Cutting the connections of another program would take root privileges.
const NO_PARTITIONS: &str =
    "it needs network partitions. To run it, implement `harness::torture::TestedStore::partition`";

fn main() -> ExitCode {
    let TortureArgs { start, nodes, seed, test } = TortureArgs::parse();
    let mut tests = SUITE.to_vec();
    tests.retain(|(name, ..)| test.as_ref().is_none_or(|test| test == name));
    if let [(name, _, _, 1..)] = tests[..] {
        eprintln!("torture: cannot run {name}: {NO_PARTITIONS}");
        return ExitCode::from(2);
    }

    let store = match TestedPrograms::new(&start, nodes.into()) {
        Ok(store) => store,
        Err(why) => {
            eprintln!("torture: {why}");
            return ExitCode::from(2);
        }
    };

    let mut failed = false;
    for (name, clients, kills, partitions) in tests {
        if partitions > 0 {
            println!("skipped {name}: {NO_PARTITIONS}");
            continue;
        }
        let torture = Torture { clients, kills, partitions, ..Torture::new(seed) };
        match torture.run(&store) {
            Ok(answers) => {
                println!("passed {name}: {answers} answers, and all of them can be true");
            }
            Err(why) => {
                failed = true;
                println!("FAILED {name}: {why}");
            }
        }
    }
    if failed { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}
