//! Decides when a command may go to the log.
//!
//! A command in the log must be applied, even after its caller has given up. So a replica only lets
//! a *window* of its commands go. The others wait here in order, where they can still be refused.
//!
//! **The window starts small, and grows with each answer**, as in TCP. It is never larger than two
//! short batches at the state's latest pace, each with the work that covers a command's
//! [delay](super::timing). A slow network or disk thus widens it, and after a pause of the state, it
//! opens again within a few round trips.
//!
//! **Under overload**, each free place would go to a command that has no time left. So once that
//! happens although answers kept coming, only those wait that should get a place with time to
//! spare. It doesn't begin earlier, because a burst or a pause may well end in time.

use std::collections::VecDeque;
use std::time::Duration;

use crossbeam::channel::{Receiver, Sender, unbounded};

use super::timing::Timing;
use crate::machine::Refusal;

/// Two batches of one command are the least that keeps the state busy.
const PLACES_MIN: usize = 2;
const PLACES_FIRST: usize = 32;

/// A burst of 10,000 cheap commands thus takes five round trips.
const PLACES_PER_ANSWER: usize = 8;

/// Without a delay, a batch should take at most this fraction of the timeout.
const BATCH: u32 = 32;

/// The same with all the work at its end, but without a fixed cost, which a smaller batch would have too.
const BATCH_WHOLE: u32 = 6;

/// The commands of one replica that wait or are in flight. The caller provides all times.
pub(super) struct Window<T> {
    timeout: Duration,
    /// Each with its deadline, oldest first.
    waiting: VecDeque<(Duration, T)>,
    /// The unanswered commands that were let go in this `round`.
    in_flight: usize,
    round: u32,
    places: usize,
    timing: Timing,
    /// The deadline of the command that is being timed, and whether the last one has missed its own.
    probe_due: Duration,
    was_late: bool,
    /// As the timing suggests.
    places_max: usize,
    halves_at: Duration,
    /// When the state's current batch began.
    batch_began: Option<Duration>,
    /// The time of the last answer or the round's beginning, plus the state's busy time since then.
    active_at: Duration,
    pace: Pace,
    /// Zero without an overload. It ends after the idle time that the refused commands would have taken.
    excess: Duration,
    /// Why the commands in flight fail, if they do.
    refusal: Option<Refusal>,
    ticked_at: Duration,
    ends: (Sender<End>, Receiver<End>),
    /// Only one thread lets commands go at a time, so that they keep their order.
    pub(super) is_filling: bool,
}

/// The place of a command in flight. It reports back through a channel, which is read once per
/// batch, since a lock for each answer would hold up the threads that submit commands.
pub(super) struct Place {
    round: u32,
    is_probe: bool,
    ends: Sender<End>,
}

struct End {
    round: u32,
    is_probe: bool,
    is_answered: bool,
    refusal: Option<Refusal>,
}

/// How fast answers come while commands wait for them.
#[derive(Clone, Copy, Default)]
struct Pace {
    time: Duration,
    answers: u32,
    /// The answers since the last tick that found any, and the time of that tick.
    recent: u32,
    since: Duration,
    has_paused: bool,
}

impl<T> Window<T> {
    pub(super) fn new(timeout: Duration) -> Window<T> {
        Window {
            timeout,
            waiting: VecDeque::new(),
            in_flight: 0,
            round: 0,
            places: PLACES_FIRST,
            timing: Timing::default(),
            probe_due: Duration::ZERO,
            was_late: false,
            places_max: usize::MAX,
            halves_at: Duration::ZERO,
            batch_began: None,
            active_at: Duration::ZERO,
            pace: Pace::default(),
            excess: Duration::ZERO,
            refusal: None,
            ticked_at: Duration::ZERO,
            ends: unbounded(),
            is_filling: false,
        }
    }

    /// Refuses a new command if those before it would leave it no time.
    pub(super) fn admit(&mut self, now: Duration) -> Result<(), Refusal> {
        // Refused commands end without a batch.
        if self.in_flight >= self.places / 2 {
            self.free_places(now);
        }
        if !self.excess.is_zero() && !self.fits(self.len(), self.timeout) {
            self.excess = (self.excess + self.pace.cost()).min(2 * self.timeout);
            return Err(self.refusal());
        }
        Ok(())
    }

