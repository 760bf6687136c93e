//! Executes a client's request from the log, within the limit on the size of its response.

use raft::LogId;
use raftstore::Region;
use raftstore::internal::versions::ADMIN_VERSION;

use super::execute::rules::{CANCELLED, Cancelled};
use super::execute::{self, ReadBudget};
use super::sessions;
use crate::command::answer::Answer;
use crate::command::encoding::Ops;
use crate::command::{Op, OpError, OpResult, RESPONSE_BYTES_MAX, Response, VALUE_BYTES_MAX};
use crate::engine::WriteBatch;
use crate::persist::format1;

/// Requests of this cost take about a millisecond. We execute longer ones on a copy, so as not
/// to block readers.
pub(super) const COST_SHORT: usize = 1000;

/// This many values of any size fit into a response.
pub(super) const VALUES_FIT: usize = RESPONSE_BYTES_MAX / VALUE_BYTES_MAX;

/// What the operations of a request need.
#[derive(Clone, Copy, Default)]
pub(super) struct Load {
    /// See [`COST_SHORT`].
    pub(super) cost: usize,
    /// The number of values in the response. A scan counts as more than [`VALUES_FIT`].
    pub(super) values: usize,
    /// See [`execute::returns_old`].
    returns_old: bool,
}

impl Load {
    pub(super) fn add(&mut self, op: &Op<&[u8]>) {
        match op {
            // On a copy, this would cost the size of the entire value.
            Op::Append { .. } => {}
            Op::Scan { .. } => {
                self.cost += COST_SHORT + 1;
                self.values += VALUES_FIT + 1;
            }
            Op::Get { .. } => {
                self.cost += 1;
                self.values += 1;
            }
            op if execute::returns_old(op) => {
                self.cost += 1;
                self.values += 1;
                self.returns_old = true;
            }
            _ => self.cost += 1,
        }
    }
}

/// Returns whether a request must have no effect unless all of its results fit. Entries from before
/// [`ADMIN_VERSION`] were executed as far as possible, and have to be replayed that way.
pub(super) fn must_be_whole(ops: &Ops<'_>, region: &Region) -> bool {
    region.version >= ADMIN_VERSION
        && !ops.partial
        && ops.clone().flatten().any(|op| !op.is_read_only())
}

/// Executes a request, and undoes it if it exceeds a limit. All operations then fail with that
/// error. Every replica builds the response, since the outcome depends on it.
#[inline(never)]
pub(super) fn run_whole(
    ops: &Ops<'_>,
    load: Load,
    at: LogId,
    region: &Region,
    batch: &mut WriteBatch<'_>,
) -> Answer {
    let attempt = |batch: &mut WriteBatch<'_>| {
        let before = batch.savepoint();
        let mut ops = ops.clone();
        // There's no point in going on once the response is full.
        ops.partial = true;
        let response = carry_out(ops, load, region, batch, /* wanted */ true);

        let Some(why) = response.results.iter().find_map(OpResult::exceeded) else {
            return response;
        };
        batch.roll_back(before);
        // Just one result, so that a session can always keep it for a retry.
        Response { results: vec![OpResult::Failed(why)] }
    };
    let mut response = match ops.session {
        None => attempt(batch),
        Some(session) => sessions::run(session, at.index, region, batch, attempt)?,
    };

    if let Some(why) = response.results.first().and_then(OpResult::exceeded) {
        response.results.resize(ops.len(), OpResult::Failed(why));
    }
    Ok(response)
}

/// Executes the operations after they have been validated.
pub(super) fn carry_out(
    ops: Ops<'_>,
    load: Load,
    region: &Region,
    batch: &mut WriteBatch<'_>,
    wanted: bool,
) -> Response {
    const FULL: OpResult = OpResult::Failed(OpError::ResponseTooLarge);
    let mut response = Response::default();
    // All replicas must stop at the same operation, whether or not they need the response.
    let (partial, mut is_full) = (ops.partial, false);
    // The same goes for writes that fail because earlier reads have filled the response.
    let reads_matter = wanted || partial || load.returns_old;
    let mut reads = ReadBudget::new(region, batch.time);
    reads.counts_old = load.returns_old && !format1::is_format_of(&ops, region, batch.time);
    if wanted {
        response.results.reserve_exact(ops.len());
    }
    let mut cancelled = Cancelled::default();
    for op in ops.flatten() {
        let result = if is_full {
            FULL
        } else if cancelled.skips_next() {
            CANCELLED
        } else {
            let result = execute::run(&op, batch, &mut reads, reads_matter);
            cancelled.note(&op, &result);
            result
        };
        is_full |= partial && result == FULL;
        if wanted {
            response.results.push(result);
        }
    }
    response
}
