//! Measures how well the cluster serves in each kind of trouble, for `cargo compare REF sim`.
//!
//! A kind lasts until the next one begins, so it includes the recovery. All probes and all requests
//! of a crowd count, even if the oracles excuse them. The meter only watches, and never changes a run.
//!
//! An *outage* begins when a store that leads regions goes down. It ends when these regions have
//! leaders again, and the probes that were sent to them meanwhile have ended. Regions without a
//! healthy majority don't count, since they are down for as long as the episode likes.

use std::collections::BTreeMap;

use kv_db::Error;
use raftstore::{RegionId, StoreId};
use serde_json::{Value, json};

use super::truth::{Ailment, Truth};
use crate::cluster::{ClusterBackend as _, SimCluster};
use crate::time::Time;

#[derive(Debug, Default)]
pub(in crate::chaos) struct Meter {
    /// Lets the run go on after a failed check of its service, so that it is measured to its end.
    pub(in crate::chaos) is_lenient: bool,
    /// The first check that has failed in a lenient run.
    pub(in crate::chaos) failure: Option<String>,
    /// When each kind began, in that order.
    phases: Vec<(Time, &'static str)>,
    kinds: BTreeMap<&'static str, Tally>,
    outages: Vec<Outage>,
    /// As of the last look, like `elections`.
    leaders: BTreeMap<RegionId, StoreId>,
    elections: Option<u64>,
}

#[derive(Debug, Default)]
struct Tally {
    /// Of all requests, including those that have failed.
    latencies: Vec<Time>,
    refused: u64,
    unknown: u64,
    elections: u64,
    memory_peak_bytes: u64,
}

#[derive(Debug)]
struct Outage {
    /// Otherwise, the store is frozen or cut off.
    is_crash: bool,
    began: Time,
    ended: Time,
    /// The regions that the store has led, and when each had a leader again.
    regions: BTreeMap<RegionId, Option<Time>>,
}

impl Meter {
    /// Counts all that follows as this kind of trouble.
    pub(super) fn begin(&mut self, name: &'static str, now: Time) {
        let kind = name.trim_start_matches("trouble: ");
        self.phases.push((now, kind));
        self.kinds.entry(kind).or_default();
    }

    /// Returns the result of a check. In a lenient run, it only notes a failure.
    pub(super) fn tolerate(&mut self, checked: Result<(), String>) -> Result<(), String> {
        match checked {
            Err(what) if self.is_lenient => _ = self.failure.get_or_insert(what),
            other => return other,
        }
        Ok(())
    }

    /// Counts a request that has ended, in the kind during which it was sent.
    pub(super) fn count_request(&mut self, sent: Time, latency: Time, error: Option<&Error>) {
        let Some(tally) = self.tally_at(sent) else { return };
        tally.latencies.push(latency);
        match error {
            Some(why) if why.is_unknown() => tally.unknown += 1,
            Some(_) => tally.refused += 1,
            None => {}
        }
    }

    /// Lets the outages that a probe for these regions has met last until its end.
    pub(super) fn extend_outages(&mut self, sent: Time, latency: Time, regions: &[RegionId]) {
        for outage in self.outages.iter_mut().filter(|outage| outage.began <= sent) {
            let mut led_at = regions.iter().filter_map(|id| outage.regions.get(id));
            if led_at.any(|at| at.is_none_or(|at| sent < at)) {
                outage.ended = outage.ended.max(sent + latency);
            }
        }
    }

    /// Notes the memory, the elections and the leaders. Call it after each step.
    pub(super) fn look(&mut self, sim: &SimCluster, truth: &Truth) {
        let elections = sim.world().oracles().elections();
        let before = self.elections.replace(elections).unwrap_or(elections);
        let memory = sim.stores().into_iter().filter_map(|store| sim.memory_used(store)).max();
        if let Some(tally) = self.tally_at(truth.now) {
            tally.elections += elections.saturating_sub(before);
            tally.memory_peak_bytes = tally.memory_peak_bytes.max(memory.unwrap_or(0));
        }

        self.begin_outages(truth);
        self.outages.iter_mut().for_each(|outage| outage.look(truth));
    }

    fn begin_outages(&mut self, truth: &Truth) {
        let leaders = truth.regions.iter().filter_map(|it| Some((it.id, truth.leader(it.id)?)));
        let mut outages = BTreeMap::new();
        for (region, store) in std::mem::replace(&mut self.leaders, leaders.collect()) {
            if !truth.is_connected(store) {
                let is_crash = truth.ailment(store) == Some(Ailment::Dead);
                let began = truth.changed_at(store).unwrap_or(truth.now);
                let outage = Outage { is_crash, began, ended: began, regions: BTreeMap::new() };
                outages.entry(store).or_insert(outage).regions.insert(region, None);
            }
        }
        self.outages.extend(outages.into_values());
    }

