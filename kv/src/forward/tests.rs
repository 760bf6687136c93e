use crossbeam::channel::Receiver;
use raft::{Entries, Entry, Run};
use raftstore::command::{CommandKind, encode};
use raftstore::{LocalRead as _, Machine as _, Region, RegionId};

use super::*;
use crate::callback::Ask;
use crate::command::{Condition, Expiry, Op, OpResult, Response};
use crate::machine::KvMachine;

const ME: StoreId = StoreId(1);
const TWO: StoreId = StoreId(2);
const THREE: StoreId = StoreId(3);
const EPOCH: Epoch = Epoch { version: 3, conf_ver: 4 };
/// So long that real time doesn't matter.
const TIMEOUT: Duration = Duration::from_secs(3600);

/// A store that just records its requests.
#[derive(Default)]
struct Fake {
    leader: Mutex<Option<StoreId>>,
    unreachable: Mutex<bool>,
    proposed: Mutex<Vec<(Bytes, KvCallback)>>,
    queries: Mutex<Vec<Query>>,
    requests: Mutex<Vec<(StoreId, u64, Bytes)>>,
    replies: Mutex<Vec<(StoreId, u64, Bytes)>>,
    clock: WallClock,
}

impl Local for Fake {
    fn store(&self) -> StoreId {
        ME
    }

    fn status(&self) -> StoreInfo {
        StoreInfo::starting(ME.0)
    }

    fn view(&self) -> View {
        View { leader: *self.leader.lock(), epoch: EPOCH }
    }

    fn clock(&self) -> &WallClock {
        &self.clock
    }

    fn propose(&self, epoch: Epoch, request: Bytes, callback: KvCallback) {
        assert_eq!(epoch, EPOCH);
        self.proposed.lock().push((request, callback));
    }

    fn read(&self, query: Query) {
        assert_eq!(query.epoch, EPOCH);
        self.queries.lock().push(query);
    }

    fn send_request(&self, to: StoreId, id: u64, body: Bytes) -> bool {
        if *self.unreachable.lock() {
            return false;
        }
        self.requests.lock().push((to, id, body));
        true
    }

    fn send_reply(&self, to: StoreId, id: u64, body: Bytes) -> bool {
        self.replies.lock().push((to, id, body));
        true
    }
}

struct Scene {
    forwarder: Forwarder<Fake>,
    start: Instant,
}

impl Scene {
    fn new(leader: Option<StoreId>) -> Scene {
        Scene::reading(leader, Reads::Index)
    }

    fn reading(leader: Option<StoreId>, reads: Reads) -> Scene {
        let forwarder = Forwarder::new(Fake::default(), TIMEOUT, reads);
        *forwarder.local().leader.lock() = leader;
        Scene { forwarder, start: Instant::now() }
    }

    fn leader_is(&self, leader: Option<StoreId>) {
        *self.forwarder.local().leader.lock() = leader;
    }

    fn submit(&self, op: Op) -> Receiver<Answer> {
        let (callback, receiver) = KvCallback::pair();
        self.forwarder.submit(&mut vec![(op.into(), callback)]);
        receiver
    }

    fn write(&self) -> Receiver<Answer> {
        self.submit(Op::put("k", "v"))
    }

    /// Sets the clock, relative to the start.
    fn at(&self, time: Duration) {
        self.forwarder.tick(self.start + time);
    }

    fn proposal(&self) -> (Bytes, KvCallback) {
        let mut proposed = self.forwarder.local().proposed.lock();
        assert_eq!(proposed.len(), 1);
        proposed.remove(0)
    }

    fn query(&self) -> Query {
        let mut queries = self.forwarder.local().queries.lock();
        assert_eq!(queries.len(), 1);
        queries.remove(0)
    }

    fn request(&self) -> (StoreId, u64, Bytes) {
        let mut requests = self.forwarder.local().requests.lock();
        assert_eq!(requests.len(), 1);
        requests.remove(0)
    }

    fn reply(&self, from: StoreId, id: u64, answer: &Answer) {
        self.forwarder.on_reply(from, id, answer::encode(answer));
    }

    fn is_quiet(&self) -> bool {
        let local = self.forwarder.local();
        local.proposed.lock().is_empty() && local.requests.lock().is_empty()
    }
}

