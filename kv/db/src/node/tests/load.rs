//! What a store on threads does after a restart, and under a stream of writes.

use raft::LogId;
use raftstore::Region;

use super::*;
use crate::command::{Condition, Expiry, Request};

fn start_on(disk: &SimDisk, prepare: impl FnOnce(&mut KvMachine)) -> KvNode {
    let id = StoreId(1);
    let mut options = NodeOptions::new(id, ClusterId(1), vec![id], PathBuf::new());
    options.wal.segment_bytes = SEGMENT_BYTES;
    KvNode::start_on(disk.mount(), options, Network::new().transport(id), prepare).expect("starts")
}

#[test]
fn a_restarted_store_replays_until_it_has_applied_its_log() {
    let disk = SimDisk::new(1);
    let node = start_on(&disk, |_| {});
    assert!(!node.is_replaying());
    until(|| execute(&node, Op::put("k", "v")).is_ok());
    node.stop().expect("stops");
    drop(node);

    // This callback holds up the first entry.
    let (resume, paused) = mpsc::channel::<()>();
    let node = start_on(&disk, |machine| {
        machine.create(Region::first(&[StoreId(1)]));
        machine.proposed(
            RegionId::FIRST,
            LogId::new(1, 1),
            KvCallback::new(move |_| _ = paused.recv()),
        );
    });
    assert!(node.is_replaying());

    drop(resume);
    until(|| !node.is_replaying());
    assert_eq!(node.contents().keys, 1);
    node.stop().expect("stops");
}

#[test]
fn writes_make_the_leader_delete_expired_keys_without_waiting_for_a_tick() {
    let node = start_on(&SimDisk::new(1), |_| {});
    until(|| execute(&node, Op::delete("k")).is_ok());

    let put = |key: u32| Op::PutExpiring {
        key: key.to_string().into(),
        value: vec![0; 1000].into(),
        condition: Condition::None,
        expected: None,
        expiry: Expiry::After(1),
        return_old: false,
    };
    for first in (0..2000).step_by(100) {
        let (callback, answer) = KvCallback::pair();
        let ops = (first..first + 100).map(put).collect();
        node.service().execute([(Request { ops, ..Request::default() }, callback)]);
        answer.recv().expect("it is answered").expect("it is applied");
        std::thread::sleep(Duration::from_millis(2));
    }
    assert!(node.contents().keys <= 1000, "{:?}", node.contents());
    node.stop().expect("stops");
}
