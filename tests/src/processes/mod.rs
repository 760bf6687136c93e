//! Runs real `raftkv server` processes and injects faults while clients are using them.
//!
//! The timing is different each time, so a seed may not reproduce a failure. Use the simulator
//! ([`crate::sim`]) for everything that doesn't depend on the real program.
//!
//! | file | what's in it |
//! |---|---|
//! | this one | starting and stopping processes, and a simple Redis client |
//! | [`recorders`] | clients that record all requests and responses |
//! | [`nemesis`] | injects faults and checks the results |
//! | [`forger`] | pretends to be a store |

pub mod forger;
pub mod nemesis;
pub mod recorders;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kv::store::Reads;
use raftstore::transport::tls::Tls;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

#[doc(hidden)]
pub use crate::compat::processes::root::*;

/// If something takes this long, assume that it hangs.
pub const LONG: Duration = Duration::from_secs(60);

/// For [`ProcessCluster::ask`]. The store itself should give up earlier.
const REPLY_TIMEOUT: Duration = Duration::from_secs(20);

/// Compiles `raftkv` in release mode, and returns its path.
pub fn build_program() -> Result<PathBuf, String> {
    let mut build = Command::new("cargo");
    build.args(["build", "--release", "--quiet", "-p", "kv", "--bin", "raftkv"]);
    let done = build.current_dir(env!("CARGO_MANIFEST_DIR")).status();
    if !done.map_err(|e| format!("cargo: {e}"))?.success() {
        return Err("raftkv cannot be built".to_owned());
    }
    let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let target =
        std::env::var_os("CARGO_TARGET_DIR").map_or(workspace.join("target"), PathBuf::from);
    Ok(target.join("release/raftkv"))
}

