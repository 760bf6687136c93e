//! Saves the read index of a batch that is likely to commit, and thus a round trip.
//!
//! Such a batch first runs on a *guess*: the keys and the clock of this store, which takes itself for
//! their leader. The commit confirms both. Its checks show that the keys were current, and it only
//! enters the log here, so this store still leads. A guess never gives any other answer, apart from
//! an unknown outcome.

use std::collections::BTreeSet;

use bytes::Bytes;
use raftstore::Unknown;
use raftstore::store::RegionStatus;

use super::running::Reading;
use super::{ScriptJob, Scripts};
use crate::command::answer::{Answer, Error};
use crate::command::checked::Checked;
use crate::command::{Op, Request};
use crate::redis::script::batch;
use crate::service::task::Reply;

impl ScriptJob {
    /// Returns whether it has a plain command that writes or rides. Other programs often need no log
    /// entry. If this one writes nothing after all, it runs again after a real read.
    fn likely_commits(&self) -> bool {
        let rides = |op: &Op| op.key().is_some_and(|key| !self.task.keys.contains(key));
        self.task.program.plain_ops().any(|op| !op.is_read_only() || rides(op))
    }
}

impl Scripts {
    /// Reads the keys of a batch without asking a majority, if this store leads all that it needs.
    pub(super) fn guess(&self, jobs: &[ScriptJob]) -> Option<Reading> {
        if !jobs.iter().all(|job| job.conflicts == 0 && job.likely_commits()) {
            return None;
        }

        let (context, id) = (&self.context, jobs[0].region);
        let status = context.status(id).ok()?;
        self.leader.stamp(&status)?;
        let keys = BTreeSet::<Bytes>::from_iter(jobs.iter().flat_map(|job| job.task.keys.clone()));
        let reads = batch::reads(&keys);
        let has_all = jobs.iter().flat_map(ScriptJob::needs).all(|key| status.region.contains(key));
        let has_range =
            jobs.iter().flat_map(|job| &job.task.program.ops).any(|op| op.key().is_none());
        if !has_all || has_range || keys.is_empty() || reads.is_long(|| 0) {
            return None;
        }

        let look = context.look(&reads.ops, &vec![id; reads.ops.len()])?;
        let found = batch::found(keys, &look.found.results)?;
        Some(Reading { found, now: self.time_of_day(id)?, guessed_as: Some(status) })
    }

    /// Proposes the commit of a guess if this store is still in that term, and never passes it on.
    pub(super) async fn commit_guess(&self, status: &RegionStatus, mut request: Request) -> Answer {
        request.time = self.leader.stamp(status).ok_or(Error::StaleCommand)?;
        let body = Checked::encode(&request)?;

        let mut timeout = self.context.timeout(self.context.timing.timeout);
        let mut reply = Reply::to(|done| self.leader.admit(status, body, done));
        timeout.wait(&mut reply).await.unwrap_or(Err(Unknown::Deadline.into()))
    }
}
