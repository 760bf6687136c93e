//! Decides whether a command still fits on the disks.
//!
//! Before a delete can free up any space, it must be in the log, and a checkpoint must be written.
//! If other commands were allowed to fill the disk, it would stay full forever. We therefore
//! reserve enough space for both ([`LogRoom::reserved`]), and once the rest is used up, only accept
//! commands that make room ([`Machine::makes_room`](crate::Machine::makes_room)).
//!
//! A command in the leader's log blocks all later ones until a majority has written it. Each
//! message therefore tells how much space its sender has left, and the leader only accepts what
//! fits on a majority. Other followers ignore entries that don't fit, and receive them again once
//! there is space. They also need their reserve: without it, they couldn't write a checkpoint or
//! receive a snapshot anymore, even after everything was deleted.

use std::collections::BTreeMap;

use raft::NodeId;

use crate::region::{Region, RegionId, StoreId};
use crate::snapshot::schedule::FREE_BYTES_LOW;
use crate::wal::LogRoom;

/// More than all pending commands can need.
const PLENTY: u64 = 1 << 30;

#[derive(Debug)]
pub(crate) struct DiskSpace {
    store: StoreId,
    room: LogRoom,
    /// Space on other stores, beyond their reserve.
    others: Vec<(StoreId, u64)>,
    /// Size of the entries accepted since the last batch.
    accepted: u64,
    /// Size of the accepted entries that may not be in the log yet.
    unwritten: u64,
    /// Once the disk is full, it remains so until this much is available beyond the reserve.
    wanted: Option<u64>,
    /// The space that the last entries from a leader needed, if they didn't fit and still don't.
    ignored: Option<u64>,
    /// The space that the last refused command needed, until there is that much.
    refused: u64,
    /// The regions with a command that didn't fit on this disk, and the space that another leader needs.
    pub(super) held_up: BTreeMap<RegionId, u64>,
}

impl DiskSpace {
    pub(crate) fn new(store: StoreId) -> DiskSpace {
        let (room, others) = (LogRoom::UNLIMITED, Vec::new());
        DiskSpace {
            store,
            room,
            others,
            accepted: 0,
            unwritten: 0,
            wanted: None,
            ignored: None,
            refused: 0,
            held_up: BTreeMap::new(),
        }
    }

    pub(crate) fn set_room(&mut self, room: LogRoom) {
        // Even a disk without a size is full if the state machine reserves everything.
        let room = LogRoom { bytes: room.bytes.min(u64::MAX - 1), ..room };
        self.room = room;
        self.ignored = self.ignored.filter(|needed| self.room() < *needed);
        self.wanted = match self.wanted {
            None if room.bytes < room.reserved => Some(0),
            wanted => wanted.filter(|wanted| room.bytes < room.reserved.saturating_add(*wanted)),
        };
    }

    /// Returns what is left beyond the reserve, or `u64::MAX` if there's plenty.
    pub(crate) fn room(&self) -> u64 {
        let room = self.room.bytes.saturating_sub(self.room.reserved);
        if room >= PLENTY { u64::MAX } else { room }
    }

    /// Returns what to tell the other stores.
    pub(crate) fn room_for_others(&self) -> u64 {
        if self.ignored.is_some() { 0 } else { self.room() }
    }

    /// Returns whether less than the reserve is left, or a command was rejected for lack of space.
    pub(crate) fn is_full(&self) -> bool {
        self.wanted.is_some()
    }

    /// Returns whether the disk is almost full, if this much of it is free for new files.
    pub(crate) fn is_low(&self, free_bytes: u64) -> bool {
        self.is_full() || free_bytes.saturating_sub(FREE_BYTES_LOW) / 2 < self.room.reserved
    }

    pub(crate) fn is_any_full(&self) -> bool {
        self.is_full() || self.others.iter().any(|(_, room)| *room == 0)
    }

    pub(crate) fn is_any_elsewhere(&self) -> bool {
        self.others.iter().any(|(_, room)| *room > 0)
    }

    pub(crate) fn heard(&mut self, from: StoreId, room: u64) {
        match self.others.iter_mut().find(|(store, _)| *store == from) {
            Some((_, known)) => *known = room,
            None => self.others.push((from, room)),
        }
    }

    /// Forgets removed stores, or a full disk would still count after it was replaced.
    pub(crate) fn forget_unless(&mut self, is_member: impl Fn(StoreId) -> bool) {
        self.others.retain(|(store, _)| is_member(*store));
    }

