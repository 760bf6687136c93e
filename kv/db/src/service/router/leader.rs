//! What the leader does with a request before it enters the log: admission and the time stamp.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use raftstore::codec::{self, CodecError, Reader};
use raftstore::forward::{Host, Proposal, Protocol, Retry};
use raftstore::store::RegionStatus;
use raftstore::{Epoch, Refusal, RegionId, StoreChange, StoreId};

use super::Router;
use super::census::Census;
use super::fences::{FENCE, Fences};
use super::older::too_old;
use super::parts::is_voter;
use crate::command::admin::Admin;
use crate::command::answer::{Answer, Error};
use crate::command::encoding::{Ops, stamp};
use crate::command::step::{Scope, Step};
use crate::command::{OpResult, Request, Response};
use crate::directory::SPLIT_VERSION;
use crate::engine::rows::ledger::Claim;
use crate::machine::KvMachine;
use crate::machine::admission::Admission;
use crate::machine::callback::KvCallback;
use crate::machine::clock::{Clocks, micros};
use crate::machine::shared::Shared;
use crate::redis::script::PROGRAM;

/// Precedes the id of a region in a forwarded request, unless that is the first region.
const IN_REGION: u8 = 6;

/// Returns the leader's view of the stores of a region, one per line.
pub(crate) type ListStores = Arc<dyn Fn(&RegionStatus) -> String + Send + Sync>;

pub(crate) struct Leader {
    pub(crate) host: Arc<dyn Host<KvMachine>>,
    pub(crate) clocks: Arc<Clocks>,
    pub(crate) admission: Admission,
    pub(crate) list_stores: ListStores,
    pub(crate) shared: Arc<Shared>,
    /// See [`Router::timeout`].
    pub(crate) timeout: Duration,
    /// Lock this after the directory.
    pub(crate) census: Mutex<Census>,
    /// Regions that the next tick should look at.
    pub(crate) urgent: Mutex<BTreeSet<RegionId>>,
    /// The repeatable steps that this store has proposed, until they are answered.
    pub(crate) proposed: Arc<Mutex<BTreeSet<(RegionId, Bytes)>>>,
    pub(crate) fences: Fences,
    /// Counts the guesses at a leader.
    pub(crate) guesses: AtomicUsize,
    pub(crate) router: Weak<Router>,
}

impl Leader {
    /// Returns the store to ask first about a region.
    pub(super) fn first_store(&self, region: RegionId) -> Option<StoreId> {
        let status = self.host.status(region);
        if region == RegionId::FIRST || status.as_ref().is_some_and(is_voter) {
            return status?.leader;
        }
        let hint = self.census.lock().leader(region);
        hint.or_else(|| self.next_store(region))
    }

    /// Returns a different member of a region each time. It will name the leader.
    fn guess(&self, region: RegionId) -> Option<StoreId> {
        let directory = self.shared.directory.read();
        let Some(row) = directory.row(region) else {
            // This store says that there's no such region.
            return Some(self.host.store());
        };
        // Consecutive numbers could give each of several calls the same peer every time.
        let turn = crate::engine::rows::ledger::hash(
            &self.guesses.fetch_add(1, Ordering::Relaxed).to_le_bytes(),
        );
        row.peers.get((turn as usize).checked_rem(row.peers.len())?).map(|peer| peer.store)
    }

    pub(crate) fn look_soon(&self, regions: &[RegionId]) {
        self.urgent.lock().extend(regions);
        self.host.wake();
    }

    /// Checks that all voters of a region have memory for a request.
    fn check_memory(&self, status: &RegionStatus, request: &[u8]) -> Result<(), Error> {
        let is_other_full = self.shared.has_directory() && {
            // A store that is down may have been full for a long time.
            let (census, now) = (self.census.lock(), self.host.now());
            let is_full =
                |store| census.is_full(store) && census.has_heard(store, self.timeout / 2, now);
            status.region.voters().any(|store| store != self.host.store() && is_full(store))
        };
        if is_other_full {
            self.admission.check_when_full(request)
        } else {
            self.admission.check(request)
        }
    }

    /// Returns the time for a request, or `None` unless this store leads and has set its clock.
    pub(crate) fn stamp(&self, status: &RegionStatus) -> Option<u64> {
        status.leader.filter(|leader| *leader == self.host.store())?;
        let now = micros(self.host.now());
        self.clocks.with(status.region.id, |clock| clock.stamp(status.term, now))
    }

    /// Proposes a stamped request, unless it is refused for lack of memory.
    pub(super) fn admit(&self, region: RegionId, epoch: Epoch, body: Bytes, callback: KvCallback) {
        let Some(callback) = self.fences.pass(region, &body, callback) else { return };
        match self.admission.check(&body) {
            Ok(()) => self.host.propose(Proposal { region, epoch, body, callback }),
            Err(why) => callback.answer(Err(why)),
        }
    }

    /// Executes whatever the forwarder has brought to this store.
    pub(super) fn serve(&self, region: RegionId, body: Bytes, callback: KvCallback) {
        let kind = body.first().copied();
        let needs_router = matches!(kind, Some(PROGRAM | FENCE)) || self.shared.has_directory();
        match needs_router.then(|| self.router.upgrade()).flatten() {
            Some(router) if kind == Some(PROGRAM) => router.serve_program(region, &body, callback),
            Some(router) if kind == Some(FENCE) => router.serve_fence(region, &body, callback),
            Some(router) => router.serve_part(region, body, callback),
            None => self.lead(region, &body, callback),
        }
    }

