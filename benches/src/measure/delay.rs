//! A network's delay, for clusters in one process. `benches/peers` includes this file, so both
//! sides of a comparison have the same network.
//!
//! Every message takes half of the round trip, whatever its size. One queue therefore keeps all
//! links in order, and one thread delivers for all of them. No message arrives early. It is late by
//! the time that the thread needs to wake up, as it would be after a network card's interrupt.

use std::fmt;
use std::str::FromStr;
use std::sync::mpsc::{self, Sender};
use std::thread;
use std::time::{Duration, Instant};

/// The time for a message to another node and its reply. Written in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RoundTrip(Duration);

impl RoundTrip {
    /// No network: messages are handed over directly.
    pub const ZERO: RoundTrip = RoundTrip::from_micros(0);

    /// Longer round trips would come close to the election timeouts.
    const MILLIS_MAX: f64 = 100.0;

    /// Returns a round trip of this many microseconds.
    #[must_use]
    pub const fn from_micros(micros: u64) -> RoundTrip {
        RoundTrip(Duration::from_micros(micros))
    }

    /// Returns the time for both directions.
    #[must_use]
    pub fn duration(self) -> Duration {
        self.0
    }

    /// Returns the end of a cell's name, such as `/rtt0.5`. It is empty without a delay.
    #[must_use]
    pub fn suffix(self) -> String {
        if self == RoundTrip::ZERO {
            return String::new();
        }
        format!("/rtt{self}")
    }
}

impl FromStr for RoundTrip {
    type Err = String;

    fn from_str(text: &str) -> Result<RoundTrip, String> {
        let max = RoundTrip::MILLIS_MAX;
        match text.parse::<f64>() {
            Ok(millis) if millis == 0.0 || (0.001..=max).contains(&millis) => {
                Ok(RoundTrip::from_micros((millis * 1e3).round() as u64))
            }
            _ => {
                Err(format!("expected 0, or 0.001 to {max} milliseconds without a unit, like 0.5"))
            }
        }
    }
}

impl fmt::Display for RoundTrip {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (self.0.as_micros() as f64 / 1e3).fmt(f)
    }
}

/// The round trip between the leader and each follower, and thus the size of a cluster. Written as
/// `1:20:20:20`. A single round trip stands for three stores.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Followers(Vec<RoundTrip>);

impl Followers {
    const STORES_MAX: usize = 9;

    /// Returns the round trips, beginning with that of store 2.
    #[must_use]
    pub fn round_trips(&self) -> &[RoundTrip] {
        &self.0
    }

    /// Returns the number of stores, including the leader.
    #[must_use]
    pub fn stores(&self) -> usize {
        self.0.len() + 1
    }

    /// Repeats a single round trip for a cluster of this size. A list must already have it.
    pub fn for_stores(self, stores: usize) -> Result<Followers, String> {
        match self.0[..] {
            _ if !(2..=Followers::STORES_MAX).contains(&stores) => {
                Err(format!("expected 2 to {} stores", Followers::STORES_MAX))
            }
            [one, other] if one == other => Ok(Followers(vec![one; stores - 1])),
            _ if self.stores() == stores => Ok(self),
            _ => Err(format!(
                "the round trips {self} are for {} stores, not {stores}",
                self.stores()
            )),
        }
    }

    /// Returns the end of a cell's name, such as `/rtt1:20`. It is empty without a delay.
    #[must_use]
    pub fn suffix(&self) -> String {
        let is_uniform = self.0.iter().all(|it| *it == self.0[0]);
        if is_uniform { self.0[0].suffix() } else { format!("/rtt{self}") }
    }
}

impl From<RoundTrip> for Followers {
    fn from(round_trip: RoundTrip) -> Followers {
        Followers(vec![round_trip; 2])
    }
}

impl FromStr for Followers {
    type Err = String;

    fn from_str(text: &str) -> Result<Followers, String> {
        match text.split(':').map(str::parse).collect::<Result<Vec<RoundTrip>, _>>()? {
            all if all.len() == 1 => Ok(all[0].into()),
            all => Followers(all.clone()).for_stores(all.len() + 1),
        }
    }
}

impl fmt::Display for Followers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0[..] {
            [one, other] if one == other => one.fmt(f),
            _ => f.write_str(&Vec::from_iter(self.0.iter().map(ToString::to_string)).join(":")),
        }
    }
}

