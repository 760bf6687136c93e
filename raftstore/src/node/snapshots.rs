//! Sends and receives snapshots.
//!
//! A transfer may have to wait for the network, the remote disk or the bandwidth limit, so each
//! one has its own thread. Incoming snapshots use the connection's thread. The ready loop only
//! learns the outcome.

use std::error::Error;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::NodeError;
use super::handle::NodeInner;
use super::ready_loop::input::Input;
use crate::codec::message::PeerMessage;
use crate::disk::is_full;
use crate::machine::{Machine, SnapshotSource};
use crate::pace::Pace;
use crate::region::StoreId;
use crate::snapshot::{HashState, Incoming, ReceiveError, SendSnapshot, SnapshotId};
use crate::transport::{SendError, SnapshotSink};

/// All stores hash at the same time, so no majority would be spared. This takes a few percent of a core.
const HASH_PACE: Pace = Pace { bytes: 32 << 20, log_bytes: u64::MAX, millis: 1000 };
const HASH_PAUSE: Duration = Duration::from_millis(5);

/// The bandwidth limit that all outgoing snapshots share.
pub(super) struct RateLimit {
    bytes_per_second: u64,
    state: Mutex<RateState>,
    stopped: Condvar,
}

struct RateState {
    /// When the next chunk may be sent.
    next: Instant,
    is_stopped: bool,
}

impl RateState {
    /// Reserves time for sending a chunk, and returns when it starts. Unused time can't
    /// be saved up.
    fn book(&mut self, now: Instant, takes: Duration) -> Instant {
        let at = self.next.max(now);
        self.next = at + takes;
        at
    }
}

impl RateLimit {
    pub(super) fn new(bytes_per_second: u64) -> RateLimit {
        let state = Mutex::new(RateState { next: Instant::now(), is_stopped: false });
        RateLimit { bytes_per_second: bytes_per_second.max(1), state, stopped: Condvar::new() }
    }

    /// Waits until this many bytes may be sent, or returns false if the node has stopped.
    fn wait(&self, bytes: usize) -> bool {
        let mut state = self.state.lock();
        let at = state.book(Instant::now(), self.time_of(bytes as u64));
        while !state.is_stopped && Instant::now() < at {
            let _ = self.stopped.wait_until(&mut state, at);
        }
        !state.is_stopped
    }

    fn time_of(&self, bytes: u64) -> Duration {
        Duration::from_nanos(bytes.saturating_mul(1_000_000_000) / self.bytes_per_second)
    }

    /// Wakes up all waiting threads, and keeps others from waiting.
    pub(super) fn stop(&self) {
        self.state.lock().is_stopped = true;
        self.stopped.notify_all();
    }

    fn is_stopped(&self) -> bool {
        self.state.lock().is_stopped
    }
}

/// Tells the ready loop what has become of a snapshot. This happens on drop, in order to cover
/// panics as well.
struct SendReport<M: Machine> {
    node: Arc<NodeInner<M>>,
    id: SnapshotId,
    arrived: bool,
}

impl<M: Machine> Drop for SendReport<M> {
    fn drop(&mut self) {
        self.node.tell(Input::SnapshotSent(self.id, self.arrived));
    }
}

pub(super) fn hash<M: Machine>(node: &Arc<NodeInner<M>>, HashState { region, state }: HashState) {
    let thread = std::thread::Builder::new().name(format!("s{}-hash", node.store.0));
    let teller = Arc::clone(node);
    let spawned = thread.spawn(move || {
        let (hash, work_percent) = hash_at_pace(&*state, &|| teller.snapshot_rate.is_stopped());
        teller.tell(Input::Hashed(region, hash, work_percent));
    });
    if let Err(error) = spawned {
        log::warn!("region {region}: could not start a thread for checking the state: {error}");
        node.tell(Input::Hashed(region, None, 100));
    }
}

/// Returns the hash, and the percentage of the time that was work rather than rest.
fn hash_at_pace(state: &dyn SnapshotSource, is_stopped: &dyn Fn() -> bool) -> (Option<u64>, u64) {
    let (began, mut rested) = (Instant::now(), Duration::ZERO);
    let mut rest = |done| {
        let now = Instant::now();
        while HASH_PACE.is_ahead(done, 0, began.elapsed().as_millis()) && !is_stopped() {
            std::thread::sleep(HASH_PAUSE);
        }
        rested += now.elapsed();
    };
    let hash = catch_unwind(AssertUnwindSafe(|| state.hash(&mut rest))).ok().flatten();

    let rest_percent = 100 * rested.as_nanos() / (began.elapsed().as_nanos() + 1);
    (hash, 100 - rest_percent as u64)
}

