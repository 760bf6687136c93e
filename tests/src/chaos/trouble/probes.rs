//! Sends requests without a session through any store, and checks that they succeed if they must.
//!
//! A probe is *owed* an answer within [`LIMIT`], unless one of these was so while it ran, or within
//! [`GRACE`] before:
//!
//! - one of its regions lacked a healthy majority, or held a lock whose home did;
//! - its store, or one that was a member of one of its regions in that time, fell ill or recovered;
//! - a store stopped in the middle of a split, so that no running one has a region for its key.
//!
//! A cut link or a slow store excuses all probes at first. Other trouble elsewhere never does.
//! Each probe has keys of its own and leaves no data, so
//! that it is the other clients that check the results.

use std::collections::BTreeMap;
use std::sync::Arc;

use kv_db::machine::query::LazyAnswer;
use kv_db::{Error, KvCallback, Op, Request};
use parking_lot::Mutex;
use raftstore::{Region, RegionId, StoreId, Unknown};

use super::truth::Truth;
use super::{GRACE, Meter, count};
use crate::chaos::Injected;
use crate::chaos::regions::SPLIT_KEYS;
use crate::cluster::{ClusterBackend as _, SimCluster};
use crate::time::{Time, ms};

/// The timeout of the service: five election timeouts.
const LIMIT: Time = ms(500);

/// A busy server may take this long to execute a read that was confirmed.
const READ_DELAY_MAX: Time = ms(150);

/// The kind of request that writes two keys.
const ACROSS: u8 = 10;

struct Probe {
    request: Request,
    through: StoreId,
    sent: Time,
    deadline: Time,
    /// When the service last got it. That is later than `sent` if it had to be asked again.
    asked: Time,
    /// How long it has waited for the service. This leaves out the delays that the probes add.
    latency: Time,
    /// As they were at any time since it was sent.
    regions: Vec<Arc<Region>>,
    /// Their stores shortly before that. It may still be sent to one of these.
    former_members: Vec<StoreId>,
    /// A read that has yet to be executed, and when.
    delayed: Option<(Time, LazyAnswer)>,
}

/// Each with the time at which it came.
type Replies = Arc<Mutex<BTreeMap<u64, (Time, LazyAnswer)>>>;

pub(super) struct Probes {
    rng: fastrand::Rng,
    sent: u64,
    waiting: BTreeMap<u64, Probe>,
    replies: Replies,
}

impl Probes {
    pub(super) fn new(seed: u64) -> Probes {
        let rng = fastrand::Rng::with_seed(seed);
        Probes { rng, sent: 0, waiting: BTreeMap::new(), replies: Replies::default() }
    }

    pub(super) fn is_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Sends probes in every third call, on average. Some are several writes across regions at once,
    /// which then share a batch.
    pub(super) fn send(&mut self, sim: &mut SimCluster, truth: &Truth) {
        match self.rng.u8(..36) {
            0 => (0..4).for_each(|_| self.send_one(sim, truth, Some(ACROSS))),
            1..12 => self.send_one(sim, truth, None),
            _ => {}
        }
    }

    fn send_one(&mut self, sim: &mut SimCluster, truth: &Truth, kind: Option<u8>) {
        let mut stores = sim.stores();
        stores.retain(|id| truth.is_connected(*id) && truth.first().has_member_on(*id));
        // A frozen process takes no requests.
        stores.retain(|id| sim.world().host(*id).paused_until <= truth.now);
        let Some(through) = self.rng.choice(stores) else { return };

        self.sent += 1;
        let kind = kind.unwrap_or(self.rng.u8(..if truth.regions.len() > 1 { 12 } else { 24 }));
        let request = self.draw_request(kind);
        let mut callback = Some(self.callback(sim, through, self.sent));
        sim.with_service(through, &mut |service| {
            service.execute(callback.take().map(|callback| (request.clone(), callback)));
        });

        self.waiting.insert(self.sent, Probe::new(request, through, truth));
    }

    fn draw_request(&mut self, kind: u8) -> Request {
        let mut key =
            || format!("{}~{}", SPLIT_KEYS[self.rng.usize(..SPLIT_KEYS.len())], self.sent);
        let (one, other) = (key(), key());
        let write = |key: String| [Op::put(key.clone(), "probe"), Op::delete(key)];

        let mut request = Request::new(match kind {
            0..4 => vec![Op::get(one)],
            4..9 => write(one).into(),
            9 => vec![Op::get(one), Op::get(other)],
            ACROSS => [write(one), write(other)].concat(),
            _ if self.rng.bool() => vec![Op::count()],
            _ => vec![Op::scan("", "", u32::MAX)],
        });
        request.allow_survey();
        request
    }

    /// Takes the replies, as a server does, and judges the probes that have ended.
    pub(super) fn judge(
        &mut self,
        sim: &mut SimCluster,
        truth: &Truth,
        meter: &mut Meter,
        judged: &mut Injected,
    ) -> Result<(), String> {
        let mut replies = std::mem::take(&mut *self.replies.lock());
        for (id, mut probe) in std::mem::take(&mut self.waiting) {
            // The store may be gone, or unable to run.
            if truth.changed_at(probe.through) >= Some(probe.sent) {
                continue;
            }
            probe.note_regions(truth);

            let due = probe.delayed.take_if(|(at, _)| *at <= truth.now);
            let (came, reply) = replies.remove(&id).unzip();
            probe.latency += came.map_or(0, |came| came.saturating_sub(probe.asked));
            let reply = reply.or(due.map(|(_, read)| match read {
                LazyAnswer::Read(read) | LazyAnswer::LongRead(read) => read(),
                other => other,
            }));
            match self.outcome(sim, id, &mut probe, reply) {
                Some(outcome) => {
                    probe.measure(outcome.as_ref().err(), truth, meter);
                    meter.tolerate(probe.judge(outcome, truth, judged))?;
                }
                None => _ = self.waiting.insert(id, probe),
            }
        }
        Ok(())
    }

