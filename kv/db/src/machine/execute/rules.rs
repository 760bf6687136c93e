//! The rules by which earlier operations of a request affect later ones. A region, a transaction
//! across regions and a script must all follow them, or their results would differ.

use bytes::Bytes;

use crate::command::{Op, OpError, OpResult, RESPONSE_BYTES_MAX};

/// Counted for each key and value in a response, or it could contain any number of empty ones.
const PAIR_OVERHEAD_BYTES: usize = 16;

/// The result of an operation that a failed check has cancelled.
pub(crate) const CANCELLED: OpResult = OpResult::Exists(false);

/// Counts down the operations that depend on a failed [`Op::Check`].
#[derive(Debug, Default)]
pub(crate) struct Cancelled(u32);

impl Cancelled {
    /// Moves on to the next operation, and returns whether it must be skipped.
    #[inline]
    pub(crate) fn skips_next(&mut self) -> bool {
        self.0.checked_sub(1).map(|left| self.0 = left).is_some()
    }

    /// Takes the result of an operation that wasn't skipped.
    #[inline]
    pub(crate) fn note<B>(&mut self, op: &Op<B>, result: &OpResult) {
        if let (Some(dependent), OpResult::Exists(false)) = (op.dependent(), result) {
            self.0 = dependent;
        }
    }
}

/// The space that is left in a response.
pub(crate) struct Space(usize);

impl Space {
    pub(crate) fn new() -> Space {
        Space(RESPONSE_BYTES_MAX)
    }

    /// Takes space for a result from regions that each only knew their own share of the response.
    /// If it doesn't fit, returns what a single region would.
    pub(crate) fn fit(&mut self, op: &Op, result: OpResult) -> OpResult {
        if self.takes(response_bytes(&result)) {
            return result;
        }

        if let (Op::Scan { .. }, OpResult::Pairs { mut pairs, .. }) = (op, result) {
            let fitting =
                pairs.iter().take_while(|(key, value)| self.takes(pair_bytes(key, value))).count();
            pairs.truncate(fitting);
            if fitting > 0 {
                return OpResult::Pairs { pairs, more: true };
            }
        }
        OpResult::Failed(OpError::ResponseTooLarge)
    }

    /// Reserves space, or returns false if there isn't enough.
    #[inline]
    pub(super) fn takes(&mut self, bytes: usize) -> bool {
        self.0.checked_sub(bytes).map(|left| self.0 = left).is_some()
    }
}

/// Returns how much of a response's limit a result takes.
pub(crate) fn response_bytes(result: &OpResult) -> usize {
    match result {
        OpResult::Value(value)
        | OpResult::Put { old: value, .. }
        | OpResult::Deleted { old: value, .. }
        | OpResult::Swapped { current: value, .. } => value.as_ref().map_or(0, Bytes::len),
        OpResult::Pairs { pairs, .. } => {
            pairs.iter().map(|(key, value)| pair_bytes(key, value)).sum()
        }
        _ => 0,
    }
}

pub(super) fn pair_bytes(key: &[u8], value: &[u8]) -> usize {
    key.len() + value.len() + PAIR_OVERHEAD_BYTES
}
