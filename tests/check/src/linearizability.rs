//! Checks whether the results of concurrent operations are linearizable.
//!
//! A history is linearizable if its operations can be put into an order that would have the
//! same results without any concurrency ([`Model`]). The order must respect real time: if an
//! operation was complete before another one started, it must come first. Operations with an
//! unknown result may take effect at any time after they were started, or never. Rejected ones
//! must not have any effect.
//!
//! ```text
//! client 1   put x=1 ├──────────┤                     The put takes effect at *, before both reads.
//! client 2        get x ├─*──┤ = 1                    If the second read found nothing, no moment
//! client 3                     get x ├────┤ = 1       would fit: a stale read.
//! ```
//!
//! The algorithm is from Wing and Gong (1993), with improvements by Lowe (2017). It can take
//! exponential time, so there's a limit on the number of steps. Unlike a timeout, this doesn't
//! depend on the speed of the machine. With little concurrency, time and memory are linear.
//! Writes with an unknown result stay concurrent until the end. If later writes overwrite them, each
//! dead end of the search costs up to the square of their number.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::fmt::{self, Debug};
use std::hash::Hash;
use std::rc::Rc;

use crate::time::Time;

/// How operations behave when they're executed one after another.
pub trait Model {
    type Op: Clone + Eq + Debug;
    type Answer: Clone + PartialEq + Debug;
    type State: Clone + Eq + Hash + Debug;

    fn begin(&self) -> Self::State;

    /// Executes an operation. Must be deterministic.
    fn apply(&self, state: &mut Self::State, op: &Self::Op) -> Self::Answer;

