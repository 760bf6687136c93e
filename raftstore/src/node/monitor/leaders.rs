//! Logs when a region has been without a leader for a while, and when it has one again.
//!
//! A failure can affect thousands of regions, so all but the first share their messages.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::region::{RegionId, StoreId};
use crate::store::RegionStatus;

pub(crate) struct LeaderWatch {
    me: StoreId,
    tick: Duration,
    /// Ticks until an absence is logged. A normal election takes less time than this.
    grace: u64,
    now: u64,
    /// When a message last arrived from each store.
    heard: BTreeMap<StoreId, u64>,
    /// Since when each region has been without a leader, and whether that was logged.
    leaderless: BTreeMap<RegionId, (u64, bool)>,
    /// Since when regions other than the first have been without a leader, if that was logged.
    others_since: Option<u64>,
}

impl LeaderWatch {
    pub(crate) fn new(me: StoreId, tick: Duration, election_ticks: u32) -> LeaderWatch {
        let (heard, leaderless) = (BTreeMap::new(), BTreeMap::new());
        let grace = 4 * u64::from(election_ticks);
        LeaderWatch { me, tick, grace, now: 0, heard, leaderless, others_since: None }
    }

    pub(crate) fn hear(&mut self, store: StoreId) {
        self.heard.insert(store, self.now);
    }

    pub(crate) fn tick(&mut self) {
        self.now += 1;
    }

    pub(crate) fn forget(&mut self, region: RegionId) {
        self.leaderless.remove(&region);
    }

    /// Returns the message to log for all regions but the first, like [`LeaderWatch::look`].
    pub(crate) fn look_at_others(&mut self) -> Option<Result<String, String>> {
        let mut overdue = self.leaderless.iter().filter(|(region, (since, _))| {
            **region != RegionId::FIRST && self.now - since >= self.grace
        });
        let Some((region, (since, _))) = overdue.next() else {
            let time = self.tick * (self.now - self.others_since.take()?) as u32;
            return Some(Ok(format!("the regions have leaders again, after {time:.1?}")));
        };
        if self.others_since.is_some() {
            return None;
        }

        self.others_since = Some(*since);
        let count = self.leaderless.keys().filter(|id| **id != RegionId::FIRST).count();
        Some(Err(match count {
            1 => format!("region {region} has no leader and serves nothing"),
            _ => {
                format!("{count} regions have no leader and serve nothing, such as region {region}")
            }
        }))
    }

    /// Notes whether a region has a leader. For the first region, returns the message to log: an
    /// error if the leader is missing, and otherwise that there's one again.
    pub(crate) fn look(
        &mut self,
        status: &RegionStatus,
        why_unfounded: impl FnOnce() -> Option<String>,
    ) -> Option<Result<String, String>> {
        let region = status.region.id;
        if let Some(leader) = status.leader {
            let (since, is_logged) = self.leaderless.remove(&region)?;
            let time = self.tick * (self.now - since) as u32;
            let text =
                format!("region {region} has a leader again, store {leader}, after {time:.1?}");
            return is_logged.then_some(Ok(text));
        }
        if status.region.conf.voters.is_empty() {
            // An empty replica, whose region may not even exist yet.
            return None;
        }
        let (since, is_logged) = self.leaderless.entry(region).or_insert((self.now, false));
        if region != RegionId::FIRST || *is_logged || self.now - *since < self.grace {
            return None;
        }
        *is_logged = true;

        // Founders send no Raft messages until all have met, so even those that run seem silent.
        if let Some(why) = why_unfounded() {
            return Some(Err(format!(
                "the cluster serves nothing until all its founders have met: {why}"
            )));
        }

        let stores = || status.region.voters();
        let is_silent = |store: &StoreId| {
            let heard = self.heard.get(store);
            *store != self.me && heard.is_none_or(|heard| self.now - heard >= self.grace)
        };
        let silent: Vec<String> =
            stores().filter(is_silent).map(|store| store.to_string()).collect();
        let why = if silent.is_empty() {
            "all its stores are heard, but no election succeeds: disks or network are slower than \
             the election timeout"
                .to_owned()
        } else {
            let (count, of, silent) = (silent.len(), stores().count(), silent.join(", "));
            format!("{count} of its {of} stores are silent: {silent}")
        };
        Some(Err(format!("region {region} has no leader and serves nothing: {why}")))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use raft::{NodeId, RoleKind};

    use super::*;
    use crate::region::Region;

    fn status(region: Region, leader: Option<StoreId>) -> RegionStatus {
        RegionStatus {
            region: Arc::new(region),
            peer: NodeId::new(1).expect("not zero"),
            term: 1,
            role: RoleKind::Follower,
            leader,
            last: 0,
            commit: 0,
            applied: 0,
            compacted: 0,
            pending_proposals: 0,
            pending_reads: 0,
            members: Arc::default(),
        }
    }

    #[test]
    fn losing_and_regaining_a_leader_are_logged_once_each() {
        let region = Region::first(&[StoreId(1), StoreId(2), StoreId(3)]);
        let status = |leader| status(region.clone(), leader);
        let mut watch = LeaderWatch::new(StoreId(1), Duration::from_millis(50), 10);
        let mut said = Vec::new();
        for tick in 0..300 {
            watch.tick();
            watch.hear(StoreId(2));
            // A few short elections, then 5 s without a leader.
            let has_leader = tick % 30 == 0 && tick < 100 || tick >= 203;
            said.extend(watch.look(&status(has_leader.then_some(StoreId(2))), || None));
        }
        let [Err(lost), Ok(back)] = &said[..] else { panic!("{said:?}") };
        assert!(lost.ends_with("1 of its 3 stores are silent: 3"), "{lost}");
        assert_eq!(back, "region 1 has a leader again, store 2, after 5.6s");
    }

    #[test]
    fn a_new_cluster_only_blames_the_founder_that_it_waits_for() {
        let status = status(Region::first(&[1, 2, 3].map(StoreId)), None);
        let mut watch = LeaderWatch::new(StoreId(1), Duration::from_millis(50), 0);
        let said = watch.look(&status, || Some("store 3 is missing".to_owned()));
        assert!(matches!(said, Some(Err(text)) if text.ends_with("have met: store 3 is missing")));
    }

    #[test]
    fn other_regions_share_one_warning_and_empty_replicas_get_none() {
        let region = |id| Region { id: RegionId(id), ..Region::first(&[StoreId(1), StoreId(2)]) };
        let empty = Region { conf: <_>::default(), ..region(9) };
        let mut watch = LeaderWatch::new(StoreId(1), Duration::from_millis(50), 10);

        let mut said = Vec::new();
        for tick in 0..200 {
            watch.tick();
            let leader = (tick >= 100).then_some(StoreId(2));
            said.extend((2..5).filter_map(|id| watch.look(&status(region(id), leader), || None)));
            said.extend(watch.look(&status(empty.clone(), None), || None));
            said.extend(watch.look_at_others());
        }
        let lost = "3 regions have no leader and serve nothing, such as region 2";
        let back = "the regions have leaders again, after 5.0s";
        assert_eq!(said, [Err(lost.to_owned()), Ok(back.to_owned())]);
    }
}
