//! Histories with recorded times. The harness compares the search with trying every order.

use super::*;

/// `Some` writes and `None` reads. Both return the value.
struct Register;

impl Model for Register {
    type Op = Option<u32>;
    type Answer = u32;
    type State = u32;

    fn begin(&self) -> u32 {
        0
    }

    fn apply(&self, state: &mut u32, op: &Option<u32>) -> u32 {
        *state = op.unwrap_or(*state);
        *state
    }

    fn is_read(&self, op: &Option<u32>, _: &u32) -> bool {
        op.is_none()
    }
}

/// The start, the end, the operation and its answer.
type Call = (u64, u64, Option<u32>, u32);

fn history(calls: impl IntoIterator<Item = Call>) -> History<Option<u32>, u32> {
    let mut history = History::new();
    for (invoked, at, op, answer) in calls {
        let outcome = CallOutcome::Answered { at, answer };
        history.push(RecordedCall { client: 1, op, invoked, outcome });
    }
    history
}

fn is_fine<const N: usize>(calls: [Call; N]) -> bool {
    check(&Register, &history(calls), 1000).into_result().is_ok()
}

#[test]
fn a_stale_read_is_found_if_each_clients_calls_are_added_in_turn() {
    let [early, late, write] = [(1, 2, None, 0), (7, 8, None, 0), (3, 4, Some(7), 7)];
    assert!(!is_fine([early, late, (9, 10, Some(8), 8), write]));
    assert!(is_fine([early, (7, 8, None, 7), (9, 10, Some(8), 8), write]));
}

#[test]
fn equal_times_prove_no_order() {
    assert!(is_fine([(5, 5, Some(7), 7)]));
    assert!(is_fine([(1, 2, Some(7), 7), (2, 3, None, 0)]));
    assert!(is_fine([(1, 2, None, 7), (2, 3, Some(7), 7)]));
    assert!(!is_fine([(1, 2, Some(7), 7), (3, 3, None, 0)]));
}

#[test]
#[should_panic(expected = "ends at 4, before it begins at 5")]
fn a_call_that_ends_before_it_begins_is_refused() {
    history([(5, 4, None, 0)]);
}

#[test]
fn a_call_that_is_invoked_follows_all_that_were_pushed() {
    let mut history = history([(1, 100, Some(7), 7)]);
    let read = history.invoke(2, None);
    history.answer(read, 0);
    assert!(matches!(check(&Register, &history, 1000), Judgement::Violation(_)));
}

/// Trying each set of the lost writes would take 2^40 steps.
#[test]
fn writes_that_timed_out_do_not_hide_the_verdict() {
    let mut history = History::new();
    for n in 1..=200 {
        for op in [Some(n), None] {
            let call = history.invoke(0, op);
            history.answer(call, n);
        }
        if n % 5 == 0 {
            history.invoke(1, Some(1000 + n));
        }
    }

    // Each lost write can still take effect, but only once.
    for (values, is_valid) in
        [(&[199][..], false), (&[1200, 1005, 1100], true), (&[1005, 1100, 1005], false)]
    {
        let mut history = history.clone();
        for &value in values {
            let read = history.invoke(0, None);
            history.answer(read, value);
        }
        match check(&Register, &history, 1_000_000) {
            Judgement::Linearizable { .. } => assert!(is_valid, "{values:?}"),
            Judgement::Violation(_) => assert!(!is_valid, "{values:?}"),
            undecided @ Judgement::Undecided { .. } => panic!("{values:?}: {undecided:?}"),
        }
    }
}

#[test]
fn a_long_history_with_little_concurrency_takes_linear_steps_and_memory() {
    const CALLS: u32 = 20_000;
    let write = |n: u32| (u64::from(2 * n), u64::from(2 * n + 1), Some(n), n);
    // One read spans all writes, and some writes are lost.
    let mut history = history((1..=CALLS).map(write).chain([(0, u64::MAX, None, CALLS)]));
    for n in (0..CALLS).step_by(100) {
        let (op, outcome) = (Some(CALLS + 1 + n), CallOutcome::Unknown);
        history.push(RecordedCall { client: 2, op, invoked: n.into(), outcome });
    }

    let mut search = Search::new(&Register, &history, 3 * u64::from(CALLS));
    assert_eq!(search.run(), Some(true));
    let kept = search.reached.0.keys().map(|(prefix, _)| 1 + prefix.gaps.len());
    assert!(kept.sum::<usize>() <= 3 * CALLS as usize);
    assert!(search.path.iter().all(|point| Rc::ptr_eq(&point.unknown, &search.path[0].unknown)));
}
