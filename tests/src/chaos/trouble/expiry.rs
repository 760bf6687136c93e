//! Checks that idle regions follow the wall clocks of their voters, and delete only expired keys.
//!
//! A region that has missed a step of its voters' clocks takes it for downtime when they restart.

use kv_db::{Cf, Condition, Expiry, Op, Request};
use raftstore::StoreId;
use raftstore::disk::sim::Crash;

use super::plan::SPARE_KEYS;
use super::{GRACE, TroubleRun, count};
use crate::time::{Time, ms};

const LONG_MS: u64 = 1_800_000;
const SHORT_MS: u64 = 200;
const CLOCK_STEP: i64 = 3_600_000_000;

/// The time of day follows a majority within this time.
const FOLLOW: Time = ms(2000);

impl TroubleRun<'_> {
    /// Steps the clocks of some voters of an idle region, and later restarts all its voters in turn.
    pub(super) fn step_clocks(&mut self) -> Result<(), String> {
        self.rest()?;
        let prefix = SPARE_KEYS[self.rng.usize(..SPARE_KEYS.len())];
        let [long, short] = ["long", "short"].map(|name| format!("{prefix}~{name}").into_bytes());
        let region = self.truth.regions.iter().find(|region| region.contains(&long)).cloned();
        let region = region.ok_or("the regions leave a gap")?;

        self.is_idle = true;
        self.run_for(ms(100))?;
        self.run
            .cluster
            .request(Request::new(vec![expiring(&long, LONG_MS), expiring(&short, SHORT_MS)]));
        // In most seeds, the region has nothing left to do by the time of the step.
        let pause = self.rng.u64(ms(500)..ms(2000));
        self.run_for(pause)?;

        let mut voters: Vec<StoreId> = region.voters().collect();
        self.rng.shuffle(&mut voters);
        // The hardest case: neither the first region nor the leader has a clock that steps, and the
        // leader is the last to forget the time.
        if self.rng.u8(..4) > 0 {
            let is_in_first = |store| self.truth.first().voters().any(|voter| voter == store);
            voters.sort_by_key(|id| (Some(*id) == self.truth.leader(region.id), is_in_first(*id)));
        }
        let majority = voters.len() / 2 + 1;
        let stepping = [1, majority, majority, voters.len()][self.rng.usize(..4)];
        for store in &voters[..stepping] {
            self.run.sim()?.world_mut().set_clock(*store, CLOCK_STEP);
        }
        self.run_for(FOLLOW)?;

        let cluster = &self.run.cluster;
        if let Some(store) = voters.iter().find(|id| {
            cluster.is_running(**id) && cluster.peek(**id, Cf::Default, &short).is_some()
        }) {
            return Err(format!("an idle region keeps an expired key: {store:?} of {region:?}"));
        }
        for store in voters {
            self.restart_in_turn(store)?;
        }

        count(&mut self.run.chaos.injected, "judged: lifetime in an idle region");
        self.is_idle = false;
        match self.run.cluster.get(long) {
            Some(_) => Ok(()),
            None => {
                Err(format!("an idle region loses a key with half an hour to live: {region:?}"))
            }
        }
    }

    fn restart_in_turn(&mut self, store: StoreId) -> Result<(), String> {
        self.run.sim()?.world_mut().crash(store, Crash::Process);
        self.step()?;
        self.run.restart(store)?;
        self.run_for(GRACE)
    }
}

fn expiring(key: &[u8], lifetime_ms: u64) -> Op {
    Op::PutExpiring {
        key: key.to_vec().into(),
        value: "v".into(),
        condition: Condition::None,
        expected: None,
        expiry: Expiry::After(lifetime_ms),
        return_old: false,
    }
}
