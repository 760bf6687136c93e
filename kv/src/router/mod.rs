//! Takes each request to the store that can execute it, so that clients can use any store.
//!
//! | request | goes to |
//! |---|---|
//! | a read | this store, unless [`Reads::Log`] is set |
//! | a write | the leader's log, through [`raftstore::forward`] and [`leader`] |
//! | an [`Admin`] command | the leader, which needs neither memory nor a clock for it |
//!
//! If a read finds a key that has expired since the last log entry, it first has the leader append
//! another one, so that all stores agree that the key is gone.
//!
//! Forwarded requests look the same as in the log, and replies contain an encoded [`Answer`].

pub(crate) mod leader;
mod older;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftstore::forward::{Call, Forwarder};
use raftstore::{Epoch, Refusal, RegionId, StoreId, Unknown};

use self::leader::{Leader, region_of, reject};
use crate::answer::{self, Answer};
use crate::callback::{KvCallback, LogTime, Query, ReadTime};
use crate::clock::micros;
use crate::command::admin::{ADMIN_VERSION, Admin};
use crate::command::encoding::LimitExceeded;
use crate::command::{KEY_BYTES_MAX, OPS_MAX, Op, REQUEST_BYTES_MAX, Request, VALUE_BYTES_MAX};
use crate::options::Reads;
use crate::persist::snapshot::RegionSnapshot;

/// Keys to delete at once. This takes about a millisecond on each replica.
pub(crate) const SWEEP_KEYS: u32 = 1000;

pub(crate) const DELETE_EXPIRED: Op = Op::DeleteExpired { limit: SWEEP_KEYS };

pub(crate) struct Router {
    pub(crate) forwarder: Arc<Forwarder<Leader>>,
    pub(crate) reads: Reads,
    /// How long a write waits for a leader, or for its reply.
    pub(crate) timeout: Duration,
}

impl Router {
    pub(crate) fn leader(&self) -> &Leader {
        self.forwarder.protocol()
    }

    /// Executes the requests of local clients.
    pub(crate) fn submit(
        self: &Arc<Self>,
        region: RegionId,
        batch: impl Iterator<Item = (Request, KvCallback)>,
    ) {
        let local = self.leader();
        let Some(status) = local.host.status(region) else {
            let refusal = Refusal::RegionNotFound(region);
            return batch.for_each(|(_, callback)| callback.answer(Err(refusal.clone().into())));
        };
        let epoch = status.region.epoch;

        // The clocks are read once, and only if there is a write.
        let mut times = None;
        for (mut request, callback) in batch {
            if request.is_read_only() && self.reads != Reads::Log {
                let log_time = Arc::clone(self) as Arc<dyn LogTime>;
                self.read(region, Query::new(epoch, request, callback).with_log_time(log_time));
                continue;
            }

            let (deadline, stamp) = *times
                .get_or_insert_with(|| (local.host.now() + self.timeout, local.stamp(&status)));
            if let Some(admin) = Admin::of(&request) {
                let body = admin.encode(status.region.version);
                self.forwarder.route(Call::new(region, body, callback, deadline), status.leader);
                continue;
            }

            let callback = match status.region.version {
                ADMIN_VERSION.. => callback,
                _ => older::match_here(&mut request, callback),
            };

            request.time = stamp.unwrap_or(0);
            match request.encode() {
                Ok(body) if stamp.is_some() => {
                    let call = Call::new(region, body.clone(), callback, deadline);
                    local.admit(region, epoch, body, KvCallback::new(self.forwarder.settler(call)));
                }
                Ok(body) => {
                    let call = Call::new(region, body, callback, deadline);
                    self.forwarder.route(call, status.leader);
                }
                Err(why) => callback.answer(Err(too_large(why).into())),
            }
        }
    }

    pub(crate) fn snapshot(&self, region: RegionId, callback: KvCallback<RegionSnapshot>) {
        let status = self.leader().host.status(region);
        let epoch = status.map(|status| status.region.epoch).unwrap_or_default();
        self.read(region, Query::snapshot(epoch, callback));
    }

    fn read(&self, region: RegionId, query: Query) {
        let Leader { host, admission, .. } = self.leader();
        host.read(region, query.with_reader(admission.reader.clone()));
    }

    /// Processes a request from a store that considers this one the leader.
    pub(crate) fn on_request(&self, from: StoreId, id: u64, request: &[u8]) {
        let host = Arc::clone(&self.leader().host);
        let callback = KvCallback::new(move |answer| host.reply(from, id, answer::encode(&answer)));
        match region_of(request) {
            Ok((region, body)) => self.leader().lead(region, body, callback),
            Err(why) => reject(why, callback),
        }
    }

    pub(crate) fn on_reply(&self, from: StoreId, id: u64, reply: &Bytes) {
        let answer = answer::decode(reply).unwrap_or_else(|why| {
            log::warn!("invalid reply from store {from}: {why}");
            Err(Unknown::LeaderLost.into())
        });
        self.forwarder.on_outcome(Some(from), id, answer);
    }
}

impl LogTime for Router {
    fn read_time(&self, region: RegionId) -> Option<ReadTime> {
        let Leader { host, clocks, .. } = self.leader();
        if !clocks.may_expire() {
            return None;
        }

        let now = micros(host.now());
        let (time, applied) = clocks.with(region, |clock| (clock.time_ms(now), clock.applied));
        // The leader may be an older store, which never tells its time.
        let is_mixed = applied.version < ADMIN_VERSION;
        let time = time.or_else(|| is_mixed.then(|| host.wall_time().as_millis() as u64));

        // Without a time, any key may have expired, and only the leader can tell.
        let by = time.unwrap_or(u64::MAX);
        let expired_by = (applied.next_expiry? <= by).then_some(by);
        Some(ReadTime { now: time.unwrap_or(0), expired_by })
    }

    fn read_after_entry(
        self: Arc<Self>,
        (region, epoch): (RegionId, Epoch),
        request: Request,
        callback: KvCallback,
    ) {
        let router = Arc::clone(&self);
        let applied = KvCallback::new(move |answer: Answer| match answer {
            Ok(_) => router.read(region, Query::new(epoch, request, callback)),
            Err(why) => callback.answer(Err(why)),
        });
        self.submit(region, std::iter::once((DELETE_EXPIRED.into(), applied)));
    }
}

fn too_large(why: LimitExceeded) -> Refusal {
    let (bytes, max) = match why {
        LimitExceeded::Key(bytes) => (bytes, KEY_BYTES_MAX),
        LimitExceeded::Value(bytes) => (bytes, VALUE_BYTES_MAX),
        LimitExceeded::Ops(count) => (count, OPS_MAX),
        // Clients can't use this column family, so it must be a key that's too large.
        LimitExceeded::Family => (1, 0),
        LimitExceeded::Request(bytes) => (bytes, REQUEST_BYTES_MAX),
    };
    Refusal::TooLarge { bytes, max }
}
