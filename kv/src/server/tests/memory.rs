//! A server on top of an in-memory state machine, and a client that checks every byte.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use kv_db::redis::resp::put_command;
use parking_lot::Mutex;
use raft::{Entries, Entry, LogId, Run};
use raftstore::command::{CommandKind, encode};
use raftstore::{Epoch, Machine, Region, RegionId, StoreId};

use crate::answer::{Answer, Error};
use crate::callback::{KvCallback, Query};
use crate::command::{Cf, Op, Request};
use crate::engine::{MemReader, Read as _};
use crate::machine::{KvMachine, RegionSnapshot};
use crate::server::{Backend, RedisOptions, RedisServer, Stopper, StoreInfo};

const EPOCH: Epoch = Epoch { version: 1, conf_ver: 1 };

/// Executes requests immediately, but can hold back the responses.
pub(super) struct Memory {
    state: Mutex<State>,
    pub(super) queueing_delay: Mutex<Duration>,
}

struct State {
    machine: KvMachine,
    index: u64,
    /// For each request, the number of operations, and whether all of them were reads.
    requests: Vec<(usize, bool)>,
    /// If set, the result of every request.
    failure: Option<Error>,
    /// Rejects writes that add data.
    shortage: Option<Error>,
    /// A key whose region is down.
    lost: Option<&'static str>,
    /// Holds back responses.
    holds: bool,
    held: Vec<(Request, KvCallback)>,
}

impl Default for Memory {
    fn default() -> Memory {
        let mut machine = KvMachine::in_memory();
        machine.create(Region { version: raftstore::VERSION, ..Region::first(&[StoreId(7)]) });
        let (requests, held) = (Vec::new(), Vec::new());
        let (failure, shortage, lost, holds) = (None, None, None, false);
        let state = State { machine, index: 0, requests, failure, shortage, lost, holds, held };
        Memory { state: Mutex::new(state), queueing_delay: Mutex::default() }
    }
}

impl Memory {
    pub(super) fn requests(&self) -> Vec<(usize, bool)> {
        self.state.lock().requests.clone()
    }

    pub(super) fn reader(&self) -> MemReader {
        self.state.lock().machine.reader()
    }

    pub(super) fn fail(&self, failure: Option<Error>) {
        self.state.lock().failure = failure;
    }

    /// Pretends that there is no space left.
    pub(super) fn fill(&self, why: Error) {
        self.state.lock().shortage = Some(why);
    }

    /// Gives this key a region of its own, and fails each request with it.
    pub(super) fn lose(&self, key: Option<&'static str>) {
        self.state.lock().lost = key;
    }

    pub(super) fn hold(&self) {
        self.state.lock().holds = true;
    }

    pub(super) fn held(&self) -> usize {
        self.state.lock().held.len()
    }

    /// Sends the first response that was held back.
    pub(super) fn release_oldest(&self) {
        let mut state = self.state.lock();
        let (request, callback) = state.held.remove(0);
        let outcome = state.carry_out(request);
        callback.answer(outcome);
    }

    /// Sends all responses that were held back, in reverse order.
    pub(super) fn release(&self) {
        let mut state = self.state.lock();
        state.holds = false;
        while let Some((request, callback)) = state.held.pop() {
            let outcome = state.carry_out(request);
            callback.answer(outcome);
        }
    }
}

impl Backend for Memory {
    fn submit(&self, batch: &mut Vec<(Request, KvCallback)>) {
        let mut state = self.state.lock();
        for (request, callback) in batch.drain(..) {
            state.requests.push((request.ops.len(), request.is_read_only()));
            if state.holds {
                state.held.push((request, callback));
            } else if request.is_read_only() && state.failure_of(&request).is_none() {
                // As in a real store, on the thread that receives the response.
                let reader = state.machine.reader();
                let query = Query::new(EPOCH, request, callback).with_reader(reader);
                state.machine.read(RegionId::FIRST, vec![query]);
            } else {
                let outcome = state.carry_out(request);
                callback.answer(outcome);
            }
        }
    }

    fn runs_mixed_programs(&self) -> bool {
        true
    }

    fn region_of(&self, key: &[u8]) -> RegionId {
        RegionId(1 + u64::from(self.state.lock().lost.is_some_and(|lost| lost.as_bytes() == key)))
    }

    fn value_bytes(&self, key: &[u8]) -> usize {
        self.reader().snapshot().get(Cf::Default, key).map_or(0, |value| value.len())
    }

    fn snapshot(&self, callback: KvCallback<RegionSnapshot>) {
        let query = Query::snapshot(EPOCH, callback);
        self.state.lock().machine.read(RegionId::FIRST, vec![query]);
    }

    fn queueing_delay(&self) -> Duration {
        *self.queueing_delay.lock()
    }

    fn status(&self) -> StoreInfo {
        let mut status = StoreInfo::starting(7);
        status.term = 3;
        status.leader = Some(2);
        status.regions += u64::from(self.state.lock().lost.is_some());
        let state = self.state.lock().machine.reader().snapshot();
        status.keys = Some(state.count(Cf::Default, b"", b""));
        status
    }
}

impl State {
    fn failure_of(&self, request: &Request) -> Option<Error> {
        let mut keys = request.ops.iter().filter_map(Op::key);
        let is_lost = self.lost.is_some_and(|lost| keys.any(|key| key == lost.as_bytes()));
        self.failure.clone().or(is_lost.then_some(Error::StaleCommand))
    }

