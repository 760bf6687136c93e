//! Grows a cluster from one or two stores, and judges how many of them vote.
//!
//! Stores join, some of them dead or cut off from the start. Meanwhile, an operator chooses numbers
//! of voters, removes stores, cancels removals, and splits regions.
//!
//! At rest, each region must have the chosen number of voters. Without a choice, it must have three
//! once three staying stores have been healthy together, and until then, as many as before. A choice
//! ends with a removal that leaves just that many stores, and fewer than three.

use raftstore::cluster::VOTERS_MIN;
use raftstore::{RegionId, StoreChange, StoreId};

use super::truth::{Ailment, Truth};
use super::{GRACE, TroubleRun, count};
use crate::chaos::Injected;
use crate::cluster::members::Joining;

/// The episodes that follow need ids too.
const IDS_MAX: u64 = 6;

/// The number of voters that an operator may expect.
#[derive(Clone, Copy, Debug)]
pub(super) struct Voters {
    wanted: usize,
    is_chosen: bool,
    /// The stores at the last rest.
    stores: usize,
    is_growing: bool,
}

impl Voters {
    pub(super) fn of_founders(founders: u64) -> Voters {
        let stores = founders as usize;
        Voters { wanted: stores, is_chosen: false, stores, is_growing: false }
    }

    pub(super) fn choose(&mut self, replicas: u64) {
        (self.wanted, self.is_chosen) = (replicas as usize, true);
    }

    /// Judges a cluster at rest.
    pub(super) fn judge(&mut self, truth: &Truth, judged: &mut Injected) -> Result<(), String> {
        let (stores, healthy) = (truth.first().peers.len(), truth.healthy_stores().count());
        let least = VOTERS_MIN as usize;
        if stores < std::mem::replace(&mut self.stores, stores) {
            self.is_chosen &= stores > self.wanted || stores >= least;
        }
        if !self.is_chosen && healthy >= least && self.wanted < least {
            count(judged, "judged: third voter");
            self.wanted = least;
        }
        // During growth, only stores without a vote are ill, so they hold up nothing.
        if !(self.is_growing || truth.is_whole()) {
            return Ok(());
        }

        count(judged, "judged: number of voters");
        let expected = self.wanted.min(healthy)..=self.wanted;
        let mut regions =
            truth.regions.iter().filter(|it| self.is_growing || it.id == RegionId::FIRST);
        match regions.find(|region| !expected.contains(&region.voters().count())) {
            Some(region) => Err(format!("the number of voters is wrong: {self:?} for {region:?}")),
            None => Ok(()),
        }
    }
}

impl TroubleRun<'_> {
    /// Ends with at least three stores, which are all healthy.
    pub(super) fn grow(&mut self) -> Result<(), String> {
        self.measure_as("trouble: growth");
        self.voters.is_growing = true;
        let mut may_remove = true;
        for _ in 0..self.rng.u8(3..7) {
            let next = self.rng.fork();
            if self.run.chaos.keeps_next() {
                self.run.chaos.count("trouble: growth", self.truth.now);
                self.take_growth_step(&mut may_remove)?;
                self.rest_after_change()?;
            }
            self.rng = next;
        }

        self.recover()?;
        while self.truth.healthy_stores().count() < VOTERS_MIN as usize {
            self.add_store(None)?;
        }
        self.rest_after_change()?;
        self.voters.is_growing = false;

        self.choose_replicas(self.plan.replicas)?;
        self.rest_after_change()
    }

    fn take_growth_step(&mut self, may_remove: &mut bool) -> Result<(), String> {
        let first = self.truth.first().clone();
        let stores = first.peers.len() as u64;
        let some_store = first.peers[self.rng.usize(..first.peers.len())].store;
        // A store that is needed as a voter can't leave.
        let can_leave = self.truth.healthy_stores().filter(|it| *it != some_store).count()
            >= self.voters.wanted;

        match self.rng.u8(..12) {
            0 => self.choose_replicas(1),
            1 => {
                let replicas = self.rng.u64(1..=stores.min(VOTERS_MIN));
                self.choose_replicas(replicas)
            }
            2 => (0..4).try_for_each(|_| self.change_regions()),
            3 => self.recover(),
            4..7 if can_leave && std::mem::take(may_remove) => {
                self.change_stores(&StoreChange::Leave(some_store))?;
                if self.rng.u8(..3) == 0 {
                    self.step()?;
                    self.change_stores(&StoreChange::Keep(some_store))?;
                }
                Ok(())
            }
            _ if first.next_store > IDS_MAX => Ok(()),
            _ => {
                let ailments = [None, None, None, Some(Ailment::Dead), Some(Ailment::CutOff)];
                let ailment = ailments[self.rng.usize(..ailments.len())];
                self.add_store(ailment)
            }
        }
    }

    fn choose_replicas(&mut self, replicas: u64) -> Result<(), String> {
        self.voters.choose(replicas);
        self.change_stores(&StoreChange::Replicas(replicas))
    }

    /// Adds a store, which no other ever hears if it has an ailment.
    pub(super) fn add_store(&mut self, ailment: Option<Ailment>) -> Result<(), String> {
        let (joining, deadline) =
            (Joining::new(self.rng.u64(..), None), self.truth.now + 4 * GRACE);
        let store = loop {
            if let Some(store) = joining.go_on(self.run.sim()?) {
                break store;
            }
            if self.truth.now > deadline {
                return Err("a store can't join a healthy cluster".to_owned());
            }
            self.step()?;
        };

        let injected = self.truth.injected.iter().filter(|(_, it)| **it == Ailment::CutOff);
        let cut_off: Vec<StoreId> = injected.map(|(store, _)| *store).collect();
        ailment.into_iter().try_for_each(|ailment| self.afflict(&[store], ailment))?;
        self.afflict(&cut_off, Ailment::CutOff)?;
        self.run_for(GRACE)
    }

    fn rest_after_change(&mut self) -> Result<(), String> {
        self.changes.last = self.truth.now;
        self.rest()
    }
}
