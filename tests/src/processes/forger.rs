//! Pretends to be a store, and sends invalid data to real ones.
//!
//! | attacker | knows | sends |
//! |---|---|---|
//! | an outsider | the protocol, and the responses of the stores | garbage and invalid handshakes |
//! | an insider | the data directory and the certificate of a store | messages that a real store would never send |
//!
//! Meanwhile, a client writes to the cluster. No store may crash, and no acknowledged write
//! may be lost.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use std::{fmt, fs, io};

use bytes::{Bytes, BytesMut};
use fastrand::Rng;
use kv::store::Reads;
use raft::{AppendReply, Body, Entry, LogId, Message, NodeId, Run, Snapshot};
use raftstore::codec::message::PeerMessage;
use raftstore::identity::{Hello, Phase, Settings, Standing, Start, StoreFile};
use raftstore::transport::frame::{self, FRAME_BYTES_MAX};
use raftstore::transport::tls::MaybeTlsStream;
use raftstore::wal::Lsn;
use raftstore::{Epoch, RegionId, StoreId, VERSION};

use super::{LONG, ProcessCluster, RedisReply, wait_for};

/// Frames that an insider sends per connection.
const BURST: u64 = 2000;

#[derive(Clone, Debug)]
pub struct ForgerOptions {
    pub program: PathBuf,
    pub seed: u64,
    pub frames: u64,
    pub encrypted: bool,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct ForgerReport {
    pub frames: u64,
    pub connections: u64,
    /// Number of acknowledged writes.
    pub kept: u64,
    /// The longest time between two of them.
    pub silence: Duration,
    pub took: Duration,
}

impl fmt::Display for ForgerReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ForgerReport { frames, connections, kept, silence, took } = self;
        write!(
            f,
            "{frames} forged frames over {connections} connections in {:.1} s; {kept} writes acknowledged and all \
             there, at most {} ms between two",
            took.as_secs_f64(),
            silence.as_millis()
        )
    }
}

/// The number of acknowledged writes during each attack.
const WRITES_MIN: u64 = 100;

/// Attacks a cluster of three stores. Fails if any of them crashes or loses a write.
pub fn run(options: &ForgerOptions) -> Result<ForgerReport, String> {
    let mut stores = match options.encrypted {
        true => ProcessCluster::start_encrypted(&options.program, 3)?,
        false => ProcessCluster::start(&options.program, 3, Reads::default())?,
    };
    let serves = |stores: &ProcessCluster, store| {
        wait_for("service", LONG, || {
            stores.ask(store, &["SET", "service", "x"])?.is_ok().then_some(())
        })
    };
    (0..3).try_for_each(|store| serves(&stores, store))?;
    let (began, is_over, writes) = (Instant::now(), AtomicBool::new(false), AtomicU64::new(0));
    // On a busy machine, the frames could all be sent within a few writes.
    let is_enough = || writes.load(Ordering::Relaxed) >= WRITES_MIN || began.elapsed() >= LONG;
    let (sent, (kept, silence)) = std::thread::scope(|scope| {
        let client = scope.spawn(|| write_until(&stores, &is_over, &writes));
        let mut forger = Forger::new(&stores, options.seed);
        let sent =
            forger.as_mut().map_err(|e| e.clone()).and_then(|f| f.send(options.frames, is_enough));
        is_over.store(true, Ordering::Relaxed);
        (sent, client.join().unwrap_or_default())
    });
    let (frames, connections) = sent?;
    let took = began.elapsed();
    stores.check()?;
    if !(0..3).all(|store| stores.log(store).contains("rejected a message")) {
        return Err("no forged message got past the handshake, so nothing was tried".to_owned());
    }
    (0..3).try_for_each(|store| stores.kill(store))?;
    stores.heal()?;
    for store in 0..3 {
        serves(&stores, store)?;
        check_all(&stores, store, kept)?;
    }
    Ok(ForgerReport { frames, connections, kept, silence, took })
}

/// Writes one key after another, repeating those without a response. Returns how many were
/// acknowledged, and the longest time between two of them.
fn write_until(
    stores: &ProcessCluster,
    is_over: &AtomicBool,
    writes: &AtomicU64,
) -> (u64, Duration) {
    let (mut kept, mut silence, mut last) = (0, Duration::ZERO, Instant::now());
    let mut client = None;
    while !is_over.load(Ordering::Relaxed) {
        let store = kept as usize % 3;
        let Some(open) = client.as_mut() else {
            client = stores.connect(store, LONG).ok();
            continue;
        };
        let key = kept.to_string();
        match open.call(&["SET", &key, &key]) {
            Ok(reply) if reply.is_ok() => {
                kept += 1;
                writes.store(kept, Ordering::Relaxed);
                silence = silence.max(last.elapsed());
                last = Instant::now();
            }
            _ => client = None,
        }
    }
    (kept, silence.max(last.elapsed()))
}

