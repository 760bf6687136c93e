//! Finds the answer with which a history ceased to be linearizable.

use crate::linearizability::{CallOutcome, History, Judgement, RecordedCall};

/// Returns the position of the earliest answer that `judge` finds impossible, given those before it.
/// Returns `None` if it finds no violation in the whole history.
pub fn first_impossible<O: Clone, A: Clone>(
    history: &History<O, A>,
    judge: impl Fn(&History<O, A>) -> Judgement,
) -> Option<usize> {
    let calls = history.calls().iter().enumerate();
    let mut answers: Vec<(u64, usize)> =
        calls.filter_map(|(position, call)| Some((answered_at(call)?, position))).collect();
    answers.sort_unstable();

    // Later answers can't make up for a violation, so we can bisect.
    let is_possible = |time| !matches!(judge(&until(history, time)), Judgement::Violation(_));
    let possible = answers.partition_point(|(time, _)| is_possible(*time));
    answers.get(possible).map(|(_, position)| *position)
}

/// Returns the history as the clients knew it at `time`.
fn until<O: Clone, A: Clone>(history: &History<O, A>, time: u64) -> History<O, A> {
    let mut known = History::new();
    for call in history.calls().iter().filter(|call| call.invoked <= time) {
        let mut call = call.clone();
        if answered_at(&call) > Some(time) {
            call.outcome = CallOutcome::Unknown;
        }
        known.push(call);
    }
    known
}

fn answered_at<O, A>(call: &RecordedCall<O, A>) -> Option<u64> {
    match call.outcome {
        CallOutcome::Answered { at, .. } => Some(at),
        CallOutcome::Unknown | CallOutcome::Refused => None,
    }
}
