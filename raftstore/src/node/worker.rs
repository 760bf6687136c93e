//! Threads that process a queue. If one of them fails, so does the node.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::thread::{Builder, JoinHandle};

use super::NodeError;
use super::handle::{Input, NodeInner};
use crate::machine::Machine;
use crate::mailbox::Queue;

/// A thread with a queue. Dropping this waits until the queue is empty.
pub(super) struct Worker<T> {
    pub(super) queue: Arc<Queue<T>>,
    thread: Option<JoinHandle<()>>,
}

impl<T: Send + 'static> Worker<T> {
    /// Spawns a thread. If it fails or panics, the node stops.
    pub(super) fn spawn<M: Machine>(
        node: &Arc<NodeInner<M>>,
        name: &'static str,
        run: impl FnOnce(&Queue<T>, &NodeInner<M>) -> Result<(), NodeError> + Send + 'static,
    ) -> io::Result<Worker<T>> {
        // The main loop already limits the size of its queues, so we don't need another limit here.
        let queue = Arc::new(Queue::new([0, 0]));
        let (node, own) = (Arc::clone(node), Arc::clone(&queue));
        let thread = Builder::new().name(format!("s{}-{name}", node.store.0));
        let thread = thread.spawn(move || {
            let outcome = catch_unwind(AssertUnwindSafe(|| run(&own, &node)));
            if let Err(error) = outcome.unwrap_or(Err(NodeError::Panicked(name))) {
                node.tell(Input::Failed(error));
            }
        })?;
        Ok(Worker { queue, thread: Some(thread) })
    }
}

impl<T> Drop for Worker<T> {
    fn drop(&mut self) {
        self.queue.close();
        // After a panic, the main loop already knows.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}
