//! Says which entries a repair keeps, and applies the first one after it.
//!
//! The lost entries have handed out numbers that other regions and clients still hold. If one were
//! used again, a late `Finish` could execute the lock of another transaction. So every counter skips
//! ahead. The locks that are left are resolved as usual:
//!
//! | the survivor | result |
//! |---|---|
//! | has all steps of a transaction | it completes or aborts everywhere |
//! | is the home, and lacks the `Commit` | open shares abort, finished ones stay |
//! | lacks its lock, or a `Finish` that the home has forgotten | its share is lost |

use raftstore::{RegionId, StoreChange, Unknown};

use super::apply::{Action, Applying, KvRegion};
use super::shared::Shared;
use crate::command::admin::Admin;
use crate::command::step::{Repaired, Step};
use crate::engine::WriteBatch;
use crate::engine::rows::ledger::{self, Facts};
use crate::engine::rows::{session_ids, watches};

/// More entries than a survivor can have missed.
const ENTRIES_SKIPPED: u64 = 1 << 40;

/// Returns whether a command changes members, regions or the directory, or is a step of a transaction across regions.
///
/// Not only the decision counts. A kept lock may have the ticket of one that has replaced it. A kept `Finish`
/// would execute half of a transaction or a merge whose `Commit` is dropped, and a kept `Forget` would
/// delete the verdict for a `Finish` that is dropped.
pub(super) fn is_decisive(body: &[u8]) -> bool {
    let Ok(Some(step)) = Step::decode(body) else {
        let mut changes_stores = false;
        let found = Admin::check(body, |change| changes_stores |= *change != StoreChange::List);
        return found.is_err() || changes_stores;
    };
    // An empty `Forget` only probes the disk.
    !matches!(step, Step::Forget(records) if records.is_empty())
}

/// Tells all waiting clients that their outcome is unknown, if this is the entry of a repair. Their
/// proposals look stale, but the lost stores may have committed them, with effects in other regions.
/// The same goes for the requests that this store has forwarded.
pub(super) fn abandon_proposals_if_repair(
    region: &mut KvRegion,
    action: &Action<'_>,
    shared: &Shared,
) {
    if matches!(action, Action::Step(step) if matches!(**step, Step::Repaired(_))) {
        region.proposals.drain().for_each(|it| it.answer(Err(Unknown::LeaderLost.into())));
        shared.tell(|listener| listener.on_skip(region.region.id));
    }
}

impl Applying<'_> {
    pub(super) fn repaired(&mut self, step: Repaired, batch: &mut WriteBatch<'_>) {
        let Repaired { era, conf_ver, plan, peers } = step;
        // By era, since the lost entries may include an earlier repair.
        let skip = |number: u64| (number + ENTRIES_SKIPPED).max(era * ENTRIES_SKIPPED);

        ledger::set_offset(batch, skip(ledger::offset(batch.data())));
        if session_ids::follow_clock(batch.data()) {
            session_ids::suspend(batch, self.at.index);
        }
        watches::clear(batch);
        if Facts::of(batch.data()).is_none() {
            return;
        }
        Facts::update(batch, |facts| facts.generation = skip(facts.generation));

        if self.region.id == RegionId::FIRST {
            self.news.changed.extend(self.shared.change_directory(|directory| {
                let changed = directory.skip(era);
                ledger::write_directory(batch, directory, &changed);
                changed
            }));
        } else {
            // The survivor may have carried out this plan, and removed itself. Unless it is a peer
            // again, the next report would make its store drop the data.
            Facts::update(batch, |facts| facts.plan = 0);
            self.set_peers(plan, peers, batch);
            // Otherwise, the directory would take the next reports for old ones.
            let epoch = &mut batch.region.get_or_insert_with(|| self.region.clone()).epoch;
            epoch.conf_ver = epoch.conf_ver.max(conf_ver);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::step::Skips;
    use crate::command::{Op, Request};

    #[test]
    fn a_tail_ends_before_what_only_follows_a_decision() {
        let verdicts = [None, Some(Skips::default())];
        let finishes = verdicts.map(|verdict| Step::Finish { lock: 5, verdict });
        for step in finishes.into_iter().chain([Step::Forget(vec![5])]) {
            assert!(is_decisive(&step.encode()), "{step:?}");
        }

        assert!(!is_decisive(&Step::Forget(Vec::new()).encode()));
        assert!(!is_decisive(&Request::from(Op::add("k", 1)).encode().unwrap()));
    }
}
