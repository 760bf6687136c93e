//! The client: when writes start, and how long they take. All sides answer in the order of the
//! writes, so it only needs their number.

use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};
use std::{fmt, panic, thread};

use super::reading::{Reading, micros};
use crate::measure::delay::remove_timer_slack;

/// At a fixed rate, further writes wait in the client, since a store would refuse too many.
const IN_FLIGHT_MAX: usize = 4096;
/// The least time between two timers. One for each write would occupy a core at high rates.
const TIMER_GAP: Duration = Duration::from_micros(50);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Load {
    /// A closed loop: each answer starts the next write.
    InFlight(usize),
    /// An open loop: this many writes per second start at random times, whatever the answers.
    Rate(usize),
}

impl Load {
    /// Returns the loads for `--clients` and `--rate`.
    pub(crate) fn list(clients: &[usize], rates: &[usize]) -> Vec<Load> {
        let has_none = clients.is_empty() && rates.is_empty();
        let clients = if has_none { &[1, 64, 512, 4096] } else { clients };
        let rates = rates.iter().copied().map(Load::Rate);
        clients.iter().copied().map(Load::InFlight).chain(rates).collect()
    }
}

impl fmt::Display for Load {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Load::InFlight(writes) => write!(f, "c{writes}"),
            Load::Rate(writes) => write!(f, "rate{writes}"),
        }
    }
}

/// A leader that is called from a thread.
pub(crate) trait Leader: Send {
    /// Starts a write without blocking.
    fn submit(&mut self, payload: &[u8]);
    /// Starts several writes, and wakes the leader once for all of them.
    fn submit_together(&mut self, writes: usize, payload: &[u8]);
    /// Waits for answers, and returns their number, or 0 after the timeout.
    fn answers(&mut self, timeout: Duration) -> usize;
}

/// One run of a load. It starts when it is created.
#[derive(Clone)]
pub(crate) struct Client {
    /// The most writes in flight.
    pub(crate) window: usize,
    in_passes: bool,
    /// `None` in a closed loop.
    arrivals: Option<Arrivals>,
    /// A closed loop ends after this many more writes, or after `time`.
    writes_left: u64,
    time: Duration,
    start: Instant,
    /// This and all other times count from `start`.
    now: Duration,
    last_sent: Duration,
    /// The planned start of each write.
    in_flight: VecDeque<Duration>,
    /// Of the answered writes, from their planned start. A stall thus counts for all that it delays.
    pub(crate) latencies: Vec<Duration>,
}

impl Client {
    /// Returns a client that starts writes for this time, and at least one.
    pub(crate) fn timed(load: Load, time: Duration) -> Client {
        match load {
            Load::InFlight(window) => Client { time, ..Client::counted(window, u64::MAX) },
            Load::Rate(rate) => {
                let arrivals = Arrivals::new(rate, time, RandomState::new().hash_one(rate));
                Client { time, arrivals: Some(arrivals), ..Client::counted(IN_FLIGHT_MAX, 0) }
            }
        }
    }

    /// Returns a client for this many writes, with `window` of them in flight.
    pub(crate) fn counted(window: usize, writes: u64) -> Client {
        Client {
            window,
            in_passes: false,
            arrivals: None,
            writes_left: writes,
            time: Duration::MAX,
            start: Instant::now(),
            now: Duration::ZERO,
            last_sent: Duration::ZERO,
            in_flight: VecDeque::new(),
            latencies: Vec::new(),
        }
    }

    /// Chooses whether all due writes reach the leader together, like the requests that the server
    /// has read in one pass over its connections. By default, each one wakes the leader.
    pub(crate) fn in_passes(self, in_passes: bool) -> Client {
        Client { in_passes, ..self }
    }

    /// Sends all writes, and waits for their answers.
    pub(crate) fn run(mut self, leader: &mut impl Leader, payload: &[u8]) -> Client {
        let has_timers = self.has_fixed_rate();
        let run = move || {
            if has_timers {
                remove_timer_slack();
            }
            loop {
                match self.take_due() {
                    writes @ 1.. if self.in_passes => leader.submit_together(writes, payload),
                    writes => (0..writes).for_each(|_| leader.submit(payload)),
                }
                if self.is_done() {
                    return self;
                }
                let answers = leader.answers(self.timeout());
                self.advance(answers, Instant::now());
            }
        };
        if !has_timers {
            return run();
        }
        // On a thread of its own, or the threads of later clusters would inherit its timer slack.
        thread::scope(|scope| scope.spawn(run).join()).unwrap_or_else(|e| panic::resume_unwind(e))
    }

    /// Returns how many writes the caller has to send now.
    pub(crate) fn take_due(&mut self) -> usize {
        let before = self.in_flight.len();
        while self.in_flight.len() < self.window {
            let Some(planned) = self.next_start().filter(|at| *at <= self.now) else { break };
            self.in_flight.push_back(planned);
            self.last_sent = self.now;
            match &mut self.arrivals {
                Some(arrivals) => _ = arrivals.next(),
                None => self.writes_left -= 1,
            }
        }
        self.in_flight.len() - before
    }

    /// Sets the clock, and records the answers to this many of the oldest writes.
    pub(crate) fn advance(&mut self, answers: usize, now: Instant) {
        self.now = now - self.start;
        self.latencies.extend(self.in_flight.drain(..answers).map(|planned| self.now - planned));
    }

    pub(crate) fn has_fixed_rate(&self) -> bool {
        self.arrivals.is_some()
    }

    /// Returns how many planned writes haven't been sent. If a run ends with any, it has missed its rate.
    pub(crate) fn unsent(&self) -> u64 {
        self.arrivals.as_ref().map_or(0, |arrivals| arrivals.left)
    }

