//! Carries requests, replies and gossip [round a cut link](super::links).
//!
//! The stores on the way keep nothing, and never send anything twice. An envelope is
//! [`Body::Detour`], the id of the request, the list of the stores on its way, and the body. That
//! of a request travels as a request, and any other as gossip.
//!
//! This also works if the link is only cut in one direction, and in a cluster that hasn't split.

use bytes::Bytes;
use raftstore::codec::{CodecError, Reader};
use raftstore::forward::{Host, NOTICE_ID};
use raftstore::{Refusal, StoreId};

use super::beat::{put, put_stores, stores};
use crate::command::body::Body;
use crate::machine::KvMachine;

const WHAT: &str = "detour";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Envelope {
    pub(crate) id: u64,
    /// From the sender to the receiver. No store is in it twice.
    pub(crate) way: Vec<StoreId>,
    pub(crate) body: Bytes,
}

impl Envelope {
    /// Returns the next store on the way, or `None` if the envelope has arrived.
    pub(crate) fn after(&self, me: StoreId) -> Option<StoreId> {
        self.way.iter().skip_while(|store| **store != me).nth(1).copied()
    }

    pub(crate) fn pass_request(&self, host: &dyn Host<KvMachine>) -> Result<(), Refusal> {
        let next = self.after(host.store()).ok_or(Refusal::NotLeader { leader: None })?;
        host.request(next, self.id, self.encode())
    }

    pub(crate) fn pass_reply(&self, host: &dyn Host<KvMachine>) {
        if let Some(next) = self.after(host.store()) {
            host.reply(next, NOTICE_ID, self.encode());
        }
    }

    /// Replies on the way that this request has come.
    pub(crate) fn reply(mut self, host: &dyn Host<KvMachine>, body: Bytes) {
        self.way.reverse();
        Envelope { body, ..self }.pass_reply(host);
    }

    fn encode(&self) -> Bytes {
        let mut out = vec![Body::Detour as u8];
        put(&mut out, [self.id]);
        put_stores(&mut out, &self.way);
        out.extend_from_slice(&self.body);
        out.into()
    }

    pub(crate) fn decode(bytes: &Bytes) -> Result<Envelope, CodecError> {
        let from = &mut Reader::new(bytes);
        from.u8(WHAT)?;
        let (id, way) = (from.number(WHAT)?, stores(from)?);

        let has_circle = (0..way.len()).any(|at| way[..at].contains(&way[at]));
        match way.len() < 2 || has_circle {
            true => Err(CodecError::Malformed { what: WHAT }),
            false => Ok(Envelope { id, way, body: bytes.slice_ref(from.rest()) }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::directory::tests::stores;

    #[test]
    fn only_a_way_without_a_circle_is_decoded() {
        for (way, is_valid) in [(&[1, 3, 2][..], true), (&[1, 3, 1], false), (&[], false)] {
            let envelope = Envelope { id: 300, way: stores(way), body: "body".into() };
            assert_eq!(Envelope::decode(&envelope.encode()).ok(), is_valid.then_some(envelope));
        }
    }
}