    /// Returns how a probe has ended, or else takes its next step.
    fn outcome(
        &mut self,
        sim: &mut SimCluster,
        id: u64,
        probe: &mut Probe,
        reply: Option<LazyAnswer>,
    ) -> Option<Result<(), Error>> {
        match reply {
            Some(LazyAnswer::Ready(answer)) => return Some(answer.map(drop)),
            Some(LazyAnswer::Explained(why, _)) => return Some(Err(why)),
            Some(read @ (LazyAnswer::Read(_) | LazyAnswer::LongRead(_))) => {
                let delay = self.rng.u64(..READ_DELAY_MAX);
                probe.deadline += delay + 2 * super::STEP;
                probe.delayed = Some((sim.now() + delay, read));
            }
            Some(LazyAnswer::Again(again)) => {
                probe.asked = sim.now();
                let mut again = Some((again, self.callback(sim, probe.through, id)));
                sim.with_service(probe.through, &mut |_| {
                    again.take().into_iter().for_each(|(again, callback)| again(callback));
                });
            }
            None if sim.now() > probe.deadline => {
                probe.latency += sim.now() - probe.asked;
                return Some(Err(Unknown::Deadline.into()));
            }
            None => {}
        }
        None
    }

    fn callback(&self, sim: &SimCluster, through: StoreId, id: u64) -> KvCallback {
        let (replies, clock) = (Arc::clone(&self.replies), sim.world().callback_clock(through));
        KvCallback::deferred(move |reply| drop(replies.lock().insert(id, (clock(), reply))))
    }
}

fn touches(request: &Request, region: &Region) -> bool {
    request.ops.iter().any(|op| op.key().is_none_or(|key| region.contains(key)))
}

impl Probe {
    fn new(request: Request, through: StoreId, truth: &Truth) -> Probe {
        let former = truth.superseded().filter(|region| touches(&request, region));
        let former_members = former.flat_map(|it| &it.peers).map(|peer| peer.store).collect();

        let (sent, deadline, regions) = (truth.now, truth.now + LIMIT, Vec::new());
        let mut probe = Probe {
            request,
            through,
            sent,
            deadline,
            regions,
            former_members,
            asked: sent,
            latency: 0,
            delayed: None,
        };
        probe.note_regions(truth);
        probe
    }

    fn note_regions(&mut self, truth: &Truth) {
        for region in &truth.regions {
            if touches(&self.request, region) && !self.regions.contains(region) {
                self.regions.push(Arc::clone(region));
            }
        }
    }

    fn measure(&self, error: Option<&Error>, truth: &Truth, meter: &mut Meter) {
        meter.count_request(self.sent, self.latency, error);

        let regions: Vec<RegionId> = self.regions.iter().map(|region| region.id).collect();
        if regions.iter().all(|id| truth.blocked_at(*id) < Some(self.sent)) {
            meter.extend_outages(self.sent, self.latency, &regions);
        }
    }

    fn judge(
        &self,
        outcome: Result<(), Error>,
        truth: &Truth,
        judged: &mut Injected,
    ) -> Result<(), String> {
        if !self.is_owed(truth) {
            return Ok(());
        }
        let (name, although) = match truth.is_calm() {
            true => ("judged: request without a fault", "without a fault"),
            false => ("judged: request to healthy regions", "with healthy majorities"),
        };
        count(judged, name);

        let Probe { request, through, sent, .. } = self;
        let regions: Vec<RegionId> = self.regions.iter().map(|region| region.id).collect();
        outcome.map_err(|why| {
            let ops = &request.ops;
            format!("{although}, a request gets {why:?}: {ops:?} for {regions:?} through {through:?} at {sent} us")
        })
    }

    fn is_owed(&self, truth: &Truth) -> bool {
        let regions = || self.regions.iter().map(|region| &**region);
        let stores = regions().flat_map(|region| &region.peers).map(|peer| peer.store);
        let stores = stores.chain(self.former_members.iter().copied());

        let blocked = regions().map(|region| truth.blocked_at(region.id));
        let changed = stores.chain([self.through]).map(|store| truth.changed_at(store));
        let is_covered = |op: &Op| truth.is_calm() || truth.covers(op.key().map(|key| &key[..]));
        truth.first().has_member_on(self.through)
            && truth.excused_until <= self.sent
            && self.request.ops.iter().all(is_covered)
            && blocked.chain(changed).flatten().all(|at| at + GRACE <= self.sent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::Cluster;

    /// The other stores may still take it for a voter, and choose it to batch a request.
    #[test]
    fn the_crash_of_a_former_member_is_only_an_excuse_for_a_moment() {
        for (pause, is_owed) in [(0, false), (GRACE, true)] {
            let (mut cluster, mut truth) = (Cluster::sim(3, 1), Truth::default());
            let region = cluster.must_split("a").id;
            truth.look(cluster.sim_mut().expect("a simulation"));
            cluster.must_remove_peer(region, StoreId(3));
            truth.look(cluster.sim_mut().expect("a simulation"));

            cluster.run_for(pause);
            cluster.crash_server(StoreId(3));
            truth.look(cluster.sim_mut().expect("a simulation"));
            let probe = Probe::new(Op::put("b", "v").into(), StoreId(1), &truth);
            assert_eq!(probe.is_owed(&truth), is_owed, "after {pause} us");
        }
    }
}
