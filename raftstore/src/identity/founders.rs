//! Explains why a cluster has not been created.

use super::{Claim, Phase};
use crate::region::StoreId;

impl Claim {
    /// Returns which founders this store waits for and why, or `None` if the cluster exists.
    pub(crate) fn why_unfounded(&self) -> Option<String> {
        let refused = self.refused.lock();
        let record = self.record.lock();
        let is_awaited = |store: &StoreId| match record.standing.phase {
            Phase::New => record.standing.founders[store] == 0,
            Phase::Prepared => *store != record.store && !record.bound.contains(store),
            _ => false,
        };
        let reason = |store| match refused.get(&store) {
            Some(objection) => objection.to_string(),
            None => format!("store {store} is missing"),
        };

        let reasons: Vec<_> =
            record.founders().into_iter().filter(is_awaited).map(reason).collect();
        (!reasons.is_empty()).then(|| reasons.join("; "))
    }
}
