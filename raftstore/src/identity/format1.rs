//! Reads an identity of format 1, which consists of three files.
//!
//! | file | contents |
//! |---|---|
//! | `store` | `rkvstore`, then the format, store, cluster and generation in 8 bytes each, and a CRC-32 |
//! | `members` | a line with the ids of the founders. Only `raftkv` wrote this file |
//! | `peers` | a line for each store that this one has met: its id, and its generation in hexadecimal |
//!
//! The text files start with the line `raftkv NAME 1`, and end with the CRC-32 of all other lines.
//!
//! [`Claim::new`](super::Claim::new) replaces `store` with one rename, before anything else is
//! written. Programs that only know format 1 refuse the directory from then on, and the other two
//! files are never read again.

use std::collections::BTreeMap;

use super::IdentityError::{self, Damaged};
use super::{ClusterId, MAGIC, Phase, Start, StoreFile};
use crate::disk::{self, Disk};
use crate::region::StoreId;
use crate::wal::{Lsn, segment_id};

const STORE_BYTES: usize = 44;

/// Returns whether the contents of the file `store` have format 1. If the header is damaged, the
/// checksum still shows what it was.
pub(super) fn is_format_of(content: &[u8]) -> bool {
    if content.len() != STORE_BYTES {
        return false;
    }

    let header = [*MAGIC, 1_u64.to_le_bytes()].concat();
    let (fields, checksum) = content.split_at(STORE_BYTES - 4);
    let repaired = [&header, &fields[header.len()..]].concat();
    repaired == fields || crc32fast::hash(&repaired).to_le_bytes() == checksum
}

/// Builds the record from `content`, which is the file `store`, and from the other two files.
///
/// Without the file `members`, the founders are `asked` and all known peers. Returns `None` if the
/// first start ended right after creating `store`.
pub(super) fn read(
    disk: &dyn Disk,
    content: &[u8],
    asked: &[StoreId],
) -> Result<Option<StoreFile>, IdentityError> {
    let (words, checksum) = content.as_chunks::<8>();
    if crc32fast::hash(words.as_flattened()).to_le_bytes() != checksum {
        return Err(Damaged("wrong checksum"));
    }
    let [store, cluster, generation] = [2, 3, 4].map(|at| u64::from_le_bytes(words[at]));

    let members = read_list(disk, "members", parse_members, "the file `members` is invalid")?;
    let peers = read_list(disk, "peers", parse_peers, "the file `peers` is invalid")?;
    let peers = peers.unwrap_or_default();
    let has_log = disk.list()?.iter().any(|name| segment_id(name).is_some());
    let has_started = has_log || !peers.is_empty();
    let founders = match members {
        Some(members) => members,
        None if has_started => asked.iter().chain(peers.keys()).copied().collect(),
        None => return Ok(None),
    };

    let mut record = StoreFile::new(StoreId(store), ClusterId(cluster), generation, &founders);
    let standing = &mut record.standing;
    for (founder, generation) in &mut standing.founders {
        *generation = peers.get(founder).copied().unwrap_or(*generation);
    }

    // Another founder may know fewer generations and be new. If we claimed that the cluster was
    // founded, that store would take itself for an outdated copy.
    let knows_all = standing.founders.values().all(|&generation| generation != 0);
    if knows_all && standing.phase == Phase::New {
        standing.phase = Phase::Prepared;
    }

    // A store with a log but no start would look like an interrupted recovery.
    if has_started {
        record.begin(Start { number: disk.random().max(1), lsn: Lsn(0) });
    }
    Ok(Some(record))
}

/// Verifies and parses a text file, if it exists.
fn read_list<T>(
    disk: &dyn Disk,
    name: &str,
    parse: fn(&str) -> Option<T>,
    invalid: &'static str,
) -> Result<Option<T>, IdentityError> {
    let Some(content) = disk::read(disk, name)? else { return Ok(None) };
    verified_lines(name, &content).and_then(parse).map(Some).ok_or(Damaged(invalid))
}

/// Returns the lines between the heading and the checksum, provided that both are right.
fn verified_lines<'a>(name: &str, content: &'a [u8]) -> Option<&'a str> {
    let (text, checksum) = content.split_last_chunk::<9>()?;
    if format!("{:08x}\n", crc32fast::hash(text)).as_bytes() != checksum {
        return None;
    }
    str::from_utf8(text).ok()?.strip_prefix(&format!("raftkv {name} 1\n"))
}

fn parse_members(line: &str) -> Option<Vec<StoreId>> {
    line.split_whitespace().map(|id| id.parse().ok().map(StoreId)).collect()
}

fn parse_peers(lines: &str) -> Option<BTreeMap<StoreId, u64>> {
    let peer = |line: &str| {
        let (store, generation) = line.split_once(' ')?;
        Some((StoreId(store.parse().ok()?), u64::from_str_radix(generation, 16).ok()?))
    };
    lines.lines().map(peer).collect()
}
