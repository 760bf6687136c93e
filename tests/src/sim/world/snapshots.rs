//! Snapshot transfers between simulated stores, in virtual time.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::ops::Range;

use bytes::{Bytes, BytesMut};
use raftstore::StoreId;
use raftstore::codec::Reader;
use raftstore::codec::message::{PeerMessage, decode_message, encode_message};
use raftstore::node::ready_loop::input::Input;
use raftstore::snapshot::{Incoming, ReceiveError, Received, SendSnapshot, SnapshotId};

use super::{DueEvent, MachineOf, SimWorld, at};
use crate::filter::CONFIRMED_WITHIN;
use crate::record::Trigger;
use crate::sim::trace::Happening;
use crate::sim::{SimFailure, Subject, Time, ms};

/// How long it takes to notice that a connection is broken.
const NOTICE: Range<Time> = ms(1)..ms(100);

impl<S: Subject> SimWorld<S> {
    pub fn installed(&self) -> u64 {
        self.installed
    }

    /// Lifts the limit on the rate of snapshots, also for the transfers in progress.
    pub(crate) fn unthrottle_snapshots(&mut self) {
        self.options.snapshot_bytes_per_ms = u64::MAX;
        for Reverse(mut event) in std::mem::take(&mut self.scheduled) {
            if matches!(event.due, DueEvent::Stream(StreamEvent::Next(_))) {
                event.at = self.now;
            }
            self.scheduled.push(Reverse(event));
        }
    }

    pub(super) fn begin_stream(&mut self, id: StoreId, send: SendSnapshot) {
        self.streams += 1;
        let stream = self.streams;
        if let Some(number) = self.record_message(id, send.to, &send.message, 1).pop() {
            self.recorded_streams.insert(stream, number);
        }

        let mut bytes = BytesMut::with_capacity(send.message.size_hint());
        encode_message(&send.message, &mut bytes);
        let mut parts = vec![StreamPart::Begin(bytes.freeze())];
        let (mut total, mut crc) = (0, crc32fast::Hasher::new());
        let written = send.source.write(&mut |piece| {
            total += piece.len() as u64;
            crc.update(piece);
            parts.push(StreamPart::Piece(Bytes::copy_from_slice(piece)));
            Ok(())
        });
        debug_assert!(written.is_ok(), "everything was taken");
        parts.push(StreamPart::End(total, crc.finalize()));
        let what = Happening::Snapshot { stream, what: "is sent", bytes: total as usize };
        self.trace.note(self.now, Some(id), what);
        let sending = Sending {
            id: send.id(),
            to: send.to,
            message: send.message,
            parts: parts.into(),
            last: self.now,
            late: 0,
            copy: None,
        };
        if let Some(process) = &mut self.hosts[at(id)].process {
            process.sending.insert(stream, sending);
        }
        self.schedule_in(1..ms(2), id, DueEvent::Stream(StreamEvent::Next(stream)));
    }

    pub(super) fn stream(&mut self, id: StoreId, due: StreamEvent) -> Result<(), SimFailure> {
        match due {
            StreamEvent::Next(stream) => self.send_next(id, stream),
            StreamEvent::Part { stream, from, part } => {
                return self.receive_part(id, stream, from, part);
            }
            StreamEvent::Lost(stream) => self.lose(id, stream),
            StreamEvent::Verdict(stream, arrived) => return self.ended(id, stream, arrived),
            StreamEvent::GiveUp(stream) => return self.ended(id, stream, false),
        }
        Ok(())
    }

