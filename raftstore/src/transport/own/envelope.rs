//! The format of a message on a [`Transport`](super::Transport). Numbers are little-endian.
//!
//! A message is one or more envelopes, each followed by its content.
//!
//! | bytes | field |
//! |---|---|
//! | 8 each | the numbers of an [`Envelope`], in the order of its fields |
//! | 4, then 8 each | its receipts |
//! | 4 | CRC-32 of the above |
//! | … | one [frame](crate::transport::frame), or a piece of one |
//!
//! | bytes | piece |
//! |---|---|
//! | 4 | 0, which is never the length of a frame |
//! | 8 | the number of the frame |
//! | 4 each | the length of the frame, and the offset and the length of the piece |
//! | … | the bytes |
//! | 4 | CRC-32 of the piece |

use bytes::{BufMut, Bytes, BytesMut};

use crate::codec::{CodecError, Reader};
use crate::region::StoreId;
use crate::transport::frame::{self, FRAME_BYTES_MAX, FRAME_HEADER_BYTES, Frame};

/// The size of an envelope without receipts.
pub(super) const ENVELOPE_BYTES: usize = 56;
pub(super) const RECEIPT_BYTES: usize = 8;
pub(super) const SIGN_OF_LIFE_BYTES: usize = FRAME_HEADER_BYTES + 13;

/// What a piece adds to its bytes.
pub(super) const PIECE_EXTRA_BYTES: usize = 28;

/// The `floor` of a hello. A store of 0.12.0 sends no pieces to one whose hello has a lower one.
pub(super) const HELLO_FLOOR: u64 = 1;

const WHAT: &str = "an envelope";

#[derive(Debug, Default)]
pub(super) struct Envelope {
    pub(super) from: u64,
    pub(super) from_start: u64,
    /// The receiver's start as the sender knows it, or 0 in a hello that asks for an answer.
    pub(super) to_start: u64,
    /// Names a content that must be taken at most once, and gets a receipt. It is 0 for all others.
    pub(super) number: u64,
    /// The sender no longer repeats the numbers below this.
    pub(super) floor: u64,
    /// The snapshot that the frame belongs to, or 0.
    pub(super) transfer: u64,
    /// The receiver's numbers that have arrived.
    pub(super) receipts: Vec<u64>,
}

#[derive(Debug)]
pub(super) enum Content {
    /// An encoded frame.
    Frame(Bytes),
    Piece(Piece),
}

/// A part of an encoded frame. It lies within the frame.
#[derive(Debug)]
pub(super) struct Piece {
    pub(super) frame_number: u64,
    pub(super) frame_bytes: usize,
    pub(super) offset: usize,
    pub(super) bytes: Bytes,
}

impl Envelope {
    pub(super) fn sender(&self) -> StoreId {
        StoreId(self.from)
    }

    pub(super) fn len_with(&self, content: &Content) -> usize {
        ENVELOPE_BYTES + RECEIPT_BYTES * self.receipts.len() + content.len()
    }

    pub(super) fn encode(&self, content: &Content, out: &mut Vec<u8>) {
        let Envelope { from, from_start, to_start, number, floor, transfer, receipts } = self;
        summed(out, |out| {
            for field in [from, from_start, to_start, number, floor, transfer] {
                out.put_u64_le(*field);
            }
            out.put_u32_le(receipts.len() as u32);
            receipts.iter().for_each(|number| out.put_u64_le(*number));
        });

        match content {
            Content::Frame(frame) => out.put_slice(frame),
            Content::Piece(piece) => summed(out, |out| piece.encode(out)),
        }
    }

    /// Decodes the next envelope of a message. A frame has yet to pass [`decode_frame`].
    pub(super) fn decode(input: &mut Reader<'_>) -> Result<(Envelope, Content), CodecError> {
        let envelope = checked(input, |input| {
            Ok(Envelope {
                from: input.u64(WHAT)?,
                from_start: input.u64(WHAT)?,
                to_start: input.u64(WHAT)?,
                number: input.u64(WHAT)?,
                floor: input.u64(WHAT)?,
                transfer: input.u64(WHAT)?,
                receipts: (0..input.u32(WHAT)?)
                    .map(|_| input.u64(WHAT))
                    .collect::<Result<_, _>>()?,
            })
        })?;

        let content = match Reader::new(input.rest()).u32(WHAT)? as usize {
            0 => Content::Piece(checked(input, Piece::decode)?),
            len => {
                let frame = input.bytes(len.saturating_add(FRAME_HEADER_BYTES), WHAT)?;
                Content::Frame(input.share(frame))
            }
        };
        Ok((envelope, content))
    }
}

impl Content {
    pub(super) fn sign_of_life() -> Content {
        Content::Frame(encoded(frame::encode_sign_of_life))
    }

    pub(super) fn len(&self) -> usize {
        match self {
            Content::Frame(frame) => frame.len(),
            Content::Piece(piece) => PIECE_EXTRA_BYTES + piece.bytes.len(),
        }
    }
}

impl Piece {
    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u32_le(0);
        out.put_u64_le(self.frame_number);
        for field in [self.frame_bytes, self.offset, self.bytes.len()] {
            out.put_u32_le(field as u32);
        }
        out.put_slice(&self.bytes);
    }

    fn decode(input: &mut Reader<'_>) -> Result<Piece, CodecError> {
        input.u32(WHAT)?;
        let frame_number = input.u64(WHAT)?;
        let (frame_bytes, offset, len) = (input.u32(WHAT)?, input.u32(WHAT)?, input.u32(WHAT)?);
        if frame_bytes as usize > FRAME_HEADER_BYTES + FRAME_BYTES_MAX
            || offset.saturating_add(len) > frame_bytes
        {
            return Err(CodecError::invalid("length of a frame in pieces", frame_bytes));
        }

        let bytes = input.bytes(len as usize, WHAT)?;
        let (frame_bytes, offset) = (frame_bytes as usize, offset as usize);
        Ok(Piece { frame_number, frame_bytes, offset, bytes: input.share(bytes) })
    }
}

pub(super) fn encoded(encode: impl FnOnce(&mut BytesMut)) -> Bytes {
    let mut out = BytesMut::new();
    encode(&mut out);
    out.freeze()
}

pub(super) fn decode_frame(frame: &Bytes) -> Result<Frame, CodecError> {
    let mut input = Reader::shared(frame);
    let (len, sum) = (input.u32(WHAT)?, input.u32(WHAT)?);
    let content = input.bytes(len as usize, WHAT)?;
    frame::decode_frame(input.share(content), sum)
}

/// Appends the CRC-32 of what `encode` writes.
fn summed(out: &mut Vec<u8>, encode: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    encode(out);
    let sum = crc32fast::hash(&out[start..]);
    out.put_u32_le(sum);
}

/// Checks the CRC-32 that follows what `decode` reads.
fn checked<'a, T>(
    input: &mut Reader<'a>,
    decode: impl FnOnce(&mut Reader<'a>) -> Result<T, CodecError>,
) -> Result<T, CodecError> {
    let all = input.rest();
    let value = decode(input)?;
    let sum = crc32fast::hash(&all[..all.len() - input.rest().len()]);
    if input.u32(WHAT)? == sum { Ok(value) } else { Err(CodecError::Checksum { what: WHAT }) }
}
