//! Nodes that speak the protocol of [Maelstrom](https://github.com/jepsen-io/maelstrom) for its
//! workload `lin-kv`, as its `doc/protocol.md` and `doc/workloads.md` define it. Where they leave a
//! case open, this module does what Maelstrom's source does.
//!
//! Every message gets a new `id`, also between nodes. Besides that, a node receives only `src`, `dest`
//! and `body`. A client ignores a reply whose `in_reply_to` isn't the `msg_id` of its request, and
//! keeps waiting. In a node's log, its messages are cut to 200 characters.
//!
//! Each node has two threads: one routes the lines that it prints, and one feeds it its messages.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::{BufRead, BufReader, Read, Write};
use std::path::Path;
use std::process::{ChildStdin, ChildStdout};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender, SyncSender};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use raftkv_check::child::printable;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::children::{Children, Naming, Streams};
use super::journal::KeyAnswer;
use super::wires::Wires;
use super::{Controls, NoAnswer, TestedStore};

/// The same as Maelstrom's.
const INIT_TIMEOUT: Duration = Duration::from_secs(10);
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

const LINE_BYTES_MAX: u64 = 16 << 20;

/// If a node doesn't read its input, messages beyond this many are lost.
const INBOX_MAX: usize = 10_000;

const KEY_DOES_NOT_EXIST: u64 = 20;
const PRECONDITION_FAILED: u64 = 22;
/// These errors promise that the request has no effect. All others leave that open.
const DEFINITE: [u64; 9] = [1, 10, 11, 12, 14, 20, 21, 22, 30];

const N0_HINT: &str = "If it expects the first node to be n0, add --from-n0.";

pub(super) struct MaelstromNodes(Arc<MessageRouter>);

/// A line of input, and when it is due.
type DueLine = (Instant, String);

struct MessageRouter {
    children: Children,
    wires: Wires,
    is_lossy: bool,
    lost: AtomicU64,
    /// `None` while a node is down.
    inboxes: Mutex<Vec<Option<SyncSender<DueLine>>>>,
    /// The `id` of the next message.
    messages: AtomicU64,
    /// Request N comes from client `cN`, so that no client has two requests in flight.
    requests: AtomicU64,
    /// The requests without a reply, and when they were sent.
    waiting: Mutex<BTreeMap<u64, (Instant, Sender<Value>)>>,
    /// How long the latest reply took, even if it came too late.
    latency: Mutex<Duration>,
}

impl MaelstromNodes {
    pub(super) fn new(
        command: &str,
        nodes: usize,
        first_id: usize,
        is_lossy: bool,
        seed: u64,
        home: Option<&Path>,
    ) -> Result<Self, String> {
        let store = MaelstromNodes(Arc::new(MessageRouter {
            children: Children::new(command, nodes, Naming { title: "n", first_id }, home)?,
            wires: Wires::new(seed),
            is_lossy,
            lost: AtomicU64::new(0),
            inboxes: Mutex::new(vec![None; nodes]),
            messages: AtomicU64::new(0),
            requests: AtomicU64::new(1),
            waiting: Mutex::default(),
            latency: Mutex::default(),
        }));
        store.0.children.set_crash_hint((first_id > 0).then_some(N0_HINT));

        // A node may write to its peers before they have started.
        let inboxes: Vec<_> = (0..nodes).map(|node| store.open_inbox(node)).collect();
        thread::scope(|scope| {
            for (node, inbox) in inboxes.into_iter().enumerate() {
                let store = &store;
                scope.spawn(move || store.launch(node, inbox));
            }
        });
        store.check_nodes().map(|()| store)
    }

    pub(super) fn has_lost_messages(&self) -> bool {
        self.0.lost.load(Ordering::Relaxed) > 0
    }

    fn open_inbox(&self, node: usize) -> Receiver<DueLine> {
        let (sender, inbox) = mpsc::sync_channel(INBOX_MAX);
        self.0.inboxes.lock()[node] = Some(sender);
        inbox
    }

    /// Starts a node. It gets no other message until it has answered `init`.
    fn launch(&self, node: usize, inbox: Receiver<DueLine>) {
        let children = &self.0.children;
        let Some((mut input, output)) = children.start(node, &[], Streams::Piped) else { return };
        let router = Arc::downgrade(&self.0);
        thread::spawn(move || listen(&router, node, output));

        let names: Vec<String> = (0..self.nodes()).map(|node| children.name(node)).collect();
        let init = json!({"type": "init", "node_id": names[node], "node_ids": names});
        // If the pipe is broken, the node's end is the better complaint.
        let send = |line: String| drop(input.write_all(line.as_bytes()));
        match self.exchange(node, init, INIT_TIMEOUT, send) {
            Some(reply) if reply["type"] == "init_ok" => {
                thread::spawn(move || feed(input, &inbox));
            }
            Some(reply) => self.reject(node, "init", &reply),
            None => {
                let hint = "Does it set in_reply_to, end each message with a newline, and flush?";
                children.complain(node, &format!("didn't answer init in {INIT_TIMEOUT:?}. {hint}"));
            }
        }
    }

