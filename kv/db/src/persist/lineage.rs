//! Finds a file `store` that is older than the `raftkv recover` of the data beside it.
//!
//! Such a store would pass the handshakes of its old cluster, while its data makes it the only
//! voter. Releases up to 0.5.0 left that file as `store.old`, and no mark in the data. So we look for
//! members that no changes could have made of the founders. Only proofs count, since a cluster may
//! also have shrunk to one store.
//!
//! For the founder with the highest id, the proof can be missing once the log has been compacted or
//! restored.

use raft::EntryKind;
use raftstore::command::{Command, CommandKind};
use raftstore::wal::{LogReadError, LogReader, Recovered};
use raftstore::{Peer, RecoveredRegion, Region, StoreId};

/// The log is read in pieces of this size.
const READ_BYTES: u64 = 4 << 20;

/// Returns true if the first region can't stem from the founders that the file `store` names.
pub(crate) fn has_other_founders(
    founders: &[StoreId],
    recovered: &Recovered,
    reader: &LogReader,
    first: &RecoveredRegion,
) -> Result<bool, LogReadError> {
    let (origin, region) = (Region::first(founders), &first.region);

    // Exactly the founders have no first start, and ids are never used again.
    let is_founder = |peer: &&Peer| origin.peer_on(peer.store).is_some();
    let is_misplaced = |peer: &Peer| is_founder(&peer) != (peer.start == 0);
    if region.peers.iter().any(is_misplaced) || region.next_store < origin.next_store {
        return Ok(true);
    }

    // The recovery of the highest founder looks as if the others had left. But it counts as a
    // single change, which can only remove one voter (T§4.1), and it has no entry in the log.
    let staying = region.peers.iter().filter(is_founder).count();
    let gone = origin.peers.len() - staying;
    if gone == 0 || staying > 1 {
        return Ok(false);
    }
    let conf_ver = region.epoch.conf_ver;
    let is_too_low = gone > 1 && conf_ver <= origin.epoch.conf_ver + 1;
    Ok(is_too_low
        || conf_ver_max(recovered, reader, &origin, first)?.is_some_and(|max| max < conf_ver))
}

/// Returns the highest `conf_ver` that the log can explain, or `None` if it doesn't tell.
fn conf_ver_max(
    recovered: &Recovered,
    reader: &LogReader,
    origin: &Region,
    first: &RecoveredRegion,
) -> Result<Option<u64>, LogReadError> {
    let log = recovered.groups.get(&origin.id);
    let Some(log) = log.filter(|log| first.applied.index <= log.last) else { return Ok(None) };
    let compacted = log.compacted.index;

    // A leader only compacts what it has applied, so the epoch of that command includes the
    // changes that are no longer in the log.
    let covers_start = |command: &Command<'_>| {
        command.kind == CommandKind::CompactLog
            && command.compact_index().is_ok_and(|index| index >= compacted)
    };
    let mut at_start = (compacted == 0).then_some(origin.epoch.conf_ver);
    let (mut changes, mut next) = (0, compacted + 1);
    while next <= first.applied.index {
        let entries = reader.entries(origin.id, next..first.applied.index + 1, READ_BYTES)?;
        for entry in entries.iter().map(|it| it.entry) {
            next += 1;
            if entry.kind != EntryKind::Normal {
                changes += 1;
            } else if at_start.is_none() {
                let compaction = Command::decode(&entry.data).ok().filter(covers_start);
                at_start = compaction.map(|command| command.epoch.conf_ver);
            }
        }
    }
    Ok(at_start.map(|conf_ver| conf_ver + changes))
}
