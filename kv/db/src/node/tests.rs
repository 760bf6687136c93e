//! A store under a quota, which the disk leaves out of its free space.

mod load;
mod proposals;

use std::sync::mpsc;
use std::time::Instant;

use raftstore::Refusal;
use raftstore::disk::SimDisk;
use raftstore::transport::local::Network;

use super::*;
use crate::{Error, KvCallback, Op};

const MIB: u64 = 1 << 20;
const SEGMENT_BYTES: u64 = 4 * MIB;

/// Starts a lone store that writes a checkpoint after each change.
fn start(quota: Option<u64>) -> (KvNode, SimDisk) {
    let disk = SimDisk::new(1);
    disk.hide_capacity();
    disk.set_capacity(quota);

    let id = StoreId(1);
    let mut options = NodeOptions::new(id, ClusterId(1), vec![id], PathBuf::new());
    options.node.tick = Duration::from_millis(2);
    options.wal.segment_bytes = SEGMENT_BYTES;
    options.checkpoints.log_bytes_min = 1;
    options.checkpoints.log_percent_of_state = 0;
    let node = KvNode::start_on(disk.mount(), options, Network::new().transport(id), |_| {});
    (node.expect("starts"), disk)
}

#[track_caller]
fn until(holds: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !holds() {
        assert!(Instant::now() < deadline, "timed out");
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn execute(node: &KvNode, op: Op) -> Result<(), Error> {
    let (sender, answer) = mpsc::channel();
    node.service().execute([(op.into(), KvCallback::new(move |it| _ = sender.send(it)))]);
    answer.recv().expect("it is answered").map(drop)
}

fn refuses_writes(node: &KvNode) -> bool {
    matches!(execute(node, Op::put("small", "1")), Err(Error::Refused(Refusal::DiskFull(_))))
}

#[test]
fn without_a_next_segment_only_deletes_work_until_the_quota_is_raised() {
    let (node, disk) = start(Some(SEGMENT_BYTES + 2 * MIB));
    // A simulated disk only refuses the segment halfway, and writes would slow down the way there.
    until(|| node.node().counters().is_disk_full);
    until(|| refuses_writes(&node));

    let is_checkpoint = |it: &String| it.starts_with("checkpoint") && !it.ends_with(".tmp");
    let checkpoints =
        || Vec::from_iter(disk.mount().list().expect("lists").into_iter().filter(is_checkpoint));
    until(|| {
        execute(&node, Op::delete("small")).is_ok()
            && checkpoints().iter().any(|it| **it > *"checkpoint-0000000000000002")
    });
    until(|| checkpoints().len() == 1);

    disk.set_capacity(None);
    until(|| execute(&node, Op::put("small", "2")).is_ok());
    node.stop().expect("stops");
}

#[test]
fn if_no_checkpoint_fits_writes_wait_for_deletes_or_for_a_higher_quota() {
    for deletes in [true, false] {
        let (node, disk) = start(None);
        until(|| disk.used() > 2 * SEGMENT_BYTES);
        disk.set_capacity(Some(disk.used() + 50_000));
        until(|| execute(&node, Op::put("large", vec![0; 100_000])).is_ok());
        until(|| refuses_writes(&node));

        if deletes {
            until(|| execute(&node, Op::delete("large")).is_ok());
        } else {
            disk.set_capacity(None);
        }
        until(|| execute(&node, Op::put("small", "2")).is_ok());
        node.stop().expect("stops");
    }
}
