//! Generated scripts and commands get the same replies from raftkv as from `redis-server`, and leave
//! the same keys. Set `SCRIPT_SEEDS` for more cases.
//!
//! A case is a pipeline of scripts and other commands that starts without any keys. Errors are
//! compared in full. [`expected`] accounts for one deliberate difference. The grammar avoids the
//! others, which have a test of their own.

mod bridge;
mod commands;
mod grammar;
mod pipelines;
mod sharing;
mod wire;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use fastrand::Rng;
use harness::processes::{ChildProcess, LONG, Ports, wait_for};
use tempfile::TempDir;

use self::grammar::Grammar;
use self::wire::{Connection, Reply, Words, words};
use crate::clients::is_installed;
use crate::regions::{must, settled, start_current};

#[test]
fn scripts_behave_as_in_redis() {
    compare(0, 100, &[], generate);
}

#[test]
fn scripts_behave_as_in_redis_across_regions() {
    compare(1 << 32, 40, &["b", "k1", "p"], generate);
}

#[test]
fn scripts_differ_from_redis_on_purpose() {
    let Some(server) = Redis::start() else { return };
    let stores = start_current(3);
    let mut redis = Connection::open(server.address, 2);
    let mut ours = Connection::open(stores.address(0), 2);
    let eval = |source: &str| vec!["EVAL".into(), source.into(), "0".into()];

    let commands = ["'keys', '*'", "'scan', 0", "'dbsize'", "'flushdb'", "'flushall'", "'info'"];
    let globals = ["load", "loadstring", "coroutine", "cmsgpack", "struct"];
    let calls = commands.map(|command| format!("return redis.call({command})"));
    let uses = globals.map(|global| format!("assert({global})"));
    let long = [" ".repeat((128 << 10) + 1)];
    for source in calls.iter().chain(&uses).chain(&long) {
        assert_eq!(redis.call(eval(source)).error(), None, "{source}");
        assert!(
            ours.call(eval(source)).error().is_some_and(|it| it.starts_with("ERR ")),
            "{source}"
        );
    }

    for line in ["KEYS *", "SCAN 0", "DBSIZE", "FLUSHALL"] {
        let commands = [words("MULTI"), eval("return 1"), words(line), words("EXEC")];
        assert_eq!(redis.pipeline(&commands)[3].items.len(), 2, "{line}");
        assert!(ours.pipeline(&commands)[3].error().is_some(), "{line}");
    }

    let sha = ours.call(vec!["SCRIPT".into(), "LOAD".into(), "return 2".into()]).body;
    let mut other = Connection::open(stores.address(1), 2);
    let reply = other.call(vec!["EVALSHA".into(), sha, "0".into()]);
    assert!(reply.error().is_some_and(|it| it.starts_with("NOSCRIPT ")), "{reply:?}");
}

type Generate = fn(&Grammar, &mut Rng, &mut Connection) -> Vec<Words>;

/// Runs one case for each seed through a follower, in a cluster that is split at these keys.
fn compare(first_seed: u64, seeds: u64, splits: &[&str], generate: Generate) {
    let Some(server) = Redis::start() else { return };
    let mut stores = start_current(3);
    splits.iter().for_each(|key| must(stores.address(0), &format!("CTL SPLIT {key}")));
    // The first split also gives the empty key a region.
    settled(stores.address(0), splits.len() + 1 + usize::from(!splits.is_empty()));
    let follower = (wait_for("a leader", LONG, || stores.leader()).unwrap() + 1) % 3;

    let open = |address| [2, 3].map(|protocol| Connection::open(address, protocol));
    let (mut redis, mut ours) = (open(server.address), open(stores.address(follower)));
    let seeds = std::env::var("SCRIPT_SEEDS").map_or(seeds, |seeds| seeds.parse().unwrap());
    let grammar = Grammar::new();
    let (mut scripts, mut raised, mut differences) = (0, 0, Vec::new());
    for seed in first_seed..first_seed + seeds {
        let at = (seed % 2) as usize;
        let commands = generate(&grammar, &mut Rng::with_seed(seed), &mut redis[at]);
        let (theirs, failures) = expected(&mut redis[at], &commands);
        scripts += commands.iter().filter(|command| is_script(command)).count();
        raised += failures;

        let attempt = || {
            let outcome = run(&mut ours[at], &commands);
            if !outcome.is_definite {
                must(stores.address(follower), "FLUSHALL");
            }
            outcome.is_definite.then_some(outcome)
        };
        let outcome = wait_for("definite replies", LONG, attempt).unwrap();
        if let Some(difference) = outcome.difference(&theirs, &commands) {
            differences.push(format!("seed {seed}, RESP{}: {difference}", at + 2));
        }
    }

    eprintln!("{seeds} cases with {scripts} scripts, of which {raised} raised an error");
    assert!(differences.is_empty(), "{} differ:\n{}", differences.len(), differences.join("\n\n"));
    assert!(scripts == 0 || (1..scripts / 2).contains(&raised), "the grammar is lopsided");
    stores.check().unwrap();
}

