//! The protocol between stores.
//!
//! Connections are unidirectional. The store that opens one sends a [`Hello`] to introduce itself
//! and to name the store it expects, and the other side either responds with its own or refuses.
//! After that, there can be any number of frames.
//!
//! | bytes | frame |
//! |---|---|
//! | 4 | length of the kind and content, up to [`FRAME_BYTES_MAX`] |
//! | 4 | CRC-32 of the kind and content |
//! | 1 | kind |
//! | … | content |
//!
//! | kind | content |
//! |---|---|
//! | 1 hello | magic (8), [`Hello`]; newer versions may have more fields at the end |
//! | 2 refusal | the reason, as text |
//! | 3 Raft messages | the last durable record of the sender's log (8), number of messages (4), messages ([`crate::codec::message`]); serves as a keepalive if there are none |
//! | 4 request | id (8), body |
//! | 5 reply | id (8), body |
//! | 6 snapshot | an InstallSnapshot message without data; the data follows in pieces |
//! | 7 piece | a chunk of the snapshot's data |
//! | 8 end | the total size of all pieces (8), their CRC-32 (4) |
//! | 9 verdict | sent by the receiver: 1 if the snapshot is durable, 0 if the transfer failed |
//!
//! Snapshots use separate connections, so that they don't delay other messages.

use bytes::{BufMut, Bytes, BytesMut};

use crate::codec::message::{PeerMessage, decode_message, encode_message};
use crate::codec::{CodecError, Reader};
use crate::identity::Hello;
use crate::ids::Lsn;

/// Must accommodate any message.
pub const FRAME_BYTES_MAX: usize = 32 << 20;

/// Limit for the first frame, since the peer hasn't been identified yet.
pub const HELLO_BYTES_MAX: usize = 4096;

/// The length and the checksum.
pub const FRAME_HEADER_BYTES: usize = 8;

/// Limit for the body of a request or reply.
pub const SERVICE_BYTES_MAX: usize = 24 << 20;

pub const PIECE_BYTES_MAX: usize = FRAME_BYTES_MAX - 1;

const MAGIC: &[u8; 8] = b"raftkv\r\n";

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Frame {
    /// First in either direction.
    Hello(Hello),
    Refusal(String),
    /// Along with the last durable record of the sender's log.
    Raft(Lsn, Vec<PeerMessage>),
    Request {
        /// Repeated in the reply.
        id: u64,
        body: Bytes,
    },
    Reply {
        id: u64,
        body: Bytes,
    },
    Snapshot(PeerMessage),
    Piece(Bytes),
    End {
        bytes: u64,
        /// CRC-32 of the entire snapshot.
        crc: u32,
    },
    /// Whether the entire snapshot is on disk.
    Verdict(bool),
}

pub fn encode_hello(hello: &Hello, out: &mut BytesMut) {
    let mut content = Vec::new();
    hello.encode(&mut content);
    framed(out, 1, |out| {
        out.put_slice(MAGIC);
        out.put_slice(&content);
    });
}

pub fn encode_refusal(why: &str, out: &mut BytesMut) {
    framed(out, 2, |out| out.put_slice(why.as_bytes()));
}

/// Encodes Raft messages as one or more frames. `durable` is the last record of the local log that
/// is on disk.
pub fn encode_messages(durable: Lsn, messages: &[PeerMessage], out: &mut BytesMut) {
    const TARGET: usize = 1 << 20;
    let mut rest = messages;
    while !rest.is_empty() {
        let mut bytes = 0;
        let fits = rest.iter().take_while(|message| {
            let before = bytes;
            bytes += message.size_hint();
            before == 0 || bytes <= TARGET
        });
        let (now, later) = rest.split_at(fits.count());
        framed(out, 3, |out| {
            out.put_u64_le(durable.0);
            out.put_u32_le(now.len() as u32);
            now.iter().for_each(|message| encode_message(message, out));
        });
        rest = later;
    }
}

pub fn encode_sign_of_life(out: &mut BytesMut) {
    framed(out, 3, |out| {
        out.put_u64_le(0);
        out.put_u32_le(0);
    });
}

pub fn encode_request(id: u64, body: &[u8], out: &mut BytesMut) {
    framed(out, 4, |out| {
        out.put_u64_le(id);
        out.put_slice(body);
    });
}

pub fn encode_reply(id: u64, body: &[u8], out: &mut BytesMut) {
    framed(out, 5, |out| {
        out.put_u64_le(id);
        out.put_slice(body);
    });
}

pub fn encode_snapshot(message: &PeerMessage, out: &mut BytesMut) {
    framed(out, 6, |out| encode_message(message, out));
}

/// Encodes a part of a snapshot's data, up to [`PIECE_BYTES_MAX`].
pub fn encode_piece(piece: &[u8], out: &mut BytesMut) {
    framed(out, 7, |out| out.put_slice(piece));
}

pub fn encode_end(bytes: u64, crc: u32, out: &mut BytesMut) {
    framed(out, 8, |out| {
        out.put_u64_le(bytes);
        out.put_u32_le(crc);
    });
}

