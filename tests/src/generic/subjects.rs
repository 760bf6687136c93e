//! Brings about what the name of a test promises. Each fault lasts until it has had its effect, so
//! no seed misses it, and the test fails if the effect never comes.
//!
//! The rounds themselves have the restarts, and go on with ever longer calms until a region splits.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kv_db::Op;
use raftstore::codec::message::PeerMessage;
use raftstore::{RegionId, StoreId};

use super::{Generic, GenericRun};
use crate::cluster::Cluster;
use crate::filter::{Drop, Lossy, MessageFilter, Passage, Which};
use crate::time::ms;

/// A key that comes after those of all clients.
pub(super) const PROBE: &str = "~";

impl GenericRun {
    /// The cluster must be new, and have five stores.
    pub(super) fn reach_subjects(&mut self, cluster: &mut Cluster) {
        let Generic { unreliable, partitions, is_short, changes, .. } = self.options;
        if unreliable {
            lose_forwarded_write(cluster);
        }
        if partitions {
            self.depose_leader(cluster);
        }

        self.add_losses(cluster, false);
        if changes && self.splits {
            replace_peer(cluster);
        } else if changes {
            self.change_voters(cluster);
        } else if is_short {
            let store = follower(cluster);
            self.force_snapshot(cluster, store);
        }
        cluster.heal();
    }

    /// Makes the network lossy if the test is unreliable.
    pub(super) fn add_losses(&mut self, cluster: &mut Cluster, of_packets: bool) {
        if self.options.unreliable {
            let (lossy, lost) = (Lossy::new(10, self.rng.u64(..)), Arc::clone(&self.lost));
            cluster.add_filter(CountedLosses { lossy, of_packets, lost });
        }
    }

    fn depose_leader(&mut self, cluster: &mut Cluster) {
        let old = cluster.wait_leader();
        cluster.isolate(old);
        self.work_until(cluster, "a partition to depose the leader", |it| {
            it.leader_of(RegionId::FIRST).is_some_and(|leader| leader != old)
        });
        cluster.heal();
    }

    /// Grows to six voters, and shrinks to three or four by removing leaders.
    fn change_voters(&mut self, cluster: &mut Cluster) {
        let new = StoreId(cluster.get_region("").next_store);
        cluster.must_add_peer(RegionId::FIRST, new);
        // A store joins with a download, whereas TinyKV's new peers depend on a snapshot.
        self.force_snapshot(cluster, new);

        for _ in 0..self.rng.u8(2..=3) {
            let leader = cluster.wait_leader();
            cluster.must_remove_peer(RegionId::FIRST, leader);
            cluster
                .wait_for("the removed store to stop", |it| (!it.is_running(leader)).then_some(()));
        }
    }

    /// Keeps a store down until it has missed a write that is no longer in any log.
    fn force_snapshot(&mut self, cluster: &mut Cluster, store: StoreId) {
        cluster.stop_server(store);
        cluster.must_put(PROBE, "missed");
        let others = cluster.others(store);
        let states = others.iter().filter_map(|id| cluster.state(*id, RegionId::FIRST));
        let missed = states.map(|(applied, _)| applied).max();
        self.work_until(cluster, "the logs to be compacted", |it| {
            others.iter().all(|id| it.status(*id).map(|status| status.compacted) >= missed)
        });

        cluster.start_server(store);
        must_install_probe(cluster, store, 0);
    }

    /// Runs the clients until a condition holds.
    fn work_until(&mut self, cluster: &mut Cluster, what: &str, holds: impl Fn(&Cluster) -> bool) {
        cluster.wait_for(what, |cluster| {
            if let Err(why) = self.driver.run_for(cluster, ms(10)) {
                panic!("waiting for {what}: {why}");
            }
            holds(cluster).then_some(())
        });
    }
}

fn lose_forwarded_write(cluster: &mut Cluster) {
    // On threads, an election can get in the way, so this may take another attempt.
    cluster.wait_for("a forwarded write to be lost", |cluster| {
        let (store, key) = (follower(cluster), format!("{PROBE}{}", cluster.now()));
        cluster.barrier_on(store);
        cluster.add_filter(Drop(Which::all().from(store)));
        let answer = cluster.route_within(store, Op::put(key.clone(), "").into(), ms(5000));
        cluster.heal();
        (answer.is_err_and(|why| why.is_unknown()) && cluster.get(key).is_none()).then_some(())
    });
}

