//! redis-py's `Lock` never has two holders, while leaders are killed and one wall clock jumps.
//!
//! `lock_clients.py` makes the calls, and times them on its monotonic clock. A client holds a lock
//! from the reply to `acquire` until it starts to release it, or until its lifetime ends. That is
//! counted from the start of the call that set it.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use crossbeam::channel::{Receiver, unbounded};
use harness::processes::{LONG, ProcessCluster, RedisReply, wait_for};
use tempfile::TempDir;

use crate::clients::is_installed;
use crate::regions::{ask, must, start_current};

/// The store whose wall clock jumps.
const SKEWED: usize = 0;

/// Stores round times down to milliseconds, so each call can set a deadline that much too early.
const ROUNDING_MICROS: u64 = 1000;

#[test]
#[ignore = "long"]
fn a_lock_never_has_two_holders() {
    if !is_installed("python3", &["-c", "import redis; assert redis.VERSION[0] >= 5"])
        || !is_installed("faketime", &["-m", "-f", "+0", "true"])
    {
        return;
    }
    let mut stores = start_current(3);
    let clock = WallClock::install(&mut stores);
    let mut clients = Clients::start(&stores);
    clients.await_progress(&[0, 1, 2]);

    // The clock jumps while its store leads, and while it follows. At last, it takes over with a
    // clock that is ahead.
    for (hours, leader, killed) in [(3, SKEWED, SKEWED), (6, 1, 1), (9, 2, SKEWED)] {
        make_leader(&stores, leader);
        clock.jump(&stores, hours);
        clients.await_progress(&[0, 1, 2]);

        make_leader(&stores, killed);
        kill(&mut stores, killed);
        clients.await_progress(&[(killed + 1) % 3, (killed + 2) % 3]);

        stores.start_one(killed).unwrap();
        clients.await_progress(&[0, 1, 2]);
    }

    let calls = clients.stop();
    stores.check().unwrap();
    kill(&mut stores, SKEWED);
    let holds = check(&calls).unwrap_or_else(|why| panic!("{why}"));
    eprintln!("{holds} holds in {} calls", calls.len());
}

#[test]
fn the_checker_finds_planted_overlaps() {
    let verdict = |second: &str, third: &str| {
        let lines = ["1 acquire done 0 10", second, third].map(|line| {
            // Times are in milliseconds here, and the lifetime is 100.
            let (call, end) = line.rsplit_once(' ').unwrap();
            Call::parse(&format!("0 0 lock {call}000 {end}000 100000"))
        });
        check(&lines)
    };
    for (second, overlapping, later) in [
        ("1 abandon done 20 20", "2 acquire done 80 90", "2 acquire done 80 100"),
        ("1 release done 50 70", "2 acquire done 30 40", "2 acquire done 30 60"),
        ("1 extend done 50 60", "2 acquire done 180 190", "2 acquire done 180 200"),
        ("1 reacquire done 50 60", "2 acquire done 130 140", "2 acquire done 130 150"),
        ("1 extend unknown 50 60", "2 acquire done 80 90", "2 acquire done 80 100"),
    ] {
        assert!(verdict(second, overlapping).unwrap_err().starts_with("two holders"), "{second}");
        assert_eq!(verdict(second, later), Ok(2), "{second}");
    }
    let lost = verdict("1 release refused 50 60", "2 acquire refused 70 80");
    assert!(lost.unwrap_err().starts_with("lost within its lifetime"));
}

/// A line of the clients' output. Times are in microseconds.
#[derive(Debug)]
struct Call {
    phase: u64,
    store: usize,
    lock: String,
    token: u64,
    action: String,
    outcome: String,
    start: u64,
    end: u64,
    lifetime: u64,
}

impl Call {
    fn parse(line: &str) -> Call {
        let words: Vec<&str> = line.split(' ').collect();
        let number = |at: usize| words[at].parse::<u64>().unwrap();
        Call {
            phase: number(0),
            store: number(1) as usize,
            lock: words[2].to_owned(),
            token: number(3),
            action: words[4].to_owned(),
            outcome: words[5].to_owned(),
            start: number(6),
            end: number(7),
            lifetime: number(8),
        }
    }
}

/// The time during which a client may rely on a lock.
#[derive(Debug)]
struct Hold<'a> {
    acquired: &'a Call,
    until: u64,
}

/// Checks that no holds of a lock overlap and that none ends early, and returns their number.
fn check(calls: &[Call]) -> Result<usize, String> {
    let mut holds = BTreeMap::new();
    for call in calls {
        let lifetime = call.lifetime - ROUNDING_MICROS;
        let renewed = call.start + lifetime;
        if call.action == "acquire" {
            if call.outcome == "done" {
                holds.insert(call.token, Hold { acquired: call, until: renewed });
            }
            continue;
        }

        let hold = holds.get_mut(&call.token).unwrap();
        if call.outcome == "refused" && call.end < hold.until {
            return Err(format!("lost within its lifetime:\n{hold:?}\n{call:?}"));
        }
        hold.until = match (&*call.action, &*call.outcome) {
            ("release", _) => hold.until.min(call.start),
            ("extend", "done") => hold.until.max(call.start) + lifetime,
            ("replace" | "reacquire", "done") => renewed,
            // If this was executed, it may have undone an extension.
            ("replace" | "reacquire", "unknown") => hold.until.min(renewed),
            _ => hold.until,
        };
    }

    let mut holds: Vec<_> = holds.into_values().filter(|it| it.acquired.end < it.until).collect();
    holds.sort_by_key(|hold| (&hold.acquired.lock, hold.acquired.end));
    for pair in holds.windows(2) {
        let (first, next) = (&pair[0], pair[1].acquired);
        if first.acquired.lock == next.lock && next.end < first.until {
            return Err(format!("two holders:\n{first:?}\n{next:?}"));
        }
    }
    Ok(holds.len())
}