    /// Executes a command or a request that may come from another store. An invalid one must not
    /// get into the log, because all stores would get stuck on it.
    pub(super) fn lead(&self, region: RegionId, body: &[u8], callback: KvCallback) {
        let Some(status) = self.host.status(region) else {
            return callback.answer(Err(Refusal::RegionNotFound(region).into()));
        };
        let epoch = status.region.epoch;

        match Step::decode(body) {
            Ok(Some(step)) => return self.lead_step(&status, step, callback),
            Ok(None) => {}
            Err(why) => return reject(why, callback),
        }

        match Admin::check(body) {
            // The sender takes the first region for the only one.
            Ok(None) if self.has_split(&status) && has_range(body) => {
                let (asked, current) = (Epoch::default(), Box::new((*status.region).clone()));
                callback.answer(Err(Refusal::EpochNotMatch { asked, current }.into()));
            }
            Ok(None) => match self.stamp(&status) {
                Some(time) => match (stamp(body, time), self.check_memory(&status, body)) {
                    (Ok(body), Ok(())) => {
                        if let Some(callback) = self.fences.pass(region, &body, callback) {
                            self.host.propose(Proposal { region, epoch, body, callback });
                        }
                    }
                    (Ok(_), Err(why)) => callback.answer(Err(why)),
                    (Err(why), _) => reject(why, callback),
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

    fn has_split(&self, status: &RegionStatus) -> bool {
        let region = &status.region;
        region.id == RegionId::FIRST && !region.end_key.is_empty() && self.shared.has_directory()
    }

    fn lead_step(&self, status: &RegionStatus, mut step: Step<'_>, callback: KvCallback) {
        if status.leader != Some(self.host.store()) {
            return self.redirect(status, callback);
        }
        if status.region.version < SPLIT_VERSION {
            return callback.answer(Err(too_old("regions need")));
        }
        if step.needs_time() {
            let Some(time) = self.stamp(status) else { return self.redirect(status, callback) };
            step.set_time(time);
        }

        let callback = match &step {
            Step::Lock(lock) => match self.check_memory(status, lock.share) {
                Ok(()) if lock.scope == Scope::Backup => match self.router.upgrade() {
                    Some(router) => router.pinning(status.region.id, lock.home, callback),
                    None => return callback.answer(Err(Refusal::ShuttingDown.into())),
                },
                Ok(()) => callback,
                Err(why) => return callback.answer(Err(why)),
            },
            Step::Split { .. } => callback,
            // The others are valid in any epoch, so the forwarder can simply send them again.
            _ => KvCallback::new(move |answer| {
                callback.answer(match answer {
                    Err(Error::Refused(Refusal::EpochNotMatch { .. })) => Err(Error::StaleCommand),
                    answer => answer,
                });
            }),
        };
        let (region, epoch) = (status.region.id, status.region.epoch);
        let proposal = Proposal { region, epoch, body: step.encode(), callback };
        if step.is_repeated() { self.propose_once(proposal) } else { self.host.propose(proposal) }
    }

    /// Proposes a step unless an equal one is pending. Its sender repeats it after each timeout,
    /// which would make a slow log slower and slower.
    fn propose_once(&self, proposal: Proposal<KvCallback>) {
        let Proposal { region, epoch, body, callback } = proposal;
        let key = (region, body.clone());
        if !self.proposed.lock().insert(key.clone()) {
            return callback.answer(Err(Refusal::Busy.into()));
        }

        let proposed = Arc::clone(&self.proposed);
        let callback = KvCallback::new(move |answer| {
            proposed.lock().remove(&key);
            callback.answer(answer);
        });
        self.host.propose(Proposal { region, epoch, body, callback });
    }

    /// Names the leader. If this store is still setting its clock, it names none, so that the
    /// request is tried again a moment later.
    pub(super) fn redirect(&self, status: &RegionStatus, callback: KvCallback) {
        self.look_soon(&[status.region.id]);
        let leader = status.leader.filter(|leader| *leader != self.host.store());
        callback.answer(Err(Refusal::NotLeader { leader }.into()));
    }
}

fn has_range(request: &[u8]) -> bool {
    Ops::read(request).is_ok_and(|ops| Claim::of(ops.flatten()).is_whole)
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
        self.serve(region, body, KvCallback::new(done));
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

    fn next_store(&self, region: RegionId) -> Option<StoreId> {
        let status = self.host.status(region);
        match region == RegionId::FIRST || status.as_ref().is_some_and(is_voter) {
            true => status?.leader,
            false => self.guess(region),
        }
    }

    /// Cuts a request again if the first region has turned out not to be the only one.
    fn conclude(&self, body: Bytes, callback: KvCallback, answer: Answer) {
        let why = match answer {
            Err(
                why @ (Error::Refused(Refusal::EpochNotMatch { .. })
                | Error::KeyNotInRegion { .. }
                | Error::Locked),
            ) => why,
            answer => return callback.answer(answer),
        };
        match self.router.upgrade().zip(Request::decode(&body).ok()) {
            Some((router, request)) => router.retry(router.job(request, callback), why),
            None => callback.answer(Err(why)),
        }
    }
}
