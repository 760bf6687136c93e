//! Lets a program follow what all servers do. The course's grader uses this to turn a failing run
//! into a page of the lab.

use std::sync::OnceLock;

use raft::{Message, Ready};

use super::Node;

/// What has happened on a server.
#[derive(Clone, Copy, Debug)]
pub enum Sight<'a> {
    Started,
    Restarted,
    /// It is about to process this message.
    Receives(&'a Message),
    /// It has processed that message.
    Received,
    /// This message to it was dropped.
    Lost(&'a Message),
    Ticked,
    /// It has applied entries, or the test may have called one of its methods.
    Changed,
    Ready(&'a Ready),
    /// A write is on its disk, and has released these messages.
    Written(&'a [Message]),
}

pub static WATCHER: OnceLock<fn(&Node, Sight<'_>)> = OnceLock::new();

impl Node {
    pub fn show(&self, sight: Sight<'_>) {
        if let Some(watcher) = WATCHER.get() {
            watcher(self, sight);
        }
    }
}
