//! Sharing a commit is only an optimization. A pipeline is sent at once to one simulated cluster, and in
//! *stretches* to an equal one: each transaction alone, and scripts apart from plain commands.
//!
//! At once, no command may fail that succeeds in stretches, and neither may those of other clients. Nor may
//! it take notably more syncs, log, or bytes between stores. `SHARING_SEEDS=1000..1200` selects other cases.

use std::collections::BTreeSet;

use crossbeam::channel::Receiver;
use fastrand::Rng;
use harness::cluster::Cluster;
use harness::cost::Totals;
use harness::sim::{SimOptions, ms};
use kv_db::{Answer, KvCallback, Op, Program};
use raftstore::StoreId;

use super::bridge::{Client, Server};
use super::wire::{Reply, Words, words};

/// For each request that it saves, sharing may add this much to each of the three logs.
const LOG_SLACK: u64 = 4 << 10;

/// Each request may bring this many bytes of replies from the leader.
const REPLY_SLACK: u64 = 64 << 10;

const LIMITER: &str = "EVAL return(redis.call('incr',KEYS[1])) 1 @hits";
const READER: &str = "EVAL return#redis.call('get',KEYS[1]) 1 @doc%";
const COUNTER: &str = "MULTI|INCR @hits|EXPIRE @hits 600|EXEC";

/// `@` is the letter of a region, and `%` the number of a step, modulo [`DOCS`]. `20*` repeats a command.
const STEPS: [&[&str]; 3] = [
    &[
        "GET @hits",
        "GET @note",
        "GET @doc%",
        "GET @page",
        "MGET @note @note @note @note @note @note @note @note",
        "SET @new% 1",
        "40*SET @new% 1",
        "SET @text LONG",
        "SET @page 1 NX GET",
        "INCR @hits",
        "APPEND @doc% x",
        "MSETNX @doc% 1 @new% 1",
        "MSET anew 1 cnew 1",
        "DEL @new% @old",
        "20*DEL @new%",
        "STRLEN @page",
    ],
    &[
        LIMITER,
        READER,
        "EVAL return#redis.call('get',KEYS[1]) 1 @note",
        "EVAL_RO return(redis.call('get',KEYS[1])) 1 @doc%",
        "EVAL return(redis.call('del',KEYS[1])) 1 @old",
        "EVAL return(('x'):rep(300000)) 1 @hits",
        "INCRBYFLOAT @sum 1",
    ],
    &[
        COUNTER,
        "MULTI|GET @page|INCR @hits|EXEC",
        "MULTI|GET @note|GET @hits|EXEC",
        "MULTI|GET @doc%|EXEC",
        "MULTI|DEL @old|EXEC",
        "MULTI|INCR @hits|INCR chits|EXEC",
    ],
];

const DOCS: usize = 8;

/// The values that exist if a pipeline names them, by the start of their keys.
const VALUES: [(&str, usize); 5] =
    [("old", 1), ("note", 3000), ("doc", 60_000), ("page", 200_000), ("huge", 1_000_000)];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Trouble {
    None,
    FullDisks,
    /// The leader of the keys that begin with `c` is out of memory.
    FullRegion,
    /// Their region has lost its majority this many milliseconds ago. It takes a split cluster.
    LostRegion(u64),
    /// Other clients keep counting the same hits, with scripts or with plain commands.
    Rivals {
        has_scripts: bool,
    },
}

#[derive(Debug)]
struct Case {
    trouble: Trouble,
    /// The regions `a`, `b` and `c` are led by the stores 1, 2 and 4. Otherwise, store 1 leads all keys.
    is_split: bool,
    /// That of the client.
    store: u64,
    steps: Vec<String>,
}

