//! Verifies a likely order of a history in one pass.
//!
//! A search takes exponential time in the number of unanswered writes. But a simulation knows in
//! which order the writes were committed, and without a log, the order of their answers is a good
//! guess. Reads then go to the earliest place that fits. The order is only a hint: a wrong one
//! can't make a history pass, it merely leaves the decision to the search.

use kv_db::{Op, Request, Response};

use super::store::{KeyMap, RequestHistory, StoreModel};
use super::{CallOutcome, Model, RecordedCall};

type Call = RecordedCall<Request, Response>;

/// For finding the calls of one batch.
const TRIES_MAX: u32 = 1000;

/// Returns a valid order with the writes in the order of `log`, or else in that of their answers.
/// The log may also contain requests that aren't in the history.
pub(super) fn follow(history: &RequestHistory, log: Option<&[&Request]>) -> Option<Vec<usize>> {
    let calls = history.calls();
    let mut by_start = Vec::from_iter(0..calls.len());
    by_start.sort_by_key(|at| calls[*at].invoked);
    let mut pass = Pass { calls, waiting: &by_start, ..Pass::default() };
    pass.place_reads();

    match log {
        Some(log) => log.iter().try_for_each(|request| pass.place_logged(request))?,
        None => {
            while let Some(&(_, at)) = pass.writes.iter().min() {
                pass.place(&history.calls()[at].op)?;
            }
        }
    }
    (pass.writes.is_empty() && pass.reads.is_empty()).then_some(pass.order)
}

#[derive(Default)]
struct Pass<'a> {
    calls: &'a [Call],
    state: KeyMap,
    order: Vec<usize>,
    /// The calls that began after an answer that has no place yet, sorted by their start.
    waiting: &'a [usize],
    /// Answered calls that may come next, as the time of the answer and the position.
    reads: Vec<(u64, usize)>,
    writes: Vec<(u64, usize)>,
    /// Unanswered calls that may come next.
    unknown: Vec<usize>,
}

impl Pass<'_> {
    /// Places the calls that a request in the log stands for, if there are any.
    fn place_logged(&mut self, request: &Request) -> Option<()> {
        let calls = self.calls;
        let waiting: Vec<&Call> = self
            .writes
            .iter()
            .map(|(_, at)| at)
            .chain(&self.unknown)
            .map(|at| &calls[*at])
            .collect();
        if waiting.iter().any(|call| call.op.ops == request.ops) {
            return self.place(request);
        }

        let is_awaited = |op: &&Op| waiting.iter().any(|call| call.op.ops.contains(op));
        let logged: Vec<&Op> = writes(request).filter(is_awaited).collect();
        let members = members(&logged, &waiting, &self.state, &mut { TRIES_MAX });
        members.into_iter().flatten().rev().try_for_each(|call| self.place(&call.op))
    }

    /// Places a call with the operations of `request`. Fails if the result fits none of those.
    fn place(&mut self, request: &Request) -> Option<()> {
        let calls = self.calls;
        let is_it = |at: usize| calls[at].op.ops == request.ops;
        let unknown = self.unknown.iter().position(|&at| is_it(at));

        // Of equal calls, the most urgent one leaves the most room for the others.
        let response = StoreModel.apply(&mut self.state, request);
        let fits = |&(_, at): &(u64, usize)| is_it(at) && has_answer(&calls[at], &response);
        match self.writes.iter().copied().filter(fits).min() {
            Some(write) => {
                self.writes.retain(|other| *other != write);
                self.order.push(write.1);
            }
            None => self.order.push(self.unknown.remove(unknown?)),
        }

        self.place_reads();
        Some(())
    }

    /// Places all reads that fit the current state, and admits the calls that may follow them.
    fn place_reads(&mut self) {
        let mut tried = 0;
        loop {
            self.admit();
            let Some(&(_, at)) = self.reads.get(tried) else { return };

            let call = &self.calls[at];
            if has_answer(call, &StoreModel.apply(&mut self.state, &call.op)) {
                self.reads.remove(tried);
                self.order.push(at);
            } else {
                tried += 1;
            }
        }
    }

    /// Adds the calls that began by the time of the first answer without a place.
    fn admit(&mut self) {
        while let [next, rest @ ..] = self.waiting
            && let call = &self.calls[*next]
            && self.reads.iter().chain(&self.writes).all(|&(time, _)| call.invoked <= time)
        {
            match call.outcome {
                CallOutcome::Answered { at, .. } if call.op.is_read_only() => {
                    self.reads.push((at, *next));
                }
                CallOutcome::Answered { at, .. } => self.writes.push((at, *next)),
                CallOutcome::Unknown => self.unknown.push(*next),
                CallOutcome::Refused => {}
            }
            self.waiting = rest;
        }
    }
}

fn writes(request: &Request) -> impl Iterator<Item = &Op> {
    request.ops.iter().filter(|op| !op.is_read_only() && !op.is_check())
}

/// Returns calls, last to first, whose answers fit and whose writes are those of a batch.
fn members<'a>(
    logged: &[&Op],
    waiting: &[&'a Call],
    state: &KeyMap,
    tries: &mut u32,
) -> Option<Vec<&'a Call>> {
    if logged.is_empty() {
        return Some(Vec::new());
    }

    waiting.iter().enumerate().find_map(|(at, call)| {
        let mut rest = logged.to_vec();
        for op in writes(&call.op) {
            let first = rest.iter().position(|other| other.key() == op.key())?;
            (rest.remove(first) == op).then_some(())?;
        }

        *tries = tries.checked_sub(1)?;
        let mut state = state.clone();
        let response = StoreModel.apply(&mut state, &call.op);
        (matches!(call.outcome, CallOutcome::Unknown) || has_answer(call, &response))
            .then_some(())?;

        let others = [&waiting[..at], &waiting[at + 1..]].concat();
        let mut found = members(&rest, &others, &state, tries)?;
        found.push(*call);
        Some(found)
    })
}

fn has_answer(call: &Call, response: &Response) -> bool {
    matches!(&call.outcome, CallOutcome::Answered { answer, .. } if answer == response)
}
