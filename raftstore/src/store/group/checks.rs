//! State checks compare the states of all stores, in order to detect silent corruption (K12).
//!
//! The same log always results in the same state, unless a bit flips in memory, a disk returns
//! incorrect data, or the application isn't deterministic. To find out, the leader writes an entry
//! at which all stores hash their states:
//!
//! ```text
//!  leader ── Begin ──► log ──► each store: a view of its state, hashed on its own thread
//!                      log ◄── Hash ── each store, by way of the leader
//!                       └────► a store stops if a majority of the voters has another hash
//! ```
//!
//! **It takes a majority.** Otherwise, we wouldn't know which state is correct. All stores then log
//! an error and keep running, because stopping them would turn a suspicion into an outage.
//!
//! **Stores only judge themselves**, using the hash in their own memory, so a forged hash can't
//! stop a healthy store.
//!
//! **Nothing is persisted** until a store has diverged ([`Forgotten::Diverged`]). A restarted store
//! sits out the checks that it replays, and if a step gets lost, the next check will find the same
//! problem. A snapshot replaces the state, so earlier steps no longer matter.
//!
//! **Cost.** We spend at most 1% of the time on hashing, and don't perform any checks on
//! an idle region.
//!
//! [`Forgotten::Diverged`]: crate::identity::Forgotten::Diverged

use std::collections::BTreeMap;

use raft::Index;

use crate::applier::CheckReport;
use crate::command::StateCheck;
use crate::region::{Region, RegionId, StoreId};
use crate::snapshot::HashState;
use crate::store::StoreConfig;

/// The pause between checks is at least this many times as long as the work of hashing.
const PAUSE_FACTOR: u64 = 100;

/// Returns the pause after hashing has taken `ticks`, of which only a percentage was work.
pub(crate) fn pause_ticks(ticks: u64, work_percent: u64) -> u64 {
    PAUSE_FACTOR * ticks * work_percent / 100
}

/// The state checks of a region, as seen by one store.
#[derive(Debug)]
pub(crate) struct StateChecks {
    store: StoreId,
    version: u64,
    period_ticks: u64,
    /// Where the latest check has started, or 0.
    begun: Index,
    /// Hashes in the log since then.
    hashes: BTreeMap<StoreId, u64>,
    own: Option<u64>,
    /// Whether a difference was already logged.
    is_logged: bool,
    /// When hashing started, and the entry at which the state was captured.
    hashing: Option<(u64, Index)>,
    /// No check starts before this tick.
    next_at: u64,
    /// Whether this store's hash was proposed. It only gets one attempt: a lagging store would
    /// otherwise make the log grow, and if the hash is lost, there will be another check.
    is_sent: bool,
    /// Since the latest check began, the log has only got steps of checks, and compactions.
    is_idle: bool,
}

impl StateChecks {
    pub(crate) fn new(config: &StoreConfig) -> StateChecks {
        StateChecks {
            store: config.store,
            version: config.version.into(),
            period_ticks: config.state_check_ticks,
            begun: 0,
            hashes: BTreeMap::new(),
            own: None,
            is_logged: false,
            hashing: None,
            next_at: config.state_check_ticks,
            is_sent: false,
            is_idle: false,
        }
    }

    /// Forgets the latest check, because another one was started or the state was replaced.
    pub(crate) fn reset(&mut self) {
        (self.begun, self.own, self.is_logged) = (0, None, false);
        self.hashes.clear();
    }

    /// Processes a step that was applied, and returns the state if we need a hash of it.
    pub(crate) fn applied(
        &mut self,
        now: u64,
        of: RegionId,
        step: CheckReport,
    ) -> Option<HashState> {
        let CheckReport { index, step, state } = step;
        match step {
            StateCheck::Begin { version } => {
                self.reset();
                (self.begun, self.is_idle) = (index, true);
                self.next_at = self.next_at.max(now + self.period_ticks);
                let is_able = version == self.version && self.hashing.is_none();
                let state = state.filter(|_| is_able)?;
                self.hashing = Some((now, index));
                return Some(HashState { region: of, state });
            }
            StateCheck::Hash { store, at, hash } if at == self.begun => {
                let other = self.hashes.iter().find(|(_, other)| **other != hash);
                if let Some((other, _)) = other.filter(|_| !self.is_logged) {
                    log::error!(
                        "region {of}: stores {other} and {store} have different data as of entry {at}. A store \
                         that differs from the majority stops. If none stops, there is no majority: compare the \
                         data of the stores, and replace the one that is wrong"
                    );
                    self.is_logged = true;
                }
                self.hashes.insert(store, hash);
            }
            StateCheck::Hash { .. } => {}
        }
        None
    }

    /// Records the hash of the state returned by [`StateChecks::applied`], or `None` if hashing
    /// has failed.
    pub(crate) fn hashed(&mut self, now: u64, hash: Option<u64>, work_percent: u64) {
        let Some((since, index)) = self.hashing.take() else { return };
        self.next_at = self.next_at.max(now + pause_ticks(now - since, work_percent));
        if index == self.begun {
            (self.own, self.is_sent) = (hash, false);
        }
    }

    pub(crate) fn is_hashing(&self) -> bool {
        self.hashing.is_some()
    }

    /// Returns whether this store has yet to compute or to send its hash.
    pub(crate) fn is_busy(&self) -> bool {
        self.is_hashing() || (self.own.is_some() && !self.is_sent)
    }