#[test]
fn sharing_never_hurts() {
    let seeds = std::env::var("SHARING_SEEDS").unwrap_or("0..24".to_owned());
    let (first, end) = seeds.split_once("..").expect("SHARING_SEEDS is a range, such as 0..40");
    let (mut saved, mut harms) = (0, Vec::new());
    for seed in first.parse().unwrap()..end.parse().unwrap() {
        let case = Case::draw(&mut Rng::with_seed(seed));
        match case.compare(seed) {
            Ok(requests) => saved += requests,
            Err(harm) => harms.push(format!("seed {seed}: {harm}\n{:.600}", format!("{case:?}"))),
        }
    }
    assert!(harms.is_empty(), "{} cases:\n{}", harms.len(), harms.join("\n\n"));
    assert!(saved > 0, "no pipeline has shared anything");
}

#[test]
fn scripts_that_only_read_leave_a_full_disk_alone() {
    // With several values, the commit wouldn't even fit into the reserve.
    let reader = READER.replace('%', "");
    Case::of(Trouble::FullDisks, 1, "a", &[&reader, "GET @hits"]).compare(0).unwrap();
}

#[test]
fn values_that_scripts_only_read_stay_out_of_the_log() {
    Case::of(Trouble::None, 1, "a", &[READER, "INCR @hits"]).compare(0).unwrap();
}

#[test]
fn a_follower_serves_large_reads_itself() {
    Case::of(Trouble::None, 2, "a", &[LIMITER, "GET @page"]).compare(0).unwrap();
}

#[test]
fn scripts_on_busy_keys_of_several_regions_succeed() {
    let rivals = Trouble::Rivals { has_scripts: true };
    Case::of(rivals, 1, "abc", &[LIMITER, "GET @new%"]).compare(0).unwrap();
}

#[test]
fn a_full_region_only_refuses_its_own_transactions() {
    Case::of(Trouble::FullRegion, 1, "ac", &[COUNTER]).compare(0).unwrap();
}

#[test]
fn large_replies_after_a_transaction_cost_no_further_commits() {
    let steps =
        ["MULTI|INCR ahits|EXEC", "200*SET anew 1", "20*GET ahuge"].map(str::to_owned).into();
    Case { trouble: Trouble::None, is_split: false, store: 1, steps }.compare(0).unwrap();
}

/// What sending a pipeline has led to.
struct Outcome {
    replies: Vec<Reply>,
    failed_rivals: usize,
    requests: usize,
    totals: Totals,
}

impl Case {
    /// Repeats some steps, for one region after the other.
    fn of(trouble: Trouble, store: u64, regions: &str, round: &[&str]) -> Case {
        let rounds = regions.chars().cycle().take(30).enumerate();
        let steps =
            rounds.flat_map(|(at, region)| round.iter().map(move |it| fill(it, region, at)));
        Case { trouble, is_split: regions.len() > 1, store, steps: steps.collect() }
    }

    fn draw(rng: &mut Rng) -> Case {
        let trouble = match rng.u8(..6) {
            0 => Trouble::FullDisks,
            1 => Trouble::FullRegion,
            2 => Trouble::LostRegion([0, 1000][rng.usize(..2)]),
            3 => Trouble::Rivals { has_scripts: rng.bool() },
            _ => Trouble::None,
        };
        let is_split = matches!(trouble, Trouble::LostRegion(_)) || rng.bool();

        // A few steps of at least two kinds, so that no rule hides the lack of another.
        let first = rng.usize(..3);
        let kinds = [first, (first + rng.usize(1..3)) % 3, rng.usize(..3)];
        let round = kinds.map(|kind| STEPS[kind][rng.usize(..STEPS[kind].len())]);
        let (round, stay) = (&round[..rng.usize(2..=3)], rng.usize(1..12));

        let (mut steps, mut region) = (Vec::new(), 'c');
        for at in 0..40 {
            if is_split && at % stay == 0 {
                region = rng.char('a'..='c');
            }
            let step =
                round[if rng.u8(..4) > 0 { at % round.len() } else { rng.usize(..round.len()) }];
            steps.push(fill(step, region, at));
        }
        if rng.u8(..10) == 0 {
            steps.push(format!("20*GET {region}huge"));
        }
        Case { trouble, is_split, store: rng.u64(1..=3), steps }
    }

