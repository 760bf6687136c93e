//! Invalid proposals, and callbacks that panic.

use bytes::Bytes;
use raft::{Entry, HardState, LogId, Run};
use raftstore::command::{CommandKind, encode};
use raftstore::identity::StoreFile;
use raftstore::node::Proposal;
use raftstore::wal::{GroupRecord, Wal, WalOptions};
use raftstore::{StoreChange, VERSION};

use super::*;
use crate::Request;
use crate::salvage::sources::{Source, collect};

/// Starts stores whose programs have these versions. The first leads, and no other ever campaigns.
fn cluster<const N: usize>(versions: [u32; N], network: &Network) -> [(KvNode, SimDisk); N] {
    let ids: Vec<_> = (1..=N as u64).map(StoreId).collect();
    let stores: [_; N] = std::array::from_fn(|at| {
        let mut options = NodeOptions::new(ids[at], ClusterId(1), ids.clone(), PathBuf::new());
        options.node.tick = Duration::from_millis(2);
        options.node.stop_timeout = Duration::ZERO;
        options.node.store.election_ticks = 1_000_000;
        options.node.store.version = versions[at];
        options.leader_timeout = Duration::from_millis(300);
        options.wal.segment_bytes = MIB;

        let disk = SimDisk::new(ids[at].0);
        let node = KvNode::start_on(disk.mount(), options, network.transport(ids[at]), |_| {});
        (node.expect("starts"), disk)
    });

    for (node, _) in &stores {
        until(|| {
            stores[0].0.node().campaign(RegionId::FIRST);
            execute(node, Op::put("k", "precious")).is_ok()
        });
    }
    stores
}

fn raise_to(version: u32) -> Op {
    Op::ChangeStores { change: StoreChange::Version(version).encode().into() }
}

fn fatal_bodies() -> [Bytes; 2] {
    ["put k w".into(), Request::from(raise_to(VERSION + 1)).encode().unwrap()]
}

fn proposal(node: &KvNode, body: Bytes, callback: KvCallback) -> Proposal<KvCallback> {
    let epoch = node.node().status(RegionId::FIRST).unwrap().region.epoch;
    Proposal { region: RegionId::FIRST, epoch, body, callback }
}

#[test]
fn raw_bytes_that_would_stop_the_store_are_refused() {
    let [(node, _)] = cluster([VERSION], &Network::new());
    for body in fatal_bodies() {
        let (callback, answer) = KvCallback::pair();
        node.node().propose(proposal(&node, body, callback));
        assert!(matches!(answer.recv(), Ok(Err(Error::Refused(Refusal::Invalid(_))))));
    }
    node.stop().expect("it is healthy");
}

#[test]
fn a_version_that_another_store_lacks_is_refused() {
    let stores = cluster([VERSION + 1, VERSION], &Network::new());
    until(|| matches!(execute(&stores[0].0, raise_to(VERSION + 1)), Err(Error::Rejected(_))));
    stores.iter().for_each(|(node, _)| node.stop().expect("it is healthy"));
}

#[test]
fn the_state_before_a_fatal_entry_can_be_salvaged() {
    for body in fatal_bodies() {
        let [(node, disk)] = cluster([VERSION], &Network::new());
        let epoch = node.node().status(RegionId::FIRST).unwrap().region.epoch;
        node.stop().expect("it is healthy");

        // Earlier releases had no check, and committed such an entry.
        let disk: Arc<dyn Disk> = disk.mount();
        let record = StoreFile::read(&*disk).unwrap().unwrap();
        let options = WalOptions { segment_bytes: MIB };
        let (mut wal, log) = Wal::open(Arc::clone(&disk), &record.identity(), options).unwrap();
        let log = &log.groups[&RegionId::FIRST];
        let data = encode(RegionId::FIRST, epoch, CommandKind::Application, &body);
        let last = LogId::new(log.hard_state.term, log.last + 1);
        let entries = Run::new(last.term, last.index, [Entry::normal(data)]).unwrap().into();
        let hard_state = Some(HardState { commit: last.index, ..log.hard_state });
        wal.append(&[GroupRecord { hard_state, ..GroupRecord::new(RegionId::FIRST, &entries) }])
            .unwrap();
        wal.close().unwrap();

        let mut notes = String::new();
        let salvaged = collect(&[Source { disk, record }], |_, note| notes += &note).unwrap();
        assert!(notes.contains("of region 1 are left out"), "{notes}");
        assert!(!salvaged.warnings.is_empty(), "the operator must accept the loss");

        let mut backup = Vec::new();
        salvaged.write(|bytes| io::Write::write_all(&mut backup, bytes)).unwrap();
        assert!(backup.windows(8).any(|bytes| bytes == b"precious"));
    }
}

/// A timeout is answered by the ticker, and a reply on the thread of the transport.
#[test]
fn a_panic_in_a_callback_ends_its_own_store_which_then_knows_no_leader() {
    for is_cut_off in [true, false] {
        let network = Network::new();
        let [(leader, _), (follower, _)] = cluster([VERSION; 2], &network);
        network.add_filter(Arc::new(move |_, _, _| !is_cut_off));

        let caller = std::thread::current().id();
        let bug = move |_| assert_eq!(std::thread::current().id(), caller, "a planted bug");
        until(|| {
            follower
                .service()
                .execute([(); 2].map(|()| (Op::delete("k").into(), KvCallback::new(bug))));
            follower.node().is_ended()
        });

        assert!(matches!(follower.stop(), Err(NodeError::Panicked(_))));
        assert_eq!(follower.node().status(RegionId::FIRST).unwrap().leader, None);
        assert!(!follower.service().is_in_touch() && follower.node().contacts().is_empty());
        leader.stop().expect("it is healthy");
    }
}