/// Calls `look` until it returns a value, or fails if that takes too long.
pub fn wait_for<T>(
    what: &str,
    within: Duration,
    mut look: impl FnMut() -> Option<T>,
) -> Result<T, String> {
    let start = Instant::now();
    loop {
        if let Some(found) = look() {
            return Ok(found);
        }
        if start.elapsed() >= within {
            return Err(format!("{what}: not within {within:?}"));
        }
        // Another process can't wake us up.
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Killed when dropped.
#[derive(Debug)]
pub struct ChildProcess {
    child: Child,
    is_paused: bool,
}

impl ChildProcess {
    /// Starts a program whose output goes to a file.
    pub fn start(program: &Path, args: &[String], log: &Path) -> Result<ChildProcess, String> {
        let wrong = |e: io::Error| format!("{}: {e}", program.display());
        let out = File::options().create(true).append(true).open(log).map_err(wrong)?;
        let both = out.try_clone().map_err(wrong)?;
        let mut command = Command::new(program);
        command.args(args).stdin(Stdio::null()).stdout(both).stderr(out);
        command.spawn().map(|child| ChildProcess { child, is_paused: false }).map_err(wrong)
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    pub fn signal(&mut self, signal: Signal) -> Result<(), String> {
        let pid = i32::try_from(self.id()).ok().and_then(Pid::from_raw);
        let sent = pid.map(|pid| kill_process(pid, signal));
        match sent {
            Some(Ok(())) => {
                self.is_paused = signal == Signal::STOP;
                Ok(())
            }
            other => Err(format!("process {} takes no {signal:?}: {other:?}", self.id())),
        }
    }

    /// Kills the process with `kill -9`, and waits for it.
    pub fn kill(&mut self) -> Result<(), String> {
        let ended = self.child.kill().and_then(|()| self.child.wait());
        ended.map(drop).map_err(|e| format!("process {}: {e}", self.id()))
    }

    /// Terminates the process, and expects it to exit with code 0.
    pub fn stop(&mut self) -> Result<(), String> {
        self.signal(Signal::TERM)?;
        match wait_for("the end of a process", LONG, || self.ended())? {
            status if status.success() => Ok(()),
            status => Err(format!("told to stop, it ended with {status}")),
        }
    }

    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok().flatten()
    }
}

impl Drop for ChildProcess {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A range of ports for a test.
///
/// A port must remain free while its store is down. All of them are therefore below the range that
/// the system uses for outgoing connections, and a lock file keeps other tests away.
#[derive(Debug)]
pub struct Ports {
    first: u16,
    _lock: File,
}

impl Ports {
    pub const COUNT: u16 = 16;

    /// Reserves a range of ports that aren't in use.
    pub fn reserve() -> Result<Ports, String> {
        let blocks = (32_000 - 10_000) / Ports::COUNT;
        let start = std::process::id() % u32::from(blocks);
        for block in (0..blocks).map(|n| (start as u16 + n) % blocks) {
            let first = 10_000 + block * Ports::COUNT;
            let path = std::env::temp_dir().join(format!("raftkv-test-ports-{first}"));
            // A lock file from another user means that these ports are taken.
            let Ok(lock) = File::create(path) else { continue };
            let is_free = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok();
            if lock.try_lock().is_ok() && (first..first + Ports::COUNT).all(is_free) {
                return Ok(Ports { first, _lock: lock });
            }
        }
        Err("all ports from 10000 to 32000 are taken".to_owned())
    }

    pub fn at(&self, number: u16) -> u16 {
        assert!(number < Ports::COUNT, "a block has {} ports", Ports::COUNT);
        self.first + number
    }
}

/// Several `raftkv` processes with a temporary directory. Note that we count from 0 here, so the
/// first store has the id 1.
#[derive(Debug)]
pub struct ProcessCluster {
    dir: TempDir,
    program: PathBuf,
    reads: Reads,
    /// `None` for a store that is down. These must be dropped before the ports.
    running: Vec<Option<ChildProcess>>,
    /// The store has replaced another one, or was added later.
    joined: Vec<bool>,
    /// Additional environment variables of some stores, as `NAME=value`.
    variables: BTreeMap<usize, Vec<String>>,
    founders: usize,
    ports: Ports,
    /// Set if all connections are encrypted.
    tls: Option<Arc<Tls>>,
}

impl ProcessCluster {
    /// Starts a cluster. There can't be more stores than [`Ports`].
    pub fn start(program: &Path, count: usize, reads: Reads) -> Result<ProcessCluster, String> {
        let mut stores = ProcessCluster::new(program, count, reads)?;
        (0..count).try_for_each(|store| stores.start_one(store))?;
        Ok(stores)
    }

    /// The same with encrypted connections.
    pub fn start_encrypted(program: &Path, count: usize) -> Result<ProcessCluster, String> {
        let mut stores = ProcessCluster::new(program, count, Reads::default())?;
        let dir = stores.tls_dir();
        let made = Command::new(program).arg("cert").arg(&dir).output();
        let made = made.map_err(|e| format!("{}: {e}", program.display()))?;
        if !made.status.success() {
            return Err(String::from_utf8_lossy(&made.stderr).into_owned());
        }
        stores.tls = Some(Tls::open(&dir).map_err(|e| e.to_string())?);
        (0..count).try_for_each(|store| stores.start_one(store))?;
        Ok(stores)
    }

    fn new(program: &Path, count: usize, reads: Reads) -> Result<ProcessCluster, String> {
        Ok(ProcessCluster {
            dir: TempDir::new().map_err(|e| format!("a directory: {e}"))?,
            program: program.to_owned(),
            reads,
            ports: Ports::reserve()?,
            running: (0..count).map(|_| None).collect(),
            joined: vec![false; count],
            variables: BTreeMap::new(),
            founders: count,
            tls: None,
        })
    }

    fn tls_dir(&self) -> PathBuf {
        self.dir.path().join("tls")
    }

    pub fn tls(&self) -> Option<&Arc<Tls>> {
        self.tls.as_ref()
    }

    pub fn count(&self) -> usize {
        self.running.len()
    }

    pub fn data(&self, store: usize) -> PathBuf {
        self.dir.path().join(format!("store{}", store + 1))
    }

    pub fn log(&self, store: usize) -> String {
        let text = fs::read(self.log_path(store)).unwrap_or_default();
        String::from_utf8_lossy(&text).into_owned()
    }

    fn log_path(&self, store: usize) -> PathBuf {
        self.dir.path().join(format!("log{}", store + 1))
    }

    pub fn address(&self, store: usize) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.ports.at(store as u16)).into()
    }

    pub fn addresses(&self) -> Vec<SocketAddr> {
        (0..self.count()).map(|store| self.address(store)).collect()
    }

    pub fn peer_address(&self, store: usize) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.ports.at(Ports::COUNT / 2 + store as u16)).into()
    }

    /// Connects to a store as a client.
    pub fn connect(&self, store: usize, timeout: Duration) -> io::Result<RedisClient> {
        let stream = TcpStream::connect_timeout(&self.address(store), Duration::from_secs(1))?;
        let stream = match &self.tls {
            Some(tls) => tls.connect(stream)?,
            None => stream,
        };
        RedisClient::over(stream, timeout)
    }

    pub fn args(&self, store: usize) -> Vec<String> {
        let between = |store| self.peer_address(store);
        let peers = (0..self.founders).map(|n| format!("{}={}", n + 1, between(n)));
        let peers = peers.collect::<Vec<_>>().join(",");
        let (id, listen) = ((store + 1).to_string(), self.address(store).to_string());
        let data = self.data(store).to_string_lossy().into_owned();
        let reads = self.reads.to_string();
        let args = ["server", "--listen", &listen, "--reads", &reads, "--data", &data];
        let other = self.address((store + 1) % self.count()).to_string();
        let between = between(store).to_string();
        let more = match self.joined[store] {
            true => ["--join", &other, "--listen-peers", &between],
            false => ["--id", &id, "--peers", &peers],
        };
        let tls = self.tls_dir().to_string_lossy().into_owned();
        let tls = if self.tls.is_some() { vec!["--tls", &tls] } else { Vec::new() };
        args.into_iter().chain(more).chain(tls).map(str::to_owned).collect()
    }

    /// Kills a store, deletes its data, and replaces it with a new one.
    pub fn replace(&mut self, store: usize) -> Result<(), String> {
        self.kill(store)?;
        fs::remove_dir_all(self.data(store)).map_err(|e| format!("store {}: {e}", store + 1))?;
        self.joined[store] = true;
        self.start_one(store)
    }

    /// Starts a new store that joins through the first one, and returns its number.
    pub fn add(&mut self) -> Result<usize, String> {
        let store = self.count();
        self.running.push(None);
        self.joined.push(true);
        self.start_one(store).map(|()| store)
    }

    /// Sets environment variables, given as `NAME=value`, for all later starts of a store.
    pub fn set_variables(&mut self, store: usize, variables: Vec<String>) {
        self.variables.insert(store, variables);
    }

    /// Starts a store that is down.
    pub fn start_one(&mut self, store: usize) -> Result<(), String> {
        let (args, log) = (self.args(store), self.log_path(store));
        let process = match self.variables.get(&store) {
            Some(variables) => {
                let program = [self.program.to_string_lossy().into_owned()];
                let args = [&variables[..], &program, &args].concat();
                ChildProcess::start(Path::new("env"), &args, &log)?
            }
            None => ChildProcess::start(&self.program, &args, &log)?,
        };
        self.running[store] = Some(process);
        Ok(())
    }

    /// Kills a store with `kill -9`, even if it's paused.
    pub fn kill(&mut self, store: usize) -> Result<(), String> {
        self.running[store].take().map_or(Ok(()), |mut process| process.kill())
    }

    /// Stops a store, and expects it to exit with code 0.
    pub fn stop(&mut self, store: usize) -> Result<(), String> {
        let Some(process) = &mut self.running[store] else { return Ok(()) };
        process.stop().map_err(|why| format!("store {}: {why}", store + 1))?;
        self.running[store] = None;
        Ok(())
    }

    /// Suspends a running store (`kill -STOP`).
    pub fn pause(&mut self, store: usize) -> Result<(), String> {
        self.signal(store, Signal::STOP)
    }

    /// Resumes a suspended store (`kill -CONT`).
    pub fn resume(&mut self, store: usize) -> Result<(), String> {
        self.signal(store, Signal::CONT)
    }

    fn signal(&mut self, store: usize, signal: Signal) -> Result<(), String> {
        self.running[store].as_mut().map_or(Ok(()), |process| process.signal(signal))
    }

    /// Starts or resumes all stores that aren't running.
    pub fn heal(&mut self) -> Result<(), String> {
        for store in 0..self.count() {
            self.resume(store)?;
            if self.running[store].is_none() {
                self.start_one(store)?;
            }
        }
        Ok(())
    }

    /// If a store has crashed, returns the end of its log as an error.
    pub fn check(&mut self) -> Result<(), String> {
        for store in 0..self.count() {
            let Some(process) = &mut self.running[store] else { continue };
            let ended = process.ended().map(|status| format!("ended with {status}"));
            let log = self.log(store);
            let panicked = log.contains("panicked at").then(|| "panicked".to_owned());
            if let Some(what) = ended.or(panicked) {
                let lines: Vec<&str> = log.lines().collect();
                let last = lines[lines.len().saturating_sub(10)..].join("\n  ");
                return Err(format!("store {} {what}:\n  {last}", store + 1));
            }
        }
        Ok(())
    }

    /// Sends a command on a new connection.
    pub fn ask(&self, store: usize, words: &[&str]) -> Option<RedisReply> {
        if self.running[store].as_ref().is_none_or(|process| process.is_paused) {
            return None;
        }
        self.connect(store, REPLY_TIMEOUT).ok()?.call(words).ok()
    }

    pub fn leader(&self) -> Option<usize> {
        let leads = |info: RedisReply| info.text().lines().any(|line| line == "role:leader");
        (0..self.count()).find(|&store| self.ask(store, &["INFO", "raft"]).is_some_and(leads))
    }

    pub fn keep(&mut self) -> &Path {
        self.dir.disable_cleanup(true);
        self.dir.path()
    }
}

