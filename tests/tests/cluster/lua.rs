//! Scripts on simulated clusters.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use crossbeam::channel::Receiver;
use harness::cluster::Cluster;
use harness::filter::{Drop, Which};
use harness::sim::{Time, ms};
use kv_db::redis::script::Script;
use kv_db::{Answer, KvCallback, Op, OpResult, Program, Request};
use raftstore::{RegionId, StoreId};

const STORES: [StoreId; 3] = [StoreId(1), StoreId(2), StoreId(3)];

/// Moves 1 between two accounts, counts its own runs, and returns a ticket and the sum of all
/// accounts. It only names the accounts that it changes, and uses no `INCR`.
const TRANSFER: &str = "
    local function add(key, delta)
        local sum = (redis.call('get', key) or 0) + delta
        redis.call('set', key, sum)
        return sum
    end
    add(KEYS[1], -1)
    add(KEYS[2], 1)
    add('runs ' .. ARGV[1], 1)
    local sum = 0
    for _, balance in ipairs(redis.call('mget', 'a', 'h', 'p', 'x')) do sum = sum + (balance or 0) end
    return {ok = add('tickets', 1) .. ' ' .. sum}";

const INCREMENT: &str = "
    local next = (redis.call('get', 'hot') or 0) + 1
    redis.call('set', 'hot', next)
    return {ok = next .. ''}";

fn send(cluster: &mut Cluster, to: StoreId, program: &Program) -> Option<Receiver<Answer>> {
    let mut receiver = None;
    cluster.with_service(to, &mut |service| {
        let (callback, answer) = KvCallback::pair();
        service.run_program(program.clone(), callback);
        receiver = Some(answer);
    });
    receiver
}

/// Returns the numbers in a script's status reply.
fn numbers(results: &[OpResult]) -> Vec<i64> {
    let [OpResult::Value(Some(reply))] = results else { panic!("{results:?}") };
    let words = str::from_utf8(reply).expect("text").split_whitespace();
    words.map(|word| word.parse().unwrap_or_else(|_| panic!("{reply:?}"))).collect()
}

fn number(cluster: &mut Cluster, key: impl Into<Bytes>) -> i64 {
    cluster.get(key).map_or(0, |text| String::from_utf8_lossy(&text).parse().expect("a number"))
}

fn ready_cluster(seed: u64) -> Cluster {
    let mut cluster = Cluster::sim(3, seed);
    // The history doesn't have the writes of scripts.
    cluster.ignore_history();
    cluster.must_put("ready", "yes");
    cluster
}

/// Clients that send [`TRANSFER`], and what they were told.
#[derive(Default)]
struct Bank {
    /// For each call in flight: its number, and the highest ticket before it was sent.
    waiting: Vec<(u32, i64, Receiver<Answer>)>,
    calls: u32,
    tickets: BTreeSet<i64>,
    /// How often each call must have run, unless its outcome is unknown.
    runs: BTreeMap<u32, Option<i64>>,
}

impl Bank {
    fn run_for(&mut self, cluster: &mut Cluster, rng: &mut fastrand::Rng, time: Time) {
        let until = cluster.now() + time;
        while cluster.now() < until {
            if self.waiting.len() < 6 {
                self.call(cluster, rng);
            }
            // Plain writes to the same accounts.
            if rng.u8(..8) == 0 {
                let transfer = Request::new(vec![Op::add("h", 1), Op::add("p", -1)]);
                cluster.route(STORES[rng.usize(..3)], transfer);
            }
            cluster.run_for(rng.u64(..ms(20)));
            self.collect();
        }
    }

    fn call(&mut self, cluster: &mut Cluster, rng: &mut fastrand::Rng) {
        self.calls += 1;
        let keys = [(); 2].map(|()| ["a", "h", "p", "x"][rng.usize(..4)].into());
        let program = Program::eval(TRANSFER, keys.into(), vec![self.calls.to_string().into()]);
        let floor = self.tickets.last().copied().unwrap_or(0);
        let answer = send(cluster, STORES[rng.usize(..3)], &program);
        self.waiting.extend(answer.map(|answer| (self.calls, floor, answer)));
    }

