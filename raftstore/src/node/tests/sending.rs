//! Why a snapshot isn't sent.

use std::error::Error;
use std::io;

use raft::{Body, LogId, Message, NodeId, Snapshot, SnapshotMeta};

use super::*;
use crate::snapshot::SendSnapshot;
use crate::testing::ToyRegion;

fn cluster() -> Cluster {
    Cluster::new(STORES.map(|id| Place::simulated(&SimDisk::new(id.0))), |_| {})
}

/// Returns the error that store 1 logs for a snapshot to store 2.
fn failure(cluster: &Cluster) -> Box<dyn Error> {
    let (region, last) = (Region::first(&STORES), LogId::new(1, 9));
    let meta = SnapshotMeta { last, conf_state: region.conf.clone() };
    let body = Body::InstallSnapshot { snapshot: Box::new(Snapshot { meta, data: Bytes::new() }) };
    let [from, to] = [1, 2].map(|id| NodeId::new(id).expect("not zero"));
    let message = Message { from, to, term: 1, body };

    let send = SendSnapshot {
        to: STORES[1],
        message: PeerMessage { region: R1, epoch: EPOCH, room: u64::MAX, message },
        source: Arc::new(ToyRegion { region, applied: last, commands: vec!["a".into()] }),
    };
    snapshots::stream(&cluster.nodes[&STORES[0]].0, send).expect_err("it fails")
}

#[test]
fn a_stop_gives_an_error_that_writers_do_not_retry() {
    let cluster = cluster();
    cluster.leader(&STORES);
    cluster.nodes[&STORES[0]].0.snapshot_rate.stop();

    let error = failure(&cluster).downcast::<io::Error>().expect("it comes from the source");
    assert_ne!(error.kind(), io::ErrorKind::Interrupted);
    cluster.finish();
}
