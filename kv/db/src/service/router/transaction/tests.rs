//! Compares many regions with one: the same requests must get the same responses, and leave the same
//! data. Meanwhile, transactions compete, regions split and merge, and coordinators die.

mod requests;

use std::collections::BTreeMap;

use fastrand::Rng;

use super::*;
use crate::command::{Cf, Condition, Session, VALUE_BYTES_MAX};
use crate::machine::tests::rig::{FIRST, Rig};
use crate::service::router::cut::Map;

/// A transaction, with the steps that it has asked for and the answers so far.
struct Running {
    transaction: Transaction,
    asked: Vec<(RegionId, Bytes)>,
    answers: Vec<Answer>,
}

struct Client {
    /// The request for the many regions, and its twin for the one. `None` for a merge.
    requests: Option<[Request; 2]>,
    running: Option<Running>,
}

struct Model {
    seed: u64,
    rng: Rng,
    many: Rig,
    one: Rig,
    /// Expired keys are deleted at different times, so they can't be counted.
    keys_expire: bool,
    releases: Vec<Release>,
    seen: BTreeMap<&'static str, usize>,
}

impl Running {
    fn new(request: Request, purpose: Purpose, shares: Vec<Share>) -> Running {
        let transaction = Transaction::new(request, purpose, shares);
        let transaction = match purpose {
            Purpose::Request => transaction.following_splits(),
            _ => transaction,
        };
        Running { transaction, asked: Vec::new(), answers: Vec::new() }
    }
}

impl Model {
    fn new(seed: u64) -> Model {
        Model {
            seed,
            rng: Rng::with_seed(seed),
            many: Rig::new(),
            one: Rig::new(),
            keys_expire: !seed.is_multiple_of(3),
            releases: Vec::new(),
            seen: BTreeMap::new(),
        }
    }

    fn note(&mut self, what: &'static str) {
        *self.seen.entry(what).or_default() += 1;
    }

    /// Runs clients in a random order until all are done.
    fn run(&mut self, mut clients: Vec<Client>) {
        for _ in 0..20_000 {
            if clients.is_empty() {
                return;
            }
            let at = self.rng.usize(..clients.len());
            if self.turn(&mut clients[at]) {
                clients.swap_remove(at);
            }

            if !self.releases.is_empty() && self.rng.bool() {
                let at = self.rng.usize(..self.releases.len());
                let (ticket, verdict) = self.releases.swap_remove(at);
                self.many.finish(ticket, verdict);
            }
            if self.rng.u8(..8) == 0 {
                let region = self.rng.choice(self.many.ids()).unwrap();
                self.many.keep_up(region, self.rng.u8(..8) == 0);
            }
        }
        panic!("seed {}: no progress", self.seed);
    }

    /// Applies one entry for a client, and returns whether it's done.
    fn turn(&mut self, client: &mut Client) -> bool {
        let outcome = match (&mut client.running, &client.requests) {
            (Some(running), _) => self.advance(running),
            (running, Some([request, _])) => self.begin(request, running),
            (None, None) => unreachable!("a merge isn't retried"),
        };
        let Some(answer) = outcome else { return false };
        client.running = None;

        match &client.requests {
            None => self.note(if answer.is_ok() { "merge" } else { "failed merge" }),
            Some(_) if answer.as_ref().is_err_and(|why| why.allows_retry(false)) => return false,
            Some([_, twin]) => self.compare(twin, answer),
        }
        true
    }

    fn begin(&mut self, request: &Request, running: &mut Option<Running>) -> Option<Answer> {
        let directory = self.many.directory();
        let map = Map(&directory);
        let regions = directory.has_begun().then(|| map.regions(&request.ops)).flatten();
        let only = if directory.has_begun() {
            regions.as_deref().and_then(cut::only_region)
        } else {
            Some(FIRST)
        };
        if let Some(region) = only {
            let answer = self.many.run(region, request.clone());
            return Some(self.after(region, answer));
        }

        let shares = map.cut(&request.ops, None);
        // Only a session needs a certain home.
        let homes = if request.session.is_some() { 1 } else { shares.len() };
        let home = shares[self.rng.usize(..homes)].region;
        let mut new = Running::new(request.clone(), Purpose::Request, shares);
        if regions.is_some() && self.rng.u8(..4) > 0 {
            new.transaction = new.transaction.at_once(home, 0);
        }
        *running = Some(new);
        None
    }