/// The process that runs `lock_clients.py`. It exits when this is dropped.
struct Clients {
    python: Child,
    output: Receiver<Call>,
    calls: Vec<Call>,
    phase: u64,
}

impl Clients {
    fn start(stores: &ProcessCluster) -> Clients {
        let mut command = Command::new("python3");
        command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/server/lock_clients.py"));
        command.args(stores.addresses().iter().map(|address| address.port().to_string()));
        let mut python = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();

        let (sender, output) = unbounded();
        let mut lines = BufReader::new(python.stdout.take().unwrap()).lines();
        std::thread::spawn(move || {
            lines.try_for_each(|line| sender.send(Call::parse(&line.unwrap())).ok())
        });
        Clients { python, output, calls: Vec::new(), phase: 0 }
    }

    /// Waits until calls that start from now on have succeeded with every action, and have
    /// released a lock through each of these stores.
    fn await_progress(&mut self, stores: &[usize]) {
        self.python.stdin.as_mut().unwrap().write_all(b"\n").unwrap();
        self.phase += 1;

        let mut actions = vec!["acquire", "extend", "replace", "reacquire", "abandon"];
        let mut stores = stores.to_vec();
        let deadline = Instant::now() + LONG;
        while !actions.is_empty() || !stores.is_empty() {
            let call = self.output.recv_deadline(deadline).ok();
            let Some(call) = call.filter(|_| Instant::now() < deadline) else {
                let (phase, verdict) = (self.phase, check(&self.calls));
                panic!("phase {phase} lacks {actions:?} and releases on {stores:?}: {verdict:?}");
            };
            if call.phase == self.phase && call.outcome == "done" {
                actions.retain(|&action| action != call.action);
                stores.retain(|&store| store != call.store || call.action != "release");
            }
            self.calls.push(call);
        }
    }

    /// Stops the clients, and returns all their calls.
    fn stop(mut self) -> Vec<Call> {
        // This closes their input.
        assert!(self.python.wait().unwrap().success(), "see the errors above");
        self.calls.extend(self.output);
        self.calls
    }
}

/// The wall clock of [`SKEWED`], whose offset libfaketime reads from a file.
struct WallClock(TempDir);

impl WallClock {
    /// Restarts the store with the library.
    fn install(stores: &mut ProcessCluster) -> WallClock {
        let clock = WallClock(TempDir::new().unwrap());
        clock.set(0);

        // The wrapper knows where the library is.
        let args = ["-m", "-f", "+0", "printenv", "LD_PRELOAD"];
        let library = Command::new("faketime").args(args).output().unwrap().stdout;
        let variables = vec![
            format!("LD_PRELOAD={}", String::from_utf8(library).unwrap().trim()),
            format!("FAKETIME_TIMESTAMP_FILE={}", clock.0.path().join("offset").display()),
            "FAKETIME_NO_CACHE=1".to_owned(),
            "FAKETIME_DONT_FAKE_MONOTONIC=1".to_owned(),
        ];
        stores.set_variables(SKEWED, variables);
        stores.stop(SKEWED).unwrap();
        stores.start_one(SKEWED).unwrap();
        must(stores.address(SKEWED), "SET ready yes");
        clock
    }

    /// Sets the clock this many hours ahead, and checks that the store sees it.
    fn jump(&self, stores: &ProcessCluster, hours: u64) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
        self.set(hours);
        let RedisReply::Array(time) = ask(stores.address(SKEWED), "TIME") else {
            panic!("no list")
        };
        assert!(time[0].text().parse::<u64>().unwrap() >= now + hours * 3600, "{time:?}");
    }

    fn set(&self, hours: u64) {
        // The store must never read half a file.
        let next = self.0.path().join("next");
        fs::write(&next, format!("+{hours}h\n")).unwrap();
        fs::rename(next, self.0.path().join("offset")).unwrap();
    }
}

fn make_leader(stores: &ProcessCluster, store: usize) {
    let leads = || {
        stores.ask(store, &["CTL", "TRANSFER", "1", &(store + 1).to_string()]);
        stores.leader().filter(|&leader| leader == store)
    };
    wait_for("the transfer", LONG, leads).unwrap();
}

/// Kills a store, and deletes the shared memory that libfaketime would leave behind.
fn kill(stores: &mut ProcessCluster, store: usize) {
    let info = ask(stores.address(store), "INFO server").text();
    let id = info.lines().find_map(|line| line.strip_prefix("process_id:")).unwrap();
    stores.kill(store).unwrap();
    for name in ["faketime_shm", "sem.faketime_sem"].iter().filter(|_| store == SKEWED) {
        let _ = fs::remove_file(format!("/dev/shm/{name}_{id}"));
    }
}
