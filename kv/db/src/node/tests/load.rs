//! What a store does after a restart, and under a stream of writes.

use std::sync::atomic::{AtomicU64, Ordering};

use raft::{Entry, LogId, Run};
use raftstore::Region;
use raftstore::command::{CommandKind, encode};

use super::*;
use crate::RegionSnapshot;
use crate::command::{Cf, Condition, Expiry, Request};
use crate::machine::shared::Listener;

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
fn a_follower_that_is_short_of_memory_ends_a_backup_even_if_the_entries_are_small() {
    let region = Region::first(&[StoreId(1)]);
    let mut machine = KvMachine::in_memory();
    machine.create(region.clone());
    let engine = machine.reader();
    let used = Box::new(move || if engine.views().is_empty() { 0 } else { 2 * MIB });
    machine.limit_memory(Gauge { max: MIB, used, refresh: || {}, heap: Arc::default() }, 0);

    let (reader, mut index) = (machine.reader(), 0);
    let mut apply = |op: Op| {
        let body = Request::from(op).encode().expect("within the limits");
        let entry = Entry::normal(encode(region.id, region.epoch, CommandKind::Application, &body));
        index += 1;
        machine.apply(region.id, &Run::new(1, index, vec![entry]).expect("it has an entry").into());
    };
    ["a", "b", "c"].into_iter().for_each(|key| apply(Op::put(key, vec![0; 300_000])));

    let snapshot = RegionSnapshot::of(&reader, region.id).expect("it exists");
    let written = snapshot.write_backup(&mut |_| {
        // The guard looks at most once per millisecond.
        std::thread::sleep(Duration::from_millis(1));
        apply(Op::Append { cf: Cf::Default, key: "c".into(), value: "!".into() });
        Ok(())
    });
    let why = written.expect_err("it was revoked");
    assert!(why.kind() == io::ErrorKind::OutOfMemory && why.to_string().contains("no memory left"));
}

#[test]
fn writes_make_the_leader_delete_expired_keys_without_waiting_for_a_tick() {
    let node = start_on(&SimDisk::new(1), |_| {});
    until(|| execute(&node, Op::delete("k")).is_ok());

    for first in (0..2000).step_by(100) {
        let (callback, answer) = KvCallback::pair();
        let ops = (first..first + 100).map(|key| put_briefly(key, 1000)).collect();
        node.service().execute([(Request { ops, ..Request::default() }, callback)]);
        answer.recv().expect("it is answered").expect("it is applied");
        std::thread::sleep(Duration::from_millis(2));
    }
    assert!(node.contents().keys <= 1000, "{:?}", node.contents());
    node.stop().expect("stops");
}

#[test]
fn a_few_expired_keys_only_hurry_a_sweep_if_memory_is_short() {
    struct Sweeps(AtomicU64);
    impl Listener for Sweeps {
        fn on_unlock(&self, _: RegionId) {}
        fn room(&self) -> raftstore::machine::Room {
            <_>::default()
        }
        fn on_change(&self, _: &[RegionId]) {}
        fn on_forwarded(&self, _: u64, _: crate::Response) {}
        fn on_term(&self, _: RegionId, _: raft::Term) {}
        fn on_skip(&self, _: RegionId) {}
        fn on_writes(&self, _: RegionId) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    for (room, hurried) in [(100 * MIB, 0), (MIB, 10), (0, 40)] {
        let region = Region { version: raftstore::VERSION, ..Region::first(&[StoreId(1)]) };
        let (mut machine, sweeps) = (KvMachine::in_memory(), Arc::new(Sweeps(0.into())));
        machine.create(region.clone());
        machine.shared().listen(Arc::downgrade(&sweeps) as _);
        let used = Box::new(|| 0);
        machine.limit_memory(Gauge { max: room, used, refresh: || {}, heap: Arc::default() }, 0);

        for index in 1..=40 {
            let request = Request { time: 10 * index, ..put_briefly(index, 70_000).into() };
            let body = request.encode().expect("within the limits");
            let entry =
                Entry::normal(encode(region.id, region.epoch, CommandKind::Application, &body));
            machine.proposed(region.id, LogId::new(1, index), KvCallback::new(drop));
            machine.apply(
                region.id,
                &Run::new(1, index, vec![entry]).expect("it has an entry").into(),
            );
        }
        assert_eq!(sweeps.0.load(Ordering::Relaxed), hurried, "with {room} bytes of room");
    }
}

fn put_briefly(key: u64, bytes: usize) -> Op {
    Op::PutExpiring {
        key: key.to_string().into(),
        value: vec![0; bytes].into(),
        condition: Condition::None,
        expected: None,
        expiry: Expiry::After(1),
        return_old: false,
    }
}
