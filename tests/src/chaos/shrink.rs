//! Minimizes a failed seed, by leaving out as much of its run as possible.
//!
//! A shorter run only counts if it has the same kind of failure. Any other may be a different bug.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use raftkv_check::shrink::{Attempt, leave_out};

use super::faults::ChaosPlan;
use super::{Cuts, FailedSeed};

struct Shrinking<'a> {
    kind: String,
    run: &'a dyn Fn(&Cuts) -> Option<String>,
    best: Cuts,
    until: Instant,
}

/// Minimizes a failure, for roughly as long as `budget` allows. Returns `None` if it can't be
/// reproduced. `run` repeats the seed, and returns the kind of its failure.
pub fn shrink(
    failure: &FailedSeed,
    budget: Duration,
    run: &dyn Fn(&Cuts) -> Option<String>,
) -> Option<Cuts> {
    let until = Instant::now() + budget;
    let mut shrinking = Shrinking { kind: failure.kind(), run, best: failure.cuts.clone(), until };
    if !shrinking.fails(&failure.cuts) {
        return None;
    }

    let plan = failure.cuts.plan(failure.seed);
    shrinking.times(&plan);
    shrinking.clients(&plan);
    shrinking.faults(&plan);
    Some(shrinking.best)
}

impl Shrinking<'_> {
    fn fails(&self, cuts: &Cuts) -> bool {
        (self.run)(cuts).is_some_and(|kind| kind == self.kind)
    }

    /// Adopts `cuts` if the run still fails with them.
    fn attempt(&mut self, cuts: Cuts) -> bool {
        let fails = Instant::now() < self.until && self.fails(&cuts);
        if fails {
            self.best = cuts;
        }
        fails
    }

    fn times(&mut self, plan: &ChaosPlan) {
        self.attempt(Cuts { tail: Some(0), ..self.best.clone() });
        let mut chaos = plan.chaos / 1000;
        while chaos > 1 && self.attempt(Cuts { chaos_ms: Some(chaos / 2), ..self.best.clone() }) {
            chaos /= 2;
        }
        // Go on bisecting between half of the previous value and the value itself.
        for eighths in [5, 6, 7] {
            if self.attempt(Cuts { chaos_ms: Some(chaos * eighths / 8), ..self.best.clone() }) {
                return;
            }
        }
    }

    fn clients(&mut self, plan: &ChaosPlan) {
        for count in 0..plan.lists {
            if self.attempt(Cuts { lists: Some(count), ..self.best.clone() }) {
                break;
            }
        }
        for count in 0..plan.shared {
            if self.attempt(Cuts { shared: Some(count), ..self.best.clone() }) {
                break;
            }
        }
    }

    /// Removes as many faults as possible.
    fn faults(&mut self, plan: &ChaosPlan) {
        let most = plan.chaos / plan.pause.start.max(1) + u64::from(plan.tail) + 1;
        let most = u32::try_from(most).unwrap_or(u32::MAX).min(10_000);
        let kept: Vec<u32> = match &self.best.faults {
            Some(faults) => faults.iter().copied().collect(),
            None => (0..most).collect(),
        };
        if self.attempt(Cuts { faults: Some(BTreeSet::new()), ..self.best.clone() }) {
            return;
        }

        leave_out(kept, |fewer| {
            if Instant::now() >= self.until {
                return Attempt::GivenUp;
            }
            let faults = Some(fewer.iter().copied().collect());
            match self.attempt(Cuts { faults, ..self.best.clone() }) {
                true => Attempt::Fails,
                false => Attempt::Differs,
            }
        });
    }
}
