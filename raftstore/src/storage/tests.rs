//! Checks the storage over the log against the contract of [`Storage`].

use raft::storage::kit::{self, Fallible, Subject, Violation};
use raft::{ConfState, LogId, Write};

use super::*;
use crate::disk::SimDisk;
use crate::disk::sim::Crash;
use crate::identity::{ClusterId, Identity};
use crate::region::StoreId;
use crate::wal::{GroupLog, GroupRecord, Wal, WalOptions};

const IDENTITY: Identity =
    Identity { store: StoreId(1), cluster: ClusterId(7), generation: 1, reached: None };
const REGION: RegionId = RegionId::FIRST;

/// What a store keeps for one region. Each start follows a power failure.
struct Stored {
    disk: SimDisk,
    wal: Option<Wal>,
    slot: Slot,
    is_leader: bool,
    /// What the state machine has saved. Its index is 0 until there is a snapshot.
    saved: SnapshotMeta,
}

impl Stored {
    fn new(conf_state: ConfState, is_leader: bool) -> Stored {
        let saved = SnapshotMeta { last: LogId::ZERO, conf_state };
        Stored { disk: SimDisk::new(1), wal: None, slot: Slot::default(), is_leader, saved }
    }

    fn wal(&mut self) -> &mut Wal {
        self.wal.as_mut().expect("the kit opens the storage first")
    }
}

impl Subject for Stored {
    fn open(&mut self) -> Fallible<Box<dyn Storage>> {
        self.disk.crash(Crash::Power);
        let options = WalOptions { segment_bytes: 4 << 10 };
        let (wal, mut recovered) = Wal::open(self.disk.mount(), &IDENTITY, options)?;
        let reader = self.wal.insert(wal).reader();

        let GroupLog { hard_state, compacted, terms, last } =
            recovered.groups.remove(&REGION).unwrap_or_default();
        let conf_state = self.saved.conf_state.clone();
        let initial = InitialState { hard_state, conf_state, compacted, terms, last };

        self.slot = Slot::default();
        self.slot.set_leader(self.is_leader);
        Ok(self.slot.storage(REGION, initial, reader))
    }

    fn write(&mut self, write: &mut Write) -> Fallible {
        let reset = write.snapshot().map(|snapshot| snapshot.meta.last);
        if let Some(snapshot) = write.snapshot() {
            self.saved = snapshot.meta.clone();
        }

        let entries = GroupRecord::new(REGION, write.entries());
        self.wal().append(&[GroupRecord { hard_state: write.hard_state(), reset, ..entries }])?;
        if write.must_sync() {
            self.wal().sync()?;
            while self.wal().collect()? {}
        }
        Ok(())
    }

    fn compact(&mut self, snapshot: &Snapshot, to: LogId) -> Fallible {
        self.saved = snapshot.meta.clone();
        let none = Entries::new();
        self.wal()
            .append(&[GroupRecord { compact: Some(to), ..GroupRecord::new(REGION, &none) }])?;
        Ok(())
    }

    fn fetch(&mut self) -> Fallible {
        let mut reads = Vec::new();
        self.slot.take_reads(&mut reads);
        for read in &reads {
            self.wal().reader().read_ahead(read);
            self.slot.has_read(read);
        }

        if self.slot.wants_snapshot() && self.saved.last.index > 0 {
            self.slot.settle_snapshot();
            self.slot.put_snapshot(Some(self.saved.clone()));
        } else if reads.is_empty() {
            // The store drops a snapshot that the log no longer continues.
            self.slot.put_snapshot(None);
        }
        Ok(())
    }

    fn keeps_snapshot_data(&self) -> bool {
        false
    }
}

#[test]
fn the_storage_of_a_follower_keeps_the_contract() -> Result<(), Violation> {
    kit::check(|members| Stored::new(members, /* is_leader */ false))
}

/// A leader reads its entries in the background.
#[test]
fn the_storage_of_a_leader_keeps_the_contract() -> Result<(), Violation> {
    kit::check(|members| Stored::new(members, /* is_leader */ true))
}
