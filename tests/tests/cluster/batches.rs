//! Requests across regions share transactions, but not each other's trouble.

use std::collections::BTreeMap;

use crossbeam::channel::Receiver;
use harness::cluster::Cluster;
use harness::filter::{Drop, Which};
use harness::sim::{Time, ms};
use kv_db::Program;
use kv_db::command::VALUE_BYTES_MAX;
use kv_db::service::KvService;
use kv_db::{Answer, Cf, Error, KvCallback, Op, OpError, OpResult, Request};
use raftstore::{RegionId, StoreId};

const STORES: [StoreId; 3] = [S1, S2, S3];
const S1: StoreId = StoreId(1);
const S2: StoreId = StoreId(2);
const S3: StoreId = StoreId(3);

/// Of a simulated store's service.
const TIMEOUT: Time = ms(500);

/// Returns a cluster with regions from `a`, `h` and `p` on. S1 leads the first region.
fn split(seed: u64) -> (Cluster, [RegionId; 3]) {
    let mut cluster = Cluster::sim(3, seed);
    cluster.ignore_history();
    let regions = ["a", "h", "p"].map(|key| cluster.must_split(key).id);
    cluster.must_transfer_leader(RegionId::FIRST, S1);
    cluster.run_for(ms(2000));
    (cluster, regions)
}

fn pair(one: impl ToString, other: impl ToString) -> Vec<Op> {
    vec![Op::add(one.to_string(), 1), Op::add(other.to_string(), 1)]
}

/// Sends requests at once, and returns each answer with how long it took. Another request keeps the
/// batcher busy, so that they are all in one round.
fn together(cluster: &mut Cluster, requests: Vec<Vec<Op>>) -> Vec<(Answer<Vec<OpResult>>, Time)> {
    cluster.route(S1, Request::new(vec![Op::delete("h first"), Op::delete("p first")]));
    let tickets: Vec<_> =
        requests.into_iter().map(|ops| cluster.route(S1, Request::new(ops))).collect();

    let (began, mut answers) = (cluster.now(), BTreeMap::new());
    while answers.len() <= tickets.len() {
        let (ticket, answer) = cluster.wait_for("an answer", Cluster::poll);
        answers.insert(ticket, (answer.map(|it| it.results), cluster.now() - began));
    }
    tickets.iter().map(|ticket| answers[ticket].clone()).collect()
}

fn begin<T: Send + 'static>(
    cluster: &mut Cluster,
    store: StoreId,
    call: impl Fn(&KvService, KvCallback<T>),
) -> Receiver<Answer<T>> {
    let (callback, answer) = KvCallback::pair();
    let mut callback = Some(callback);
    cluster.with_service(store, &mut |it| call(it, callback.take().expect("one call")));
    answer
}

fn entries(cluster: &Cluster, region: RegionId) -> u64 {
    let leader = cluster.leader_of(region).expect("a leader");
    (**cluster).status(leader, region).expect("a replica").last
}

#[test]
fn fifty_requests_for_the_same_keys_share_their_entries() {
    let (mut cluster, [home, ..]) = split(1);
    let before = entries(&cluster, home);
    for ((answer, _), count) in
        together(&mut cluster, vec![pair("a", "z"); 50]).into_iter().zip(1..)
    {
        assert_eq!(answer, Ok(vec![OpResult::Integer(count); 2]));
    }
    assert_eq!(entries(&cluster, home) - before, 2);
}

#[test]
fn a_failed_check_only_cancels_its_own_request() {
    let (mut cluster, _) = split(1);
    let check = Op::Check { key: "a".into(), value: Some("x".into()), expires: -1, dependent: 9 };
    let answers = together(&mut cluster, vec![vec![check, Op::add("z", 1)], pair("a", "z")]);
    assert_eq!(answers[0].0, Ok(vec![OpResult::Exists(false); 2]));
    assert_eq!(answers[1].0, Ok(vec![OpResult::Integer(1); 2]));
}

#[test]
fn a_delete_succeeds_beside_a_write_that_has_no_memory() {
    let (mut cluster, _) = split(1);
    cluster.must_put("a", "old");
    STORES.into_iter().for_each(|store| cluster.sim_mut().unwrap().limit_memory(store, Some(1)));

    let answers =
        together(&mut cluster, vec![pair("b", "y"), vec![Op::delete("a"), Op::delete("z")]]);
    assert_eq!(answers[0].0, Err(Error::OutOfMemory));
    assert_eq!(answers[1].0.as_ref().unwrap()[0], OpResult::Deleted { existed: true, old: None });
}

