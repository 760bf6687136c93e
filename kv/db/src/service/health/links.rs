//! Finds the way round a cut link, from what the stores say in their beats.
//!
//! ```text
//!  1 ──✕── 2        1 doesn't hear 2, and 3 says that it is linked to 2.
//!   ╲     ╱         So 1 sends its requests and beats for 2 through 3.
//!      3
//! ```
//!
//! A link is *cut* if either end hears no beats on it. Beats take the way round too, so each store
//! learns the links of all that it can reach at all, and these can all serve the same requests.
//! Raft's own messages only travel directly: a leader needs its own links to a majority.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use raftstore::StoreId;

/// What a store says about its own links.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LinkReport {
    /// The stores from which no beat arrives directly.
    pub(crate) unheard: Vec<StoreId>,
    /// Those to which it can pass something on.
    pub(crate) linked: Vec<StoreId>,
}

#[derive(Debug)]
pub(crate) struct Links {
    me: StoreId,
    silence: Duration,
    /// When each other store was last heard directly, or else first expected.
    heard_at: BTreeMap<StoreId, Duration>,
    /// With the time at which each has arrived, on any way.
    reports: BTreeMap<StoreId, (Duration, LinkReport)>,
    unheard: BTreeSet<StoreId>,
    /// For each cut link, the stores from this one to its other end, if there is a way.
    cuts: BTreeMap<StoreId, Option<Vec<StoreId>>>,
}

impl Links {
    pub(crate) fn new(me: StoreId, silence: Duration) -> Links {
        let (heard_at, reports, unheard, cuts) = Default::default();
        Links { me, silence, heard_at, reports, unheard, cuts }
    }

    /// Returns the way to a store, unless that is the direct link or there is none.
    #[inline]
    pub(crate) fn detour(&self, to: StoreId) -> Option<&[StoreId]> {
        self.cuts.get(&to)?.as_deref()
    }

    pub(crate) fn reaches(&self, store: StoreId) -> bool {
        self.cuts.get(&store).is_none_or(Option::is_some)
    }

    pub(crate) fn hear(
        &mut self,
        from: StoreId,
        report: LinkReport,
        is_direct: bool,
        now: Duration,
    ) {
        if is_direct {
            self.heard_at.insert(from, now);
            self.unheard.remove(&from);
        }
        self.reports.insert(from, (now, report));
        self.find_ways();
    }

    /// Notes which of the other stores have fallen silent, and returns what to tell them.
    pub(crate) fn report(&mut self, others: &[StoreId], now: Duration) -> LinkReport {
        others.iter().for_each(|store| _ = self.heard_at.entry(*store).or_insert(now));
        let is_old = |at: Duration| at + self.silence <= now;
        self.heard_at.retain(|store, at| others.contains(store) || !is_old(*at));
        self.reports.retain(|_, (at, _)| !is_old(*at));
        self.unheard = others.iter().copied().filter(|it| is_old(self.heard_at[it])).collect();
        self.find_ways();

        LinkReport { unheard: self.unheard.iter().copied().collect(), linked: self.linked() }
    }

    fn linked(&self) -> Vec<StoreId> {
        let is_linked = |it: &StoreId| self.reports.contains_key(it) && !self.cuts.contains_key(it);
        self.heard_at.keys().copied().filter(is_linked).collect()
    }

    /// Searches breadth first, so each way is a shortest one.
    fn find_ways(&mut self) {
        let deaf = self.reports.iter().filter(|(_, (_, it))| it.unheard.contains(&self.me));
        self.cuts =
            deaf.map(|(store, _)| store).chain(&self.unheard).map(|it| (*it, None)).collect();
        if self.cuts.is_empty() {
            return;
        }

        let mut ways: VecDeque<_> = self.linked().into_iter().map(|it| vec![self.me, it]).collect();
        while let Some(way) = ways.pop_front() {
            let Some((_, report)) = way.last().and_then(|end| self.reports.get(end)) else {
                continue;
            };
            for next in &report.linked {
                if let Some(found @ None) = self.cuts.get_mut(next) {
                    ways.push_back(found.insert([&way[..], &[*next]].concat()).clone());
                }
            }
        }
    }
}
