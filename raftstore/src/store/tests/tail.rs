//! What a store reports to a repair.

use crossbeam::channel::{Receiver, bounded};

use super::*;
use crate::store::repair::Report;
use crate::store::tail::{Tail, TailOrder};

/// S1 has applied the removal of S3, but has not synced its commit index.
fn after_a_removal(ticks: u32) -> Cluster {
    let mut cluster = Cluster::led_by_s1(|_| {});
    cluster[S1].store.repair(&Repair::Expel(S3));
    cluster.tick(ticks);
    cluster[S1].is_disk_slow = true;
    cluster
}

fn ask(cluster: &mut Cluster) -> Receiver<Vec<(Report, Tail)>> {
    let (sender, receiver) = bounded(1);
    cluster[S1].store.on_tail_order(TailOrder::Report(Box::new(move |it| drop(sender.send(it)))));
    cluster.settle();
    receiver
}

#[test]
fn the_members_in_a_report_survive_a_power_failure() {
    // The commit index is either still deferred, or written without a sync.
    for ticks in [4, 4 + UNWRITTEN_TICKS_MAX as u32] {
        let mut cluster = after_a_removal(ticks);
        let answer = ask(&mut cluster);
        assert!(answer.is_empty());

        cluster[S1].sync();
        let (report, _) = answer.try_recv().expect("synced").remove(0);
        assert!(report.region.voters().eq([S1, S2]));
        assert!(!ask(&mut cluster).is_empty(), "one sync is enough");

        cluster.restart(S1);
        assert_eq!(cluster[S1].store.status(R1).expect("there").commit, report.commit);
    }
}

#[test]
fn a_store_that_stops_refuses_the_reports_that_it_holds() {
    let mut cluster = after_a_removal(4);
    let answer = ask(&mut cluster);
    cluster.finish();
    assert_eq!(answer.try_recv(), Ok(Vec::new()));
}

#[test]
fn a_leader_reports_a_change_of_members_until_it_has_applied_it() {
    let mut cluster = Cluster::led_by_s1(|_| {});
    cluster[S1].store.repair(&Repair::Expel(S3));
    for is_slow in [true, false] {
        cluster[S1].is_apply_slow = is_slow;
        cluster.tick(4);
        let (report, tail) = ask(&mut cluster).try_recv().expect("synced").remove(0);
        assert_eq!((tail.last.index, tail.change.is_some()), (report.commit, is_slow));
    }
}
