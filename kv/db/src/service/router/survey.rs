//! Reads ranges one region at a time, as for `SCAN`, `KEYS` and `DBSIZE` outside of a transaction.
//!
//! The operations run in order. Each region is read linearizably, so a range includes all writes
//! that were acknowledged before, but the regions are read at different moments.

use std::collections::VecDeque;
use std::sync::Arc;

use super::Router;
use super::cut::{self, KeyRange};
use super::jobs::Job;
use crate::command::answer::Answer;
use crate::command::{Op, OpResult, RESPONSE_BYTES_MAX, Request, Response};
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

/// A range that is being read.
struct Walk {
    op: Op,
    /// The pieces that are left, as the regions were at the start.
    pieces: VecDeque<KeyRange>,
    so_far: Option<OpResult>,
    /// How many pieces to read next. A scan usually ends in the first.
    width: usize,
}

impl Walk {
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
            self.pieces.is_empty()
                || matches!(result, OpResult::Failed(_) | OpResult::Pairs { more: true, .. })
                || response_bytes(result) > RESPONSE_BYTES_MAX
        })
    }
}

impl Router {
    pub(super) fn survey(self: &Arc<Self>, ops: Vec<Op>, callback: KvCallback) {
        self.survey_next(Survey {
            ops: ops.into(),
            results: Vec::new(),
            space: Space::new(),
            callback,
        });
    }

    fn survey_next(self: &Arc<Self>, mut survey: Survey) {
        if let Some(op) = survey.ops.pop_front_if(|op| op.is_range()) {
            let (start, end) = cut::range_of(&op);
            let directory = self.context.shared.directory.read();
            let rows = directory.overlapping(&start, &end);
            let mut pieces: Vec<_> = rows.map(|row| cut::clip(&start, &end, &row.region)).collect();
            drop(directory);

            if pieces.is_empty() {
                pieces.push((start, end));
            }
            if matches!(op, Op::Scan { reverse: true, .. }) {
                pieces.reverse();
            }
            let width = if matches!(op, Op::Count { .. }) { COUNTS_MAX } else { 1 };
            return self.walk(survey, Walk { op, pieces: pieces.into(), so_far: None, width });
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
        let pieces: Vec<KeyRange> =
            walk.pieces.drain(..walk.width.min(walk.pieces.len())).collect();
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