fn done() -> Answer {
    Ok(Response { results: vec![OpResult::Integer(1)] })
}

/// The operations of a request, which must have a time.
fn ops(body: &Bytes) -> Vec<Op> {
    let request = Request::decode(body).expect("just encoded");
    assert!(request.time > 0);
    request.ops
}

fn not_leader(leader: Option<StoreId>) -> Answer {
    Err(Refusal::NotLeader { leader }.into())
}

#[test]
fn reads_can_be_configured_to_go_through_the_log() {
    let scene = Scene::reading(Some(ME), Reads::Log);
    let read = scene.submit(Op::get("k"));
    assert!(scene.forwarder.local().queries.lock().is_empty());
    let (body, callback) = scene.proposal();
    assert_eq!(ops(&body), [Op::get("k")]);
    callback.answer(done());
    assert_eq!(read.try_recv(), Ok(done()));
}

#[test]
fn reads_stay_here_and_writes_go_to_the_log_of_the_leader() {
    let scene = Scene::new(Some(ME));
    let read = scene.submit(Op::get("k"));
    let Ask::Request(request, callback) = scene.query().ask else { panic!("a request is asked") };
    assert_eq!(request, Op::get("k").into());
    callback.answer(done());
    assert_eq!(read.try_recv(), Ok(done()));

    let write = scene.write();
    let (body, callback) = scene.proposal();
    assert_eq!(ops(&body), [Op::put("k", "v")]);
    callback.answer(done());
    assert_eq!(write.try_recv(), Ok(done()));
}

#[test]
fn a_follower_forwards_a_write_and_returns_the_reply() {
    let scene = Scene::new(Some(TWO));
    let write = scene.write();
    let (to, id, body) = scene.request();
    assert_eq!((to, ops(&body)), (TWO, vec![Op::put("k", "v")]));
    scene.reply(THREE, id, &done());
    scene.reply(TWO, id.wrapping_add(1), &done());
    assert!(write.try_recv().is_err(), "those replies were for other requests");
    scene.reply(TWO, id, &done());
    assert_eq!(write.try_recv(), Ok(done()));
    scene.reply(TWO, id, &done());
}

#[test]
fn the_leader_proposes_for_others_and_replies() {
    let scene = Scene::new(Some(ME));
    // From a store whose clock is far ahead.
    let request = Request { time: u64::MAX, ..Op::put("k", "v").into() };
    scene.forwarder.on_request(THREE, 7, request.encode().expect("within the limits"));
    let (proposed, callback) = scene.proposal();
    assert_eq!(ops(&proposed), request.ops);
    assert!(Request::decode(&proposed).is_ok_and(|proposed| proposed.time < request.time));
    callback.answer(done());
    let (to, id, reply) = scene.forwarder.local().replies.lock().remove(0);
    assert_eq!((to, id, answer::decode(&reply)), (THREE, 7, Ok(done())));
}

#[test]
fn unreadable_requests_are_never_proposed() {
    let scene = Scene::new(Some(ME));
    scene.forwarder.on_request(THREE, 7, Bytes::from_static(b"nonsense"));
    assert!(scene.is_quiet());
    let (_, _, reply) = scene.forwarder.local().replies.lock().remove(0);
    assert!(matches!(answer::decode(&reply), Ok(Err(Error::Refused(_)))));
}

#[test]
fn a_write_follows_the_leadership() {
    let scene = Scene::new(Some(ME));
    let write = scene.write();
    scene.proposal().1.answer(not_leader(Some(TWO)));
    let (to, id, _) = scene.request();
    assert_eq!(to, TWO);
    scene.reply(TWO, id, &not_leader(Some(THREE)));
    let (to, id, _) = scene.request();
    assert_eq!(to, THREE);
    scene.reply(THREE, id, &done());
    assert_eq!(write.try_recv(), Ok(done()));
}

#[test]
fn a_write_is_retried_after_any_answer_without_effect() {
    for error in [not_leader(None), Err(Error::StaleCommand), Err(Refusal::ShuttingDown.into())] {
        let scene = Scene::new(Some(TWO));
        let write = scene.write();
        let (_, id, _) = scene.request();
        scene.reply(TWO, id, &error);
        assert!(write.try_recv().is_err() && scene.is_quiet(), "{error:?}");
        scene.leader_is(Some(ME));
        scene.at(TICK);
        scene.proposal().1.answer(done());
        assert_eq!(write.try_recv(), Ok(done()));
    }
}