    fn advance(&mut self, running: &mut Running) -> Option<Answer> {
        let Running { transaction, asked, answers } = running;
        if let Some((region, body)) = asked.get(answers.len()) {
            let step = Step::decode(body).unwrap().unwrap();
            if matches!(step, Step::Try { .. }) {
                self.note("try");
            }
            let answer = self.many.step(*region, step);
            answers.push(self.after(*region, answer));
        }
        if answers.len() < asked.len() {
            return None;
        }

        let next = transaction.step(std::mem::take(answers), self.rng.u8(..50) == 0);
        if transaction.has_conflict {
            self.note("ordered");
        }
        let releases = transaction.take_releases();
        match self.rng.u8(..5) {
            0 if !releases.is_empty() => self.note("lost release"),
            _ => self.releases.extend(releases),
        }

        match next {
            Next::Ask(steps) => *asked = steps,
            Next::Consent(_) => unreachable!("no merge is automatic here"),
            Next::Cut => {
                self.note("cut again");
                transaction.cut_again(&Map(&self.many.directory()));
                asked.clear();
            }
            Next::Done(answer) => {
                self.note(match transaction.generation {
                    None => "home first",
                    Some(0) => "parallel",
                    Some(_) => "later generation",
                });
                return Some(answer);
            }
            Next::Aborted(why) => return Some(Err(why)),
        }
        None
    }

    /// Sometimes lets a leader lose its patience with what is in a request's way.
    fn after(&mut self, region: RegionId, answer: Answer) -> Answer {
        match &answer {
            Err(Error::Refused(Refusal::EpochNotMatch { .. })) => self.note("stale cut"),
            Err(Error::Locked) if self.rng.u8(..4) == 0 => _ = self.many.keep_up(region, true),
            _ => {}
        }
        answer
    }

    /// Executes a request in the one region, at the moment at which it has committed in the many.
    fn compare(&mut self, request: &Request, mut answer: Answer) {
        let mut expected = self.one.run(FIRST, request.clone());
        for response in [&mut answer, &mut expected].into_iter().flatten() {
            for (op, result) in request.ops.iter().zip(&mut response.results) {
                let counts_expired = matches!(op, Op::DeleteAll | Op::DeleteExpired { .. });
                if let (true, OpResult::Count(count)) = (counts_expired && self.keys_expire, result)
                {
                    *count = 0;
                }
            }
        }

        let results = expected.iter().flat_map(|response| &response.results);
        if results.filter_map(OpResult::exceeded).count() > 0 {
            let is_partial = request.partial && request.session.is_none();
            self.note(if is_partial { "full, partial" } else { "full, whole" });
        }
        let brief = |answer: &Answer| {
            let result =
                |result: &OpResult| format!("{result:?}").chars().take(200).collect::<String>();
            format!("{:?}", answer.as_ref().map(|it| Vec::from_iter(it.results.iter().map(result))))
        };
        assert!(
            answer == expected,
            "seed {}: {request:?}\nmany: {}\none: {}",
            self.seed,
            brief(&answer),
            brief(&expected)
        );
    }

    fn compare_data(&mut self) {
        self.many.settle();
        self.one.settle();
        assert!(self.many.pairs() == self.one.pairs(), "seed {}: the data differs", self.seed);
    }

    fn merge(&mut self) -> Option<Client> {
        let directory = self.many.directory();
        let rows: Vec<_> = directory.live().skip(1).collect();
        let pair = self.rng.choice(rows.windows(2))?;

        let shares = pair.iter().map(|row| Share::empty(&row.region)).collect();
        let running = Running::new(Request::default(), Purpose::Merge, shares);
        Some(Client { requests: None, running: Some(running) })
    }

    fn pass_time(&mut self) {
        self.many.now += self.rng.u64(..8);
        self.one.now = self.many.now;
        let region = self.rng.choice(self.many.ids()).unwrap();
        _ = self.many.run(region, Op::DeleteExpired { limit: 2 });
    }

