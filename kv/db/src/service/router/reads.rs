//! Reads without locks.
//!
//! Each region is read at a moment of its own, so a request for several looks twice. If values and
//! [marks](Marked) agree and no key is locked, all regions had these results at the same time.
//!
//! If this store has all the regions, the first look needn't be linearizable. It only shows what
//! was committed by then, and once all regions are confirmed, the marks alone show that it has
//! missed nothing. That takes one round.
//!
//! A read of a key that is locked twice in a row takes its turn like a write. A store that lags in
//! a region reads it from the leader, but one that only applies late reads large values itself.

use std::sync::Arc;
use std::time::Duration;

use raftstore::store::RegionStatus;
use raftstore::{Refusal, RegionId};

use super::Router;
use super::cut::{self, Share};
use super::jobs::Job;
use super::relay::if_short;
use super::transaction::mismatch;
use crate::command::answer::Error;
use crate::command::remedy::Remedy;
use crate::command::results::Marked;
use crate::command::{Op, OpResult, Request, Response};
use crate::machine::callback::KvCallback;
use crate::machine::query::Query;
use crate::service::context::courier::gather;
use crate::service::leader::parts::encode_read;

/// If no two consecutive rounds of reads agree within this many, the request takes locks.
const READ_ROUNDS_MAX: u32 = 3;

impl Router {
    /// Reads keys, each of which is in the region at its position.
    pub(super) fn read_keys(self: &Arc<Self>, job: Job, regions: Vec<RegionId>) {
        let mut distinct = regions.clone();
        distinct.sort_unstable();
        distinct.dedup();
        // A request without keys has no shares, but must still wait for the first region.
        let is_local =
            || job.request.ops.is_empty() || self.context.are_current(&distinct, &job.request);
        if job.request.is_long(|| 0) || !is_local() {
            return self.read_shares(job);
        }

        let before = match distinct[..] {
            [_] => None,
            _ if let Some(first) = self.context.look(&job.request.ops, &regions) => Some(first),
            _ => return self.read_shares(job),
        };

        let router = Arc::clone(self);
        let callbacks = gather(distinct.len(), move |answers| {
            if let Some(why) = answers.into_iter().find_map(Result::err) {
                return router.on_error(job, why);
            }
            let (context, ops) = (&router.context, &job.request.ops);
            let look = match before {
                Some(look) => context.is_unchanged(&look, ops, &regions).then_some(look),
                None => context.look(ops, &regions),
            };
            match look {
                Some(look) => job.callback.answer(Ok(Response { results: look.found.results })),
                None => router.read_shares(job),
            }
        });
        for (region, callback) in distinct.into_iter().zip(callbacks) {
            self.context.host.read(region, Query::barrier(callback));
        }
    }

    /// Reads each share where its region is. This also copes with locks, expired keys and ranges.
    pub(super) fn read_shares(self: &Arc<Self>, job: Job) {
        let shares = self.shares(&job);
        self.read_round(job, shares, None, 1);
    }

    /// Reads from a region, on this store if its replica is up to date.
    pub(super) fn read_part(
        &self,
        (region, version): (RegionId, u64),
        ops: Vec<Op>,
        deadline: Duration,
        callback: KvCallback,
    ) {
        let request = Request::new(ops);
        let status = self.context.host.status(region);
        if status.as_ref().is_some_and(|status| self.context.is_current(status, &request)) {
            return self.leader.read_here((region, version), request, false, callback);
        }

        let body = match encode_read(version, &request) {
            Ok(body) => body,
            Err(why) => return callback.answer(Err(why)),
        };
        let is_only_late = |it: RegionStatus| {
            self.context.is_late_for(&it, &request) && self.context.is_usable(&it)
        };
        if !status.is_some_and(is_only_late) {
            return self.context.ask(region, body, deadline, callback);
        }

        let leader = Arc::clone(&self.leader);
        let callback = KvCallback::new(move |answer| match answer {
            Err(Error::Refused(Refusal::Busy)) => {
                leader.read_here((region, version), request, false, callback);
            }
            answer => callback.answer(answer),
        });
        self.context.ask(region, if_short(&body), deadline, callback);
    }

    /// Reads all shares. If nothing has changed since the round `before`, there was a moment between
    /// the two at which all regions had these results.
    fn read_round(
        self: &Arc<Self>,
        job: Job,
        shares: Vec<Share>,
        before: Option<Vec<Marked>>,
        round: u32,
    ) {
        let (router, parts, deadline) = (Arc::clone(self), shares.clone(), job.deadline);
        let callbacks = gather(parts.len(), move |answers| {
            let unwrap = |(share, response): (&Share, Response)| {
                Marked::of(response).filter(|it| it.results.len() == share.ops.len())
            };
            let answers = answers.into_iter().collect::<Result<Vec<_>, _>>();
            let responses: Vec<Marked> =
                match answers.map(|all| shares.iter().zip(all).map(unwrap).collect()) {
                    Ok(Some(responses)) => responses,
                    Ok(None) => return job.callback.answer(Err(mismatch())),
                    Err(Error::Locked) if router.context.now() < job.deadline => {
                        return router.attempt(Job { must_lock: true, ..job });
                    }
                    Err(why) => return router.on_error(router.outrun(job, &why), why),
                };

            let is_unchanged = |before: Vec<Marked>| {
                let mut looks = shares.iter().zip(&before).zip(&responses);
                looks.all(|((share, before), now)| agree(&share.ops, before, now))
            };
            if shares.len() == 1 || before.is_some_and(is_unchanged) {
                let results = responses.iter().map(|it| &it.results[..]);
                let response = cut::respond(&job.request.ops, shares.iter().zip(results));
                job.callback.answer(Ok(response));
            } else if round < READ_ROUNDS_MAX {
                router.read_round(job, shares, Some(responses), round + 1);
            } else {
                router.attempt(Job { must_lock: true, ..job });
            }
        });

        for (Share { region, version, ops, .. }, callback) in parts.into_iter().zip(callbacks) {
            self.read_part((region, version), ops, deadline, callback);
        }
    }

    /// Lets a read take locks once splits have kept it from finishing for a while.
    fn outrun(&self, job: Job, why: &Error) -> Job {
        let age = (self.context.now() + self.context.timing.timeout).saturating_sub(job.deadline);
        let must_lock = Remedy::of(why) == Remedy::Reroute && age > self.context.timing.lock;
        Job { must_lock, ..job }
    }
}

/// Returns whether two looks have found the same, including the marks of writes.
fn agree(ops: &[Op], before: &Marked, now: &Marked) -> bool {
    let is_same = |(op, pair): (&Op, (&OpResult, &OpResult))| match (op, pair) {
        (
            Op::ExpiresAt { remaining: true, .. },
            (OpResult::Integer(0..), OpResult::Integer(0..)),
        ) => true,
        _ => pair.0 == pair.1,
    };
    before.mark == now.mark && ops.iter().zip(before.results.iter().zip(&now.results)).all(is_same)
}