/// A reply in version 2 of the protocol.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RedisReply {
    Simple(String),
    /// Without the dash.
    Error(String),
    Integer(i64),
    Bulk(Option<Bytes>),
    Array(Vec<RedisReply>),
}

impl RedisReply {
    pub fn is_ok(&self) -> bool {
        matches!(self, RedisReply::Simple(text) if text == "OK")
    }

    /// Returns whether this is an error that starts with `start`.
    pub fn is_error(&self, start: &str) -> bool {
        matches!(self, RedisReply::Error(text) if text.starts_with(start))
    }

    pub fn text(&self) -> String {
        match self {
            RedisReply::Simple(text) | RedisReply::Error(text) => text.clone(),
            RedisReply::Bulk(Some(bytes)) => String::from_utf8_lossy(bytes).into_owned(),
            RedisReply::Integer(number) => number.to_string(),
            other => format!("{other:?}"),
        }
    }
}

/// A simple Redis client.
#[derive(Debug)]
pub struct RedisClient {
    reader: BufReader<TcpStream>,
}

impl RedisClient {
    /// Connects to a store, where `timeout` applies to each call from then on.
    pub fn open(address: SocketAddr, timeout: Duration) -> io::Result<RedisClient> {
        let stream = TcpStream::connect_timeout(&address, Duration::from_secs(1))?;
        stream.set_nodelay(true)?;
        RedisClient::over(stream, timeout)
    }

