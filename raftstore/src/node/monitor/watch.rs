//! Tells listeners when the leader or the members of the first region change.
//!
//! The store only keeps the latest view, and each listener remembers the last one that it got. So
//! there is no queue that could fill up, and no change can slip in between two calls.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};

use parking_lot::{Mutex, MutexGuard};

use crate::store::RegionStatus;
use crate::task::{block_on, wake};

/// The leader and the members, as known to one store. Stores are listed by id, in ascending order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterView {
    /// A store that is cut off may name a leader that has already been replaced, even itself.
    pub leader: Option<u64>,
    /// The term of `leader`, or of the last known one. It tells two leaderships of a store apart.
    pub term: u64,
    /// While one voter replaces another, this lists both.
    pub voters: Vec<u64>,
    pub learners: Vec<u64>,
}

/// A listener for changes of the leader and the members, see
/// [`Replica::watch`](crate::Replica::watch).
///
/// As an [`Iterator`], it blocks the thread, while [`ClusterWatch::next_async`] suspends a task.
/// The first call returns the current view at once. Each later one waits until the view differs
/// from the one it last returned. A slow listener thus skips views, but always gets the latest.
///
/// When the store stops, its last view has no leader. After that, all calls return `None`, and
/// [`Replica::wait`](crate::Replica::wait) returns the reason without blocking.
#[derive(Debug)]
pub struct ClusterWatch {
    feed: Arc<ViewFeed>,
    seen: Option<ClusterView>,
}

/// The latest view, shared by a store and its listeners.
#[derive(Debug, Default)]
pub(crate) struct ViewFeed {
    /// Wakers are neither called nor dropped under this lock, since they may use a listener.
    latest: Mutex<Latest>,
    next_waiter: AtomicU64,
}

#[derive(Debug, Default)]
struct Latest {
    view: ClusterView,
    is_closed: bool,
    wakers: BTreeMap<u64, Waker>,
}

/// One call that waits for a view. Dropping it removes its waker.
struct Waiter<'a> {
    feed: &'a ViewFeed,
    id: u64,
}

impl ClusterWatch {
    /// Waits for the next view, on any runtime. If the future is dropped, no view is lost.
    pub async fn next_async(&mut self) -> Option<ClusterView> {
        let id = self.feed.next_waiter.fetch_add(1, Ordering::Relaxed);
        let waiter = Waiter { feed: &self.feed, id };
        let view = poll_fn(|context| waiter.poll(self.seen.as_ref(), context)).await?;

        self.seen = Some(view.clone());
        Some(view)
    }
}

impl Iterator for ClusterWatch {
    type Item = ClusterView;

    fn next(&mut self) -> Option<ClusterView> {
        block_on(self.next_async())
    }
}

impl ViewFeed {
    pub(crate) fn watch(self: &Arc<Self>) -> ClusterWatch {
        ClusterWatch { feed: Arc::clone(self), seen: None }
    }

    /// Takes the view from a status, and wakes the listeners if it has changed.
    pub(crate) fn publish(&self, status: &RegionStatus) {
        let RegionStatus { region, leader, .. } = status;
        let voters: Vec<u64> = region.voters().map(|store| store.0).collect();
        let members = region.peers.iter().filter(|peer| region.has_member_on(peer.store));
        let learners = members.map(|peer| peer.store.0).filter(|id| !voters.contains(id)).collect();

        let mut latest = self.latest.lock();
        // Elections that fail are not news.
        let term = if leader.is_some() { status.term } else { latest.view.term };
        let view = ClusterView { leader: leader.map(|store| store.0), term, voters, learners };
        if view != latest.view {
            latest.view = view;
            wake_all(latest);
        }
    }

    /// Tells the listeners that the store has stopped.
    pub(crate) fn close(&self) {
        let mut latest = self.latest.lock();
        latest.view.leader = None;
        latest.is_closed = true;
        wake_all(latest);
    }
}

fn wake_all(mut latest: MutexGuard<'_, Latest>) {
    let wakers = mem::take(&mut latest.wakers);
    drop(latest);
    wakers.into_values().for_each(wake);
}

