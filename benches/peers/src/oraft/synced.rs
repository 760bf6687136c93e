//! openraft's log on disk, in the crate `raft-log`. An append returns at once. The crate's own
//! thread writes and syncs it, together with others that are waiting, and then tells openraft.

use super::{indexes, Entry, Put, T};
use openraft::alias::{LogIdOf, VoteOf};
use openraft::impls::leader_id_adv::LeaderId;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{EntryPayload, LogState, Membership, OptionalSend, RaftLogReader};
use raft_log::api::raft_log_writer::RaftLogWriter;
use raft_log::codeq::{Decode, Encode};
use raft_log::RaftLog;
use std::collections::BTreeSet;
use std::ops::RangeBounds;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};
use tokio::sync::{oneshot, RwLock};

#[derive(Clone)]
pub struct SyncedLog(Arc<RwLock<RaftLog<Stored>>>);

impl SyncedLog {
    /// Opens a log that collects appends for `wait` before each sync. With zero, each append has a
    /// sync of its own.
    pub fn open(dir: &Path, wait: Duration) -> SyncedLog {
        let mut config = raft_log::Config::new(dir.display());
        config.wal.flush_batch_wait = Some(wait);
        SyncedLog(Arc::new(RwLock::new(RaftLog::open(Arc::new(config)).unwrap())))
    }
}

impl RaftLogReader<T> for SyncedLog {
    async fn try_get_log_entries<R>(&mut self, range: R) -> io::Result<Vec<Entry>>
    where
        R: RangeBounds<u64> + Clone + fmt::Debug + OptionalSend,
    {
        let (lo, hi) = indexes(&range);
        let log = self.0.read().await;
        let entry = |(id, Payload(payload))| Entry { log_id: log_id(id), payload };
        log.read(lo, hi.max(lo)).map(|record| record.map(entry)).collect()
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<T>>> {
        let vote = self.0.read().await.log_state().vote().copied();
        Ok(vote.map(|((term, node_id), committed)| VoteOf::<T> {
            leader_id: LeaderId { term, node_id },
            committed,
        }))
    }
}

impl RaftLogStorage<T> for SyncedLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<T>> {
        let log = self.0.read().await;
        Ok(LogState {
            last_purged_log_id: log.log_state().purged().copied().map(log_id),
            last_log_id: log.log_state().last().copied().map(log_id),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<T>) -> io::Result<()> {
        let (done, synced) = oneshot::channel();
        let mut log = self.0.write().await;
        log.save_vote(((vote.leader_id.term, vote.leader_id.node_id), vote.committed))?;
        log.flush(true, Some(OnSync(Box::new(|result| _ = done.send(result)))))?;
        drop(log);
        synced.await.map_err(io::Error::other)?
    }

    async fn append<I>(&mut self, entries: I, done: IOFlushed<T>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut log = self.0.write().await;
        log.append(entries.into_iter().map(|e| (stored_id(e.log_id), Payload(e.payload))))?;
        log.flush(true, Some(OnSync(Box::new(|result| done.io_completed(result)))))
    }

    // The next append syncs the records of these two.

    async fn truncate_after(&mut self, last: Option<LogIdOf<T>>) -> io::Result<()> {
        self.0.write().await.truncate(last.map_or(0, |last| last.index + 1)).map(drop)
    }

    async fn purge(&mut self, upto: LogIdOf<T>) -> io::Result<()> {
        self.0.write().await.purge(stored_id(upto)).map(drop)
    }
}

/// The types in the log's files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Stored;

/// A term and a node, and an index.
type StoredId = ((u64, u64), u64);

impl raft_log::Types for Stored {
    type LogId = StoredId;
    type LogPayload = Payload;
    /// A term and a node, and whether a majority has voted for it.
    type Vote = ((u64, u64), bool);
    type Callback = OnSync;
    type UserData = ();

    fn log_index(id: &StoredId) -> u64 {
        id.1
    }

    fn payload_size(payload: &Payload) -> u64 {
        match &payload.0 {
            EntryPayload::Normal(Put(data)) => data.len() as u64,
            _ => 0,
        }
    }
}

fn stored_id(id: LogIdOf<T>) -> StoredId {
    ((id.leader_id.term, id.leader_id.node_id), id.index)
}

fn log_id(((term, node_id), index): StoredId) -> LogIdOf<T> {
    LogIdOf::<T>::new(LeaderId { term, node_id }, index)
}

struct OnSync(Box<dyn FnOnce(io::Result<()>) + Send>);

impl raft_log::Callback for OnSync {
    fn send(self, result: io::Result<()>) {
        self.0(result);
    }
}

/// On disk: a kind, a length and the bytes. A membership is the ids of its voters, one byte each,
/// since the members never change.
#[derive(Clone, Debug)]
struct Payload(EntryPayload<Put, u64, openraft::EmptyNode>);

const BLANK: u8 = 0;
const PUT: u8 = 1;
const VOTERS: u8 = 2;

impl Encode for Payload {
    fn encode<W: io::Write>(&self, mut to: W) -> io::Result<usize> {
        let (kind, bytes): (u8, &[u8]) = match &self.0 {
            EntryPayload::Blank => (BLANK, &[]),
            EntryPayload::Normal(Put(data)) => (PUT, data),
            EntryPayload::Membership(m) => {
                (VOTERS, &Vec::from_iter(m.voter_ids().map(|id| id as u8)))
            }
        };
        let header = (kind, bytes.len() as u32).encode(&mut to)?;
        to.write_all(bytes)?;
        Ok(header + bytes.len())
    }
}

impl Decode for Payload {
    fn decode<R: io::Read>(mut from: R) -> io::Result<Payload> {
        let (kind, len) = <(u8, u32)>::decode(&mut from)?;
        let mut bytes = vec![0; len as usize];
        from.read_exact(&mut bytes)?;
        Ok(Payload(match kind {
            BLANK => EntryPayload::Blank,
            PUT => EntryPayload::Normal(Put(bytes.into())),
            VOTERS => {
                let voters: BTreeSet<u64> = bytes.into_iter().map(u64::from).collect();
                EntryPayload::Membership(Membership::new_with_defaults(vec![voters], []))
            }
            _ => return Err(io::ErrorKind::InvalidData.into()),
        }))
    }
}