#[test]
fn each_request_has_a_whole_response_to_itself() {
    let (mut cluster, _) = split(1);
    cluster.must_put("a", vec![b'v'; VALUE_BYTES_MAX / 8]);
    let reads = |count| [vec![Op::add("z", 1)], vec![Op::get("a"); count]].concat();

    let answers = together(&mut cluster, vec![reads(20), reads(40), reads(20)]);
    let firsts: Vec<_> = answers.into_iter().map(|(answer, _)| answer.unwrap().remove(0)).collect();
    let full = OpResult::Failed(OpError::ResponseTooLarge);
    assert_eq!(firsts, [OpResult::Integer(1), full, OpResult::Integer(2)]);
}

#[test]
#[ignore = "long"]
fn a_region_that_is_lost_during_a_batch_only_fails_its_own_requests() {
    for (lost, delay) in ["a", "z"].into_iter().flat_map(|key| (0..16).map(move |it| (key, it))) {
        let (mut cluster, [_, h, p]) = split(1);
        cluster.must_split("x");
        let region = cluster.get_region(lost).id;
        [S1, S2].into_iter().for_each(|store| cluster.must_remove_peer(region, store));
        [h, p].into_iter().for_each(|region| cluster.must_remove_peer(region, S3));
        cluster.run_for(ms(1000));

        let requests = [pair("h1", "p1"), pair(lost, "h2"), pair("h3", "p3")].map(Request::new);
        let [.., healthy] =
            requests.map(|it| begin(&mut cluster, S1, |to, done| to.execute([(it.clone(), done)])));
        cluster.run_for(delay * 300);
        cluster.crash_server(S3);
        cluster.run_for(TIMEOUT / 2);

        let results = healthy.try_recv().map(|answer| answer.map(|it| it.results));
        assert_eq!(results, Ok(Ok(vec![OpResult::Integer(1); 2])), "{lost} at step {delay}");
    }
}

#[test]
fn other_work_gets_its_turn_at_keys_that_batches_always_hold() {
    for store in STORES {
        let (mut cluster, _) = split(store.0);
        let transfer = || Request::new(vec![Op::add("a", 1), Op::add("z", -1)]);
        (0..12).for_each(|at| _ = cluster.route(STORES[at % 3], transfer()));
        let keep_busy = |cluster: &mut Cluster| {
            let end = cluster.now() + TIMEOUT / 2;
            while cluster.now() < end {
                cluster.wait_for("a transfer", Cluster::poll).1.expect("no transfer fails");
                cluster.route(S1, transfer());
            }
        };
        keep_busy(&mut cluster);

        for ops in [vec![Op::get("z")], vec![Op::get("a"), Op::get("z")], vec![Op::add("z", 0)]] {
            let answer = begin(&mut cluster, store, |it, done| {
                it.execute([(Request::new(ops.clone()), done)]);
            });
            keep_busy(&mut cluster);
            assert!(matches!(answer.try_recv(), Ok(Ok(_))), "{ops:?} through {store:?}");
        }

        let script = Program::new(transfer().ops, Vec::new(), true);
        let answer = begin(&mut cluster, store, |it, done| it.run_program(script.clone(), done));
        keep_busy(&mut cluster);
        answer.try_recv().expect("the script has ended").expect("it has succeeded");

        let backup = begin(&mut cluster, store, KvService::backup);
        keep_busy(&mut cluster);
        let backup = parking_lot::Mutex::new(backup.try_recv().expect("the backup has ended").ok());
        let data = begin(&mut cluster, store, |_, done| backup.lock().take().unwrap().load(done));
        let data = cluster.wait_for("its data", |_| data.try_recv().ok()).unwrap();
        let [a, z] = [b"a", b"z"].map(|key| data.get(Cf::Default, key).unwrap().to_vec());
        assert_eq!(z, [&b"-"[..], &a].concat());
    }
}

#[test]
fn overload_makes_requests_wait_for_longer_than_their_timeout() {
    let (mut cluster, _) = split(1);
    cluster.sim_mut().unwrap().world_mut().set_sync(ms(12)..ms(13));
    let wide = vec![pair("a", "z"); 1024].concat();

    let answers = together(&mut cluster, vec![wide; 50]);
    assert_eq!(answers.iter().find_map(|(answer, _)| answer.clone().err()), None);
    let longest = answers.iter().map(|(_, time)| *time).max().unwrap();
    assert!(longest > TIMEOUT, "this is no overload: {longest} us");
    cluster.must_get("z", (50 * 1024).to_string());
}

