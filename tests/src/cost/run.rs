//! Sends the load of one case to a simulated cluster, and counts what it costs.

use std::collections::VecDeque;
use std::num::NonZeroU64;
use std::ops::Range;

use bytes::Bytes;
use crossbeam::channel::{Receiver, Sender, unbounded};
use kv_db::{Answer, KvCallback, Op};
use raftstore::{RegionId, StoreId};

use super::Totals;
use super::cases::{Case, Length, Load, STALL_PERIOD};
use crate::cluster::{Cluster, ClusterBackend, SimCluster, run_seed};
use crate::sim::{NetOptions, SimOptions, Time};

/// The keys of each region.
const KEYS: u64 = 4;

/// Clients that were answered together return this far apart. If they all came at the same instant, they
/// would share a batch whatever the store does. Their wait counts as latency.
const RETURN_GAP: Time = 1;

/// Returns the figures of a case's row. Fails if a request does, or if the cluster breaks a rule.
pub(super) fn figures(case: &Case) -> Result<[f64; 7], String> {
    let sim = SimCluster::new(options(case)).map_err(|why| why.to_string())?;
    let mut setup = Setup(Cluster::over(Box::new(sim)));
    setup.0.ignore_history();
    run_seed(&mut setup, |Setup(cluster)| {
        place_leaders(cluster, case);
        Ok(())
    })?;

    let sim = setup.0.sim_mut().expect("it is simulated");
    connect(sim, case);
    let [warm_up, measured] = case.lengths();
    let before = sim.totals();
    let mut run = Run::new(sim, case);
    run.serve(warm_up)?;

    let began = run.sim.now();
    let mut latencies = run.serve(measured)?;
    let seconds = (run.sim.now() - began) as f64 / 1e6;

    // Counts go from rest to rest, or they would depend on which batches are under way at both ends.
    run.finish()?;
    let Totals { messages, bytes_sent, syncs, log_bytes } = run.sim.totals().since(before);
    let [messages, bytes, syncs, log] =
        [messages, bytes_sent, syncs, log_bytes].map(|total| total as f64 / run.sent as f64);

    latencies.sort_unstable();
    let requests = latencies.len() as f64;
    let millis = |share: f64| latencies[((requests - 1.0) * share).round() as usize] as f64 / 1e3;
    Ok([requests / seconds, millis(0.5), millis(0.99), messages, bytes, syncs, log])
}

struct Setup(Cluster);

impl AsMut<Cluster> for Setup {
    fn as_mut(&mut self) -> &mut Cluster {
        &mut self.0
    }
}

fn options(case: &Case) -> SimOptions {
    let sync = case.sync.0;
    let usual = SimOptions::of_server(case.round_trips.len() as u64 + 1, case.seed);
    let middle = |times: &Range<Time>| {
        let middle = times.start.midpoint(times.end);
        middle..middle + 1
    };
    SimOptions {
        // With equal times, the stores would fall into a lockstep that real ones don't keep.
        sync: sync - sync / 20..sync + sync / 20 + 1,
        // Whether clients part into groups that take turns must not be left to chance.
        round: middle(&usual.round),
        apply: middle(&usual.apply),
        net: NetOptions { delay: 0..0, slow_permille: 0, ..NetOptions::default() },
        // These two checks would take most of the time.
        image_every: u64::MAX,
        state_every: u64::MAX,
        trace_events: 0,
        ..usual
    }
}

/// Consecutive keys are in different regions, if there are several.
fn key(case: &Case, number: u64) -> String {
    format!("{:02}:{:08}", number % case.regions, number / case.regions % KEYS)
}

fn value(case: &Case) -> Bytes {
    vec![b'v'; case.payload as usize].into()
}

/// Lets store 1 lead, or all stores in turn if there are several regions, and writes each key.
fn place_leaders(cluster: &mut Cluster, case: &Case) {
    cluster.wait_leader();
    cluster.transfer_leader(StoreId(1));
    if case.regions > 1 {
        (1..case.regions).for_each(|region| _ = cluster.must_split(format!("{region:02}:")));
        for (number, store) in (0..case.regions).zip(cluster.stores().into_iter().cycle()) {
            let region = cluster.get_region(key(case, number).as_bytes()).id;
            cluster.must_transfer_leader(region, store);
        }
    }

    (0..KEYS * case.regions).for_each(|number| cluster.must_put(key(case, number), value(case)));
    cluster.must_agree();
}

/// Gives the links their round trips and their bandwidth.
fn connect(sim: &mut SimCluster, case: &Case) {
    let times = [0].into_iter().chain(case.round_trips.iter().map(|it| it.0));
    let stores: Vec<_> = sim.stores().into_iter().zip(times).collect();
    let world = sim.world_mut();
    for (from, one) in &stores {
        for (to, other) in &stores {
            world.slow_link(*from, *to, one.max(other) / 2);
        }
    }

    let bits_per_second = case.megabits.and_then(|megabits| NonZeroU64::new(megabits * 1_000_000));
    world.set_net(NetOptions { bits_per_second, ..world.options().net.clone() });
}