/// Sends a snapshot on a new thread.
pub(super) fn send<M: Machine>(node: &Arc<NodeInner<M>>, send: SendSnapshot) {
    let report = SendReport { node: Arc::clone(node), id: send.id(), arrived: false };
    let thread = std::thread::Builder::new().name(format!("s{}-snapshot", node.store.0));
    let run = move || {
        // The closure must own the whole value, so that it's dropped on this thread.
        let mut report = report;
        let SnapshotId { region, peer, last } = report.id;
        let began = Instant::now();
        match stream(&report.node, send) {
            Ok(bytes) => {
                report.arrived = true;
                let took = began.elapsed();
                report.node.counts.snapshots.send_times.record_time(took);
                let took = took.as_millis();
                log::info!(
                    "region {region}: sent a snapshot up to {last} to peer {peer}: {bytes} bytes in {took} ms"
                );
            }
            Err(why) => {
                log::warn!("region {region}: could not send a snapshot to peer {peer}: {why}");
            }
        }
    };
    let node = super::NodeHandle(Arc::clone(node));
    let spawned = thread.spawn(move || node.supervise("snapshot", run));
    if let Err(error) = spawned {
        // The loop already knows that the snapshot wasn't sent, since the report has been dropped.
        log::warn!("could not start a thread for sending a snapshot: {error}");
    }
}

/// Sends the snapshot, waits for the response, and returns the size.
pub(super) fn stream<M: Machine>(
    node: &NodeInner<M>,
    send: SendSnapshot,
) -> Result<u64, Box<dyn Error>> {
    let mut stream = node.transport.snapshot(send.to, send.message)?;
    let (mut bytes, mut crc) = (0, crc32fast::Hasher::new());
    send.source.write(&mut |piece| {
        if !node.snapshot_rate.wait(piece.len()) {
            // Not `Interrupted`, after which `write_all` would try again for ever.
            return Err(io::Error::other("this store is stopping"));
        }
        bytes += piece.len() as u64;
        crc.update(piece);
        node.counts.snapshots.bytes_sent.fetch_add(piece.len() as u64, Ordering::Relaxed);
        stream.piece(piece).map_err(io::Error::other)
    })?;
    stream.finish(bytes, crc.finalize())?;
    Ok(bytes)
}

/// Maximum number of snapshots to receive at the same time. If there are any others, their senders
/// will try again.
const RECEIVING_MAX: usize = 16;

/// Writes a snapshot to a file, and tells the ready loop when it's complete.
struct FileSink<M: Machine> {
    node: Arc<NodeInner<M>>,
    from: StoreId,
    /// `None` once there's nothing left to write.
    incoming: Option<Incoming>,
    began: Instant,
    is_whole: bool,
}

impl<M: Machine> Drop for FileSink<M> {
    fn drop(&mut self) {
        if !self.is_whole {
            self.node.counts.snapshots.receive_failures.fetch_add(1, Ordering::Relaxed);
        }
        // Delete the file first, because the store may stop as soon as the count is zero.
        self.incoming = None;
        self.node.receiving.fetch_sub(1, Ordering::AcqRel);
    }
}

pub(super) fn receive<M: Machine>(
    node: &Arc<NodeInner<M>>,
    from: StoreId,
    message: PeerMessage,
) -> Result<Box<dyn SnapshotSink>, SendError> {
    let before = node.receiving.fetch_add(1, Ordering::AcqRel);
    // Dropping this lowers the count again.
    let mut sink = Box::new(FileSink {
        node: Arc::clone(node),
        from,
        incoming: None,
        began: Instant::now(),
        is_whole: false,
    });
    if before >= RECEIVING_MAX || node.snapshot_rate.is_stopped() {
        return Err(SendError::Full);
    }
    sink.incoming = Some(Incoming::begin(&node.disk, message).map_err(|why| sink.failed(why))?);
    Ok(sink)
}

impl<M: Machine> FileSink<M> {
    /// Logs the error, and stops the store if the disk can't be trusted anymore.
    fn failed(&self, why: ReceiveError) -> SendError {
        log::warn!(
            "store {}: could not receive a snapshot from store {}: {why}",
            self.node.store,
            self.from
        );
        if matches!(&why, ReceiveError::Failed { source, .. } if is_full(source)) {
            self.node.counts.log.ran_out_of_space.store(true, Ordering::Relaxed);
        }
        if why.is_fatal() {
            self.node.tell(Input::Failed(NodeError::Snapshot(Arc::new(why))));
        }
        SendError::Refused
    }
}

