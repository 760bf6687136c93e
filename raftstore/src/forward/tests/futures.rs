//! Tests the futures of the service: each way in which they complete, and what they hold on to.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::task::{Context, Poll, Wake, Waker};

use super::*;
use crate::state::{Caller, Freshness, IN_FLIGHT_BYTES_MAX, IN_FLIGHT_MAX, ReplicaFuture};
use crate::testing::CountedTask;

type Polled<T> = Poll<Result<T, ReplicaError>>;

impl Scene {
    /// Lets the state machine run the reads that have been passed to the store.
    fn confirm_reads(&mut self) {
        let reads = std::mem::take(&mut self.seen.lock().reads);
        self.machine.read(RegionId::FIRST, reads);
    }

    fn refuse_read(&self, why: Refusal) {
        let read = self.seen.lock().reads.pop().expect("a read");
        read.refuse(why);
    }
}

fn poll<T>(future: &mut ReplicaFuture<T>) -> Polled<T> {
    CountedTask::new().poll(Pin::new(future))
}

fn refused<T>(why: Refusal) -> Polled<T> {
    Poll::Ready(Err(ReplicaError::Refused(why)))
}

fn unknown<T>(why: Unknown) -> Polled<T> {
    Poll::Ready(Err(ReplicaError::Unknown(why)))
}

#[test]
fn the_latest_waker_is_woken_once() {
    let mut scene = Scene::new(Some(TWO));
    let mut write = scene.service.propose_async(b"four");
    let (old, new) = (CountedTask::new(), CountedTask::new());
    assert!(old.poll(Pin::new(&mut write)).is_pending());
    assert!(new.poll(Pin::new(&mut write)).is_pending() && !old.is_held());

    scene.apply(&scene.request());
    assert!(!scene.tick_at(2 * TIMEOUT));
    scene.service.stop();
    assert_eq!((old.wakes(), new.wakes()), (0, 1));
    assert_eq!(poll(&mut write), Poll::Ready(Ok(4)));
}

struct OnWake<F>(F);

impl<F: Fn()> Wake for OnWake<F> {
    fn wake(self: Arc<Self>) {
        self.0();
    }
}

fn on_wake<T>(future: &mut ReplicaFuture<T>, run: impl Fn() + Send + Sync + 'static) {
    let waker = Waker::from(Arc::new(OnWake(run)));
    assert!(Pin::new(future).poll(&mut Context::from_waker(&waker)).is_pending());
}

#[test]
fn a_waker_may_poll_and_submit() {
    let mut scene = Scene::new(Some(TWO));
    let write = Arc::new(Mutex::new(scene.service.propose_async(b"four")));
    let (service, own) = (Arc::clone(&scene.service), Arc::clone(&write));
    on_wake(&mut write.lock(), move || {
        assert_eq!(poll(&mut own.lock()), Poll::Ready(Ok(4)));
        drop(service.propose_async(b"next"));
    });

    scene.apply(&scene.request());
    assert!(scene.request().2.ends_with(b"next"));
}

#[test]
fn a_waker_that_panics_does_not_keep_others_waiting() {
    let scene = Scene::new(Some(ME));
    let [mut first, mut second] = [(); 2].map(|()| scene.service.propose_async(b"four"));
    on_wake(&mut first, || panic!("a broken executor"));
    scene.tick_at(2 * TIMEOUT);
    assert_eq!(poll(&mut second), unknown(Unknown::Deadline));
}

/// For example, because its disk hangs.
#[test]
fn a_store_that_does_not_answer_has_a_deadline_and_its_late_answer_is_ignored() {
    let mut scene = Scene::new(Some(ME));
    let mut write = scene.service.propose_async(b"four");
    let has_looked = Arc::new(Mutex::new(false));
    let looked = Arc::clone(&has_looked);
    let mut read = scene.service.read_async(move |_| *looked.lock() = true);

    assert!(scene.tick_at(TIMEOUT - Duration::from_millis(1)));
    assert!(poll(&mut read).is_pending());
    assert!(scene.tick_at(TIMEOUT));
    assert!(poll(&mut write).is_pending());
    assert!(!scene.tick_at(TIMEOUT + TIMEOUT / 10));

    let proposal = scene.seen.lock().proposed.remove(0);
    proposal.callback.refuse(Refusal::TooLarge { bytes: 2, max: 1 });
    scene.confirm_reads();
    assert_eq!(poll(&mut write), unknown(Unknown::Deadline));
    assert_eq!((poll(&mut read), *has_looked.lock()), (refused(Refusal::Timeout), false));
}

#[test]
fn a_command_that_never_found_a_leader_is_refused_and_not_unknown() {
    let scene = Scene::new(None);
    let mut write = scene.service.propose_async(b"four");
    scene.tick_at(2 * TIMEOUT);
    assert_eq!(poll(&mut write), refused(Refusal::NotLeader { leader: None }));
}

#[test]
fn a_refused_read_is_retried_on_each_tick_until_the_deadline() {
    let mut scene = Scene::new(Some(TWO));
    let mut read = scene.service.read_async(|_| 7);
    scene.refuse_read(Refusal::Busy);
    assert!(scene.seen.lock().reads.is_empty() && scene.tick_at(TIMEOUT / 2));
    scene.confirm_reads();
    assert_eq!(poll(&mut read), Poll::Ready(Ok(7)));

    let mut read = scene.service.read_async(|_| 7);
    for (why, now) in [(Refusal::Busy, TIMEOUT), (Refusal::Lagging, 2 * TIMEOUT)] {
        scene.refuse_read(why);
        assert!(poll(&mut read).is_pending());
        scene.tick_at(now);
    }
    assert_eq!(poll(&mut read), refused(Refusal::Lagging));
    assert!(scene.seen.lock().reads.is_empty());
}

