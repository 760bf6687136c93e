//! Compares the checker with a brute-force search, and makes sure that it finds errors
//! in random histories.

use bytes::Bytes;
use kv_db::{Cf, Op, OpResult, Request, Response};

use super::store::{RequestHistory, StoreModel, check, check_with_log, parts};
use super::{CallId, CallOutcome, Judgement, Model, RecordedCall};

const STEPS: u64 = 100_000;

fn append(key: &str, value: &str) -> Op {
    Op::Append { cf: Cf::Default, key: key.to_owned().into(), value: value.to_owned().into() }
}

fn value(text: &str) -> OpResult {
    OpResult::Value(Some(text.to_owned().into()))
}

const NONE: OpResult = OpResult::Value(None);
const WRITTEN: OpResult = OpResult::Put { written: true, old: None };

fn results(results: impl Into<Vec<OpResult>>) -> Response {
    Response { results: results.into() }
}

/// Records an operation that is complete immediately.
fn one(history: &mut RequestHistory, op: impl Into<Request>, result: OpResult) {
    let call = history.invoke(0, op.into());
    history.answer(call, results([result]));
}

fn is_fine(history: &RequestHistory) -> bool {
    match check(history, STEPS) {
        Judgement::Linearizable { order, .. } => {
            replay(history, &order);
            true
        }
        Judgement::Violation(_) => false,
        Judgement::Undecided { steps } => panic!("undecided after {steps}"),
    }
}

/// Executes the operations in this order, and compares the results.
fn replay(history: &RequestHistory, order: &[usize]) {
    let mut state = StoreModel.begin();
    for &at in order {
        let call = &history.calls()[at];
        let found = StoreModel.apply(&mut state, &call.op);
        if let CallOutcome::Answered { answer, .. } = &call.outcome {
            assert_eq!(found, *answer);
        }
    }
    let answered = history.tally().answered as usize;
    let placed =
        |at: &&usize| matches!(history.calls()[**at].outcome, CallOutcome::Answered { .. });
    assert_eq!(order.iter().filter(placed).count(), answered);
}

// ---- Exhaustive search ----

/// Tries every possible order, with and without operations whose result is unknown.
fn brute_force(history: &RequestHistory) -> bool {
    let calls = history.calls();
    let candidates: Vec<usize> =
        (0..calls.len()).filter(|&at| calls[at].outcome != CallOutcome::Refused).collect();
    any_order(calls, &candidates, &mut Vec::new())
}

fn any_order(
    calls: &[RecordedCall<Request, Response>],
    candidates: &[usize],
    order: &mut Vec<usize>,
) -> bool {
    let answered = |at: usize| matches!(calls[at].outcome, CallOutcome::Answered { .. });
    if !is_legal(calls, candidates, order) {
        return false;
    }
    if candidates.iter().all(|at| order.contains(at) || !answered(*at)) {
        return true;
    }
    for &at in candidates {
        if !order.contains(&at) {
            order.push(at);
            if any_order(calls, candidates, order) {
                return true;
            }
            order.pop();
        }
    }
    false
}

/// Returns whether an order may begin like this.
fn is_legal(
    calls: &[RecordedCall<Request, Response>],
    candidates: &[usize],
    order: &[usize],
) -> bool {
    let returned = |at: usize| match calls[at].outcome {
        CallOutcome::Answered { at, .. } => at,
        _ => u64::MAX,
    };
    let in_time = order.iter().enumerate().all(|(n, &earlier)| {
        let mut later = candidates.iter().filter(|at| !order[..n].contains(at));
        later.all(|&later| calls[earlier].invoked <= returned(later))
    });
    let mut state = StoreModel.begin();
    in_time
        && order.iter().all(|&at| {
            let found = StoreModel.apply(&mut state, &calls[at].op);
            !matches!(&calls[at].outcome, CallOutcome::Answered { answer, .. } if *answer != found)
        })
}

fn random_request(rng: &mut fastrand::Rng) -> Request {
    let key = ["a", "b"][rng.usize(..2)];
    let text = || ["1", "2"][0].to_owned();
    match rng.u8(..9) {
        0 | 1 => Op::get(key).into(),
        2 => Op::put(key, ["1", "2"][rng.usize(..2)]).into(),
        3 => Op::delete(key).into(),
        4 => Op::add(key, 1).into(),
        5 => append(key, "1").into(),
        6 => Op::compare_and_set(key, rng.bool().then(|| text().into()), Some("2".into())).into(),
        7 => Op::scan("", "", 10).into(),
        _ => Request::new(vec![Op::add("a", 1), Op::get("b")]),
    }
}