    /// Returns a request for each side, sometimes as this command of their sessions.
    fn twins(&mut self, ops: Vec<Op>, sessions: [u64; 2], sequence: u64) -> [Request; 2] {
        let (has_session, partial) = (self.rng.bool(), self.rng.bool());
        sessions.map(|id| Request {
            session: has_session.then_some(Session::Command { id, sequence }),
            partial,
            ..Request::new(ops.clone())
        })
    }

    fn open_sessions(&mut self) -> [u64; 2] {
        [self.many.open_session(), self.one.open_session()]
    }
}

fn client(requests: [Request; 2]) -> Client {
    Client { requests: Some(requests), running: None }
}

fn random_run(seed: u64) -> BTreeMap<&'static str, usize> {
    let mut model = Model::new(seed);
    let mut sessions: [Option<[u64; 2]>; 3] = [None; 3];
    let mut last: [Option<[Request; 2]>; 3] = Default::default();
    for round in 1..=40 {
        if model.rng.u8(..3) == 0 {
            model.many.reserve(requests::key(&mut model.rng));
        }
        let mut clients = Vec::from_iter((round % 4 == 0).then(|| model.merge()).flatten());

        for at in 0..model.rng.usize(1..=3) {
            if model.rng.u8(..4) > 0 || last[at].is_none() {
                // A lock that was left on the whole first region would refuse a new session.
                let ids = *sessions[at].get_or_insert_with(|| {
                    model.many.keep_up(FIRST, /* overdue */ true);
                    model.open_sessions()
                });
                let ops = requests::ops(&mut model.rng, &mut model.one);
                last[at] = Some(model.twins(ops, ids, round));
            }
            clients.extend(last[at].clone().map(client));
        }
        model.run(clients);

        if model.keys_expire {
            model.pass_time();
        }
        if round % 10 == 0 {
            model.compare_data();
        }
    }
    model.seen
}

#[test]
fn many_regions_answer_like_one() {
    let seeds = std::env::var("MODEL_SEEDS").map_or(40, |seeds| seeds.parse().unwrap());
    let mut seen: BTreeMap<&str, usize> = BTreeMap::new();
    for (what, count) in (0..seeds).flat_map(random_run) {
        *seen.entry(what).or_default() += count;
    }

    let ways = ["parallel", "ordered", "try", "merge", "failed merge", "stale cut", "cut again"];
    for what in ways.into_iter().chain(["lost release", "home first", "later generation"]) {
        assert!(seen.get(what).is_some_and(|count| *count >= 10), "{what} is too rare: {seen:?}");
    }
}

#[test]
fn many_regions_fill_a_response_like_one() {
    const LARGE: [&str; 5] = ["a", "b", "c", "d", "e"];
    let mut model = Model::new(0);
    for (key, quarters) in LARGE.into_iter().zip([4, 3, 4, 1, 4]) {
        let put = Op::put(key, vec![b'v'; VALUE_BYTES_MAX / 4 * quarters]);
        model.many.op(put.clone());
        model.one.op(put);
    }
    for key in ["b", "c", "e"] {
        model.many.split(key);
    }
    let sessions = model.open_sessions();

    for sequence in 1..=40 {
        let rng = &mut model.rng;
        let mut ops = vec![Op::add("a+", 1)];
        for _ in 0..rng.usize(4..12) {
            let (cf, key) = (Cf::Default, Bytes::from(rng.choice(LARGE).unwrap()));
            ops.push(match rng.u8(..7) {
                0 => Op::add([&key[..], b"+"].concat(), 1),
                1 => Op::Check { key, value: None, expires: -2, dependent: 1 },
                2 => {
                    let (value, condition) = (Bytes::new(), Condition::IfAbsent);
                    Op::Put { cf, key, value, condition, return_old: true }
                }
                _ => Op::Get { cf, key },
            });
        }
        if rng.u8(..3) == 0 {
            let (start, end, reverse) = (Bytes::new(), Bytes::new(), rng.bool());
            ops.push(Op::Scan { cf: Cf::Default, start, end, limit: 9, reverse, keys_only: false });
        }
        ops.push(Op::add("e+", 1));

        let twins = model.twins(ops, sessions, sequence);
        let is_retried = twins[0].session.is_some();
        model.run(vec![client(twins.clone())]);
        model.run(Vec::from_iter(is_retried.then(|| client(twins))));
    }

    model.compare_data();
    for what in ["full, partial", "full, whole"] {
        assert!(model.seen.get(what).is_some_and(|count| *count >= 3), "{:?}", model.seen);
    }
}

