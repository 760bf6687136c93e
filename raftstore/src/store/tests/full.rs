//! When a leader with a full disk makes way.

use super::*;
use crate::node::control::LoopControl;

#[test]
fn a_full_store_that_leads_again_resigns_if_a_majority_has_room() {
    let no_room = LogRoom { bytes: 1 << 20, reserved: 2 << 20 };
    for (full, stays) in [(&[S1][..], false), (&[S1, S2], true)] {
        let (mut cluster, mut control) = (Cluster::led_by_s1(|_| {}), LoopControl::default());
        cluster[S1].store.set_log_room(no_room);
        control.tick(&mut cluster[S1].store);
        cluster.tick(2);

        let successor = cluster.leader().filter(|it| *it != S1).expect("it has resigned");
        cluster[successor].store.transfer(R1, Some(S1)).expect("it leads");
        cluster.settle();
        full.iter().for_each(|id| cluster[*id].store.set_log_room(no_room));
        cluster.tick(2);
        assert_eq!(cluster.leader(), Some(S1));

        cluster.propose(S1, "refused");
        control.tick(&mut cluster[S1].store);
        cluster.tick(2);
        assert_eq!(cluster.leader().map(|it| it == S1), Some(stays), "{full:?} are full");
        cluster.finish();
    }
}
