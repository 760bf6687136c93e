//! Limits the work that a store has sent to batchers, as a step function.
//!
//! Under overload, requests wait here, where no timeout runs, instead of at a batcher, where they
//! would expire. A request only counts for a while, since it may be waiting for a lost region.
//!
//! Short requests don't wait behind long pipelines.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::service::timing::Timing;

/// In keys. That is enough to fill a batch, and takes a fraction of a second.
const WEIGHT_MAX: usize = 8192;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Slot(u64);

pub(super) struct Window<T> {
    timing: Timing,
    /// Each with its arrival and its weight.
    waiting: VecDeque<(Duration, usize, T)>,
    /// When each was sent, and its weight.
    sent: BTreeMap<Slot, (Duration, usize)>,
    sent_weight: usize,
    next_slot: u64,
    /// The longest wait of those that may be in flight, and until when they may be.
    longest: (Duration, Duration),
}

impl<T> Window<T> {
    pub(super) fn new(timing: Timing) -> Window<T> {
        Window {
            timing,
            waiting: VecDeque::new(),
            sent: BTreeMap::new(),
            sent_weight: 0,
            next_slot: 0,
            longest: Default::default(),
        }
    }

    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub(super) fn add(&mut self, request: T, weight: usize, now: Duration) {
        self.waiting.push_back((now, weight, request));
    }

    /// Returns the next request if there is room for it, and how long it has waited.
    pub(super) fn next(&mut self, now: Duration) -> Option<(Slot, T, Duration)> {
        while let Some((&slot, (at, _))) = self.sent.first_key_value()
            && *at + self.timing.slot <= now
        {
            self.free(slot);
        }
        let (since, weight, request) =
            self.waiting.pop_front_if(|_| self.sent_weight < WEIGHT_MAX)?;

        let slot = Slot(self.next_slot);
        self.next_slot += 1;
        self.sent.insert(slot, (now, weight));
        self.sent_weight += weight;

        let waited = now.saturating_sub(since);
        if waited > self.timing.lock {
            self.longest = (self.delay(now).max(waited), now + self.timing.queueing);
        }
        Some((slot, request, waited))
    }

    pub(super) fn free(&mut self, slot: Slot) {
        self.sent_weight -= self.sent.remove(&slot).map_or(0, |(_, weight)| weight);
    }

    /// Returns the longest wait of any request that may be unanswered, except for short ones.
    pub(super) fn delay(&self, now: Duration) -> Duration {
        let (longest, until) = self.longest;
        let oldest = self.waiting.front().map(|(since, ..)| now.saturating_sub(*since));
        oldest.max((now < until).then_some(longest)).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_wait_for_an_answer_or_for_a_third_of_the_timeout() {
        let ms = Duration::from_millis;
        let mut window = Window::new(Timing::of(ms(3000)));
        "abcde".chars().for_each(|name| window.add(name, WEIGHT_MAX / 2, ms(0)));
        let take = |window: &mut Window<char>, now| {
            std::iter::from_fn(|| window.next(ms(now))).map(|(_, name, _)| name).collect::<String>()
        };

        assert_eq!(take(&mut window, 0), "ab");
        window.free(Slot(1));
        assert_eq!(take(&mut window, 10), "c");
        assert_eq!(take(&mut window, 999), "");
        assert_eq!(window.delay(ms(999)), ms(999));

        assert_eq!(take(&mut window, 1000), "d");
        window.free(Slot(0));
        assert_eq!(take(&mut window, 1005), "", "that slot has been given away");
        assert_eq!(take(&mut window, 1010), "e");
        assert_eq!([7009, 7010].map(|now| window.delay(ms(now))), [ms(1010), ms(0)]);
    }
}