    /// Returns whether this operation hasn't changed anything. It's always correct to return false,
    /// but this slows down the search.
    fn is_read(&self, op: &Self::Op, answer: &Self::Answer) -> bool;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallId(usize);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallOutcome<A> {
    /// Without a result, the operation may take effect at any later time.
    Unknown,
    /// The operation had no effect.
    Refused,
    Answered {
        at: u64,
        answer: A,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordedCall<O, A> {
    /// Only for error messages.
    pub client: usize,
    pub op: O,
    pub invoked: u64,
    pub outcome: CallOutcome<A>,
}

#[derive(Clone, Debug)]
pub struct History<O, A> {
    calls: Vec<RecordedCall<O, A>>,
    /// Incremented for each call and each result.
    moment: u64,
    /// See [`History::origin`].
    origins: HashMap<u64, (u64, Time)>,
}

impl<O, A> Default for History<O, A> {
    fn default() -> History<O, A> {
        History { calls: Vec::new(), moment: 0, origins: HashMap::new() }
    }
}

impl<O, A> History<O, A> {
    pub fn new() -> History<O, A> {
        History::default()
    }

    /// Records the start of an operation.
    pub fn invoke(&mut self, client: usize, op: O) -> CallId {
        self.moment += 1;
        let id = CallId(self.calls.len());
        self.calls.push(RecordedCall {
            client,
            op,
            invoked: self.moment,
            outcome: CallOutcome::Unknown,
        });
        id
    }

    /// Notes to which node an operation was last sent, and when. Only for error messages.
    pub fn sent(&mut self, call: CallId, node: u64, at: Time) {
        self.origins.insert(self.calls[call.0].invoked, (node, at));
    }

    /// Returns what [`History::sent`] has noted for the operation with this [`RecordedCall::invoked`].
    pub fn origin(&self, invoked: u64) -> Option<(u64, Time)> {
        self.origins.get(&invoked).copied()
    }

    /// Records the result of an operation. Without this, it counts as unknown.
    pub fn answer(&mut self, call: CallId, answer: A) {
        self.moment += 1;
        self.calls[call.0].outcome = CallOutcome::Answered { at: self.moment, answer };
    }

    pub fn refuse(&mut self, call: CallId) {
        self.calls[call.0].outcome = CallOutcome::Refused;
    }

    /// Returns all operations, in the order in which they were added.
    pub fn calls(&self) -> &[RecordedCall<O, A>] {
        &self.calls
    }

    /// Adds an operation that already has timestamps, in any order. All must come from one clock.
    /// Equal times prove no order, so such operations count as concurrent.
    ///
    /// # Panics
    /// If the operation ends before it begins.
    #[track_caller]
    pub fn push(&mut self, call: RecordedCall<O, A>) {
        let RecordedCall { client, invoked, .. } = call;
        let end = match call.outcome {
            CallOutcome::Answered { at, .. } => at,
            CallOutcome::Unknown | CallOutcome::Refused => invoked,
        };
        assert!(
            invoked <= end,
            "a call of client {client} ends at {end}, before it begins at {invoked}. Take all times from one \
             monotonic clock"
        );
        self.moment = self.moment.max(end);
        self.calls.push(call);
    }

    pub fn tally(&self) -> Tally {
        let mut tally = Tally::default();
        for call in &self.calls {
            *match call.outcome {
                CallOutcome::Unknown => &mut tally.unknown,
                CallOutcome::Refused => &mut tally.refused,
                CallOutcome::Answered { .. } => &mut tally.answered,
            } += 1;
        }
        tally
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    pub answered: u64,
    pub refused: u64,
    pub unknown: u64,
}

impl Tally {
    pub fn add(&mut self, other: &Tally) {
        self.answered += other.answered;
        self.refused += other.refused;
        self.unknown += other.unknown;
    }

    pub fn total(&self) -> u64 {
        self.answered + self.refused + self.unknown
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Judgement {
    Linearizable {
        /// A valid order, as positions in [`History::calls`].
        order: Vec<usize>,
        steps: u64,
    },
    Violation(Violation),
    /// It took too many steps.
    Undecided {
        steps: u64,
    },
}

impl Judgement {
    /// Succeeds only if the history is known to be linearizable.
    pub fn into_result(self) -> Result<(), String> {
        match self {
            Judgement::Linearizable { .. } => Ok(()),
            Judgement::Violation(why) => Err(format!("not linearizable: {why}")),
            Judgement::Undecided { steps } => {
                Err(format!("linearizability is undecided after {steps} steps"))
            }
        }
    }
}

/// Describes how far we got.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// At most this many operations are consistent with each other.
    pub placed: usize,
    pub answered: usize,
    pub state: String,
    /// The next operations in the history, and what their results should have been.
    pub stuck: Vec<String>,
    /// The last few calls in the order.
    pub before: Vec<String>,
    /// If one of the next operations is a stale read: when it and the write that it misses were invoked.
    pub stale: Option<[u64; 2]>,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{} of {} answered calls have an order", self.placed, self.answered)?;
        for line in &self.before {
            writeln!(f, "  placed  {line}")?;
        }
        writeln!(f, "  state   {}", self.state)?;
        for line in &self.stuck {
            writeln!(f, "  cannot  {line}")?;
        }
        Ok(())
    }
}

const SHOWN_MAX: usize = 8;

/// Checks a history. The model executes at most `steps_max` operations.
pub fn check<M: Model>(
    model: &M,
    history: &History<M::Op, M::Answer>,
    steps_max: u64,
) -> Judgement {
    let mut search = Search::new(model, history, steps_max);
    match search.run() {
        Some(true) => Judgement::Linearizable { order: search.order(), steps: search.steps },
        Some(false) => Judgement::Violation(search.violation()),
        None => Judgement::Undecided { steps: search.steps },
    }
}

/// A set of small integers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Set(Box<[u64]>);

impl Set {
    fn new(len: usize) -> Set {
        Set(vec![0; len.div_ceil(64)].into())
    }

    fn has(&self, at: usize) -> bool {
        self.0[at / 64] & (1 << (at % 64)) != 0
    }

    fn with(&self, at: usize) -> Set {
        let mut set = self.clone();
        set.0[at / 64] |= 1 << (at % 64);
        set
    }

    fn is_within(&self, other: &Set) -> bool {
        self.0.iter().zip(&*other.0).all(|(mine, theirs)| mine & !theirs == 0)
    }
}

/// The answered operations that were executed so far: all before `end`, except for the `gaps`.
/// Those overlap with the last one, so the size depends on the concurrency, and not on the length.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Prefix {
    end: usize,
    /// In ascending order.
    gaps: Vec<usize>,
}

impl Prefix {
    fn len(&self) -> usize {
        self.end - self.gaps.len()
    }

    fn with(&self, step: usize) -> Prefix {
        let gaps = self.gaps.iter().copied().filter(|gap| *gap != step).chain(self.end..step);
        Prefix { end: self.end.max(step + 1), gaps: gaps.collect() }
    }

    /// Returns the operations that are left of the first `count`, in ascending order.
    fn rest(&self, count: usize) -> impl Iterator<Item = usize> {
        self.gaps.iter().copied().chain(self.end..count)
    }
}

/// An operation that may have taken effect.
struct SearchStep<'a, M: Model> {
    /// Where it is in the history.
    at: usize,
    call: &'a RecordedCall<M::Op, M::Answer>,
    /// The result and when it arrived, or `None` if it's unknown.
    answered: Option<(u64, &'a M::Answer)>,
}

struct SearchPoint<M: Model> {
    /// The operation that led here.
    placed: Option<usize>,
    /// Executed so far, with known and unknown results.
    answered: Prefix,
    unknown: Rc<Set>,
    state: M::State,
    /// The possible next operations, with the best one at the end.
    choices: Vec<(usize, M::State)>,
    /// Once these have failed, the unknown operations that began by this time get their turn.
    unknown_until: Option<u64>,
}

/// The points that the search has visited, or has listed for a visit. For each combination of answered
/// operations and a state, this keeps the smallest sets of unknown operations.
struct Reached<S>(HashMap<(Prefix, S), Vec<Rc<Set>>>);

impl<S: Clone + Eq + Hash> Reached<S> {
    /// Adds a point. Returns false if it needs no visit, since an equal one has used the same unknown
    /// operations, or only some of them. Whatever can follow this point can also follow that one.
    fn insert(&mut self, answered: &Prefix, unknown: &Rc<Set>, state: &S) -> bool {
        let sets = self.0.entry((answered.clone(), state.clone())).or_default();
        if sets.iter().any(|before| before.is_within(unknown)) {
            return false;
        }
        sets.retain(|before| !unknown.is_within(before));
        sets.push(Rc::clone(unknown));
        true
    }
}

/// The longest order that has led nowhere.
struct Deepest<S> {
    order: Vec<usize>,
    /// The search's path still begins with this many of them.
    shared: usize,
    answered: Prefix,
    state: S,
}

struct Search<'a, M: Model> {
    model: &'a M,
    /// Operations with a known result come first. Both kinds are sorted by their start.
    steps_of: Vec<SearchStep<'a, M>>,
    answered: usize,
    /// For each unknown operation, the latest equal one before it.
    twins: Vec<Option<usize>>,
    path: Vec<SearchPoint<M>>,
    reached: Reached<M::State>,
    deepest: Deepest<M::State>,
    steps: u64,
    steps_max: u64,
}

impl<'a, M: Model> Search<'a, M> {
    fn new(model: &'a M, history: &'a History<M::Op, M::Answer>, steps_max: u64) -> Search<'a, M> {
        let mut steps_of = Vec::new();
        for (at, call) in history.calls().iter().enumerate() {
            let answered = match &call.outcome {
                CallOutcome::Answered { at: time, answer } => Some((*time, answer)),
                CallOutcome::Unknown => None,
                CallOutcome::Refused => continue,
            };
            steps_of.push(SearchStep { at, call, answered });
        }
        steps_of
            .sort_by_key(|step: &SearchStep<'a, M>| (step.answered.is_none(), step.call.invoked));

        let (order, state) = (Vec::new(), model.begin());
        Search {
            model,
            answered: steps_of.partition_point(|step| step.answered.is_some()),
            steps_of,
            twins: Vec::new(),
            path: Vec::new(),
            reached: Reached(HashMap::new()),
            deepest: Deepest { order, shared: 0, answered: Prefix::default(), state },
            steps: 0,
            steps_max,
        }
    }

    /// True if we found a valid order, or `None` if we ran out of steps.
    fn run(&mut self) -> Option<bool> {
        let none = Rc::new(Set::new(self.steps_of.len() - self.answered));
        self.enter(None, Prefix::default(), none, self.model.begin());
        loop {
            let Some(point) = self.path.last_mut() else { return Some(false) };
            if point.answered.len() == self.answered {
                return Some(true);
            }
            if self.steps > self.steps_max {
                return None;
            }

            if let Some((next, state)) = point.choices.pop() {
                let (answered, unknown) = match next.checked_sub(self.answered) {
                    None => (point.answered.with(next), Rc::clone(&point.unknown)),
                    Some(at) => (point.answered.clone(), Rc::new(point.unknown.with(at))),
                };
                // An unknown choice was inserted when it was listed.
                if next >= self.answered || self.reached.insert(&answered, &unknown, &state) {
                    self.enter(Some(next), answered, unknown, state);
                }
            } else if let Some(until) = point.unknown_until.take() {
                self.add_unknown_choices(until);
            } else {
                self.leave();
            }
        }
    }

    /// Extends the path, and finds the answered operations that can come next.
    fn enter(
        &mut self,
        placed: Option<usize>,
        answered: Prefix,
        unknown: Rc<Set>,
        state: M::State,
    ) {
        let (candidates, first_answer) = self.candidates(&answered);
        self.steps += candidates.len() as u64;

        let (mut choices, mut unknown_until) = (Vec::new(), Some(first_answer));
        for at in candidates {
            let SearchStep { call, answered: Some((_, answer)), .. } = self.steps_of[at] else {
                unreachable!("candidates have an answer")
            };
            let mut next = state.clone();
            if self.model.apply(&mut next, &call.op) != *answer {
                continue;
            }
            // A read that fits changes nothing, so no other choice could do better.
            if self.model.is_read(&call.op, answer) {
                (choices, unknown_until) = (vec![(at, next)], None);
                break;
            }
            choices.push((at, next));
        }

        // Operations tend to take effect in the order of their results.
        choices.sort_by_key(|(at, _)| Reverse(self.steps_of[*at].answered.map(|(time, _)| time)));
        self.path.push(SearchPoint { placed, answered, unknown, state, choices, unknown_until });
    }

    /// Returns the answered operations that real time allows next, and the first of their answers.
    fn candidates(&self, answered: &Prefix) -> (Vec<usize>, u64) {
        let (mut candidates, mut first_answer) = (Vec::new(), u64::MAX);
        for at in answered.rest(self.answered) {
            let SearchStep { call, answered, .. } = &self.steps_of[at];
            // If an operation started after another one was complete, it can't come first.
            if call.invoked > first_answer {
                break;
            }
            first_answer = answered.map_or(first_answer, |(time, _)| time.min(first_answer));
            candidates.push(at);
        }
        (candidates, first_answer)
    }

    /// Lists the unknown operations that can come next, and marks all their points as reached at once.
    /// Otherwise, the search would first get to each point by way of every set of the other operations.
    fn add_unknown_choices(&mut self, until: u64) {
        let Some(point) = self.path.last_mut() else { return };
        let unknown = &self.steps_of[self.answered..];
        for (at, step) in unknown.iter().enumerate().take_while(|(_, it)| it.call.invoked <= until)
        {
            if at == self.twins.len() {
                self.twins.push(unknown[..at].iter().rposition(|it| it.call.op == step.call.op));
            }
            // Of equal operations, the earliest one is as good as any.
            let is_free = |at| !point.unknown.has(at);
            if !is_free(at) || self.twins[at].is_some_and(is_free) {
                continue;
            }

            let mut next = point.state.clone();
            self.steps += 1;
            self.model.apply(&mut next, &step.call.op);
            if next != point.state
                && self.reached.insert(&point.answered, &Rc::new(point.unknown.with(at)), &next)
            {
                point.choices.push((self.answered + at, next));
            }
        }
        point.choices.reverse();
    }

    /// Takes back the last operation, since nothing can follow it.
    fn leave(&mut self) {
        let Some(SearchPoint { placed, answered, state, .. }) = self.path.pop() else { return };
        let deepest = &mut self.deepest;
        if answered.len() > deepest.answered.len() {
            let unshared = self.path[deepest.shared + 1..].iter().filter_map(|point| point.placed);
            deepest.order.truncate(deepest.shared);
            deepest.order.extend(unshared.chain(placed));
            (deepest.shared, deepest.answered, deepest.state) =
                (deepest.order.len(), answered, state);
        }
        // The first point of the path has placed nothing.
        deepest.shared = deepest.shared.min(self.path.len().saturating_sub(1));
    }

    fn order(&self) -> Vec<usize> {
        self.path.iter().filter_map(|point| Some(self.steps_of[point.placed?].at)).collect()
    }

    fn violation(&self) -> Violation {
        let Deepest { order, answered, state, .. } = &self.deepest;
        let (next, _) = self.candidates(answered);
        let shown = order.len().saturating_sub(SHOWN_MAX);
        Violation {
            placed: answered.len(),
            answered: self.answered,
            state: format!("{state:?}"),
            stale: next.iter().find_map(|&at| self.stale(at, order)),
            stuck: next.into_iter().map(|at| self.describe(at, Some(state))).collect(),
            before: order[shown..].iter().map(|&at| self.describe(at, None)).collect(),
        }
    }

    /// Checks whether a read has returned an earlier state of `order`, which was already outdated
    /// when the read began. See [`Violation::stale`].
    fn stale(&self, read: usize, order: &[usize]) -> Option<[u64; 2]> {
        let SearchStep { call, answered, .. } = self.steps_of[read];
        let (_, answer) = answered.filter(|(_, answer)| self.model.is_read(&call.op, answer))?;
        let fits = |state: &M::State| self.model.apply(&mut state.clone(), &call.op) == *answer;

        let (mut state, mut missed) = (self.model.begin(), &order[..0]);
        for (position, &at) in order.iter().enumerate() {
            if fits(&state) {
                missed = &order[position..];
            }
            self.model.apply(&mut state, &self.steps_of[at].call.op);
        }

        let is_earlier =
            |at: &usize| self.steps_of[*at].answered.is_some_and(|(end, _)| end < call.invoked);
        let is_stale = !fits(&state) && missed.iter().any(is_earlier);
        is_stale.then(|| [call.invoked, self.steps_of[missed[0]].call.invoked])
    }

    fn describe(&self, at: usize, state: Option<&M::State>) -> String {
        let SearchStep { call, answered, .. } = &self.steps_of[at];
        let RecordedCall { client, op, invoked, .. } = call;
        let mut line = match answered {
            Some((time, answer)) => {
                format!("client {client} {invoked}..{time} {op:?} = {answer:?}")
            }
            None => format!("client {client} {invoked}.. {op:?}, unknown"),
        };
        if let Some(state) = state {
            let mut next = state.clone();
            let answer = self.model.apply(&mut next, op);
            line.push_str(&format!("; here it would be {answer:?}"));
        }
        line
    }
}

#[cfg(test)]
mod tests;
