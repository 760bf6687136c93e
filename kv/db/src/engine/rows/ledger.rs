//! What a region keeps about itself once the cluster has a directory: locks, the records of
//! committed transactions, and a few facts. The first region also holds the directory.
//!
//! All of it is in [`Cf::Session`], so it's part of every checkpoint, snapshot and hash. The keys
//! of that family don't have to lie in the region's range. Numbers in them are big endian.
//!
//! | key after the byte 255 | value |
//! |---|---|
//! | `f` | [`Facts`] |
//! | `l` index part | a [`Lock`], in parts of at most [`VALUE_BYTES_MAX`] |
//! | `k` CRC-32 of a key | nothing: the key is locked |
//! | `r` index | the verdicts of the transaction with that id, until all are carried out |
//! | `h` | the [`Header`] of the directory |
//! | `d` region | a [`Row`] of the directory |
//! | `z` | the [`Zones`] of the directory, if there are any |
//! | `o` | the [`offset`], only after a repair, and also without a directory |
//! | `i` | the last [session id](super::session_ids) and whether ids are suspended, also without a directory |
//! | `w` CRC-32 of a key | the token of a [watched key](crate::engine::rows::watches), also without a directory |
//!
//! Keys with the same checksum share a lock, which only makes a request wait needlessly.

use raft::Index;
use raftstore::RegionId;
use raftstore::codec::{self, CodecError, Reader};

use crate::command::step::{Lock, Scope, Skips, Ticket, put_verdicts, read_verdicts};
use crate::command::{Cf, Op, VALUE_BYTES_MAX};
use crate::directory::{Directory, Header, Row, Zones};
use crate::engine::{RegionData, WriteBatch};

/// All keys of the ledger are greater than this, and all those of sessions are less.
pub(crate) const START: &[u8] = b"\xff";

const FACTS: &[u8] = b"\xfff";
pub(crate) const HEADER: &[u8] = b"\xffh";
const ZONES: &[u8] = b"\xffz";
const OFFSET: &[u8] = b"\xffo";
const LOCK: u8 = b'l';
const KEY: u8 = b'k';
const RECORD: u8 = b'r';
const ROW: u8 = b'd';

fn key(kind: u8, number: u64) -> [u8; 10] {
    let mut key = [START[0], kind, 0, 0, 0, 0, 0, 0, 0, 0];
    key[2..].copy_from_slice(&number.to_be_bytes());
    key
}

/// Returns the numbers and values of all rows of a kind.
fn rows(data: &RegionData, kind: u8) -> impl Iterator<Item = (u64, &[u8])> {
    let pairs = data.pairs(Cf::Session, &[START[0], kind], &[START[0], kind + 1]);
    pairs.filter_map(|(key, value)| Some((u64::from_be_bytes(*key[2..].first_chunk()?), value)))
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Facts {
    /// The highest id of a session that may have been evicted.
    pub(crate) floor: u64,
    /// The last plan that was applied, see [`Row::plan`].
    pub(crate) plan: u64,
    /// The id of the region that was split off last, or 0.
    pub(crate) last_child: u64,
    pub(crate) locks: u64,
    /// The only lock covers all keys.
    pub(crate) is_locked: bool,
    /// Another region has taken over the keys.
    pub(crate) is_retired: bool,
    /// Transactions that name an earlier one can't commit here. Left out of the row while it is 0.
    pub(crate) generation: u64,
}

impl Facts {
    /// Returns `None` for a region of a cluster without a directory.
    pub(crate) fn of(data: &RegionData) -> Option<Facts> {
        const WHAT: &str = "facts";
        let mut from = Reader::new(data.value(Cf::Session, FACTS)?);
        Some(Facts {
            floor: from.number(WHAT).ok()?,
            plan: from.number(WHAT).ok()?,
            last_child: from.number(WHAT).ok()?,
            locks: from.number(WHAT).ok()?,
            is_locked: from.flag(WHAT).ok()?,
            is_retired: from.flag(WHAT).ok()?,
            generation: if from.rest().is_empty() { 0 } else { from.number(WHAT).ok()? },
        })
    }

    /// Changes the facts, or creates them.
    pub(crate) fn update(batch: &mut WriteBatch<'_>, change: impl FnOnce(&mut Facts)) {
        let mut facts = Facts::of(batch.data()).unwrap_or_default();
        change(&mut facts);
        let (key, value) = facts.row();
        batch.put(Cf::Session, key, &value);
    }

    pub(crate) fn row(self) -> (&'static [u8], Vec<u8>) {
        let mut out = Vec::with_capacity(16);
        for number in [self.floor, self.plan, self.last_child, self.locks] {
            codec::put_number(&mut out, number);
        }
        out.extend([self.is_locked, self.is_retired].map(u8::from));
        if self.generation > 0 {
            codec::put_number(&mut out, self.generation);
        }
        (FACTS, out)
    }
}

/// Returns what is added to the index of an entry, to name the lock or the session that it creates.
pub(crate) fn offset(data: &RegionData) -> Index {
    data.value(Cf::Session, OFFSET)
        .and_then(|it| it.first_chunk())
        .map_or(0, |it| u64::from_be_bytes(*it))
}

pub(crate) fn set_offset(batch: &mut WriteBatch<'_>, offset: Index) {
    batch.put(Cf::Session, OFFSET, &offset.to_be_bytes());
}

pub(crate) fn hash(key: &[u8]) -> u32 {
    crc32fast::hash(key)
}

/// What a request needs of a region.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Claim {
    /// The [`hash`] of each key.
    pub(crate) keys: Vec<u32>,
    pub(crate) is_whole: bool,
}

