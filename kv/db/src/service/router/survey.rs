//! Reads ranges one region at a time, as for `SCAN`, `KEYS` and `DBSIZE` outside of a transaction.
//!
//! The operations run in order. Each region is read linearizably, so a range includes all writes
//! that were acknowledged before, but the regions are read at different moments.

use std::slice;
use std::sync::Arc;

use bytes::Bytes;

use super::Router;
use super::cut::{self, KeyRange};
use super::jobs::Job;
use crate::command::{Op, OpResult, RESPONSE_BYTES_MAX, Request, Response};
use crate::directory::Directory;
use crate::machine::execute::rules::{Space, response_bytes};
use crate::service::task::{self, Failure, Reply};

/// The most regions that are asked at once for their keys. Each may return a full response.
const SCANS_MAX: usize = 16;
const COUNTS_MAX: usize = 1024;

/// A range that is being read.
pub(super) struct Walk {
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
    pub(super) async fn survey(self: &Arc<Self>, ops: &[Op]) -> Result<Response, Failure> {
        let (mut results, mut space) = (Vec::new(), Space::new());
        for ops in ops.chunk_by(|one, next| !one.is_range() && !next.is_range()) {
            let found = match ops {
                [op] if op.is_range() => {
                    vec![self.walk(Walk::new(op.clone(), cut::range_of(op))).await?]
                }
                _ => {
                    let answer = self.read_piece(Request::new(ops.to_vec()), None).await;
                    answer.map_err(|why| self.explain(why, ops, None))?.results
                }
            };
            results.extend(ops.iter().zip(found).map(|(op, result)| space.fit(op, result)));
        }
        Ok(Response { results })
    }

    /// Returns a walk of its own for a piece whose region has split since. Reading the new regions at
    /// one moment would have to start over with each further split.
    pub(super) fn divide(&self, job: &Job) -> Option<Walk> {
        let (Some(piece), [op]) = (&job.within, &job.request.ops[..]) else { return None };
        let walk = || Walk::new(op.clone(), piece.clone());
        (self.context.with_latest(|directory| walk().next_piece(directory)) != job.within)
            .then(walk)
    }

    pub(super) async fn walk_alone(self: &Arc<Self>, walk: Walk) -> Result<Response, Failure> {
        let op = walk.op.clone();
        Ok(Response { results: vec![Space::new().fit(&op, self.walk(walk).await?)] })
    }

    async fn walk(self: &Arc<Self>, mut walk: Walk) -> Result<OpResult, Failure> {
        loop {
            let pieces: Vec<KeyRange> = self.context.with_latest(|directory| {
                (0..walk.width).map_while(|_| walk.next_piece(directory)).collect()
            });
            walk.width = walk.width.max(SCANS_MAX.min(2 * walk.width));

            let read = |piece: &KeyRange| {
                self.read_piece(
                    cut::with_range(&walk.op, piece.clone()).into(),
                    Some(piece.clone()),
                )
            };
            let answers = task::all(pieces.iter().map(read).collect()).await;
            for (piece, answer) in pieces.iter().zip(answers) {
                let response = answer
                    .map_err(|why| self.explain(why, slice::from_ref(&walk.op), Some(piece)))?;
                response.results.into_iter().for_each(|it| walk.add(piece, it));
            }
            if let Some(result) = walk.take_result() {
                return Ok(result);
            }
        }
    }

    fn read_piece(self: &Arc<Self>, request: Request, within: Option<KeyRange>) -> Reply {
        let (router, job) = (Arc::clone(self), Job { within, ..self.job(request) });
        task::start(async move { router.persist(job).await.map_err(|Failure(why, _)| why) })
    }
}
