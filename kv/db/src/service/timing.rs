//! Every wait of the service, as a fraction of its timeout. The test says how they depend on each other.

use std::time::Duration;

use raftstore::platform::FOREVER;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Timing {
    /// A request waits this long for a leader, or for its reply. By default, that is 3 s.
    pub(crate) timeout: Duration,
    /// A store waits this much longer than the one that it has asked, to hear that nothing was done.
    pub(crate) reply: Duration,
    /// A call gets its answer after this long, even without a result. By default, the Redis server waits no longer.
    pub(crate) answer: Duration,

    /// A part waits this long for a lock, before its sender decides whether to retry.
    pub(crate) lock: Duration,
    /// The same for the read of a range, which is rarely free under load.
    pub(crate) range_lock: Duration,
    /// A leader resolves a lock on keys that is this old.
    pub(crate) abandoned_lock: Duration,
    /// Batches avoid a region for this long after a lock there has taken too long.
    pub(crate) suspect: Duration,
    /// Batches make no difference between regions whose locks are faster than this.
    pub(crate) fast_lock: Duration,
    /// A request takes up room in its store's window for at most this long.
    pub(crate) slot: Duration,
    /// A long wait in that window is remembered until its request has certainly ended.
    pub(crate) queueing: Duration,
    /// A leader begins no further run of a script after this long.
    pub(crate) script: Duration,
    /// It ends a run that is still going on this much later.
    pub(crate) stalled_script: Duration,
    /// A fence ends by itself after this long.
    pub(crate) fence: Duration,
    /// With a single region, a write waits this long for memory.
    pub(crate) memory: Duration,

    /// The shortest time between two passes, and thus between two beats.
    pub(crate) pass: Duration,
    /// The longest time between two ticks.
    pub(crate) idle_tick: Duration,
    /// A store without a beat for this long is silent, and a region without a leader is down.
    pub(crate) silence: Duration,
    /// A store that lags for this long relays its clients' requests.
    pub(crate) lag: Duration,
    /// A shorter sync never makes a store slow, and neither does a shorter pause or round trip.
    pub(crate) slow_sync: Duration,
    pub(crate) slow_pause: Duration,
    pub(crate) slow_trip: Duration,
    /// The longest that a store gets no leaders after a relapse. After as long again, it is forgotten.
    pub(crate) distrust: Duration,
    /// A store looks at all regions at most this often to tell whether it is ready.
    pub(crate) readiness: Duration,
    /// The stores get this long to notice the directory, before keys leave the first region.
    pub(crate) first_split: Duration,
    /// A repair watches a region this long. By then, elections, leases and requests from before are over.
    pub(crate) lost_region: Duration,

    /// A backup tries this long to lock all regions.
    pub(crate) backup: Duration,
    /// It pauses this long between two tries.
    pub(crate) backup_pause: Duration,
    /// It waits this long for a page.
    pub(crate) backup_page: Duration,
    /// Its views are kept this long, and renewed after each timeout.
    pub(crate) backup_view: Duration,
}

/// Returns how long a call waits for any answer, if a request waits `timeout` for a leader.
///
/// That is at least 4.25 s, as by default. After 5 s, redis-py and go-redis would send their commands again.
#[must_use]
pub fn answer_timeout(timeout: Duration) -> Duration {
    (17 * timeout.min(FOREVER) / 12).max(Duration::from_millis(4250))
}

impl Timing {
    pub(crate) fn of(timeout: Duration) -> Timing {
        let timeout = timeout.min(FOREVER);
        let lock = timeout / 6;
        Timing {
            timeout,
            reply: 2 * lock,
            answer: answer_timeout(timeout),

            lock,
            range_lock: lock / 8,
            abandoned_lock: timeout / 3,
            suspect: 3 * lock,
            fast_lock: timeout / 3000,
            slot: timeout / 3,
            queueing: 2 * timeout,
            script: timeout / 2,
            stalled_script: 5 * lock,
            fence: timeout / 2,
            memory: 5 * lock,

            pass: timeout / 8,
            idle_tick: timeout / 6,
            silence: timeout / 2,
            lag: timeout / 4,
            slow_sync: timeout / 150,
            slow_pause: timeout / 20,
            slow_trip: timeout / 75,
            distrust: 200 * timeout,
            readiness: timeout / 16,
            first_split: lock / 2,
            lost_region: 5 * timeout / 3,

            backup: 3 * timeout,
            backup_pause: lock / 4,
            backup_page: 2 * timeout,
            backup_view: 4 * timeout,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_waits_are_in_order() {
        let it = Timing::of(Duration::from_secs(3));
        assert!(it.lock < it.reply, "a part is refused before its sender gives up");
        assert!(it.timeout + it.reply < it.answer, "a more specific error comes first");
        assert!(it.answer < Duration::from_millis(4500), "clients hear it before they resend");
        assert!(it.lock < it.abandoned_lock, "a batch gives up before its locks are resolved");
        assert!(
            it.abandoned_lock + 2 * it.idle_tick < it.timeout,
            "a request outlasts such a lock"
        );
        assert!(2 * it.lock < it.suspect, "a region stays suspect until its next lock has failed");
        assert!(it.timeout + it.reply < it.queueing, "a wait counts while its request may last");
        assert!(2 * it.script <= it.timeout, "a leader gives up on a script before its sender");
        assert!(2 * it.lock < it.script, "a script outlasts the stuck reads of two batches");
        assert!(it.script + it.stalled_script < it.answer, "a stalled script is refused in time");
        assert!(it.fence < it.timeout, "a write outlasts a fence");
        assert!(it.memory < it.timeout, "its sender hears that a write has lacked memory");
        assert!(it.pass + it.idle_tick < it.silence, "a store that runs is never silent");
        assert!(it.idle_tick < it.lag, "one report of lag relays nothing");
        assert!(it.timeout + it.backup_page < it.backup_view, "a view outlasts a page");
    }
}