    /// Returns the number of requests that sharing has saved, or else the harm that it has done.
    fn compare(&self, seed: u64) -> Result<usize, String> {
        let is_plain = |step: &String| !step.starts_with("MULTI") && !is_script(step);
        let is_one_stretch = |one: &String, next: &String| {
            (is_plain(one) && is_plain(next)) || (is_script(one) && is_script(next))
        };
        let stretches = Vec::from_iter(self.steps.chunk_by(is_one_stretch).map(commands));
        let all = stretches.concat();
        let (shared, apart) =
            (self.run(seed, std::slice::from_ref(&all)), self.run(seed, &stretches));

        let mut pairs = shared.replies.iter().zip(&apart.replies);
        if let Some(at) =
            pairs.position(|(one, other)| one.error().is_some() && other.error().is_none())
        {
            return Err(format!("command {at} only fails if it shares: {:?}", shared.replies[at]));
        }
        if shared.failed_rivals > apart.failed_rivals {
            return Err(format!("{} requests of other clients fail", shared.failed_rivals));
        }

        let saved = apart.requests.saturating_sub(shared.requests);
        let log_slack = 3 * LOG_SLACK * (1 + saved as u64);
        let (one, other) = (shared.totals, apart.totals);
        for (what, shared, apart, slack) in [
            ("syncs", one.syncs, other.syncs, other.syncs.min(6)),
            ("bytes of log", one.log_bytes, other.log_bytes, log_slack),
            (
                "bytes between stores",
                one.bytes_sent,
                other.bytes_sent,
                log_slack + REPLY_SLACK * shared.requests as u64,
            ),
        ] {
            if shared > apart + apart / 4 + slack {
                return Err(format!("it takes {shared} {what} instead of {apart}"));
            }
        }
        Ok(saved)
    }

    /// Sends each part to a new cluster, once the one before has its replies.
    fn run(&self, seed: u64, parts: &[Vec<Words>]) -> Outcome {
        let mut cluster = self.cluster(seed);
        let mut rivals = self.rivals();
        let totals = |cluster: &mut Cluster| cluster.sim_mut().unwrap().totals();
        let before = totals(&mut cluster);

        let server = Server { cluster: &mut cluster, store: StoreId(self.store), knows_keys: true };
        let (replies, requests) = server.serve(
            |cluster| rivals.iter_mut().for_each(|rival| rival.go_on(cluster)),
            |mut client: Client| parts.iter().flat_map(|it| client.send_at_once(it)).collect(),
        );

        for rival in &mut rivals {
            cluster.wait_for("a rival", |_| rival.is_idle().then_some(()));
        }
        cluster.run_for(ms(20));
        let failed_rivals = rivals.iter().map(|rival| rival.failures).sum();
        Outcome { replies, failed_rivals, requests, totals: totals(&mut cluster).since(before) }
    }

    fn cluster(&self, seed: u64) -> Cluster {
        let mut cluster = Cluster::simulated(SimOptions {
            // These would take most of the time.
            checkpoint_bytes: 64 << 20,
            log_gc_bytes_limit: 64 << 20,
            image_every: u64::MAX,
            state_every: u64::MAX,
            state_check_ticks: 1 << 20,
            ..SimOptions::new(if self.is_split { 5 } else { 3 }, seed)
        });
        cluster.ignore_history();
        cluster.wait_leader();
        cluster.transfer_leader(StoreId(1));
        if self.is_split {
            ["b", "c"].into_iter().for_each(|key| drop(cluster.must_split(key)));
            for (key, leader, others) in [("a", 1, [4, 5]), ("b", 2, [4, 5]), ("c", 4, [1, 2])] {
                let region = cluster.get_region(key).id;
                others
                    .into_iter()
                    .for_each(|store| cluster.must_remove_peer(region, StoreId(store)));
                cluster.must_transfer_leader(region, StoreId(leader));
            }
        }

        for key in BTreeSet::from_iter(commands(&self.steps).into_iter().flatten()) {
            let size = VALUES.iter().find(|(name, _)| key[1..].starts_with(name.as_bytes()));
            size.into_iter().for_each(|(_, size)| cluster.must_put(key.clone(), vec![b'v'; *size]));
        }
        cluster.run_for(ms(300));
        self.cause_trouble(&mut cluster);
        cluster
    }

