//! Decides whether a connection's scripts and plain commands share their batches.
//!
//! Sharing saves a commit at each change between them, but gives a plain write the outcomes of a
//! script, and can turn two commits in one region each into one across regions. So it only begins in a
//! long stream of changes, such as a web server sends over its one connection.

/// Mixing begins after this many changes in a row, i.e. while more input was waiting.
const CHANGES_MIN: u32 = 8;

/// It ends once short pipelines have used up this much.
const CHANGES_KEPT: u32 = 64;

/// What each end of the waiting input takes. A pipeline with a single change can't make up for it.
const PAUSE_CHANGES: u32 = 2;

#[derive(Debug, Default)]
pub(crate) struct Mixing {
    changes: u32,
}

impl Mixing {
    /// Counts a change between scripts and plain commands, and returns whether the batch may go on.
    pub(crate) fn on_change(&mut self) -> bool {
        self.changes = CHANGES_KEPT.min(self.changes + 1);
        self.changes > CHANGES_MIN
    }

    /// Notes that a batch has taken all waiting input.
    pub(crate) fn on_pause(&mut self) {
        self.changes = if self.changes > CHANGES_MIN { self.changes - PAUSE_CHANGES } else { 0 };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of batches that a pipeline with this many changes takes.
    fn batches(mixing: &mut Mixing, changes: usize) -> usize {
        let cuts = (0..changes).filter(|_| !mixing.on_change()).count();
        mixing.on_pause();
        1 + cuts
    }

    #[test]
    fn short_pipelines_never_begin_to_mix_and_end_it() {
        let mixing = &mut Mixing::default();
        (0..100).for_each(|_| assert_eq!(batches(mixing, 8), 9));

        assert_eq!([100, 100, 3, 1].map(|changes| batches(mixing, changes)), [9, 1, 1, 1]);
        (0..CHANGES_KEPT).for_each(|_| _ = batches(mixing, 1));
        assert_eq!(batches(mixing, 1), 2);
    }
}