#[test]
fn a_store_that_replays_its_log_does_not_blame_the_leader() {
    for (applied, why) in [(4, "replaying its log"), (5, "no leader answered")] {
        let Scene { seen, machine, .. } = Scene::new(Some(ME));
        seen.lock().commit = 5;
        let service = StateService::new(seen.clone(), &machine.origin(), TIMEOUT);
        seen.lock().commit = 9;
        seen.lock().applied = applied;

        let mut read = service.read_async(|_| ());
        seen.lock().now = TIMEOUT;
        service.tick();
        let Poll::Ready(Err(error)) = poll(&mut read) else { panic!("it has timed out") };
        assert!(error.to_string().contains(why), "{error}");
    }
}

#[test]
fn futures_complete_if_the_service_stops_or_anything_is_dropped() {
    let ends: [fn(Scene) -> Option<Scene>; 3] = [
        |scene| {
            scene.service.stop();
            Some(scene)
        },
        |scene| {
            let callbacks = std::mem::take(&mut *scene.seen.lock());
            drop(callbacks);
            Some(scene)
        },
        |_| None,
    ];
    for end in ends {
        let scene = Scene::new(Some(ME));
        let _host = Arc::clone(&scene.seen);
        let mut write = scene.service.propose_async(b"four");
        let mut read = scene.service.read_async(|_| ());

        let _rest = end(scene);
        assert_eq!(poll(&mut write), unknown(Unknown::ShuttingDown));
        assert_eq!(poll(&mut read), refused(Refusal::ShuttingDown));
    }
}

#[test]
fn a_stopped_service_refuses_with_the_reason_of_its_host() {
    let scene = Scene::new(None);
    let mut write = scene.service.propose_async(b"four");
    let mut read = scene.service.read_async(|_| 0);
    scene.refuse_read(Refusal::ShuttingDown);
    scene.seen.lock().why_stopped = Some("it broke".to_owned());
    scene.service.stop();

    let stopped = Poll::Ready(Err(ReplicaError::Stopped("it broke".to_owned())));
    for future in [&mut write, &mut read, &mut scene.service.read_async(|_| 0)] {
        assert_eq!(poll(future), stopped);
    }
    scene.seen.lock().why_stopped = None;
    assert_eq!(poll(&mut scene.service.read_async(|_| 0)), refused(Refusal::ShuttingDown));
}

#[test]
fn a_dropped_future_frees_its_task_at_once_and_the_rest_with_the_outcome() {
    let mut scene = Scene::new(Some(TWO));
    let (task, captured) = (CountedTask::new(), Arc::new(Mutex::new(false)));
    let looked = Arc::clone(&captured);
    let mut write = scene.service.propose_async(b"four");
    let mut read = scene.service.read_async(move |_| *looked.lock() = true);
    assert!(task.poll(Pin::new(&mut write)).is_pending());
    assert!(task.poll(Pin::new(&mut read)).is_pending());

    drop((write, read));
    assert!(!task.is_held());

    scene.apply(&scene.request());
    scene.confirm_reads();
    assert_eq!(Arc::into_inner(captured).map(Mutex::into_inner), Some(false));
    assert!(!scene.tick_at(Duration::ZERO), "nothing is in flight");
}

#[test]
fn a_panic_in_a_read_reaches_its_future_and_no_other() {
    let mut scene = Scene::new(Some(ME));
    let mut bad = scene.service.read_async::<()>(|_| panic!("no such key"));
    let mut good = scene.service.read_async(|_| 7);
    scene.confirm_reads();

    let panic = catch_unwind(AssertUnwindSafe(|| poll(&mut bad))).expect_err("it panics");
    assert_eq!(panic.downcast_ref(), Some(&"no such key"));
    assert_eq!(poll(&mut good), Poll::Ready(Ok(7)));
    assert!(!scene.tick_at(Duration::ZERO));
}

#[test]
fn tasks_are_refused_beyond_the_limits_but_threads_are_not() {
    for (count, bytes) in [(IN_FLIGHT_MAX, 1), (64, IN_FLIGHT_BYTES_MAX / 64)] {
        let mut scene = Scene::new(Some(TWO));
        let (service, command) = (Arc::clone(&scene.service), vec![0; bytes]);
        for _ in 0..count {
            assert!(poll(&mut service.propose_async(&command)).is_pending());
        }
        assert_eq!(poll(&mut service.propose_async(b"")), refused(Refusal::Busy));
        assert_eq!(poll(&mut service.read_async(|_| ())), refused(Refusal::Busy));

        let mut blocking = service.start_read(Caller::Thread, Freshness::Linearizable, |_| ());
        scene.confirm_reads();
        assert_eq!(poll(&mut blocking), Poll::Ready(Ok(())));

        let first = scene.seen.lock().requests.remove(0);
        scene.apply(&first);
        assert!(poll(&mut service.propose_async(&command)).is_pending());
        assert_eq!(poll(&mut service.propose_async(b"")), refused(Refusal::Busy));
    }
}