/// A queue that delivers each message half a round trip after it was sent. Its thread ends when
/// all clones are dropped and the queue is empty.
pub struct DelayLine<M> {
    one_way: Duration,
    queue: Sender<(Instant, M)>,
}

impl<M: Send + 'static> DelayLine<M> {
    /// Starts a line that passes its messages to `deliver`, which must not block. Returns `None`
    /// for [`RoundTrip::ZERO`], where the caller delivers them itself.
    pub fn start(
        round_trip: RoundTrip,
        mut deliver: impl FnMut(M) + Send + 'static,
    ) -> Option<DelayLine<M>> {
        if round_trip == RoundTrip::ZERO {
            return None;
        }

        let (queue, in_flight) = mpsc::channel::<(Instant, M)>();
        let run = move || {
            remove_timer_slack();
            for (due, message) in in_flight {
                thread::sleep(due.saturating_duration_since(Instant::now()));
                deliver(message);
            }
        };
        thread::Builder::new().name("delay".to_owned()).spawn(run).expect("a thread starts");
        Some(DelayLine { one_way: round_trip.0 / 2, queue })
    }

    /// Sends a message without blocking.
    pub fn send(&self, message: M) {
        let due = Instant::now() + self.one_way;
        self.queue.send((due, message)).expect("no delivery has panicked");
    }
}

impl<M> Clone for DelayLine<M> {
    fn clone(&self) -> DelayLine<M> {
        DelayLine { one_way: self.one_way, queue: self.queue.clone() }
    }
}

/// Makes this thread's sleeps end on time. By default, Linux extends each one by up to 50 µs.
pub(crate) fn remove_timer_slack() {
    if !cfg!(target_os = "linux") {
        return;
    }

    // The link ends with the thread's id. The setting only exists in `/proc/ID`.
    let removed = std::fs::read_link("/proc/thread-self").and_then(|link| {
        let id = link.file_name().unwrap_or_default().to_string_lossy();
        std::fs::write(format!("/proc/{id}/timerslack_ns"), "1")
    });
    if let Err(error) = removed {
        eprintln!("warning: can't set the timer slack, so messages are up to 50 µs late: {error}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_arrive_in_order_and_never_early() {
        let (arrive, arrived) = mpsc::channel();
        let deliver = move |(number, sent): (u32, Instant)| {
            arrive.send((number, sent.elapsed())).unwrap();
        };
        let line = DelayLine::start(RoundTrip::from_micros(4000), deliver).unwrap();
        (0..100).for_each(|number| line.clone().send((number, Instant::now())));
        drop(line);

        let (numbers, delays): (Vec<u32>, Vec<Duration>) = arrived.iter().unzip();
        assert_eq!(numbers, Vec::from_iter(0..100));
        assert!(delays.iter().all(|delay| *delay >= Duration::from_millis(2)), "{delays:?}");
    }

    #[test]
    fn there_is_no_line_without_a_delay() {
        assert!(DelayLine::start(RoundTrip::ZERO, |()| {}).is_none());
    }

    #[test]
    fn followers_have_one_round_trip_or_one_each() {
        let named =
            |text: &str, stores| Ok(text.parse::<Followers>()?.for_stores(stores)?.suffix());
        assert_eq!(named("0.5", 7), Ok::<_, String>("/rtt0.5".to_owned()));
        assert_eq!(named("1:20:20:20", 5), Ok("/rtt1:20:20:20".to_owned()));
        for (text, stores) in [("1:20:20:20", 3), ("1:", 3), ("1", 1), ("1", 10)] {
            assert!(named(text, stores).is_err(), "{text} for {stores}");
        }
    }

    #[test]
    fn round_trips_are_read_and_named_in_milliseconds() {
        for (text, suffix) in [("0", ""), ("0.50", "/rtt0.5"), ("5", "/rtt5"), ("100", "/rtt100")] {
            assert_eq!(text.parse::<RoundTrip>().unwrap().suffix(), suffix);
        }
        for text in ["", "-1", "5ms", "NaN", "inf", "101", "0.0001"] {
            assert!(text.parse::<RoundTrip>().is_err(), "{text}");
        }
    }
}
