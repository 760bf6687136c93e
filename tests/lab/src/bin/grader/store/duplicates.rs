//! Fixed runs in which clients repeat their commands. Each command adds 1 to the key `x`, which
//! therefore counts the executions.

use harness::filter::{Drop, Which};
use kv_db::sessions::{RESPONSE_BYTES_KEPT, SESSIONS_MAX};
use kv_db::{Cf, Error, Op, OpError, OpResult, Request, Response, Session};
use raftstore::StoreId;
use raftstore::codec::Reader;

use super::clients::{Clients, Expected, N1, N2, N3};
use crate::scene::say;
use crate::verdict::{ensure, fail};

const NEW: &str = "a new command";
const RETRY: &str = "a retry of a session's latest command";

/// A command that was executed, and the answer to its retries.
struct Executed {
    request: Request,
    again: Expected,
}

struct Counter {
    clients: Clients,
    leader: StoreId,
    /// What `x` must be.
    count: i64,
}

pub(super) fn new_commands() {
    let mut counter = Counter::new(Clients::new());
    let (one, other) = (counter.open(), counter.open());

    say("Two sessions use the same numbers for different commands.");
    for (id, sequence) in [(one, 1), (one, 2), (other, 1), (other, 2)] {
        counter.execute(id, sequence);
    }

    say("A client has given up on its commands 3 to 6, which never arrived.");
    counter.execute(one, 7);

    say("Any number is allowed.");
    let last = counter.execute(one, u64::MAX);
    counter.retry(&last);
}

pub(super) fn retried_command() {
    let mut counter = Counter::new(Clients::new());
    let (one, other) = (counter.open(), counter.open());

    for sequence in [1, 2, 9] {
        say("A command is executed, and another client changes x. Two retries get the old result.");
        let command = counter.execute(one, sequence);
        counter.execute(other, sequence);
        counter.retry(&command);
        counter.retry(&command);
    }

    say(
        "An operation fails. That is a result too, even if it would succeed by the time of the retry.",
    );
    counter.set_y("text");
    let failed = OpResult::Failed(OpError::NotAnInteger);
    let command = counter.execute_with(one, 10, Some((Op::add("y", 1), failed)));
    counter.set_y("0");
    counter.retry(&command);
}

pub(super) fn late_duplicate() {
    let mut counter = Counter::new(Clients::new());
    let id = counter.open();

    say("Numbers start at 1.");
    counter.refuse(id, 0, Error::Superseded, "a command with the number 0");

    say("The session moves on to command 4. Then delayed copies of older commands arrive.");
    counter.execute(id, 1);
    let latest = counter.execute(id, 4);
    for sequence in [1, 3, 0] {
        counter.refuse(
            id,
            sequence,
            Error::Superseded,
            "a command older than its session's latest",
        );
        counter.retry(&latest);
    }
}

pub(super) fn large_response() {
    let mut counter = Counter::new(Clients::new());
    let id = counter.open();

    say("The first response just fits into the session, and the second is one byte too long.");
    for (sequence, bytes) in [(1, RESPONSE_BYTES_KEPT), (2, RESPONSE_BYTES_KEPT + 1)] {
        let command = counter.execute_sized(id, sequence, bytes);
        counter.retry(&command);
        counter.retry(&command);
    }
    counter.execute(id, 3);
}

pub(super) fn retry_elsewhere() {
    let mut counter = Counter::new(Clients::new());
    let id = counter.open();
    let clients = &mut counter.clients;
    clients.cluster.must_agree();

    say("The followers get a command, but n1 never learns that, and can't answer.");
    clients.cluster.add_filter(Drop(Which::all().to(N1)));
    clients.ask(N1, increment(id, 1), Expected::integer(1), NEW);
    clients.await_last(N2, 3);

    say(
        "n2 leads, and proposes the retry before it has applied the first copy. Both are committed.",
    );
    clients.elect(N2, N3);
    (counter.leader, counter.count) = (N2, 1);
    counter.call(increment(id, 1), Expected::integer(1), RETRY);

    counter.clients.cluster.heal();
    counter.clients.await_answers(N1);
    counter.clients.cluster.must_agree();
}

