//! Lets a program follow what all servers do. Scripts and the course's grader use this to turn a
//! run into a page of the lab.

use std::cell::RefCell;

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
    /// This message to it, which is in flight or was before, will arrive once more.
    Copied(&'a Message),
    Ticked,
    /// It has applied entries, or the test may have called one of its methods.
    Changed,
    Ready(&'a Ready),
    /// A write is on its disk, and has released these messages.
    Written(&'a [Message]),
}

pub type Watcher = Box<dyn FnMut(&Node, Sight<'_>)>;

thread_local! {
    pub static WATCHER: RefCell<Option<Watcher>> = const { RefCell::new(None) };
}

impl Node {
    pub fn show(&self, sight: Sight<'_>) {
        WATCHER.with_borrow_mut(|watcher| watcher.iter_mut().for_each(|it| it(self, sight)));
    }
}