/// Creates a linearizable history, and then changes or removes some of the results.
fn random_history(rng: &mut fastrand::Rng, calls: usize) -> RequestHistory {
    let mut history = RequestHistory::new();
    let mut state = StoreModel.begin();
    let mut waiting: Vec<(CallId, Request, Option<Response>)> = Vec::new();
    let mut left = calls;
    while left > 0 || !waiting.is_empty() {
        let begins = left > 0 && waiting.len() < 3 && rng.bool();
        if begins || waiting.is_empty() {
            let request = random_request(rng);
            waiting.push((history.invoke(waiting.len(), request.clone()), request, None));
            left -= 1;
            continue;
        }
        let at = rng.usize(..waiting.len());
        let (id, request, answer) = &mut waiting[at];
        match answer.take() {
            None if rng.u8(..8) == 0 => drop(waiting.swap_remove(at)),
            None => *answer = Some(StoreModel.apply(&mut state, request)),
            Some(answer) => {
                match rng.u8(..12) {
                    0 => {}
                    1 | 2 => {
                        let mut other = StoreModel.begin();
                        StoreModel.apply(&mut other, &random_request(rng));
                        history.answer(*id, StoreModel.apply(&mut other, request));
                    }
                    _ => history.answer(*id, answer),
                }
                waiting.swap_remove(at);
            }
        }
    }
    history
}

#[test]
fn agrees_with_trying_every_order() {
    let mut rng = fastrand::Rng::with_seed(5);
    let mut fine = 0;
    for round in 0..3000 {
        let history = random_history(&mut rng, 1 + round % 6);
        let expected = brute_force(&history);
        assert_eq!(is_fine(&history), expected, "{history:#?}");
        fine += usize::from(expected);
    }
    assert!((1000..2700).contains(&fine), "{fine} of 3000 are linearizable");
}

#[test]
fn agrees_with_trying_every_order_for_shuffled_calls_and_a_coarse_clock() {
    let mut rng = fastrand::Rng::with_seed(6);
    for round in 0..1500 {
        let mut calls = random_history(&mut rng, 1 + round % 6).calls().to_vec();
        rng.shuffle(&mut calls);
        let (mut history, unit) = (RequestHistory::new(), rng.u64(1..4));
        for mut call in calls {
            call.invoked /= unit;
            if let CallOutcome::Answered { at, .. } = &mut call.outcome {
                *at /= unit;
            }
            history.push(call);
        }
        assert_eq!(is_fine(&history), brute_force(&history), "{history:#?}");
    }
}

/// Creates a history of one key, in which up to four writes time out. Each takes effect at some later
/// time, or never. Some take effect twice, and some answers are stale.
fn history_with_timeouts(rng: &mut fastrand::Rng) -> RequestHistory {
    let number = |rng: &mut fastrand::Rng| rng.u8(1..5).to_string();
    let write = |rng: &mut fastrand::Rng| match rng.u8(..6) {
        0 => Op::add("k", 1),
        1 | 2 => Op::compare_and_set("k", Some(number(rng).into()), Some(number(rng).into())),
        _ => Op::put("k", number(rng)),
    };

    let (mut history, mut states) = (RequestHistory::new(), vec![StoreModel.begin()]);
    let (mut lost, mut waiting) = (Vec::<Request>::new(), Vec::new());
    for _ in 0..rng.usize(6..=10) {
        if lost.len() < 4 && rng.bool() {
            lost.push(write(rng).into());
            history.invoke(0, lost[lost.len() - 1].clone());
            continue;
        }

        let age = if rng.u8(..6) == 0 { rng.usize(..states.len()) } else { 0 };
        let mut state = states[states.len() - 1 - age].clone();
        for late in rng.choose_multiple(&lost, 2).into_iter().filter(|_| rng.bool()) {
            StoreModel.apply(&mut state, late);
        }
        let request: Request = if rng.u8(..3) == 0 { write(rng) } else { Op::get("k") }.into();
        let answer = StoreModel.apply(&mut state, &request);
        states.push(state);
        waiting.push((history.invoke(1, request), answer));
        if rng.u8(..4) > 0 {
            waiting.drain(..).for_each(|(call, answer)| history.answer(call, answer));
        }
    }
    waiting.into_iter().for_each(|(call, answer)| history.answer(call, answer));
    history
}

