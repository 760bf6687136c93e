//! No request can stop a store, and each call gets an answer.

use bytes::Bytes;
use fastrand::Rng;
use harness::cluster::Cluster;
use harness::sim::ms;
use kv_db::service::KvService;
use kv_db::{Answer, Cf, Condition, Error, Expiry, KvCallback, Op, Request, Session};
use raftstore::{Refusal, RegionId, StoreChange, StoreId, Unknown, VERSION};

fn ask(cluster: &mut Cluster, store: StoreId, call: impl Fn(&KvService, KvCallback)) -> Answer {
    let mut answer = None;
    cluster.with_service(store, &mut |service| {
        let (callback, receiver) = KvCallback::pair();
        answer = Some(receiver);
        call(service, callback);
    });
    let answer = answer.expect("the store runs");
    cluster.wait_at_most(ms(6000), |_| answer.try_recv().ok()).expect("an answer in time")
}

#[test]
fn a_leader_that_is_cut_off_answers_each_call() {
    let calls: [fn(&KvService, KvCallback); 5] = [
        |it, callback| it.execute([(Op::add("n", 1).into(), callback)]),
        |it, callback| it.submit(RegionId::FIRST, [(Op::add("n", 1).into(), callback)]),
        |it, callback| it.split("m".into(), callback),
        |it, callback| it.set_region_bytes(1 << 30, callback),
        |it, callback| it.transfer(RegionId::FIRST, StoreId(2), callback),
    ];
    for (call, seed) in calls.into_iter().zip(0..) {
        let mut cluster = Cluster::sim(3, seed);
        cluster.must_put("ready", "yes");
        cluster.run_for(ms(500));
        let leader = cluster.wait_leader();
        cluster.isolate(leader);
        assert_eq!(ask(&mut cluster, leader, call), Err(Unknown::Deadline.into()), "call {seed}");
    }
}

fn number(rng: &mut Rng) -> u64 {
    let edge = [2, 2, VERSION.into(), u32::MAX.into(), u64::MAX / 1000, 1 << 63, u64::MAX];
    edge[rng.usize(..edge.len())].wrapping_add_signed(rng.i64(-2..=2))
}

fn bytes(rng: &mut Rng) -> Bytes {
    ["", "\0", "1", "a", "z", "*"][rng.usize(..6)].into()
}

fn change(rng: &mut Rng) -> Bytes {
    let store = StoreId(number(rng));
    let change = match rng.u8(..9) {
        0 | 1 => StoreChange::Join {
            start: number(rng),
            address: "x".repeat([0, 300, 301][rng.usize(..3)]),
            replaces: rng.bool().then_some(store),
        },
        2 => StoreChange::Leave(store),
        3 => StoreChange::Keep(store),
        4 => StoreChange::Replicas(store.0),
        5 => StoreChange::Lead(store),
        6 => StoreChange::Version(store.0 as u32),
        7 => StoreChange::List,
        _ => return bytes(rng),
    };
    change.encode().into()
}

fn op(rng: &mut Rng) -> Op {
    let cf = if rng.bool() { Cf::Default } else { Cf::ALL[rng.usize(..Cf::ALL.len())] };
    let (key, value, expected) = (bytes(rng), bytes(rng), rng.bool().then(|| bytes(rng)));
    let (n, flag) = (number(rng), rng.bool());
    let condition = [Condition::None, Condition::IfAbsent, Condition::IfPresent][rng.usize(..3)];
    let expiry = [Expiry::Never, Expiry::Keep, Expiry::After(n), Expiry::At(n)][rng.usize(..4)];
    match rng.u8(..22) {
        0 => Op::Get { cf, key },
        1 => Op::Exists { cf, key },
        2 => Op::Length { cf, key },
        3 => Op::Put { cf, key, value, condition, return_old: flag },
        4 => Op::Delete { cf, key, return_old: flag },
        5 => Op::Add { cf, key, delta: n.cast_signed() },
        6 => Op::Append { cf, key, value },
        7 => Op::CompareAndSet { cf, key, expected, new: flag.then_some(value) },
        8 => Op::Scan {
            cf,
            start: key,
            end: value,
            limit: n as u32,
            reverse: flag,
            keys_only: rng.bool(),
        },
        9 => Op::Count { cf, start: key, end: value },
        10 => Op::PutExpiring { key, value, condition, expected, expiry, return_old: flag },
        11 => Op::Expire { key, expiry, condition, order: flag.then(|| n.cmp(&number(rng))) },
        12 => Op::ExpiresAt { key, remaining: flag },
        13 => Op::DeleteExpired { limit: n as u32 },
        14 => Op::Check {
            key,
            value: expected,
            expires: n.cast_signed(),
            dependent: number(rng) as u32,
        },
        15 => Op::DeleteAll,
        _ => Op::ChangeStores { change: change(rng) },
    }
}

fn request(rng: &mut Rng) -> Request {
    let session = match rng.u8(..8) {
        0 => Some(Session::Open),
        1 => Some(Session::Command { id: number(rng), sequence: number(rng) }),
        _ => None,
    };
    let ops = (0..rng.u8(..4)).map(|_| op(rng)).collect();
    Request { ops, session, time: number(rng), partial: rng.bool() }
}

/// The seed also picks one store or three, and whether the cluster has split.
fn survives_any_requests(seed: u64) {
    println!("seed {seed}");
    let rng = &mut Rng::with_seed(seed);
    let mut cluster = Cluster::sim(1 + seed % 2 * 2, seed);
    cluster.ignore_history();
    cluster.must_put("ready", "yes");
    let region = if seed % 4 < 2 { RegionId::FIRST } else { cluster.must_split("m").id };

    let running = |cluster: &Cluster| {
        Vec::from_iter(cluster.stores().into_iter().filter(|store| cluster.is_running(*store)))
    };
    for _ in 0..60 {
        let store = rng.choice(running(&cluster)).expect("a store remains");
        let (request, is_routed) = (request(rng), rng.bool());
        let answer = ask(&mut cluster, store, |service, callback| match is_routed {
            true => service.execute([(request.clone(), callback)]),
            false => service.submit(region, [(request.clone(), callback)]),
        });
        // Only the simulated host checks a body again. A real one would have proposed it.
        assert!(!matches!(answer, Err(Error::Refused(Refusal::Invalid(_)))), "{request:?}");
    }

    cluster.run_for(ms(1000));
    let leader = cluster.wait_leader();
    let first = cluster.status(leader).expect("it runs").region;
    let mut remaining = cluster.stores();
    remaining.retain(|store| first.stays_on(*store));
    for store in remaining {
        cluster.stop_server(store);
        cluster.start_server(store);
        cluster.barrier_on(store);
    }
    for key in ["a", "z"] {
        cluster.must_put(key, "last");
        cluster.must_get(key, "last");
    }
}

#[test]
fn any_request_is_refused_or_all_stores_apply_it_and_restart() {
    (0..12).for_each(survives_any_requests);
}

#[test]
#[ignore = "long"]
fn any_request_with_many_seeds() {
    (12..400).for_each(survives_any_requests);
}
