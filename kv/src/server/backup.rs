//! Sends a backup of all data to a client.
//!
//! This takes a while, so the connection moves from the event loop to a separate thread. The
//! reply consists of several strings with the contents of the backup file, and an empty one at
//! the end. The snapshot itself is cheap, but it holds on to the data that is overwritten
//! before it is sent. For this reason, there can only be a few backups at a time, and slow
//! clients are disconnected.
//!
//! With several regions, the data comes from other stores, one page at a time. If one of them
//! fails, an error takes the place of the next string.

use std::io::{self, BufWriter, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kv_db::redis::reply::error_text;
use kv_db::service::write_backup;
use raftstore::Unknown;

use crate::answer::Error;
use crate::callback::KvCallback;
use crate::server::connection::Connection;
use crate::server::state::ServerState;
use crate::server::{Backend, lingering};
use crate::service::Backup;

const BACKUPS_MAX: usize = 4;

/// Clients are disconnected if they don't read any data for this long.
const STALL_MAX: Duration = Duration::from_secs(30);

/// Locking all regions may take several attempts, so a backup gets this many times as long as a
/// command.
const ANSWER_TIMEOUTS: u32 = 4;

/// What a client has asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Extent {
    All,
    /// The first region exactly as it is, including the directory. A new store starts with that.
    FirstRegion,
}

/// Counts the backups in progress (each thread holds a clone).
#[derive(Clone, Debug, Default)]
pub(crate) struct Backups(Arc<()>);

impl Backups {
    pub(crate) fn is_full(&self) -> bool {
        Arc::strong_count(&self.0) > BACKUPS_MAX
    }

    /// Sends a backup on a new thread, unless `stop` is set before the end.
    pub(crate) fn send(&self, connection: Connection, world: &ServerState, stop: &Arc<AtomicBool>) {
        let (running, stop, backend) = (self.clone(), Arc::clone(stop), Arc::clone(&world.backend));
        let (peer, timeout) = (connection.session.peer, world.options.answer_timeout);
        let thread = std::thread::Builder::new().name("backup".to_owned()).spawn(move || {
            if let Err(e) = send(connection, &*backend, timeout, &stop) {
                log::warn!("the backup for client {peer} is incomplete: {e}");
            }
            drop(running);
        });
        if let Err(e) = thread {
            log::warn!("could not start a thread for the backup of client {peer}: {e}");
        }
    }
}

fn send(
    connection: Connection,
    backend: &dyn Backend,
    timeout: Duration,
    stop: &AtomicBool,
) -> io::Result<()> {
    let extent = connection.session.wants_backup;
    let (socket, unsent) = connection.into_parts();
    let stream = socket.into_blocking()?;
    stream.socket().set_write_timeout(Some(STALL_MAX))?;
    let mut out = BufWriter::new(&stream);
    out.write_all(&unsent)?;

    let patience = Patience { timeout: ANSWER_TIMEOUTS * timeout, stop };
    let backup = match extent {
        Some(Extent::FirstRegion) => patience.wait(|it| backend.snapshot(it)).map(Backup::from),
        _ => patience.wait(|it| backend.backup(it)),
    };
    let backup = backup.map_err(|failure| match (failure, super::unfounded_cause(backend)) {
        (Failure::Store(why), Some(cause)) => Failure::Explained(why, cause),
        (failure, _) => failure,
    });
    let write_piece = |bytes: &[u8]| {
        patience.check()?;
        write!(out, "${}\r\n", bytes.len())?;
        out.write_all(bytes)?;
        out.write_all(b"\r\n")
    };
    let wait = |next_page| patience.wait(next_page);
    let written = backup.and_then(|backup| write_backup(backup, wait, write_piece));

    match written {
        Ok(()) => out.write_all(b"$0\r\n\r\n")?,
        Err(Failure::Store(Error::Rejected(why))) => write!(out, "-TRYAGAIN {why}\r\n")?,
        Err(Failure::Explained(error, cause)) => {
            write!(out, "-{}. {cause}\r\n", error_text(&error, false))?;
        }
        Err(Failure::Store(error)) => write!(out, "-{}\r\n", error_text(&error, false))?,
        Err(Failure::Io(why)) if why.kind() == io::ErrorKind::OutOfMemory => {
            write!(out, "-TRYAGAIN {why}\r\n")?;
        }
        Err(Failure::Io(error)) => return Err(error),
    }
    out.flush()?;

    // The backup is complete, so the client may have closed the connection already.
    let _ = stream.finish().and_then(|()| lingering::linger(stream.socket()));
    Ok(())
}

#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Store(#[from] Error),
    #[error("{0}. {1}")]
    Explained(Error, String),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Says when to give up.
struct Patience<'a> {
    timeout: Duration,
    stop: &'a AtomicBool,
}

impl Patience<'_> {
    fn check(&self) -> io::Result<()> {
        match self.stop.load(Ordering::Relaxed) {
            true => Err(io::Error::other("the store stops")),
            false => Ok(()),
        }
    }

    fn wait<T: Send + 'static>(&self, ask: impl FnOnce(KvCallback<T>)) -> Result<T, Failure> {
        let (sender, answer) = crossbeam::channel::bounded(1);
        ask(KvCallback::deferred(move |answer| drop(sender.send(answer))));

        let answer = answer.recv_timeout(self.timeout).map_err(|_| Error::from(Unknown::Deadline));
        match answer?.settle() {
            Ok((Err(why), Some(cause))) => Err(Failure::Explained(why, cause)),
            Ok((answer, _)) => Ok(answer?),
            Err(again) => self.wait(again),
        }
    }
}
