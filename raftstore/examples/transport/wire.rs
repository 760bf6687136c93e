//! A transport of your own. It only moves bytes, here between the stores of one process.
//! `tests/transport.rs` runs this.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use raftstore::StoreId;
use raftstore::transport::{Inbox, SendError, Transport};

/// One store's end of the network that all of them share.
pub(crate) struct Wire(pub(crate) StoreId, pub(crate) Arc<Mutex<BTreeMap<StoreId, Inbox>>>);

impl Transport for Wire {
    fn start(&self, inbox: Inbox) -> io::Result<()> {
        self.1.lock().insert(self.0, inbox);
        Ok(())
    }

    fn send(&self, to: StoreId, message: Vec<u8>) -> Result<(), SendError> {
        self.1.lock().get(&to).ok_or(SendError::Unreachable)?.deliver(message);
        Ok(())
    }

    fn stop(&self) {
        let mut inboxes = self.1.lock();
        inboxes.remove(&self.0);
        inboxes.values().for_each(|inbox| inbox.gone(self.0)); // optional: hastens an election
    }
}