    /// Adds a command that was admitted.
    pub(super) fn push(&mut self, now: Duration, command: T) {
        if self.len() == 0 {
            (self.active_at, self.pace.since) = (now, now);
        }
        self.waiting.push_back((now + self.timeout, command));
    }

    /// Returns the next command and its deadline, if it has a place.
    pub(super) fn next(&mut self, now: Duration) -> Option<(T, Duration, Place)> {
        // Half of the window commits while the state works on the other half.
        let places = match self.batch_began {
            None => self.places / 2,
            Some(began) if now <= began + self.batch_time() => self.places,
            Some(_) => PLACES_MIN,
        };
        let has_place = self.in_flight < places;
        let (deadline, command) = self.waiting.pop_front_if(|(due, _)| has_place && now <= *due)?;

        self.in_flight += 1;
        let (round, is_probe) = (self.round, self.timing.begin_probe(now));
        if is_probe {
            self.probe_due = deadline;
        }
        Some((command, deadline, Place { round, is_probe, ends: self.ends.0.clone() }))
    }

    /// Frees the places of the commands that have ended.
    pub(super) fn free_places(&mut self, now: Duration) {
        while let Ok(End { round, is_probe, is_answered, refusal }) = self.ends.1.try_recv() {
            if is_probe {
                self.timing.end_probe(now, is_answered);
                self.was_late = self.probe_due < now;
            }

            // A window that isn't needed doesn't grow, since later commands may cost far more.
            if is_answered && self.len() >= self.places / 4 {
                self.places = (self.places + PLACES_PER_ANSWER).min(self.places_max);
            }
            self.in_flight -= usize::from(round == self.round);
            self.pace.recent += u32::from(is_answered);
            self.refusal = refusal.or(self.refusal.take().filter(|_| !is_answered));
        }
    }

    pub(super) fn begin_batch(&mut self, now: Duration) {
        self.batch_began = Some(now);
    }

    /// Measures a batch with the commands of any replica. The last of them was applied at `applied`.
    pub(super) fn end_batch(&mut self, now: Duration, commands: usize, applied: Duration) {
        let Some(began) = self.batch_began.take() else { return };
        self.active_at += now.saturating_sub(began.max(self.active_at));
        if commands == 0 {
            return;
        }

        let (apply, end) = (applied.saturating_sub(began), now.saturating_sub(applied));
        self.timing.add_batch(commands, apply, end, !self.excess.is_zero());
        // Whatever takes the time, a batch must fit into its part of the timeout.
        let time = (apply + end - self.timing.fixed).max(Duration::from_nanos(1));
        let fitting = commands as f64 * (self.timeout / BATCH_WHOLE).div_duration_f64(time);
        let places = self.timing.commands_in(2 * self.batch_time()).min((2.0 * fitting) as usize);
        self.places_max = places.max(PLACES_MIN);
        self.places = self.places.min(self.places_max);
    }

    /// Returns the commands that can't be served in time, and the reason.
    pub(super) fn tick(&mut self, now: Duration) -> (Vec<T>, Refusal) {
        self.free_places(now);
        if self.halves_at <= now {
            self.places = (self.places / 2).max(self.places.min(PLACES_FIRST));
            self.timing.fade();
            self.halves_at = now + self.timeout / 2;
        }
        if self.pace.recent > 0 {
            self.active_at = now;
        }
        // If the state has long had time for them, the commands in flight may be lost, and must not block others.
        if self.batch_began.is_none() && self.active_at + 2 * self.batch_time() <= now {
            (self.in_flight, self.round, self.active_at) = (0, self.round.wrapping_add(1), now);
        }
        self.watch_overload(now);

        let (mut late, mut ahead) = (Vec::new(), self.in_flight / 2);
        if self.excess.is_zero() {
            let count = self.waiting.partition_point(|(deadline, _)| *deadline <= now);
            late.extend(self.waiting.drain(..count).map(|(_, command)| command));
        } else {
            // This thins the queue evenly, so no long run of commands is refused.
            for (deadline, command) in std::mem::take(&mut self.waiting) {
                if self.fits(ahead, deadline.saturating_sub(now)) {
                    self.waiting.push_back((deadline, command));
                    ahead += 1;
                } else {
                    late.push(command);
                }
            }
        }
        (late, self.refusal())
    }