/// What keeps a request from running.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Obstacle {
    Keys,
    Region,
}

impl Claim {
    pub(crate) const WHOLE: Claim = Claim { keys: Vec::new(), is_whole: true };

    pub(crate) fn of<'a>(ops: impl Iterator<Item = Op<&'a [u8]>>) -> Claim {
        let mut claim = Claim::default();
        for op in ops {
            claim.keys.extend(op.key().map(|key| hash(key)));
            claim.is_whole |= op.is_range();
        }
        claim
    }

    pub(crate) fn of_lock(lock: &Lock<'_>) -> Claim {
        match lock.scope {
            Scope::Keys => Claim::of(lock.ops()),
            _ => Claim::WHOLE,
        }
    }

    pub(crate) fn obstacle(&self, data: &RegionData) -> Option<Obstacle> {
        let facts = Facts::of(data).filter(|facts| facts.locks > 0)?;
        if facts.is_locked {
            return Some(Obstacle::Region);
        }
        let is_blocked = self.is_whole || self.keys.iter().any(|hash| is_locked(data, *hash));
        is_blocked.then_some(Obstacle::Keys)
    }
}

pub(crate) fn is_locked(data: &RegionData, hash: u32) -> bool {
    data.value(Cf::Session, &key(KEY, hash.into())).is_some()
}

// ---- Locks ----

fn part_key(index: Index, part: u8) -> [u8; 11] {
    let mut whole = [part; 11];
    whole[..10].copy_from_slice(&key(LOCK, index));
    whole
}

/// Adds a lock. Nothing may be in the way of its claim.
pub(crate) fn add_lock(batch: &mut WriteBatch<'_>, index: Index, lock: &Lock<'_>, claim: &Claim) {
    let mut saved = Vec::with_capacity(32 + lock.share.len());
    lock.put(&mut saved);
    for (bytes, part) in saved.chunks(VALUE_BYTES_MAX).zip(0..) {
        batch.put(Cf::Session, &part_key(index, part), bytes);
    }

    for hash in &claim.keys {
        batch.put(Cf::Session, &key(KEY, (*hash).into()), b"");
    }
    Facts::update(batch, |facts| {
        facts.locks += 1;
        facts.is_locked = claim.is_whole;
    });
}

/// A lock as it is saved.
pub(crate) struct SavedLock(Vec<u8>);

impl SavedLock {
    pub(crate) fn of(data: &RegionData, index: Index) -> Option<SavedLock> {
        let parts = (0..).map_while(|part| data.value(Cf::Session, &part_key(index, part)));
        let saved = parts.map(|part| &**part).collect::<Vec<_>>().concat();
        Lock::read(&mut Reader::new(&saved)).is_ok().then_some(SavedLock(saved))
    }

