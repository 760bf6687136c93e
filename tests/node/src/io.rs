//! A node's network, disk and randomness.
//!
//! If the power fails in the middle of a call, the node still runs to the end of that call. But
//! nothing leaves it any more, and its disk is then put back to the moment of the failure.

use std::ops::Range;

use fastrand::Rng;

use super::disk::{Change, Disk};
use super::traffic::{ENDLESS, MESSAGES_PER_TICK_MAX};
use super::{Answer, Broken, Node};

/// All that a [`Node`] can do. The power can fail between any two of these calls.
pub struct Io<N: Node> {
    id: u64,
    nodes: u64,
    rng: Rng,
    log_limit: Option<u64>,
    pub(super) disk: Disk,
    /// The calls of [`Io::sync`], for the costs.
    pub(super) syncs: usize,
    pub(super) sent: Vec<(u64, N::Message)>,
    pub(super) replies: Vec<(u64, Answer)>,
    pub(super) outage: Option<Outage>,
    /// Set once the power has failed.
    pub(super) disk_at_outage: Option<Disk>,
    /// Whether an outage only restarts the node after its call, and whether that is due.
    keeps_power: bool,
    pub(super) must_restart: bool,
    /// Set if the current call has broken a promise.
    pub(super) broken: Option<Broken>,
}

/// When the power is going to fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outage {
    /// Between two calls that have an effect, once this many have succeeded.
    AfterCalls(u8),
    /// Just before a sync, once this many have succeeded.
    BeforeSync(u8),
    /// As soon as the node has responded to a message.
    AfterResponse,
    /// Just after a `write` or a `remove` that happens to reach the disk, once this many have passed.
    AfterRewrite(u8),
}

impl<N: Node> Io<N> {
    pub(super) fn new(
        id: u64,
        nodes: u64,
        log_limit: Option<u64>,
        keeps_power: bool,
        rng: Rng,
    ) -> Io<N> {
        let (disk, sent, replies, outage, disk_at_outage, broken) = Default::default();
        Io {
            id,
            nodes,
            rng,
            log_limit,
            disk,
            syncs: 0,
            sent,
            replies,
            outage,
            disk_at_outage,
            keeps_power,
            must_restart: false,
            broken,
        }
    }

    /// Returns this node's id. Nodes are numbered from 1.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Returns the ids of the other nodes, which never change.
    pub fn peers(&self) -> Vec<u64> {
        (1..=self.nodes).filter(|id| *id != self.id).collect()
    }

    /// Returns a number that the seed determines. Panics if the range is empty.
    #[track_caller]
    pub fn random(&mut self, range: Range<u64>) -> u64 {
        assert!(!range.is_empty(), "there is no number in {range:?}");
        self.rng.u64(range)
    }

    /// In tests of snapshots, returns how many applied entries the log should keep at most.
    pub fn log_limit(&self) -> Option<u64> {
        self.log_limit
    }

    /// Sends a message at once, without waiting for any sync. Panics if there is no such node.
    #[track_caller]
    pub fn send(&mut self, to: u64, message: N::Message) {
        let nodes = self.nodes;
        assert!((1..=nodes).contains(&to), "there is no node {to}; the ids are 1 to {nodes}");
        if self.sent.len() == MESSAGES_PER_TICK_MAX {
            let how = format!(
                "n{} sends more than {MESSAGES_PER_TICK_MAX} messages in one call, such as {message:?}",
                self.id
            );
            self.broken = Some(Broken::new(ENDLESS, how));
            // Nothing else would end the node's loop.
            panic!("one call sends messages without end");
        }

        if self.spend_call() {
            self.sent.push((to, message));
        }
    }

    /// Answers the request with this [`id`](super::Request::id) at once.
    pub fn reply(&mut self, id: u64, answer: Answer) {
        if self.spend_call() {
            self.replies.push((id, answer));
        }
    }

    /// Returns a file with all its changes, synced or not, or `None` if it doesn't exist.
    pub fn read(&self, file: &str) -> Option<Vec<u8>> {
        self.disk.read(file)
    }

    /// Creates or replaces a file, atomically.
    pub fn write(&mut self, file: &str, bytes: impl AsRef<[u8]>) {
        self.change(file, Change::Write(bytes.as_ref().to_vec()));
    }

    /// Creates or extends a file, atomically.
    pub fn append(&mut self, file: &str, bytes: impl AsRef<[u8]>) {
        self.change(file, Change::Append(bytes.as_ref().to_vec()));
    }

    /// Removes a file, if it exists.
    pub fn remove(&mut self, file: &str) {
        self.change(file, Change::Remove);
    }

    /// Makes all earlier changes of this one file durable.
    pub fn sync(&mut self, file: &str) {
        self.syncs += 1;
        match &mut self.outage {
            Some(Outage::BeforeSync(0)) => self.cut_power(),
            Some(Outage::BeforeSync(left)) => *left -= 1,
            _ => _ = self.spend_call(),
        }
        self.disk.sync(file);
    }

    fn change(&mut self, file: &str, change: Change) {
        self.spend_call();
        let is_rewrite = !matches!(change, Change::Append(_));
        self.disk.change(file, change);

        match &mut self.outage {
            Some(Outage::AfterRewrite(0)) if is_rewrite => {
                self.disk.sync(file);
                self.cut_power();
            }
            Some(Outage::AfterRewrite(left)) if is_rewrite => *left -= 1,
            _ => {}
        }
    }

    /// Counts a call towards the next outage, and returns whether the power is still on.
    fn spend_call(&mut self) -> bool {
        match &mut self.outage {
            Some(Outage::AfterCalls(0)) => self.cut_power(),
            Some(Outage::AfterCalls(left)) => *left -= 1,
            _ => {}
        }
        self.disk_at_outage.is_none()
    }

    pub(super) fn cut_power(&mut self) {
        self.outage = None;
        self.must_restart = true;
        if !self.keeps_power {
            self.disk_at_outage = Some(self.disk.clone());
        }
    }

    /// Returns all files of the node, with their names.
    pub fn files(&self) -> impl Iterator<Item = (&str, Vec<u8>)> {
        self.disk.files()
    }

    /// Ends the run after the current call, since that has broken a promise, perhaps about an entry.
    pub fn fail(&mut self, promise: &'static str, how: String, entry: Option<u64>) {
        self.broken = Some(Broken { entry, ..Broken::new(promise, how) });
    }
}
