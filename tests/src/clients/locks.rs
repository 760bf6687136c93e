//! Clients that take locks with a lifetime, and the check of what they see.
//!
//! Each attempt writes a token of its own, and every request returns the token it has found. Two
//! rules follow for a token that is known to have been written:
//!
//! - **It doesn't go early.** Until its lifetime is over or its owner releases it, every request
//!   finds it. In particular, a lock never has a second owner.
//! - **It doesn't return.** Once a request has missed it, no later one finds it.

use std::cell::RefCell;
use std::rc::Rc;

use bytes::Bytes;
use kv_db::{Answer, Condition, Error, Expiry, Op, OpResult, Request};

use super::TestClient;
use crate::time::{Time, ms};

pub(crate) const LOCK_KEYS: [&str; 3] = ["lock 0", "lock 1", "lock 2"];

pub(crate) const LIFETIME_MAX: Time = ms(2000);

/// Wall clocks that differ by up to 250 ms count as equal, and stamps are rounded.
const CLOCK_SLACK: Time = ms(252);

/// An attempt to take a lock. Its token is its position in [`Locks::grants`].
#[derive(Clone, Copy, Debug)]
struct Grant {
    key: usize,
    /// The end of its lifetime, or when its owner asked to release it.
    held_until: Time,
    /// When a request that wrote or found the token was first answered.
    known_at: Option<Time>,
    /// When a request that missed it was first answered.
    missed_at: Option<Time>,
}

#[derive(Debug, Default)]
pub(crate) struct Locks {
    /// The time since 1970 at the time 0 of the cluster.
    wall_start: Time,
    grants: Vec<Grant>,
    /// The first token that went early, and when that was seen. Whether that is a violation depends
    /// on how many clocks were wrong by then.
    pub(crate) early: Option<(Time, String)>,
    /// Tokens that were missed after their lifetime.
    pub(crate) ended: u64,
}

impl Locks {
    pub(crate) fn new(wall_start: Time) -> Locks {
        Locks { wall_start, ..Locks::default() }
    }

    /// Judges a request that was asked and answered at these times, and has found this token.
    fn saw(
        &mut self,
        key: usize,
        (asked, answered): (Time, Time),
        found: Option<usize>,
    ) -> Result<(), String> {
        let grants = self.grants.iter_mut().enumerate().filter(|(_, grant)| grant.key == key);
        for (token, grant) in grants {
            let is_before = |time: Option<Time>| time.is_some_and(|time| time < asked);
            if found == Some(token) {
                if is_before(grant.missed_at) {
                    return Err(format!("token {token} has returned at {answered} us: {grant:?}"));
                }
                grant.known_at.get_or_insert(answered);
            } else if is_before(grant.known_at) && grant.missed_at.is_none() {
                grant.missed_at = Some(answered);
                self.ended += 1;
                if answered < grant.held_until {
                    let what =
                        format!("token {token} has expired early, at {answered} us: {grant:?}");
                    self.early.get_or_insert((answered, what));
                }
            }
        }
        Ok(())
    }
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Take(usize),
    Release(usize),
    Look,
}

pub(crate) struct LockClient {
    locks: Rc<RefCell<Locks>>,
    rng: fastrand::Rng,
    now: Time,
    /// The request in flight: its key, and when it was asked.
    asked: Option<(Step, usize, Time)>,
    /// The token of the last lock that was taken.
    held: Option<usize>,
}

impl LockClient {
    pub(crate) fn new(locks: Rc<RefCell<Locks>>, seed: u64) -> LockClient {
        LockClient { locks, rng: fastrand::Rng::with_seed(seed), now: 0, asked: None, held: None }
    }

