//! Holds back writes to the keys of scripts that have met a conflict. A steady stream of plain
//! writes would otherwise always get between a script's read and its commit.
//!
//! A lane asks the leader of each key for a *fence*, which only lives in that store's memory and
//! ends by itself. The steps of transactions across regions pass, and so do requests that begin
//! with a check, as the commits of scripts do. Fences thus never wait for locks, or for each other.
//!
//! A request is the byte 11, the id of the fence, and a list with the [hash](ledger::hash) of each
//! key, all as numbers. An empty list lowers the fence.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use raftstore::codec::{self, CodecError, Reader};
use raftstore::{Refusal, RegionId};

use super::Router;
use super::lanes::LaneId;
use super::leader::reject;
use crate::command::Response;
use crate::command::conditions::Test;
use crate::command::encoding::Ops;
use crate::engine::rows::ledger;
use crate::machine::callback::KvCallback;

pub(super) const FENCE: u8 = 11;

/// A region, and a random number.
type FenceId = (RegionId, u64);

struct Fence {
    keys: BTreeSet<u32>,
    held: Vec<(RegionId, Bytes, KvCallback)>,
}

#[derive(Default)]
pub(crate) struct Fences {
    /// The fences on this store.
    standing: Mutex<BTreeMap<FenceId, Fence>>,
    /// Saves all other writes the lock.
    has_any: AtomicBool,
    /// The fences that the lanes of this store have asked for.
    asked: Mutex<BTreeMap<LaneId, Vec<FenceId>>>,
}

impl Router {
    /// Replaces the fences of a lane, and calls `then` once all leaders have answered or failed.
    pub(super) fn raise_fences(
        self: &Arc<Self>,
        lane: LaneId,
        keys: &BTreeSet<Bytes>,
        then: impl FnOnce(&Arc<Router>) + Send + 'static,
    ) {
        let number = self.seeds.lock().u64(..);
        let mut hashes: BTreeMap<RegionId, Vec<u32>> = BTreeMap::new();
        for key in keys {
            hashes.entry(self.region_of_key(key)).or_default().push(ledger::hash(key));
        }
        let ids = hashes.keys().map(|region| (*region, number)).collect();
        let requests = hashes.iter().map(|(region, keys)| (*region, encode(number, keys)));

        // Lowering the old ones first would let their writes slip through.
        let router = Arc::clone(self);
        self.ask_all(requests.collect(), self.now(), move |_| {
            router.lower_fences(lane);
            router.leader().fences.asked.lock().insert(lane, ids);
            then(&router);
        });
    }

    pub(super) fn lower_fences(&self, lane: LaneId) {
        let ids = self.leader().fences.asked.lock().remove(&lane);
        for (region, number) in ids.into_iter().flatten() {
            self.ask(region, encode(number, &[]), self.now(), KvCallback::new(drop));
        }
    }

    /// Raises or lowers a fence on this store.
    pub(super) fn serve_fence(
        self: &Arc<Self>,
        region: RegionId,
        body: &[u8],
        callback: KvCallback,
    ) {
        let leader = self.leader();
        let (id, keys) = match (decode(body), leader.host.status(region)) {
            (Err(why), _) => return reject(why, callback),
            (_, None) => return callback.answer(Err(Refusal::RegionNotFound(region).into())),
            (_, Some(status)) if status.leader != Some(self.store()) => {
                return leader.redirect(&status, callback);
            }
            (Ok((number, keys)), _) => ((region, number), keys),
        };

        if keys.is_empty() {
            self.remove_fence(id);
        } else {
            leader
                .fences
                .change(|all| _ = all.entry(id).or_insert(Fence { keys, held: Vec::new() }));
            // The lane's store may fail, or find another leader.
            let router = Arc::clone(self);
            self.later(self.timeout / 2, move |_| router.remove_fence(id));
        }
        callback.answer(Ok(Response::default()));
    }

    fn remove_fence(&self, id: FenceId) {
        let fence = self.leader().fences.change(|all| all.remove(&id));
        for (region, request, callback) in fence.into_iter().flat_map(|fence| fence.held) {
            self.leader().lead(region, &request, callback);
        }
    }
}

impl Fences {
    fn change<R>(&self, change: impl FnOnce(&mut BTreeMap<FenceId, Fence>) -> R) -> R {
        let mut standing = self.standing.lock();
        let result = change(&mut standing);
        self.has_any.store(!standing.is_empty(), Ordering::Relaxed);
        result
    }

    /// Keeps a request that writes to a fenced key, and otherwise returns its callback.
    #[inline]
    pub(super) fn pass(
        &self,
        region: RegionId,
        request: &[u8],
        callback: KvCallback,
    ) -> Option<KvCallback> {
        match self.has_any.load(Ordering::Relaxed) {
            true => self.look(region, request, callback),
            false => Some(callback),
        }
    }

    #[cold]
    fn look(&self, region: RegionId, request: &[u8], callback: KvCallback) -> Option<KvCallback> {
        let mut ops = Ops::read(request).into_iter().flatten().flatten().peekable();
        if ops.peek().is_some_and(|op| op.test() == Some(Test::Same)) {
            return Some(callback);
        }
        let writes = ops.filter(|op| !op.is_read_only() && !op.is_watch());
        let keys: Vec<u32> = writes.filter_map(|op| Some(ledger::hash(op.key()?))).collect();

        let mut standing = self.standing.lock();
        match standing.values_mut().find(|fence| keys.iter().any(|key| fence.keys.contains(key))) {
            Some(fence) => {
                fence.held.push((region, Bytes::copy_from_slice(request), callback));
                None
            }
            None => Some(callback),
        }
    }
}

fn encode(number: u64, keys: &[u32]) -> Bytes {
    let mut out = vec![FENCE];
    codec::put_number(&mut out, number);
    codec::put_number(&mut out, keys.len() as u64);
    keys.iter().for_each(|key| codec::put_number(&mut out, (*key).into()));
    out.into()
}

fn decode(body: &[u8]) -> Result<(u64, BTreeSet<u32>), CodecError> {
    const WHAT: &str = "fence";
    let from = &mut Reader::new(body);
    from.u8(WHAT)?;
    let number = from.number(WHAT)?;

    let mut keys = BTreeSet::new();
    for _ in 0..from.count(1, WHAT)? {
        let key = u32::try_from(from.number(WHAT)?);
        keys.insert(key.map_err(|_| CodecError::Malformed { what: WHAT })?);
    }
    from.end(WHAT)?;
    Ok((number, keys))
}