impl Waiter<'_> {
    fn poll(&self, seen: Option<&ClusterView>, context: &Context<'_>) -> Poll<Option<ClusterView>> {
        let waker = context.waker().clone();
        let mut latest = self.feed.latest.lock();
        if seen != Some(&latest.view) {
            return Poll::Ready(Some(latest.view.clone()));
        }
        if latest.is_closed {
            return Poll::Ready(None);
        }

        let previous = latest.wakers.insert(self.id, waker);
        drop(latest);
        drop(previous);
        Poll::Pending
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let waker = self.feed.latest.lock().wakers.remove(&self.id);
        drop(waker);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use raft::{NodeId, RoleKind};

    use super::*;
    use crate::region::{Region, StoreId};
    use crate::testing::CountedTask;

    fn status(leader: Option<u64>, term: u64) -> RegionStatus {
        RegionStatus {
            region: Arc::new(Region::first(&[1, 2, 3].map(StoreId))),
            peer: NodeId::new(1).expect("not zero"),
            term,
            role: RoleKind::Follower,
            leader: leader.map(StoreId),
            last: 0,
            commit: 0,
            applied: 0,
            compacted: 0,
            pending_proposals: 0,
            pending_reads: 0,
            members: Arc::default(),
        }
    }

    fn view(leader: Option<u64>, term: u64) -> Poll<Option<ClusterView>> {
        Poll::Ready(Some(ClusterView { leader, term, voters: vec![1, 2, 3], learners: vec![] }))
    }

    fn try_next(watch: &mut ClusterWatch) -> Poll<Option<ClusterView>> {
        CountedTask::new().poll(pin!(watch.next_async()))
    }

    /// Returns a listener that has seen store 1 lead in term 1.
    fn scene() -> (Arc<ViewFeed>, ClusterWatch) {
        let feed = Arc::new(ViewFeed::default());
        feed.publish(&status(Some(1), 1));
        let mut watch = feed.watch();
        assert_eq!(try_next(&mut watch), view(Some(1), 1));
        (feed, watch)
    }

    #[test]
    fn a_listener_that_was_not_waiting_gets_the_latest_view_once() {
        let (feed, mut watch) = scene();
        let mut unused = feed.watch();
        for (leader, term) in [(Some(2), 2), (None, 3), (Some(1), 4)] {
            feed.publish(&status(leader, term));
        }

        for watch in [&mut watch, &mut unused] {
            assert_eq!(try_next(watch), view(Some(1), 4));
            assert_eq!(try_next(watch), Poll::Pending);
        }
    }

    #[test]
    fn only_a_change_wakes_a_listener_and_only_its_latest_waker() {
        let (feed, mut watch) = scene();
        feed.publish(&status(None, 2));
        assert_eq!(try_next(&mut watch), view(None, 1));

        let (old, new) = (CountedTask::new(), CountedTask::new());
        let mut next = pin!(watch.next_async());
        assert!(old.poll(next.as_mut()).is_pending() && new.poll(next.as_mut()).is_pending());
        feed.publish(&status(None, 3));
        assert_eq!(new.wakes(), 0);

        feed.publish(&status(Some(3), 3));
        assert_eq!((old.wakes(), new.wakes()), (0, 1));
        assert_eq!(new.poll(next), view(Some(3), 3));
    }

    #[test]
    fn a_dropped_listener_leaves_nothing_behind() {
        let (feed, mut watch) = scene();
        let task = CountedTask::new();
        let mut next = Box::pin(watch.next_async());
        assert!(task.poll(next.as_mut()).is_pending() && task.is_held());

        drop(next);
        assert!(!task.is_held() && feed.latest.lock().wakers.is_empty());
        drop(watch);
        assert_eq!(Arc::strong_count(&feed), 1);
    }

    #[test]
    fn the_end_of_the_store_wakes_a_listener_even_without_a_change() {
        let (feed, mut watch) = scene();
        feed.publish(&status(None, 1));
        assert_eq!(try_next(&mut watch), view(None, 1));

        let (task, mut next) = (CountedTask::new(), pin!(watch.next_async()));
        assert!(task.poll(next.as_mut()).is_pending());
        feed.close();
        assert_eq!((task.wakes(), task.poll(next)), (1, Poll::Ready(None)));
    }
}
