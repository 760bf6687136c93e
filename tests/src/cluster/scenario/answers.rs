//! Checks the answers to the commands of a scenario against a single copy of the state.

use std::fmt::{self, Debug, Write as _};
use std::hash::{Hash, Hasher};
use std::marker::PhantomData;

use super::ordered::replay;
use super::{HINT, TestedState};
use crate::linearizability::{CallOutcome, History, Judgement, Model, RecordedCall, check};

/// Events in a report.
const EVENTS: usize = 12;

/// A command or a fault.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum StateEvent {
    Command(Vec<u8>),
    Fault(String),
}

impl Debug for StateEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StateEvent::Command(command) => match std::str::from_utf8(command) {
                Ok(text) if !text.contains(char::is_control) => f.write_str(text),
                _ => write!(f, "{}", command.escape_ascii()),
            },
            StateEvent::Fault(what) => write!(f, "--- {what} ---"),
        }
    }
}

/// For a state that doesn't implement `Hash`, e.g. because it contains a `HashMap`. It comes with
/// the last index that it was given.
#[derive(Clone)]
struct Unhashed<S>(S, u64);

impl<S: PartialEq> PartialEq for Unhashed<S> {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

/// This is fine for floating-point numbers as well: a `NaN` just makes the checker
/// repeat some work.
impl<S: PartialEq> Eq for Unhashed<S> {}

impl<S> Hash for Unhashed<S> {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

impl<S: Debug> Debug for Unhashed<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A single copy of the state, for checking the answers.
struct Single<S>(PhantomData<S>);

/// A command with its index in the log, or with 0 if it has none.
#[derive(Clone, PartialEq, Eq)]
struct Indexed(StateEvent, u64);

impl Debug for Indexed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl<S: TestedState> Model for Single<S> {
    type Op = Indexed;
    type Answer = S::Answer;
    type State = Unhashed<S>;

    fn begin(&self) -> Unhashed<S> {
        Unhashed(S::default(), 0)
    }

    fn apply(&self, state: &mut Unhashed<S>, Indexed(event, index): &Indexed) -> S::Answer {
        let StateEvent::Command(command) = event else { unreachable!("faults are left out") };
        // In whatever order the search tries the commands, their indexes must increase.
        state.1 = (state.1 + 1).max(*index);
        let answer = state.0.apply_at(state.1, command);
        state.0.end_batch().expect("`end_batch` has worked on the stores");
        answer
    }

    fn is_read(&self, _: &Indexed, _: &S::Answer) -> bool {
        false
    }
}

/// Checks the answers against the order of the log, and searches for another if that doesn't fit.
pub(super) fn judge<S: TestedState>(
    history: &History<StateEvent, Option<S::Answer>>,
    order: &[(usize, u64)],
    steps_max: u64,
) -> Result<(), String> {
    if replay::<S>(history, order).is_some() {
        return Ok(());
    }
    match check(&Single::<S>(PhantomData), &commands(history, order), steps_max) {
        Judgement::Violation(why) => Err(format!("an answer cannot be true; {HINT}:\n{why}")),
        other => other
            .into_result()
            .map_err(|why| format!("replaying the log gives other answers, and {why}; {HINT}")),
    }
}

/// Returns the history without its faults, and with the answers as the state has given them.
fn commands<A: Clone>(
    history: &History<StateEvent, Option<A>>,
    order: &[(usize, u64)],
) -> History<Indexed, A> {
    let mut commands = History::new();
    for (position, call) in history.calls().iter().enumerate() {
        let RecordedCall { client, op, invoked, outcome } = call.clone();
        let outcome = match (&op, outcome) {
            (StateEvent::Fault(_), _) | (_, CallOutcome::Refused) => continue,
            (_, CallOutcome::Answered { at, answer: Some(answer) }) => {
                CallOutcome::Answered { at, answer }
            }
            _ => CallOutcome::Unknown,
        };
        let index = order.iter().find(|(at, _)| *at == position).map_or(0, |(_, index)| *index);
        commands.push(RecordedCall { client, op: Indexed(op, index), invoked, outcome });
    }
    commands
}

/// One event per line, up to the latest.
pub(super) fn last<A: Clone + PartialEq + Debug>(
    history: &History<StateEvent, Option<A>>,
) -> String {
    let calls = history.calls();
    let mut text = String::new();
    for call in &calls[calls.len().saturating_sub(EVENTS)..] {
        // Writing to a string always works.
        let _ = match (&call.op, &call.outcome) {
            (StateEvent::Fault(_), _) => writeln!(text, "  {:?}", call.op),
            (op, CallOutcome::Answered { answer: Some(answer), .. }) => {
                writeln!(text, "  {op:?} = {answer:?}")
            }
            (op, CallOutcome::Refused) => writeln!(text, "  {op:?}: never applied"),
            (op, _) => writeln!(text, "  {op:?}: no answer; it may have been applied"),
        };
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::scenario::sum::Sum;

    #[test]
    fn a_report_says_what_was_applied() {
        let mut history = History::<_, Option<u8>>::new();
        let [answered, refused, _] = [&b"a"[..], b"\x11", b"\xff"]
            .map(|command| history.invoke(1, StateEvent::Command(command.to_vec())));
        history.answer(answered, Some(7));
        history.refuse(refused);
        let fault = history.invoke(0, StateEvent::Fault("store 1 is killed".to_owned()));
        history.answer(fault, None);
        let report = "  a = 7\n  \\x11: never applied\n  \\xff: no answer; it may have been applied\n  \
                      --- store 1 is killed ---\n";
        assert_eq!(last(&history), report);
    }

    #[test]
    fn an_undecided_history_only_passes_with_a_valid_order() {
        let mut history = History::new();
        let command = |len| StateEvent::Command(vec![b'x'; len]);
        let [_, _, refused, answered] = [2, 1, 2, 4].map(|len| history.invoke(1, command(len)));
        history.refuse(refused);
        history.answer(answered, Some(6.0));
        history.invoke(1, command(2));
        assert_eq!(judge::<Sum>(&history, &[(0, 1), (3, 2)], 0), Ok(()));

        // A wrong answer, then a command that is lost, repeated, refused, or from the future.
        for order in [&[3][..], &[0], &[1, 1, 3], &[2, 3], &[4, 3]] {
            let order: Vec<_> = order.iter().copied().zip(1..).collect();
            assert!(judge::<Sum>(&history, &order, 0).unwrap_err().contains("undecided"));
        }
    }
}
