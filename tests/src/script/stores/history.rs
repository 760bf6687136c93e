//! Checks that the answers to a script's clients are linearizable, so that a run ends at the first
//! one that contradicts the others.

use std::sync::Arc;

use kv_db::{Answer, KvCallback, Request};
use parking_lot::Mutex;
use raftstore::{RegionId, StoreId};

use crate::cluster::history::AttemptHistory;

/// Each answer causes a new search, so the checks end once the requests have this much text.
const REQUEST_BYTES_MAX: usize = 1_000;

/// A search that takes longer finds nothing.
const STEPS_MAX: u64 = 1_000;

#[derive(Default)]
pub(super) struct ClientHistory(Arc<Mutex<Calls>>);

#[derive(Default)]
struct Calls {
    history: AttemptHistory,
    request_bytes: usize,
    violation: Option<String>,
}

impl ClientHistory {
    /// Records a request with the text `asked`, and returns a callback that checks its answer.
    pub(super) fn record(
        &self,
        to: StoreId,
        asked: String,
        request: &Request,
        callback: KvCallback,
    ) -> KvCallback {
        let mut calls = self.0.lock();
        calls.request_bytes += asked.len();

        let shared = Arc::clone(&self.0);
        let judge = KvCallback::new(move |answer: Answer| {
            let mut calls = shared.lock();
            if calls.violation.is_none() && calls.contradict() {
                let told = super::describe(answer.clone());
                calls.violation = Some(format!(
                    "the answer \"{asked}: {told}\" contradicts what clients were told before"
                ));
            }
            drop(calls);
            callback.answer(answer);
        });
        calls.history.record(to, RegionId::FIRST, request, judge)
    }

    pub(super) fn violation(&self) -> Option<String> {
        self.0.lock().violation.clone()
    }
}

impl Calls {
    fn contradict(&self) -> bool {
        self.request_bytes <= REQUEST_BYTES_MAX && self.history.has_violation(STEPS_MAX)
    }
}
