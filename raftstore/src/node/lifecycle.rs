//! Starts the threads of a node, and ends them in order.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering;
use std::sync::{self, Arc};
use std::thread::Builder;

use parking_lot::Mutex;

use super::apply::{SharedApplier, apply};
use super::handle::NodeInner;
use super::ready_loop::input::{Input, Urgency};
use super::ready_loop::log_writer::LogWriter;
use super::ready_loop::{self, ReadyLoop};
use super::workers::{Worker, Workers, catch_panic, keep_files, prepare_segments, read_ahead};
use super::{NodeConfig, NodeError, NodeResult, RESTORE_PERIOD, snapshots};
use crate::applier::Applier;
use crate::identity::Forgotten;
use crate::machine::{Machine, Refusal};
use crate::mailbox::{Queue, Woken};
use crate::store::Store;
use crate::task::StoreThread;
use crate::wal::{Wal, WalError};

/// How many periods a stop waits for a program that keeps deleting files.
const RESTORE_RETRIES: usize = 40;

/// The loop's thread holds the log for its whole life, and then leaves it to [`end`].
struct Shared<M: Machine> {
    raft: Mutex<ReadyLoop<M>>,
    wal: Mutex<Wal>,
}

/// Spawns all threads, or none if one of them fails to start. The stand-in's thread ends the node,
/// because that of the loop may hang on the disk while clients wait for their errors.
pub(super) fn spawn<M: Machine>(
    config: NodeConfig,
    node: &Arc<NodeInner<M>>,
    store: Store<M>,
    applier: Applier<M>,
    wal: Wal,
) -> io::Result<()> {
    let (preparer, reader, tick) = (wal.preparer(), wal.reader(), config.tick);
    *node.counts.log.room.lock() = preparer.room(|| applier.machine().checkpoint_bytes());
    preparer.allow_spares(applier.machine().spare_log_bytes());
    let (applier, space) = (Arc::new(SharedApplier(sync::Mutex::new(applier))), preparer.clone());
    let prepare =
        move |queue: &Queue<()>, node: &NodeInner<M>| prepare_segments(&preparer, queue, node);
    let read = move |queue: &Queue<_>, node: &NodeInner<M>| read_ahead(&reader, queue, node);
    let shared = Arc::clone(&applier);
    let apply = move |queue: &Queue<_>, node: &NodeInner<M>| apply(&shared, &space, queue, node);
    let workers = Workers {
        segments: Worker::spawn(node, "segments", prepare)?,
        read: Worker::spawn(node, "read", read)?,
        apply: Worker::spawn(node, "apply", apply)?,
        applier: Arc::clone(&applier),
        _identity: Worker::spawn(node, "identity", keep_files)?,
    };
    // A new log needs several files.
    let _ = workers.segments.queue.push(());

    let raft = Mutex::new(ReadyLoop::new(config, Arc::clone(node), store, workers));
    let shared = Arc::new(Shared { raft, wal: Mutex::new(wal) });
    let own = Arc::clone(&shared);
    let run = move |running: &Queue<()>, node: &NodeInner<M>| {
        if running.wait(None) == Woken::Closed {
            return Ok(());
        }
        let log = &mut LogWriter { wal: &mut own.wal.lock(), node, running };
        let outcome = catch_panic("loop", || ready_loop::run(&own.raft, &applier, log, node));

        // The stand-in must stop serving at once. It then finds the outcome, and completes the shutdown.
        node.stand_in.end_work();
        let mut raft = own.raft.lock();
        raft.outcome = Some(raft.outcome.take().unwrap_or(Ok(())).and(outcome.clone()));
        drop(raft);
        node.stand_in.begin_work(false, || true);
        node.stand_in.call(Urgency::Urgent);
        outcome
    };
    let writer = Worker::spawn(node, "loop", run)?;
    let thread = Builder::new().name(format!("s{}-stand-in", node.store.0));
    let node = Arc::clone(node);
    let spawned = thread.spawn(move || {
        let _mark = StoreThread::mark();
        // Both threads exist, so the loop can start.
        let _ = writer.queue.push(());
        ready_loop::stand_in(&shared.raft, &node, tick);
        // After a panic, the state is only good for notifying clients.
        let outcome = catch_panic("loop", || end(shared, writer, &node)).and(restore_at_end(&node));
        node.is_failed.store(outcome.is_err(), Ordering::Release);
        match &outcome {
            Ok(()) => log::info!("store {} has stopped", node.store),
            Err(NodeError::Forgotten(Forgotten::HasLeft)) => {
                log::info!("store {} was removed from the cluster", node.store);
            }
            Err(error) => log::error!("store {} has failed: {error}", node.store),
        }
        node.inbox.close();
        if let Err(error) = node.claim.release() {
            log::warn!("store {}: the identity file could not be written: {error}", node.store);
        }
        node.end(outcome);
    });
    spawned.map(drop)
}

