//! How a new store talks to the cluster that it joins.
//!
//! The name in `--join` may stand for several stores, as a service does in Compose or Kubernetes.
//! Any of them may be down, cut off or still starting, and one may be the new store itself. So we
//! keep to the store that has answered, and turn to the others when it can't help.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use crossbeam::channel::{Receiver, Select, bounded};

use super::supervise::ProcessEvent;
use crate::client::connection::{AdminConnection, AskError, Credentials, SILENCE_MAX};
use crate::client::dialer::{Dialer, Interrupt};

pub(super) struct ClusterContact<'a> {
    pub(super) name: &'a str,
    pub(super) credentials: Credentials,
    /// For connecting to a store, and for its answer to `PING`.
    pub(super) timeout: Duration,
    pub(super) signals: &'a Receiver<ProcessEvent>,
    /// The store that has answered last, and when.
    pub(super) answered: Option<(SocketAddr, Instant)>,
    /// To that store, if it's still usable.
    pub(super) connection: Option<AdminConnection>,
}

impl ClusterContact<'_> {
    /// Runs `work` with one store after the other, until it succeeds. A signal makes it fail, and
    /// stays in the channel.
    pub(super) fn ask<T>(
        &mut self,
        mut work: impl FnMut(&mut AdminConnection) -> Result<T, AskError>,
    ) -> Result<T, AskError> {
        let (timeout, kept) = (self.timeout, self.connection.take());
        let mut attempt = |mut connection: AdminConnection| {
            connection.set_timeout(timeout)?;
            connection.ask(&["PING"])?;
            connection.set_timeout(SILENCE_MAX)?;
            work(&mut connection).map(|answer| (answer, connection))
        };

        let (answer, connection) = until_signal(self.signals, |interrupt| {
            let dialer = self.dialer(interrupt);
            let Some((at, since)) = self.answered else { return dialer.ask_in_turn(None, attempt) };
            let outcome = match kept.inspect(|it| interrupt.watch(it.socket())) {
                Some(connection) => attempt(connection),
                None => dialer.ask_each(&[at], &mut attempt),
            };

            match outcome {
                // It may only need a moment to apply our previous step.
                Err(error) if error.is_passing() && since.elapsed() < timeout => Err(error),
                Err(error) if error.is_local() => {
                    let outcome = dialer.ask_in_turn(Some(at), attempt);
                    outcome.map_err(|other| if other.is_passing() { other } else { error })
                }
                outcome => outcome,
            }
        })?;

        self.answered = Some((connection.peer(), Instant::now()));
        self.connection = Some(connection);
        Ok(answer)
    }

    /// Sends a command once, and doesn't wait long for the reply. Returns the error, if any.
    pub(super) fn ask_briefly(&self, words: &[&str]) -> Option<AskError> {
        let (at, _) = self.answered?;
        self.dialer(&Interrupt::default()).ask_each(&[at], |mut it| it.ask(words)).err()
    }

    fn dialer<'a>(&'a self, interrupt: &'a Interrupt) -> Dialer<'a> {
        Dialer { name: self.name, credentials: &self.credentials, timeout: self.timeout, interrupt }
    }
}

/// Runs `work`, and interrupts it if a signal arrives meanwhile.
fn until_signal<T>(signals: &Receiver<ProcessEvent>, work: impl FnOnce(&Interrupt) -> T) -> T {
    let interrupt = &Interrupt::default();
    std::thread::scope(|scope| {
        let (_working, ended) = bounded::<()>(0);
        scope.spawn(move || {
            let mut select = Select::new();
            select.recv(&ended);
            if select.recv(signals) == select.ready() {
                interrupt.trigger();
            }
        });
        work(interrupt)
    })
}
