//! What the leader does with a request before it enters the log: admission and the time stamp.

use std::sync::Arc;

use bytes::Bytes;
use raftstore::codec::{self, CodecError, Reader};
use raftstore::forward::{Host, Proposal, Protocol, Retry};
use raftstore::store::RegionStatus;
use raftstore::{Epoch, Refusal, RegionId, StoreChange};

use crate::admission::Admission;
use crate::answer::{Answer, Error};
use crate::callback::KvCallback;
use crate::clock::{Clocks, micros};
use crate::command::admin::Admin;
use crate::command::encoding::stamp;
use crate::command::{OpResult, Response};
use crate::machine::KvMachine;

/// Precedes the id of a region in a forwarded request, unless that is the first region.
const IN_REGION: u8 = 6;

/// Returns the leader's view of the stores of a region, one per line.
pub(crate) type ListStores = Arc<dyn Fn(&RegionStatus) -> String + Send + Sync>;

pub(crate) struct Leader {
    pub(crate) host: Arc<dyn Host<KvMachine>>,
    pub(crate) clocks: Arc<Clocks>,
    pub(crate) admission: Admission,
    pub(crate) list_stores: ListStores,
}

impl Leader {
    /// Returns the time for a request, or `None` unless this store leads and has set its clock.
    pub(crate) fn stamp(&self, status: &RegionStatus) -> Option<u64> {
        status.leader.filter(|leader| *leader == self.host.store())?;
        let now = micros(self.host.now());
        self.clocks.with(status.region.id, |clock| clock.stamp(status.term, now))
    }

    /// Proposes a stamped request, unless it is refused for lack of memory.
    pub(super) fn admit(&self, region: RegionId, epoch: Epoch, body: Bytes, callback: KvCallback) {
        match self.admission.check(&body) {
            Ok(()) => self.host.propose(Proposal { region, epoch, body, callback }),
            Err(why) => callback.answer(Err(why)),
        }
    }

    /// Executes a command or a request that may come from another store. An invalid one must not
    /// get into the log, because all stores would get stuck on it.
    pub(super) fn lead(&self, region: RegionId, body: &[u8], callback: KvCallback) {
        let Some(status) = self.host.status(region) else {
            return callback.answer(Err(Refusal::RegionNotFound(region).into()));
        };
        let epoch = status.region.epoch;

        match Admin::check(body) {
            Ok(None) => match self.stamp(&status) {
                Some(time) => match stamp(body, time) {
                    Ok(body) => self.admit(region, epoch, body, callback),
                    Err(why) => reject(why, callback),
                },
                None => self.redirect(&status, callback),
            },
            Ok(Some(Admin::Stores(StoreChange::List))) => {
                let results = vec![OpResult::Value(Some((self.list_stores)(&status).into()))];
                callback.answer(Ok(Response { results }));
            }
            Ok(Some(admin @ Admin::Stores(_))) => {
                let body = admin.encode(status.region.version);
                self.host.propose(Proposal { region, epoch, body, callback });
            }
            Ok(Some(Admin::SetOffset { .. })) => {
                reject(CodecError::Malformed { what: "only the leader sets the time" }, callback);
            }
            Err(why) => reject(why, callback),
        }
    }

    /// Names the leader. If this store is still setting its clock, it names none, so that the
    /// request is tried again a moment later.
    fn redirect(&self, status: &RegionStatus, callback: KvCallback) {
        self.host.wake();
        let leader = status.leader.filter(|leader| *leader != self.host.store());
        callback.answer(Err(Refusal::NotLeader { leader }.into()));
    }
}

pub(super) fn reject(why: CodecError, callback: KvCallback) {
    log::warn!("rejected an invalid request from another store: {why}");
    callback.answer(Err(Refusal::Timeout.into()));
}

/// Splits a forwarded request into its region and the rest.
pub(super) fn region_of(request: &[u8]) -> Result<(RegionId, &[u8]), CodecError> {
    let [IN_REGION, rest @ ..] = request else { return Ok((RegionId::FIRST, request)) };
    let mut from = Reader::new(rest);
    Ok((RegionId(from.number("region")?), from.rest()))
}

impl Protocol for Leader {
    type Machine = KvMachine;
    type Outcome = Answer;

    const NO_LEADER: Refusal = Refusal::Timeout;

    fn host(&self) -> &dyn Host<KvMachine> {
        &*self.host
    }

    fn propose(&self, region: RegionId, body: Bytes, done: impl FnOnce(Answer) + Send + 'static) {
        self.lead(region, &body, KvCallback::new(done));
    }

    fn request(&self, region: RegionId, _: u64, body: Bytes) -> Bytes {
        if region == RegionId::FIRST {
            return body;
        }

        let mut out = vec![IN_REGION];
        codec::put_number(&mut out, region.0);
        out.extend_from_slice(&body);
        out.into()
    }

    fn retry(answer: &Answer) -> Option<Retry> {
        match answer.as_ref().err()? {
            Error::Refused(Refusal::NotLeader { leader: Some(leader) }) => Some(Retry::At(*leader)),
            Error::Refused(Refusal::NotLeader { leader: None } | Refusal::ShuttingDown)
            | Error::StaleCommand => Some(Retry::Later(None)),
            _ => None,
        }
    }

    fn answer(callback: KvCallback, answer: Answer) {
        callback.answer(answer);
    }
}
