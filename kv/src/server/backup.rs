//! Sends a backup of all data to a client.
//!
//! This takes a while, so the connection moves from the event loop to a separate thread. The
//! reply consists of several strings with the contents of the backup file, and an empty one at
//! the end. The snapshot itself is cheap, but it holds on to all data that is overwritten
//! during the transfer. For this reason, there can only be a few backups at a time, and slow
//! clients are disconnected.

use std::io::{self, BufWriter, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use raftstore::Unknown;

use crate::callback::KvCallback;
use crate::server::Backend;
use crate::server::batch::error_text;
use crate::server::connection::Connection;
use crate::server::event_loop::ServerState;

const BACKUPS_MAX: usize = 4;

/// Clients are disconnected if they don't read any data for this long.
const STALL_MAX: Duration = Duration::from_secs(30);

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
    let (socket, unsent) = connection.into_parts();
    let stream = socket.into_blocking()?;
    stream.socket().set_write_timeout(Some(STALL_MAX))?;
    let mut out = BufWriter::new(&stream);
    out.write_all(&unsent)?;
    let (callback, answer) = KvCallback::pair();
    backend.snapshot(callback);
    match answer.recv_timeout(timeout).unwrap_or(Err(Unknown::Deadline.into())) {
        Ok(snapshot) => {
            snapshot.write_backup(&mut |bytes| {
                if stop.load(Ordering::Relaxed) {
                    return Err(io::Error::other("the store stops"));
                }
                write!(out, "${}\r\n", bytes.len())?;
                out.write_all(bytes)?;
                out.write_all(b"\r\n")
            })?;
            out.write_all(b"$0\r\n\r\n")?;
        }
        Err(error) => write!(out, "-{}\r\n", error_text(&error, false))?,
    }
    out.flush()?;

    // The backup is complete, so the client may have closed the connection already.
    let _ = stream.finish();
    Ok(())
}