    fn send_next(&mut self, id: StoreId, stream: u64) {
        let Some(process) = &mut self.hosts[at(id)].process else { return };
        let Some(sending) = process.sending.get_mut(&stream) else { return };
        let to = sending.to;
        let Some(mut part) = sending.parts.pop_front() else { return };

        let is_lost = if matches!(part, StreamPart::Begin(_)) {
            let passage = self.net.passage(id, to, &sending.message);
            let whole = || [&part].into_iter().chain(&sending.parts).cloned().collect();
            sending.copy = passage.again.map(|after| (after, whole()));
            sending.late = passage.late;
            passage.lost
        } else {
            self.net.drops_piece(id, to, &sending.message)
        };

        let late = sending.late;
        let bytes = if let StreamPart::Piece(piece) = &part { piece.len() } else { 0 };
        let arrival = self.net.send_part(self.now, (id, to), is_lost, sending.last, bytes);
        let Some(arrival) = arrival else {
            self.schedule_in(NOTICE, id, DueEvent::Stream(StreamEvent::GiveUp(stream)));
            self.schedule_in(later(NOTICE, late), to, DueEvent::Stream(StreamEvent::Lost(stream)));
            return;
        };
        sending.last = arrival;
        let arrival = arrival + late;

        if let StreamPart::Piece(piece) = &mut part {
            let mut copy = piece.to_vec();
            self.net.corrupt(&mut copy);
            *piece = copy.into();
        }
        let is_end = matches!(part, StreamPart::End(..));
        let copy = sending.copy.take_if(|_| is_end);
        self.schedule(arrival, to, DueEvent::Stream(StreamEvent::Part { stream, from: id, part }));

        if let Some((after, parts)) = copy {
            self.streams += 1;
            for part in parts {
                let event = StreamEvent::Part { stream: self.streams, from: id, part };
                self.schedule(arrival + after, to, DueEvent::Stream(event));
            }
        }

        let next = self.now + 1 + bytes as u64 * 1000 / self.options.snapshot_bytes_per_ms.max(1);
        match is_end {
            true => {
                self.schedule(
                    arrival + CONFIRMED_WITHIN,
                    id,
                    DueEvent::Stream(StreamEvent::GiveUp(stream)),
                );
            }
            false => self.schedule(next, id, DueEvent::Stream(StreamEvent::Next(stream))),
        }
    }

    fn receive_part(
        &mut self,
        id: StoreId,
        stream: u64,
        from: StoreId,
        part: StreamPart,
    ) -> Result<(), SimFailure> {
        let taken = match part {
            StreamPart::Begin(bytes) => {
                if !self.has_met(id, from)? {
                    self.answer(id, stream, from, false);
                    return Ok(());
                }
                let decoded = decode_message(&mut Reader::shared(&bytes));
                let message =
                    decoded.map_err(|why| self.failure(id, format!("a message: {why}")))?;
                self.begin_incoming(id, stream, message).map(|()| None)
            }
            StreamPart::Piece(bytes) => self.piece(id, stream, &bytes).map(|()| None),
            StreamPart::End(bytes, crc) => self.finish(id, stream, bytes, crc).map(Some),
        };
        match taken {
            Ok(None) => {}
            Ok(Some(received)) => {
                let what = Happening::Snapshot { stream, what: "is received", bytes: 0 };
                self.trace.note(self.now, Some(id), what);
                self.answer(id, stream, from, true);
                let recorded = self.recorded_streams.remove(&stream);
                let trigger = recorded.map_or(Trigger::Command, Trigger::Message);
                return self.tell_as(id, Input::Snapshot(from, received), trigger);
            }
            Err(why) => {
                let what = Happening::Chaos(format!("snapshot {stream}: {why}"));
                self.trace.note(self.now, Some(id), what);
                self.lose(id, stream);
                self.answer(id, stream, from, false);
                if why.is_fatal() {
                    let what = "a snapshot was not synced";
                    self.check_excuse(id, &why, what)?;
                    self.end_anyhow(id, what);
                }
            }
        }
        Ok(())
    }

    fn begin_incoming(
        &mut self,
        id: StoreId,
        stream: u64,
        message: PeerMessage,
    ) -> Result<(), ReceiveError> {
        let Some(process) = &mut self.hosts[at(id)].process else { return Ok(()) };
        let incoming = Incoming::begin(&process.snapshots, message)?;
        process.receiving.insert(stream, incoming);
        Ok(())
    }

    fn piece(&mut self, id: StoreId, stream: u64, bytes: &[u8]) -> Result<(), ReceiveError> {
        let process = self.hosts[at(id)].process.as_mut();
        let incoming = process.and_then(|process| process.receiving.get_mut(&stream));
        incoming.ok_or_else(unknown)?.piece(bytes)
    }

