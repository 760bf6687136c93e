//! Times a sample of a leader's writes on their way through the ready loop.
//!
//! ```text
//! proposed   stepped   in the log               committed        its batch begins    answered
//!    │  inbox   │  held   │        commit           │   apply_wait    │     apply      │
//!                           [ append ][ sync ]
//! ```
//!
//! The five stages add up to the time that the store takes for a write. The leader's own `append`
//! and `sync` run beside `commit`. The threads pass in the times, in microseconds.

use std::collections::BTreeMap;
use std::mem;
use std::sync::atomic::{AtomicU64, Ordering};

use raft::Index;

use crate::applier::Task;
use crate::machine::Machine;
use crate::node::metrics::{Histogram, HistogramView};
use crate::region::RegionId;
use crate::store::StoreReady;

/// In the order of a write. The last two overlap with `commit`.
const STAGES: [&str; 7] = ["inbox", "held", "commit", "apply_wait", "apply", "append", "sync"];

/// One write in this many is timed.
const SAMPLE_EVERY: u64 = 32;

/// When a write has reached each point so far.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sample {
    proposed: u64,
    stepped: u64,
    logged: u64,
    committed: u64,
}

/// Follows the samples until their entries are committed. From there, they travel with the tasks.
#[derive(Default)]
pub(crate) struct Samples {
    held: BTreeMap<RegionId, Vec<Sample>>,
    /// Each with the last index of the proposals that it entered the log with.
    logged: BTreeMap<RegionId, Vec<(Index, Sample)>>,
    /// Those whose tasks are waiting in the loop.
    pub(crate) committed: Vec<Sample>,
    /// How many samples are in the next write of the log, and in the current one.
    unwritten: usize,
    pub(crate) writing: usize,
}

impl Samples {
    pub(crate) fn on_step(&mut self, region: RegionId, proposed: u64, stepped: u64) {
        self.held.entry(region).or_default().push(Sample {
            proposed,
            stepped,
            ..Sample::default()
        });
    }

    pub(crate) fn on_ready<M: Machine>(&mut self, ready: &StoreReady<M>, now: u64) {
        // After a change of leaders, an index may belong to another write.
        for change in &ready.roles {
            self.logged.remove(&change.region);
        }

        for task in &ready.tasks {
            match task {
                Task::Proposed { region, first, callbacks } => {
                    self.on_append(*region, first.index + callbacks.len() as Index - 1, now);
                }
                Task::Apply { region, apply } if let Some(last) = apply.entries().last() => {
                    self.on_commit(*region, last.index, now);
                }
                // The log was replaced or removed.
                Task::Install { region, .. } | Task::Follow { region, .. } => {
                    self.logged.remove(region);
                }
                _ => {}
            }
        }
    }

    fn on_append(&mut self, region: RegionId, last: Index, now: u64) {
        let Some(held) = self.held.remove(&region) else { return };
        self.unwritten += held.len();
        let logged = held.into_iter().map(|sample| (last, Sample { logged: now, ..sample }));
        self.logged.entry(region).or_default().extend(logged);
    }

    fn on_commit(&mut self, region: RegionId, commit: Index, now: u64) {
        let Some(logged) = self.logged.get_mut(&region) else { return };
        let count = logged.partition_point(|(index, _)| *index <= commit);
        for (_, sample) in logged.drain(..count) {
            self.committed.push(Sample { committed: now, ..sample });
        }
    }

    /// Forgets the proposals that Raft has refused: unless the loop holds them, all others are in a log.
    pub(crate) fn end_round(&mut self, is_holding: bool) {
        if !is_holding && !self.held.is_empty() {
            self.held.clear();
        }
    }

    /// Notes that the waiting batches are being written, and returns the samples of the waiting tasks.
    pub(crate) fn begin_work(&mut self) -> Vec<Sample> {
        self.writing = mem::take(&mut self.unwritten);
        mem::take(&mut self.committed)
    }
}

/// The times of all samples so far, by [`STAGES`].
#[derive(Debug)]
#[repr(align(128))]
pub(crate) struct StageCounts {
    proposals: AtomicU64,
    times: [Histogram; STAGES.len()],
}

impl Default for StageCounts {
    fn default() -> StageCounts {
        StageCounts { proposals: AtomicU64::new(0), times: STAGES.map(|_| Histogram::of_times()) }
    }
}

impl StageCounts {
    /// Returns whether to time the next proposal. A fixed stride could pick the same client in every
    /// batch, while the multiples of the golden ratio fall in step with no number of clients.
    #[inline]
    pub(crate) fn takes_sample(&self) -> bool {
        const GOLDEN_RATIO: u64 = 0x9E37_79B9_7F4A_7C15;
        self.proposals.fetch_add(GOLDEN_RATIO, Ordering::Relaxed) < u64::MAX / SAMPLE_EVERY
    }

    /// Records samples whose batch was applied and answered between these two times.
    pub(crate) fn answered(&self, samples: &[Sample], began: u64, ended: u64) {
        for &Sample { proposed, stepped, logged, committed } in samples {
            let points = [proposed, stepped, logged, committed, began, ended];
            for (times, span) in self.times.iter().zip(points.windows(2)) {
                times.record(1000 * span[1].saturating_sub(span[0]));
            }
        }
    }

    /// Records a write of the log once for each sample in it.
    pub(crate) fn written(&self, samples: usize, append_time: u64, sync_time: u64) {
        let [.., append, sync] = &self.times;
        for _ in 0..samples {
            append.record(1000 * append_time);
            sync.record(1000 * sync_time);
        }
    }

    pub(crate) fn view(&self) -> Vec<(&'static str, HistogramView)> {
        STAGES.into_iter().zip(self.times.iter().map(Histogram::view)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_wait_counts_in_its_own_stage_and_a_refused_write_in_none() {
        let (mut samples, counts) = (Samples::default(), StageCounts::default());
        let (region, other) = (RegionId(2), RegionId(3));
        samples.on_step(region, 0, 0);
        samples.end_round(false);

        samples.on_step(region, 100, 101);
        samples.end_round(true);
        samples.on_append(other, 9, 102);
        samples.on_append(region, 9, 103);
        samples.on_commit(other, 9, 104);
        samples.on_commit(region, 8, 105);
        assert!(samples.begin_work().is_empty());
        counts.written(samples.writing, 6, 7);

        samples.on_commit(region, 9, 106);
        counts.answered(&samples.begin_work(), 110, 115);
        counts.written(samples.writing, 50, 50);
        for ((stage, view), micros) in counts.view().into_iter().zip(1..) {
            assert_eq!((view.count(), view.sum), (1, 1000 * micros), "{stage}");
        }
    }

    #[test]
    fn clients_that_take_turns_are_sampled_alike() {
        for clients in [1, 32, 50, 64, 512] {
            let (counts, mut taken) = (StageCounts::default(), vec![0; clients]);
            for write in 0..clients * 100 * SAMPLE_EVERY as usize {
                taken[write % clients] += u32::from(counts.takes_sample());
            }
            assert!(taken.iter().all(|count| (85..=115).contains(count)), "{taken:?}");
        }
    }
}