    /// Sends a request, and returns the body of the reply.
    fn exchange(
        &self,
        node: usize,
        mut body: Value,
        within: Duration,
        send: impl FnOnce(String),
    ) -> Option<Value> {
        let id = self.0.requests.fetch_add(1, Ordering::Relaxed);
        let (sender, replies) = mpsc::channel();
        self.0.waiting.lock().insert(id, (Instant::now(), sender));

        body["msg_id"] = id.into();
        send(self.0.envelope(&format!("c{id}"), &self.name(node), &body));

        // Clients that give up on a slow node would only bury it under more requests.
        let timeout = || (2 * *self.0.latency.lock()).clamp(within, INIT_TIMEOUT);
        let start = Instant::now();
        let mut reply = None;
        while reply.is_none() && start.elapsed() < timeout() && self.check_nodes().is_ok() {
            reply = replies.recv_timeout(Duration::from_millis(50)).ok();
        }
        reply
    }

    /// Returns a successful reply, or `None` for one of the `expected` errors.
    fn ask(&self, node: usize, body: Value, expected: &[u64]) -> Result<Option<Value>, NoAnswer> {
        if self.0.inboxes.lock()[node].is_none() {
            return Err(NoAnswer::Refused);
        }
        let kind = body["type"].as_str().expect("requests have a type").to_owned();
        let send = |line| self.0.deliver(node, Duration::ZERO, line);
        let reply = self.exchange(node, body, REPLY_TIMEOUT, send).ok_or(NoAnswer::Unknown)?;

        let is_complete = kind != "read" || reply.get("value").is_some();
        match reply["code"].as_u64().filter(|_| reply["type"] == "error") {
            Some(code) if expected.contains(&code) => Ok(None),
            Some(code) if DEFINITE.contains(&code) => Err(NoAnswer::Refused),
            Some(_) => Err(NoAnswer::Unknown),
            None if reply["type"] == format!("{kind}_ok") && is_complete => Ok(Some(reply)),
            None => {
                self.reject(node, &kind, &reply);
                Err(NoAnswer::Unknown)
            }
        }
    }

    fn reject(&self, node: usize, kind: &str, reply: &Value) {
        let reply = printable(&reply.to_string());
        self.0.children.complain(node, &format!("gave an invalid answer to {kind}: {reply}"));
    }
}

/// Converts a key or value. Maelstrom only sends integers, and nodes rely on that.
fn number(text: &str) -> u64 {
    text.parse().expect("without a prefix, keys and values are numbers")
}

impl TestedStore for MaelstromNodes {
    fn get(&self, node: usize, key: &str) -> Result<Option<String>, NoAnswer> {
        let body = json!({"type": "read", "key": number(key)});
        let reply = self.ask(node, body, &[KEY_DOES_NOT_EXIST])?.unwrap_or_default();
        Ok(Some(&reply["value"]).filter(|value| !value.is_null()).map(Value::to_string))
    }

    fn put(&self, node: usize, key: &str, value: &str) -> Result<(), NoAnswer> {
        let body = json!({"type": "write", "key": number(key), "value": number(value)});
        self.ask(node, body, &[]).map(drop)
    }

    fn kill(&self, node: usize) {
        self.0.children.kill(node);
        self.0.inboxes.lock()[node] = None;
    }

    fn start(&self, node: usize) {
        self.launch(node, self.open_inbox(node));
    }

    fn nodes(&self) -> usize {
        self.0.children.count()
    }

    fn partition(&self, side: &[usize]) -> bool {
        *self.0.wires.side.lock() = side.to_vec();
        true
    }

    fn check_nodes(&self) -> Result<(), String> {
        self.0.children.check()
    }
}

impl Controls for MaelstromNodes {
    fn new_key_prefix(&self) -> String {
        String::new()
    }

    fn has_cas(&self) -> bool {
        true
    }

    fn cas(&self, node: usize, key: &str, from: &str, to: &str) -> Result<KeyAnswer, NoAnswer> {
        let body =
            json!({"type": "cas", "key": number(key), "from": number(from), "to": number(to)});
        let reply = self.ask(node, body, &[KEY_DOES_NOT_EXIST, PRECONDITION_FAILED])?;
        Ok(reply.map_or(KeyAnswer::Mismatch, |_| KeyAnswer::Written))
    }

    fn children(&self) -> Option<&Children> {
        Some(&self.0.children)
    }

    fn wires(&self) -> Option<&Wires> {
        Some(&self.0.wires)
    }
}