    /// Returns whether this many entries take half a timeout, or the current batch already has.
    pub(super) fn is_swamped(&self, now: Duration, entries: u64) -> bool {
        entries > self.timing.commands_in(self.timeout / 2).max(BATCH as usize / 2) as u64
            || self.batch_began.is_some_and(|began| began + self.timeout / 2 < now)
    }

    pub(super) fn needs_ticks(&self) -> bool {
        !self.waiting.is_empty() || !self.excess.is_zero()
    }

    /// Frees all places, and returns all waiting commands.
    pub(super) fn clear(&mut self) -> Vec<T> {
        (self.in_flight, self.round) = (0, self.round.wrapping_add(1));
        self.waiting.drain(..).map(|(_, command)| command).collect()
    }

    /// Measures the pace, and finds out whether an overload has begun or ended.
    fn watch_overload(&mut self, now: Duration) {
        let elapsed = now.saturating_sub(std::mem::replace(&mut self.ticked_at, now));
        if self.waiting.is_empty() {
            self.excess = self.excess.saturating_sub(elapsed);
        }
        if !self.needs_ticks() {
            return self.pace = Pace { since: now, ..Pace::default() };
        }

        // A single pause says nothing about the next commands, so the evidence starts over after it.
        let (gap, pace) = (now.saturating_sub(self.pace.since), &mut self.pace);
        if gap > self.timeout / 2 && !pace.has_paused && self.excess.is_zero() {
            if pace.recent > 0 {
                *pace = Pace { since: now, has_paused: true, ..Pace::default() };
            }
            return;
        }
        if pace.recent > 0 {
            let (time, answers) = (pace.time + gap, pace.answers + pace.recent);
            *pace = match time < 2 * self.timeout {
                true => Pace { time, answers, recent: 0, since: now, ..*pace },
                false => {
                    Pace { time: time / 2, answers: answers / 2, since: now, ..<_>::default() }
                }
            };
        }

        // Between one and two batches are ahead of the next command.
        let answer_at = now + self.batch_time() * 3 / 2;
        let is_late = self.was_late
            || self.waiting.front().is_some_and(|(deadline, _)| *deadline <= answer_at);
        // After a pause, commands may be late although the queue is short enough for the next ones.
        let is_long = self.pace.cost().mul_f64(self.len() as f64) >= self.timeout * 7 / 8;
        if is_late && is_long && self.pace.time >= self.timeout / 2 {
            self.excess = self.excess.max(self.timeout / 8);
        }
    }

    /// Returns whether a command with this time `left` keeps a quarter of a timeout, even at half the pace.
    fn fits(&self, ahead: usize, left: Duration) -> bool {
        // The pace includes the delay. Refusing more commands wouldn't shorten that.
        // Some command must always fit, or none would show when the delay is over.
        let delay = self.timing.delay.min(self.timeout * 3 / 4);
        let work = self.pace.cost().mul_f64(ahead as f64).saturating_sub(delay);
        2 * work + delay.max(self.timeout / 4) <= left
    }

    /// Returns the work in half a window. With more for the delay, a full one wouldn't be applied in time.
    fn batch_time(&self) -> Duration {
        self.timeout / BATCH + self.timing.delay.min(self.timeout / 4)
    }

    fn len(&self) -> usize {
        self.in_flight + self.waiting.len()
    }

    fn refusal(&self) -> Refusal {
        self.refusal.clone().unwrap_or(Refusal::Busy)
    }
}

impl Place {
    /// Gives the place back. A `refusal` explains those of the waiting commands too.
    pub(super) fn end(self, is_answered: bool, refusal: Option<Refusal>) {
        let Place { round, is_probe, ends } = self;
        // The window is gone once the service has stopped.
        let _ = ends.send(End { round, is_probe, is_answered, refusal });
    }
}

impl Pace {
    fn cost(&self) -> Duration {
        self.time / self.answers.max(1)
    }
}
