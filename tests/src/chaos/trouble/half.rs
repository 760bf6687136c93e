//! Episodes in which nothing is simply dead: links, stores and clients that only half work.
//!
//! One of them comes last.
//!
//! | episode | what must hold as well |
//! |---|---|
//! | links are cut, one way or both | After ten election timeouts, each store serves the regions whose leader it can reach, also through another. One that reaches none isn't ready. |
//! | stores are slow, freeze now and then, or crash again and again | They lead nothing, and only the first two kinds show as `slow`. |
//! | a region is slow or lost | Its clients fail no request for other regions, and at most triple their median latency. |
//! | an orderly stop | The clients of other stores get no error. |
//! | a request is huge or endless | None of 80 others in its batch fails. |

use kv_db::service::Trouble;
use raftstore::{RegionId, StoreId};

use super::crowd::{Client, key_in};
use super::truth::Ailment;
use super::{GRACE, TroubleRun, count};
use crate::cluster::ClusterBackend as _;
use crate::time::{Time, ms};

/// A store is slow after a timeout of slow syncs, and then takes some beats to hand over.
const SLOW_GRACE: Time = ms(1500);

/// One after the other, the requests of this many clients would outlast their timeout.
const CROWD: usize = 80;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HalfBroken {
    CutLinks,
    SlowDisks,
    Freezes,
    Crashes,
    Stop,
    Greed,
    LostRegion,
    /// See [`super::unequal`].
    Late,
}

impl HalfBroken {
    /// A greedy request alone would fill a store of limited memory.
    pub(super) fn draw(has_memory: bool, rng: &mut fastrand::Rng) -> HalfBroken {
        use HalfBroken::{Crashes, CutLinks, Freezes, Greed, LostRegion, SlowDisks, Stop};
        match has_memory && rng.bool() {
            true => [Stop, Greed][rng.usize(..2)],
            false => [CutLinks, CutLinks, SlowDisks, SlowDisks, Freezes, Crashes, LostRegion]
                [rng.usize(..7)],
        }
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            HalfBroken::CutLinks => "trouble: cut links",
            HalfBroken::SlowDisks => "trouble: slow disks",
            HalfBroken::Freezes => "trouble: repeated freezes",
            HalfBroken::Crashes => "trouble: repeated crashes",
            HalfBroken::Stop => "trouble: orderly stop",
            HalfBroken::Greed => "trouble: greedy clients",
            HalfBroken::LostRegion => "trouble: lost region",
            HalfBroken::Late => "trouble: late store",
        }
    }
}

