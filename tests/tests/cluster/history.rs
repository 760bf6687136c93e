//! A cluster judges the answers that its test gets.

#[path = "../../src/cluster/forward.rs"]
mod forward;

use std::sync::Arc;

use bytes::Bytes;
use harness::cluster::{Cluster, ClusterBackend, LogSight, SimCluster, StopMode};
use harness::filter::MessageFilter;
use harness::sim::{SimOptions, Time, ms};
use kv_db::command::Expiry;
use kv_db::engine::MemReader;
use kv_db::service::KvService;
use kv_db::{Cf, Condition, KvCallback, Op, OpResult, RegionSnapshot, Request, Response, Session};
use raft::Index;
use raftstore::disk::Disk;
use raftstore::identity::StoreFile;
use raftstore::store::{Counters, RegionStatus};
use raftstore::{RegionId, StoreId};

use self::forward::forward;

/// Passes each request through `lie`, which may change it or answer it instead of the store.
struct Liar {
    back: SimCluster,
    lie: fn(&mut Request) -> Option<OpResult>,
}

fn lying(lie: fn(&mut Request) -> Option<OpResult>) -> Cluster {
    let back = SimCluster::new(SimOptions::new(3, 1)).expect("it starts");
    Cluster::over(Box::new(Liar { back, lie }))
}

fn loses_keys(request: &mut Request) -> Option<OpResult> {
    request.is_read_only().then_some(OpResult::Value(None))
}

fn violation(mut cluster: Cluster) -> String {
    let why = cluster.check_history().expect_err("the backend has lied");
    cluster.ignore_history();
    why
}

#[test]
#[should_panic(expected = "not linearizable")]
fn a_lost_write_fails_a_test_that_asserts_nothing() {
    let mut cluster = lying(loses_keys);
    cluster.must_put("k", "v");
    cluster.get("k");
}

