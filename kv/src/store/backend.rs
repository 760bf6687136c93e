//! Connects the server for Redis clients to a running store.

use std::sync::Arc;

use parking_lot::Mutex;
use raftstore::node::NodeHandle;
use raftstore::{RegionId, StoreId, StoreStatus};

use crate::callback::KvCallback;
use crate::command::{Cf, Request};
use crate::engine::{MemReader, Read};
use crate::machine::KvMachine;
use crate::persist::snapshot::RegionSnapshot;
use crate::server::{Backend, StoreInfo};
use crate::service::KvService;

pub(super) struct StoreBackend {
    pub(super) node: NodeHandle<KvMachine>,
    pub(super) service: Arc<KvService>,
    pub(super) reader: MemReader,
    pub(super) advertised: Mutex<Option<String>>,
}

/// Returns the leader's reply to `CTL STORES`.
pub(super) fn list_stores(node: &NodeHandle<KvMachine>, region: RegionId) -> String {
    let awaited = node.awaited_stores(region);
    let line = |store: &StoreStatus| match store.seen {
        _ if !awaited.contains(&store.id) => format!("{store}\n"),
        Some((_, false)) => format!("{store} change_waits_for=response\n"),
        _ => format!("{store} change_waits_for=catch-up\n"),
    };
    node.stores(region).iter().map(line).collect()
}

impl Backend for StoreBackend {
    fn submit(&self, batch: &mut Vec<(Request, KvCallback)>) {
        self.service.execute(batch.drain(..));
    }

    fn snapshot(&self, callback: KvCallback<RegionSnapshot>) {
        self.service.snapshot(RegionId::FIRST, callback);
    }

    fn status(&self) -> StoreInfo {
        let StoreBackend { node, reader, .. } = self;
        let mut status = StoreInfo::starting(node.store().0);
        let memory = reader.memory();
        let state = reader.snapshot();
        status.wal_route = node.write_route();
        status.advertised.clone_from(&self.advertised.lock());
        status.keys = Some(state.count(Cf::Default, b"", b""));
        status.expiring = state.count(Cf::Expiry, b"", b"");
        if let Some(region) = node.status(RegionId::FIRST) {
            status.region = region.region.id.0;
            status.epoch = (region.region.epoch.version, region.region.epoch.conf_ver);
            status.role = region.role;
            status.term = region.term;
            status.leader = region.leader.map(|store| store.0);
            status.commit = region.commit;
            status.applied = region.applied;
            status.last_index = region.last;
            status.counters.extend([
                ("replicas", region.region.replicas),
                ("compacted", region.compacted),
                ("pending_proposals", region.pending_proposals as u64),
                ("pending_reads", region.pending_reads as u64),
            ]);
        }
        let counters = node.counters();
        status.counters.extend([
            ("proposals", counters.store.proposals),
            ("reads", counters.store.reads),
            ("committed", counters.store.committed),
            ("rounds", counters.store.rounds),
            ("batches", counters.store.batches),
            ("elections_won", counters.store.elections_won),
            ("messages_in", counters.store.messages_in),
            ("messages_out", counters.store.messages_out),
            ("messages_refused", counters.store.messages_refused),
            ("messages_dropped", counters.messages_dropped),
            ("busy", counters.busy),
            ("log_appends", counters.appends),
            ("log_syncs", counters.syncs),
            ("log_bytes", counters.log_bytes),
            ("state_bytes", memory.live_bytes),
        ]);
        status
    }

    fn stores(&self) -> Vec<StoreStatus> {
        self.node.stores(RegionId::FIRST)
    }

    fn invite(&self, id: StoreId, start: u64) -> Option<Vec<u8>> {
        Some(self.node.invite(id, start)?.to_copy())
    }
}
