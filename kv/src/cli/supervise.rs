//! Follows signals from the start on, and stops the stores after one, or once too many have failed.
//!
//! A leader that stops keeps its connections open until it has heard from the next leader, and no
//! store has forwarded a request for 100 ms. The other stores retry what it refuses or hands back,
//! such as a running script, and it finishes the rest.
//! If the whole cluster stops, there is no next leader, and the stores only wait for their clients.

use std::fmt::Display;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam::channel::{Receiver, RecvTimeoutError, Sender};
use raftstore::StoreId;
use raftstore::identity::Forgotten;
use raftstore::node::NodeError;

use super::args::ServeArgs;
use super::error::RunError;
use super::output::say;
use super::system;
use crate::options::read_password;
use crate::server::RedisOptions;
use crate::store::RunningStore;

const RETRY_FIRST: Duration = Duration::from_millis(100);
const RETRY_MAX: Duration = Duration::from_secs(1);

/// If a wait takes longer than this, log the reason.
const LOG_AFTER: Duration = Duration::from_secs(1);
const LOG_PERIOD: Duration = Duration::from_secs(60);

pub(super) enum ProcessEvent {
    Stop,
    Ended(StoreId, Result<(), NodeError>),
}

pub(super) fn watch_signals(
    serve: &ServeArgs,
    server: &RedisOptions,
) -> Result<(Sender<ProcessEvent>, Receiver<ProcessEvent>), RunError> {
    raftstore::disk::explain_bus_errors()?;
    let (events, ended) = crossbeam::channel::unbounded();
    let stop = events.clone();
    let (path, server) = (serve.access.password_file.clone(), server.clone());
    // Sending only fails if we're about to exit anyway.
    system::on_signals(
        move || reload(path.as_deref(), &server),
        move || drop(stop.send(ProcessEvent::Stop)),
    )?;
    Ok((events, ended))
}

/// Reads the password and the certificates again. If a file is unusable, its old content stays.
fn reload(password_file: Option<&Path>, server: &RedisOptions) {
    if let Some((path, password)) = password_file.zip(server.password.as_ref()) {
        // Opening a pipe could block, and no further signal would be handled.
        let is_pipe = path.metadata().is_ok_and(|file| !file.is_file());
        let read = if is_pipe { Err(io::Error::other("not a file")) } else { read_password(path) };
        match read {
            Ok(new) if password.is(&new) => log::info!(
                "the password stays the same, since {} still has the old one. If that is a copy from systemd \
                 before version 260, only a restart renews it",
                path.display()
            ),
            Ok(new) => {
                password.replace(new);
                log::info!("the password has been reloaded");
            }
            Err(error) => log::error!(
                "could not reload the password, so the old one stays in use: {}: {error}",
                path.display()
            ),
        }
    }

    match &server.tls {
        Some(tls) => tls.reload(),
        None if password_file.is_none() => log::info!("there are no files to reload"),
        None => {}
    }
}

/// Repeats `attempt` while it fails with an error that `is_passing`, and logs why. There is no
/// time limit, since a supervisor could only start over. A signal ends the wait.
pub(super) fn patiently<T, E: Display + Into<RunError>>(
    purpose: &str,
    signals: &Receiver<ProcessEvent>,
    is_passing: impl Fn(&E) -> bool,
    mut attempt: impl FnMut() -> Result<T, E>,
) -> Result<T, RunError> {
    let mut log_at = Instant::now() + LOG_AFTER;
    let mut period = RETRY_FIRST;
    loop {
        match attempt() {
            Err(error) if is_passing(&error) && Instant::now() >= log_at => {
                log::warn!("still trying to {purpose}: {error}");
                log_at = Instant::now() + LOG_PERIOD;
            }
            Err(error) if is_passing(&error) => {}
            outcome => return outcome.map_err(Into::into),
        }

        if !matches!(signals.recv_timeout(period), Err(RecvTimeoutError::Timeout)) {
            return Err(RunError::Stopped);
        }
        period = RETRY_MAX.min(period + period / 4);
    }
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
            // The others no longer need a store that they have given up.
            count -= usize::from(matches!(source, NodeError::Forgotten(Forgotten::GivenUp)));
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
    if stores.len() > 1 && !can_others_take_over(stores) {
        // The last commands of each store's clients need the other stores.
        std::thread::scope(|scope| {
            for store in stores {
                scope.spawn(|| store.stop_clients());
            }
        });
        stores.iter().for_each(|store| store.node().stop_at_once());
    }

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

/// Returns whether stores in other processes are a majority in any region of these stores.
fn can_others_take_over(stores: &[Arc<RunningStore>]) -> bool {
    let stays = |id: &StoreId| stores.iter().all(|store| store.store() != *id);
    let mut regions = stores.iter().flat_map(|store| store.node().statuses()).map(|it| it.region);
    regions.any(|it| is_majority(it.voters().filter(stays).count(), it.voters().count()))
}
