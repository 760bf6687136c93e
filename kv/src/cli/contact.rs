//! How a new store talks to the cluster that it joins.
//!
//! The name in `--join` may stand for several stores, as a service does in Compose or Kubernetes.
//! Any of them may be down, cut off or still starting, and one may be the new store itself. So we
//! keep to the store that has answered, and turn to the others when it can't help.

use std::net::Shutdown;
use std::time::Duration;

use crossbeam::channel::{Receiver, Select, bounded};

use super::supervise::ProcessEvent;
use crate::client::connection::{AdminConnection, AskError, Credentials, SILENCE_MAX};

pub(super) struct ClusterContact<'a> {
    pub(super) name: &'a str,
    pub(super) credentials: Credentials,
    /// For connecting to a store, and for its answer to `PING`.
    pub(super) timeout: Duration,
    pub(super) signals: &'a Receiver<ProcessEvent>,
    pub(super) kept: Option<AdminConnection>,
}

impl ClusterContact<'_> {
    /// Runs `work` with one store after the other, until it succeeds. A signal makes it fail, and
    /// stays in the channel.
    pub(super) fn ask<T>(
        &mut self,
        mut work: impl FnMut(&mut AdminConnection) -> Result<T, AskError>,
    ) -> Result<T, AskError> {
        let (timeout, signals) = (self.timeout, self.signals);
        let mut attempt = |mut connection: AdminConnection| {
            let answer = until_signal(signals, &mut connection, |connection| {
                connection.set_timeout(timeout)?;
                connection.ask(&["PING"])?;
                connection.set_timeout(SILENCE_MAX)?;
                work(connection)
            })?;
            Ok::<_, AskError>((answer, connection))
        };

        let skipped = self.kept.as_ref().map(AdminConnection::peer);
        let outcome = match self.kept.take().map(&mut attempt) {
            Some(Err(error)) if error.is_local() && signals.is_empty() => {
                AdminConnection::ask_in_turn(
                    self.name,
                    skipped,
                    &self.credentials,
                    timeout,
                    attempt,
                )
                .map_err(|_| error)
            }
            Some(outcome) => outcome,
            None => {
                AdminConnection::ask_in_turn(self.name, None, &self.credentials, timeout, attempt)
            }
        };

        let (answer, connection) = outcome?;
        self.kept = Some(connection);
        Ok(answer)
    }

    /// Sends a command whose failure doesn't matter, and doesn't wait long for the reply.
    pub(super) fn ask_briefly(&mut self, words: &[&str]) -> Option<Vec<u8>> {
        // A new connection has no rest of a download in it.
        let kept = self.kept.take().map(|connection| connection.peer().to_string());
        let name = kept.as_deref().unwrap_or(self.name);
        let ask = |mut connection: AdminConnection| connection.ask(words);
        AdminConnection::ask_in_turn(name, None, &self.credentials, self.timeout, ask).ok()
    }
}

/// Runs `work`, and closes the connection if a signal arrives meanwhile.
fn until_signal<T>(
    signals: &Receiver<ProcessEvent>,
    connection: &mut AdminConnection,
    work: impl FnOnce(&mut AdminConnection) -> Result<T, AskError>,
) -> Result<T, AskError> {
    let socket = connection.closer()?;
    std::thread::scope(|scope| {
        let (_working, ended) = bounded::<()>(0);
        scope.spawn(move || {
            let mut select = Select::new();
            select.recv(&ended);
            if select.recv(signals) == select.ready() {
                // This fails if the store has closed it already.
                let _ = socket.shutdown(Shutdown::Both);
            }
        });
        work(connection)
    })
}
