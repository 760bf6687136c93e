//! The program `raftkv-torture`: its options, its tests by name, and its verdicts.

use std::fs;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use clap::builder::PossibleValuesParser;
use clap::{ArgGroup, Parser, value_parser};
use tempfile::TempDir;

use super::maelstrom::MaelstromNodes;
use super::schedule::{Fault, Plan, TestReport};
use super::{PATIENCE, SUITE, TestedPrograms};

/// Kills, pauses and partitions the nodes of a store while clients use it, and checks the answers
///
/// The following placeholders can be used in the command: {dir} is the data directory, and {id} is
/// the number of the node (starting from 1). With --start, {port} is the port for clients, and
/// node N listens for its peers on {peerN}. Quotes group words, but no shell runs the command.
///
/// Exits with 1 if a test fails, and with 2 if the store doesn't start or no test can be run.
#[derive(Parser)]
#[command(name = "torture", group(ArgGroup::new("command").required(true)))]
struct TortureArgs {
    /// Command that starts a Redis-compatible node, e.g. 'redis-server --port {port} --dir {dir}'
    #[arg(long, value_name = "COMMAND", group = "command")]
    start: Option<String>,
    /// Command that starts a node for Maelstrom's workload lin-kv, e.g. 'python3 raft.py'
    #[arg(long, value_name = "COMMAND", group = "command")]
    maelstrom: Option<String>,
    /// Also kill and restart Maelstrom nodes, which must then keep their state in {dir}
    #[arg(long, conflicts_with = "start")]
    restarts: bool,
    /// Number Maelstrom nodes (and {id}) from 0, as Maelstrom does with --node-count
    #[arg(long, conflicts_with = "start")]
    from_n0: bool,
    /// Number of nodes (up to 8) [default: 1, or 3 with --maelstrom]
    #[arg(long, value_parser = value_parser!(u8).range(1..=8))]
    nodes: Option<u8>,
    /// Seed for the requests and the faults
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Fail a test if no read or no write succeeds for this long
    #[arg(long, value_name = "SECONDS", default_value_t = PATIENCE.as_secs())]
    #[arg(value_parser = value_parser!(u64).range(1..))]
    patience: u64,
    /// Only run this test, e.g. PersistOneClient2B
    #[arg(long, value_parser = PossibleValuesParser::new(tests(1).iter().map(|test| test.name)))]
    test: Option<String>,
}

struct SuiteTest {
    name: &'static str,
    clients: usize,
    faults: Vec<(Fault, usize)>,
    is_lossy: bool,
}

/// The tests that also lose messages, in the form of [`SUITE`].
const LOSSY: [(&str, usize, usize, usize); 3] = [
    ("Unreliable2B", 5, 0, 0),
    ("ManyPartitionsUnreliable", 5, 0, 10),
    ("PersistPartitionUnreliable2B", 5, 10, 10),
];

fn tests(nodes: usize) -> Vec<SuiteTest> {
    let listed = |(name, clients, kills, partitions): (_, _, _, usize), is_lossy| {
        // Only a whole round of victims is sure to include the leader.
        let partitions = if partitions > 0 { partitions.max(nodes) } else { 0 };
        let faults = vec![(Fault::Kill, kills), (Fault::Partition, partitions)];
        SuiteTest { name, clients, faults, is_lossy }
    };
    let rounds = |name, faults: &[Fault]| {
        let faults = faults.iter().map(|&fault| (fault, nodes)).collect();
        SuiteTest { name, clients: 5, faults, is_lossy: false }
    };

    let mut tests = Vec::from(SUITE.map(|test| listed(test, false)));
    tests.push(rounds("Pause", &[Fault::Pause; 2]));
    tests.push(rounds("PausePartition", &[Fault::PauseInPartition; 2]));
    // The plain partitions measure the election timeout, and show that the proxies are in use.
    tests.push(rounds(
        "SplitVote",
        &[Fault::Partition, Fault::SplitVote, Fault::SplitVote, Fault::SplitVote],
    ));
    tests.extend(LOSSY.map(|test| listed(test, true)));
    tests
}

