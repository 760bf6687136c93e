//! Connects the server for Redis clients to a running store.

use std::sync::Arc;

use parking_lot::Mutex;
use raftstore::node::NodeHandle;
use raftstore::{RegionId, StoreId, StoreStatus};

use crate::callback::KvCallback;
use crate::command::{Cf, Request};
use crate::engine::MemReader;
use crate::machine::KvMachine;
use crate::persist::snapshot::RegionSnapshot;
use crate::redis::script::Program;
use crate::server::{Backend, RegionCommand, StoreInfo};
use crate::service::{Backup, KvService, RegionInfo};
use crate::shared::Shared;

pub(super) struct StoreBackend {
    pub(super) node: NodeHandle<KvMachine>,
    pub(super) service: Arc<KvService>,
    pub(super) reader: MemReader,
    pub(super) shared: Arc<Shared>,
    pub(super) advertised: Mutex<Option<String>>,
}

/// Returns the leader's reply to `CTL STORES`.
pub(super) fn list_stores(
    node: &NodeHandle<KvMachine>,
    shared: &Shared,
    region: RegionId,
) -> String {
    let awaited = node.awaited_stores(region);
    let stores = node.stores(region);

    let directory = shared.directory.read();
    let line = |store: &StoreStatus| {
        let rows = directory.peers_on(store.id);
        let regions = match directory.region_count() {
            1 => String::new(),
            _ => format!(" regions={rows}"),
        };
        let wait = match store.seen {
            _ if store.is_leaving && rows > 0 => " change_waits_for=regions",
            _ if !awaited.contains(&store.id) => "",
            Some((_, false)) => " change_waits_for=response",
            _ => " change_waits_for=catch-up",
        };
        format!("{store}{regions}{wait}\n")
    };
    stores.iter().map(line).collect()
}

impl Backend for StoreBackend {
    fn submit(&self, batch: &mut Vec<(Request, KvCallback)>) {
        self.service.execute(batch.drain(..));
    }

    fn run_program(&self, program: Program, callback: KvCallback) {
        self.service.run_program(program, callback);
    }

    fn snapshot(&self, callback: KvCallback<RegionSnapshot>) {
        self.service.snapshot(RegionId::FIRST, callback);
    }

    fn backup(&self, callback: KvCallback<Backup>) {
        self.service.backup(callback);
    }

    fn status(&self) -> StoreInfo {
        let StoreBackend { node, reader, .. } = self;
        let mut status = StoreInfo::starting(node.store().0);
        let memory = reader.memory();
        status.wal_route = node.write_route();
        status.advertised.clone_from(&self.advertised.lock());

        status.regions = self.shared.directory.read().region_count() as u64;
        status.region_bytes = self.service.region_bytes();
        reader.read(|state| {
            let content = state.content();
            status.keys = Some(content.pair_count(Cf::Default));
            status.expiring = content.pair_count(Cf::Expiry);
            status.counters.push(("local_regions", content.region_count() as u64));
        });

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

    fn regions(&self) -> Vec<RegionInfo> {
        self.service.regions()
    }

    fn change_regions(&self, command: RegionCommand, callback: KvCallback) {
        match command {
            RegionCommand::Split(key) => self.service.split(key, callback),
            RegionCommand::Merge(region) => self.service.merge(region, callback),
            RegionCommand::Transfer(region, to) => self.service.transfer(region, to, callback),
            RegionCommand::SetRegionBytes(bytes) => self.service.set_region_bytes(bytes, callback),
        }
    }

    fn invite(&self, id: StoreId, start: u64) -> Option<Vec<u8>> {
        Some(self.node.invite(id, start)?.to_copy())
    }
}