fn check_all(stores: &ProcessCluster, store: usize, kept: u64) -> Result<(), String> {
    let wrong = |e: io::Error| format!("store {}: {e}", store + 1);
    let mut client = stores.connect(store, LONG).map_err(wrong)?;
    for first in (0..kept).step_by(500) {
        let keys: Vec<String> = (first..kept.min(first + 500)).map(|key| key.to_string()).collect();
        let command: Vec<&str> =
            ["MGET"].into_iter().chain(keys.iter().map(String::as_str)).collect();
        let expected = keys.iter().map(|key| RedisReply::Bulk(Some(key.clone().into()))).collect();
        if client.call(&command).map_err(wrong)? != RedisReply::Array(expected) {
            return Err(format!(
                "store {}: acknowledged writes are lost from key {first} on",
                store + 1
            ));
        }
    }
    Ok(())
}

struct Forger<'a> {
    stores: &'a ProcessCluster,
    rng: Rng,
    files: Vec<StoreFile>,
    /// The last response to an outsider.
    heard: Standing,
}

impl Forger<'_> {
    fn new(stores: &ProcessCluster, seed: u64) -> Result<Forger<'_>, String> {
        let read = |store| {
            let path = stores.data(store).join("store");
            let bytes = fs::read(&path).map_err(|e| format!("{}: {e}", path.display()))?;
            StoreFile::of_copy(&bytes).map_err(|e| format!("{}: {e}", path.display()))
        };
        let files = (0..3).map(read).collect::<Result<_, String>>()?;
        Ok(Forger { stores, rng: Rng::with_seed(seed), files, heard: Standing::default() })
    }

    /// Sends at least this many frames, and continues until `is_enough`. Returns their actual
    /// number, and that of connections.
    fn send(&mut self, frames: u64, is_enough: impl Fn() -> bool) -> Result<(u64, u64), String> {
        let (mut sent, mut connections) = (0, 0);
        while sent < frames || !is_enough() {
            let to = self.rng.usize(..3);
            let done = if self.rng.bool() { self.pass_for_new(to) } else { self.pass_for_old(to) };
            sent += done.map_err(|e| format!("store {} is not reached: {e}", to + 1))?;
            connections += 1;
        }
        Ok((sent, connections))
    }

    fn connect(&self, to: usize) -> io::Result<MaybeTlsStream> {
        let stream = self.stores.dial(self.stores.peer_address(to), LONG)?;
        stream.socket().set_nodelay(true)?;
        Ok(stream)
    }

    /// Pretends to be a new store.
    fn pass_for_new(&mut self, to: usize) -> io::Result<u64> {
        let mut out = BytesMut::new();
        let frames = self.rng.u64(1..4);
        for _ in 0..frames {
            match self.rng.u32(..4) {
                0 => {
                    let bytes: Vec<u8> =
                        (0..self.rng.usize(1..200)).map(|_| self.rng.u8(..)).collect();
                    out.extend_from_slice(&bytes);
                }
                1 => self.forge(&mut out),
                _ => frame::encode_hello(&self.strange_hello(to), &mut out),
            }
        }
        let mut stream = self.connect(to)?;
        // The store may have closed the connection already.
        let _ = stream.write_all(&out).and_then(|()| stream.finish());
        let mut answer = Vec::new();
        let _ = stream.read_to_end(&mut answer);
        if let Some((head, rest)) = answer.split_first_chunk()
            && let Ok((len, sum)) = frame::decode_header(*head, frame::HELLO_BYTES_MAX)
            && let Some(content) = rest.get(..len)
            && let Ok(frame::Frame::Hello(hello)) =
                frame::decode_frame(Bytes::copy_from_slice(content), sum)
        {
            self.heard = hello.standing;
        }
        Ok(frames)
    }

    /// Makes up a handshake from what an outsider can know.
    fn strange_hello(&mut self, to: usize) -> Hello {
        let mut standing = self.heard.clone();
        standing.phase =
            [Phase::New, Phase::Prepared, Phase::Founded, Phase::HasLeft][self.rng.usize(..4)];
        let start = Start { number: self.rng.u64(..), lsn: Lsn(self.rng.u64(..)) };
        if self.rng.bool() {
            standing.starts = vec![start];
        }
        for generation in standing.founders.values_mut().filter(|generation| **generation == 0) {
            *generation = self.rng.u64(..3);
        }
        Hello {
            settings: Settings::default(),
            oldest: self.rng.u32(..3),
            from: StoreId(self.rng.u64(..6)),
            to: StoreId(to as u64 + 1),
            standing,
            remembered: self.rng.bool().then_some(start),
            has_left: self.rng.bool(),
            address: "127.0.0.1:1".to_owned(),
            others: BTreeMap::new(),
        }
    }

    /// Pretends to be an existing store, and sends some frames.
    fn pass_for_old(&mut self, to: usize) -> io::Result<u64> {
        let file = &self.files[(to + 1 + self.rng.usize(..2)) % 3];
        let hello = Hello {
            settings: Settings::default(),
            oldest: VERSION,
            from: file.store,
            to: StoreId(to as u64 + 1),
            standing: file.standing.clone(),
            remembered: None,
            has_left: false,
            address: String::new(),
            others: (1..4).map(|id| (StoreId(id), "127.0.0.1:1".to_owned())).collect(),
        };
        let mut out = BytesMut::new();
        frame::encode_hello(&hello, &mut out);
        let frames = self.rng.u64(1..BURST);
        for _ in 1..frames {
            self.forge(&mut out);
        }
        self.end(&mut out);
        let mut stream = self.connect(to)?;
        // After the last frame, the store closes the connection.
        let _ = stream.write_all(&out);
        let _ = stream.read_to_end(&mut Vec::new());
        Ok(frames)
    }

    fn node(&mut self) -> NodeId {
        NodeId::new(self.rng.u64(1..4)).expect("not zero")
    }

    /// Adds a frame that the store should ignore.
    fn forge(&mut self, out: &mut BytesMut) {
        let (from, to) = (self.node(), self.node());
        let (region, far) = (RegionId::FIRST, self.rng.u64(1 << 40..));
        let index = self.rng.u64(..);
        let message = |term, body| Message { from, to, term, body };
        let (region, message) = match self.rng.u32(..8) {
            0 => (region, message(far, Body::Heartbeat { commit: index, read: 0 })),
            1 => {
                let last = LogId::new(far, index);
                let vote = Body::RequestVote { pre: false, last, transfer: true, commit: last };
                (region, message(far, vote))
            }
            2 => {
                let data = vec![self.rng.u8(..); self.rng.usize(1..100)];
                let run = Run::new(1, self.rng.u64(1..100), vec![Entry::normal(data.into())]);
                let entries = run.expect("not empty").into();
                (region, message(1, Body::AppendEntries { prev: LogId::ZERO, entries, commit: 0 }))
            }
            3 => {
                let entries = vec![Entry::normal(Bytes::from_static(b"command"))];
                (region, message(0, Body::Propose { entries }))
            }
            4 => {
                let reply = AppendReply::Accepted { index, commit: index };
                (RegionId(self.rng.u64(2..)), message(1, Body::AppendEntriesReply(reply)))
            }
            5 => return frame::encode_reply(self.rng.u64(..), &[self.rng.u8(..); 9], out),
            6 => return frame::encode_request(self.rng.u64(..), &[0xff; 20], out),
            _ => return frame::encode_sign_of_life(out),
        };
        let message = PeerMessage {
            region,
            epoch: Epoch { version: 1, conf_ver: 1 },
            room: u64::MAX,
            message,
        };
        frame::encode_messages(Lsn(0), &[message], out);
    }

    /// Adds a frame that makes the store close the connection.
    fn end(&mut self, out: &mut BytesMut) {
        let first = out.len();
        match self.rng.u32(..7) {
            0 => frame::encode_piece(b"piece", out),
            1 => frame::encode_end(self.rng.u64(..), self.rng.u32(..), out),
            2 => frame::encode_verdict(true, out),
            3 => frame::encode_refusal("no", out),
            4 => out
                .extend_from_slice(&[(FRAME_BYTES_MAX as u32 + 1).to_le_bytes(), [0; 4]].concat()),
            5 => {
                frame::encode_sign_of_life(out);
                let byte = self.rng.usize(first + 8..out.len());
                out[byte] ^= 1 << self.rng.u32(..8);
            }
            _ => {
                let body = Body::InstallSnapshot { snapshot: Box::new(Snapshot::default()) };
                let message = Message { from: self.node(), to: self.node(), term: 1, body };
                let epoch = Epoch { version: 1, conf_ver: 1 };
                let message =
                    PeerMessage { region: RegionId::FIRST, epoch, room: u64::MAX, message };
                frame::encode_snapshot(&message, out);
                frame::encode_piece(&vec![self.rng.u8(..); self.rng.usize(1..1000)], out);
                frame::encode_end(self.rng.u64(..1000), self.rng.u32(..), out);
            }
        }
    }
}
