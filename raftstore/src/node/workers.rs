//! Threads that process a queue. If one of them fails, so does the node.
//!
//! | thread | function |
//! |---|---|
//! | apply | [`super::apply::apply`] applies large batches |
//! | segments | [`prepare_segments`] preallocates log files |
//! | read | [`read_ahead`] reads entries for lagging followers into memory |
//! | identity | [`keep_files`] restores lost files, and saves the state of [`crate::identity`] |

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};

use super::apply::{ApplierInput, SharedApplier};
use super::handle::NodeInner;
use super::ready_loop::input::Input;
use super::{NodeError, NodeResult, RESTORE_PERIOD, SAVE_PERIOD};
use crate::disk::is_full;
use crate::machine::Machine;
use crate::mailbox::{Queue, Woken};
use crate::storage::LogRead;
use crate::task::StoreThread;
use crate::wal::{LogReader, Preparer, WalError};

/// The time between two attempts at a segment under a quota. Each takes all remaining space for a
/// moment, which a checkpoint may need.
const QUOTA_PAUSE: Duration = Duration::from_millis(500);

/// The threads with queues of their own.
pub(super) struct Workers<M: Machine> {
    pub(super) segments: Worker<()>,
    pub(super) read: Worker<LogRead>,
    pub(super) apply: Worker<ApplierInput<M>>,
    pub(super) applier: Arc<SharedApplier<M>>,
    pub(super) _identity: Worker<()>,
}

impl<M: Machine> Workers<M> {
    /// Asks for the periodic work. That only fails after an error of a thread, which reports it.
    pub(super) fn tick(&self, is_disk_full: bool, node: &NodeInner<M>) {
        let _ = self.apply.queue.push(ApplierInput::Tick);
        if is_disk_full || node.counts.log.wants_segment.load(Ordering::Relaxed) {
            let _ = self.segments.queue.push(());
        }
    }
}

/// A thread with a queue. Dropping this waits until the queue is empty.
pub(super) struct Worker<T> {
    pub(super) queue: Arc<Queue<T>>,
    thread: Option<JoinHandle<()>>,
}

impl<T: Send + 'static> Worker<T> {
    /// Spawns a thread. If it fails or panics, the node stops.
    pub(super) fn spawn<M: Machine>(
        node: &Arc<NodeInner<M>>,
        name: &'static str,
        run: impl FnOnce(&Queue<T>, &NodeInner<M>) -> NodeResult + Send + 'static,
    ) -> io::Result<Worker<T>> {
        // The ready loop already limits the size of its queues, so we don't need another limit here.
        let queue = Arc::new(Queue::new([0, 0]));
        let (node, own) = (Arc::clone(node), Arc::clone(&queue));
        let thread = Builder::new().name(format!("s{}-{name}", node.store.0));
        let thread = thread.spawn(move || {
            let _mark = StoreThread::mark();
            if let Err(error) = catch_panic(name, || run(&own, &node)) {
                node.tell(Input::Failed(error));
            }
        })?;
        Ok(Worker { queue, thread: Some(thread) })
    }
}

impl<T> Drop for Worker<T> {
    fn drop(&mut self) {
        self.queue.close();
        // After a panic, the ready loop already knows.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// Turns a panic of the named thread into an error.
pub(super) fn catch_panic(thread: &'static str, run: impl FnOnce() -> NodeResult) -> NodeResult {
    catch_unwind(AssertUnwindSafe(run)).unwrap_or(Err(NodeError::Panicked(thread)))
}

/// Preallocates a log file whenever the ready loop asks for one.
pub(super) fn prepare_segments<M: Machine>(
    preparer: &Preparer,
    requests: &Queue<()>,
    node: &NodeInner<M>,
) -> NodeResult {
    let (mut queued, mut complained) = (Vec::new(), false);
    while requests.take(&mut queued, None) == Woken::Items {
        queued.clear();
        match preparer.prepare_in_step(&|deadline| requests.sleep(deadline)) {
            // There may be more to do.
            Ok(true) => _ = requests.push(()),
            Ok(false) => complained = false,
            // The store didn't see this coming. By the next tick, writes could have used up the
            // current segment, which deletes will need.
            Err(_) if preparer.exceeds_quota() => {
                let bytes = preparer.room(|| 0).bytes;
                node.counts.log.room.lock().bytes = bytes;
                requests.sleep(Instant::now() + QUOTA_PAUSE);
            }
            // Already reported by the ready loop.
            Err(WalError::Full { .. }) => {}
            // Not urgent. If the problem persists, writing the log will run into it as well.
            Err(error) if !complained => {
                log::warn!("could not create a log segment in advance: {error}");
                complained = true;
            }
            Err(_) => {}
        }
    }
    Ok(())
}

/// Reads entries for lagging followers into memory, until the queue is closed.
pub(super) fn read_ahead<M: Machine>(
    reader: &LogReader,
    queue: &Queue<LogRead>,
    node: &NodeInner<M>,
) -> NodeResult {
    let mut queued = Vec::new();
    while queue.take(&mut queued, None) == Woken::Items {
        for read in queued.drain(..) {
            reader.read_ahead(&read);
            node.tell(Input::HasRead(read));
        }
    }
    Ok(())
}

/// Periodically restores lost files, and saves [`crate::identity`].
pub(super) fn keep_files<M: Machine>(requests: &Queue<()>, node: &NodeInner<M>) -> NodeResult {
    let mut saved_at = Instant::now();
    while !requests.sleep(Instant::now() + RESTORE_PERIOD) {
        if !restore_files(node)? || saved_at.elapsed() < SAVE_PERIOD {
            continue;
        }

        saved_at = Instant::now();
        match node.claim.save() {
            // Some file systems need free space even for overwriting a file, so try again later.
            Err(error) if is_full(&error) => {}
            saved => saved.map_err(|error| NodeError::Identity(Arc::new(error)))?,
        }
    }
    Ok(())
}

/// Returns whether all files are in place, and holds up the log while they aren't. Stopping the
/// store is the last resort, since deleted files end with the process.
fn restore_files<M: Machine>(node: &NodeInner<M>) -> Result<bool, NodeError> {
    let restored = node.disk.restore();
    let is_known = node.lacks_files.swap(restored.is_err(), Ordering::Relaxed);
    let Err(error) = restored else { return Ok(true) };

    if error.kind() == io::ErrorKind::Other {
        return Err(NodeError::Files(Arc::new(error)));
    }
    if !is_known {
        log::error!(
            "store {}: missing files cannot be written again, so writes wait: {error}. Fix that while the store \
             runs, because stopping it loses them",
            node.store
        );
    }
    Ok(false)
}