#[test]
fn requests_to_the_backend_are_judged_as_well() {
    let mut cluster = lying(loses_keys);
    let leader = cluster.wait_leader();
    (*cluster).route(leader, RegionId::FIRST, Op::put("k", "v").into(), KvCallback::new(drop));
    cluster.run_for(ms(100));
    assert_eq!(cluster.check_history(), Ok(()));

    cluster.get("k");
    let why = violation(cluster);
    assert!(why.contains(r#"not linearizable: a stale read: "get k" misses "set k v""#), "{why}");
}

#[test]
fn a_retry_in_a_session_must_not_execute_again() {
    let retry = |cluster: &mut Cluster| {
        let opened = cluster.request(Request::default().within(Session::Open));
        let [OpResult::Integer(id)] = opened.results[..] else { panic!("{opened:?}") };
        let session = Session::Command { id: id.cast_unsigned(), sequence: 1 };
        for _ in 0..2 {
            cluster.request(Request::from(Op::add("n", 1)).within(session));
        }
        cluster.get("n");
    };
    retry(&mut Cluster::sim(3, 1));

    let mut cluster = lying(|request| {
        request.session.take_if(|session| *session != Session::Open);
        None
    });
    retry(&mut cluster);
    assert!(violation(cluster).contains("its retry"));
}

#[test]
fn only_a_key_with_an_expiry_may_disappear() {
    let expiring = || Op::PutExpiring {
        key: "k".into(),
        value: "v".into(),
        condition: Condition::IfAbsent,
        expected: None,
        expiry: Expiry::After(60_000),
        return_old: false,
    };
    let mut cluster = lying(loses_keys);
    cluster.request(expiring());
    cluster.get("k");
    assert_eq!(cluster.check_history(), Ok(()));

    // The store still has the key, so to its clients, it has come back.
    cluster.request(expiring());
    assert!(violation(cluster).contains("not linearizable"));

    let mut cluster = lying(loses_keys);
    cluster.request(expiring());
    cluster.must_put("k", "for good");
    cluster.get("k");
    assert!(violation(cluster).contains("not linearizable"));
}

#[test]
fn all_kinds_of_operations_pass_on_a_correct_cluster() {
    let key = || Bytes::from("k");
    let expire =
        |expiry, order| Op::Expire { key: key(), expiry, condition: Condition::None, order };
    let check = |expires| Op::Check { key: key(), value: Some("1".into()), expires, dependent: 1 };
    let mut cluster = Cluster::sim(3, 1);
    let mut rng = fastrand::Rng::with_seed(1);
    let ops = [
        Op::put("k", "1"),
        Op::add("k", 1),
        Op::get("k"),
        Op::count(),
        Op::scan("", "", 1),
        Op::ExpiresAt { key: key(), remaining: true },
        expire(Expiry::After(1000), None),
        expire(Expiry::After(2000), Some(std::cmp::Ordering::Less)),
        expire(Expiry::At(0), None),
        expire(Expiry::Never, None),
        check(-1),
        check(7),
        Op::Differs { key: key(), value: Some("1".into()), dependent: 1 },
        Op::Keys { pattern: "k*".into() },
        Op::DeleteExpired { limit: 10 },
        Op::DeleteAll,
    ];
    for _ in 0..500 {
        let ops = (0..rng.usize(1..4)).map(|_| ops[rng.usize(..ops.len())].clone());
        cluster.request(Request::new(ops.collect()));
    }
    assert_eq!(cluster.check_history(), Ok(()));
}

#[test]
fn writes_straight_to_the_simulation_are_no_violation() {
    let mut cluster = Cluster::sim(3, 1);
    let leader = cluster.wait_leader();
    let sim = cluster.sim_mut().expect("simulated");
    sim.submit(leader, RegionId::FIRST, Op::put("k", "v").into(), KvCallback::new(drop));
    cluster.run_for(ms(100));

    cluster.must_get("k", "v");
    assert_eq!(cluster.check_history(), Ok(()));
}

impl ClusterBackend for Liar {
    fn submit(
        &mut self,
        to: StoreId,
        region: RegionId,
        mut request: Request,
        callback: KvCallback,
    ) {
        match (self.lie)(&mut request) {
            Some(result) => callback.answer(Ok(Response { results: vec![result] })),
            None => self.back.submit(to, region, request, callback),
        }
    }

    fn route(&mut self, to: StoreId, region: RegionId, request: Request, callback: KvCallback) {
        self.submit(to, region, request, callback);
    }

    forward!(fn with_service(&mut self, store: StoreId, call: &mut dyn FnMut(&KvService)) -> bool);
    forward!(fn last_data(&self, store: StoreId) -> Option<MemReader>);
    forward!(fn stores(&self) -> Vec<StoreId>);
    forward!(fn now(&self) -> Time);
    forward!(fn advance(&mut self, until: Time));
    forward!(fn is_running(&self, store: StoreId) -> bool);
    forward!(fn stop(&mut self, store: StoreId, how: StopMode));
    forward!(fn start(&mut self, store: StoreId) -> bool);
    forward!(fn invite(&self, store: StoreId, new: StoreId, start: u64) -> Option<StoreFile>);
    forward!(fn region_state(&self, store: StoreId) -> Option<RegionSnapshot>);
    forward!(fn add_store(&mut self, record: &StoreFile, state: &RegionSnapshot) -> bool);
    forward!(fn status(&self, store: StoreId, region: RegionId) -> Option<RegionStatus>);
    forward!(fn counters(&self, store: StoreId) -> Option<Counters>);
    forward!(fn log(&self, store: StoreId) -> Option<LogSight>);
    forward!(fn disk(&self, store: StoreId) -> Result<Arc<dyn Disk>, String>);
    forward!(fn peek(&self, store: StoreId, cf: Cf, key: &[u8]) -> Option<Bytes>);
    forward!(fn state(&self, store: StoreId, region: RegionId) -> Option<(Index, u64)>);
    forward!(fn transfer(&mut self, region: RegionId, to: StoreId));
    forward!(fn add_filter(&mut self, filter: Arc<dyn MessageFilter>));
    forward!(fn clear_filters(&mut self));
    forward!(fn failure(&self) -> Option<String>);
    forward!(fn describe(&self) -> String);
}
