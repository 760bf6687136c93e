//! Decides whether and when a message arrives.

use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;

use super::TICK;
use raftkv_check::time::Time;

/// What happens to messages, in percent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Rates {
    pub(super) lost: u8,
    pub(super) duplicated: u8,
    pub(super) delayed: u8,
}

pub(super) struct Net {
    pub(super) rates: Rates,
    /// In these directions, no message leaves or arrives.
    pub(super) cuts: BTreeSet<(u64, u64)>,
    /// Whether each node receives its messages in the order in which they were sent.
    pub(super) keeps_order: bool,
    last_arrivals: BTreeMap<u64, Time>,
    delay_max: Time,
    rng: Rng,
}

impl Net {
    pub(super) fn new(delay_max: Time, keeps_order: bool, rng: Rng) -> Net {
        let (rates, cuts, last_arrivals) = Default::default();
        Net { rates, cuts, keeps_order, last_arrivals, delay_max, rng }
    }

    /// Returns how many copies of a message are going to arrive.
    pub(super) fn copies(&mut self, from: u64, to: u64) -> usize {
        if self.cuts.contains(&(from, to)) || self.loses() {
            return 0;
        }
        1 + usize::from(self.happens(self.rates.duplicated))
    }

    pub(super) fn loses(&mut self) -> bool {
        self.happens(self.rates.lost)
    }

    /// Returns when a message that is sent now reaches a node.
    pub(super) fn arrival(&mut self, to: u64, now: Time) -> Time {
        let time = now + self.delay();
        if !self.keeps_order {
            return time;
        }
        let last = self.last_arrivals.entry(to).or_default();
        *last = time.max(*last);
        *last
    }

    fn delay(&mut self) -> Time {
        let longest = match self.happens(self.rates.delayed) {
            true => TICK.max(self.delay_max >> self.rng.u8(..6)),
            false => TICK / 5,
        };
        self.rng.u64(TICK / 20..longest)
    }

    fn happens(&mut self, percent: u8) -> bool {
        percent > 0 && self.rng.u8(..100) < percent
    }
}