    fn over(stream: TcpStream, timeout: Duration) -> io::Result<RedisClient> {
        stream.set_read_timeout(Some(timeout))?;
        stream.set_write_timeout(Some(timeout))?;
        Ok(RedisClient { reader: BufReader::new(stream) })
    }

    /// Sends a command and waits for the reply. After an error, the command may or may not have
    /// been executed, and the connection can't be used anymore.
    pub fn call(&mut self, words: &[impl AsRef<[u8]>]) -> io::Result<RedisReply> {
        let mut text = Vec::new();
        encode(words, &mut text);
        self.send(&text)?;
        self.reply()
    }

    /// Sends several commands at once, see [`RedisClient::call`] for errors.
    pub fn pipeline(&mut self, commands: &[Vec<Bytes>]) -> io::Result<Vec<RedisReply>> {
        let mut text = Vec::new();
        commands.iter().for_each(|words| encode(words, &mut text));
        self.send(&text)?;
        commands.iter().map(|_| self.reply()).collect()
    }

    /// Sends an inline command, and panics if there is no reply.
    pub fn ask(&mut self, line: &str) -> RedisReply {
        let reply = self.send(format!("{line}\r\n").as_bytes()).and_then(|()| self.reply());
        reply.unwrap_or_else(|e| panic!("{line}: {e}"))
    }

    /// Sends bytes as they are.
    pub fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.reader.get_mut().write_all(bytes)
    }

    pub fn reply(&mut self) -> io::Result<RedisReply> {
        let mut line = String::new();
        if self.reader.read_line(&mut line)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let line = line.trim_end();
        let garbage = || io::Error::new(io::ErrorKind::InvalidData, format!("got {line:?}"));
        let (kind, rest) = line.split_at_checked(1).ok_or_else(garbage)?;
        let number = || rest.parse::<i64>().map_err(|_| garbage());
        Ok(match kind {
            "+" => RedisReply::Simple(rest.into()),
            "-" => RedisReply::Error(rest.into()),
            ":" => RedisReply::Integer(number()?),
            "$" => match usize::try_from(number()?) {
                Ok(len) => {
                    let mut bytes = vec![0; len + 2];
                    self.reader.read_exact(&mut bytes)?;
                    bytes.truncate(len);
                    RedisReply::Bulk(Some(bytes.into()))
                }
                Err(_) => RedisReply::Bulk(None),
            },
            "*" => {
                RedisReply::Array((0..number()?).map(|_| self.reply()).collect::<io::Result<_>>()?)
            }
            _ => return Err(garbage()),
        })
    }

    /// Returns true if the connection was closed, with nothing left to read.
    pub fn is_closed(&mut self) -> bool {
        let mut rest = Vec::new();
        // If there was unread input, the connection is reset.
        let _ = self.reader.read_to_end(&mut rest);
        rest.is_empty()
    }
}

fn encode(words: &[impl AsRef<[u8]>], out: &mut Vec<u8>) {
    out.extend_from_slice(format!("*{}\r\n", words.len()).as_bytes());
    for word in words {
        let word = word.as_ref();
        out.extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
        out.extend_from_slice(word);
        out.extend_from_slice(b"\r\n");
    }
}
