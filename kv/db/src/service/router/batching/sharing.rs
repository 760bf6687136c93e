//! Narrows down with which others a request may share a batch, once one has failed without effect.
//!
//! | the batch has failed | from then on |
//! |---|---|
//! | because of some request: its reply, its memory or its checks | the longest request runs alone, and the others in two halves |
//! | twice for another reason, such as a timeout | only requests with the same keys share a batch |
//!
//! The longest is usually to blame. If not, halving finds the culprit among thousands in a dozen steps.

use super::batcher::BatchId;

const FAILURES_MAX: u8 = 2;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Sharing {
    pub(super) party: Party,
    pub(super) failures: u8,
}

/// Only requests of the same party share a batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Party {
    #[default]
    All,
    Half {
        of: BatchId,
        is_first: bool,
    },
    /// It shares with no other, and no round waits for it.
    Apart,
}

impl Sharing {
    pub(super) fn needs_same_keys(self) -> bool {
        self.failures >= FAILURES_MAX
    }
}

/// Returns the next party for each request of a batch, given the numbers of their operations.
pub(super) fn divide(batch: BatchId, sizes: &[usize]) -> impl Iterator<Item = Party> {
    let longest = (0..sizes.len()).max_by_key(|at| sizes[*at]);
    (0..sizes.len()).map(move |at| match Some(at) == longest {
        true => Party::Apart,
        false => Party::Half { of: batch, is_first: at < sizes.len() / 2 },
    })
}
