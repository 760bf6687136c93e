//! Checks that the answers are linearizable, key by key, and explains the first one that isn't.

use std::collections::{BTreeMap, BTreeSet};

use super::clients::{Call, NOT_APPLIED};
use super::{Broken, Checked, Op};
use raftkv_check::culprit::first_impossible;
use raftkv_check::linearizability::{self, CallOutcome, History, Judgement, Model, RecordedCall};

const STEPS_MAX: u64 = 5_000_000;

/// A report shows this much of the end of a value.
const VALUE_CHARS_MAX: usize = 48;

pub(super) fn check(calls: &[Call]) -> Checked {
    let mut keys: BTreeMap<&str, Vec<&Call>> = BTreeMap::new();
    for call in calls {
        keys.entry(call.op.key()).or_default().push(call);
    }
    let broken = keys.values().filter_map(|calls| check_key(calls).err());
    broken.min_by_key(|broken| broken.shown_events).map_or(Ok(()), Err)
}

fn check_key(calls: &[&Call]) -> Checked {
    // A refused request must have no effect, so the model never sees it.
    let open: Vec<&Call> = calls.iter().copied().filter(|call| call.refusal().is_none()).collect();
    let history = history(&open);
    if matches!(judge(&history), Judgement::Linearizable { .. }) {
        return Ok(());
    }

    let mut answered: Vec<&Call> = calls.iter().copied().filter(|it| it.done().is_some()).collect();
    answered.sort_by_key(|call| call.done().map(|(end, _)| end.moment));
    let Some(wrong) = first_impossible(&history, judge).map(|position| open[position]) else {
        let last = describe(answered.last().expect("without answers, any order is valid"));
        let how = format!("too many requests overlap to decide this: {last}");
        return Err(Broken::new("The answers can be checked", how));
    };

    let earlier = answered.iter().take_while(|call| call.invoked != wrong.invoked).count();
    Err(explain(calls, &answered[..earlier], wrong))
}

fn history<'a>(calls: &[&'a Call]) -> History<&'a Op, Value<'a>> {
    let mut history = History::new();
    for call in calls {
        let outcome = match call.done() {
            Some((end, result)) => CallOutcome::Answered {
                at: end.moment,
                answer: result.map_or(Value::Missing, Value::Seen),
            },
            None => CallOutcome::Unknown,
        };
        history.push(RecordedCall { client: 0, op: &call.op, invoked: call.invoked, outcome });
    }
    history
}

fn judge<'a>(history: &History<&'a Op, Value<'a>>) -> Judgement {
    let results = history.calls().iter().filter_map(|call| match call.outcome {
        CallOutcome::Answered { answer: Value::Seen(result), .. } => Some(result),
        _ => None,
    });
    let model = Key { seen: BTreeSet::from_iter(results).into_iter().collect() };
    linearizability::check(&model, history, STEPS_MAX)
}

/// The model of one key.
struct Key<'a> {
    /// All results, sorted.
    seen: Vec<&'a str>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Value<'a> {
    Missing,
    /// The start of some result.
    Seen(&'a str),
    /// Any other value. Telling these apart would make the search try each order of lost appends.
    Unseen,
}

impl<'a> Key<'a> {
    fn value(&self, text: &str) -> Value<'a> {
        let next = self.seen.get(self.seen.partition_point(|seen| *seen < text));
        next.filter(|it| it.starts_with(text))
            .map_or(Value::Unseen, |it| Value::Seen(&it[..text.len()]))
    }
}

impl<'a> Model for Key<'a> {
    type Op = &'a Op;
    type Answer = Value<'a>;
    type State = Value<'a>;

    fn begin(&self) -> Value<'a> {
        Value::Missing
    }

    fn apply(&self, state: &mut Value<'a>, op: &&'a Op) -> Value<'a> {
        *state = match (op, *state) {
            (Op::Get { .. }, _) | (Op::Append { .. }, Value::Unseen) => *state,
            (Op::Delete { .. }, _) => Value::Missing,
            (Op::Append { value, .. }, Value::Seen(old)) => self.value(&[old, value].concat()),
            (Op::Put { value, .. } | Op::Append { value, .. }, _) => self.value(value),
        };
        if op.has_result() { *state } else { Value::Missing }
    }

    fn is_read(&self, op: &&'a Op, _: &Value<'a>) -> bool {
        matches!(op, Op::Get { .. })
    }
}

/// Says what is wrong with an answer, given that the `earlier` ones fit together.
fn explain(calls: &[&Call], earlier: &[&Call], wrong: &Call) -> Broken {
    let (end, result) = wrong.done().expect("only answers are wrong");
    let result = result.unwrap_or_default();
    let broken = |promise, why: String, events| Broken {
        shown_events: Some(end.events.max(events)),
        ..Broken::new(promise, format!("{}\n{why}", describe(wrong))).in_call()
    };
    let linearizability = |why| broken("Answers are linearizable (§8)", why, 0);

    if let Op::Append { value, .. } = &wrong.op
        && !result.ends_with(value)
    {
        return linearizability(format!(
            "but an append results in the new value, which ends with {value:?}"
        ));
    }

    for (call, value) in calls.iter().filter_map(|call| Some((call, call.op.value()?))) {
        let writers = calls.iter().filter(|it| it.op.value().is_some_and(|it| it.contains(value)));
        match (result.matches(value).count(), call.refusal()) {
            (0, _) | (1, None) => {}
            _ if writers.count() > 1 => {}
            (_, Some(refusal)) => {
                let why = format!(
                    "but at {} ms, n{} answers `{}` with NotApplied",
                    refusal.time / 1000,
                    refusal.node,
                    call.op
                );
                return broken(NOT_APPLIED, why, refusal.events);
            }
            (count, None) => {
                let why = format!("so `{}` was executed {count} times", call.op);
                return broken("A retried request takes effect once (§8)", why, 0);
            }
        }
    }

    let last: Vec<String> =
        earlier[earlier.len().saturating_sub(3)..].iter().map(|it| describe(it)).collect();
    linearizability(match last.is_empty() {
        true => "but no order of the requests so far has that result".to_owned(),
        false => format!(
            "but no order of the requests has that result after these:\n  {}",
            last.join("\n  ")
        ),
    })
}

fn describe(call: &Call) -> String {
    let (end, result) = call.done().expect("it was answered");
    let result = match result {
        Some(value) => match value.char_indices().nth_back(VALUE_CHARS_MAX) {
            Some((start, _)) => format!("…{:?}", &value[start..]),
            None => format!("{value:?}"),
        },
        None if call.op.has_result() => "no value".to_owned(),
        None => "Done".to_owned(),
    };
    format!("at {} ms, n{} answers `{}` with {result}", end.time / 1000, end.node, call.op)
}
