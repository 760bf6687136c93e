//! Episodes with stores that differ, whether they lead or follow.
//!
//! | episode | what must hold |
//! |---|---|
//! | a store applies late | The clients of other stores don't wait for it while its backlog is small. Under load, that stays bounded, and causes no `OOM`. |
//! | a store has less memory than the data needs | Writes are refused if and only if it votes. Otherwise, it gets no vote until the data fits again. |
//!
//! [`super::placement`] checks meanwhile that no store exceeds its memory.

use kv_db::{Answer, Error, KvCallback, Op, Request};
use raftstore::{Region, RegionId, StoreChange, StoreId};

use super::crowd::{Client, key_in};
use super::truth::Ailment;
use super::{GRACE, STEP, TroubleRun, count};
use crate::cluster::ClusterBackend as _;
use crate::sim::NetOptions;
use crate::time::{Time, ms};

pub(super) const MEMORY_MAX: u64 = 512 << 10;
pub(super) const SMALL_MEMORY_MAX: u64 = MEMORY_MAX / 2;

const VALUE_BYTES: usize = 2 << 10;
const WRITERS: usize = 8;

/// A follower hears of a commit with the next heartbeat at the latest, which takes a third of this.
const LATENCY_MAX: Time = ms(60);

impl TroubleRun<'_> {
    /// Lets the state machine of a store stand still again and again, first beside one client, and
    /// then beside many.
    pub(super) fn apply_late(&mut self, stores: &[StoreId]) -> Result<(), String> {
        // A transaction across regions would keep its locks for as long as one of its leaders is late.
        self.run_crowd(&mut [], GRACE)?;

        let (late, others) = (stores[0], &stores[1..]);
        let has_late_voter = |it: &Region| it.voters().any(|voter| voter == late);
        let mut regions = self.some_regions(|_, it| has_late_voter(it));
        if self.truth.regions.len() == 1 {
            regions.push(self.truth.first().clone());
        }
        let Some(region) = regions.iter().max_by_key(|it| self.truth.leader(it.id) == Some(late))
        else {
            return Ok(());
        };
        let Some(through) = region.voters().find(|it| *it != late) else { return Ok(()) };
        self.truth.excuse_for(4 * GRACE);

        let mut crowd = [Client::writing(through, &[&key_in(region, "light")]).paced(STEP)];
        // Two slow messages in one request would take as long as the limit allows.
        let net = self.run.sim()?.world().net().options().clone();
        self.run.sim()?.world_mut().set_net(NetOptions { slow_permille: 0, ..net.clone() });
        let has_led = self.truth.leader(region.id) == Some(late);
        self.stall_beside(late, &mut crowd)?;
        self.run.sim()?.world_mut().set_net(net);
        // A new leader can't set its clock before it has applied the entries of the last one.
        if has_led || self.truth.leader(region.id) != Some(late) {
            count(&mut self.run.chaos.injected, "judged: beside a late store");
            if let latency @ LATENCY_MAX.. = crowd[0].longest() {
                self.object(format!("a client waits for a late store: {latency} us for {late:?}"))?;
            }
        }

        let writer = |(number, region): (usize, &Region)| {
            let key = key_in(region, &format!("heavy {number}"));
            Client::filling(others[number % others.len()], &key, VALUE_BYTES).paced(STEP)
        };
        let mut crowd: Vec<_> =
            regions.iter().cycle().enumerate().take(WRITERS).map(writer).collect();
        (0..2).try_for_each(|_| self.stall_beside(late, &mut crowd))?;
        self.truth.excuse_for(GRACE);
        Ok(())
    }

    fn stall_beside(&mut self, late: StoreId, crowd: &mut [Client]) -> Result<(), String> {
        let until = self.truth.now + ms(self.rng.u64(150..300));
        let world = self.run.sim()?.world_mut();
        world.note_fault(format!("{late:?} applies nothing until {until} us"));
        world.hang_machine(late, until);

        // A tenth for the regions that it follows, a 16th for those that it leads, and a few writes of
        // each client, which may be in flight or not known to be committed.
        let memory_max = self.plan.stores[&late].memory_max.unwrap_or(MEMORY_MAX);
        let bytes_max = memory_max / 10 + memory_max / 16 + (3 * WRITERS * VALUE_BYTES) as u64;
        while self.truth.now < until {
            self.run_crowd(crowd, STEP)?;
            let bytes = self.run.sim()?.world().backlogs().bytes(late);
            if bytes > bytes_max {
                self.object(format!("a backlog exceeds its bound: {bytes} bytes on {late:?}"))?;
            }
        }
        self.drain_crowd(crowd)
    }

    /// Offers a cluster that has never split more data than one of its stores can hold, and then
    /// deletes it. That store may be down meanwhile.
    pub(super) fn outgrow(&mut self, small: StoreId) -> Result<(), String> {
        let is_away = self.rng.u8(..4) == 0;
        if is_away {
            self.afflict(&[small], Ailment::Dead)?;
            self.run_for(GRACE)?;
        } else if self.has_vote(small) && self.rng.u8(..3) == 0 {
            self.changes.is_first_pinned = true;
            self.ask("let the small store lead", |it| {
                it.transfer(RegionId::FIRST, small, KvCallback::new(drop));
            })?;
            self.run_for(GRACE)?;
        }
        self.truth.excuse_for(8 * GRACE);

        let keys = 3 * SMALL_MEMORY_MAX as usize / 2 / VALUE_BYTES;
        let keys: Vec<String> = (0..keys).map(|number| format!("fill {number}")).collect();
        let had_vote = self.has_vote(small);
        let refused_at = self.fill(&keys)?;
        count(&mut self.run.chaos.injected, "judged: writes beside a small store");
        if let Some(bytes) = refused_at.filter(|it| !had_vote || *it < SMALL_MEMORY_MAX / 4 * 3) {
            self.object(format!("writes are refused although there is room: at {bytes} bytes"))?;
        }

        self.restart_idly(small)?;
        if !had_vote {
            self.offer_vote(small)?;
            if self.rng.bool() {
                self.let_newcomer_lead()?;
            }
            if self.rng.bool() {
                self.ask("split", |it| it.split("fill".into(), KvCallback::new(drop)))?;
                self.run_crowd(&mut [], 2 * GRACE)?;
            }
        }
        let deletes = keys.into_iter().map(Op::delete).collect();
        self.write(deletes)?.map_err(|why| format!("a full cluster refuses deletes: {why:?}"))?;
        self.truth.excuse_for(GRACE);
        self.changes.last = self.truth.now;
        self.rest()
    }

    /// Writes these keys. Returns the size of the values so far if memory runs out.
    fn fill(&mut self, keys: &[String]) -> Result<Option<u64>, String> {
        for (step, keys) in keys.chunks(2).enumerate() {
            let puts = keys.iter().map(|key| Op::put(key.clone(), vec![b'x'; VALUE_BYTES]));
            match self.write(puts.collect())? {
                Ok(_) => {}
                Err(Error::OutOfMemory) => {
                    let sim = self.run.sim()?;
                    return Ok(sim.stores().into_iter().filter_map(|it| sim.memory_used(it)).max());
                }
                Err(why) => {
                    return Err(format!("a small store fails a write: {why:?} in step {step}"));
                }
            }
        }
        Ok(None)
    }

    /// Starts a store if it is down, and gives it time to catch up. Clients would only get `OOM`.
    fn restart_idly(&mut self, store: StoreId) -> Result<(), String> {
        if self.truth.injected.remove(&store).is_some() {
            self.run.restart(store)?;
        }
        self.run_crowd(&mut [], GRACE)
    }

    fn offer_vote(&mut self, small: StoreId) -> Result<(), String> {
        self.change_stores(&StoreChange::Replicas(self.truth.first().peers.len() as u64))?;
        self.run_crowd(&mut [], GRACE)?;
        count(&mut self.run.chaos.injected, "judged: vote of a small store");
        if self.has_vote(small) {
            self.object(format!("a store that can't hold the data gets a vote: {small:?}"))?;
        }
        self.change_stores(&StoreChange::Replicas(self.plan.replicas))?;
        self.run_crowd(&mut [], GRACE)
    }

    /// A small learner gets no entries by now, so it knows nothing of this leader.
    fn let_newcomer_lead(&mut self) -> Result<(), String> {
        let new = StoreId(self.truth.first().next_store);
        self.add_store(None)?;
        self.change_stores(&StoreChange::Replicas(self.plan.replicas + 1))?;
        self.run_crowd(&mut [], GRACE)?;

        self.changes.is_first_pinned = true;
        self.ask("let the new store lead", |it| {
            it.transfer(RegionId::FIRST, new, KvCallback::new(drop));
        })?;
        self.run_crowd(&mut [], GRACE)?;
        self.change_stores(&StoreChange::Replicas(self.plan.replicas))?;
        self.run_crowd(&mut [], GRACE)
    }

    fn has_vote(&self, store: StoreId) -> bool {
        self.truth.first().voters().any(|voter| voter == store)
    }

    /// Sends a request through a healthy voter, while no other client sends any.
    fn write(&mut self, ops: Vec<Op>) -> Result<Answer, String> {
        let voters = self.truth.first().voters().filter(|it| self.truth.is_healthy(*it));
        let through = self.rng.choice(voters.collect::<Vec<_>>()).ok_or("no voter is healthy")?;
        let (callback, answer) = KvCallback::pair();
        let mut call = Some((Request::new(ops), callback));
        self.run.sim()?.with_service(through, &mut |service| service.execute(call.take()));

        let sent = self.truth.now;
        while answer.is_empty() && self.truth.now < sent + 4 * GRACE {
            self.run_crowd(&mut [], STEP)?;
        }
        let answer =
            answer.try_recv().map_err(|_| format!("no answer comes through {through:?}"))?;
        self.run.meter.count_request(sent, self.truth.now - sent, answer.as_ref().err());
        Ok(answer)
    }
}