    fn collect(&mut self) {
        for (call, floor, answer) in self.waiting.extract_if(.., |it| !it.2.is_empty()) {
            let runs = match answer.recv().expect("it has arrived") {
                Ok(response) => {
                    let [ticket, sum] = numbers(&response.results)[..] else { panic!("two") };
                    assert_eq!(sum, 0, "call {call} has seen half a transfer");
                    assert!(ticket > floor, "call {call} has read stale data");
                    assert!(self.tickets.insert(ticket), "call {call} repeats a ticket");
                    Some(1)
                }
                Err(why) => (!why.is_unknown()).then_some(0),
            };
            self.runs.insert(call, runs);
        }
    }
}

fn cause_fault(cluster: &mut Cluster, rng: &mut fastrand::Rng, store: StoreId) {
    let key = ["c", "m", "s", "w"][rng.usize(..4)];
    match rng.u8(..6) {
        0 => cluster.crash_server(store),
        1 => cluster.stop_server(store),
        2 => cluster.isolate(store),
        3 => {
            let region = cluster.get_region(key).id;
            cluster.with_service(store, &mut |it| it.merge(region, KvCallback::new(drop)));
        }
        4 if cluster.get_regions().len() > 1 => {
            cluster.with_service(store, &mut |it| it.split(key.into(), KvCallback::new(drop)));
        }
        _ => {}
    }
}

/// Odd seeds have several regions.
#[test]
fn scripts_are_atomic_and_run_at_most_once_under_faults() {
    let seeds = std::env::var("SUITE_SEEDS").map_or(2, |seeds| seeds.parse().unwrap());
    let mut outcomes = BTreeMap::<Option<i64>, u32>::new();
    for seed in 0..seeds {
        let mut cluster = ready_cluster(seed);
        let rng = &mut fastrand::Rng::with_seed(seed);
        if seed % 2 == 1 {
            cluster.must_split("m");
            cluster.must_split("s");
        }

        let mut bank = Bank::default();
        for _ in 0..5 {
            bank.run_for(&mut cluster, rng, ms(500));
            let store = STORES[rng.usize(..3)];
            cause_fault(&mut cluster, rng, store);
            bank.run_for(&mut cluster, rng, ms(1000));

            cluster.heal();
            if !cluster.is_running(store) {
                cluster.start_server(store);
            }
        }
        cluster.wait_for("all calls to end", |_| {
            bank.collect();
            bank.waiting.is_empty().then_some(())
        });
        // A call whose outcome is unknown may still be on its way through a queue.
        cluster.run_for(ms(10_000));

        let mut total = 0;
        for (call, expected) in bank.runs {
            let runs = number(&mut cluster, format!("runs {call}"));
            assert!(expected.map_or(runs <= 1, |it| it == runs), "seed {seed}: {call}, {runs}");
            *outcomes.entry(expected).or_default() += 1;
            total += runs;
        }
        assert_eq!(number(&mut cluster, "tickets"), total, "seed {seed}");
        assert!(bank.tickets.len() > 10, "seed {seed}: {:?}", bank.tickets);
        cluster.must_agree_in_all_regions();
    }
    println!("{outcomes:?}");
    assert_eq!(outcomes.len(), 3, "calls must succeed, be refused and stay unknown: {outcomes:?}");
}

fn last_index(cluster: &mut Cluster) -> u64 {
    let leader = cluster.wait_leader();
    (**cluster).status(leader, RegionId::FIRST).expect("a leader").last
}

/// The key is their only one, or not their smallest, or one that they don't name.
#[test]
fn scripts_for_a_hot_key_share_their_log_entries() {
    for (has_own, is_named) in [(false, true), (true, true), (false, false)] {
        let mut cluster = ready_cluster(1);
        let before = last_index(&mut cluster);
        let call = |number: usize| {
            let own = has_own.then(|| format!("a{number}").into());
            let keys = is_named.then(|| "hot".into()).into_iter().chain(own).collect();
            send(&mut cluster, STORES[number % 3], &Program::eval(INCREMENT, keys, Vec::new()))
        };
        let answers: Vec<_> = (0..60).flat_map(call).collect();

        cluster.wait_for("the answers", |_| answers.iter().all(Receiver::is_full).then_some(()));
        let told = answers.iter().flat_map(|it| numbers(&it.recv().unwrap().unwrap().results));
        assert_eq!(told.collect::<BTreeSet<_>>(), (1..=60).collect());
        assert!(last_index(&mut cluster) - before <= 6);
    }
}