/// Returns a transaction on the keys `a` and `x`, which has got answers to this many asks.
fn transfer(rig: &mut Rig, asks: usize) -> Transaction {
    let request = Request::new(vec![Op::add("a", -1), Op::add("x", 1)]);
    let directory = rig.directory();
    let shares = Map(&directory).cut(&request.ops, None);

    let mut transaction = Transaction::new(request, Purpose::Request, shares);
    let mut next = transaction.step(Vec::new(), false);
    for _ in 0..asks {
        let Next::Ask(steps) = next else { panic!("{next:?}") };
        let answers = steps.iter().map(|(region, body)| rig.apply(*region, body)).collect();
        next = transaction.step(answers, false);
    }
    transaction
}

#[test]
fn locks_stay_if_the_outcome_of_the_commit_is_unknown() {
    let mut transaction = transfer(&mut Rig::halves().0, 2);
    let unknown = Error::from(raftstore::Unknown::Deadline);
    assert_eq!(transaction.step(vec![Err(unknown.clone())], true), Next::Done(Err(unknown)));
    assert_eq!(transaction.take_releases(), []);
}

#[test]
fn locks_are_discarded_if_the_commit_has_certainly_failed() {
    let lost = Ok(Response { results: vec![OpResult::Exists(false)] });
    for answer in [lost, Err(Refusal::Timeout.into())] {
        let mut transaction = transfer(&mut Rig::halves().0, 2);
        assert!(matches!(transaction.step(vec![answer], false), Next::Aborted(_)));
        let verdicts = transaction.take_releases().into_iter().map(|(_, verdict)| verdict);
        assert!(verdicts.eq([None, None]));
    }
}

#[test]
fn an_unknown_or_invalid_answer_to_a_lock_aborts() {
    let short = Ok(Response { results: vec![OpResult::Integer(9)] });
    let unknown = Err(raftstore::Unknown::LeaderLost.into());
    for (answer, why) in [
        (unknown, Refusal::Timeout.into()),
        (short, mismatch()),
        (Ok(Response::default()), mismatch()),
    ] {
        let mut transaction = transfer(&mut Rig::halves().0, 1);
        let home = transaction.id().unwrap();
        assert_eq!(transaction.step(vec![answer], false), Next::Aborted(why));
        assert_eq!(transaction.take_releases(), [(home, None)]);
    }
}

/// Runs a request with all locks at once, and returns how many commits it has waited for.
fn commits_in_a_row(rig: &mut Rig, ops: Vec<Op>) -> usize {
    let shares = Map(&rig.directory()).cut(&ops, None);
    let home = shares[0].region;
    let mut transaction =
        Transaction::new(Request::new(ops), Purpose::Request, shares).at_once(home, 0);

    let (mut answers, mut commits) = (Vec::new(), 0);
    while let Next::Ask(steps) = transaction.step(answers, false) {
        answers = steps.iter().map(|(region, body)| rig.apply(*region, body)).collect();
        commits += 1;
    }
    rig.settle();
    commits
}

#[test]
fn a_transaction_takes_two_commits_and_one_more_for_all_failed_checks() {
    let (mut rig, ..) = Rig::halves();
    assert_eq!(commits_in_a_row(&mut rig, vec![Op::add("a", 1), Op::add("x", 1)]), 2);

    let check = Op::Check { key: "a".into(), value: Some("1".into()), expires: -1, dependent: 2 };
    let rivals = vec![[check, Op::add("a", 1), Op::add("x", 1)]; 20];
    assert_eq!(commits_in_a_row(&mut rig, rivals.concat()), 3);
    assert_eq!(rig.text(), "a=2 x=2");
}
