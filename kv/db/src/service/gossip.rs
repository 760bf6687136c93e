//! What stores tell each other unasked. The transport only has requests and replies, so these are
//! replies to a request that is never sent.

use bytes::Bytes;
use raftstore::codec::CodecError;
use raftstore::forward::NOTICE_ID;

use super::context::pins::{self, PINS, Pin};
use super::health::beat::Beat;
use super::health::detour::Envelope;
use super::upkeep::timekeeper::notice::Notice;
use crate::command::body::Body;

#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "most are beats, and none is stored")]
pub(super) enum Gossip {
    Beat(Beat),
    Clock(Notice),
    Pins(Vec<Pin>),
    Detour(Envelope),
}

impl Gossip {
    /// Returns `None` for the reply to a real request.
    #[inline]
    pub(super) fn of(id: u64, body: &Bytes) -> Option<Result<Gossip, CodecError>> {
        (id == NOTICE_ID).then(|| match body.first() {
            Some(&PINS) => pins::decode(body).map(Gossip::Pins),
            _ if Body::of(body) == Some(Body::Detour) => Envelope::decode(body).map(Gossip::Detour),
            _ if Beat::is_beat(body) => Beat::decode(body).map(Gossip::Beat),
            _ => Notice::decode(body).map(Gossip::Clock),
        })
    }
}