/// Returns the program of a computed command whose first arguments are this many keys.
fn computed(line: &'static str, keys: usize) -> Program {
    let args: Vec<Bytes> = line.split(' ').map(Bytes::from).collect();
    let mut ops = Vec::new();
    let scripts = vec![(Script::add_slot(&mut ops), Script::command(args[1..=keys].into(), args))];
    Program::new(ops, scripts, /* is_transaction */ false)
}

#[test]
fn a_counter_can_be_renamed_while_another_store_keeps_adding_to_it() {
    rename_busy_counter(computed("RENAME hot a", 2));
    let source = "return redis.call('RENAME', KEYS[1], KEYS[2])";
    rename_busy_counter(Program::eval(source, vec!["hot".into(), "a".into()], Vec::new()));
}

fn rename_busy_counter(rename: Program) {
    let mut cluster = ready_cluster(1);
    let (right, left) = (cluster.must_split("c").id, cluster.get_region("a").id);
    cluster.must_transfer_leader(left, STORES[0]);
    cluster.must_transfer_leader(right, STORES[1]);
    cluster.must_put("hot", "0");
    let add = computed("INCRBYFLOAT hot 1", 1);

    let mut answers = Vec::new();
    while !answers.get(20).is_some_and(Receiver::is_full) {
        let program = if answers.len() == 20 { &rename } else { &add };
        answers.push(send(&mut cluster, STORES[1], program).expect("it runs"));
        cluster.run_for(200);
    }

    cluster.wait_for("the answers", |_| answers.iter().all(Receiver::is_full).then_some(()));
    answers.iter().for_each(|it| drop(it.recv().expect("it has ended").expect("it has succeeded")));
    assert_eq!(number(&mut cluster, "a") + number(&mut cluster, "hot"), answers.len() as i64 - 1);
}

#[test]
fn waiting_scripts_follow_their_keys_through_a_merge() {
    let mut cluster = ready_cluster(1);
    let [_, right] = ["a", "c"].map(|key| cluster.must_split(key).id);
    let increment = Program::eval(INCREMENT, vec!["hot".into()], Vec::new());
    cluster.with_service(STORES[0], &mut |it| it.merge(right, KvCallback::new(drop)));

    let mut answers = Vec::new();
    for _ in 0..1000 {
        answers.push(send(&mut cluster, STORES[0], &increment).expect("it runs"));
        cluster.run_for(500);
    }
    assert_ne!(cluster.get_region("hot").id, right);

    cluster.wait_for("the answers", |_| answers.iter().all(Receiver::is_full).then_some(()));
    answers.iter().for_each(|it| drop(it.recv().unwrap().unwrap()));
    assert_eq!(number(&mut cluster, "hot"), 1000);
}

#[test]
fn computed_commands_from_all_stores_share_their_log_entries() {
    let add = computed("INCRBYFLOAT hot 0.5", 1);
    let mut cluster = ready_cluster(1);
    let before = last_index(&mut cluster);
    let answers: Vec<_> = (0..50).flat_map(|n| send(&mut cluster, STORES[n % 3], &add)).collect();
    cluster.wait_for("the answers", |_| answers.iter().all(Receiver::is_full).then_some(()));

    assert!(answers.iter().all(|it| it.recv().unwrap().is_ok()));
    assert!(last_index(&mut cluster) - before <= 6);
    assert_eq!(number(&mut cluster, "hot"), 25);
}

/// The long one leaves the lane of the others, loses a conflict with them, and must return to it.
#[test]
fn a_long_script_gets_its_turn_in_a_stream_of_short_ones() {
    let mut cluster = ready_cluster(3);
    let [short, long] = [INCREMENT.to_owned(), format!("for i = 1, 3e6 do end {INCREMENT}")]
        .map(|source| Program::eval(source, vec!["hot".into()], Vec::new()));

    let mut answers = Vec::new();
    while !answers.get(20).is_some_and(Receiver::is_full) {
        let program = if answers.len() == 20 { &long } else { &short };
        answers.push(send(&mut cluster, STORES[0], program).expect("it runs"));
        cluster.run_for(100);
    }

    cluster.wait_for("the answers", |_| answers.iter().all(Receiver::is_full).then_some(()));
    let told = answers.iter().flat_map(|it| numbers(&it.recv().unwrap().unwrap().results));
    assert_eq!(told.collect::<BTreeSet<_>>(), (1..=answers.len() as i64).collect());
}

