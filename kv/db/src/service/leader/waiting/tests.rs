use super::*;
use crate::command::step::{Home, Lock, Scope};
use crate::command::{Op, Request};
use crate::machine::tests::rig::Rig;

const NOW: Duration = Duration::from_secs(1);
const UNTIL: Duration = Duration::from_secs(2);

/// A region, and the requests that wait there, each with a name.
struct Queue {
    rig: Rig,
    region: RegionId,
    waiting: Waiting<&'static str>,
}

impl Queue {
    fn new() -> Queue {
        let (rig, region, _) = Rig::halves();
        Queue { rig, region, waiting: Waiting::default() }
    }

    fn add(&mut self, resume: &'static str, need: Need) -> Option<Verdict> {
        let (waiter, data) = (Waiter { need, until: UNTIL, resume }, self.rig.data(self.region));
        self.waiting.add(self.region, waiter, &data, NOW).map(|(_, verdict)| verdict)
    }

    fn review(&mut self, now: Duration) -> Vec<(&'static str, Verdict)> {
        self.waiting.review(self.region, &self.rig.data(self.region), now)
    }
}

fn request(op: Op) -> Need {
    Need::of(&Request::from(op).encode().unwrap()).unwrap()
}

fn lock(key: &'static str, on_conflict: OnConflict) -> Need {
    let share = &Request::from(Op::get(key)).encode().unwrap();
    let lock =
        Lock { time: 0, home: Home::First, version: 1, scope: Scope::Keys, on_conflict, share };
    Need::of(&Step::Lock(lock).encode()).unwrap()
}

#[test]
fn requests_go_in_order_of_arrival_until_one_takes_the_key() {
    let mut queue = Queue::new();
    let held = queue.rig.lock(None, Op::get("a"));
    assert_eq!(queue.add("free", request(Op::get("b"))), Some(Verdict::Go));
    assert_eq!(queue.add("write", request(Op::put("a", "1"))), None);
    assert_eq!(queue.add("lock", lock("a", OnConflict::Wait)), None);
    assert_eq!(queue.add("read", request(Op::get("a"))), None);
    assert_eq!(queue.add("range", request(Op::count())), None);
    assert_eq!(queue.review(NOW), []);
    assert_eq!(queue.waiting.regions(), [queue.region]);

    queue.rig.finish(held, None);
    assert_eq!(queue.review(NOW), [("write", Verdict::Go), ("lock", Verdict::Go)]);
    assert_eq!(queue.review(NOW), [("read", Verdict::Go), ("range", Verdict::Go)]);
    assert!(!queue.waiting.has_any_in(queue.region));
}

#[test]
fn a_request_gives_up_when_its_time_is_over() {
    let mut queue = Queue::new();
    queue.rig.lock(None, Op::get("a"));
    assert_eq!(queue.add("read", request(Op::get("a"))), None);
    assert_eq!(queue.review(UNTIL), [("read", Verdict::GiveUp)]);
    assert_eq!(queue.waiting.regions(), []);
}

#[test]
fn a_lock_only_waits_where_that_cannot_cause_a_deadlock() {
    let mut queue = Queue::new();
    let held = queue.rig.lock(None, Op::get("a"));
    assert_eq!(queue.add("parallel", lock("a", OnConflict::Fail)), Some(Verdict::GiveUp));
    assert_eq!(queue.add("ordered", lock("a", OnConflict::WaitForKeys)), None);
    assert_eq!(queue.add("home", lock("a", OnConflict::Wait)), None);

    queue.rig.finish(held, None);
    queue.rig.try_lock(queue.region, None, Scope::Region, Request::default()).unwrap();
    assert_eq!(queue.review(NOW), [("ordered", Verdict::GiveUp)]);
}

#[test]
fn a_waiting_split_holds_back_new_locks_but_no_other_requests() {
    let mut queue = Queue::new();
    let held = queue.rig.lock(None, Op::get("a"));
    assert_eq!(queue.add("split", Need::WHOLE_REGION), None);
    assert_eq!(queue.add("write", request(Op::put("b", "1"))), Some(Verdict::Go));
    assert_eq!(queue.add("parallel", lock("b", OnConflict::Fail)), Some(Verdict::GiveUp));
    assert_eq!(queue.add("lock", lock("b", OnConflict::Wait)), None);
    assert_eq!(queue.review(NOW), []);

    queue.rig.finish(held, None);
    assert_eq!(queue.review(NOW), [("split", Verdict::Go)]);
    assert_eq!(queue.review(NOW), [("lock", Verdict::Go)]);
}

#[test]
fn the_steps_that_release_locks_never_wait() {
    let split = Step::Split { at: b"a", child: RegionId(9), epoch: Default::default() };
    for step in [split, Step::Directory(Change::SplitFirst)] {
        assert_eq!(Need::of(&step.encode()), Some(Need::WHOLE_REGION));
    }
    for step in [Step::Finish { lock: 1, verdict: None }, Step::Forget(vec![1])] {
        assert_eq!(Need::of(&step.encode()), None);
    }
}