    fn cause_trouble(&self, cluster: &mut Cluster) {
        match self.trouble {
            Trouble::None | Trouble::Rivals { .. } => {}
            Trouble::FullDisks => {
                // Only their reserves are left. With a little more, it would be chance which writes fit.
                let is_full = |room| {
                    for store in cluster.stores() {
                        cluster.sim_mut().unwrap().world_mut().limit_disk(store, Some(room));
                    }
                    cluster.run_for(ms(300));
                    cluster.call_command(StoreId(1), Op::put("a", "").into()).is_err()
                };
                assert!([300_000, 200_000, 100_000, 50_000].into_iter().any(is_full));
            }
            Trouble::FullRegion => {
                cluster.sim_mut().unwrap().limit_memory(self.leader('c'), Some(0));
                cluster.run_for(ms(300));
            }
            Trouble::LostRegion(since) => {
                [4, 5].into_iter().for_each(|store| cluster.crash_server(StoreId(store)));
                cluster.run_for(ms(since));
            }
        }
    }

    fn leader(&self, region: char) -> StoreId {
        StoreId(match region {
            'b' if self.is_split => 2,
            'c' if self.is_split => 4,
            _ => 1,
        })
    }

    fn rivals(&self) -> Vec<Rival> {
        let Trouble::Rivals { has_scripts } = self.trouble else { return Vec::new() };
        let rival = |region| Rival {
            store: self.leader(region),
            key: format!("{region}hits"),
            has_scripts,
            answer: None,
            failures: 0,
        };
        "aabbcc".chars().map(rival).collect()
    }
}

fn fill(step: &str, region: char, at: usize) -> String {
    step.replace('@', &region.to_string()).replace('%', &(at % DOCS).to_string())
}

fn is_script(step: &str) -> bool {
    step.starts_with("EVAL") || step.starts_with("INCRBYFLOAT")
}

fn commands(steps: &[String]) -> Vec<Words> {
    let repeat = |line: &str| {
        let (count, line) = line.split_once('*').unwrap_or(("1", line));
        vec![words(&line.replace("LONG", &"t".repeat(20_000))); count.parse().unwrap()]
    };
    steps.iter().flat_map(|step| step.split('|')).flat_map(repeat).collect()
}

/// A client that counts one hit after the other.
struct Rival {
    store: StoreId,
    key: String,
    has_scripts: bool,
    answer: Option<Receiver<Answer>>,
    failures: usize,
}

impl Rival {
    fn is_idle(&mut self) -> bool {
        if let Some(answer) = self.answer.take_if(|answer| !answer.is_empty()) {
            self.failures += usize::from(answer.recv().unwrap().is_err());
        }
        self.answer.is_none()
    }

    fn go_on(&mut self, cluster: &mut Cluster) {
        if !self.is_idle() {
            return;
        }
        cluster.with_service(self.store, &mut |service| {
            let ((callback, answer), key) = (KvCallback::pair(), self.key.clone());
            self.answer = Some(answer);
            if self.has_scripts {
                let source = "return redis.call('incr', KEYS[1])";
                service.run_program(Program::eval(source, vec![key.into()], Vec::new()), callback);
            } else {
                service.execute([(Op::add(key, 1).into(), callback)]);
            }
        });
    }
}