pub fn encode_verdict(has_it: bool, out: &mut BytesMut) {
    framed(out, 9, |out| out.put_u8(u8::from(has_it)));
}

fn framed(out: &mut BytesMut, kind: u8, content: impl FnOnce(&mut BytesMut)) {
    let start = out.len();
    out.put_slice(&[0; FRAME_HEADER_BYTES]);
    out.put_u8(kind);
    content(out);
    let body = start + FRAME_HEADER_BYTES;
    let len = out.len() - body;
    assert!(len <= FRAME_BYTES_MAX, "every message fits into a frame");
    let sum = crc32fast::hash(&out[body..]);
    out[start..start + 4].copy_from_slice(&(len as u32).to_le_bytes());
    out[start + 4..body].copy_from_slice(&sum.to_le_bytes());
}

/// Decodes the length and checksum of a frame. Fails if it's empty or larger than `max`.
pub fn decode_header(
    header: [u8; FRAME_HEADER_BYTES],
    max: usize,
) -> Result<(usize, u32), CodecError> {
    let mut input = Reader::new(&header);
    let len = input.u32("length of a frame")?;
    let sum = input.u32("checksum of a frame")?;
    match len as usize {
        0 => Err(CodecError::invalid("length of a frame", len)),
        len if len > max => {
            let (value, max) = (len as u64, max as u64);
            Err(CodecError::TooLarge { what: "length of a frame", value, max })
        }
        len => Ok((len, sum)),
    }
}

/// Decodes a frame without copying the payloads.
pub fn decode_frame(content: Bytes, sum: u32) -> Result<Frame, CodecError> {
    if crc32fast::hash(&content) != sum {
        return Err(CodecError::Checksum { what: "a frame" });
    }
    let mut input = Reader::shared(&content);
    let kind = input.u8("kind of a frame")?;
    let frame = match kind {
        1 => return decode_hello(&mut input).map(Frame::Hello),
        2 => {
            let why = input.bytes(input.rest().len(), "refusal")?;
            Frame::Refusal(String::from_utf8_lossy(why).into_owned())
        }
        3 => {
            let durable = Lsn(input.u64("last durable record")?);
            // Don't preallocate, since the count can't be trusted.
            let count = input.u32("number of messages")?;
            let messages = (0..count).map(|_| decode_message(&mut input));
            Frame::Raft(durable, messages.collect::<Result<_, _>>()?)
        }
        4 | 5 => {
            let id = input.u64("id of a request")?;
            let body = input.bytes(input.rest().len(), "body of a request")?;
            let body = input.share(body);
            if kind == 4 { Frame::Request { id, body } } else { Frame::Reply { id, body } }
        }
        6 => Frame::Snapshot(decode_message(&mut input)?),
        7 => {
            let piece = input.bytes(input.rest().len(), "piece of a snapshot")?;
            Frame::Piece(input.share(piece))
        }
        8 => Frame::End { bytes: input.u64("end of a snapshot")?, crc: input.u32("its checksum")? },
        9 => Frame::Verdict(input.flag("verdict")?),
        _ => return Err(CodecError::invalid("kind of a frame", kind)),
    };
    input.end("a frame")?;
    Ok(frame)
}

fn decode_hello(input: &mut Reader<'_>) -> Result<Hello, CodecError> {
    if input.bytes(MAGIC.len(), "handshake")? != &MAGIC[..] {
        return Err(CodecError::invalid("magic of a handshake", 0u32));
    }
    Hello::decode(input)
}

#[cfg(test)]
mod tests {
    use raft::{Body, Entry, LogId, Message, NodeId, Run};

    use super::*;
    use crate::identity::{Phase, Settings, Standing, Start};
    use crate::region::{Epoch, RegionId, StoreId};

    fn hello() -> Hello {
        let start = Start { number: 5, lsn: Lsn(300) };
        let standing = Standing {
            phase: Phase::Founded,
            founders: [(StoreId(1), 4), (StoreId(2), 6)].into(),
            starts: vec![start],
            ..Standing::default()
        };
        Hello {
            settings: Settings { newest: 7, election_ms: 500, has_leases: true },
            oldest: 6,
            from: StoreId(1),
            to: StoreId(2),
            standing,
            remembered: Some(start),
            has_left: true,
            address: "a:1".to_owned(),
            others: [(StoreId(3), "c:1".to_owned())].into(),
        }
    }

    fn message(payload: usize) -> PeerMessage {
        let node = |id| NodeId::new(id).expect("not zero");
        let run = Run::new(1, 1, vec![Entry::normal(vec![7; payload].into())]).expect("not empty");
        let body = Body::AppendEntries { prev: LogId::ZERO, entries: run.into(), commit: 0 };
        let message = Message { from: node(1), to: node(2), term: 1, body };
        PeerMessage { region: RegionId(1), epoch: Epoch::default(), room: u64::MAX, message }
    }

    fn frames(mut data: Bytes) -> Result<Vec<Frame>, CodecError> {
        let mut frames = Vec::new();
        while !data.is_empty() {
            let header = data.split_to(FRAME_HEADER_BYTES);
            let header = header[..].try_into().expect("eight bytes");
            let (len, sum) = decode_header(header, FRAME_BYTES_MAX)?;
            if len > data.len() {
                return Err(CodecError::Truncated { what: "frame" });
            }
            frames.push(decode_frame(data.split_to(len), sum)?);
        }
        Ok(frames)
    }