    fn carry_out(&mut self, request: Request) -> Answer {
        if let Some(failure) = self.failure_of(&request) {
            return Err(failure);
        }
        let passes = |op: &Op| {
            let state = self.machine.reader().snapshot();
            let old = op.key().and_then(|key| state.get(Cf::Default, key));
            op.needs_no_memory(old.as_deref())
        };
        if let Some(why) = self.shortage.clone().filter(|_| !request.ops.iter().all(passes)) {
            return Err(why);
        }
        let (region, epoch) = (RegionId::FIRST, EPOCH);
        let (callback, answer) = KvCallback::pair();
        if request.is_read_only() {
            self.machine.read(region, vec![Query::new(epoch, request, callback)]);
        } else {
            self.index += 1;
            let body = request.encode().expect("within the limits");
            let entry = Entry::normal(encode(region, epoch, CommandKind::Application, &body));
            self.machine.proposed(region, LogId::new(1, self.index), callback);
            let committed = Run::new(1, self.index, vec![entry]).map(Entries::from);
            self.machine.apply(region, &committed.unwrap_or_default());
        }
        answer.try_recv().expect("answered at once")
    }
}

/// If something takes this long, assume that it's stuck.
const PATIENCE: Duration = Duration::from_secs(20);

pub(super) struct Running {
    pub(super) memory: Arc<Memory>,
    pub(super) stopper: Stopper,
    pub(super) address: SocketAddr,
    thread: Option<JoinHandle<io::Result<()>>>,
}

impl Running {
    pub(super) fn start() -> Running {
        // A test may hold back a response for as long as the machine stalls it.
        let (answer_timeout, stop_grace) = (PATIENCE, PATIENCE);
        Running::with(RedisOptions { answer_timeout, stop_grace, ..RedisOptions::default() })
    }

    pub(super) fn with(options: RedisOptions) -> Running {
        let memory = Arc::new(Memory::default());
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = RedisServer::new(listener, Arc::clone(&memory) as _, options).unwrap();
        let (address, stopper) = (server.address(), server.stopper());
        let thread = Some(std::thread::spawn(move || server.run()));
        Running { memory, stopper, address, thread }
    }

    pub(super) fn client(&self) -> Client {
        let socket = TcpStream::connect(self.address).unwrap();
        socket.set_read_timeout(Some(PATIENCE)).unwrap();
        socket.set_nodelay(true).unwrap();
        Client { socket }
    }

    /// Waits until the event loop has stopped.
    pub(super) fn join(mut self) {
        self.thread.take().unwrap().join().unwrap().unwrap();
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.stopper.stop();
        if let Some(thread) = self.thread.take() {
            thread.join().unwrap().unwrap();
        }
    }
}

pub(super) struct Client<S = TcpStream> {
    pub(super) socket: S,
}

impl<S: Read + Write> Client<S> {
    pub(super) fn send(&mut self, bytes: impl AsRef<[u8]>) {
        self.socket.write_all(bytes.as_ref()).unwrap();
    }

    /// Sends a command like a client library.
    pub(super) fn command(&mut self, args: &[&[u8]]) {
        self.send(command(args));
    }

    /// Receives exactly these bytes.
    pub(super) fn expect(&mut self, expected: impl AsRef<[u8]>) {
        let expected = expected.as_ref();
        let show = |bytes: &[u8]| bytes[..bytes.len().min(500)].escape_ascii().to_string();
        let mut got = Vec::new();
        let read = (&mut self.socket).take(expected.len() as u64).read_to_end(&mut got);
        read.unwrap_or_else(|e| panic!("{e} after {:?}", show(&got)));
        assert!(got == expected, "got {}, expected {}", show(&got), show(expected));
    }

    /// Sends a command and checks the reply, which is given without line breaks.
    pub(super) fn ask(&mut self, line: &str, answer: &str) {
        self.send(format!("{line}\r\n"));
        let expected: String = answer.split(' ').map(|part| format!("{part}\r\n")).collect();
        self.expect(expected.replace('~', " "));
    }

    pub(super) fn line(&mut self) -> String {
        let mut line = Vec::new();
        while !line.ends_with(b"\r\n") {
            let mut byte = [0];
            self.socket.read_exact(&mut byte).unwrap_or_else(|e| panic!("{e} after {line:?}"));
            line.push(byte[0]);
        }
        String::from_utf8(line).unwrap().trim_end().to_owned()
    }

    pub(super) fn string(&mut self) -> String {
        let head = self.line();
        assert!(head.starts_with(['$', '=']), "{head}");
        let mut text = vec![0; head[1..].parse::<usize>().unwrap() + 2];
        self.socket.read_exact(&mut text).unwrap();
        String::from_utf8(text).unwrap().trim_end().to_owned()
    }

    /// Checks that the connection is closed, without any further data.
    pub(super) fn expect_end(&mut self) {
        let mut rest = Vec::new();
        self.socket.read_to_end(&mut rest).unwrap();
        assert_eq!(rest.escape_ascii().to_string(), "");
    }
}

impl Client {
    pub(super) fn end(&mut self) {
        self.socket.shutdown(Shutdown::Write).unwrap();
    }
}

pub(super) fn command(args: &[&[u8]]) -> Vec<u8> {
    let mut bytes = Vec::new();
    put_command(args, &mut bytes);
    bytes
}