/// Returns the commands of a case. `redis` computes the digests of scripts.
fn generate(grammar: &Grammar, rng: &mut Rng, redis: &mut Connection) -> Vec<Words> {
    let line = |text, rng: &mut Rng| words(&grammar.expand(text, rng));
    let mut commands: Vec<Words> = (0..rng.usize(..4)).map(|_| line("$setup", rng)).collect();
    // Newer versions of Redis evict scripts once they have 500.
    if rng.u8(..8) == 0 {
        commands.push(words("SCRIPT FLUSH"));
    }

    let mut steps = Vec::new();
    for _ in 0..rng.usize(3..8) {
        if rng.u8(..5) == 0 {
            steps.push(line("$plain", rng));
        }
        let mut source = grammar.expand("$script", rng).into_bytes();
        let name = ["EVAL", "EVALSHA", "EVAL", "EVALSHA", "EVAL_RO", "EVALSHA_RO"][rng.usize(..6)];
        if name.starts_with("EVALSHA") {
            let load = vec!["SCRIPT".into(), "LOAD".into(), source];
            source = redis.call(load.clone()).body;
            // This script doesn't compile, and has no digest.
            if source.is_empty() {
                source = vec![b'0'; 40];
            }
            commands.push(load);
        }
        steps.push([vec![name.into(), source], line("2 $name $name $word $word", rng)].concat());
    }

    [commands, with_transaction(steps, grammar, rng)].concat()
}

/// Sometimes puts some of the steps into a transaction. There must be at least three.
fn with_transaction(mut steps: Vec<Words>, grammar: &Grammar, rng: &mut Rng) -> Vec<Words> {
    if rng.u8(..3) == 0 {
        let start = rng.usize(..3);
        steps.insert(start, words("MULTI"));
        steps.insert(rng.usize(start + 2..=steps.len()), words("EXEC"));
        if rng.bool() {
            steps.insert(rng.usize(..=start), words(&grammar.expand("WATCH $name $name", rng)));
        }
    }
    steps
}

fn is_script(command: &Words) -> bool {
    command[0].starts_with(b"EVAL")
}

/// Returns the outcome that raftkv must have, and the number of scripts that raise an error.
///
/// Such a script writes nothing in raftkv, while Redis keeps its earlier writes. So this notes the
/// error, and runs the case again with a `PING` in its place.
fn expected(redis: &mut Connection, commands: &[Words]) -> (Outcome, usize) {
    let mut commands = commands.to_vec();
    let mut errors = Vec::new();
    loop {
        let mut outcome = run(redis, &commands);
        let is_raised = |reply: &Reply| reply.error().is_some_and(|it| it.contains(LOCATION));
        let Some(at) = outcome.replies.iter().position(is_raised) else {
            let count = errors.len();
            errors.into_iter().for_each(|(at, error)| outcome.replies[at] = error);
            return (outcome, count);
        };
        errors.push((at, outcome.replies.swap_remove(at)));
        commands[at] = words("PING");
    }
}

/// Redis appends this to an error that a script raises, but not to one that it returns.
const LOCATION: &str = ", on @user_script:";