/// Fails pending requests, flushes the log and joins the other threads.
fn end<M: Machine>(shared: Arc<Shared<M>>, writer: Worker<()>, node: &NodeInner<M>) -> NodeResult {
    let mut raft_loop = shared.raft.lock();
    let mut outcome = raft_loop.outcome.clone().unwrap_or(Ok(()));
    node.is_failed.store(outcome.is_err(), Ordering::Release);
    let last = catch_unwind(AssertUnwindSafe(|| raft_loop.finish(outcome.is_ok())));
    drop(raft_loop);
    node.forget_leaders();
    outcome = outcome.and(last.map_err(|_| NodeError::Panicked("loop")));
    // Also stops the threads that transfer snapshots.
    node.snapshot_rate.stop();
    node.transport.stop();
    snapshots::end_receiving(node);
    let running = Arc::clone(&writer.queue);
    drop(writer);
    let Shared { raft, wal } = Arc::into_inner(shared).expect("the loop's thread has ended");
    let (ReadyLoop { workers, mut state, .. }, mut wal) = (raft.into_inner(), wal.into_inner());
    let applier = Arc::clone(&workers.applier);
    drop(workers);
    node.inbox.close();
    let mut rest = Vec::new();
    node.inbox.take_more(&mut rest);
    for (input, _) in rest {
        match input {
            Input::Failed(error) => outcome = outcome.and(Err(error)),
            input => input.refuse(Refusal::ShuttingDown),
        }
    }
    let outcome = outcome.and_then(|()| {
        let mut log = LogWriter { wal: &mut wal, node, running: &running };
        let mut work = state.last_work();
        log.append(&mut work)?;
        log.clean_up(&mut work)?;
        let _unreported = log.sync(work)?;
        Ok(())
    });

    // After a panic, the state may lack a part of an entry.
    let intact = applier.0.lock().map_or(Ok(()), |mut it| save_if_damaged(&mut wal, &mut it));
    outcome?;
    intact?;
    wal.close()?;

    if let Ok(mut applier) = applier.0.lock() {
        applier.machine_mut().stopped_cleanly();
    }
    Ok(())
}

/// Fails if a read has found the log damaged, but first saves what the store has applied, since
/// only its memory still has all of that. The store must then end.
pub fn save_if_damaged<M: Machine>(
    wal: &mut Wal,
    applier: &mut Applier<M>,
) -> Result<(), WalError> {
    let Some(damage) = wal.reader().damage() else { return Ok(()) };
    log::error!("{damage}. The store saves its state, and stops");

    // Otherwise, the next start could take a damaged last record for a torn write.
    if let Err(error) = wal.mark_end() {
        log::warn!("could not close the log: {error}");
    }
    applier.save_now();
    Err(damage)
}

/// Restores lost files for the last time, since deleted ones end with the lock on the directory.
fn restore_at_end<M: Machine>(node: &NodeInner<M>) -> NodeResult {
    let mut retries = 0..RESTORE_RETRIES;
    loop {
        match node.disk.restore() {
            Err(error) if error.kind() == io::ErrorKind::NotFound && retries.next().is_some() => {
                std::thread::sleep(RESTORE_PERIOD);
            }
            restored => return restored.map_err(|error| NodeError::Files(Arc::new(error))),
        }
    }
}
