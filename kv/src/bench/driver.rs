//! Drives all clients from a single thread.
//!
//! There are two modes. In a *closed loop*, each client waits for a result before it sends the
//! next request, so a slow store has less to do. In an *open loop*, requests are sent at a fixed
//! rate. If all clients are busy, a request has to wait, and that is part of its latency.
//! Otherwise, the requests affected by a stall would be missing from the results, an error known
//! as coordinated omission.

use std::collections::{BTreeMap, VecDeque};
use std::io::IsTerminal;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use indicatif::{ProgressBar, ProgressStyle};

use crate::bench::client::{BenchClient, JobResult, LoadJob};
use crate::bench::{BenchError, Workload};
use crate::client::waiting::{IS_INTERRUPTED, SILENCE_NOTICED};

/// For the last results.
const PATIENCE: Duration = Duration::from_secs(10);
/// How long to wait for results before sending more requests.
const NAP: Duration = Duration::from_millis(50);

pub(super) trait Port {
    fn send(&mut self, who: usize, client: &BenchClient, job: LoadJob) -> Result<(), BenchError>;

    /// Waits for results until `until` at the latest.
    fn receive(&mut self, until: Instant, answers: &mut Vec<Answered>) -> Result<(), BenchError>;
}

pub(super) struct Answered {
    pub(super) who: usize,
    pub(super) job: LoadJob,
    pub(super) outcome: JobResult,
}

#[derive(Clone, Copy)]
pub(super) struct Load<'a> {
    pub(super) workload: Workload,
    /// Requests in flight per client.
    pub(super) batch: usize,
    /// Requests per second in an open loop, or `None` for a closed loop.
    pub(super) rate: Option<f64>,
    pub(super) warm_up: Duration,
    pub(super) duration: Duration,
    /// Once this is set, no more requests are sent.
    pub(super) interrupt: &'a AtomicBool,
}

/// Writes every key once, so that reads find something.
pub(super) fn fill(
    port: &mut dyn Port,
    clients: &mut [BenchClient],
    load: Load<'_>,
) -> Result<(), BenchError> {
    let mut driver = Driver::new(port, clients, Workload::Put, load.batch);
    loop {
        let goes_on = !load.interrupt.load(Ordering::Relaxed);
        for who in 0..driver.clients.len() {
            while goes_on && !driver.clients[who].is_filled() && driver.is_free(who) {
                driver.send(who, Instant::now())?;
            }
        }
        if driver.in_flight == 0 {
            return Ok(());
        }
        driver.receive(Instant::now() + NAP, &mut |_, outcome, _| match outcome {
            JobResult::Failed(why) => Err(BenchError::Unanswered(why.clone())),
            JobResult::Done | JobResult::Found(_) => Ok(()),
        })?;
    }
}

/// Generates load and measures the results.
pub(super) fn measure(
    port: &mut dyn Port,
    clients: &mut [BenchClient],
    load: Load<'_>,
    progress: &mut ProgressLine,
) -> Result<Measured, BenchError> {
    let begin = Instant::now();
    let start = begin + load.warm_up;
    let mut recorder = LatencyRecorder::new(start, load.duration).map_err(BenchError::Histogram)?;
    let mut driver = Driver::new(port, clients, load.workload, load.batch);
    let mut due = load.rate.map(|rate| Due { begin, rate, sent: 0 });
    loop {
        let now = Instant::now();
        if load.interrupt.load(Ordering::Relaxed) {
            recorder.end = recorder.end.min(now);
        }

        let end = recorder.end;
        if now < end {
            match &mut due {
                None => driver.send_closed(now)?,
                Some(due) => driver.send_due(due, now)?,
            }
        } else if driver.in_flight == 0 || now > end + PATIENCE {
            break;
        }
        let next = due.as_ref().filter(|_| now < end).map_or(now + NAP, Due::next);
        driver.receive(next.min(now + NAP), &mut |job, outcome, now| {
            match outcome {
                JobResult::Failed(why) => recorder.failed(why),
                JobResult::Done | JobResult::Found(_) => recorder.answered(job.intended, now),
            }
            Ok(())
        })?;
        progress.show(start, recorder.done());
    }
    if driver.in_flight > 0 {
        let late = format!("{} requests were not answered in time", driver.in_flight);
        return Err(BenchError::Unanswered(late));
    }
    due.iter().for_each(|due| recorder.unsent(due));
    Ok(recorder.finish())
}