#[test]
fn stores_that_name_each_other_are_not_asked_in_a_tight_loop() {
    let scene = Scene::new(Some(TWO));
    let write = scene.write();
    let mut asked = 0;
    while !scene.is_quiet() {
        let (to, id, _) = scene.request();
        scene.reply(to, id, &not_leader(Some(if to == TWO { THREE } else { TWO })));
        asked += 1;
    }
    assert_eq!(asked, HOPS_MAX);
    scene.at(TICK);
    let (_, id, _) = scene.request();
    scene.reply(TWO, id, &done());
    assert_eq!(write.try_recv(), Ok(done()));
}

#[test]
fn without_a_leader_a_write_is_refused_at_its_deadline() {
    let scene = Scene::new(None);
    let write = scene.write();
    scene.at(TIMEOUT / 2);
    assert!(write.try_recv().is_err());
    scene.at(TIMEOUT * 2);
    assert_eq!(write.try_recv(), Ok(Err(Refusal::Timeout.into())));
    assert!(scene.is_quiet());
}

#[test]
fn a_request_that_was_never_sent_is_retried() {
    let scene = Scene::new(Some(TWO));
    *scene.forwarder.local().unreachable.lock() = true;
    let write = scene.write();
    scene.at(TICK);
    *scene.forwarder.local().unreachable.lock() = false;
    scene.at(TICK * 2);
    let (_, id, _) = scene.request();
    scene.reply(TWO, id, &done());
    assert_eq!(write.try_recv(), Ok(done()));
}

#[test]
fn a_write_that_may_have_taken_effect_is_never_retried() {
    let scene = Scene::new(Some(TWO));
    let write = scene.write();
    let (_, id, _) = scene.request();
    scene.forwarder.on_lost(THREE);
    assert!(write.try_recv().is_err(), "it was another store's connection");
    scene.forwarder.on_lost(TWO);
    assert_eq!(write.try_recv(), Ok(Err(Unknown::LeaderLost.into())));
    scene.reply(TWO, id, &done());

    let write = scene.write();
    let (_, id, _) = scene.request();
    scene.at(TIMEOUT * 2);
    assert_eq!(write.try_recv(), Ok(Err(Unknown::Deadline.into())));
    scene.reply(TWO, id, &not_leader(Some(ME)));

    let write = scene.write();
    let (_, id, _) = scene.request();
    scene.forwarder.on_reply(TWO, id, Bytes::from_static(b"nonsense"));
    assert_eq!(write.try_recv(), Ok(Err(Unknown::LeaderLost.into())));

    let write = scene.write();
    let (_, id, _) = scene.request();
    scene.reply(TWO, id, &Err(Unknown::Overtaken.into()));
    assert_eq!(write.try_recv(), Ok(Err(Unknown::Overtaken.into())));
    scene.at(TIMEOUT * 3);
    assert!(scene.is_quiet());
}

#[test]
fn permanent_errors_are_returned_to_the_client() {
    let scene = Scene::new(Some(TWO));
    for refusal in [Refusal::Busy, Refusal::TooLarge { bytes: 2, max: 1 }] {
        let write = scene.write();
        let (_, id, _) = scene.request();
        scene.reply(TWO, id, &Err(refusal.clone().into()));
        assert_eq!(write.try_recv(), Ok(Err(refusal.into())));
    }
    let large = scene.submit(Op::put("k", vec![0; VALUE_BYTES_MAX + 1]));
    let (bytes, max) = (VALUE_BYTES_MAX + 1, VALUE_BYTES_MAX);
    assert_eq!(large.try_recv(), Ok(Err(Refusal::TooLarge { bytes, max }.into())));
    assert!(scene.is_quiet());
}