impl<M: Machine> SnapshotSink for FileSink<M> {
    fn piece(&mut self, bytes: &[u8]) -> Result<(), SendError> {
        if self.node.snapshot_rate.is_stopped() {
            return Err(SendError::Unreachable);
        }
        let received = &self.node.counts.snapshots.bytes_received;
        received.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        let Some(incoming) = &mut self.incoming else { return Err(SendError::Refused) };
        let written = incoming.piece(bytes);
        written.map_err(|why| self.failed(why))
    }

    fn finish(mut self: Box<Self>, bytes: u64, crc: u32) -> Result<(), SendError> {
        if self.node.snapshot_rate.is_stopped() || self.node.claim.has_left(self.from) {
            return Err(SendError::Unreachable);
        }
        let incoming = self.incoming.take().ok_or(SendError::Refused)?;
        let received = incoming.finish::<M>(bytes, crc).map_err(|why| self.failed(why))?;
        self.is_whole = true;
        self.node.counts.snapshots.receive_times.record_time(self.began.elapsed());
        self.node.tell(Input::Snapshot(self.from, received));
        Ok(())
    }
}

/// Waits until no snapshot is being written to the directory, up to a timeout.
pub(super) fn end_receiving<M: Machine>(node: &NodeInner<M>) {
    const GRACE: Duration = Duration::from_secs(1);
    let deadline = Instant::now() + GRACE;
    while node.receiving.load(Ordering::Acquire) > 0 && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A state that would take a year to hash.
    #[derive(Debug)]
    struct Huge;

    impl SnapshotSource for Huge {
        fn last(&self) -> raft::LogId {
            unreachable!("only hashed")
        }
        fn region(&self) -> &crate::Region {
            unreachable!("only hashed")
        }
        fn write(&self, _: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
            unreachable!("only hashed")
        }
        fn hash(&self, rest: &mut dyn FnMut(u64)) -> Option<u64> {
            rest(1 << 50);
            Some(7)
        }
    }

    #[test]
    fn hashing_rests_until_the_store_stops_and_rests_are_no_work() {
        let looks = std::cell::Cell::new(0);
        let (hash, work_percent) = hash_at_pace(&Huge, &|| looks.replace(looks.get() + 1) == 20);
        assert_eq!((hash, looks.get()), (Some(7), 21));
        assert!((1..100).contains(&work_percent), "{work_percent}");
    }

    /// Over any period, the limit may only be exceeded by a single chunk.
    #[test]
    fn the_limit_holds_over_any_period() {
        const LIMIT: u64 = 1 << 20;
        const PIECE_MAX: u64 = 64 << 10;
        let (pace, mut rng) = (RateLimit::new(LIMIT), fastrand::Rng::with_seed(7));
        let mut state = pace.state.lock();
        let start = state.next;
        let (mut now, mut left) = (start, Vec::new());
        for _ in 0..2000 {
            // Several concurrent snapshots, with pauses in between.
            now += Duration::from_micros(if rng.u8(..20) == 0 { 900_000 } else { 100 });
            for _ in 0..rng.u8(1..=3) {
                let bytes = rng.u64(1..=PIECE_MAX);
                let at = state.book(now, pace.time_of(bytes));
                assert!(at >= now, "a piece is sent only after it was offered");
                left.push((at, bytes));
            }
            now = now.max(left.last().map_or(now, |&(at, _)| at));
        }
        for (from, &(began, _)) in left.iter().enumerate() {
            let mut sent = 0;
            for &(at, bytes) in &left[from..(from + 100).min(left.len())] {
                sent += bytes;
                let allowed = LIMIT as f64 * (at - began).as_secs_f64() + PIECE_MAX as f64 + 1.0;
                assert!(sent as f64 <= allowed, "{sent} in {:?}", at - began);
            }
        }
        let (last, total) = (left[left.len() - 1].0, left.iter().map(|piece| piece.1).sum::<u64>());
        assert!(
            total as f64 >= LIMIT as f64 * (last - start).as_secs_f64() / 8.0,
            "it makes progress"
        );
    }

    #[test]
    fn the_limit_is_shared_and_ends_with_the_node() {
        let pace = RateLimit::new(1 << 40);
        assert!(pace.wait(1 << 10));
        assert_eq!(RateLimit::new(1000).time_of(500), Duration::from_millis(500));
        let slow = RateLimit::new(1);
        assert!(slow.wait(3600), "the first piece does not wait");
        std::thread::scope(|scope| {
            let waits = scope.spawn(|| slow.wait(1));
            slow.stop();
            assert!(!waits.join().expect("no panic"), "stopping ends the wait");
        });
    }
}