/// When requests are due in an open loop.
struct Due {
    begin: Instant,
    rate: f64,
    sent: u64,
}

impl Due {
    fn next(&self) -> Instant {
        self.at(self.sent)
    }

    fn at(&self, number: u64) -> Instant {
        self.begin + Duration::from_secs_f64(number as f64 / self.rate)
    }

    fn count_before(&self, time: Instant) -> u64 {
        ((time - self.begin).as_secs_f64() * self.rate).ceil() as u64
    }
}

struct Driver<'a> {
    port: &'a mut dyn Port,
    clients: &'a mut [BenchClient],
    workload: Workload,
    batch: usize,
    in_flight: usize,
    free: VecDeque<usize>,
    answers: Vec<Answered>,
    /// Since when requests have been in flight without any answer.
    silent_since: Instant,
}

impl<'a> Driver<'a> {
    fn new(
        port: &'a mut dyn Port,
        clients: &'a mut [BenchClient],
        workload: Workload,
        batch: usize,
    ) -> Driver<'a> {
        // Alternate between them to distribute the load evenly.
        let free = (0..batch).flat_map(|_| 0..clients.len()).collect();
        let (answers, silent_since) = (Vec::new(), Instant::now());
        Driver { port, clients, workload, batch, in_flight: 0, free, answers, silent_since }
    }

    fn is_free(&self, who: usize) -> bool {
        self.clients[who].in_flight < self.batch
    }

    fn send(&mut self, who: usize, intended: Instant) -> Result<(), BenchError> {
        let job = self.clients[who].next(self.workload, intended);
        self.in_flight += 1;
        self.port.send(who, &self.clients[who], job)
    }

    fn send_closed(&mut self, now: Instant) -> Result<(), BenchError> {
        while let Some(who) = self.free.pop_front() {
            self.send(who, now)?;
        }
        Ok(())
    }

    fn send_due(&mut self, due: &mut Due, now: Instant) -> Result<(), BenchError> {
        while due.next() <= now {
            let Some(who) = self.free.pop_front() else { return Ok(()) };
            self.send(who, due.next())?;
            due.sent += 1;
        }
        Ok(())
    }

    fn receive(
        &mut self,
        until: Instant,
        on: &mut dyn FnMut(LoadJob, &JobResult, Instant) -> Result<(), BenchError>,
    ) -> Result<(), BenchError> {
        self.port.receive(until, &mut self.answers)?;
        let now = Instant::now();
        if !self.answers.is_empty() || self.in_flight == 0 {
            self.silent_since = now;
        } else if now > self.silent_since + SILENCE_NOTICED {
            log::warn!("still waiting for the answers to {} requests", self.in_flight);
            self.silent_since = now;
            if IS_INTERRUPTED.load(Ordering::Relaxed) {
                return Err(BenchError::Interrupted);
            }
        }

        for Answered { who, job, outcome } in self.answers.drain(..) {
            self.in_flight -= 1;
            self.free.push_back(who);
            self.clients[who].answered(job, &outcome)?;
            on(job, &outcome, now)?;
        }
        Ok(())
    }
}

/// Of the timeline.
pub(super) const STEP: Duration = Duration::from_millis(100);
/// A store that answers this soon after the end has kept up with its rate.
const GRACE: Duration = Duration::from_secs(1);
/// Significant digits of latencies.
const DIGITS: u8 = 3;
const HOUR_NANOS: u64 = 3_600_000_000_000;
/// The points of the latency curve.
const CURVE: [f64; 16] = [
    0.0, 10.0, 25.0, 50.0, 75.0, 90.0, 95.0, 98.0, 99.0, 99.5, 99.8, 99.9, 99.95, 99.99, 99.999,
    100.0,
];

pub(super) struct LatencyRecorder {
    start: Instant,
    end: Instant,
    latencies: Histogram<u64>,
    steps: Vec<u64>,
    worst: Vec<u64>,
    done: u64,
    /// Of the requests that were due in the measured time: all, those that succeeded by
    /// [`GRACE`] after it, and those that were never sent. A closed loop has none due.
    due: u64,
    served: u64,
    unsent: u64,
    errors: BTreeMap<String, u64>,
}

