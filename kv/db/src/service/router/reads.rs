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
//! a region reads it from the leader, and so does a follower that meets a lock. A store that only
//! applies late reads large values itself.

use std::sync::Arc;
use std::time::Duration;

use raftstore::store::RegionStatus;
use raftstore::{Refusal, RegionId};

use super::Router;
use super::cut::{self, Share};
use super::jobs::{Job, Setback};
use super::relay::if_short;
use super::transaction::mismatch;
use crate::command::answer::{Answer, Error};
use crate::command::remedy::Remedy;
use crate::command::results::Marked;
use crate::command::{Op, OpResult, Request, Response};
use crate::machine::query::Query;
use crate::service::leader::parts::encode_read;
use crate::service::task::{self, Reply};

/// If no two consecutive rounds of reads agree within this many, the request takes locks.
const READ_ROUNDS_MAX: u32 = 3;

impl Router {
    /// Takes the region of each operation, unless there is a range.
    pub(super) async fn read(
        self: &Arc<Self>,
        job: &mut Job,
        regions: Option<Vec<RegionId>>,
    ) -> Result<Response, Setback> {
        if let Some(regions) = regions
            && let Some(results) = self.read_keys(&job.request, &regions).await?
        {
            return Ok(Response { results });
        }

        match Box::pin(self.read_shares(job)).await {
            Ok(Some(response)) => return Ok(response),
            Ok(None) => {}
            Err(Error::Locked) if self.context.now() < job.deadline => {}
            Err(why) => {
                job.must_lock = self.is_outrun(job, &why);
                return Err(why.into());
            }
        }
        job.must_lock = true;
        Err(Setback::Changed)
    }

    /// Reads keys from the local replicas, or returns `None` if it takes more than that.
    async fn read_keys(
        &self,
        request: &Request,
        regions: &[RegionId],
    ) -> Answer<Option<Vec<OpResult>>> {
        let (context, ops) = (&self.context, &request.ops);
        let mut distinct = regions.to_vec();
        distinct.sort_unstable();
        distinct.dedup();
        // A request without keys has no shares, but must still wait for the first region.
        if request.is_long(|| 0) || !(ops.is_empty() || context.are_current(&distinct, request)) {
            return Ok(None);
        }

        let before = match distinct[..] {
            [_] => None,
            _ if let Some(first) = context.look(ops, regions) => Some(first),
            _ => return Ok(None),
        };
        let confirm = |region| Reply::to(|done| context.host.read(region, Query::barrier(done)));
        task::try_all(distinct.into_iter().map(confirm).collect()).await?;

        let look = match before {
            Some(look) => context.is_unchanged(&look, ops, regions).then_some(look),
            None => context.look(ops, regions),
        };
        Ok(look.map(|it| it.found.results))
    }

    /// Reads each share where its region is, which also copes with locks, expired keys and ranges. If
    /// nothing has changed between two rounds, there was a moment at which all regions had these
    /// results. Returns `None` if no rounds agree.
    async fn read_shares(&self, job: &Job) -> Answer<Option<Response>> {
        let (shares, mut before) = (self.shares(job), None::<Vec<Marked>>);
        for _ in 0..READ_ROUNDS_MAX {
            let read =
                |it: &Share| self.read_part((it.region, it.version), it.ops.clone(), job.deadline);
            let responses = task::try_all(shares.iter().map(read).collect()).await?;

            let unwrap = |(share, response): (&Share, Response)| {
                Marked::of(response)
                    .filter(|it| it.results.len() == share.ops.len())
                    .ok_or_else(mismatch)
            };
            let now = shares.iter().zip(responses).map(unwrap).collect::<Answer<Vec<_>>>()?;

            let is_unchanged = |before: Vec<Marked>| {
                let mut looks = shares.iter().zip(&before).zip(&now);
                looks.all(|((share, before), now)| agree(&share.ops, before, now))
            };
            if shares.len() == 1 || before.is_some_and(is_unchanged) {
                let results = now.iter().map(|it| &it.results[..]);
                return Ok(Some(cut::respond(&job.request.ops, shares.iter().zip(results))));
            }
            before = Some(now);
        }
        Ok(None)
    }

    /// Reads from a region, on this store if its replica is up to date.
    pub(super) fn read_part(
        &self,
        part: (RegionId, u64),
        ops: Vec<Op>,
        deadline: Duration,
    ) -> Reply {
        let (leader, context) = (Arc::clone(&self.leader), Arc::clone(&self.context));
        task::start(async move {
            let ((region, version), request) = (part, Request::new(ops));
            let here = || Reply::to(|done| leader.read_here(part, request.clone(), false, done));
            let status = context.host.status(region);
            let is_only_late =
                |it: &RegionStatus| context.is_late_for(it, &request) && context.is_usable(it);

            let local = match status {
                Some(it) if context.is_current(&it, &request) => Some(here().await),
                // Such a store reads large values itself.
                Some(it) if is_only_late(&it) => {
                    let body = if_short(&encode_read(version, &request)?);
                    match context.ask(region, body, deadline).await {
                        Err(Error::Refused(Refusal::Busy)) => Some(here().await),
                        answer => return answer,
                    }
                }
                _ => None,
            };
            match local {
                None | Some(Err(Error::Refused(Refusal::NotLeader { .. }))) => {
                    context.ask(region, encode_read(version, &request)?, deadline).await
                }
                Some(answer) => answer,
            }
        })
    }

    /// Returns whether splits have kept a read from finishing for a while, so that it should take locks.
    fn is_outrun(&self, job: &Job, why: &Error) -> bool {
        let age = (self.context.now() + self.context.timing.timeout).saturating_sub(job.deadline);
        Remedy::of(why) == Remedy::Reroute && age > self.context.timing.lock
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
