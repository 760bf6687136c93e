//! Records the keys in each store's state machine, for the view inside a server.

use raft::{Index, NodeId};

use super::Recorder;
use super::details::KeysView;

/// The page has room for this many keys, and only counts the others.
const KEYS_SHOWN: usize = 8;

impl Recorder {
    /// Makes the recording include keys. Most don't, since their pages can't show them.
    pub fn follow_keys(&self) {
        self.recording.lock().follows_keys = true;
    }

    /// Notes a store's keys, to be shown from its next [`Recorder::step`] on. `read` returns at most
    /// the given number of pairs, and the number of all keys.
    pub fn set_keys(
        &self,
        store: NodeId,
        applied: Index,
        read: impl FnOnce(usize) -> (Vec<[String; 2]>, u64),
    ) {
        let mut recording = self.recording.lock();
        if !recording.follows_keys {
            return;
        }

        let details = recording.details.entry(self.replica(store)).or_default();
        if details.keys.as_ref().is_none_or(|keys| keys.applied != Some(applied)) {
            let (pairs, count) = read(KEYS_SHOWN);
            details.keys = Some(KeysView { applied: Some(applied), pairs, count });
        }
    }
}
