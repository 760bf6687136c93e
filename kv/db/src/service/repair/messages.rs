//! What the store that runs a repair asks of each survivor, and what it gets back.
//!
//! Both are their fields in order, and each list but the last starts with its length. A question follows [`Body::Repair`].
//!
//! The reports of unopened replicas come in results of another kind, and so does [`Tail::plain`] for each open one.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raft::LogId;
use raftstore::codec::{CodecError, Reader, put_log_id, put_number, put_string};
use raftstore::store::repair::{Repair, Report};
use raftstore::store::tail::Tail;
use raftstore::{RegionId, StoreId};

use crate::command::body::Body;
use crate::command::{OpResult, Response, VALUE_BYTES_MAX};
use crate::directory::Directory;

const WHAT: &str = "message of a repair";

pub(super) struct Question {
    /// The forwarder falls back on the leader, which must not answer in this store's place.
    pub(super) to: StoreId,
    pub(super) fence: BTreeSet<StoreId>,
    pub(super) orders: Vec<Repair>,
    /// The entries to take for committed.
    pub(super) commits: Vec<(RegionId, LogId)>,
}

/// All that one survivor has.
#[derive(Debug, Default)]
pub(super) struct Inventory {
    /// Differs after each restart.
    pub(super) start: u64,
    /// The checksum of its directory.
    pub(super) directory: u64,
    pub(super) fenced: BTreeSet<StoreId>,
    /// The stores of which it has any sign of life.
    pub(super) heard: BTreeSet<StoreId>,
    pub(super) replicas: Vec<Replica>,
    /// The stores that it has ever met, even if its table lacks them.
    pub(super) met: BTreeSet<StoreId>,
    /// The addresses at which TLS hides whether a store answers.
    pub(super) hidden: BTreeMap<StoreId, String>,
}

#[derive(Debug)]
pub(super) struct Replica {
    pub(super) report: Report,
    /// False for the data of a split that the store's own directory has no row for.
    pub(super) is_open: bool,
    pub(super) is_retired: bool,
    /// The regions that decide about its locks.
    pub(super) homes: BTreeSet<RegionId>,
    /// `None` unless it is open.
    pub(super) tail: Option<Tail>,
    /// The region that it has split off last.
    pub(super) last_child: Option<RegionId>,
}

impl Replica {
    pub(super) fn unopened(report: Report) -> Replica {
        let homes = BTreeSet::new();
        Replica { report, is_open: false, is_retired: false, homes, tail: None, last_child: None }
    }

    /// Returns whether a store with this directory keeps the replica.
    pub(super) fn is_named(&self, directory: &Directory) -> bool {
        let Report { region, peer, .. } = &self.report;
        let mut peers = directory.row(region.id).into_iter().flat_map(|row| &row.peers);
        region.id == RegionId::FIRST || peers.any(|it| it.id == *peer)
    }
}

impl Question {
    pub(super) fn new(to: StoreId) -> Question {
        Question { to, fence: BTreeSet::new(), orders: Vec::new(), commits: Vec::new() }
    }

    pub(super) fn encode(&self) -> Bytes {
        let mut out = vec![Body::Repair as u8];
        put_number(&mut out, self.to.0);
        put_ids(&mut out, self.fence.iter().map(|id| id.0));
        put_number(&mut out, self.orders.len() as u64);
        self.orders.iter().for_each(|order| order.put(&mut out));
        for (region, entry) in &self.commits {
            put_number(&mut out, region.0);
            put_log_id(&mut out, *entry);
        }
        out.into()
    }

    pub(super) fn decode(body: &[u8]) -> Result<Question, CodecError> {
        let from = &mut Reader::new(&body[1..]);
        let mut question = Question::new(StoreId(from.number(WHAT)?));
        question.fence = read_ids(from, StoreId)?;
        for _ in 0..from.count(1, WHAT)? {
            question.orders.push(Repair::read(from)?);
        }
        while !from.rest().is_empty() {
            question.commits.push((RegionId(from.number(WHAT)?), from.log_id(WHAT)?));
        }
        Ok(question)
    }
}

