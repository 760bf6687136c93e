//! The log drops the entries that a saved state or a snapshot covers, so these must be durable.

use raft::{Body, Message, NodeId, Snapshot, SnapshotMeta};

use super::*;
use crate::codec::message::PeerMessage;
use crate::disk::sim::Crash;
use crate::snapshot::Incoming;
use crate::testing::durably;
use crate::wal::GroupLog;

#[test]
fn a_saved_state_is_durable_even_if_its_process_was_killed_before_the_last_sync() {
    let drive = SimDisk::new(1);
    let image = Image { view: open(&drive).view().clone(), version: 0 };
    let save = || assert!(image.save(&*drive.mount(), &drop).is_ok());
    durably(&drive, save);

    drive.record();
    save();
    let killed = drive.recorded().pop().expect("the last sync").disk;
    killed.crash(Crash::Process);
    durably(&killed, || open(&killed));
}

#[test]
fn a_snapshot_is_durable_when_it_is_received_installed_or_found_by_a_start() {
    let mut leader = open(&SimDisk::new(1));
    replay(&mut leader);
    let view = leader.view().clone();
    let (region, last) = (view.region.id, view.last);
    let meta = SnapshotMeta { last, conf_state: view.region.conf.clone() };
    let mut bytes = Vec::new();
    Image { view, version: 0 }.write(&mut bytes).expect("it is in memory");

    let [from, to] = [1, 2].map(|id| NodeId::new(id).expect("not zero"));
    let snapshot = Box::new(Snapshot { meta, ..Snapshot::default() });
    let message = Message { from, to, term: 1, body: Body::InstallSnapshot { snapshot } };
    let message = PeerMessage { region, epoch: Epoch::default(), room: u64::MAX, message };

    let drive = SimDisk::new(2);
    let mut follower = open(&drive);
    let mut incoming = Incoming::begin(&drive.mount(), message).expect("begins");
    // The last piece is too short to get a sync of its own.
    bytes.chunks(MIB as usize).for_each(|piece| incoming.piece(piece).expect("writes"));
    let (len, crc) = (bytes.len() as u64, crc32fast::hash(&bytes));
    let received = durably(&drive, || incoming.finish::<StateMachine<Appended>>(len, crc));

    let image = drive.image(&[], 0);
    let log = GroupLog { compacted: last, last: last.index, ..GroupLog::default() };
    let start = || StateMachine::open(image.mount(), Some(&log), StateOptions::default());
    let restarted: StateMachine<Appended> = durably(&image, start).expect("opens");
    assert_eq!(restarted.durable(region), last.index);

    durably(&drive, || follower.install(region, last, &received.expect("whole").file));
    assert_eq!(follower.durable(region), last.index);
}
