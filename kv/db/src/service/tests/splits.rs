//! Tests that requests find a new region before the directory has heard of it.

use super::*;
use crate::machine::tests::rig::Rig;

#[test]
fn a_follower_reports_a_split_if_the_parent_has_no_leader() {
    let (mut rig, parent, _) = Rig::halves();
    assert!(rig.reserve("f"));
    let child = rig.directory().reservations()[&parent];

    let host = Arc::new(Fake(Mutex::default()));
    let service = KvService::new(host.clone(), ServiceOptions::new(&mut rig.leader, 7));
    let owner_after_two_passes = || {
        for _ in 0..2 {
            host.0.lock().now += service.context.timing.pass;
            service.tick();
        }
        service.context.with_latest(|it| it.find(b"g").unwrap().region.id)
    };
    assert_eq!(owner_after_two_passes(), parent);

    rig.keep_up(parent, false);
    assert_eq!((rig.owner("g"), owner_after_two_passes()), (parent, child));
}
