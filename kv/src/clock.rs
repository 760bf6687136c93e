//! Decides when keys expire.
//!
//! All stores must agree on whether a key has expired, so the time in the log counts
//! ([`crate::command::Expiry`]). A store's own clock only matters in two places: leaders add
//! the current time to every request, and when a read finds an expired key, it makes the log
//! catch up first.
//!
//! The clocks of different stores may not agree. If the system clock is behind the log (e.g.
//! because it was adjusted or the previous leader's clock was fast), time continues from the latest
//! time in the log.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;

/// Milliseconds since 1970. Never goes backwards.
#[derive(Debug)]
pub(crate) struct WallClock {
    /// A point in time, on the system clock and on the monotonic one.
    anchor: Mutex<(u64, Instant)>,
    system: fn() -> u64,
    /// When the next key expires, or `u64::MAX` if none will.
    next_expiry: AtomicU64,
}

impl Default for WallClock {
    fn default() -> WallClock {
        WallClock::new(|| {
            let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
        })
    }
}

impl WallClock {
    fn new(system: fn() -> u64) -> WallClock {
        let anchor = Mutex::new((system(), Instant::now()));
        WallClock { anchor, system, next_expiry: AtomicU64::new(u64::MAX) }
    }

    pub(crate) fn now(&self) -> u64 {
        self.at_least((self.system)())
    }

    /// Returns the number of milliseconds by which the time is ahead of the system clock.
    pub(crate) fn lead(&self) -> u64 {
        self.now().saturating_sub((self.system)())
    }

    /// Returns the current time, or `None` if no key can expire.
    pub(crate) fn now_if_needed(&self) -> Option<u64> {
        (self.next_expiry.load(Ordering::Relaxed) < u64::MAX).then(|| self.now())
    }

    pub(crate) fn has_expired(&self, now: u64) -> bool {
        self.next_expiry.load(Ordering::Relaxed) <= now
    }

    /// Called when an entry has been applied.
    pub(crate) fn observe(&self, time: u64, next_expiry: Option<u64>) {
        self.at_least(time);
        self.next_expiry.store(next_expiry.unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    fn at_least(&self, time: u64) -> u64 {
        let mut anchor = self.anchor.lock();
        let passed = u64::try_from(anchor.1.elapsed().as_millis()).unwrap_or(u64::MAX);
        let known = anchor.0.saturating_add(passed);
        if time > known {
            *anchor = (time, Instant::now());
        }
        time.max(known)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_is_never_before_that_of_the_log() {
        let clock = WallClock::new(|| 1000);
        assert!(clock.now() >= 1000);
        clock.observe(1 << 40, None);
        assert!(clock.now() >= 1 << 40);
        clock.observe(1 << 30, None);
        assert!(clock.now() >= 1 << 40);
        assert!(clock.lead() >= (1 << 40) - 1000);
    }

    #[test]
    fn it_knows_when_the_next_key_expires() {
        let clock = WallClock::new(|| 1000);
        assert_eq!(clock.now_if_needed(), None, "no key expires");
        clock.observe(1, Some(5000));
        assert!(clock.now_if_needed() >= Some(1000));
        assert!(!clock.has_expired(4999));
        assert!(clock.has_expired(5000));
    }

    /// If the clock is set back by an hour, a lock must not take an hour longer to expire.
    #[test]
    fn it_advances_while_the_system_clock_is_behind() {
        let clock = WallClock::new(|| 1000);
        clock.observe(1 << 40, None);
        let before = clock.now();
        while clock.now() == before {
            std::thread::yield_now();
        }
    }
}
