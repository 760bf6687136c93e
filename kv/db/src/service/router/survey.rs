//! Reads ranges one region at a time, as for `SCAN`, `KEYS` and `DBSIZE` outside of a transaction.
//!
//! The operations run in order. Each region is read linearizably, so a range includes all writes
//! that were acknowledged before, but the regions are read at different moments.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;

use super::Router;
use super::cut::{self, KeyRange};
use super::jobs::Job;
use crate::command::answer::Answer;
use crate::command::{Op, OpResult, RESPONSE_BYTES_MAX, Request, Response};
use crate::directory::Directory;
use crate::machine::callback::KvCallback;
use crate::machine::execute::rules::{Space, response_bytes};
use crate::service::context::courier::gather;

/// The most regions that are asked at once for their keys. Each may return a full response.
const SCANS_MAX: usize = 16;
const COUNTS_MAX: usize = 1024;

struct Survey {
    ops: VecDeque<Op>,
    results: Vec<OpResult>,
    space: Space,
    callback: KvCallback,
}

impl Survey {
    fn new(ops: Vec<Op>, callback: KvCallback) -> Survey {
        Survey { ops: ops.into(), results: Vec::new(), space: Space::new(), callback }
    }
}

/// A range that is being read.
struct Walk {
    op: Op,
    /// What is left of its range.
    rest: Option<KeyRange>,
    so_far: Option<OpResult>,
    /// How many pieces to read next. A scan usually ends in the first.
    width: usize,
}

impl Walk {
    fn new(op: Op, range: KeyRange) -> Walk {
        let width = if matches!(op, Op::Count { .. }) { COUNTS_MAX } else { 1 };
        Walk { op, rest: Some(range), so_far: None, width }
    }

    /// Takes what the next region has of the rest.
    fn next_piece(&mut self, directory: &Directory) -> Option<KeyRange> {
        let (start, end) = self.rest.take()?;
        let is_reverse = matches!(self.op, Op::Scan { reverse: true, .. });
        let bound = match is_reverse {
            true => directory.last_before(&end).map(|row| &row.region.start_key),
            false => directory.find(&start).map(|row| &row.region.end_key),
        };
        let Some(bound) =
            bound.filter(|bound| start < **bound && (end.is_empty() || **bound < end))
        else {
            return Some((start, end));
        };

        let bound = Bytes::copy_from_slice(bound);
        let (left, right) = ((start, bound.clone()), (bound, end));
        let (piece, rest) = if is_reverse { (right, left) } else { (left, right) };
        self.rest = Some(rest);
        Some(piece)
    }

    fn add(&mut self, (start, end): &KeyRange, mut result: OpResult) {
        // After a merge, a pattern also finds the keys of other pieces.
        if let OpResult::Pairs { pairs, .. } = &mut result {
            pairs.retain(|(key, _)| key >= start && (end.is_empty() || key < end));
        }
        self.so_far = Some(match self.so_far.take() {
            Some(so_far) => cut::append(&self.op, so_far, result),
            None => result,
        });
    }

    /// Returns the result once no other piece can change it.
    fn take_result(&mut self) -> Option<OpResult> {
        self.so_far.take_if(|result| {
            self.rest.is_none()
                || matches!(result, OpResult::Failed(_) | OpResult::Pairs { more: true, .. })
                || response_bytes(result) > RESPONSE_BYTES_MAX
        })
    }
}

impl Router {
    pub(super) fn survey(self: &Arc<Self>, ops: Vec<Op>, callback: KvCallback) {
        self.survey_next(Survey::new(ops, callback));
    }

    /// Starts a walk of its own for a piece whose region has split since, and returns any other job.
    /// Reading the new regions at one moment would have to start over with each further split.
    pub(super) fn divide(self: &Arc<Self>, job: Job) -> Option<Job> {
        let (Some(piece), [op]) = (&job.within, &job.request.ops[..]) else { return Some(job) };
        let walk = || Walk::new(op.clone(), piece.clone());
        if self.context.with_latest(|directory| walk().next_piece(directory)) == job.within {
            return Some(job);
        }

        self.walk(Survey::new(Vec::new(), job.callback), walk());
        None
    }

    fn survey_next(self: &Arc<Self>, mut survey: Survey) {
        if let Some(op) = survey.ops.pop_front_if(|op| op.is_range()) {
            let range = cut::range_of(&op);
            return self.walk(survey, Walk::new(op, range));
        }

        let ops: Vec<Op> =
            std::iter::from_fn(|| survey.ops.pop_front_if(|op| !op.is_range())).collect();
        if ops.is_empty() {
            return survey.callback.answer(Ok(Response { results: survey.results }));
        }
        let (router, request) = (Arc::clone(self), Request::new(ops.clone()));
        let callback = KvCallback::new(move |answer: Answer| match answer {
            Ok(Response { results }) => {
                let fitted =
                    ops.iter().zip(results).map(|(op, result)| survey.space.fit(op, result));
                survey.results.extend(fitted);
                router.survey_next(survey);
            }
            Err(why) => router.fail(survey.callback, why, &ops, None),
        });
        self.attempt(self.job(request, callback));
    }

    fn walk(self: &Arc<Self>, mut survey: Survey, mut walk: Walk) {
        let pieces: Vec<KeyRange> = self.context.with_latest(|directory| {
            (0..walk.width).map_while(|_| walk.next_piece(directory)).collect()
        });
        walk.width = walk.width.max(SCANS_MAX.min(2 * walk.width));

        let (router, op, asked) = (Arc::clone(self), walk.op.clone(), pieces.clone());
        let callbacks = gather(pieces.len(), move |answers| {
            for (piece, answer) in asked.iter().zip(answers) {
                match answer {
                    Ok(response) => response.results.into_iter().for_each(|it| walk.add(piece, it)),
                    Err(why) => return router.fail(survey.callback, why, &[walk.op], Some(piece)),
                }
            }

            let Some(result) = walk.take_result() else { return router.walk(survey, walk) };
            survey.results.push(survey.space.fit(&walk.op, result));
            router.survey_next(survey);
        });

        for (piece, callback) in pieces.into_iter().zip(callbacks) {
            let mut job: Job = self.job(cut::with_range(&op, piece.clone()).into(), callback);
            job.within = Some(piece);
            self.attempt(job);
        }
    }
}
