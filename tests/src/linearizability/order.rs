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

/// Returns a valid order with the writes in the order of `log`, or else in that of their answers.
/// The log may also contain requests that aren't in the history.
pub(super) fn follow(history: &RequestHistory, log: Option<&[&Request]>) -> Option<Vec<usize>> {
    let mut pass = Pass { calls: history.calls(), ..Pass::default() };
    pass.place_reads();

    match log {
        Some(log) => log.iter().try_for_each(|request| pass.place_logged(request))?,
        None => {
            while let Some(&(_, at)) = pass.writes.iter().min() {
                pass.place_logged(&history.calls()[at].op)?;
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
    /// The calls from here on began after an answer that has no place yet.
    next: usize,
    /// Answered calls that may come next, as the time of the answer and the position.
    reads: Vec<(u64, usize)>,
    writes: Vec<(u64, usize)>,
    /// Unanswered calls that may come next.
    unknown: Vec<usize>,
}

impl Pass<'_> {
    /// Places a call with the operations of `request`, if there is one. Fails if the result fits
    /// none of those calls.
    fn place_logged(&mut self, request: &Request) -> Option<()> {
        let calls = self.calls;
        let mut waiting =
            self.writes.iter().map(|(_, at)| at).chain(&self.unknown).map(|at| &calls[*at].op);
        let request = match waiting.clone().any(|call| call.ops == request.ops) {
            true => request,
            // The log of a transaction across regions doesn't tell the order of its operations.
            false => {
                waiting.find(|call| is_permutation(&call.ops, &request.ops)).unwrap_or(request)
            }
        };

        let is_it = |at: usize| calls[at].op.ops == request.ops;
        let unknown = self.unknown.iter().position(|&at| is_it(at));
        if unknown.is_none() && !self.writes.iter().any(|&(_, at)| is_it(at)) {
            return Some(());
        }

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

    /// Adds the calls that began before the first answer without a place.
    fn admit(&mut self) {
        while let Some(call) = self.calls.get(self.next)
            && self.reads.iter().chain(&self.writes).all(|&(time, _)| call.invoked < time)
        {
            match call.outcome {
                CallOutcome::Answered { at, .. } if call.op.is_read_only() => {
                    self.reads.push((at, self.next));
                }
                CallOutcome::Answered { at, .. } => self.writes.push((at, self.next)),
                CallOutcome::Unknown => self.unknown.push(self.next),
                CallOutcome::Refused => {}
            }
            self.next += 1;
        }
    }
}

fn is_permutation(one: &[Op], other: &[Op]) -> bool {
    let count = |ops: &[Op], op: &Op| ops.iter().filter(|it| *it == op).count();
    one.len() == other.len() && one.iter().all(|op| count(one, op) == count(other, op))
}

fn has_answer(call: &Call, response: &Response) -> bool {
    matches!(&call.outcome, CallOutcome::Answered { answer, .. } if answer == response)
}