struct Outcome {
    /// One for each command. The results of `EXEC` replace the replies `QUEUED`.
    replies: Vec<Reply>,
    /// Each key, its value, and the number of digits of its lifetime if it has one.
    keys: Vec<(Reply, Reply, Option<usize>)>,
    /// No command has failed for lack of a leader or of time.
    is_definite: bool,
}

/// Sends the commands of a case, and then reads and deletes all keys.
fn run(server: &mut Connection, commands: &[Words]) -> Outcome {
    let mut replies = server.pipeline(commands);
    if let Some(exec) = commands.iter().position(|command| *command == words("EXEC"))
        && let Some(multi) = commands[..exec].iter().rposition(|command| *command == words("MULTI"))
    {
        let results = std::mem::take(&mut replies[exec].items);
        for (reply, result) in replies[multi + 1..exec].iter_mut().zip(results) {
            assert_eq!(std::mem::replace(reply, result).head, b"+QUEUED");
        }
    }

    let mut listed = server.call(words("KEYS *"));
    listed.items.sort_by(|a, b| a.body.cmp(&b.body));
    let ask = |key: &Reply| ["TTL", "GETDEL"].map(|name| vec![name.into(), key.body.clone()]);
    let inspection = server.pipeline(&listed.items.iter().flat_map(ask).collect::<Vec<_>>());
    let keys = listed.items.iter().zip(inspection.chunks(2)).map(|(key, replies)| {
        let digits = replies[0].head.len() - 1;
        (key.clone(), replies[1].clone(), Some(digits).filter(|_| replies[0].head != b":-1"))
    });
    let keys = keys.collect();

    let is_passing = |it: &Reply| {
        [&b"-TRYAGAIN "[..], b"-BUSY ", b"-UNKNOWN "].iter().any(|word| it.head.starts_with(word))
    };
    let is_definite = !replies.iter().chain(&inspection).chain([&listed]).any(is_passing);
    Outcome { replies, keys, is_definite }
}

impl Outcome {
    /// Describes the first difference from what is expected, after the commands that lead to it.
    fn difference(&self, expected: &Outcome, commands: &[Words]) -> Option<String> {
        let mut pairs = self.replies.iter().zip(&expected.replies);
        let (count, ours, theirs) = match pairs.position(|(a, b)| a != b) {
            Some(at) => {
                (at + 1, format!("{:?}", self.replies[at]), format!("{:?}", expected.replies[at]))
            }
            None if self.keys == expected.keys => return None,
            None => (commands.len(), format!("{:?}", self.keys), format!("{:?}", expected.keys)),
        };
        let show = |command: &Words| {
            format!("{:.2000}", String::from_utf8_lossy(&command.join(&b" | "[..])))
        };
        let shown: Vec<String> = commands[..count].iter().map(show).collect();
        Some(format!("\n{}\nfound:    {ours:.2000}\nexpected: {theirs:.2000}", shown.join("\n")))
    }
}

/// A `redis-server` that saves nothing, and is killed when dropped.
struct Redis {
    address: SocketAddr,
    _process: ChildProcess,
    _ports: Ports,
    _dir: TempDir,
}

impl Redis {
    /// Returns `None` if it isn't installed. Versions before 7 have other errors, and no `EVAL_RO`.
    fn start() -> Option<Redis> {
        if !is_installed("sh", &["-c", "redis-server --version | grep 'v=[7-9]'"]) {
            return None;
        }
        let (dir, ports) = (TempDir::new().unwrap(), Ports::reserve().unwrap());
        let (port, path) = (ports.at(0).to_string(), dir.path().to_str().unwrap());
        let args = ["--bind", "127.0.0.1", "--port", &port, "--dir", path, "--save", ""];
        let (args, log) = (args.map(str::to_owned), dir.path().join("log"));
        let process = ChildProcess::start(Path::new("redis-server"), &args, &log).unwrap();
        let address = (Ipv4Addr::LOCALHOST, ports.at(0)).into();
        Some(Redis { address, _process: process, _ports: ports, _dir: dir })
    }
}