/// A kind of fault, as the last line names it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Hazard {
    Restarts,
    Pauses,
    Partitions,
    Loss,
}

const HAZARDS: [(Hazard, &str); 4] = [
    (Hazard::Restarts, "restarts"),
    (Hazard::Pauses, "pauses"),
    (Hazard::Partitions, "partitions"),
    (Hazard::Loss, "message loss"),
];

impl SuiteTest {
    fn injects(&self, wanted: Fault) -> bool {
        self.faults.iter().any(|&(fault, count)| fault == wanted && count > 0)
    }

    fn has(&self, hazard: Hazard) -> bool {
        let has = |fault| self.injects(fault);
        match hazard {
            Hazard::Restarts => has(Fault::Kill),
            Hazard::Pauses => {
                [Fault::Pause, Fault::PauseInPartition, Fault::SplitVote].into_iter().any(has)
            }
            Hazard::Partitions => has(Fault::Partition) || has(Fault::PauseInPartition),
            Hazard::Loss => self.is_lossy,
        }
    }
}

enum TestVerdict {
    Passed { answers: u64 },
    Failed(String),
    Skipped(String),
}

/// Runs the program `raftkv-torture`.
pub fn main() -> ExitCode {
    let args = TortureArgs::parse();
    let nodes = args.nodes.map_or(if args.maelstrom.is_some() { 3 } else { 1 }, usize::from);
    match (SuiteRun { args, nodes, is_broken: false, unproxied: None }).run() {
        Ok(code) => code,
        Err(why) => {
            eprintln!("torture: {why}");
            ExitCode::from(2)
        }
    }
}

struct SuiteRun {
    args: TortureArgs,
    nodes: usize,
    /// Whether the first and simplest test has failed.
    is_broken: bool,
    /// Why proxies don't work for this server, once a test has found out.
    unproxied: Option<String>,
}

impl SuiteRun {
    fn run(&mut self) -> Result<ExitCode, String> {
        let mut tests = tests(self.nodes);
        tests.retain(|test| self.args.test.as_ref().is_none_or(|name| name == test.name));

        let (mut passed, mut failed, mut skipped) = (0, 0, 0);
        let mut untested = HAZARDS.to_vec();
        for (position, test) in tests.iter().enumerate() {
            let name = test.name;
            let verdict = match self.run_test(test) {
                Err(why) if position > 0 => TestVerdict::Failed(why),
                verdict => verdict?,
            };
            match verdict {
                TestVerdict::Passed { answers } => {
                    passed += 1;
                    // A test that fails may have ended before its first fault.
                    untested.retain(|&(hazard, _)| !test.has(hazard));
                    println!("passed {name}: {answers} answers, and all of them can be true");
                }
                TestVerdict::Failed(why) => {
                    failed += 1;
                    println!("FAILED {name}: {why}");
                }
                TestVerdict::Skipped(why) if tests.len() == 1 => {
                    return Err(format!("cannot run {name}: {why}"));
                }
                TestVerdict::Skipped(why) => {
                    skipped += 1;
                    println!("skipped {name}: {why}");
                    continue;
                }
            }

            self.is_broken |= position == 0 && failed > 0;
        }

        let untested: String = untested.iter().flat_map(|(_, name)| [name, ", "]).collect();
        let label = if failed > 0 { "Not tested to the end" } else { "Not tested" };
        println!(
            "{passed} passed, {failed} failed, {skipped} skipped. {label}: {untested}power loss."
        );
        Ok(if failed > 0 { ExitCode::FAILURE } else { ExitCode::SUCCESS })
    }

    /// Runs a test on a new cluster. Fails if that doesn't start. Only a failure leaves files.
    fn run_test(&mut self, test: &SuiteTest) -> Result<TestVerdict, String> {
        if let Some(why) = self.obstacle(test) {
            return Ok(TestVerdict::Skipped(why.to_owned()));
        }

        let home = TempDir::with_prefix(format!("torture-{}-", test.name))
            .map_err(|e| format!("cannot create a directory: {e}"))?;
        match self.run_cluster(test, home.path()) {
            Ok(TestVerdict::Failed(why)) => Ok(TestVerdict::Failed(why + &keep_logs(home))),
            Err(why) => Err(why + &keep_logs(home)),
            verdict => verdict,
        }
    }

