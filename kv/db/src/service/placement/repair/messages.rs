//! What the store that runs a repair asks of each survivor, and what it gets back.
//!
//! Both are their fields in order, and a list starts with its length. A question follows [`Body::Repair`].

use std::collections::BTreeSet;

use bytes::Bytes;
use raftstore::codec::{CodecError, Reader, put_number};
use raftstore::store::internal::{Repair, Report};
use raftstore::{RegionId, StoreId};

use crate::command::body::Body;
use crate::command::{OpResult, Response, VALUE_BYTES_MAX};

const WHAT: &str = "message of a repair";

pub(super) struct Question {
    /// The forwarder falls back on the leader, which must not answer in this store's place.
    pub(super) to: StoreId,
    pub(super) fence: BTreeSet<StoreId>,
    pub(super) orders: Vec<Repair>,
}

/// All that one survivor has.
#[derive(Debug)]
pub(super) struct Inventory {
    /// Differs after each restart.
    pub(super) start: u64,
    /// The checksum of its directory.
    pub(super) directory: u64,
    pub(super) fenced: BTreeSet<StoreId>,
    /// The stores that aren't silent.
    pub(super) heard: BTreeSet<StoreId>,
    pub(super) replicas: Vec<Replica>,
}

#[derive(Debug)]
pub(super) struct Replica {
    pub(super) report: Report,
    pub(super) is_retired: bool,
    /// The regions that decide about its locks.
    pub(super) homes: BTreeSet<RegionId>,
}

impl Question {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = vec![Body::Repair as u8];
        put_number(&mut out, self.to.0);
        put_ids(&mut out, self.fence.iter().map(|id| id.0));
        put_number(&mut out, self.orders.len() as u64);
        self.orders.iter().for_each(|order| order.put(&mut out));
        out.into()
    }

    pub(super) fn decode(body: &[u8]) -> Result<Question, CodecError> {
        let from = &mut Reader::new(&body[1..]);
        Ok(Question {
            to: StoreId(from.number(WHAT)?),
            fence: read_ids(from, StoreId)?,
            orders: (0..from.count(1, WHAT)?)
                .map(|_| Repair::read(from))
                .collect::<Result<_, _>>()?,
        })
    }
}

impl Inventory {
    pub(super) fn wrap(&self) -> Response {
        let out = &mut Vec::new();
        put_number(out, self.start);
        put_number(out, self.directory);
        put_ids(out, self.fenced.iter().map(|id| id.0));
        put_ids(out, self.heard.iter().map(|id| id.0));
        put_number(out, self.replicas.len() as u64);
        for Replica { report, is_retired, homes } in &self.replicas {
            report.put(out);
            out.push(u8::from(*is_retired));
            put_ids(out, homes.iter().map(|id| id.0));
        }

        let value = |part| OpResult::Value(Some(Bytes::copy_from_slice(part)));
        Response { results: out.chunks(VALUE_BYTES_MAX).map(value).collect() }
    }

    pub(super) fn of(response: Response) -> Result<Inventory, CodecError> {
        let value = |result| if let OpResult::Value(part) = result { part } else { None };
        let bytes = Vec::from_iter(response.results.into_iter().filter_map(value)).concat();

        let replica = |from: &mut Reader<'_>| {
            Ok(Replica {
                report: Report::read(from)?,
                is_retired: from.flag(WHAT)?,
                homes: read_ids(from, RegionId)?,
            })
        };
        let from = &mut Reader::new(&bytes);
        Ok(Inventory {
            start: from.number(WHAT)?,
            directory: from.number(WHAT)?,
            fenced: read_ids(from, StoreId)?,
            heard: read_ids(from, StoreId)?,
            replicas: (0..from.count(1, WHAT)?).map(|_| replica(from)).collect::<Result<_, _>>()?,
        })
    }
}

fn put_ids(out: &mut Vec<u8>, ids: impl ExactSizeIterator<Item = u64>) {
    put_number(out, ids.len() as u64);
    ids.for_each(|id| put_number(out, id));
}

fn read_ids<T: Ord>(from: &mut Reader<'_>, id: fn(u64) -> T) -> Result<BTreeSet<T>, CodecError> {
    (0..from.count(1, WHAT)?).map(|_| from.number(WHAT).map(id)).collect()
}
