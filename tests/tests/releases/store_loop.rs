//! The store loop from the front page of `raftstore` in 5934fe6. It never calls `Store::has_read`.

use std::collections::VecDeque;

use kv::{Callback, KvMachine, Op, Request};
use raftstore::applier::Applier;
use raftstore::codec::message::PeerMessage;
use raftstore::command::{CommandKind, encode};
use raftstore::disk::sim::SimDisk;
use raftstore::identity::{ClusterId, Identity};
use raftstore::store::{Ready, Store, StoreConfig};
use raftstore::wal::{Wal, WalError, WalOptions};
use raftstore::{Machine, Region, StoreId};

fn rounds<M: Machine>(
    store: &mut Store<M>,
    applier: &mut Applier<M>,
    wal: &mut Wal,
    ready: &mut Ready<M>,
    send: &mut dyn FnMut(StoreId, Vec<PeerMessage>),
) -> Result<(), WalError> {
    while store.has_ready() && store.halted().is_none() {
        store.ready(ready);
        ready.messages.drain().for_each(|(to, messages)| send(to, messages));
        if let Some(batch) = ready.batch.take() {
            wal.append(&batch.records())?;
            if batch.must_sync() {
                wal.sync()?;
            }
            store.persisted(batch.synced());
        }
        let mut reports = Vec::new();
        ready.tasks.drain(..).for_each(|task| applier.run(task, &mut reports));
        reports.into_iter().for_each(|report| store.applied(report));
    }
    while wal.collect()? {}
    Ok(())
}

const STORES: [StoreId; 3] = [StoreId(1), StoreId(2), StoreId(3)];

struct Node {
    store: Store<KvMachine>,
    applier: Applier<KvMachine>,
    wal: Wal,
    ready: Ready<KvMachine>,
}

fn start(store: StoreId) -> Node {
    let identity = Identity { store, cluster: ClusterId(7), generation: 1, reached: None };
    let options = WalOptions { segment_bytes: 64 << 10 };
    let (wal, recovered) = Wal::open(SimDisk::new(store.0).mount(), &identity, options).unwrap();

    // With small appends, catching up takes many reads.
    let config = StoreConfig { append_bytes_max: 100, ..StoreConfig::new(store) };
    let region = Region::first(&STORES);
    let started = raftstore::start::start(
        config,
        KvMachine::in_memory(),
        region,
        &recovered.groups,
        &wal.reader(),
    );
    let (store, applier) = started.unwrap();
    Node { store, applier, wal, ready: Ready::default() }
}

/// Runs the nodes until they are idle. Messages to any other store are lost.
fn settle(nodes: &mut [Node]) {
    let mut wire = VecDeque::new();
    loop {
        for (Node { store, applier, wal, ready }, from) in nodes.iter_mut().zip(STORES) {
            rounds(store, applier, wal, ready, &mut |to, messages| {
                wire.push_back((from, to, messages));
            })
            .unwrap();
        }
        let Some((from, to, messages)) = wire.pop_front() else { return };
        if let Some(node) = nodes.get_mut(to.0 as usize - 1) {
            messages.into_iter().for_each(|message| node.store.step(from, message));
        }
    }
}

#[test]
fn a_lagging_follower_catches_up() {
    let Region { id, epoch, .. } = Region::first(&STORES);
    let mut nodes = STORES.map(start);
    nodes[0].store.campaign(id);
    settle(&mut nodes);

    for key in 0..100 {
        let body = Request::from(Op::put(key.to_string(), "value")).encode().unwrap();
        let (callback, answer) = Callback::pair();
        nodes[0].store.propose(
            id,
            epoch,
            encode(id, epoch, CommandKind::Application, &body),
            callback,
        );
        settle(&mut nodes[..2]);
        answer.try_recv().unwrap().unwrap();
    }
    let state = |node: &Node| node.applier.machine().state_hash(id);
    assert_ne!(state(&nodes[2]), state(&nodes[0]));

    for _ in 0..3 * nodes[0].store.config().heartbeat_ticks {
        nodes[0].store.tick();
        settle(&mut nodes);
    }
    assert_eq!(state(&nodes[2]), state(&nodes[0]));
}
