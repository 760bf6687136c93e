//! Holds back writes to the keys of scripts that have met a conflict. A steady stream of plain
//! writes would otherwise always get between a script's read and its commit.
//!
//! A lane asks the leader of each key for a *fence*, which only lives in that store's memory and
//! ends by itself. The steps of transactions across regions pass, and so do requests that begin
//! with a check, as the commits of scripts do unless they carry plain writes. Fences thus never wait
//! for locks, or for each other.
//! Writes across regions are held back before they join a batch, so the first region's leader gets
//! a fence for all keys.
//!
//! A request is [`Body::Fence`], the id of the fence, and a list with the [hash](ledger::hash) of each
//! key, all as numbers. An empty list lowers the fence.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use raftstore::RegionId;
use raftstore::codec::{self, CodecError, Reader};

use super::Leader;
use crate::command::Op;
use crate::command::Response;
use crate::command::answer::Answer;
use crate::command::body::{Body, Delegated};
use crate::command::encoding::Ops;
use crate::engine::rows::ledger;
use crate::machine::callback::KvCallback;
use crate::service::context::courier::invalid;
use crate::service::task;

/// A region, and a random number.
pub(crate) type FenceId = (RegionId, u64);

struct Fence {
    keys: BTreeSet<u32>,
    held: Vec<(RegionId, Bytes, KvCallback)>,
}

#[derive(Default)]
pub(super) struct Fences {
    /// The fences on this store.
    standing: Mutex<BTreeMap<FenceId, Fence>>,
    /// Saves all other writes the lock.
    has_any: AtomicBool,
}

impl Leader {
    /// Raises or lowers a fence on this store.
    pub(crate) fn serve_fence(self: &Arc<Self>, region: RegionId, body: &[u8]) -> Answer {
        let (number, keys) = decode(body).map_err(invalid)?;
        self.check_leading(&self.context.status(region)?)?;

        let id = (region, number);
        if keys.is_empty() {
            self.remove_fence(id);
        } else {
            self.fences.change(|all| _ = all.entry(id).or_insert(Fence { keys, held: Vec::new() }));
            // The lane's store may fail, or find another leader.
            let leader = Arc::clone(self);
            task::spawn(async move {
                leader.context.sleep(leader.context.timing.fence).await;
                leader.remove_fence(id);
            });
        }
        Ok(Response::default())
    }

    fn remove_fence(self: &Arc<Self>, id: FenceId) {
        let fence = self.fences.change(|all| all.remove(&id));
        for (region, request, callback) in fence.into_iter().flat_map(|fence| fence.held) {
            self.context.forwarder.protocol().deliver(region, request, callback);
        }
    }

    /// Like [`Fences::pass`], for a [`Body::ForBatch`].
    pub(crate) fn pass_fences(&self, body: &[u8], callback: KvCallback) -> Option<KvCallback> {
        self.fences.pass(RegionId::FIRST, body, callback)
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
        let ops = Delegated::decode(Body::ForBatch, request).map_or(request, |it| it.request);
        let mut ops = Ops::read(ops).into_iter().flatten().flatten().peekable();
        if ops.peek().is_some_and(|op| matches!(op, Op::Check { .. } | Op::Unwritten { .. })) {
            return Some(callback);
        }
        let writes = ops.filter(|op| !op.is_read_only() && !matches!(op, Op::Watch { .. }));
        let keys: Vec<u32> = writes.filter_map(|op| Some(ledger::hash(op.key()?))).collect();

        let mut standing = self.standing.lock();
        // The batcher's fences may be left over from a time when this store led the first region.
        let mut fences =
            standing.iter_mut().filter(|((of, _), _)| *of == region || *of != RegionId::FIRST);
        match fences.find(|(_, fence)| keys.iter().any(|key| fence.keys.contains(key))) {
            Some((_, fence)) => {
                fence.held.push((region, Bytes::copy_from_slice(request), callback));
                None
            }
            None => Some(callback),
        }
    }
}

pub(crate) fn encode(number: u64, keys: &[u32]) -> Bytes {
    let mut out = vec![Body::Fence as u8];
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