    fn run_cluster(&mut self, test: &SuiteTest, home: &Path) -> Result<TestVerdict, String> {
        let plan = Plan {
            patience: Duration::from_secs(self.args.patience),
            ..Plan::new(test.clients, &test.faults, self.args.seed)
        };

        if let Some(command) = &self.args.maelstrom {
            let first_id = usize::from(!self.args.from_n0);
            let store = MaelstromNodes::new(
                command,
                self.nodes,
                first_id,
                test.is_lossy,
                plan.seed,
                Some(home),
            )?;
            return Ok(match verdict(plan.run(&store, &store)) {
                TestVerdict::Passed { .. } if test.is_lossy && !store.has_lost_messages() => {
                    TestVerdict::Skipped("the nodes sent too few messages to lose any".to_owned())
                }
                verdict => verdict,
            });
        }

        let command = self.args.start.as_ref().expect("one of the two commands is required");
        if !test.has(Hazard::Partitions) {
            let store = TestedPrograms::new_in(command, self.nodes, home)?;
            return Ok(verdict(plan.run(&store, &store)));
        }

        let why = match TestedPrograms::behind_proxies(command, self.nodes, plan.seed, home) {
            Ok(store) => match verdict(plan.run(&store, &store)) {
                TestVerdict::Skipped(why) => {
                    format!(
                        "the nodes bypass the proxies on {{peerN}} (see docs/testing/torture.md): {why}"
                    )
                }
                verdict => return Ok(verdict),
            },
            Err(why) => {
                TestedPrograms::new_in(command, self.nodes, home)?;
                format!("the nodes only start without proxies on {{peerN}}: {why}")
            }
        };
        self.unproxied = Some(format!("it needs network partitions, see {}", test.name));
        Ok(TestVerdict::Skipped(why))
    }

    /// Returns why a test can't be run.
    fn obstacle(&self, test: &SuiteTest) -> Option<&str> {
        let server = self.args.start.as_ref();
        let has_partitions = test.has(Hazard::Partitions);
        if self.is_broken {
            Some("the store fails even without faults")
        } else if test.is_lossy && server.is_some() {
            Some("single messages can only be lost with --maelstrom")
        } else if test.has(Hazard::Restarts) && server.is_none() && !self.args.restarts {
            Some("it needs --restarts, and nodes that keep their state in {dir}")
        } else if self.nodes == 1 && has_partitions {
            Some("network partitions need several --nodes")
        } else if self.nodes == 1 && (test.is_lossy || test.has(Hazard::Pauses)) {
            Some("it needs several --nodes")
        } else if self.nodes == 2 && test.injects(Fault::SplitVote) {
            Some("it needs at least three --nodes")
        } else if has_partitions && server.is_some_and(|command| !command.contains("{peer")) {
            Some("for network partitions, the nodes must reach each other on {peer1}, {peer2} ...")
        } else {
            self.unproxied.as_deref().filter(|_| has_partitions)
        }
    }
}

/// Keeps a test's directory unless all its logs are empty, and returns a line that names it.
fn keep_logs(home: TempDir) -> String {
    let mut files = fs::read_dir(&home).into_iter().flatten().flatten();
    if !files.any(|file| file.metadata().is_ok_and(|it| it.is_file() && it.len() > 0)) {
        return String::new();
    }
    format!("\n  The nodes' logs are kept in {}", home.keep().display())
}

fn verdict(outcome: Result<TestReport, String>) -> TestVerdict {
    match outcome {
        Ok(TestReport { answers, ineffective: None }) => TestVerdict::Passed { answers },
        Ok(TestReport { ineffective: Some(why), .. }) => TestVerdict::Skipped(why.to_owned()),
        Err(why) => TestVerdict::Failed(why),
    }
}
