//! What the program does differently as a service of systemd.
//!
//! The unit in `kv/package` gives the store copies of the password and the certificates. It names
//! the folder of the originals in `CREDENTIALS_ORIGIN`, since those are what an operator can change.

use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use std::{env, fs, io, thread};

use sd_notify::NotifyState;

use super::error::RunError;
use crate::store::RunningStore;

const POLL_PERIOD: Duration = Duration::from_millis(20);

/// Lets `systemctl start` return once the store has replayed its log and has reached a leader.
/// It waits at most `patience` for that leader, because the other stores may only be started next.
pub(super) fn notify_when_ready(store: &Arc<RunningStore>, patience: Duration) -> io::Result<()> {
    if env::var_os("NOTIFY_SOCKET").is_none() {
        return Ok(());
    }

    let store = Arc::downgrade(store);
    thread::Builder::new().name("notify".to_owned()).spawn(move || {
        wait_while(&store, RunningStore::is_replaying);
        let deadline = Instant::now() + patience;
        wait_while(&store, |store| !store.service().is_in_touch() && Instant::now() < deadline);

        if store.upgrade().is_some_and(|store| !store.node().is_failed())
            && let Err(error) = sd_notify::notify(&[NotifyState::Ready])
        {
            log::error!("cannot tell systemd that the store has started: {error}");
        }
    })?;
    Ok(())
}

fn wait_while(store: &Weak<RunningStore>, holds: impl Fn(&RunningStore) -> bool) {
    while store.upgrade().is_some_and(|store| holds(&store)) {
        thread::sleep(POLL_PERIOD);
    }
}

/// Returns true if stdout goes to the journal. The variable alone may be inherited from any service.
pub(super) fn writes_to_journal() -> bool {
    let stream = rustix::fs::fstat(io::stdout()).map(|it| format!("{}:{}", it.st_dev, it.st_ino));
    stream.is_ok_and(|stream| env::var("JOURNAL_STREAM") == Ok(stream))
}

/// Fails if this file is the blank copy that the unit provides in place of a missing original.
pub(super) fn check_copy(path: &Path) -> Result<(), RunError> {
    let is_copy = folders().is_some_and(|(copies, _)| path.starts_with(copies));
    if is_copy && fs::read(path).is_ok_and(|bytes| bytes.trim_ascii().is_empty()) {
        return Err(RunError::NoOriginal(path.to_owned()));
    }
    Ok(())
}

/// Replaces the paths of the copies in a message with those of the originals.
pub(super) fn name_originals(text: &str) -> String {
    let Some((copies, originals)) = folders() else { return text.to_owned() };
    text.replace(&format!("{copies}/password"), &format!("{originals}/password"))
        .replace(&copies, &format!("{originals}/tls"))
}

/// Returns the folders of the copies and of the originals.
fn folders() -> Option<(String, String)> {
    env::var("CREDENTIALS_DIRECTORY").ok().zip(env::var("CREDENTIALS_ORIGIN").ok())
}