    fn kind_at(&self, time: Time) -> Option<&'static str> {
        self.phases.iter().rfind(|(began, _)| *began <= time).map(|(_, kind)| *kind)
    }

    fn tally_at(&mut self, time: Time) -> Option<&mut Tally> {
        let kind = self.kind_at(time)?;
        self.kinds.get_mut(kind)
    }

    /// Returns the figures of each kind. A figure is null if the run had no case of it.
    pub(in crate::chaos) fn figures(&self) -> Value {
        let of_kind = |(&kind, tally): (&&'static str, &Tally)| {
            let requests = tally.latencies.len() as f64;
            let share = |count: u64| (requests > 0.0).then(|| 100.0 * count as f64 / requests);
            let outage = |is_crash: bool| {
                let all = self.outages.iter().filter(|it| self.kind_at(it.began) == Some(kind));
                let counted = all.filter(|it| it.is_crash == is_crash && !it.regions.is_empty());
                mean_ms(&counted.map(|it| it.ended - it.began).collect::<Vec<_>>())
            };
            let figures = json!({
                "requests": tally.latencies.len(),
                "refused_percent": share(tally.refused),
                "unknown_percent": share(tally.unknown),
                "latency_mean_ms": mean_ms(&tally.latencies),
                "latency_max_ms": tally.latencies.iter().max().map(|max| *max as f64 / 1e3),
                "crash_outage_ms": outage(true),
                "silence_outage_ms": outage(false),
                "elections": tally.elections,
                "memory_peak_kib": tally.memory_peak_bytes as f64 / 1024.0,
            });
            (kind, figures)
        };
        self.kinds.iter().map(of_kind).collect()
    }
}

impl Outage {
    fn look(&mut self, truth: &Truth) {
        self.regions.retain(|&id, led_at| {
            if led_at.is_some() {
                return true;
            }
            if !truth.region(id).is_some_and(|region| truth.is_healthy_region(region)) {
                return false;
            }
            self.ended = self.ended.max(truth.now);
            *led_at = truth.leader(id).map(|_| truth.now);
            true
        });
    }
}

fn mean_ms(times: &[Time]) -> Option<f64> {
    (!times.is_empty()).then(|| times.iter().sum::<Time>() as f64 / times.len() as f64 / 1e3)
}

#[cfg(test)]
mod tests {
    use raftstore::Unknown;

    use super::*;
    use crate::cluster::Cluster;
    use crate::time::ms;

    #[test]
    fn a_request_counts_in_the_kind_during_which_it_was_sent() {
        let mut meter = Meter::default();
        meter.begin("calm", 0);
        meter.begin("trouble: outage", ms(100));
        meter.count_request(ms(99), ms(500), Some(&Unknown::Deadline.into()));
        meter.count_request(ms(50), ms(2), None);

        let figures = meter.figures();
        assert_eq!(figures["calm"]["unknown_percent"], 50.0);
        assert_eq!(figures["calm"]["refused_percent"], 0.0);
        assert_eq!(figures["calm"]["latency_mean_ms"], 251.0);
        assert!(
            figures["outage"]["requests"] == 0 && figures["outage"]["latency_max_ms"].is_null()
        );
    }

    #[test]
    fn only_a_lenient_run_goes_on_after_a_failure() {
        let mut meter = Meter::default();
        assert_eq!(meter.tolerate(Err("strict".into())), Err("strict".into()));

        meter.is_lenient = true;
        assert_eq!(meter.tolerate(Err("first".into())), Ok(()));
        assert_eq!(meter.tolerate(Err("second".into())), Ok(()));
        assert_eq!(meter.failure.as_deref(), Some("first"));
    }

    #[test]
    fn an_outage_lasts_until_there_is_a_leader_and_its_probes_have_ended() {
        let (mut cluster, mut truth) = (Cluster::sim(3, 1), Truth::default());
        let mut meter = Meter::default();
        let mut look = |cluster: &mut Cluster, meter: &mut Meter| {
            let sim = cluster.sim_mut().expect("a simulation");
            truth.look(sim);
            meter.look(sim, &truth);
            truth.leader(RegionId::FIRST)
        };
        cluster.must_put("k", "v");
        meter.begin("outage", cluster.now());
        let leader = look(&mut cluster, &mut meter).expect("a leader");

        let began = cluster.now();
        cluster.crash_server(leader);
        while look(&mut cluster, &mut meter).is_none() {
            cluster.run_for(ms(10));
        }
        let outage = |meter: &Meter| meter.figures()["outage"]["crash_outage_ms"].clone();
        assert_eq!(outage(&meter), (cluster.now() - began) as f64 / 1e3);
        assert_eq!(meter.figures()["outage"]["elections"], 1);

        meter.extend_outages(began, ms(5000), &[RegionId::FIRST]);
        meter.extend_outages(cluster.now(), ms(9000), &[RegionId::FIRST]);
        assert_eq!(outage(&meter), 5000.0);
    }
}
