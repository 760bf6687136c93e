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
//! depend on the speed of the machine.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::fmt::{self, Debug};
use std::hash::Hash;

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
}

impl<O, A> Default for History<O, A> {
    fn default() -> History<O, A> {
        History { calls: Vec::new(), moment: 0 }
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

    /// Records the result of an operation. Without this, it counts as unknown.
    pub fn answer(&mut self, call: CallId, answer: A) {
        self.moment += 1;
        self.calls[call.0].outcome = CallOutcome::Answered { at: self.moment, answer };
    }

    pub fn refuse(&mut self, call: CallId) {
        self.calls[call.0].outcome = CallOutcome::Refused;
    }

    /// Returns all operations, in the order in which they were started.
    pub fn calls(&self) -> &[RecordedCall<O, A>] {
        &self.calls
    }

    /// Adds an operation that already has timestamps. These need to be in order.
    pub fn push(&mut self, call: RecordedCall<O, A>) {
        self.moment = self.moment.max(call.invoked);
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

/// Public for the harness; any release may remove this.
#[doc(hidden)]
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

    fn flip(&mut self, at: usize) {
        self.0[at / 64] ^= 1 << (at % 64);
    }

    fn is_within(&self, other: &Set) -> bool {
        self.0.iter().zip(&*other.0).all(|(mine, theirs)| mine & !theirs == 0)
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
    state: M::State,
    /// The possible next operations, with the best one at the end.
    choices: Vec<(usize, M::State)>,
}

/// Combinations that are known not to work.
type Failed<S> = HashMap<(Set, S), Vec<Set>>;

struct Search<'a, M: Model> {
    model: &'a M,
    /// Operations with a known result come first.
    steps_of: Vec<SearchStep<'a, M>>,
    answered: usize,
    /// Executed so far, with known and unknown results.
    placed: (Set, Set),
    path: Vec<SearchPoint<M>>,
    /// The first operation with a known result that may still have to be executed.
    first: usize,
    failed: Failed<M::State>,
    deepest: (usize, Vec<usize>, M::State),
    steps: u64,
    steps_max: u64,
}

impl<'a, M: Model> Search<'a, M> {
    fn new(model: &'a M, history: &'a History<M::Op, M::Answer>, steps_max: u64) -> Search<'a, M> {
        let (mut answered, mut unknown) = (Vec::new(), Vec::new());
        for (at, call) in history.calls().iter().enumerate() {
            match &call.outcome {
                CallOutcome::Answered { at: time, answer } => {
                    answered.push(SearchStep { at, call, answered: Some((*time, answer)) });
                }
                CallOutcome::Unknown => unknown.push(SearchStep { at, call, answered: None }),
                CallOutcome::Refused => {}
            }
        }
        let placed = (Set::new(answered.len()), Set::new(unknown.len()));
        let count = answered.len();
        answered.append(&mut unknown);
        Search {
            model,
            steps_of: answered,
            answered: count,
            placed,
            path: Vec::new(),
            first: 0,
            failed: HashMap::new(),
            deepest: (0, Vec::new(), model.begin()),
            steps: 0,
            steps_max,
        }
    }

    /// True if we found a valid order, or `None` if we ran out of steps.
    fn run(&mut self) -> Option<bool> {
        let state = self.model.begin();
        let choices = self.choices(&state);
        self.path.push(SearchPoint { placed: None, state, choices });
        let mut count = 0;
        loop {
            if count == self.answered {
                return Some(true);
            }
            if self.steps > self.steps_max {
                return None;
            }
            let Some(point) = self.path.last_mut() else { return Some(false) };
            if let Some((next, state)) = point.choices.pop() {
                self.flip(next);
                if self.is_hopeless(&state) {
                    self.flip(next);
                    continue;
                }
                count += usize::from(next < self.answered);
                let choices = self.choices(&state);
                self.path.push(SearchPoint { placed: Some(next), state, choices });
                continue;
            }

            if count > self.deepest.0 {
                self.note_deepest(count);
            }
            if let Some(SearchPoint { placed: Some(last), .. }) = self.path.pop() {
                self.flip(last);
                self.first = self.first.min(last);
                count -= usize::from(last < self.answered);
            }
        }
    }

    fn flip(&mut self, step: usize) {
        match step.checked_sub(self.answered) {
            None => self.placed.0.flip(step),
            Some(unknown) => self.placed.1.flip(unknown),
        }
    }

    fn is_placed(&self, step: usize) -> bool {
        match step.checked_sub(self.answered) {
            None => self.placed.0.has(step),
            Some(unknown) => self.placed.1.has(unknown),
        }
    }

    /// Whether the search has been here before without finding a solution, after the same
    /// operations, or even more unknown ones.
    fn is_hopeless(&mut self, state: &M::State) -> bool {
        let (answered, unknown) = self.placed.clone();
        let tried = self.failed.entry((answered, state.clone())).or_default();
        if tried.iter().any(|before| before.is_within(&unknown)) {
            return true;
        }
        tried.retain(|before| !unknown.is_within(before));
        tried.push(unknown);
        false
    }

    /// All operations that can come next, and the resulting states.
    fn choices(&mut self, state: &M::State) -> Vec<(usize, M::State)> {
        while self.first < self.answered && self.placed.0.has(self.first) {
            self.first += 1;
        }
        let mut choices = Vec::new();
        // If an operation started after another one was complete, it can't come first.
        let mut first_answer = u64::MAX;
        for at in self.first..self.answered {
            let step = &self.steps_of[at];
            if step.call.invoked > first_answer {
                break;
            }
            if let Some((time, answer)) = step.answered
                && !self.placed.0.has(at)
            {
                first_answer = first_answer.min(time);
                let mut next = state.clone();
                self.steps += 1;
                if self.model.apply(&mut next, &step.call.op) == *answer {
                    choices.push((at, next));
                }
            }
        }
        // The limit may have become stricter since some of these were added.
        choices.retain(|(at, _)| self.steps_of[*at].call.invoked < first_answer);
        let is_read = |(at, _): &(usize, M::State)| {
            let SearchStep { call, answered, .. } = &self.steps_of[*at];
            answered.is_some_and(|(_, answer)| self.model.is_read(&call.op, answer))
        };
        if let Some(at) = choices.iter().position(is_read) {
            return vec![choices.swap_remove(at)];
        }
        let unknown = self.unknown_choices(state, first_answer);
        // Operations tend to take effect in the order of their results.
        choices.sort_by_key(|(at, _)| Reverse(self.steps_of[*at].answered.map(|(time, _)| time)));
        unknown.into_iter().rev().chain(choices).collect()
    }

    fn unknown_choices(&mut self, state: &M::State, before: u64) -> Vec<(usize, M::State)> {
        let mut choices: Vec<(usize, M::State)> = Vec::new();
        let mut tried = Vec::new();
        for at in self.answered..self.steps_of.len() {
            let call = self.steps_of[at].call;
            if call.invoked > before {
                break;
            }
            if self.is_placed(at) || tried.contains(&&call.op) {
                continue;
            }
            tried.push(&call.op);
            let mut next = state.clone();
            self.steps += 1;
            self.model.apply(&mut next, &call.op);
            if next != *state {
                choices.push((at, next));
            }
        }
        choices
    }

    fn note_deepest(&mut self, count: usize) {
        let placed = self.path.iter().filter_map(|point| point.placed).collect();
        let state = self.path.last().map_or_else(|| self.model.begin(), |p| p.state.clone());
        self.deepest = (count, placed, state);
    }

    fn order(&self) -> Vec<usize> {
        self.path.iter().filter_map(|point| Some(self.steps_of[point.placed?].at)).collect()
    }

    fn violation(&self) -> Violation {
        let (placed, path, state) = &self.deepest;
        let is_left = |at: &usize| !path.contains(at);
        let answer_at = |at: usize| self.steps_of[at].answered.map_or(u64::MAX, |(time, _)| time);
        let left: Vec<usize> = (0..self.answered).filter(is_left).collect();
        let first_answer = left.iter().map(|&at| answer_at(at)).min().unwrap_or(u64::MAX);
        let next = left.into_iter().filter(|&at| self.steps_of[at].call.invoked < first_answer);
        let shown = path.len().saturating_sub(SHOWN_MAX);
        Violation {
            placed: *placed,
            answered: self.answered,
            state: format!("{state:?}"),
            stuck: next.map(|at| self.describe(at, Some(state))).collect(),
            before: path[shown..].iter().map(|&at| self.describe(at, None)).collect(),
        }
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
