//! Waits for a store that may be frozen, and says so. Its port still accepts connections then.

use std::io::{self, Read};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use raftstore::transport::tls::MaybeTlsStream;

/// A longer silence is logged, and ends if the program has been interrupted.
pub(crate) const SILENCE_NOTICED: Duration = Duration::from_secs(2);

/// Set after Ctrl-C by a program that cleans up before it exits.
pub(crate) static IS_INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Repeats `step` while it times out, for `timeout` in all. It may block for the time that it gets.
pub(super) fn wait<T>(
    address: &str,
    timeout: Duration,
    mut step: impl FnMut(Duration) -> io::Result<T>,
) -> io::Result<T> {
    let (began, mut left) = (Instant::now(), timeout);
    loop {
        let outcome = step(left.min(SILENCE_NOTICED));
        let kind = outcome.as_ref().err().map(io::Error::kind);
        let is_silent = matches!(kind, Some(io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut));
        if !is_silent || left <= SILENCE_NOTICED || IS_INTERRUPTED.load(Ordering::Relaxed) {
            return outcome;
        }

        if left == timeout {
            log::warn!("still waiting for {address}");
        }
        left = timeout.saturating_sub(began.elapsed()).max(Duration::from_millis(1));
    }
}

/// A connection whose reads [`wait`].
#[derive(Debug)]
pub(super) struct Patient {
    pub(super) stream: MaybeTlsStream,
    pub(super) address: String,
    pub(super) timeout: Duration,
}

impl Patient {
    pub(super) fn set_timeout(&mut self, timeout: Duration) -> io::Result<()> {
        self.timeout = timeout;
        self.stream.socket().set_write_timeout(Some(timeout))
    }
}

impl Read for Patient {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        wait(&self.address, self.timeout, |time| {
            self.stream.socket().set_read_timeout(Some(time))?;
            (&self.stream).read(buffer)
        })
    }
}