fn watch(keys: &[&'static str], token: i64) -> Request {
    let ops = |&key: &&'static str| [Op::exists(key), Op::Watch { key: key.into(), token }];
    Request::new(keys.iter().flat_map(ops).collect())
}

/// Watches keys, and returns the checks of an `EXEC`.
fn checks(cluster: &mut Cluster, keys: &[&'static str]) -> Request {
    let results = cluster.route_within(S2, watch(keys, 1), TIMEOUT).expect("it succeeds").results;
    let check = |(&key, results): (&&'static str, &[OpResult])| match results[1] {
        OpResult::Integer(token) => Op::unwritten(key, token),
        _ => panic!("{results:?}"),
    };
    Request::new(keys.iter().zip(results.chunks(2)).map(check).collect())
}

#[test]
fn a_watch_takes_one_entry_in_each_region() {
    let (mut cluster, [left, _, right]) = split(1);
    let expected = [left, right].map(|region| entries(&cluster, region) + 1);
    let checks = checks(&mut cluster, &["z", "a"]);
    assert_eq!([left, right].map(|region| entries(&cluster, region)), expected);

    cluster.must_put("a", "written");
    assert_eq!(cluster.request(checks).results, [true, false].map(OpResult::Exists));
}

/// Returns a cluster in which `h` and `z` stay locked, because the region of `a` is lost.
fn with_stuck_locks() -> Cluster {
    let (mut cluster, [home, h, p]) = split(1);
    [S1, S2].into_iter().for_each(|store| cluster.must_remove_peer(home, store));
    [h, p].into_iter().for_each(|region| cluster.must_transfer_leader(region, S1));
    cluster.run_for(ms(1000));

    let committed = entries(&cluster, home) + 2;
    cluster.route(S1, Request::new([pair("a", "h"), pair("a", "z")].concat()));
    let end = cluster.now() + TIMEOUT;
    while entries(&cluster, home) < committed && cluster.now() < end {
        cluster.run_for(10);
    }
    cluster.crash_server(S3);
    cluster.run_for(4 * TIMEOUT);
    assert!(cluster.poll().is_some_and(|(_, answer)| answer.is_err()));
    cluster
}

#[test]
fn a_key_that_stays_locked_only_fails_the_requests_that_need_it() {
    let innocent = vec![pair("i", "q"); 40];
    let requests = [vec![pair("h", "y"), pair("j", "z")], innocent].concat();
    for (at, (answer, time)) in together(&mut with_stuck_locks(), requests).into_iter().enumerate()
    {
        match at {
            0 | 1 => assert_eq!(answer, Err(Error::Locked)),
            _ => assert!(answer.is_ok() && time < TIMEOUT / 3, "{answer:?} after {time} us"),
        }
    }
}

#[test]
fn a_watch_that_is_retried_hides_no_write_from_another() {
    let mut cluster = with_stuck_locks();
    cluster.route(S1, watch(&["i", "z"], 2));
    cluster.run_for(ms(20));

    let checks = checks(&mut cluster, &["i"]);
    cluster.must_put("i", "written");
    cluster.run_for(TIMEOUT);
    assert_eq!(cluster.request(checks).results, [OpResult::Exists(false)]);
}

#[test]
fn no_region_is_locked_whole_while_another_has_just_failed() {
    let (mut cluster, [healthy, lost, _]) = split(1);
    let before = entries(&cluster, healthy);
    cluster.add_filter(Drop(Which::all().region(lost)));

    let backup = begin(&mut cluster, S1, KvService::backup);
    let flush = begin(&mut cluster, S2, |it, done| it.execute([(Op::DeleteAll.into(), done)]));
    cluster.run_for(5 * TIMEOUT);
    assert!(matches!(backup.try_recv(), Ok(Err(_))));
    assert!(matches!(flush.try_recv(), Ok(Err(why)) if !why.is_unknown()));
    assert_eq!(entries(&cluster, healthy), before);
}

#[test]
fn a_culprit_that_is_not_the_longest_request_is_found_by_halving() {
    let (mut cluster, [home, ..]) = split(1);
    cluster.must_put("b", vec![b'v'; VALUE_BYTES_MAX / 8]);
    let mut requests = vec![vec![pair("a", "z"); 25].concat(); 64];
    requests[20] = [pair("a", "z"), vec![Op::get("b"); 40]].concat();

    let before = entries(&cluster, home);
    assert!(together(&mut cluster, requests).iter().all(|(answer, _)| answer.is_ok()));
    assert!(entries(&cluster, home) - before < 64, "alone, each would take two");
    cluster.must_get("z", (63 * 25).to_string());
}

#[test]
fn a_script_that_waits_for_a_lock_holds_up_no_other_on_its_free_keys() {
    let mut cluster = with_stuck_locks();
    let [_, free] = [pair("h", "q"), vec![Op::add("q", 1)]].map(|ops| {
        let script = Program::new(ops, Vec::new(), true);
        begin(&mut cluster, S1, |it, done| it.run_program(script.clone(), done))
    });
    cluster.run_for(TIMEOUT / 2);
    assert_eq!(free.try_recv().unwrap().unwrap().results, [OpResult::Integer(1)]);
}
