//! Watches the running stores, and stops them after a signal or once too many have failed.

use std::sync::Arc;

use crossbeam::channel::{Receiver, Sender};
use raftstore::StoreId;
use raftstore::identity::Forgotten;
use raftstore::node::NodeError;

use super::error::RunError;
use super::output::say;
use super::system;
use crate::store::RunningStore;

pub(super) enum ProcessEvent {
    Stop,
    Ended(StoreId, Result<(), NodeError>),
}

pub(super) fn watch_signals() -> Result<(Sender<ProcessEvent>, Receiver<ProcessEvent>), RunError> {
    raftstore::disk::explain_bus_errors()?;
    let (events, ended) = crossbeam::channel::unbounded();
    let stop = events.clone();
    // Only fails if we're about to exit anyway.
    system::on_first_signal(move || drop(stop.send(ProcessEvent::Stop)))?;
    Ok((events, ended))
}

pub(super) fn is_majority(running: usize, stores: usize) -> bool {
    2 * running > stores
}

/// Runs until we receive a signal, a majority of the stores has failed, or all stores have been
/// removed from the cluster. Then stops all stores.
pub(super) fn until_stopped(
    stores: &[Arc<RunningStore>],
    events: &Sender<ProcessEvent>,
    ended: &Receiver<ProcessEvent>,
) -> Result<(), RunError> {
    for store in stores {
        let (store, events) = (Arc::clone(store), events.clone());
        let name = format!("s{}-wait", store.store());
        std::thread::Builder::new().name(name).spawn(move || {
            let outcome = store.node().wait();
            // Only fails while the program is exiting.
            let _ = events.send(ProcessEvent::Ended(store.store(), outcome));
        })?;
    }
    let (mut running, mut count) = (stores.to_vec(), stores.len());
    let failed = loop {
        let (store, source) = match ended.recv() {
            Ok(ProcessEvent::Ended(store, Err(source))) => (store, source),
            Ok(ProcessEvent::Ended(_, Ok(())) | ProcessEvent::Stop) | Err(_) => break None,
        };
        if matches!(source, NodeError::Forgotten(Forgotten::HasLeft)) {
            say(&format!(
                "Store {store} has been removed from the cluster. You can delete its data directory.\n"
            ));
            count -= 1;
        } else {
            let error = RunError::Failed { store, source };
            if !is_majority(running.len() - 1, count) {
                break Some(error);
            }
            log::error!("{error}");
        }
        for ended in running.extract_if(.., |running| running.store() == store) {
            // We already know why it has ended.
            let _ = ended.stop();
        }
        if running.is_empty() {
            return Ok(());
        }
    };
    log::info!("stopping");
    let stopped = stop(&running);
    failed.map_or(stopped, Err)
}

/// Stops all stores at the same time, and returns the first error.
pub(super) fn stop(stores: &[Arc<RunningStore>]) -> Result<(), RunError> {
    std::thread::scope(|scope| {
        let stopping: Vec<_> =
            stores.iter().map(|store| (store.store(), scope.spawn(|| store.stop()))).collect();
        let mut outcome = Ok(());
        for (store, thread) in stopping {
            let stopped = thread.join().unwrap_or(Err(NodeError::Panicked("stopping")));
            if let Err(source) = stopped {
                outcome = outcome.and(Err(RunError::Failed { store, source }));
            }
        }
        outcome
    })
}