#[test]
fn agrees_with_trying_every_order_if_many_writes_time_out() {
    let mut rng = fastrand::Rng::with_seed(7);
    let mut fine = 0;
    for _ in 0..1000 {
        let history = history_with_timeouts(&mut rng);
        let expected = brute_force(&history);
        assert_eq!(is_fine(&history), expected, "{history:#?}");
        // The store's check has shortcuts, which would hide errors of the search.
        let searched = super::check(&StoreModel, &history, STEPS).into_result();
        assert_eq!(searched.is_ok(), expected, "{history:#?}");
        fine += usize::from(expected);
    }
    assert!((400..900).contains(&fine), "{fine} of 1000 are linearizable");
}

// ---- Planted violations ----

#[test]
fn a_stale_read() {
    let mut history = RequestHistory::new();
    one(&mut history, Op::put("x", "1"), WRITTEN);
    one(&mut history, Op::put("x", "2"), WRITTEN);
    let mut stale = history.clone();
    one(&mut history, Op::get("x"), value("2"));
    one(&mut stale, Op::get("x"), value("1"));
    assert!(is_fine(&history));
    let Judgement::Violation(why) = check(&stale, STEPS) else { panic!("a stale read") };
    assert_eq!((why.placed, why.answered), (2, 3));
    assert!(why.stuck[0].contains("here it would be"), "{why}");
}

#[test]
fn reads_stay_ordered_during_a_write() {
    let mut history = RequestHistory::new();
    history.invoke(1, Op::put("x", "new").into());
    one(&mut history, Op::get("x"), NONE);
    one(&mut history, Op::get("x"), value("new"));
    assert!(is_fine(&history), "the write takes effect between the reads, whatever its answer");
    one(&mut history, Op::get("x"), NONE);
    assert!(!is_fine(&history));
}

#[test]
fn a_lost_write() {
    let mut history = RequestHistory::new();
    one(&mut history, Op::add("n", 1), OpResult::Integer(1));
    one(&mut history, Op::add("n", 1), OpResult::Integer(2));
    one(&mut history, Op::add("n", 1), OpResult::Integer(2));
    assert!(!is_fine(&history));
}

/// L2: if the result is unknown, the operation must have been executed at most once, and if it was
/// refused, not at all.
#[test]
fn l2_a_double_apply() {
    let sums = |unknown: bool, sum: &str| {
        let mut history = RequestHistory::new();
        one(&mut history, Op::add("n", 1), OpResult::Integer(1));
        let retried = history.invoke(1, Op::add("n", 1).into());
        if !unknown {
            history.refuse(retried);
        }
        one(&mut history, Op::get("n"), value(sum));
        is_fine(&history)
    };
    assert!(sums(true, "1"), "it did not take effect");
    assert!(sums(true, "2"), "it did");
    assert!(!sums(true, "3"), "it did twice");
    assert!(sums(false, "1"));
    assert!(!sums(false, "2"), "it did though it was refused");
}

/// L2: with an unknown result, the operation can take effect much later, but not before it started.
#[test]
fn l2_an_unknown_operation_can_wait_but_not_come_early() {
    let mut history = RequestHistory::new();
    one(&mut history, Op::get("x"), value("late"));
    history.invoke(1, Op::put("x", "late").into());
    assert!(!is_fine(&history), "it had not been invoked yet");
    let mut history = RequestHistory::new();
    history.invoke(1, Op::put("x", "late").into());
    (0..50).for_each(|_| one(&mut history, Op::get("x"), NONE));
    one(&mut history, Op::get("x"), value("late"));
    assert!(is_fine(&history));
}

#[test]
fn a_reordered_append() {
    let both = |first: &str| {
        let mut history = RequestHistory::new();
        one(&mut history, append("l", "a"), OpResult::Length(1));
        one(&mut history, append("l", "b"), OpResult::Length(2));
        one(&mut history, Op::get("l"), value(first));
        is_fine(&history)
    };
    assert!(both("ab"));
    assert!(!both("ba"), "they did not overlap, so their order is fixed");
}

#[test]
fn half_of_an_atomic_request() {
    let move_one = Request::new(vec![Op::put("x", "1"), Op::put("y", "1")]);
    let pairs = |keys: &[&'static str]| OpResult::Pairs {
        pairs: keys.iter().map(|&key| (key.into(), "1".into())).collect(),
        more: false,
    };
    let seen = |keys: &[&'static str]| {
        let mut history = RequestHistory::new();
        let write = history.invoke(1, move_one.clone());
        one(&mut history, Op::scan("", "", 9), pairs(keys));
        history.answer(write, results([WRITTEN, WRITTEN]));
        is_fine(&history)
    };
    assert!(seen(&[]));
    assert!(seen(&["x", "y"]));
    assert!(!seen(&["x"]), "a reader sees either all of it or nothing");
}

