//! Finds regions while the first one is down, and says which region a request has waited for.
//!
//! Beats carry the splits, merges and moves that the directory has yet to record, so routing can
//! follow them. A transaction takes no lock while one of its regions is known to be down, so its
//! other keys stay available. A backup or `FLUSHALL` first checks that every region answers.

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use raftstore::{Refusal, Region, RegionId, StoreId};

use super::Context;
use super::life::Doubt;
use crate::command::answer::Error;
use crate::directory::{Change, Directory};
use crate::machine::callback::KvCallback;
use crate::service::health::table::HealthTable;

/// An error shows at most this much of the key at which a region starts or ends.
const BOUND_BYTES_SHOWN: usize = 64;

/// A copy of the directory, with the splits and merges that it has yet to hear of.
#[derive(Debug)]
pub(crate) struct Amended {
    /// Of the original, see [`Shared::directory_changes`](crate::machine::shared::Shared::directory_changes).
    changes: u64,
    directory: Directory,
}

impl Context {
    /// Applies the reports in the beats to a copy of the directory, if that still lacks any.
    pub(crate) fn amend_directory(&self, first: &Region) {
        let directory = self.shared.directory.read();
        let is_news = |report: &Change| {
            let Change::Report { region, plan, .. } = report else { return false };
            directory.row(region.id).is_some_and(|row| row.is_older_than(region.epoch, *plan))
        };
        let mut health = self.health().lock();
        health.reports.retain(|_, (_, report)| is_news(report));
        let reports: Vec<Change> = health.reports.values().map(|(_, it)| it.clone()).collect();
        drop(health);

        let copy = (!reports.is_empty()).then(|| amend(&directory, &reports, first)).flatten();
        let changes = self.shared.directory_changes();
        *self.amended.write() = copy.map(|directory| Amended { changes, directory });
    }

    /// Renews the copy after the original has changed. Until the next beat, a request could otherwise
    /// wait for a lost region that no longer has its keys.
    pub(crate) fn amend_again(&self) {
        let is_outdated = self
            .amended
            .read()
            .as_ref()
            .is_some_and(|it| it.changes != self.shared.directory_changes());
        if is_outdated && let Some(first) = self.host.status(RegionId::FIRST) {
            self.amend_directory(&first.region);
        }
    }

    /// Looks at the latest regions that this store knows. Only routing and reports may rely on them.
    pub(crate) fn with_latest<R>(&self, look: impl FnOnce(&Directory) -> R) -> R {
        let directory = self.shared.directory.read();
        match &*self.amended.read() {
            Some(it) if it.changes == self.shared.directory_changes() => look(&it.directory),
            _ => look(&directory),
        }
    }

    pub(crate) fn region_of_key(&self, key: &[u8]) -> RegionId {
        self.with_latest(|it| it.find(key).map_or(RegionId::FIRST, |row| row.region.id))
    }

    /// Returns whether any of these regions is [down](HealthTable::is_down).
    pub(crate) fn is_any_down(&self, regions: impl IntoIterator<Item = RegionId>) -> bool {
        self.find(regions, HealthTable::is_down).is_some()
    }

    /// Like [`Context::is_any_down`], and also true if the last known leader of one is silent.
    pub(crate) fn is_any_out_of_reach(&self, regions: impl IntoIterator<Item = RegionId>) -> bool {
        let is_out = |health: &HealthTable, region: &Region, now| {
            let last = health.regions.get(&region.id);
            health.is_down(region, now)
                || last.is_some_and(|(leader, _)| health.is_silent(*leader, now))
        };
        self.find(regions, is_out).is_some()
    }

    fn find(
        &self,
        regions: impl IntoIterator<Item = RegionId>,
        is_it: impl Fn(&HealthTable, &Region, Duration) -> bool,
    ) -> Option<Region> {
        self.with_latest(|directory| {
            let (health, now) = (self.health().lock(), self.now());
            let check = |region: &Region| is_it(&health, region, now).then(|| region.clone());
            regions.into_iter().find_map(|id| match id {
                // Its row has no members.
                RegionId::FIRST => check(&self.host.status(id)?.region),
                _ => check(&directory.row(id)?.region),
            })
        })
    }

