//! Proposals that are held for a larger write.

use super::*;

/// Returns a cluster whose leader holds the proposals "a" and "b", and these.
fn holding() -> (Cluster, [u64; 2]) {
    let mut cluster = Cluster::led_by_s1(|_| {});
    cluster[S1].store.hold_proposals(true);
    let ids = ["a", "b"].map(|body| {
        let id = cluster.propose(S1, body);
        cluster.settle();
        id
    });
    (cluster, ids)
}

fn release(cluster: &mut Cluster) {
    cluster[S1].store.hold_proposals(false);
    cluster.settle();
}

#[test]
fn they_keep_their_order_while_reads_and_heartbeats_go_on() {
    let (mut cluster, ids) = holding();
    let read = cluster.read(S1);
    cluster.tick(200);
    assert_eq!(cluster.answers.of(read), Some(Outcome::Read(0)));
    assert_eq!(ids.map(|id| cluster.answers.of(id)), [None, None]);

    release(&mut cluster);
    assert_eq!(cluster[S1].commands(), ["a", "b"]);
    cluster.finish();
}

#[test]
fn they_count_for_the_limits() {
    let accepted = |has_rounds| {
        let (mut cluster, _) = holding();
        cluster[S1].store.set_log_room(LogRoom { bytes: 100_000, reserved: 0 });
        for _ in 0..100 {
            cluster.propose(S1, &"x".repeat(1000));
            if has_rounds {
                cluster.settle();
            }
        }
        cluster.settle();
        let pending = cluster[S1].store.pending();
        cluster.finish();
        pending
    };
    assert!((10..100).contains(&accepted(true)));
    assert_eq!(accepted(true), accepted(false));
}

#[test]
fn they_go_before_a_transfer() {
    let (mut cluster, ids) = holding();
    cluster[S1].store.resign();
    cluster.tick(2);
    assert_ne!(cluster.leader(), Some(S1));
    assert_eq!(ids.map(|id| cluster.is_applied(id)), [true, true]);
    cluster.finish();
}

#[test]
fn they_are_refused_at_a_stop_and_by_a_deposed_leader() {
    let (mut cluster, [id, _]) = holding();
    cluster[S1].store.shut_down();
    assert_eq!(cluster.answers.of(id), Some(Outcome::Refused(Refusal::ShuttingDown)));
    cluster.finish();

    let (mut cluster, [id, _]) = holding();
    cluster.cut.insert(S1);
    cluster.tick(200);
    release(&mut cluster);
    assert_eq!(cluster.answers.of(id), Some(Outcome::Refused(Refusal::NotLeader { leader: None })));
    cluster.finish();
}

#[test]
fn a_stuck_region_is_not_waited_for() {
    let mut cluster = Cluster::led_by_s1(|_| {});
    cluster.cut.insert(S1);
    let awaited = ["a", "b", "c", "d"].map(|body| {
        cluster.propose(S1, body);
        let load = cluster[S1].store.look_at_load();
        cluster.settle();
        load.awaits_commit
    });
    assert_eq!(awaited, [false, true, true, false]);
    cluster.finish();
}