impl Inventory {
    pub(super) fn wrap(&self) -> Response {
        let (open, unopened): (Vec<_>, Vec<_>) = self.replicas.iter().partition(|it| it.is_open);

        let out = &mut Vec::new();
        put_number(out, self.start);
        put_number(out, self.directory);
        put_ids(out, self.fenced.iter().map(|id| id.0));
        put_ids(out, self.heard.iter().map(|id| id.0));
        put_number(out, open.len() as u64);
        for Replica { report, is_retired, homes, .. } in &open {
            report.put(out);
            out.push(u8::from(*is_retired));
            put_ids(out, homes.iter().map(|id| id.0));
        }

        for Replica { tail, last_child, .. } in &open {
            tail.expect("an open replica has a tail").put(out);
            put_number(out, last_child.map_or(0, |id| id.0));
        }
        put_ids(out, self.met.iter().map(|id| id.0));
        for (store, address) in &self.hidden {
            put_number(out, store.0);
            put_string(out, address.as_bytes());
        }

        let value = |part| OpResult::Value(Some(Bytes::copy_from_slice(part)));
        let mut results = Vec::from_iter(out.chunks(VALUE_BYTES_MAX).map(value));
        results.extend(open.iter().filter_map(|it| Some(OpResult::Count(it.tail?.plain))));
        for replica in unopened {
            let mut report = Vec::new();
            replica.report.put(&mut report);
            results.push(OpResult::Deleted { existed: true, old: Some(report.into()) });
        }
        Response { results }
    }

    pub(super) fn of(response: Response) -> Result<Inventory, CodecError> {
        let (mut bytes, mut unopened, mut plain) = (Vec::new(), Vec::new(), Vec::new());
        for result in response.results {
            match result {
                OpResult::Value(Some(part)) => bytes.extend_from_slice(&part),
                OpResult::Deleted { old: Some(report), .. } => {
                    unopened.push(Replica::unopened(Report::read(&mut Reader::new(&report))?));
                }
                OpResult::Count(entries) => plain.push(entries),
                _ => {}
            }
        }

        let replica = |from: &mut Reader<'_>| {
            Ok(Replica {
                report: Report::read(from)?,
                is_open: true,
                is_retired: from.flag(WHAT)?,
                homes: read_ids(from, RegionId)?,
                tail: None,
                last_child: None,
            })
        };
        let from = &mut Reader::new(&bytes);
        let mut inventory = Inventory {
            start: from.number(WHAT)?,
            directory: from.number(WHAT)?,
            fenced: read_ids(from, StoreId)?,
            heard: read_ids(from, StoreId)?,
            replicas: (0..from.count(1, WHAT)?)
                .map(|_| replica(from))
                .collect::<Result<_, CodecError>>()?,
            ..Inventory::default()
        };

        let mut plain = plain.into_iter();
        for replica in &mut inventory.replicas {
            let tail = replica.tail.insert(Tail::read(from, &replica.report)?);
            tail.plain = plain.next().unwrap_or(0);
            replica.last_child = Some(RegionId(from.number(WHAT)?)).filter(|id| id.0 != 0);
        }
        inventory.replicas.extend(unopened);
        inventory.met = read_ids(from, StoreId)?;
        while !from.rest().is_empty() {
            let store = StoreId(from.number(WHAT)?);
            let address = from.string(usize::MAX, WHAT)?;
            inventory.hidden.insert(store, address.escape_ascii().to_string());
        }
        Ok(inventory)
    }
}

fn put_ids(out: &mut Vec<u8>, ids: impl ExactSizeIterator<Item = u64>) {
    put_number(out, ids.len() as u64);
    ids.for_each(|id| put_number(out, id));
}

fn read_ids<T: Ord>(from: &mut Reader<'_>, id: fn(u64) -> T) -> Result<BTreeSet<T>, CodecError> {
    (0..from.count(1, WHAT)?).map(|_| from.number(WHAT).map(id)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_have_the_bytes_of_version_13() {
        // Start 7, checksum 9, no fence, store 2 heard, no replica, store 4 met, store 3 hidden.
        let bytes = [&[7, 9, 0, 1, 2, 0, 1, 4, 3, 3][..], b"a:1"].concat();
        let response = Response { results: vec![OpResult::Value(Some(bytes.into()))] };
        let inventory = Inventory::of(response.clone()).unwrap();
        assert_eq!(
            [&inventory.heard, &inventory.met],
            [&[StoreId(2)].into(), &[StoreId(4)].into()]
        );
        assert_eq!((inventory.hidden[&StoreId(3)].as_str(), inventory.wrap()), ("a:1", response));

        assert_eq!(Question::new(StoreId(2)).encode()[1..], [2, 0, 0]);
    }
}
