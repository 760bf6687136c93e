//! Checks expiry once the faults are over, and all clocks are right again.

use kv_db::{Condition, Expiry, Op, OpResult, Request};

use crate::clients::locks::{LIFETIME_MAX, LOCK_KEYS, Locks};
use crate::cluster::Cluster;
use crate::time::{Time, ms};

/// The leader compares the clocks once per second, and then needs an entry.
const CORRECTION: Time = ms(3000);

/// For the cluster's time of day: the tolerance of the clocks, and the delay of a poll.
const ERROR_MAX: Time = ms(300);

/// `outvoted_at` is when the wrong clocks became a majority, if they did.
pub(super) fn judge_locks(locks: &Locks, outvoted_at: Option<Time>) -> Result<(), String> {
    match &locks.early {
        Some((at, what)) if outvoted_at.is_none_or(|outvoted| *at < outvoted) => Err(what.clone()),
        _ => Ok(()),
    }
}

/// The time of day must be right within seconds, and all locks must be free after their lifetime.
pub(super) fn judge_recovery(cluster: &mut Cluster, wall_start: Time) -> Result<(), String> {
    let mut error = 0;
    let is_right = wait(cluster, CORRECTION, |cluster| {
        error = clock_error(cluster, wall_start);
        error <= ERROR_MAX
    });
    if !is_right {
        return Err(format!("the clocks are right, but the time of day is off by {error} us"));
    }

    let is_free = |cluster: &mut Cluster| LOCK_KEYS.iter().all(|key| cluster.get(*key).is_none());
    match wait(cluster, LIFETIME_MAX + ERROR_MAX, is_free) {
        true => Ok(()),
        false => Err("a lock outlives its lifetime".to_owned()),
    }
}

fn wait(cluster: &mut Cluster, time: Time, mut holds: impl FnMut(&mut Cluster) -> bool) -> bool {
    let end = cluster.now() + time;
    loop {
        let is_last = cluster.now() >= end;
        let is_done = holds(cluster);
        if is_done || is_last {
            return is_done;
        }
        cluster.run_for(ms(100));
    }
}

/// Returns by how much the cluster's time of day is wrong, at least.
fn clock_error(cluster: &mut Cluster, wall_start: Time) -> Time {
    const LIFETIME_MS: u64 = 60_000;
    let put = Op::PutExpiring {
        key: "time".into(),
        value: "probe".into(),
        condition: Condition::None,
        expected: None,
        expiry: Expiry::After(LIFETIME_MS),
        return_old: false,
    };
    let ops = vec![put, Op::ExpiresAt { key: "time".into(), remaining: false }, Op::delete("time")];

    let before = wall_start + cluster.now();
    let results = cluster.request(Request::new(ops)).results;
    let after = wall_start + cluster.now();

    let [_, OpResult::Integer(at), _] = results[..] else { return Time::MAX };
    let shown = ms(at.cast_unsigned().saturating_sub(LIFETIME_MS));
    shown.abs_diff(shown.clamp(before, after))
}