impl LatencyRecorder {
    /// Ignores all results before `start`.
    pub(super) fn new(start: Instant, duration: Duration) -> Result<LatencyRecorder, String> {
        let latencies = Histogram::new_with_bounds(1, HOUR_NANOS, DIGITS);
        let latencies = latencies.map_err(|error| error.to_string())?;
        let steps = duration.as_nanos().div_ceil(STEP.as_nanos()) as usize;
        Ok(LatencyRecorder {
            start,
            end: start + duration,
            latencies,
            steps: vec![0; steps],
            worst: vec![0; steps],
            done: 0,
            due: 0,
            served: 0,
            unsent: 0,
            errors: BTreeMap::new(),
        })
    }

    /// Records a result that has just arrived, for a request that was due at `intended`.
    pub(super) fn answered(&mut self, intended: Instant, now: Instant) {
        if intended >= self.start {
            self.waited(intended, now, 1);
            self.served += u64::from(now < self.end + GRACE);
        }
        if now >= self.start && now < self.end {
            self.done += 1;
            let step = ((now - self.start).as_nanos() / STEP.as_nanos()) as usize;
            if let Some(count) = self.steps.get_mut(step) {
                *count += 1;
            }
        }
    }

    /// Records the requests that were due but never sent, with their wait until the end.
    fn unsent(&mut self, due: &Due) {
        let [first, end] = [self.start, self.end].map(|time| due.count_before(time));
        let numbers = due.sent.max(first)..end;
        (self.due, self.unsent) = (end.saturating_sub(first), end.saturating_sub(numbers.start));

        // There may be billions, so those of a millisecond count together.
        let stride = (due.rate / 1000.0).ceil() as u64;
        for number in numbers.clone().step_by(stride as usize) {
            self.waited(due.at(number), self.end, stride.min(numbers.end - number));
        }
    }

    fn waited(&mut self, intended: Instant, until: Instant, count: u64) {
        let nanos = u64::try_from((until - intended).as_nanos()).unwrap_or(u64::MAX);
        self.latencies.saturating_record_n(nanos, count);
        let step = ((intended - self.start).as_nanos() / STEP.as_nanos()) as usize;
        if let Some(worst) = self.worst.get_mut(step) {
            *worst = nanos.max(*worst);
        }
    }

    pub(super) fn failed(&mut self, why: &str) {
        match self.errors.get_mut(why) {
            Some(count) => *count += 1,
            None => drop(self.errors.insert(why.to_owned(), 1)),
        }
    }

    pub(super) fn done(&self) -> u64 {
        self.done
    }