    pub(crate) fn is_full_on(&self, store: StoreId) -> bool {
        if store == self.store { self.room_for_others() == 0 } else { !self.has_room_on(store, 1) }
    }

    /// Returns whether another store has this much space. If we don't know, we assume that it does.
    pub(crate) fn has_room_on(&self, store: StoreId, bytes: u64) -> bool {
        self.others.iter().all(|(other, room)| *other != store || *room >= bytes)
    }

    /// Checks whether a command fits. If not, returns a store whose disk is full. `pending` is the
    /// size of all commands that have yet to be applied.
    pub(crate) fn check(
        &mut self,
        region: &Region,
        pending: u64,
        bytes: u64,
        makes_room: impl Fn() -> bool,
    ) -> Result<(), StoreId> {
        // The next checkpoint will contain these commands, too.
        let checkpoint = pending + bytes;
        let needed_here = log_bytes(self.unwritten + bytes) + checkpoint;
        let needed = log_bytes(pending + bytes) + checkpoint;
        let fits = needed_here <= self.room();
        if (fits && self.others.iter().all(|(_, room)| needed <= *room))
            || (needed_here <= self.room.bytes && makes_room())
        {
            self.accept(bytes);
            return Ok(());
        }
        if !fits {
            // Don't claim to have enough space until several commands like this would fit.
            self.wanted = self.wanted.max(Some(4 * bytes));
            self.refused = needed_here;
            self.held_up.insert(region.id, needed.max(needed_here));
            return Err(self.store);
        }
        if let Some(store) = self.blocks_majority(region, needed) {
            self.refused = needed;
            return Err(store);
        }
        self.accept(bytes);
        Ok(())
    }

    /// Returns a store without this much space, if there are too many of them for a majority.
    fn blocks_majority(&self, region: &Region, needed: u64) -> Option<StoreId> {
        let store = |id: &NodeId| region.peer(*id).map_or(self.store, |peer| peer.store);
        [&region.conf.voters, &region.conf.voters_outgoing].into_iter().find_map(|voters| {
            let mut full = voters.iter().map(store).filter(|id| !self.has_room_on(*id, needed));
            // We can't have a majority without at least half of the voters.
            full.nth(voters.len().div_ceil(2).checked_sub(1)?)
        })
    }

    /// Returns whether a leader would refuse the last refused command again (or if there is none,
    /// any write), or whether a follower ignores entries.
    pub(crate) fn refuses_writes(&self, region: &Region, is_leader: bool) -> bool {
        if !is_leader {
            return self.ignored.is_some();
        }
        self.room() < self.refused || self.blocks_majority(region, self.refused.max(1)).is_some()
    }

    /// Returns whether [`DiskSpace::refuses_writes`] can be true for any region.
    pub(crate) fn is_any_short(&self) -> bool {
        self.ignored.is_some()
            || self.room() < self.refused
            || self.others.iter().any(|(_, room)| *room < self.refused.max(1))
    }

    /// Forgets the last refused command, since it would fit now.
    pub(crate) fn forget_refused(&mut self) {
        self.refused = 0;
    }

    /// Returns true if received entries of this size can be written.
    pub(crate) fn receive(&mut self, bytes: u64, may_use_reserve: impl FnOnce() -> bool) -> bool {
        if bytes == 0 {
            return true;
        }
        let new = self.unwritten + bytes;
        let fits = log_bytes(new) + new <= self.room()
            || (log_bytes(new) <= self.room.bytes && may_use_reserve());
        if fits {
            self.accept(bytes);
        }
        self.ignored = (!fits).then_some(log_bytes(new) + new);
        fits
    }

    fn accept(&mut self, bytes: u64) {
        self.accepted += bytes;
        self.unwritten += bytes;
    }

    /// Returns the size of the entries accepted since the last call.
    pub(crate) fn take_accepted(&mut self) -> u64 {
        std::mem::take(&mut self.accepted)
    }

    /// Accepted entries of this size are in the log now.
    pub(crate) fn written(&mut self, accepted: u64) {
        self.unwritten -= accepted;
    }
}

/// Returns the space needed in the log for entries of the given size. A segment ends early if the
/// next record doesn't fit, but on average, segments are at least half full.
fn log_bytes(entries: u64) -> u64 {
    2 * entries
}
