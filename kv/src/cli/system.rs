//! Signals, and the limit on open files.
//!
//! # Open files
//!
//! Each client takes a file descriptor, and by default, a process can only
//! have 1024. If clients used them all up, the log couldn't create new files, and the store
//! would fail. The limit is therefore raised as far as permitted. If it's still too low, there
//! can be fewer clients.
//!
//! # Signals
//!
//! The program stops on Ctrl-C, or when requested by `kill` or the service manager.
//!
//! The first signal starts an orderly shutdown, while a second one ends the process immediately,
//! even if it hangs. `SIGHUP` reloads files, except that closing the terminal stops the program
//! (unless `nohup` is used). If a file exceeds the size limit (`ulimit -f`), we want an error rather
//! than being killed.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use raftstore::platform::{is_ignored, open_files_max};
use rustix::process::{Resource, getrlimit, setrlimit};
use signal_hook::consts::{SIGHUP, SIGXFSZ, TERM_SIGNALS};
use signal_hook::flag;
use signal_hook::iterator::Signals;

/// File descriptors for the store itself: the log, checkpoints, snapshots and connections to other
/// stores. This is more than enough.
const RESERVED: u64 = 1024;

/// Returns the maximum number of clients for each store, after raising the limit on open files if
/// necessary. `stores` is the number of stores in this process.
pub(crate) fn clients_for(asked: usize, stores: usize) -> usize {
    let (asked64, stores) = (asked as u64, (stores as u64).max(1));
    let mut limit = getrlimit(Resource::Nofile);
    let Some(current) = limit.current else { return asked };
    let wanted = asked64.saturating_add(RESERVED).saturating_mul(stores);
    // The files of a large store take up to a quarter of the limit.
    let wanted = wanted.saturating_add(wanted / 3);
    let raised = open_files_max().unwrap_or(wanted).min(wanted);
    let mut allowed = current;
    if raised > current {
        limit.current = Some(raised);
        match setrlimit(Resource::Nofile, limit) {
            Ok(()) => allowed = raised,
            Err(e) => log::warn!("could not raise the limit of {current} open files: {e}"),
        }
    }
    usize::try_from(share(allowed, asked64, stores)).unwrap_or(asked)
}

/// Shares the file descriptors between the stores. Clients get at least half.
fn share(allowed: u64, asked: u64, stores: u64) -> u64 {
    let reserved = RESERVED.saturating_mul(stores).min(allowed / 2);
    ((allowed - reserved) / stores).min(asked)
}

/// As usual after Ctrl-C.
const IMPATIENT: i32 = 130;

/// Handles signals on a separate thread, until one of them calls `stop`.
pub(crate) fn on_signals(
    reload: impl Fn() + Send + 'static,
    stop: impl FnOnce() + Send + 'static,
) -> io::Result<()> {
    let asked = Arc::new(AtomicBool::new(false));
    flag::register(SIGXFSZ, Arc::default())?;
    for &signal in TERM_SIGNALS {
        // The order matters, or the first signal would already be taken for the second one.
        flag::register_conditional_shutdown(signal, IMPATIENT, Arc::clone(&asked))?;
        flag::register(signal, Arc::clone(&asked))?;
    }

    let needs_terminal = has_terminal() && !is_ignored(SIGHUP);
    let mut signals = Signals::new(TERM_SIGNALS.iter().chain(&[SIGHUP]))?;
    std::thread::Builder::new().name("signals".into()).spawn(move || {
        let is_reload = |signal: &i32| *signal == SIGHUP && (!needs_terminal || has_terminal());
        signals.forever().take_while(is_reload).for_each(|_| reload());
        stop();
    })?;
    Ok(())
}

/// Like [`on_signals`], for a program with nothing to reload. `SIGHUP` stops it too, except under `nohup`.
pub(super) fn on_stop(stop: impl Fn() + Clone + Send + 'static) -> io::Result<()> {
    let hang_up = (!is_ignored(SIGHUP)).then(|| stop.clone());
    on_signals(move || hang_up.iter().for_each(|stop| stop()), stop)
}

fn has_terminal() -> bool {
    File::open("/dev/tty").is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stores_get_their_files_first_and_clients_the_rest() {
        assert_eq!(share(20_000, 10_000, 1), 10_000);
        assert_eq!(share(11_024, 10_000, 1), 10_000);
        assert_eq!(share(11_023, 10_000, 1), 9_999);
        assert_eq!(share(1024, 10_000, 1), 512);
        assert_eq!(share(4096, 10_000, 3), 682);
        assert_eq!(share(256, 10_000, 1), 128);
        assert_eq!(share(0, 10_000, 1), 0);
        assert_eq!(share(u64::MAX, u64::MAX, u64::MAX), 0);
    }

    #[test]
    fn this_process_can_have_a_few() {
        assert_eq!(clients_for(10, 1), 10);
        assert_eq!(clients_for(0, 3), 0);
    }
}