/// A routing thread may hold on to the router for a moment longer.
impl Drop for MaelstromNodes {
    fn drop(&mut self) {
        (0..self.nodes()).for_each(|node| self.kill(node));
    }
}

impl MessageRouter {
    /// Passes on a line that a node has printed. `src` doesn't tell the sender, since a node may
    /// forward a request in its client's name.
    fn route(&self, from: usize, line: &str) -> Result<(), &'static str> {
        let mut message: Value = serde_json::from_str(line)
            .map_err(|_| "a line that isn't JSON (logs belong on standard error)")?;
        let (Value::String(src), Value::String(dest), Value::Object(_)) =
            (&message["src"], &message["dest"], &message["body"])
        else {
            return Err("a message that lacks the strings src and dest, or the object body");
        };

        if let Some(to) = (0..self.children.count()).find(|&to| self.children.name(to) == *dest) {
            if let Some(delay) = self.delay(from, to) {
                // The body passes as text, since a `Value` would round large numbers.
                let fields: BTreeMap<String, &RawValue> =
                    serde_json::from_str(line).expect("the line is a JSON object");
                self.deliver(to, delay, self.envelope(src, dest, fields["body"]));
            }
            return Ok(());
        }
        if dest == "n0" {
            return Err("a message for n0, which only exists with --from-n0");
        }

        let id: u64 = dest.strip_prefix('c').and_then(|id| id.parse().ok()).ok_or(
            "a message for neither a node nor a client (Maelstrom's services aren't available)",
        )?;
        if message["body"]["in_reply_to"] != id {
            // The client keeps waiting for the reply to its own request.
            return Ok(());
        }
        if let Some((sent, client)) = self.waiting.lock().remove(&id) {
            *self.latency.lock() = sent.elapsed();
            // The client may have given up.
            let _ = client.send(message["body"].take());
        }
        Ok(())
    }

    /// Returns the line for a message, with an `id` that no other message has.
    fn envelope(&self, src: &str, dest: &str, body: &(impl Display + ?Sized)) -> String {
        let id = self.messages.fetch_add(1, Ordering::Relaxed);
        let (src, dest) = (json!(src), json!(dest));
        format!(r#"{{"id":{id},"src":{src},"dest":{dest},"body":{body}}}"#) + "\n"
    }

    /// Returns how long a message takes, or `None` if it is lost.
    fn delay(&self, from: usize, to: usize) -> Option<Duration> {
        if self.wires.intercepts([from, to]) {
            return None;
        }
        if !self.is_lossy || from == to {
            return Some(Duration::ZERO);
        }

        let mut rng = self.wires.rng.lock();
        match rng.u8(..100) {
            0..10 => {
                self.lost.fetch_add(1, Ordering::Relaxed);
                None
            }
            10..15 => Some(Duration::from_millis(rng.u64(..500))),
            _ => Some(Duration::from_millis(rng.u64(..10))),
        }
    }

    fn deliver(&self, to: usize, delay: Duration, line: String) {
        if let Some(inbox) = &self.inboxes.lock()[to] {
            let _ = inbox.try_send((Instant::now() + delay, line));
        }
    }
}

/// Routes a node's messages, and adds them to its log, until it ends or the test does.
fn listen(router: &Weak<MessageRouter>, node: usize, output: ChildStdout) -> Option<()> {
    let mut log = router.upgrade()?.children.log(node).ok()?;
    let mut output = BufReader::new(output);
    loop {
        let mut bytes = Vec::new();
        output.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut bytes).ok()?;
        let router = router.upgrade()?;
        let line = String::from_utf8_lossy(&bytes);
        if !line.trim().is_empty() {
            // The log only serves to explain failures.
            let _ = log.write_all((printable(line.trim_end()) + "\n").as_bytes());
        }

        let routed = match line.ends_with('\n') {
            true if line.trim().is_empty() => Ok(()),
            true => router.route(node, &line),
            false if bytes.len() as u64 == LINE_BYTES_MAX => Err("a line of more than 16 MiB"),
            // A kill can interrupt a line.
            false => return None,
        };
        if let Err(what) = routed {
            router.children.complain(node, &format!("printed {what}: {}", printable(line.trim())));
            return None;
        }
    }
}

/// Writes each message to a node when it is due, until the node ends.
fn feed(mut input: ChildStdin, inbox: &Receiver<DueLine>) {
    let mut pending: BTreeMap<Instant, String> = BTreeMap::new();
    loop {
        let next = pending.keys().next().map(|due| due.saturating_duration_since(Instant::now()));
        match inbox.recv_timeout(next.unwrap_or(Duration::MAX)) {
            Ok((due, line)) => pending.entry(due).or_default().push_str(&line),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }

        while let Some(lines) = pending.first_entry().filter(|e| *e.key() <= Instant::now()) {
            if input.write_all(lines.remove().as_bytes()).is_err() {
                return;
            }
        }
    }
}