    pub(crate) fn is_done(&self) -> bool {
        self.in_flight.is_empty() && self.next_start().is_none()
    }

    pub(crate) fn elapsed(&self) -> Duration {
        if self.has_fixed_rate() { self.now.max(self.time) } else { self.now }
    }

    /// Returns the planned start of the next write.
    fn next_start(&self) -> Option<Duration> {
        match &self.arrivals {
            // A cluster that can't keep up gets one more second.
            Some(_) if self.now.saturating_sub(self.time) > Duration::from_secs(1) => None,
            Some(arrivals) => (arrivals.left > 0).then_some(arrivals.at),
            None => (self.writes_left > 0 && self.now <= self.time).then_some(self.now),
        }
    }

    /// Returns how long the caller may wait for answers.
    fn timeout(&self) -> Duration {
        let next = self.next_start().filter(|_| self.in_flight.len() < self.window);
        let timer = next.map(|at| at.max(self.last_sent + TIMER_GAP));
        timer.map_or(Duration::MAX, |at| at.saturating_sub(self.start.elapsed()))
    }

    /// Returns the rate and the percentiles of several runs together. Writes that were never sent
    /// count with their wait so far.
    pub(crate) fn readings(runs: &[Client]) -> Vec<Reading> {
        let mut all: Vec<_> = runs.iter().flat_map(|run| &run.latencies).copied().collect();
        let answered = all.len();
        for run in runs {
            all.extend(run.arrivals.clone().into_iter().flatten().map(|planned| run.now - planned));
        }
        all.sort_unstable();

        let at = |share: f64| micros(all[((all.len() - 1) as f64 * share).round() as usize]);
        let rate =
            answered as f64 / runs.iter().map(Client::elapsed).sum::<Duration>().as_secs_f64();
        let mut readings =
            vec![("writes_per_s", rate, "1/s"), ("p50", at(0.50), "us"), ("p99", at(0.99), "us")];
        if runs.iter().any(Client::has_fixed_rate) {
            let unsent = runs.iter().map(Client::unsent).sum::<u64>();
            readings.push(("unsent", 100.0 * unsent as f64 / all.len() as f64, "%"));
        }
        readings
    }
}

/// Independent random times in ascending order: a Poisson process with a given number of events.
#[derive(Clone)]
struct Arrivals {
    at: Duration,
    end: Duration,
    left: u64,
    rng: fastrand::Rng,
}

impl Arrivals {
    fn new(rate: usize, end: Duration, seed: u64) -> Arrivals {
        let left = (rate as f64 * end.as_secs_f64()).round().max(1.0) as u64;
        Arrivals { at: Duration::ZERO, end, left, rng: fastrand::Rng::with_seed(seed) }
    }
}

impl Iterator for Arrivals {
    type Item = Duration;

    fn next(&mut self) -> Option<Duration> {
        self.left = self.left.checked_sub(1)?;
        let at = self.at;
        // The least of n uniform numbers is distributed like 1 - u^(1/n).
        let share = 1.0 - self.rng.f64().powf(1.0 / self.left as f64);
        self.at += self.end.saturating_sub(at).mul_f64(share);
        Some(at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Records the size of each hand-over, and answers the last one.
    impl Leader for Vec<usize> {
        fn submit(&mut self, _: &[u8]) {
            self.push(1);
        }

        fn submit_together(&mut self, writes: usize, _: &[u8]) {
            self.push(writes);
        }

        fn answers(&mut self, _: Duration) -> usize {
            self[self.len() - 1]
        }
    }

    #[test]
    fn only_a_client_with_passes_hands_writes_over_together() {
        for (in_passes, expected) in [(false, &[1; 5][..]), (true, &[3, 2])] {
            let mut leader = Vec::new();
            Client::counted(3, 5).in_passes(in_passes).run(&mut leader, b"");
            assert_eq!(leader, expected);
        }
    }

    #[test]
    fn gaps_between_arrivals_are_exponential() {
        let times: Vec<_> = Arrivals::new(10_000, SECOND, 1).collect();
        assert_eq!(times.len(), 10_000);
        // A share of 1/e is longer than the mean.
        let long = times.windows(2).filter(|pair| pair[1] - pair[0] > SECOND / 10_000).count();
        assert!((3500..3850).contains(&long), "{long}");
    }

    #[test]
    fn a_late_write_counts_from_its_planned_start() {
        let mut client = Client::timed(Load::Rate(100), SECOND);
        let late = client.start + SECOND * 3 / 2;
        client.advance(0, late);
        assert_eq!(client.take_due(), 100);
        client.advance(100, late);
        assert!(client.is_done() && client.latencies.iter().all(|time| *time >= SECOND / 2));
        assert_eq!(Client::readings(&[client])[3], ("unsent", 0.0, "%"));
    }

    #[test]
    fn an_overloaded_run_ends_and_reports_the_rate_it_reached() {
        let mut client = Client::timed(Load::Rate(10_000), SECOND);
        client.advance(0, client.start + SECOND);
        assert_eq!(client.take_due(), IN_FLIGHT_MAX);
        client.advance(IN_FLIGHT_MAX, client.start + 4 * SECOND);
        assert!(client.is_done());
        let readings = Client::readings(&[client]);
        assert_eq!(readings[0], ("writes_per_s", 1024.0, "1/s"));
        assert_eq!(readings[3], ("unsent", 59.04, "%"));
    }

    #[test]
    fn writes_that_a_frozen_leader_holds_back_count_with_their_wait() {
        let mut client = Client::timed(Load::Rate(100_000), SECOND);
        client.take_due();
        client.advance(1, client.start);
        client.advance(0, client.start + 3 * SECOND);
        assert!(Client::readings(&[client])[1].1 > 2e6);
    }
}