    /// Returns a callback that explains a timeout in this region.
    pub(crate) fn explaining(
        self: &Arc<Self>,
        region: RegionId,
        callback: KvCallback,
    ) -> KvCallback {
        let context = Arc::clone(self);
        KvCallback::new(move |answer| match answer {
            Err(why @ Error::Refused(Refusal::Timeout)) => {
                callback.fail(why, context.explain([region]));
            }
            answer => callback.answer(answer),
        })
    }

    /// Like [`Context::explain`], for all regions.
    pub(crate) fn explain_any(&self) -> Option<String> {
        let regions: Vec<RegionId> =
            self.with_latest(|directory| directory.live().map(|row| row.region.id).collect());
        self.explain(regions)
    }

    /// Returns a sentence about the first of these regions that has lost its majority or its leader.
    pub(crate) fn explain(&self, regions: impl IntoIterator<Item = RegionId>) -> Option<String> {
        let region = self.find(regions, |health, region, now| {
            !health.has_majority(region, now) || health.age(region.id, now).is_some()
        })?;
        let (start, end) = (bound(&region.start_key, "start"), bound(&region.end_key, "end"));
        let mut text = format!("Region {} (from {start} to {end}) ", region.id);

        let (health, now) = (self.health().lock(), self.now());
        let (mut voters, mut awaited): (Vec<StoreId>, Vec<StoreId>) =
            region.voters().partition(|store| health.responds(*store, now));
        let (words, stores) = match awaited.len() {
            0 => ("has no leader among stores", &mut voters),
            1 => ("waits for store", &mut awaited),
            _ => ("waits for stores", &mut awaited),
        };

        stores.sort_unstable();
        let stores: Vec<String> = stores.iter().map(StoreId::to_string).collect();
        let _ = write!(text, "{words} {}", stores.join(", "));
        if !health.has_majority(&region, now) {
            drop(health);
            let advice = match self.doubt(&region) {
                Some(Doubt::Newer(store)) => &format!("This store is outdated; ask store {store}"),
                Some(Doubt::Foreign(store)) => {
                    &format!("Store {store} belongs to another cluster; see `raftkv ctl stores`")
                }
                Some(Doubt::Answering) => "A majority seems to run; see `raftkv ctl stores`",
                None => "It has no majority; if that is for good, see `raftkv ctl repair`",
            };
            let _ = write!(text, ". {advice}");
        }
        Some(text)
    }
}

/// Returns a directory with the reports applied, unless it is too old for one of them. That would
/// leave keys without a region, which a scan would skip.
fn amend(directory: &Directory, reports: &[Change], first: &Region) -> Option<Directory> {
    let mut copy = directory.clone();
    // A report fails if another has merged its region away.
    reports.iter().for_each(|report| drop(copy.apply(report, first)));

    let ends = copy.live().map(|row| &row.region.end_key[..]);
    let starts = copy.live().skip(1).map(|row| &row.region.start_key[..]);
    ends.eq(starts.chain([&[][..]])).then_some(copy)
}

fn bound(key: &[u8], side: &str) -> String {
    match key.split_at_checked(BOUND_BYTES_SHOWN) {
        _ if key.is_empty() => format!("the {side}"),
        Some((shown, [_, ..])) => format!("\"{}\"...", shown.escape_ascii()),
        _ => format!("\"{}\"", key.escape_ascii()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::directory::tests::{Book, stores};

    #[test]
    fn a_split_is_only_followed_with_its_reservation() {
        for at in [b"d", b"t"] {
            let mut book = Book::new(3);
            book.split(b"m");
            let (parent, outdated) = (book.owner(at), book.directory.clone());
            let child = book.reserve(at, false);
            let current = book.directory.clone();
            book.deliver(child);

            let region = Box::new(book.row(parent).region);
            let reports = [Change::Report { region, plan: 0, last_child: child }];
            let first = Region::first(&stores(&[1, 2, 3]));
            assert_eq!(amend(&current, &reports, &first), Some(book.directory));
            assert_eq!(amend(&outdated, &reports, &first), None);
        }
    }
}
