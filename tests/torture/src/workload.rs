//! The clients of a test. They compete for a few shared keys, which reveals stale reads. The next
//! write to such a key would hide a lost one, so they also write keys once, and read them at the end.

use std::collections::BTreeSet;
use std::panic::resume_unwind;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use fastrand::Rng;
use parking_lot::Mutex;

use super::journal::{Journal, KeyAnswer, KeyOp};
use super::{Controls, TestedStore};
use crate::loopback::wait_for;

/// The number of threads that read the keys at the end.
const AUDITORS: usize = 8;

/// The bounds of a client's longest rest between two calls.
const REST_MIN: Duration = Duration::from_millis(4);
const REST_MAX: Duration = Duration::from_secs(4);

pub(super) struct Workload<'a> {
    pub(super) store: &'a dyn TestedStore,
    pub(super) controls: &'a dyn Controls,
    pub(super) journal: Mutex<Journal>,
    /// The nodes that clients call. If there are none, the test is over.
    pub(super) targets: Mutex<Vec<usize>>,
    pub(super) is_idle: AtomicBool,
    prefix: String,
    shared_keys: usize,
    /// The next value, which is also an unused key.
    serial: AtomicUsize,
}

impl<'a> Workload<'a> {
    pub(super) fn new(store: &'a dyn TestedStore, controls: &'a dyn Controls, keys: usize) -> Self {
        let nodes = 0..store.nodes();
        Workload {
            store,
            controls,
            journal: Mutex::new(Journal::new(nodes.clone().map(|n| controls.name(n)).collect())),
            targets: Mutex::new(nodes.collect()),
            is_idle: AtomicBool::new(false),
            prefix: controls.new_key_prefix(),
            shared_keys: keys,
            serial: AtomicUsize::new(keys),
        }
    }

    /// Makes calls until the test is over. It slows down while they aren't needed or answered,
    /// since a correct Raft may take a round trip for each entry that a follower has missed.
    pub(super) fn run_client(&self, mut rng: Rng) {
        let mut answered = Instant::now();
        loop {
            let Some(node) = rng.choice(self.targets.lock().iter().copied()) else { return };
            if self.is_idle.load(Ordering::Relaxed) || self.call_at_random(node, &mut rng) {
                answered = Instant::now();
            }
            let rest = (answered.elapsed() / 4).clamp(REST_MIN, REST_MAX);
            thread::sleep(rest.mul_f64(rng.f64()));
        }
    }

    /// Makes one call, and returns whether it was answered.
    fn call_at_random(&self, node: usize, rng: &mut Rng) -> bool {
        let serial = self.serial.fetch_add(1, Ordering::Relaxed);
        let key = self.key(rng.usize(..self.shared_keys));
        let to = serial.to_string();

        let (key, op) = match rng.u8(..6) {
            0 => (self.key(serial), KeyOp::Put(to)),
            1 if self.controls.has_cas() => match self.journal.lock().recent_value(&key) {
                // One in four expects a value that the key never has.
                Some(_) if rng.u8(..4) == 0 => (key, KeyOp::Cas { from: to.clone(), to }),
                Some(from) => (key, KeyOp::Cas { from, to }),
                None => (key, KeyOp::Put(to)),
            },
            1 | 2 => (key, KeyOp::Put(to)),
            _ => (key, KeyOp::Get),
        };
        self.call(node, &key, &op)
    }

    /// Reads a shared key or writes a new one. Unlike writes to a shared key, many such calls can
    /// overlap without overwhelming the checker.
    pub(super) fn probe(&self, node: usize, rng: &mut Rng) -> bool {
        if rng.bool() {
            return self.call(node, &self.key(rng.usize(..self.shared_keys)), &KeyOp::Get);
        }
        let serial = self.serial.fetch_add(1, Ordering::Relaxed);
        self.call(node, &self.key(serial), &KeyOp::Put(serial.to_string()))
    }

    /// Reads the key of the latest successful write, which a stale node is most likely to lack.
    pub(super) fn read_latest(&self, node: usize) -> bool {
        let journal = self.journal.lock();
        let latest = journal.calls.iter().rfind(|call| call.has_written());
        let key = latest.map_or_else(|| self.key(0), |call| call.key.clone());
        drop(journal);
        self.call(node, &key, &KeyOp::Get)
    }

    /// Reads every key that was used, from `copies` different nodes.
    pub(super) fn audit(&self, copies: usize, patience: Duration) -> Result<(), String> {
        let keys: BTreeSet<String> =
            self.journal.lock().calls.iter().map(|call| call.key.clone()).collect();
        let nodes = self.store.nodes();
        let read_share = |auditor: usize| {
            let mut node = auditor % nodes;
            for key in keys.iter().skip(auditor).step_by(AUDITORS) {
                let mut readers = BTreeSet::new();
                let is_read = self.wait(patience, || {
                    if !readers.contains(&node) && self.call(node, key, &KeyOp::Get) {
                        readers.insert(node);
                    }
                    let is_read = readers.len() == copies;
                    node = (node + usize::from(!is_read)) % nodes;
                    is_read
                })?;
                if !is_read {
                    let silent = (0..nodes).filter(|node| !readers.contains(node));
                    let names: Vec<_> = silent.map(|node| self.controls.name(node)).collect();
                    let names = names.join(" and ");
                    return Err(format!("{names} answered no read of key {key} in {patience:?}"));
                }
            }
            Ok(())
        };

        thread::scope(|scope| {
            let auditors: Vec<_> =
                (0..AUDITORS).map(|auditor| scope.spawn(move || read_share(auditor))).collect();
            auditors
                .into_iter()
                .try_for_each(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic)))
        })
    }

    /// Returns whether a condition came true in time. Fails as soon as a node has crashed.
    pub(super) fn wait(
        &self,
        within: Duration,
        mut is_met: impl FnMut() -> bool,
    ) -> Result<bool, String> {
        let look = || match self.store.check_nodes() {
            Ok(()) => is_met().then_some(Ok(true)),
            Err(why) => Some(Err(why)),
        };
        wait_for("", within, look).unwrap_or(Ok(false))
    }

    fn key(&self, number: usize) -> String {
        format!("{}{number}", self.prefix)
    }

    fn call(&self, node: usize, key: &str, op: &KeyOp) -> bool {
        let call = self.journal.lock().invoke(node, key, op.clone());
        let result = match op {
            KeyOp::Get => self.store.get(node, key).map(KeyAnswer::Value),
            KeyOp::Put(value) => self.store.put(node, key, value).map(|()| KeyAnswer::Written),
            KeyOp::Cas { from, to } => self.controls.cas(node, key, from, to),
        };

        let is_answered = result.is_ok();
        self.journal.lock().finish(call, result);
        is_answered
    }
}