#[test]
fn stopping_answers_all_clients_and_accepts_no_more() {
    let scene = Scene::new(Some(TWO));
    let sent = scene.write();
    scene.leader_is(None);
    let parked = scene.write();
    let forwarder = scene.forwarder.clone();
    let watch = std::thread::spawn(move || forwarder.watch());
    scene.forwarder.stop();
    watch.join().expect("no panic");
    assert_eq!(sent.try_recv(), Ok(Err(Unknown::ShuttingDown.into())));
    assert_eq!(parked.try_recv(), Ok(Err(Refusal::ShuttingDown.into())));
    assert_eq!(scene.write().try_recv(), Ok(Err(Refusal::ShuttingDown.into())));
}

#[test]
fn the_leader_deletes_expired_keys_until_none_are_left() {
    let scene = Scene::new(None);
    let fake = scene.forwarder.local();
    let proposed = || fake.proposed.lock().pop();
    scene.leader_is(Some(ME));
    scene.forwarder.sweep();
    assert!(proposed().is_none(), "nothing has expired");
    fake.clock.observe(1, Some(1));
    scene.leader_is(None);
    scene.forwarder.sweep();
    assert!(proposed().is_none(), "only the leader does this");
    scene.leader_is(Some(ME));
    let deleted = |count| Ok(Response { results: vec![OpResult::Count(u64::from(count))] });
    for count in [SWEEP_KEYS, SWEEP_KEYS, 3] {
        // Another call doesn't add another entry.
        scene.forwarder.sweep();
        let (body, callback) = proposed().expect("there are expired keys");
        assert!(proposed().is_none());
        assert_eq!(ops(&body), [DELETE_EXPIRED]);
        callback.answer(deleted(count));
    }
    assert!(proposed().is_none());
}

/// Applies all of the forwarder's proposals.
struct State {
    machine: KvMachine,
    index: u64,
}

impl State {
    /// One key never expires, one expires at 10, and one much later.
    fn new() -> State {
        let mut machine = KvMachine::in_memory();
        machine.create(Region { epoch: EPOCH, ..Region::first(&[ME]) });
        let mut state = State { machine, index: 0 };
        let put = |key: &'static str, expiry| Op::PutExpiring {
            key: key.into(),
            value: "v".into(),
            condition: Condition::None,
            expected: None,
            expiry,
            return_old: false,
        };
        let ops = vec![
            put("always", Expiry::Never),
            put("gone", Expiry::At(10)),
            put("later", Expiry::At(u64::MAX)),
        ];
        state.apply(&Request { time: 5, ..Request::new(ops) }.encode().expect("small"));
        state
    }

    fn apply(&mut self, body: &Bytes) {
        self.index += 1;
        let entry = encode(RegionId::FIRST, EPOCH, CommandKind::Application, body);
        let run = Run::new(1, self.index, vec![Entry::normal(entry)]);
        self.machine.apply(RegionId::FIRST, &run.map(Entries::from).unwrap_or_default());
    }

    /// Executes the read as if all entries had been applied.
    fn confirm(&self, scene: &Scene) {
        let query = scene.query().with_reader(self.machine.reader());
        assert!(query.confirmed(RegionId::FIRST).is_none());
    }
}

/// Otherwise, a lock could be free on one store, while another still names its owner.
#[test]
fn a_key_expires_for_reads_only_by_an_entry() {
    let scene = Scene::new(Some(ME));
    scene.forwarder.local().clock.observe(5, Some(10));
    let pairs = |keys: [&'static str; 2]| OpResult::Pairs {
        pairs: keys.map(|key| (key.into(), "v".into())).into(),
        more: false,
    };
    for (op, waits, result) in [
        (Op::get("always"), false, OpResult::Value(Some("v".into()))),
        (Op::get("later"), false, OpResult::Value(Some("v".into()))),
        (Op::get("gone"), true, OpResult::Value(None)),
        (Op::exists("gone"), true, OpResult::Exists(false)),
        (Op::count(), true, OpResult::Count(2)),
        (Op::scan("", "", 9), true, pairs(["always", "later"])),
    ] {
        let mut state = State::new();
        let read = scene.submit(op.clone());
        state.confirm(&scene);
        if waits {
            let (body, callback) = scene.proposal();
            assert!(read.try_recv().is_err(), "{op:?}");
            state.apply(&body);
            callback.answer(done());
            state.confirm(&scene);
        }
        assert_eq!(read.try_recv(), Ok(Ok(Response { results: vec![result] })), "{op:?}");
    }
}