    fn take(&mut self, key: usize) -> (Step, Op) {
        let mut locks = self.locks.borrow_mut();
        let lifetime = self.rng.u64(ms(300)..LIFETIME_MAX);
        let expiry = match self.rng.bool() {
            true => Expiry::After(lifetime / 1000),
            false => Expiry::At((locks.wall_start + self.now + lifetime) / 1000),
        };

        let token = locks.grants.len();
        let held_until = self.now + lifetime - CLOCK_SLACK;
        locks.grants.push(Grant { key, held_until, known_at: None, missed_at: None });

        let op = Op::PutExpiring {
            key: LOCK_KEYS[key].into(),
            value: token.to_string().into(),
            condition: Condition::IfAbsent,
            expected: None,
            expiry,
            return_old: true,
        };
        (Step::Take(token), op)
    }
}

fn token(value: Option<&Bytes>) -> Result<Option<usize>, String> {
    let Some(value) = value else { return Ok(None) };
    let token = std::str::from_utf8(value).ok().and_then(|text| text.parse().ok());
    token.map(Some).ok_or_else(|| format!("{value:?} is not a token"))
}

impl TestClient for LockClient {
    fn set_time(&mut self, now: Time) {
        self.now = now;
    }

    fn next(&mut self) -> Option<Request> {
        let mut key = self.rng.usize(..LOCK_KEYS.len());
        let (step, op) = match self.held.take().filter(|_| self.rng.u8(..4) == 0) {
            Some(token) => {
                let grant = &mut self.locks.borrow_mut().grants[token];
                grant.held_until = grant.held_until.min(self.now);
                key = grant.key;
                let own = Some(token.to_string().into());
                (Step::Release(token), Op::compare_and_set(LOCK_KEYS[key], own, None))
            }
            None if self.rng.u8(..3) == 0 => self.take(key),
            None => (Step::Look, Op::get(LOCK_KEYS[key])),
        };

        self.asked = Some((step, key, self.now));
        Some(op.into())
    }

    fn told(&mut self, answer: &Answer) -> Result<(), String> {
        let (step, key, asked) = self.asked.take().ok_or("an answer without a request")?;
        let results = match (answer, step) {
            (Ok(response), _) => &response.results[..],
            (Err(Error::OutOfMemory), Step::Release(_) | Step::Look) => {
                return Err(format!("{step:?} adds no data, but is refused for lack of memory"));
            }
            (Err(_), _) => return Ok(()),
        };

        let found = match (step, results) {
            (Step::Take(_), [OpResult::Put { old: found, .. }])
            | (Step::Release(_), [OpResult::Swapped { swapped: false, current: found }])
            | (Step::Look, [OpResult::Value(found)]) => token(found.as_ref())?,
            (Step::Release(own), [OpResult::Swapped { swapped: true, .. }]) => Some(own),
            _ => return Err(format!("{step:?} gives {results:?}")),
        };
        let mut locks = self.locks.borrow_mut();
        locks.saw(key, (asked, self.now), found)?;

        if let (Step::Take(own), [OpResult::Put { written: true, .. }]) = (step, results) {
            locks.grants[own].known_at.get_or_insert(self.now);
            self.held = Some(own);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Token 0 was written by 10, and is held until 100.
    fn locks() -> Locks {
        let grant = Grant { key: 0, held_until: 100, known_at: Some(10), missed_at: None };
        Locks { grants: vec![grant], ..Locks::default() }
    }

    #[test]
    fn a_token_goes_early_only_if_the_whole_request_lies_within_its_life() {
        for (times, is_early) in [((20, 30), true), ((5, 30), false), ((20, 100), false)] {
            let mut locks = locks();
            assert_eq!(locks.saw(0, times, None), Ok(()));
            assert_eq!(locks.early.is_some(), is_early, "{times:?}");
        }
    }

    #[test]
    fn a_token_must_not_return() {
        let mut locks = locks();
        assert_eq!(locks.saw(0, (110, 120), None), Ok(()));
        assert_eq!(locks.saw(0, (115, 130), Some(0)), Ok(()));
        assert!(locks.saw(0, (125, 130), Some(0)).unwrap_err().contains("has returned"));
    }
}