/// The clients of a case, and the stalls of its disks.
struct Run<'a> {
    sim: &'a mut SimCluster,
    case: &'a Case,
    value: Bytes,
    sent: u64,
    in_flight: u64,
    /// When the next request starts, if the load has room for it.
    next_start: Time,
    /// In a closed loop, since when each client has been waiting to return.
    idle_since: VecDeque<Time>,
    /// For the starts alone, so that they are the same for all versions and seeds.
    rng: fastrand::Rng,
    next_stall: Time,
    stalls: u64,
    /// Each answer, with the time at which its request started.
    answer_to: Sender<(Time, Answer)>,
    answers: Receiver<(Time, Answer)>,
}

impl<'a> Run<'a> {
    fn new(sim: &'a mut SimCluster, case: &'a Case) -> Run<'a> {
        let (now, (answer_to, answers)) = (sim.now(), unbounded());
        Run {
            sim,
            case,
            value: value(case),
            sent: 0,
            in_flight: 0,
            next_start: now,
            idle_since: VecDeque::new(),
            rng: fastrand::Rng::with_seed(0),
            next_stall: if case.stall.is_some() { now + STALL_PERIOD / 2 } else { Time::MAX },
            stalls: 0,
            answer_to,
            answers,
        }
    }

    /// Keeps up the load, and returns the latencies of the requests that are answered meanwhile. It
    /// ends with an answer, so the next call begins at the same point of a batch's cycle.
    fn serve(&mut self, length: Length) -> Result<Vec<Time>, String> {
        let end = self.sim.now() + length.micros;
        let mut latencies = Vec::new();
        loop {
            self.start_requests();
            if self.in_flight > self.case.in_flight_max() {
                return Err("the stores don't keep up with this rate".to_owned());
            }
            self.stall_disk();
            if self.answers.is_empty() {
                let next_start = if self.has_room() { self.next_start } else { Time::MAX };
                self.sim.advance(next_start.min(self.next_stall));
            }

            let (now, before) = (self.sim.now(), latencies.len());
            latencies.extend(self.take_answers()?);
            if latencies.len() > before && latencies.len() as u64 >= length.requests && now >= end {
                return Ok(latencies);
            }
        }
    }

    /// Waits until all requests are answered, and all stores have synced their entries.
    fn finish(&mut self) -> Result<(), String> {
        while self.in_flight > 0 {
            self.sim.advance(Time::MAX);
            self.take_answers()?;
        }

        let end = self.sim.now() + 2 * self.case.cycle();
        while self.sim.now() < end {
            self.sim.advance(end);
            self.take_answers()?;
        }
        Ok(())
    }

    /// Returns the latencies of the requests that have just been answered.
    fn take_answers(&mut self) -> Result<Vec<Time>, String> {
        self.sim.failure().map_or(Ok(()), Err)?;
        let mut latencies = Vec::new();
        for (started, answer) in self.answers.try_iter() {
            answer.map_err(|why| format!("a request has failed: {why}"))?;
            self.in_flight -= 1;
            latencies.push(self.sim.now() - started);
            self.idle_since
                .extend(matches!(self.case.load, Load::InFlight(_)).then(|| self.sim.now()));
        }
        Ok(latencies)
    }

    fn has_room(&self) -> bool {
        !matches!(self.case.load, Load::InFlight(clients) if self.in_flight >= clients)
    }

    fn start_requests(&mut self) {
        while self.has_room() && self.next_start <= self.sim.now() {
            self.start_request();
            let gap = match self.case.load {
                // They begin together.
                Load::InFlight(clients) if self.sent < clients => 0,
                Load::InFlight(_) => RETURN_GAP,
                // Independent starts have gaps that are exponentially distributed.
                Load::PerSecond(rate) => {
                    (-(1.0 - self.rng.f64()).ln() * 1e6 / rate as f64).round() as Time
                }
            };
            self.next_start = self.sim.now() + gap;
        }
    }

    fn start_request(&mut self) {
        let key = key(self.case, self.sent);
        let op = if self.case.is_read { Op::get(key) } else { Op::put(key, self.value.clone()) };
        (self.sent, self.in_flight) = (self.sent + 1, self.in_flight + 1);

        let started = self.idle_since.pop_front().unwrap_or(self.sim.now());
        let answer_to = self.answer_to.clone();
        let callback = KvCallback::new(move |answer| _ = answer_to.send((started, answer)));
        let store = StoreId(if self.case.is_at_follower { 2 } else { 1 });
        self.sim.route(store, RegionId::FIRST, op.into(), callback);
    }

    fn stall_disk(&mut self) {
        let now = self.sim.now();
        let Some(stall) = self.case.stall.filter(|_| self.next_stall <= now) else { return };
        let stores = self.case.round_trips.len() as u64 + 1;
        self.sim.world_mut().hang_disk(StoreId(1 + self.stalls % stores), now + stall.0);
        self.stalls += 1;
        self.next_stall += STALL_PERIOD / stores;
    }
}

#[cfg(test)]
mod tests {
    use raftstore::store::StoreConfig;

    use super::*;
    use crate::cost::CostOptions;

    /// Otherwise, an edit of such a setting would measure as no change.
    #[test]
    fn the_simulator_replaces_no_setting_of_a_store() {
        let case = &CostOptions::default().cases().unwrap()[0];
        let sim = SimCluster::new(options(case)).unwrap();
        let used = sim.world().host(StoreId(1)).process.as_ref().unwrap().store.config();
        let StoreConfig { incarnation, seed, .. } = *used;
        let own = StoreConfig { incarnation, seed, ..StoreConfig::new(StoreId(1)) };
        assert_eq!(format!("{used:?}"), format!("{own:?}"));
    }
}