impl TroubleRun<'_> {
    /// Begins with a cluster at rest, and ends with one without faults.
    pub(super) fn half_break(&mut self, episode: HalfBroken) -> Result<(), String> {
        let mut stores: Vec<StoreId> = self.truth.healthy_stores().collect();
        self.rng.shuffle(&mut stores);
        if self.rng.bool() {
            // That store also batches and plans.
            stores.sort_by_key(|store| self.truth.leader(RegionId::FIRST) != Some(*store));
        }

        match episode {
            HalfBroken::CutLinks => self.cut_links(&stores)?,
            HalfBroken::SlowDisks => self.slow_down(&stores)?,
            HalfBroken::Freezes => self.freeze_repeatedly(stores[0])?,
            HalfBroken::Crashes => self.crash_repeatedly(stores[0])?,
            HalfBroken::Stop => self.stop_under_load(stores[0], stores[1])?,
            HalfBroken::Greed => self.be_greedy(&stores)?,
            HalfBroken::Late => self.apply_late(&stores)?,
            HalfBroken::LostRegion => {
                let lost = self.some_majority();
                self.afflict(&lost, Ailment::Dead)?;
                self.rest()?;
                self.judge_neighbors(/* is_lost */ true)?;
            }
        }
        self.recover()
    }

    /// Cuts the links between two groups, in one direction or both. Either a third group still reaches
    /// both, or the first is a single store that can't talk to any other.
    fn cut_links(&mut self, stores: &[StoreId]) -> Result<(), String> {
        let (left, right) = match self.rng.u8(..4) {
            0 => stores.split_at(1),
            1 => stores[..2].split_at(1),
            _ => stores[..stores.len() - 1].split_at(self.rng.usize(1..stores.len() - 1)),
        };
        // A store that is stuck in its removal still offers a way round.
        let outcast =
            (left.len() + right.len() == self.truth.first().peers.len()).then_some(left[0]);
        let directions = [0..1, 1..2, 0..2][self.rng.usize(..3)].clone();

        self.stir()?;
        let world = self.run.sim()?.world_mut();
        for (&one, &other) in left.iter().flat_map(|one| right.iter().map(move |it| (one, it))) {
            for &(from, to) in &[(one, other), (other, one)][directions.clone()] {
                world.note_fault(format!("{from:?} can't reach {to:?}"));
                world.cut(from, to);
                self.truth.cuts.insert((from, to));
            }
        }
        self.truth.injected.extend(outcast.map(|store| (store, Ailment::CutOff)));
        self.truth.excuse_for(2 * GRACE);

        self.run_for(3 * GRACE)?;
        self.judge_readiness(stores, outcast)?;
        self.stir()?;
        self.run_for(2 * GRACE)
    }

    /// The probes check that all stores but the outcast serve.
    fn judge_readiness(
        &mut self,
        stores: &[StoreId],
        outcast: Option<StoreId>,
    ) -> Result<(), String> {
        let is_led =
            self.truth.blocked_at(RegionId::FIRST).is_none_or(|at| at + GRACE <= self.truth.now);
        for &store in stores.iter().filter(|_| is_led) {
            count(&mut self.run.chaos.injected, "judged: readiness with cut links");
            let mut is_ready = false;
            self.run.sim()?.with_service(store, &mut |it| is_ready = it.is_in_touch());
            if is_ready == (Some(store) == outcast) {
                return Err(format!(
                    "a store is wrong about its readiness: {store:?} says {is_ready}"
                ));
            }
        }
        Ok(())
    }

    /// Returns a majority of the voters of some region.
    fn some_majority(&mut self) -> Vec<StoreId> {
        let region = &self.truth.regions[self.rng.usize(..self.truth.regions.len())];
        self.rng.choose_multiple(region.voters(), region.voters().count() / 2 + 1)
    }

    fn slow_down(&mut self, stores: &[StoreId]) -> Result<(), String> {
        let mut slow = self.some_majority();
        slow.truncate(stores.len() / 2);
        self.afflict(&slow, Ailment::Slow)?;
        self.truth.excuse_for(SLOW_GRACE);
        for &store in &slow {
            self.run.sim()?.world_mut().slow_disk(store, ms(self.rng.u64(22..30)));
        }

        // A disk only shows its speed while it is written to, and all have the first region.
        self.writes_everywhere = true;
        self.run_for(SLOW_GRACE)?;
        self.judge_slow(&slow)?;
        self.run_for(GRACE)?;
        self.judge_neighbors(/* is_lost */ false)?;
        self.writes_everywhere = false;
        Ok(())
    }

    fn freeze_repeatedly(&mut self, store: StoreId) -> Result<(), String> {
        self.afflict(&[store], Ailment::Slow)?;
        self.truth.excuse_for(SLOW_GRACE + 2 * GRACE);
        for _ in 0..6 {
            let until = self.truth.now + ms(self.rng.u64(40..140));
            self.run.sim()?.world_mut().pause(store, until);
            self.run_for(GRACE)?;
        }
        self.judge_slow(&[store])
    }

    fn judge_slow(&mut self, slow: &[StoreId]) -> Result<(), String> {
        let shown = self.shown_slow()?;
        if shown.len() != slow.len() || shown.iter().any(|it| !slow.contains(it)) {
            return Err(format!("the wrong stores show as slow: {shown:?} instead of {slow:?}"));
        }
        slow.iter().try_for_each(|store| self.judge_no_leader(*store))
    }

    /// Returns the stores that a healthy one reports as slow.
    pub(super) fn shown_slow(&mut self) -> Result<Vec<StoreId>, String> {
        let mut stores = Vec::new();
        if let Some(viewer) = self.truth.healthy_stores().next() {
            self.run.sim()?.with_service(viewer, &mut |it| stores = it.stores());
        }
        Ok(stores.iter().filter(|it| it.trouble == Some(Trouble::Slow)).map(|it| it.id).collect())
    }

    fn crash_repeatedly(&mut self, store: StoreId) -> Result<(), String> {
        for _ in 0..2 {
            self.afflict(&[store], Ailment::Dead)?;
            self.run_for(GRACE)?;
            self.recover()?;
            self.run_for(GRACE)?;
        }
        self.judge_no_leader(store)
    }

    /// An election or a change of members may still make the store a leader for a moment.
    fn judge_no_leader(&mut self, store: StoreId) -> Result<(), String> {
        let truth = &self.truth;
        let is_reliable = |it: StoreId| truth.is_healthy(it) && !truth.has_relapsed(it);
        let mut settled =
            truth.regions.iter().filter(|it| truth.superseded().all(|old| old.id != it.id));
        match settled.find(|it| truth.leader(it.id) == Some(store) && it.voters().any(is_reliable))
        {
            Some(region) => Err(format!("an unreliable store leads: {store:?} in {region:?}")),
            None => Ok(()),
        }
    }

    /// Returns keys in two regions, if there are two.
    fn two_keys(&mut self) -> [Vec<u8>; 2] {
        let regions = self.some_regions(|_, _| true);
        [(regions.first(), "one"), (regions.last(), "other")]
            .map(|(region, name)| key_in(region.unwrap_or(self.truth.first()), name))
    }

    fn stop_under_load(&mut self, store: StoreId, through: StoreId) -> Result<(), String> {
        let [one, other] = self.two_keys();
        let mut crowd = [
            Client::writing(through, &[&one, &other]),
            Client::writing(through, &[b"m~stop"]),
            Client::writing(through, &[b"a~stop", b"z~stop"]).script(),
            Client::endless(through, [&one, &other]),
        ];
        let time = ms(self.rng.u64(10..100));
        self.run_crowd(&mut crowd, time)?;

        self.truth.injected.insert(store, Ailment::Dead);
        self.run.sim()?.shut_down(store);
        while self.run.sim()?.is_running(store) {
            self.run_crowd(&mut crowd, ms(50))?;
        }
        self.drain_crowd(&mut crowd)
    }

    fn be_greedy(&mut self, stores: &[StoreId]) -> Result<(), String> {
        let [one, other] = self.two_keys();
        let bystanders = stores.iter().cycle().map(|it| Client::writing(*it, &[&one, &other]));
        let mut crowd: Vec<Client> = bystanders.take(CROWD).collect();
        let shared = self.rng.bool().then_some(&one[..]);
        crowd.push(Client::endless(stores[0], [&one, &other]).also_deleting(shared));
        crowd.extend(self.rng.bool().then(|| Client::huge(stores[1], [&one, &other])));
        self.rng.shuffle(&mut crowd);

        self.run_crowd(&mut crowd, ms(50))?;
        self.drain_crowd(&mut crowd)
    }
}