/// Each key is fine on its own, but the two scans disagree about the order of the writes.
#[test]
fn scans_of_two_keys_agree_on_their_order() {
    let pair = |key: &'static str| OpResult::Pairs {
        pairs: vec![(Bytes::from(key), "1".into())],
        more: false,
    };
    let mut history = RequestHistory::new();
    let writes = ["x", "y"].map(|key| history.invoke(1, Op::put(key, "1").into()));
    one(&mut history, Op::scan("", "", 9), pair("x"));
    assert!(is_fine(&history));
    one(&mut history, Op::scan("", "", 9), pair("y"));
    writes.iter().for_each(|&call| history.answer(call, results([WRITTEN])));
    assert!(!is_fine(&history));
}

// ---- Parts and budget ----

#[test]
fn unrelated_keys_are_separate_parts() {
    let mut history = RequestHistory::new();
    for key in ["a", "b", "c", "d", "a"] {
        one(&mut history, Op::put(key, "1"), WRITTEN);
    }
    assert_eq!(parts(&history).len(), 4);
    history.invoke(1, Request::new(vec![Op::get("a"), Op::get("c")]));
    assert_eq!(parts(&history).len(), 3);
    history.invoke(1, Op::scan("b", "d", 9).into());
    let sizes: Vec<_> = parts(&history).iter().map(|(calls, _)| calls.clone()).collect();
    assert_eq!(sizes, [vec![0, 1, 2, 4, 5, 6], vec![3]]);
}

#[test]
fn an_exhausted_budget_is_undecided() {
    let mut rng = fastrand::Rng::with_seed(1);
    let history = random_history(&mut rng, 40);
    let Judgement::Undecided { steps } = check(&history, 3) else {
        panic!("three steps are not enough")
    };
    assert!(steps >= 3);
}

/// A search would have to try the orders of 30 writes, of which every other one has happened.
#[test]
fn the_order_of_the_log_decides_without_a_search_but_cannot_hide_a_violation() {
    let mut history = RequestHistory::new();
    let writes: Vec<Request> = (10..40).map(|n| append("k", &n.to_string()).into()).collect();
    for write in &writes {
        history.invoke(1, write.clone());
    }
    let log: Vec<Request> = writes.into_iter().rev().step_by(2).collect();
    let whole: String = (10..40).rev().step_by(2).map(|n| n.to_string()).collect();
    one(&mut history, Op::get("k"), value(&whole));
    let is_linearizable = |judgement| matches!(judgement, Judgement::Linearizable { .. });
    assert!(is_linearizable(check(&history, STEPS)), "a list has a shortcut");

    one(&mut history, Op::put("k", "v"), WRITTEN);
    let log = [log, vec![Op::put("k", "v").into()]].concat();
    assert!(matches!(check(&history, 1000), Judgement::Undecided { .. }));
    assert!(is_linearizable(check_with_log(&history, Some(&log), 0)));

    one(&mut history, Op::get("k"), value(&whole));
    assert!(!is_linearizable(check_with_log(&history, Some(&log), 1000)), "a stale read");
}

/// It shouldn't take long to check a valid history.
#[test]
fn valid_histories_take_few_steps() {
    let mut rng = fastrand::Rng::with_seed(2);
    let mut history = RequestHistory::new();
    let mut state = StoreModel.begin();
    let mut waiting: Vec<(CallId, Request, Option<Response>)> = Vec::new();
    for _ in 0..5000 {
        if waiting.len() < 6 {
            let request = random_request(&mut rng);
            waiting.push((history.invoke(waiting.len(), request.clone()), request, None));
        }
        let at = rng.usize(..waiting.len());
        let (id, request, answer) = &mut waiting[at];
        match answer.take() {
            None => *answer = Some(StoreModel.apply(&mut state, request)),
            Some(answer) => {
                // One in a hundred answers is lost.
                if rng.u8(..100) > 0 {
                    history.answer(*id, answer);
                }
                waiting.swap_remove(at);
            }
        }
    }
    assert!(history.tally().answered > 2000);
    let Judgement::Linearizable { steps, .. } = check(&history, 1_000_000) else {
        panic!("{:?}", check(&history, 1_000_000))
    };
    assert!(steps < 200_000, "{steps} steps");
}