/// Sends a script while all stores increment `hot`, and returns their number and the answer.
fn race(cluster: &mut Cluster, to: StoreId, keys: Vec<Bytes>) -> (i64, Answer) {
    let answer = send(cluster, to, &Program::eval(INCREMENT, keys, Vec::new())).expect("it runs");
    let mut increments = 0;
    loop {
        if let Ok(answer) = answer.try_recv() {
            return (increments, answer);
        }
        cluster.route(STORES[increments as usize % 3], Op::add("hot", 1).into());
        cluster.run_for(100);
        increments += 1;
    }
}

/// The second time, the script runs on another store than the leader of `hot`.
#[test]
fn a_script_gets_its_turn_in_a_stream_of_plain_writes() {
    for is_split in [false, true] {
        let mut cluster = ready_cluster(2);
        if is_split {
            let (right, left) = (cluster.must_split("c").id, cluster.get_region("a").id);
            cluster.must_transfer_leader(left, STORES[0]);
            cluster.must_transfer_leader(right, STORES[1]);
        }

        let mut total = 0;
        for store in STORES {
            let (increments, answer) = race(&mut cluster, store, vec!["a".into(), "hot".into()]);
            answer.unwrap();
            total += increments + 1;
        }
        cluster.run_for(ms(100));
        assert_eq!(number(&mut cluster, "hot"), total);
    }
}

#[test]
fn the_leaders_wall_clock_does_not_decide_the_time_of_a_script() {
    const HOUR: i64 = 3_600_000_000;
    let source = "
        redis.call('set', 'k', 'v', 'exat', ARGV[1] + 60)
        return {ok = redis.call('time')[1] - ARGV[1] .. ' ' .. redis.call('ttl', 'k')}";
    let mut cluster = ready_cluster(3);
    let leader = cluster.wait_leader();
    cluster.sim_mut().unwrap().world_mut().set_clock(leader, HOUR);
    cluster.run_for(ms(3000));

    let now = cluster.sim_mut().unwrap().world().wall_time() / 1_000_000;
    let program = Program::eval(source, Vec::new(), vec![now.to_string().into()]);
    let answer = send(&mut cluster, leader, &program).unwrap();
    let response = cluster.wait_for("the answer", |_| answer.try_recv().ok()).unwrap();
    assert!(matches!(numbers(&response.results)[..], [-1..=1, 59..=61]), "{response:?}");
    cluster.must_get("k", "v");
}

/// Returns a pipeline of a computed command on `hot`, and this operation.
fn beside(op: Op) -> Program {
    let (mut ops, args) = (Vec::new(), ["INCRBYFLOAT", "hot", "1"].map(Bytes::from));
    let scripts =
        vec![(Script::add_slot(&mut ops), Script::command(vec!["hot".into()], args.into()))];
    Program::new([ops, vec![op]].concat(), scripts, /* is_transaction */ false)
}

#[test]
fn plain_commands_get_their_own_results_and_trouble_from_a_shared_commit() {
    let mut cluster = ready_cluster(1);
    let [_, lost] = ["a", "x"].map(|key| cluster.must_split(key).id);
    cluster.add_filter(Drop(Which::all().region(lost)));
    // An idle leader only notices that at its next write.
    cluster.route(STORES[0], Op::put("z", "lost").into());
    cluster.run_for(ms(3000));

    let key = |number| if number == 2 { "z".to_owned() } else { format!("n{number}") };
    let call = |number| send(&mut cluster, STORES[0], &beside(Op::add(key(number), number)));
    let answers: Vec<_> = (0..6).flat_map(call).collect();
    cluster.wait_for("the answers", |_| answers.iter().all(Receiver::is_full).then_some(()));
    for (answer, number) in answers.iter().zip(0..) {
        let own = answer.recv().unwrap().ok().and_then(|mut it| it.results.pop());
        assert_eq!(own, (number != 2).then_some(OpResult::Integer(number)));
    }
    cluster.heal();
}
