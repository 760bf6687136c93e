//! Transactions on lists, some of which a repair may lose.
//!
//! Each request reads a few lists, and may first append its own number to them. The final lists thus
//! show the order of all requests, and no search is needed.
//!
//! A request is *excused* if it began before a repair that affects it. All others must be atomic and
//! strictly serializable. Even an excused one takes effect at most once. It only does so after a refusal if
//! a repair has kept the tail of a survivor that had missed an election.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kv_db::{Answer, Cf, Op, OpResult, Request};

use crate::time::Time;

pub(super) struct Call {
    pub(super) keys: Vec<Bytes>,
    pub(super) is_write: bool,
    pub(super) began: Time,
    pub(super) answer: Option<(Time, Answer)>,
    pub(super) is_excused: bool,
    /// A repair may have kept its entry, although another had replaced that.
    pub(super) may_revive: bool,
}

/// The harms that a repair may do, with the number of writes.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Harms {
    /// Acknowledged, but lost.
    pub(super) given_up: u64,
    /// Refused, but applied.
    pub(super) revived: u64,
    /// Applied to only some of its keys.
    pub(super) halved: u64,
}

/// Where a request is in each of its lists. A write lies between the reads before and after it.
type Places<'a> = BTreeMap<&'a Bytes, usize>;

impl Call {
    pub(super) fn request(&self, number: usize) -> Request {
        let append = |key: &Bytes| Op::Append {
            cf: Cf::Default,
            key: key.clone(),
            value: format!("{number} ").into(),
        };
        let appends = self.keys.iter().filter(|_| self.is_write).map(append);
        Request::new(appends.chain(self.keys.iter().cloned().map(Op::get)).collect())
    }

    /// Returns whether nothing can excuse an effect of this request.
    pub(super) fn is_ruled_out(&self) -> bool {
        self.is_refused() && !self.may_revive
    }

    fn is_refused(&self) -> bool {
        matches!(&self.answer, Some((_, Err(why))) if !why.is_unknown())
    }

    pub(super) fn succeeded_at(&self) -> Option<Time> {
        self.answer.as_ref().filter(|(_, answer)| answer.is_ok()).map(|(at, _)| *at)
    }

    /// Returns whether this is a read that has seen one of these writes.
    pub(super) fn has_only_read(&self, writes: &BTreeSet<usize>) -> bool {
        !self.is_write && self.lists_read().flat_map(|it| it.1).any(|it| writes.contains(&it))
    }

    fn lists_read(&self) -> impl Iterator<Item = (&Bytes, Vec<usize>)> {
        let results = self.answer.iter().flat_map(|(_, answer)| answer).flat_map(|it| &it.results);
        self.keys.iter().zip(results.filter_map(|result| match result {
            OpResult::Value(list) => Some(numbers(list.as_deref().unwrap_or_default())),
            _ => None,
        }))
    }
}

pub(super) fn numbers(list: &[u8]) -> Vec<usize> {
    String::from_utf8_lossy(list)
        .split_whitespace()
        .map(|it| it.parse().unwrap_or(usize::MAX))
        .collect()
}

/// Checks the requests against the final lists, and counts the excused harms.
pub(super) fn judge(calls: &[Call], lists: &BTreeMap<Bytes, Vec<usize>>) -> Result<Harms, String> {
    let mut places = vec![Places::new(); calls.len()];
    for (key, list) in lists {
        for (at, &number) in list.iter().enumerate() {
            let is_asked = calls
                .get(number)
                .is_some_and(|it| it.is_write && it.keys.contains(key) && !it.is_ruled_out());
            if !is_asked || places[number].insert(key, 2 * at + 1).is_some() {
                return Err(format!(
                    "a write took effect twice, or despite a refusal: {number} in {key:?}"
                ));
            }
        }
    }

    let mut harms = Harms::default();
    let mut ordered = Vec::new();
    for (number, (call, mut places)) in calls.iter().zip(places).enumerate() {
        let has_effect = call.succeeded_at().is_some() || !places.is_empty();
        let is_whole = !call.is_write
            || call.keys.iter().all(|key| places.contains_key(key) || !lists.contains_key(key));
        if call.is_excused || !has_effect {
            harms.given_up += u64::from(call.succeeded_at().is_some() && !is_whole);
            harms.halved += u64::from(!places.is_empty() && !is_whole);
            harms.revived += u64::from(call.is_refused() && has_effect);
            continue;
        }
        if !is_whole {
            return Err(format!("write {number} is lost: {:?}, but only in {places:?}", call.keys));
        }

        for (key, read) in call.lists_read().filter(|(key, _)| lists.contains_key(*key)) {
            if !lists[key].starts_with(&read) || (call.is_write && read.last() != Some(&number)) {
                return Err(format!(
                    "request {number} has read {read:?} of {key:?}: {:?}",
                    lists[key]
                ));
            }
            places.entry(key).or_insert(2 * read.len());
        }
        ordered.push((call, places));
    }
    check_order(&ordered).map(|()| harms)
}

