//! The format of a message on a [`Transport`](super::Transport). Numbers are little-endian.
//!
//! | bytes | field |
//! |---|---|
//! | 8 each | the numbers of an [`Envelope`], in the order of its fields |
//! | 4, then 8 each | its receipts |
//! | 4 | CRC-32 of the above |
//! | … | one [frame](crate::transport::frame) |

use bytes::{BufMut, Bytes};

use crate::codec::{CodecError, Reader};
use crate::region::StoreId;
use crate::transport::frame::{self, Frame};

#[derive(Debug, Default)]
pub(super) struct Envelope {
    pub(super) from: u64,
    pub(super) from_start: u64,
    /// The receiver's start as the sender knows it, or 0 in a hello that asks for an answer.
    pub(super) to_start: u64,
    /// Counts the frames that must arrive at most once, from 1. It is 0 for all others.
    pub(super) number: u64,
    /// The sender no longer repeats the numbers below this.
    pub(super) floor: u64,
    /// The snapshot that the frame belongs to, or 0.
    pub(super) transfer: u64,
    /// The receiver's numbers that have arrived.
    pub(super) receipts: Vec<u64>,
}

impl Envelope {
    pub(super) fn sender(&self) -> StoreId {
        StoreId(self.from)
    }

    pub(super) fn encode(&self, frame: &[u8]) -> Vec<u8> {
        let Envelope { from, from_start, to_start, number, floor, transfer, receipts } = self;
        let mut out = Vec::with_capacity(56 + 8 * receipts.len() + frame.len());
        for field in [from, from_start, to_start, number, floor, transfer] {
            out.put_u64_le(*field);
        }
        out.put_u32_le(receipts.len() as u32);
        receipts.iter().for_each(|number| out.put_u64_le(*number));
        out.put_u32_le(crc32fast::hash(&out));
        out.put_slice(frame);
        out
    }

    pub(super) fn decode(message: &Bytes) -> Result<(Envelope, Frame), CodecError> {
        const WHAT: &str = "an envelope";
        let mut input = Reader::shared(message);
        let envelope = Envelope {
            from: input.u64(WHAT)?,
            from_start: input.u64(WHAT)?,
            to_start: input.u64(WHAT)?,
            number: input.u64(WHAT)?,
            floor: input.u64(WHAT)?,
            transfer: input.u64(WHAT)?,
            receipts: (0..input.u32(WHAT)?).map(|_| input.u64(WHAT)).collect::<Result<_, _>>()?,
        };
        let sum = crc32fast::hash(&message[..message.len() - input.rest().len()]);
        if input.u32(WHAT)? != sum {
            return Err(CodecError::Checksum { what: WHAT });
        }

        let (len, sum) = (input.u32(WHAT)?, input.u32(WHAT)?);
        let content = input.bytes(len as usize, WHAT)?;
        Ok((envelope, frame::decode_frame(input.share(content), sum)?))
    }
}