    fn finish(
        &mut self,
        id: StoreId,
        stream: u64,
        bytes: u64,
        crc: u32,
    ) -> Result<Received, ReceiveError> {
        let process = self.hosts[at(id)].process.as_mut();
        let incoming = process.and_then(|process| process.receiving.remove(&stream));
        incoming.ok_or_else(unknown)?.finish::<MachineOf<S>>(bytes, crc)
    }

    /// Sends the receiver's confirmation, if the network permits.
    fn answer(&mut self, id: StoreId, stream: u64, to: StoreId, arrived: bool) {
        let is_awaited = self.process(to).is_some_and(|it| it.sending.contains_key(&stream));
        if is_awaited && let Some(late) = self.net.packet_delay(id, to) {
            self.schedule_in(
                later(100..ms(5), late),
                to,
                DueEvent::Stream(StreamEvent::Verdict(stream, arrived)),
            );
        }
    }

    fn lose(&mut self, id: StoreId, stream: u64) {
        if let Some(process) = &mut self.hosts[at(id)].process {
            // This also removes its file.
            process.receiving.remove(&stream);
        }
    }

    fn ended(&mut self, id: StoreId, stream: u64, arrived: bool) -> Result<(), SimFailure> {
        let process = self.hosts[at(id)].process.as_mut();
        let Some(sending) = process.and_then(|process| process.sending.remove(&stream)) else {
            return Ok(());
        };
        self.record_broken_stream(stream);
        let what = if arrived { "has arrived" } else { "has failed" };
        self.trace.note(self.now, Some(id), Happening::Snapshot { stream, what, bytes: 0 });
        self.tell(id, Input::SnapshotSent(sending.id, arrived))
    }

    /// Aborts all transfers of a store that is about to stop.
    pub(super) fn break_streams(&mut self, id: StoreId) {
        let sending = self.hosts[at(id)].process.iter().flat_map(|process| &process.sending);
        let broken: Vec<_> = sending.map(|(&stream, it)| (stream, it.to, it.late)).collect();
        for (stream, to, late) in broken {
            self.record_broken_stream(stream);
            self.schedule_in(later(NOTICE, late), to, DueEvent::Stream(StreamEvent::Lost(stream)));
        }
    }
}

fn later(range: Range<Time>, by: Time) -> Range<Time> {
    range.start + by..range.end + by
}

fn unknown() -> ReceiveError {
    ReceiveError::Refused("of a connection that is gone".to_owned())
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::sim) enum StreamEvent {
    Next(u64),
    Part {
        stream: u64,
        from: StoreId,
        part: StreamPart,
    },
    /// The receiver has noticed that the connection is broken.
    Lost(u64),
    /// The sender has heard the result.
    Verdict(u64, bool),
    /// The sender has waited too long for the result.
    GiveUp(u64),
}

impl StreamEvent {
    /// Matches events from the network, because they survive a restart of the store.
    pub(in crate::sim) fn comes_from_outside(&self) -> bool {
        match self {
            StreamEvent::Part { .. } | StreamEvent::Lost(_) | StreamEvent::Verdict(..) => true,
            StreamEvent::Next(_) | StreamEvent::GiveUp(_) => false,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::sim) enum StreamPart {
    /// The encoded message that announces the snapshot.
    Begin(Bytes),
    Piece(Bytes),
    /// The total length and checksum of the pieces.
    End(u64, u32),
}

/// An outgoing snapshot.
#[derive(Debug)]
pub(in crate::sim) struct Sending {
    /// For reporting the result.
    pub(in crate::sim) id: SnapshotId,
    pub(in crate::sim) to: StoreId,
    pub(in crate::sim) message: PeerMessage,
    /// Not sent yet.
    pub(in crate::sim) parts: VecDeque<StreamPart>,
    pub(in crate::sim) last: Time,
    /// How long the filters delay each part.
    pub(super) late: Time,
    /// If a filter duplicates the snapshot, how much later its parts arrive again.
    copy: Option<(Time, Vec<StreamPart>)>,
}