pub(super) fn sessions_survive() {
    let mut counter = Counter::new(Clients::with_short_logs());
    counter.clients.cluster.must_agree();

    say("n3 is cut off. The others execute a command, and compact their logs.");
    counter.clients.cluster.isolate(N3);
    let id = counter.open();
    let command = counter.execute(id, 1);
    counter.clients.outrun(N1, N3);

    say(
        "n3 returns, and only learns of the command from a snapshot. It then leads, and gets a retry.",
    );
    counter.clients.cluster.heal();
    counter.clients.cluster.must_agree();
    counter.elect(N3, N2);
    counter.retry(&command);

    say("All stores lose power, and restart from their checkpoints. The client retries again.");
    for store in [N1, N2, N3] {
        counter.clients.cluster.crash_server(store);
        counter.clients.cluster.start_server(store);
    }
    counter.elect(N3, N2);
    counter.retry(&command);

    // A global variable survives a simulated crash, so a right answer is no proof.
    let row = counter.clients.cluster.peek(N3, Cf::Session, &id.to_be_bytes()).unwrap_or_default();
    let response = Response { results: vec![OpResult::Integer(1)] }.encode();
    ensure!(
        row.windows(response.len()).any(|bytes| bytes == response),
        "the response is not in the saved entry of session {id}, so a real restart would lose it"
    );
}

pub(super) fn unknown_session() {
    let mut counter = Counter::new(Clients::new());

    say(
        "The table has no session 1. It may have been evicted, after executing any of these commands.",
    );
    for sequence in [5, 1, 1, 6] {
        counter.refuse(1, sequence, Error::SessionExpired, "a command of a session that it lacks");
    }
}

pub(super) fn full_table() {
    let mut counter = Counter::new(Clients::new());
    let [writing, retrying, large, idle] = [(); 4].map(|()| counter.open());
    let retried =
        [counter.execute(retrying, 1), counter.execute_sized(large, 1, 2 * RESPONSE_BYTES_KEPT)];
    counter.execute(idle, 5);

    say(
        "Three sessions are used again, one by a new command and two by retries. The fourth is idle.",
    );
    let written = counter.execute(writing, 1);
    retried.iter().for_each(|command| counter.retry(command));

    say("Other clients open sessions, until there is one too many.");
    let unused = counter.open();
    for opened in 5..SESSIONS_MAX {
        counter.ask_for_session();
        if opened.is_multiple_of(64) {
            counter.clients.await_answers(N1);
        }
    }
    let newest = counter.open();

    say("Only the idle session has expired.");
    for Executed { request, again } in retried.into_iter().chain([written]) {
        counter.call(request, again, "a retry, although another session was idle for longer");
    }
    for sequence in [5, 6] {
        counter.refuse(idle, sequence, Error::SessionExpired, "the session that was idle longest");
    }
    counter.execute(newest, 1);

    say("The next session replaces the oldest of those that have never had a command.");
    counter.open();
    counter.refuse(unused, 1, Error::SessionExpired, "the session that was idle longest");
}

pub(super) fn across_regions() {
    let mut counter = Counter::new(Clients::with_services());
    counter.clients.cluster.must_split("y");
    let id = counter.open();

    say("x and y are in two regions. A command for both calls earlier and executed, but not run.");
    let small = counter.execute_sized(id, 1, 20);
    counter.retry(&small);

    say("This time, executed gets no response.");
    let used = counter.last_use(id);
    let large = counter.execute_sized(id, 2, 2 * RESPONSE_BYTES_KEPT);
    ensure!(counter.last_use(id) > used, "a transaction doesn't count as a use of its session");
    counter.retry(&large);
    counter.call(small.request, Expected::error(Error::Superseded), "a late duplicate");

    say("Without run, earlier must also refuse the number 0 and a session that can't be found.");
    for (id, sequence, error) in
        [(counter.open(), 0, Error::Superseded), (0, 1, Error::SessionExpired)]
    {
        let mut request = increment(id, sequence);
        request.ops.push(Op::get("y"));
        counter.call(request, Expected::error(error), "a transaction that must not be executed");
    }
}