    /// Returns the tick from which the next check may begin, or `None` if there's no need for one.
    pub(crate) fn due(&self) -> Option<u64> {
        (!self.is_idle).then_some(self.next_at)
    }

    /// Notes that the state may have changed.
    pub(crate) fn wrote(&mut self) {
        self.is_idle = false;
    }

    /// Returns the next step that this store should propose.
    pub(crate) fn next(&mut self, now: u64, is_leader: bool) -> Option<StateCheck> {
        if let Some(hash) = self.own.filter(|_| !self.is_sent) {
            self.is_sent = true;
            return Some(StateCheck::Hash { store: self.store, at: self.begun, hash });
        }
        // A new check would void the hashes of a large state before they are complete.
        if is_leader && now >= self.next_at && !self.is_idle && !self.is_hashing() {
            self.next_at = now + self.period_ticks;
            return Some(StateCheck::Begin { version: self.version });
        }
        None
    }

    /// Returns the entry at which a majority of the voters had a different state than this
    /// store, if any.
    pub(crate) fn diverged(&self, region: &Region) -> Option<Index> {
        let own = self.own?;
        let voters: Vec<StoreId> = region.voters().collect();
        let has = |hash: &u64| voters.iter().filter(|id| self.hashes.get(id) == Some(hash)).count();
        let is_majority = |hash: &u64| 2 * has(hash) > voters.len();
        self.hashes.values().any(|hash| *hash != own && is_majority(hash)).then_some(self.begun)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use std::io;

    use raft::LogId;

    use super::*;
    use crate::machine::SnapshotSource;

    #[derive(Debug)]
    struct Source;

    impl SnapshotSource for Source {
        fn last(&self) -> LogId {
            unreachable!("only hashed")
        }
        fn region(&self) -> &Region {
            unreachable!("only hashed")
        }
        fn write(&self, _: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
            unreachable!("only hashed")
        }
    }

    const STORES: [StoreId; 3] = [StoreId(1), StoreId(2), StoreId(3)];

    fn checks(store: StoreId) -> StateChecks {
        StateChecks::new(&StoreConfig { state_check_ticks: 10, ..StoreConfig::new(store) })
    }

    fn begin(checks: &mut StateChecks, now: u64, index: Index) -> Option<HashState> {
        let step = StateCheck::Begin { version: checks.version };
        let report = CheckReport { index, step, state: Some(Arc::new(Source)) };
        checks.applied(now, RegionId::FIRST, report)
    }

    /// Adds these hashes to the log in order, and returns the stores that stop. 0 stands for a
    /// store that doesn't respond.
    fn convicted(hashes: [u64; 3]) -> Vec<StoreId> {
        let region = Region::first(&STORES);
        let mut stores = STORES.map(checks);
        let mut log = Vec::new();
        for (store, hash) in stores.iter_mut().zip(hashes).filter(|(_, hash)| *hash != 0) {
            assert!(begin(store, 10, 5).is_some());
            store.hashed(10, Some(hash), 100);
            log.extend(store.next(10, false));
        }
        for store in &mut stores {
            for (&step, index) in log.iter().zip(6..) {
                store.applied(11, RegionId::FIRST, CheckReport { index, step, state: None });
            }
            assert_eq!(store.next(12, false), None, "each hash is sent once");
        }
        let stops = stores.iter().filter(|store| store.diverged(&region).is_some());
        stops.map(|store| store.store).collect()
    }

    #[test]
    fn k12_only_a_majority_convicts() {
        assert_eq!(convicted([7, 7, 7]), []);
        assert_eq!(convicted([7, 8, 7]), [StoreId(2)]);
        assert_eq!(convicted([8, 7, 7]), [StoreId(1)]);
        assert_eq!(convicted([7, 8, 9]), [], "any of them may be right");
        assert_eq!(convicted([7, 8, 0]), [], "the third may agree with either");
    }

    #[test]
    fn a_failure_to_hash_does_not_prevent_the_next_check() {
        let mut store = checks(StoreId(2));
        assert!(begin(&mut store, 10, 5).is_some());
        store.hashed(11, None, 100);
        assert_eq!(store.next(11, false), None, "there is no hash");
        assert!(begin(&mut store, 20, 9).is_some());
    }

    #[test]
    fn a_check_needs_new_entries_and_rest() {
        let mut leader = checks(StoreId(1));
        assert_eq!(leader.next(9, true), None, "too early");
        let step = leader.next(10, true);
        assert_eq!(step, Some(StateCheck::Begin { version: leader.version }));
        assert!(begin(&mut leader, 11, 5).is_some());
        assert_eq!(leader.next(40, true), None, "nothing was written");
        leader.hashed(13, Some(7), 100);
        let step = leader.next(13, true).expect("its hash");
        leader.applied(14, RegionId::FIRST, CheckReport { index: 6, step, state: None });
        assert_eq!(leader.next(999, true), None, "nothing was written");
        leader.wrote();
        assert_eq!(leader.next(13 + 2 * PAUSE_FACTOR - 1, true), None, "hashing took two ticks");
        assert!(leader.next(13 + 2 * PAUSE_FACTOR, true).is_some());
    }

    #[test]
    fn the_next_check_waits_for_a_slow_hash_but_does_not_count_its_rests() {
        let mut store = checks(StoreId(1));
        assert!(begin(&mut store, 10, 5).is_some());
        store.wrote();
        assert_eq!(store.next(49, true), None);
        store.hashed(50, Some(7), 5);
        assert_eq!(store.due(), Some(50 + 2 * PAUSE_FACTOR), "two of the 40 ticks were work");
    }
}
