//! Checks that the answers to a script's clients are linearizable, so that a run ends at the first
//! one that contradicts the others.

use std::sync::Arc;

use kv_db::{Answer, KvCallback, Request};
use parking_lot::Mutex;

use crate::linearizability::Judgement;
use crate::linearizability::store::{RequestHistory, check};

/// Each answer causes a new search, so the checks end once the requests have this much text.
const REQUEST_BYTES_MAX: usize = 1_000;

/// A search that takes longer finds nothing.
const STEPS_MAX: u64 = 1_000;

#[derive(Default)]
pub(super) struct ClientHistory(Arc<Mutex<Calls>>);

#[derive(Default)]
struct Calls {
    history: RequestHistory,
    request_bytes: usize,
    violation: Option<String>,
}

impl ClientHistory {
    /// Records a request with the text `asked`, and returns a callback that checks its answer.
    pub(super) fn record(
        &self,
        asked: String,
        request: &Request,
        callback: KvCallback,
    ) -> KvCallback {
        let mut calls = self.0.lock();
        calls.request_bytes += asked.len();
        let call = calls.history.invoke(0, request.clone());

        let shared = Arc::clone(&self.0);
        KvCallback::new(move |answer: Answer| {
            let mut calls = shared.lock();
            match &answer {
                Ok(response) => calls.history.answer(call, response.clone()),
                Err(why) if why.is_unknown() => {}
                Err(_) => calls.history.refuse(call),
            }

            if calls.violation.is_none() && calls.contradict() {
                let told = super::describe(answer.clone());
                calls.violation = Some(format!(
                    "the answer \"{asked}: {told}\" contradicts what clients were told before"
                ));
            }
            drop(calls);
            callback.answer(answer);
        })
    }

    pub(super) fn violation(&self) -> Option<String> {
        self.0.lock().violation.clone()
    }
}

impl Calls {
    fn contradict(&self) -> bool {
        self.request_bytes <= REQUEST_BYTES_MAX
            && matches!(check(&self.history, STEPS_MAX), Judgement::Violation(_))
    }
}
