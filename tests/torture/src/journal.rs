//! The calls and faults of a test, and the checks on them. No value is written twice, so each read
//! names the write that it has seen.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::{Duration, Instant};

use super::NoAnswer;
use raftkv_check::culprit::first_impossible;
use raftkv_check::linearizability::{CallOutcome, History, Model, RecordedCall, check};

/// An excerpt has this many recent calls, and this many faults from its start and from its end.
const SHOWN: usize = 6;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum KeyOp {
    Get,
    Put(String),
    Cas { from: String, to: String },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum KeyAnswer {
    Value(Option<String>),
    Written,
    Mismatch,
}

pub(super) struct KeyCall {
    pub(super) node: usize,
    pub(super) key: String,
    pub(super) op: KeyOp,
    pub(super) invoked: u64,
    outcome: CallOutcome<KeyAnswer>,
}

impl KeyCall {
    pub(super) fn answered_at(&self) -> Option<u64> {
        match self.outcome {
            CallOutcome::Answered { at, .. } => Some(at),
            _ => None,
        }
    }

    pub(super) fn answer(&self) -> Option<&KeyAnswer> {
        match &self.outcome {
            CallOutcome::Answered { answer, .. } => Some(answer),
            _ => None,
        }
    }

    pub(super) fn has_written(&self) -> bool {
        self.answer() == Some(&KeyAnswer::Written)
    }

    fn value_sent(&self) -> Option<&str> {
        match &self.op {
            KeyOp::Get => None,
            KeyOp::Put(value) | KeyOp::Cas { to: value, .. } => Some(value),
        }
    }

    /// Returns the value that the key must have had before this call, if the answer tells.
    fn value_seen(&self) -> Option<&str> {
        match (&self.op, self.answer()?) {
            (_, KeyAnswer::Value(value)) => value.as_deref(),
            (KeyOp::Cas { from, .. }, KeyAnswer::Written) => Some(from),
            _ => None,
        }
    }

    /// Returns the value that this call has seen or expected.
    fn value_compared(&self) -> Option<&str> {
        match &self.op {
            KeyOp::Cas { from, .. } => Some(from),
            KeyOp::Get | KeyOp::Put(_) => self.value_seen(),
        }
    }
}

pub(super) struct Journal {
    /// In the order of their starts.
    pub(super) calls: Vec<KeyCall>,
    faults: Vec<(u64, String)>,
    node_names: Vec<String>,
    start: Instant,
    latest: u64,
}

impl Journal {
    pub(super) fn new(node_names: Vec<String>) -> Journal {
        let start = Instant::now();
        Journal { calls: Vec::new(), faults: Vec::new(), node_names, start, latest: 0 }
    }

    /// Returns the nanoseconds since the start, and never the same time twice.
    pub(super) fn now(&mut self) -> u64 {
        self.latest = (self.start.elapsed().as_nanos() as u64).max(self.latest + 1);
        self.latest
    }

    pub(super) fn invoke(&mut self, node: usize, key: &str, op: KeyOp) -> usize {
        let invoked = self.now();
        let outcome = CallOutcome::Unknown;
        self.calls.push(KeyCall { node, key: key.to_owned(), op, invoked, outcome });
        self.calls.len() - 1
    }

    pub(super) fn finish(&mut self, call: usize, result: Result<KeyAnswer, NoAnswer>) {
        self.calls[call].outcome = match result {
            Ok(answer) => CallOutcome::Answered { at: self.now(), answer },
            Err(NoAnswer::Refused) => CallOutcome::Refused,
            Err(NoAnswer::Unknown) => CallOutcome::Unknown,
        };
    }

    /// Records that some nodes are, for example, "killed".
    pub(super) fn note(&mut self, nodes: &[usize], what: &str) {
        let names: Vec<&str> = nodes.iter().map(|&node| &self.node_names[node][..]).collect();
        let text = match names[..] {
            [] => return,
            [name] => format!("{name} is {what}"),
            _ if names.len() == self.node_names.len() => format!("all nodes are {what}"),
            _ => format!("{} are {what}", names.join(" and ")),
        };
        let now = self.now();
        self.faults.push((now, text));
    }

    pub(super) fn last_faults(&self) -> String {
        let last = &self.faults[self.faults.len().saturating_sub(SHOWN)..];
        last.iter().map(|fault| describe_fault(fault).1).collect()
    }

    pub(super) fn since(&self, time: u64) -> &[KeyCall] {
        &self.calls[self.calls.partition_point(|call| call.invoked < time)..]
    }

    /// Returns a value that the key has had recently.
    pub(super) fn recent_value(&self, key: &str) -> Option<String> {
        let call = self.calls.iter().rfind(|call| call.key == key && call.has_written())?;
        call.value_sent().map(str::to_owned)
    }

    /// Returns whether a value travelled between `side` and the other nodes within `time`.
    pub(super) fn has_crossed(&self, side: &[usize], time: Range<u64>) -> bool {
        let calls = self.since(time.start);
        let origin = |call| Some((KeyCall::value_sent(call)?, side.contains(&call.node)));
        let origins: BTreeMap<&str, bool> = calls.iter().filter_map(origin).collect();

        calls.iter().any(|call| {
            let origin = call.value_seen().and_then(|value| origins.get(value));
            origin.is_some_and(|&is_inside| is_inside != side.contains(&call.node))
                && call.answered_at().is_some_and(|at| time.contains(&at))
        })
    }

    /// Checks that each key is linearizable, and explains the earliest answer that isn't.
    pub(super) fn judge(&self, steps_max: u64) -> Result<(), String> {
        let mut keys: BTreeMap<&str, Vec<&KeyCall>> = BTreeMap::new();
        self.calls.iter().for_each(|call| keys.entry(&call.key).or_default().push(call));

        let mut verdict = Ok(());
        let mut culprits = Vec::new();
        for calls in keys.values() {
            let (history, judge) = (history(calls), |it: &_| check(&Register, it, steps_max));
            if let Err(why) = judge(&history).into_result() {
                culprits.extend(first_impossible(&history, judge).map(|position| calls[position]));
                verdict = verdict.and(Err(why));
            }
        }

        match culprits.into_iter().min_by_key(|call| call.answered_at()) {
            Some(culprit) => Err(self.explain(culprit, &keys[&culprit.key[..]])),
            None => verdict.map_err(|why| format!("{why}. Use fewer clients per key")),
        }
    }

    /// Lists an impossible answer, the write that it has seen, the last write that it should have
    /// seen, the most recent calls, and the faults among all these.
    fn explain(&self, culprit: &KeyCall, calls: &[&KeyCall]) -> String {
        let end = culprit.answered_at().unwrap_or(u64::MAX);
        let before = calls.iter().copied().filter(|call| call.invoked < end);
        let seen = culprit.value_seen();
        let source = before.clone().find(|call| seen.is_some() && call.value_sent() == seen);
        let is_complete = |call: &&KeyCall| call.answered_at() < Some(culprit.invoked);
        let missed = before.clone().filter(|call| call.has_written()).rfind(is_complete);
        let recent = before.filter(|call| call.answer().is_some()).rev().take(SHOWN);

        let shown = recent.chain(source).chain(missed);
        let mut lines: BTreeMap<u64, String> =
            shown.map(|call| (call.invoked, self.describe(call))).collect();
        lines.insert(culprit.invoked, self.describe(culprit) + "   <-- impossible");

        // The last fault before the first call may still be in force.
        let start = lines.keys().next().copied().unwrap_or(0);
        let position = |time| self.faults.partition_point(|(at, _)| *at < time);
        let faults = &self.faults[position(start).saturating_sub(1)..position(end)];
        let ends = faults.iter().take(SHOWN).chain(faults.iter().rev().take(SHOWN));
        lines.extend(ends.map(describe_fault));
        if faults.len() > 2 * SHOWN {
            lines.extend([describe_fault(&(faults[SHOWN].0, "more faults".to_owned()))]);
        }

        format!(
            "not linearizable: an answer of {} for key {} cannot be true. Around that time, in seconds:{}",
            self.node_names[culprit.node],
            culprit.key,
            lines.into_values().collect::<String>()
        )
    }

    fn describe(&self, call: &KeyCall) -> String {
        let op = match &call.op {
            KeyOp::Get => "get".to_owned(),
            KeyOp::Put(value) => format!("put {value}"),
            KeyOp::Cas { from, to } => format!("cas {from} to {to}"),
        };
        let outcome = match call.answer() {
            Some(KeyAnswer::Value(Some(value))) => &format!(" = {}", value.escape_debug()),
            Some(KeyAnswer::Value(None)) => " = nothing",
            Some(KeyAnswer::Written) => "",
            Some(KeyAnswer::Mismatch) => ", rejected as a mismatch",
            None if call.outcome == CallOutcome::Refused => ", refused for certain",
            None => ", without an answer",
        };

        let end = call.answered_at().map(seconds).unwrap_or_default();
        let node = &self.node_names[call.node];
        format!("\n{:>8}..{end:<7} {node}: {op}{outcome}", seconds(call.invoked))
    }
}

fn describe_fault((at, what): &(u64, String)) -> (u64, String) {
    (*at, format!("\n{:>8}          --- {what} ---", seconds(*at)))
}

fn seconds(nanos: u64) -> String {
    format!("{:.3}", Duration::from_nanos(nanos).as_secs_f64())
}

/// Returns the history of a key. No call can tell apart the values that none has seen or expected, so
/// all unanswered writes of such values get the same one. The search then tries only one of these
/// writes at a time, and not each pair.
fn history(calls: &[&KeyCall]) -> History<KeyOp, KeyAnswer> {
    let known: BTreeSet<&str> = calls.iter().filter_map(|call| call.value_compared()).collect();
    let (mut history, mut unseen) = (History::new(), None);
    for KeyCall { node, op, invoked, outcome, .. } in calls {
        let (mut op, outcome) = (op.clone(), outcome.clone());
        if let KeyOp::Put(value) | KeyOp::Cas { to: value, .. } = &mut op
            && outcome == CallOutcome::Unknown
            && !known.contains(&value[..])
        {
            value.clone_from(unseen.get_or_insert_with(|| value.clone()));
        }
        history.push(RecordedCall { client: *node, op, invoked: *invoked, outcome });
    }
    history
}

/// The model of a single key.
struct Register;

impl Model for Register {
    type Op = KeyOp;
    type Answer = KeyAnswer;
    type State = Option<String>;

    fn begin(&self) -> Option<String> {
        None
    }

    fn apply(&self, state: &mut Option<String>, op: &KeyOp) -> KeyAnswer {
        match op {
            KeyOp::Get => KeyAnswer::Value(state.clone()),
            KeyOp::Cas { from, .. } if state.as_ref() != Some(from) => KeyAnswer::Mismatch,
            KeyOp::Put(value) | KeyOp::Cas { to: value, .. } => {
                *state = Some(value.clone());
                KeyAnswer::Written
            }
        }
    }

    fn is_read(&self, _: &KeyOp, answer: &KeyAnswer) -> bool {
        *answer != KeyAnswer::Written
    }
}