    pub(super) fn finish(self) -> Measured {
        let has_missed_rate = (self.served + 1) as f64 <= 0.98 * self.due as f64;
        let LatencyRecorder { start, end, latencies, mut steps, mut worst, done, errors, .. } =
            self;
        let seconds = (end - start).as_secs_f64();
        steps.truncate((end - start).as_nanos().div_ceil(STEP.as_nanos()) as usize);
        worst.truncate(steps.len());

        let at = |percent: f64| latencies.value_at_percentile(percent);
        let curve = if latencies.is_empty() { &[][..] } else { &CURVE };
        Measured {
            seconds,
            done,
            unsent: self.unsent,
            has_missed_rate,
            per_second: done as f64 / seconds,
            mean: (!latencies.is_empty()).then(|| latencies.mean()),
            percentiles: curve.iter().map(|&percent| (percent, at(percent))).collect(),
            timeline: steps.iter().map(|&n| n as f64 / STEP.as_secs_f64()).collect(),
            worst,
            errors,
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Measured {
    pub(super) seconds: f64,
    /// Requests with a result.
    pub(super) done: u64,
    /// Requests of an open loop that were due, but found no free client until the end.
    pub(super) unsent: u64,
    pub(super) has_missed_rate: bool,
    pub(super) per_second: f64,
    /// The average in nanoseconds.
    pub(super) mean: Option<f64>,
    /// The latency in nanoseconds for each percentile, if any was measured.
    pub(super) percentiles: Vec<(f64, u64)>,
    /// Requests per second over time.
    pub(super) timeline: Vec<f64>,
    /// For each of those steps, the highest latency of the requests that were due in it, or 0.
    pub(super) worst: Vec<u64>,
    pub(super) errors: BTreeMap<String, u64>,
}

impl Measured {
    /// Returns the latency at the given percentile, or the next higher one that we've recorded.
    pub(super) fn at(&self, percent: f64) -> Option<u64> {
        self.percentiles.iter().find(|(at, _)| *at >= percent).map(|(_, nanos)| *nanos)
    }

    pub(super) fn failures(&self) -> u64 {
        self.errors.values().sum()
    }
}

/// A progress bar with the current throughput (disabled if the output is redirected).
pub(super) struct ProgressLine {
    bar: ProgressBar,
    last: (Instant, u64),
}

impl ProgressLine {
    pub(super) fn new(name: &str, duration: Duration) -> ProgressLine {
        if !std::io::stderr().is_terminal() {
            return ProgressLine::hidden();
        }
        let steps = duration.as_millis().try_into().unwrap_or(u64::MAX);
        let style = ProgressStyle::with_template("{prefix:>24} [{bar:30}] {msg}")
            .unwrap_or_else(|_| ProgressStyle::default_bar());
        let bar = ProgressBar::new(steps).with_style(style).with_prefix(name.to_owned());
        bar.set_message("warms up");
        ProgressLine { bar, last: (Instant::now(), 0) }
    }

    pub(super) fn hidden() -> ProgressLine {
        ProgressLine { bar: ProgressBar::hidden(), last: (Instant::now(), 0) }
    }

    /// Updates the progress bar, except during the warm-up.
    pub(super) fn show(&mut self, start: Instant, done: u64) {
        let now = Instant::now();
        let since = now - self.last.0;
        if self.bar.is_hidden() || now < start || since < Duration::from_secs(1) {
            return;
        }
        let elapsed = (now - start).as_millis();
        self.bar.set_position(elapsed.try_into().unwrap_or(u64::MAX));
        let per_second = (done - self.last.1) as f64 / since.as_secs_f64();
        self.bar.set_message(format!("{per_second:.0}/s"));
        self.last = (now, done);
    }

    pub(super) fn finish(&self) {
        self.bar.finish_and_clear();
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use super::*;

    /// A load ends after this many requests, since a stall could use up any short duration.
    const REQUESTS: u64 = 30;

    /// Responds to each request after a fixed delay.
    #[derive(Default)]
    struct Delayed {
        delay: Duration,
        waiting: VecDeque<(Instant, usize, LoadJob)>,
        most: usize,
        sent: u64,
        has_enough: Rc<AtomicBool>,
    }

    impl Delayed {
        fn new(delay: Duration) -> Delayed {
            Delayed { delay, ..Delayed::default() }
        }

        fn measure(&mut self, clients: &mut [BenchClient], rate: Option<f64>) -> Measured {
            let load = Load { interrupt: &Rc::clone(&self.has_enough), ..load(rate) };
            measure(self, clients, load, &mut ProgressLine::hidden()).unwrap()
        }
    }

    impl Port for Delayed {
        fn send(&mut self, who: usize, _: &BenchClient, job: LoadJob) -> Result<(), BenchError> {
            self.waiting.push_back((Instant::now() + self.delay, who, job));
            self.most = self.most.max(self.waiting.len());
            self.sent += 1;
            self.has_enough.store(self.sent >= REQUESTS, Ordering::Relaxed);
            Ok(())
        }

        fn receive(&mut self, _: Instant, answers: &mut Vec<Answered>) -> Result<(), BenchError> {
            while let Some((_, who, job)) = self.waiting.pop_front_if(|w| w.0 <= Instant::now()) {
                answers.push(Answered { who, job, outcome: JobResult::Done });
            }
            Ok(())
        }
    }

    fn load(rate: Option<f64>) -> Load<'static> {
        static NEVER: AtomicBool = AtomicBool::new(false);
        let (warm_up, duration) = (Duration::ZERO, Duration::from_secs(60));
        Load { workload: Workload::Put, batch: 3, rate, warm_up, duration, interrupt: &NEVER }
    }

    fn clients() -> Vec<BenchClient> {
        (0..2).map(|n| BenchClient::new(1, n, 3, 32)).collect()
    }

    #[test]
    fn a_closed_loop_keeps_one_batch_per_client_in_flight() {
        let mut port = Delayed::new(Duration::from_millis(1));
        let mut clients = clients();
        let measured = port.measure(&mut clients, None);
        assert_eq!(port.most, 6);
        let acknowledged: u64 = clients.iter().map(|client| client.acknowledged).sum();
        assert!(acknowledged >= measured.done && acknowledged >= REQUESTS);
    }

    /// Six concurrent requests of 20 ms each make 300 per second. At a rate of 1000, most requests
    /// have to wait, and their latency must show it.
    #[test]
    fn an_open_loop_counts_the_wait_before_sending() {
        let mut port = Delayed::new(Duration::from_millis(20));
        let measured = port.measure(&mut clients(), Some(1000.0));
        assert!(measured.at(100.0) > Some(40_000_000), "{measured:?}");
    }

    #[test]
    fn fill_writes_every_key() {
        let mut clients = clients();
        fill(&mut Delayed::new(Duration::ZERO), &mut clients, load(None)).unwrap();
        assert!(clients.iter().all(|client| client.written().count() == 64));
    }

    #[test]
    fn latency_counts_from_when_a_request_should_have_been_sent() {
        let start = Instant::now();
        let mut recorder = LatencyRecorder::new(start, Duration::from_secs(1)).unwrap();
        let ms = |n| start + Duration::from_millis(n);
        // The store hangs for 100 ms, while a new request is due every millisecond.
        for n in 0..100 {
            recorder.answered(ms(n), ms(100));
        }
        let measured = recorder.finish();
        let near =
            |nanos: Option<u64>, ms: u64| nanos.unwrap().abs_diff(ms * 1_000_000) < 1_000_000;
        assert!(near(measured.at(50.0), 50), "{measured:?}");
        assert!(near(measured.at(99.0), 99), "{measured:?}");
        assert_eq!(measured.timeline[..3], [0.0, 1000.0, 0.0]);
        assert_eq!(measured.worst[..2], [100_000_000, 0]);
    }

    #[test]
    fn requests_that_a_frozen_store_holds_back_count_with_their_wait() {
        let begin = Instant::now();
        let (start, second) = (begin + Duration::from_secs(1), Duration::from_secs(1));
        let empty = LatencyRecorder::new(start, second).unwrap().finish();
        assert_eq!((empty.at(50.0), empty.mean), (None, None));

        // It freezes during the warm-up, 300 ms before the end, or never.
        for (sent, unsent) in [(5_000, 10_000), (17_000, 3_000), (20_000, 0)] {
            let due = Due { begin, rate: 10_000.0, sent };
            let mut recorder = LatencyRecorder::new(start, second).unwrap();
            (0..sent).for_each(|number| recorder.answered(due.at(number), due.at(number)));
            recorder.unsent(&due);

            let measured = recorder.finish();
            assert_eq!((measured.unsent, measured.has_missed_rate), (unsent, unsent > 0));
            assert_eq!(measured.at(100.0).unwrap() / 10_000_000, unsent / 100, "{measured:?}");
        }
    }

    #[test]
    fn answers_outside_the_measured_time_do_not_count_as_throughput() {
        let start = Instant::now() + Duration::from_secs(10);
        let mut recorder = LatencyRecorder::new(start, Duration::from_millis(150)).unwrap();
        let ms = |n| start + Duration::from_millis(n);
        recorder.answered(start - Duration::from_millis(5), start - Duration::from_millis(1));
        recorder.answered(start - Duration::from_millis(5), ms(1));
        recorder.answered(ms(2), ms(3));
        recorder.answered(ms(4), ms(400));
        recorder.failed("no");
        let measured = recorder.finish();
        assert_eq!((measured.done, measured.failures()), (2, 1));
        assert_eq!(measured.timeline, [20.0, 0.0]);
        assert!(measured.at(100.0) > Some(390_000_000), "the latency of a late answer counts");
    }
}
