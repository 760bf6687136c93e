//! What stores tell each other unasked. The transport only has requests and replies, so these are
//! replies to a request that is never sent.

use raftstore::codec::CodecError;
use raftstore::forward::NOTICE_ID;

use super::context::beat::Beat;
use super::upkeep::timekeeper::notice::Notice;

#[derive(Debug)]
pub(super) enum Bulletin {
    Census(Beat),
    Clock(Notice),
}

impl Bulletin {
    /// Returns `None` for the reply to a real request.
    #[inline]
    pub(super) fn of(id: u64, body: &[u8]) -> Option<Result<Bulletin, CodecError>> {
        (id == NOTICE_ID).then(|| match Beat::is_beat(body) {
            true => Beat::decode(body).map(Bulletin::Census),
            false => Notice::decode(body).map(Bulletin::Clock),
        })
    }
}