/// Checks that one order of the requests fits all lists, and the times at which they ran.
fn check_order(calls: &[(&Call, Places<'_>)]) -> Result<(), String> {
    let precedes = |one: usize, other: usize| {
        let ((first, early), (second, late)) = (&calls[one], &calls[other]);
        first.succeeded_at().is_some_and(|at| at < second.began)
            || early.iter().any(|(key, at)| late.get(key).is_some_and(|later| at < later))
    };

    let mut left: BTreeSet<usize> = (0..calls.len()).collect();
    while let Some(&oldest) = left.first() {
        let next = left.iter().copied().find(|it| !left.iter().any(|other| precedes(*other, *it)));
        left.remove(
            &next.ok_or_else(|| format!("not serializable from {:?} on", calls[oldest].1))?,
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use kv_db::Response;
    use raftstore::{Refusal, Unknown};

    use super::*;

    /// Judges two writes to the lists `a` and `b`, of which the second has no result.
    fn judged(first: Answer, is_excused: bool, lists: [&[usize]; 2]) -> Result<Harms, String> {
        judged_after(false, first, is_excused, lists)
    }

    fn judged_after(
        may_revive: bool,
        first: Answer,
        is_excused: bool,
        lists: [&[usize]; 2],
    ) -> Result<Harms, String> {
        let keys = vec![Bytes::from("a"), Bytes::from("b")];
        let call = |began, answer, is_excused| Call {
            keys: keys.clone(),
            is_write: true,
            began,
            answer: Some((began + 1, answer)),
            is_excused,
            may_revive,
        };
        let calls = [call(0, first, is_excused), call(5, Err(Unknown::Deadline.into()), false)];
        judge(&calls, &keys.into_iter().zip(lists.map(Vec::from)).collect())
    }

    #[test]
    fn only_an_excused_write_may_be_lost_and_none_may_be_invented() {
        let (done, unknown) = (|| Ok(Response::default()), || Err(Unknown::Deadline.into()));
        assert_eq!(judged(done(), false, [&[0, 1], &[0, 1]]), Ok(Harms::default()));
        assert_eq!(
            judged(done(), true, [&[0], &[]]),
            Ok(Harms { given_up: 1, revived: 0, halved: 1 })
        );
        let revived = |lists| judged_after(true, Err(Refusal::Busy.into()), true, lists);
        assert_eq!(revived([&[0], &[0]]), Ok(Harms { given_up: 0, revived: 1, halved: 0 }));

        for (result, expected) in [
            (judged(done(), false, [&[], &[]]), "is lost"),
            (judged(unknown(), false, [&[0], &[]]), "is lost"),
            (judged(done(), true, [&[0, 0], &[0]]), "twice"),
            (revived([&[0, 0], &[0]]), "twice"),
            (judged(Err(Refusal::Busy.into()), true, [&[0], &[0]]), "refusal"),
            (judged(done(), false, [&[1, 0], &[1, 0]]), "not serializable"),
            (judged(unknown(), false, [&[0, 1], &[1, 0]]), "not serializable"),
        ] {
            assert!(
                result.as_ref().is_err_and(|why| why.contains(expected)),
                "{expected}: {result:?}"
            );
        }
    }
}
