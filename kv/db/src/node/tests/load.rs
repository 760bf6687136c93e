//! What a store does after a restart, and under a stream of writes.

use raft::{Entry, LogId, Run};
use raftstore::Region;
use raftstore::command::{CommandKind, encode};

use super::*;
use crate::RegionSnapshot;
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
fn a_follower_that_is_short_of_memory_ends_a_backup_and_says_why() {
    let region = Region::first(&[StoreId(1)]);
    let mut machine = KvMachine::in_memory();
    machine.create(region.clone());
    machine.limit_memory(Gauge {
        max: MIB,
        used: Box::new(|| 2 * MIB),
        refresh: || {},
        heap: Arc::default(),
    });

    let body = Request::from(Op::put("k", vec![0; 20_000])).encode().expect("within the limits");
    let entry = Entry::normal(encode(region.id, region.epoch, CommandKind::Application, &body));
    let mut entries = Run::new(1, 1, vec![entry]);

    let snapshot = RegionSnapshot::of(&machine.reader(), region.id).expect("it exists");
    let written = snapshot.write_backup(&mut |_| {
        entries.take().map(|run| machine.apply(region.id, &run.into()));
        Ok(())
    });
    let why = written.expect_err("it was revoked");
    assert!(why.kind() == io::ErrorKind::OutOfMemory && why.to_string().contains("no memory left"));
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
