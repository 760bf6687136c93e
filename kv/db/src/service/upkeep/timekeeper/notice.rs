//! The messages with which a leader reads the clocks of the other stores.
//!
//! Each is a kind (0 poll, 1 reading), followed by its fields as numbers. An optional field comes
//! after a flag. They travel as `Gossip`.

use bytes::Bytes;
use raft::Term;
use raftstore::RegionId;
use raftstore::codec::{self, CodecError, Reader};

use crate::machine::clock::{LogClock, Micros};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Notice {
    pub(crate) region: RegionId,
    /// Of the leader.
    pub(crate) term: Term,
    /// When the poll was sent, on the leader's monotonic clock.
    pub(crate) sent: Micros,
    pub(crate) body: NoticeBody,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NoticeBody {
    /// Asks for a reading. Carries the leader's time, once it has one.
    Poll(Option<Micros>),
    Reading(Reading),
}

/// The clocks of a store at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Reading {
    pub(crate) wall: Micros,
    /// The time of the log, and the term of the leader that it comes from.
    pub(crate) track: Option<(Term, Micros)>,
}

impl Reading {
    pub(crate) fn of(clock: &mut LogClock, now: Micros, wall: Micros) -> Reading {
        Reading { wall, track: clock.track.map(|track| track.term).zip(clock.time(now)) }
    }
}

impl Notice {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = vec![u8::from(matches!(self.body, NoticeBody::Reading(_)))];
        codec::put_number(&mut out, self.region.0);
        codec::put_number(&mut out, self.term);
        codec::put_signed(&mut out, self.sent);

        let time = match self.body {
            NoticeBody::Poll(time) => time.map(|time| (self.term, time)),
            NoticeBody::Reading(Reading { wall, track }) => {
                codec::put_signed(&mut out, wall);
                track
            }
        };
        out.push(u8::from(time.is_some()));
        if let Some((term, time)) = time {
            codec::put_number(&mut out, term);
            codec::put_signed(&mut out, time);
        }
        out.into()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Notice, CodecError> {
        const WHAT: &str = "notice";
        let mut from = Reader::new(bytes);
        let is_reading = from.flag(WHAT)?;
        let region = RegionId(from.number(WHAT)?);
        let term = from.number(WHAT)?;
        let sent = from.signed(WHAT)?;

        let wall = if is_reading { Some(from.signed(WHAT)?) } else { None };
        let track = match from.flag(WHAT)? {
            true => Some((from.number(WHAT)?, from.signed(WHAT)?)),
            false => None,
        };
        from.end(WHAT)?;

        let body = match wall {
            Some(wall) => NoticeBody::Reading(Reading { wall, track }),
            None => NoticeBody::Poll(track.map(|(_, time)| time)),
        };
        Ok(Notice { region, term, sent, body })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notices_round_trip_and_truncated_ones_are_refused() {
        for body in [
            NoticeBody::Poll(None),
            NoticeBody::Poll(Some(Micros::MAX)),
            NoticeBody::Reading(Reading { wall: 1 << 50, track: None }),
            NoticeBody::Reading(Reading { wall: 0, track: Some((6, -1)) }),
        ] {
            let notice = Notice { region: RegionId(300), term: 7, sent: 12_345, body };
            let bytes = notice.encode();
            assert_eq!(Notice::decode(&bytes), Ok(notice));
            assert!((0..bytes.len()).all(|len| Notice::decode(&bytes[..len]).is_err()));
        }
    }
}