    pub(crate) fn lock(&self) -> Lock<'_> {
        Lock::read(&mut Reader::new(&self.0)).expect("it was checked when it was read")
    }

    /// Removes a lock, and returns it if it was there.
    pub(crate) fn take(batch: &mut WriteBatch<'_>, index: Index) -> Option<SavedLock> {
        let saved = SavedLock::of(batch.data(), index)?;
        let mut part = 0;
        while batch.delete(Cf::Session, &part_key(index, part)) {
            part += 1;
        }

        for hash in Claim::of_lock(&saved.lock()).keys {
            batch.delete(Cf::Session, &key(KEY, hash.into()));
        }
        Facts::update(batch, |facts| {
            facts.locks -= 1;
            facts.is_locked = false;
        });
        Some(saved)
    }
}

/// Returns the share of a lock that is saved in one part.
pub(crate) fn short_share(data: &RegionData, index: Index) -> Option<&[u8]> {
    let saved = data.value(Cf::Session, &part_key(index, 0))?;
    Some(Lock::read(&mut Reader::new(saved)).ok()?.share)
}

/// Returns the indexes of all locks, in ascending order.
pub(crate) fn locks(data: &RegionData) -> Vec<Index> {
    let mut all: Vec<Index> = rows(data, LOCK).map(|(index, _)| index).collect();
    all.dedup();
    all
}

/// Returns the home of each lock in a region.
pub(crate) fn homes(data: &RegionData, region: RegionId) -> Vec<RegionId> {
    let locks = locks(data).into_iter().filter_map(|index| SavedLock::of(data, index));
    locks.map(|saved| saved.lock().home.region().unwrap_or(region)).collect()
}

// ---- Records ----

pub(crate) fn add_record(batch: &mut WriteBatch<'_>, id: Index, verdicts: &[(Ticket, Skips)]) {
    let mut out = Vec::new();
    put_verdicts(&mut out, verdicts);
    batch.put(Cf::Session, &key(RECORD, id), &out);
}

/// Returns the verdicts of a transaction, or none if it has no record.
pub(crate) fn record(data: &RegionData, id: Index) -> Vec<(Ticket, Skips)> {
    let saved = data.value(Cf::Session, &key(RECORD, id));
    saved.and_then(|saved| read_verdicts(&mut Reader::new(saved)).ok()).unwrap_or_default()
}

/// Returns the verdict on a lock of another region, if any record has one.
pub(crate) fn verdict(data: &RegionData, lock: Ticket) -> Option<Skips> {
    let mut verdicts = rows(data, RECORD).flat_map(|(id, _)| record(data, id));
    verdicts.find(|(ticket, _)| *ticket == lock).map(|(_, skips)| skips)
}

pub(crate) fn forget(batch: &mut WriteBatch<'_>, id: Index) {
    batch.delete(Cf::Session, &key(RECORD, id));
}

/// Returns the ids of all records, in ascending order.
pub(crate) fn records(data: &RegionData) -> Vec<Index> {
    rows(data, RECORD).map(|(id, _)| id).collect()
}

// ---- The directory ----

pub(crate) fn read_header(first: &RegionData) -> Result<Header, CodecError> {
    first.value(Cf::Session, HEADER).map_or(Ok(Header::default()), |bytes| Header::decode(bytes))
}

pub(crate) fn read_directory(first: &RegionData) -> Result<Directory, CodecError> {
    let rows: Result<Vec<Row>, _> = rows(first, ROW).map(|(_, row)| Row::decode(row)).collect();
    let mut directory = Directory::of(read_header(first)?, rows?);
    if let Some(zones) = first.get(Cf::Session, ZONES) {
        directory.zones = Zones::decode(&zones)?;
    }
    Ok(directory)
}

/// Writes the header and the zones, and writes or deletes the rows of these regions.
pub(crate) fn write_directory(batch: &mut WriteBatch<'_>, directory: &Directory, ids: &[RegionId]) {
    batch.put(Cf::Session, HEADER, &directory.header.encode());
    match directory.zones == Zones::default() {
        true => batch.delete(Cf::Session, ZONES),
        false => batch.put(Cf::Session, ZONES, &directory.zones.encode()),
    };
    for id in ids {
        match directory.row(*id) {
            Some(row) => batch.put(Cf::Session, &key(ROW, id.0), &row.encode()),
            None => batch.delete(Cf::Session, &key(ROW, id.0)),
        };
    }
}