/// Removes a store's peer of a region, and gives it a new one, which begins with a snapshot.
fn replace_peer(cluster: &mut Cluster) {
    let (region, store) = (cluster.must_split(PROBE).id, follower(cluster));
    cluster.must_put(PROBE, "seen");
    cluster.must_get_on(store, PROBE, "seen");

    // A replica that is still there could catch up from the log.
    cluster.must_remove_peer(region, store);
    cluster.wait_for(&format!("store {store} to drop region {region}"), |cluster| {
        cluster.state(store, region).is_none().then_some(())
    });
    assert_eq!(cluster.peek(store, kv_db::Cf::Default, PROBE.as_bytes()), None);
    cluster.must_put(PROBE, "missed");

    let before = installed(cluster, store);
    cluster.must_add_peer(region, store);
    must_install_probe(cluster, store, before);
}

fn must_install_probe(cluster: &mut Cluster, store: StoreId, installed_before: u64) {
    cluster.wait_for(&format!("store {store} to install a snapshot"), |cluster| {
        (installed(cluster, store) > installed_before).then_some(())
    });
    cluster.must_get_on(store, PROBE, "missed");
}

fn installed(cluster: &Cluster, store: StoreId) -> u64 {
    cluster.counters(store).map_or(0, |counters| counters.snapshots_installed)
}

fn follower(cluster: &mut Cluster) -> StoreId {
    let leader = cluster.wait_leader();
    cluster.others(leader).pop().expect("there are five stores")
}

struct CountedLosses {
    lossy: Lossy,
    /// Whether it also drops forwarded requests and their replies.
    of_packets: bool,
    lost: Arc<AtomicU64>,
}

impl MessageFilter for CountedLosses {
    fn passage(&self, from: StoreId, to: StoreId, message: &PeerMessage) -> Passage {
        let passage = self.lossy.passage(from, to, message);
        self.lost.fetch_add(passage.lost.into(), Ordering::Relaxed);
        passage
    }

    fn packet_passage(&self, from: StoreId, to: StoreId) -> Passage {
        Passage::lost_if(self.of_packets && self.lossy.packet_passage(from, to).lost)
    }

    fn describe(&self) -> String {
        self.lossy.describe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::{Patience, SimCluster};
    use crate::filter::MessageKind;
    use crate::generic::test;
    use crate::sim::{SimFailure, SimOptions};

    fn reach(name: &str, sim: fn(SimOptions) -> Result<SimCluster, SimFailure>, lost: MessageKind) {
        let options =
            SimOptions { log_gc_count_limit: 4, checkpoint_bytes: 64, ..SimOptions::new(5, 1) };
        let mut cluster = Cluster::over(Box::new(sim(options).unwrap()));
        cluster.wait_leader();
        cluster.set_patience(Patience { must: ms(1000), ..Patience::default() });
        cluster.add_filter(Drop(Which::kind(lost)));
        GenericRun::new(test(name).generic(1), false).reach_subjects(&mut cluster);
    }

    #[test]
    #[should_panic = "to install a snapshot"]
    fn a_snapshot_must_be_installed() {
        reach("SnapshotRecover2C", SimCluster::new, MessageKind::Snapshot);
    }

    #[test]
    #[should_panic = "store 6 to install a snapshot"]
    fn a_new_store_must_get_data_over_the_network() {
        reach("ConfChangeRecover3B", SimCluster::new, MessageKind::Snapshot);
    }

    #[test]
    #[should_panic = "to depose the leader"]
    fn a_leader_must_be_deposed() {
        reach("ManyPartitionsOneClient2B", SimCluster::new, MessageKind::Vote);
    }

    #[test]
    #[should_panic = "a forwarded write to be lost"]
    fn a_refused_write_does_not_count_as_lost() {
        reach("Unreliable2B", SimCluster::without_services, MessageKind::Transfer);
    }
}
