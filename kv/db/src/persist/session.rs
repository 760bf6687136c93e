//! The value that is saved for a [session](crate::machine::sessions).

use bytes::Bytes;
use raft::Index;
use raftstore::codec::{self, CodecError, Reader};

pub const RESPONSE_BYTES_KEPT: usize = 1024;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SessionEntry {
    /// The index of its last command.
    pub(crate) used: Index,
    /// The number of the last command, or 0 if there was none.
    pub(crate) sequence: u64,
    /// The response to the last command (`None` if it was too large).
    pub(crate) response: Option<Bytes>,
}

impl SessionEntry {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(16 + self.response.as_ref().map_or(0, Bytes::len));
        codec::put_number(&mut out, self.used);
        codec::put_number(&mut out, self.sequence);
        codec::put_optional(&mut out, self.response.as_deref());
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<SessionEntry, CodecError> {
        const WHAT: &str = "session";
        let mut from = Reader::new(bytes);
        let (used, sequence) = (from.number(WHAT)?, from.number(WHAT)?);
        let response = from.optional(RESPONSE_BYTES_KEPT, WHAT)?.map(Bytes::copy_from_slice);
        from.end(WHAT)?;
        Ok(SessionEntry { used, sequence, response })
    }
}