    #[test]
    fn frames_round_trip() {
        let mut out = BytesMut::new();
        encode_hello(&hello(), &mut out);
        assert!(out.len() <= HELLO_BYTES_MAX);
        encode_refusal("no", &mut out);
        encode_messages(Lsn(7), &[message(3), message(0)], &mut out);
        encode_request(5, b"ask", &mut out);
        encode_reply(5, b"", &mut out);
        encode_snapshot(&message(1), &mut out);
        encode_piece(b"piece", &mut out);
        encode_end(5, 0x8765_4321, &mut out);
        encode_verdict(true, &mut out);
        let expected = vec![
            Frame::Hello(hello()),
            Frame::Refusal("no".to_owned()),
            Frame::Raft(Lsn(7), vec![message(3), message(0)]),
            Frame::Request { id: 5, body: Bytes::from_static(b"ask") },
            Frame::Reply { id: 5, body: Bytes::new() },
            Frame::Snapshot(message(1)),
            Frame::Piece(Bytes::from_static(b"piece")),
            Frame::End { bytes: 5, crc: 0x8765_4321 },
            Frame::Verdict(true),
        ];
        assert_eq!(frames(out.freeze()), Ok(expected));
    }

    /// Other versions must be able to read this, so never change the expected bytes. Add a new
    /// format version instead.
    #[test]
    fn golden_bytes() {
        let mut out = BytesMut::new();
        encode_request(5, b"ask", &mut out);
        let body = [4, 5, 0, 0, 0, 0, 0, 0, 0, b'a', b's', b'k'];
        let mut expected = vec![12, 0, 0, 0];
        expected.extend(crc32fast::hash(&body).to_le_bytes());
        expected.extend(body);
        assert_eq!(out, expected);
        out.clear();
        encode_hello(&hello(), &mut out);
        let mut expected = vec![1];
        expected.extend(b"raftkv\r\n");
        // The versions, election timeout, leases, sender and receiver.
        expected.extend([6, 7, 0xf4, 3, 1, 1, 2]);
        // The cluster, phase, founders, starts, what is known about the receiver, whether it was
        // removed, and the addresses of the sender and others.
        expected.extend([0, 0, 0, 0, 0, 0, 0, 0, 2]);
        expected.extend([2, 1, 4, 0, 0, 0, 0, 0, 0, 0, 2, 6, 0, 0, 0, 0, 0, 0, 0]);
        expected.extend([1, 5, 0, 0, 0, 0, 0, 0, 0, 0xac, 2]);
        expected.extend([1, 5, 0, 0, 0, 0, 0, 0, 0, 0xac, 2, 1, 3, b'a', b':', b'1']);
        expected.extend([1, 3, 3, b'c', b':', b'1']);
        assert_eq!(out[FRAME_HEADER_BYTES..], expected);
        out.clear();
        encode_end(5, 0x8765_4321, &mut out);
        assert_eq!(out[FRAME_HEADER_BYTES..], [8, 5, 0, 0, 0, 0, 0, 0, 0, 0x21, 0x43, 0x65, 0x87]);
        out.clear();
        encode_piece(b"ab", &mut out);
        assert_eq!(out[FRAME_HEADER_BYTES..], [7, b'a', b'b']);
        out.clear();
        encode_verdict(false, &mut out);
        assert_eq!(out[FRAME_HEADER_BYTES..], [9, 0]);
    }

    #[test]
    fn many_messages_take_several_frames() {
        let messages = vec![message(300 << 10); 10];
        let mut out = BytesMut::new();
        encode_messages(Lsn(7), &messages, &mut out);
        let frames = frames(out.freeze()).expect("valid");
        assert_eq!(frames.len(), 4, "three messages of 300 KiB in each");
        let all = frames.into_iter().flat_map(|f| match f {
            Frame::Raft(Lsn(7), messages) => messages,
            other => panic!("{other:?}"),
        });
        assert_eq!(all.collect::<Vec<_>>(), messages);
    }

    #[test]
    fn every_flipped_bit_is_noticed() {
        let mut out = BytesMut::new();
        encode_messages(Lsn(7), &[message(3)], &mut out);
        for bit in 0..out.len() * 8 {
            let mut bad = out.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(frames(bad.freeze()).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn lengths_are_checked_before_anything_is_allocated() {
        let header = |len: u32| {
            let mut header = [0; FRAME_HEADER_BYTES];
            header[..4].copy_from_slice(&len.to_le_bytes());
            header
        };
        assert!(decode_header(header(0), FRAME_BYTES_MAX).is_err());
        assert!(decode_header(header(u32::MAX), FRAME_BYTES_MAX).is_err());
        assert!(decode_header(header(HELLO_BYTES_MAX as u32 + 1), HELLO_BYTES_MAX).is_err());
        assert_eq!(decode_header(header(7), FRAME_BYTES_MAX), Ok((7, 0)));
    }
}