impl Counter {
    fn new(clients: Clients) -> Counter {
        Counter { clients, leader: N1, count: 0 }
    }

    fn elect(&mut self, winner: StoreId, voter: StoreId) {
        self.clients.elect(winner, voter);
        self.leader = winner;
    }

    /// Opens a session, and returns its id.
    fn open(&mut self) -> u64 {
        self.ask_for_session();
        let response = self.clients.await_answers(self.leader).and_then(Result::ok);
        match response.unwrap_or_default().results[..] {
            [OpResult::Integer(id)] => id.cast_unsigned(),
            _ => fail(format!("n{} answers Session::Open without an id", self.leader)),
        }
    }

    /// Returns the field `used` of a saved session.
    fn last_use(&mut self, id: u64) -> Option<u64> {
        self.clients.cluster.must_agree();
        let row = self.clients.cluster.peek(self.leader, Cf::Session, &id.to_be_bytes())?;
        Reader::new(&row).number("session").ok()
    }

    fn ask_for_session(&mut self) {
        let request = Request::default().within(Session::Open);
        self.clients.ask(self.leader, request, Expected::Success, "Session::Open");
    }

    fn execute(&mut self, id: u64, sequence: u64) -> Executed {
        self.execute_with(id, sequence, None)
    }

    /// Executes a command that also reads `y`, so that its encoded response has this length.
    fn execute_sized(&mut self, id: u64, sequence: u64, bytes: usize) -> Executed {
        let read = |length| OpResult::Value(Some("y".repeat(length).into()));
        let longer = Response { results: vec![OpResult::Integer(self.count + 1), read(bytes)] };
        let length = 2 * bytes - longer.encode().len();
        self.set_y(&"y".repeat(length));

        let mut command = self.execute_with(id, sequence, Some((Op::get("y"), read(length))));
        if bytes > RESPONSE_BYTES_KEPT {
            command.again = Expected::error(Error::ResponseForgotten);
        }
        command
    }

    fn execute_with(&mut self, id: u64, sequence: u64, second: Option<(Op, OpResult)>) -> Executed {
        self.count += 1;
        let mut request = increment(id, sequence);
        let mut results = vec![OpResult::Integer(self.count)];
        if let Some((op, result)) = second {
            request.ops.push(op);
            results.push(result);
        }

        let again = Expected::results(results);
        self.call(request.clone(), again.clone(), NEW);
        Executed { request, again }
    }

    fn retry(&mut self, command: &Executed) {
        self.call(command.request.clone(), command.again.clone(), RETRY);
    }

    fn refuse(&mut self, id: u64, sequence: u64, error: Error, description: &'static str) {
        self.call(increment(id, sequence), Expected::error(error), description);
    }

    fn set_y(&mut self, value: &str) {
        let request = Op::put("y", value.to_owned()).into();
        self.call(request, Expected::Success, "a command without a session");
    }

    /// Checks the answer to a request, and then its effect.
    fn call(&mut self, request: Request, expected: Expected, description: &'static str) {
        self.clients.ask(self.leader, request, expected, description);
        self.clients.await_answers(self.leader);

        self.clients.ask(self.leader, Op::get("x"), Expected::Success, "a read");
        let response = self.clients.await_answers(self.leader).and_then(Result::ok);
        let found = match &response.unwrap_or_default().results[..] {
            [OpResult::Value(Some(value))] => String::from_utf8_lossy(value).into_owned(),
            _ => "0".to_owned(),
        };
        let count = self.count.to_string();
        ensure!(
            found == count,
            "after {description}, x was incremented {found} times, not {count}"
        );
    }
}

fn increment(id: u64, sequence: u64) -> Request {
    Request::from(Op::add("x", 1)).within(Session::Command { id, sequence })
}
