//! Connects the server for Redis clients to a running store.

use std::time::Duration;

use kv_db::node::KvNode;
use parking_lot::Mutex;
use raftstore::node::Pass;
use raftstore::{RegionId, StoreId, StoreStatus};

use crate::Program;
use crate::callback::KvCallback;
use crate::command::{OpResult, Request, Response};
use crate::machine::RegionSnapshot;
use crate::server::{Backend, RegionCommand, StoreInfo, describe_repair};
use crate::service::{Backup, RegionInfo};

pub(super) struct StoreBackend {
    pub(super) node: KvNode,
    pub(super) advertised: Mutex<Option<String>>,
}

impl Backend for StoreBackend {
    fn submit(&self, batch: &mut Vec<(Request, KvCallback)>) {
        let _pass = Pass::begin();
        self.node.service().execute(batch.drain(..));
    }

    fn run_program(&self, program: Program, callback: KvCallback) {
        self.node.service().run_program(program, callback);
    }

    fn runs_mixed_programs(&self) -> bool {
        true
    }

    fn region_of(&self, key: &[u8]) -> RegionId {
        self.node.service().region_of(key)
    }

    fn value_bytes(&self, key: &[u8]) -> usize {
        self.node.service().value_bytes(key)
    }

    fn snapshot(&self, callback: KvCallback<RegionSnapshot>) {
        self.node.service().snapshot(RegionId::FIRST, callback);
    }

    fn backup(&self, callback: KvCallback<Backup>) {
        self.node.service().backup(callback);
    }

    fn queueing_delay(&self) -> Duration {
        self.node.service().queueing_delay()
    }

    fn status(&self) -> StoreInfo {
        let node = self.node.node();
        let mut status = StoreInfo::starting(node.store().0);
        let memory = self.node.reader().memory();
        status.wal_route = node.write_route();
        status.advertised.clone_from(&self.advertised.lock());

        let contents = self.node.contents();
        status.regions = contents.regions;
        status.region_bytes = self.node.service().region_bytes();
        status.has_auto_region_bytes = self.node.service().has_auto_region_bytes();
        status.zone = self.node.service().zone();
        status.leader_zone = self.node.service().leader_zone();
        status.is_in_touch = Some(self.node.service().is_in_touch());
        status.is_replaying = self.node.is_replaying();
        status.keys = Some(contents.keys);
        status.expiring = contents.expiring;
        status.counters.push(("local_regions", contents.replicas));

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
        self.node.node().stores(RegionId::FIRST)
    }

    fn list_stores(&self) -> String {
        self.node.list_stores()
    }

    fn has_left(&self) -> bool {
        self.node.node().has_left()
    }

    fn why_full(&self) -> Option<String> {
        self.node.service().why_full()
    }

    fn why_unfounded(&self) -> Option<String> {
        let reasons = Vec::from_iter(self.node.node().awaited_founders().into_values());
        (!reasons.is_empty()).then(|| reasons.join("; "))
    }

    fn regions(&self) -> Vec<RegionInfo> {
        self.node.service().regions()
    }

    fn change_regions(&self, command: RegionCommand, callback: KvCallback) {
        match command {
            RegionCommand::Split(key) => self.node.service().split(key, callback),
            RegionCommand::Merge(region) => self.node.service().merge(region, callback),
            RegionCommand::Transfer(region, to) => {
                self.node.service().transfer_and_confirm(region, to, callback);
            }
            RegionCommand::SetRegionBytes(bytes) => {
                self.node.service().set_region_bytes(bytes, callback);
            }
            RegionCommand::SetAutoRegionBytes => {
                self.node.service().set_auto_region_bytes(callback);
            }
            RegionCommand::Repair { lost, accepts_loss } => {
                let text = |appraisal| Response {
                    results: vec![OpResult::Value(Some(describe_repair(&appraisal).into()))],
                };
                let callback = KvCallback::new(move |answer| callback.answer(answer.map(text)));
                self.node.service().repair(lost, accepts_loss, callback);
            }
            RegionCommand::SetLeaderZone(zone) => {
                self.node.service().set_leader_zone(zone, callback);
            }
        }
    }

    fn invite(&self, id: StoreId, start: u64) -> Option<Vec<u8>> {
        Some(self.node.node().invite(id, start)?.to_copy())
    }
}
