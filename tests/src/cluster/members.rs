//! Stores that join, leave or replace each other.

use std::sync::Arc;

use kv_db::{Answer, KvCallback, Op, OpResult, Request};
use parking_lot::Mutex;
use raft::RoleKind;
use raftstore::{RegionId, StoreChange, StoreId};

use super::{Cluster, ClusterBackend};
use crate::time::{Time, ms};

/// A joining store asks at each step, which tests that it can repeat its request. After this many, it
/// pauses between them, or they would fill the log of a slow cluster faster than that commits them.
const EAGER_REQUESTS: u32 = 32;
const REQUEST_PAUSE: Time = ms(100);

pub fn change_stores(back: &mut dyn ClusterBackend, change: &StoreChange, callback: KvCallback) {
    let stores = back.stores();
    let leads = |id: &StoreId| {
        let status = back.status(*id, RegionId::FIRST)?;
        (status.role == RoleKind::Leader).then_some((status.term, *id))
    };
    let leader = stores.iter().filter_map(leads).max().map(|(_, id)| id);
    let request = Request::from(Op::ChangeStores { change: change.encode().into() });
    match leader.or(stores.first().copied()) {
        Some(to) => back.route(to, RegionId::FIRST, request, callback),
        None => callback.answer(Err(raftstore::Refusal::ShuttingDown.into())),
    }
}

#[derive(Debug)]
pub struct Joining {
    start: u64,
    replaces: Option<StoreId>,
    /// Assigned by the cluster.
    id: Arc<Mutex<Option<StoreId>>>,
    /// How often it has asked for that, and when it last did.
    asked: Mutex<(u32, Time)>,
}

impl Joining {
    /// `start` identifies the store, so that a request can be repeated.
    pub fn new(start: u64, replaces: Option<StoreId>) -> Joining {
        Joining { start: start.max(1), replaces, id: Arc::default(), asked: Mutex::default() }
    }

    /// Takes the next step of `raftkv server --join`: ask for an id, download the data, start the
    /// store. Returns the id at the end.
    pub fn go_on(&self, back: &mut dyn ClusterBackend) -> Option<StoreId> {
        let id = *self.id.lock();
        let Some(id) = id else {
            let (count, last) = *self.asked.lock();
            if count >= EAGER_REQUESTS && back.now() < last + REQUEST_PAUSE {
                return None;
            }
            *self.asked.lock() = (count + 1, back.now());

            let (start, replaces) = (self.start, self.replaces);
            let change = StoreChange::Join { start, address: String::new(), replaces };
            let told = Arc::clone(&self.id);
            let callback = KvCallback::new(move |answer: Answer| {
                let results = answer.map(|response| response.results).unwrap_or_default();
                if let Some(OpResult::Integer(id)) = results.first() {
                    *told.lock() = Some(StoreId(id.cast_unsigned()));
                }
            });
            // Ask again, since the response may have been lost.
            change_stores(back, &change, callback);
            return None;
        };
        back.stores().into_iter().find_map(|store| {
            let record = back.invite(store, id, self.start)?;
            let state = back.region_state(store)?;
            let is_member = state.region().has_member_on(id);
            (is_member && back.add_store(&record, &state)).then_some(id)
        })
    }
}

/// # Joining and leaving
impl Cluster {
    /// Adds a store, and waits until it has started. It downloads the first region as a client
    /// would, so no filter applies to that. It stays a learner if the region has enough voters;
    /// [`Cluster::must_add_peer`] adds a voter.
    #[track_caller]
    pub fn must_join(&mut self, replaces: Option<StoreId>) -> StoreId {
        if let Some(store) = replaces {
            self.check_store(store);
        }
        // Unique, but not random, so that runs can be reproduced.
        let start = self.stores().into_iter().map(|id| id.0).max().unwrap_or(0) << 32 | 1;
        let joining = Joining::new(start, replaces);
        self.wait_for("a store to join", |cluster| joining.go_on(cluster.back.as_mut()))
    }

    /// Removes a store, and waits until it has stopped. One that is down only learns of this at
    /// its next start, and is among the [`stores`](ClusterBackend::stores) until then.
    #[track_caller]
    pub fn must_leave(&mut self, store: StoreId) {
        self.check_store(store);
        self.must_change(&StoreChange::Leave(store));
        self.wait_for(&format!("store {store} to leave"), |cluster| {
            let has_left = cluster.newest(RegionId::FIRST)?.has_left(store);
            (has_left && !cluster.is_running(store)).then_some(())
        });
    }

    /// Takes the next step of adding a store, and returns true once it has started.
    pub fn go_on_joining(&mut self, joining: &Joining) -> bool {
        joining.go_on(self.back.as_mut()).is_some()
    }

    /// Asks for a change of the stores, without waiting for it.
    pub fn change_stores(&mut self, change: &StoreChange) {
        change_stores(self.back.as_mut(), change, KvCallback::new(drop));
    }
}
