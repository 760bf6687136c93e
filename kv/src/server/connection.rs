//! The connection of a client. Data goes through the following stages, with at most one
//! request in flight:
//!
//! ```text
//! socket ─► input ─► decoder ─► commands ─► batch ─► request ─► store
//!    ▲                             │                              │
//!    └───── output ◄───────────────┴──────── answers ◄────────────┘
//! ```
//!
//! No stage ever blocks. If one can't continue, the data stays in its buffer, and earlier stages
//! have to wait. If a client doesn't read its replies, its commands are no longer executed. They
//! still have to be received, though: many clients send an entire pipeline before they read any
//! replies, so this would otherwise be a deadlock. There's a limit on the input buffered this way,
//! which is much lower when memory is scarce.

use std::cell::LazyCell;
use std::collections::VecDeque;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use kv_db::command::pattern::STEPS_MAX;
use kv_db::command::remedy::Remedy;
use kv_db::redis::arguments::Failure;
use kv_db::redis::resp::{Decoded, Decoder, Output};
use kv_db::redis::table::{self, Effect};
use raftstore::Refusal;

use crate::answer::{Answer, Error};
use crate::command::{Request, Response};
use crate::limits::{OPS_SHORT, SCRIPT_BYTES_MAX};
use crate::server::commands::Context;
use crate::server::pipeline::{End, Ends, Pipeline};
use crate::server::replies::{ReplyContext, Watched};
use crate::server::socket::{Received, Socket};
use crate::server::state::{Buffers, ClientState, ServerState, Transaction};

/// Input buffered for a single connection.
const INPUT_BYTES_MAX: usize = 64 << 20;

/// The same while [memory is scarce](ServerState::is_memory_scarce).
const INPUT_BYTES_SCARCE: usize = 64 << 10;

/// With more unsent output than this, no commands are executed.
const OUTPUT_BYTES_MAX: usize = 1 << 20;

/// Write at most this much at a time, to be fair to other clients.
const WRITE_BYTES_MAX: usize = 1 << 20;

/// Execute at most this many bytes of commands at a time, for the same reason.
const TURN_BYTES_MAX: usize = 1 << 20;

/// Smaller commands count as this many bytes, since they take time as well. With one key each, a batch of
/// them thus stays so short that the store needn't write on a copy.
const COMMAND_BYTES_MIN: usize = TURN_BYTES_MAX.div_ceil(OPS_SHORT);

/// New input buffers are at least this large, as many small commands can share one.
const INPUT_CAPACITY: usize = 4 << 10;

/// Larger buffers are freed once most of their contents have been processed. Pipelines of small
/// commands shouldn't reach this.
const INPUT_KEPT_MAX: usize = 128 << 10;

#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) socket: Socket,
    pub(crate) session: ClientState,
    /// There may be something to read. Events are edge-triggered, so we need to remember this.
    pub(crate) can_read: bool,
    pub(crate) can_write: bool,
    /// Already in the list of runnable connections.
    pub(crate) is_listed: bool,
    /// The client has closed its side, but there may be something left to read.
    pub(crate) is_ending: bool,
    /// We've read all data sent by the client.
    pub(crate) ended: bool,
    /// The input doesn't contain a complete command, and we haven't received anything since.
    is_starved: bool,
    pub(crate) in_flight: Option<u64>,
    decoder: Decoder,
    input: InputBuffer,
    /// More input, to be read after `input`. A client may send many megabytes at once, and a single
    /// buffer would be copied again and again as it grows.
    ahead: VecDeque<Vec<u8>>,
    ahead_bytes: usize,
    /// This connection's share of `ServerState::client_bytes`.
    pub(crate) counted: usize,
    /// A command that has to wait for the next batch.
    held: Option<Vec<Bytes>>,
    pub(crate) batch: Pipeline,
    /// When it first went to the store.
    asked: Instant,
    ends: Ends,
    /// Set while the commands that have waited behind a timeout are refused. They end after this many
    /// bytes of `ahead`.
    overdue: Option<usize>,
    output: Output,
}

impl Connection {
    pub(crate) fn new(socket: Socket, session: ClientState) -> Connection {
        Connection {
            asked: session.since,
            session: ClientState { fd: socket.tcp.as_raw_fd(), ..session },
            socket,
            can_read: true,
            can_write: true,
            is_listed: false,
            is_ending: false,
            ended: false,
            is_starved: true,
            in_flight: None,
            decoder: Decoder::default(),
            input: InputBuffer::default(),
            ahead: VecDeque::new(),
            ahead_bytes: 0,
            counted: 0,
            held: None,
            batch: Pipeline::default(),
            ends: Ends::default(),
            overdue: None,
            output: Output::default(),
        }
    }

    pub(crate) fn is_finished(&self) -> bool {
        let no_more = self.session.closing || (self.ended && !self.has_commands());
        no_more && self.in_flight.is_none() && !self.has_output()
    }

    /// Returns true if we can make any progress on this connection right now.
    pub(crate) fn is_runnable(&self, world: &ServerState) -> bool {
        (self.can_read && self.wants_input(world))
            || (self.can_write && self.has_output())
            || (self.may_dispatch() && self.has_commands())
    }

    fn has_output(&self) -> bool {
        !self.output.is_empty() || self.socket.has_unsent()
    }

    fn wants_input(&self, world: &ServerState) -> bool {
        let stopped = self.session.closing || self.ended;
        let ahead = if world.is_memory_scarce() { INPUT_BYTES_SCARCE } else { INPUT_BYTES_MAX };
        !stopped && (self.may_dispatch() || self.input.bytes.len() + self.ahead_bytes < ahead)
    }

    pub(crate) fn settle(&mut self, world: &mut ServerState) {
        let transaction = self.session.transaction.as_ref().map_or(0, Transaction::held_bytes);
        let held = self.held.iter().flatten().map(Bytes::len).sum::<usize>();
        let watched = self.session.watches.keys.iter().map(Watched::bytes);
        let input = self.input.bytes.capacity() + self.ahead_bytes;
        let buffers = input + self.output.len() + self.socket.held_bytes() + watched.sum::<usize>();
        let args = held + self.batch.held_bytes();
        let total = buffers + transaction + args;
        self.count(world, total);

        let input_free = self.input.bytes.capacity() - self.input.bytes.len();
        let output = self.output.len();
        self.session.buffers =
            Buffers { input: input - input_free, input_free, args, output, total };
    }

    /// Updates `ServerState::client_bytes` with the memory of this connection.
    pub(crate) fn count(&mut self, world: &mut ServerState, bytes: usize) {
        world.client_bytes = world.client_bytes + bytes - self.counted;
        self.counted = bytes;
    }

    fn may_dispatch(&self) -> bool {
        self.in_flight.is_none() && self.output.len() < OUTPUT_BYTES_MAX && !self.session.closing
    }

    fn has_commands(&self) -> bool {
        self.held.is_some() || !self.is_starved
    }

    /// Reads from the socket once, using `scratch` as a buffer. On error, the connection is lost.
    pub(crate) fn read(&mut self, world: &mut ServerState, scratch: &mut [u8]) -> io::Result<()> {
        if !self.can_read || !self.wants_input(world) {
            return Ok(());
        }
        match self.socket.receive(scratch, &mut world.plaintext) {
            Ok(Received { data, is_drained, is_last }) => {
                // If the client has already closed its side, no further event will say so.
                self.can_read = !is_drained || self.is_ending;
                self.ended = is_last;
                if data.is_empty() {
                    // This may have been the handshake.
                    self.session.server_name = self.socket.server_name().map(Box::from);
                    return Ok(());
                }

                self.session.active = world.now;
                world.counters.bytes_in += data.len() as u64;
                if std::mem::take(&mut self.is_starved) {
                    self.input.append(data);
                } else {
                    self.keep_ahead(data);
                }
            }
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => self.can_read = false,
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(e) => return Err(e),
        }
        Ok(())
    }

    fn keep_ahead(&mut self, bytes: &[u8]) {
        self.ahead_bytes += bytes.len();
        match self.ahead.back_mut() {
            Some(last) if last.capacity() - last.len() >= bytes.len() => {
                last.extend_from_slice(bytes);
            }
            _ => {
                let mut piece = Vec::with_capacity(bytes.len().max(INPUT_CAPACITY));
                piece.extend_from_slice(bytes);
                self.ahead.push_back(piece);
            }
        }
    }

    /// Executes commands until the store is needed or it's the turn of another client. Returns the
    /// request for the store, if any.
    pub(crate) fn dispatch(
        &mut self,
        world: &mut ServerState,
        args: &mut Vec<Bytes>,
    ) -> Option<Request> {
        let (mut request, mut left) = (None, TURN_BYTES_MAX);
        while request.is_none() && left > 0 && self.may_dispatch() && self.has_commands() {
            let Filled { end, is_overdue } = self.fill_batch(world, args, &mut left);
            request = if !self.batch.has_ops() {
                // None of these commands need the store.
                self.reply(world, Ok(Response::default()), None)
            } else if is_overdue {
                self.reply(world, Err(Refusal::Timeout.into()), None)
            } else {
                self.asked = world.now;
                self.ends.on_batch(&self.batch, end, !self.has_commands());
                Some(self.batch.request())
            };
        }
        self.input.shrink();
        request
    }

    /// Adds commands to the batch, and takes their size from what is `left` of this turn.
    fn fill_batch(
        &mut self,
        world: &mut ServerState,
        args: &mut Vec<Bytes>,
        left: &mut usize,
    ) -> Filled {
        let mut is_overdue = false;
        while *left > 0 && self.next_command(world, args) {
            is_overdue |= self.overdue.is_some();
            let bytes = args.iter().map(Bytes::len).sum();
            *left = left.saturating_sub(COMMAND_BYTES_MIN.max(bytes));
            let Some(name) = args.first() else { continue };

            let spec = table::find(name);
            let next = self.session.demand(spec, args, bytes);
            let is_alone = next.effect == Effect::Alone;
            match self.ends.judge(&self.batch, &next, &*world.backend, world.is_memory_scarce()) {
                Ok(load) => self.batch.load = load,
                Err(end) => {
                    log::trace!("client {}: the batch ends: {end:?}", self.session.peer);
                    self.held = Some(std::mem::take(args));
                    return Filled { end: Some(end), is_overdue };
                }
            }

            self.context(world).run(spec, args);
            let is_stalled = self.batch.is_empty() && self.output.len() >= OUTPUT_BYTES_MAX;
            if is_alone || is_stalled || self.session.closing {
                break;
            }
        }
        Filled { end: None, is_overdue }
    }

    /// Moves the next command to `args`, or returns false if it's incomplete.
    fn next_command(&mut self, world: &mut ServerState, args: &mut Vec<Bytes>) -> bool {
        if let Some(held) = self.held.take() {
            *args = held;
            return true;
        }
        loop {
            match self.decoder.next(&mut self.input.bytes, args) {
                Ok(Decoded::Command) => return true,
                Ok(Decoded::Oversized(why)) => {
                    self.session.expect(args.first().and_then(|name| table::find(name)));
                    let failure = Failure::new(format!("ERR {why}"));
                    self.context(world).fail(&failure);
                }
                Ok(Decoded::Incomplete) => {
                    let Some(piece) = self.ahead.pop_front() else {
                        (self.is_starved, self.overdue) = (true, None);
                        return false;
                    };
                    let waited = self.overdue.filter(|bytes| *bytes > 0);
                    self.overdue = waited.map(|bytes| bytes.saturating_sub(piece.len()));
                    self.ahead_bytes -= piece.len();
                    self.input.append(&piece);
                }
                Err(e) => {
                    world.counters.protocol_errors += 1;
                    log::debug!("client {}: {e}", self.session.peer);
                    let failure = Failure::new(format!("ERR {e}"));
                    self.context(world).fail(&failure);
                    self.session.closing = true;
                    return false;
                }
            }
        }
    }

    fn context<'a>(&'a mut self, world: &'a mut ServerState) -> Context<'a> {
        Context {
            session: &mut self.session,
            world,
            batch: &mut self.batch,
            output: &mut self.output,
        }
    }

    /// Writes the replies to the current batch, and returns another request if not everything fit
    /// into the response.
    pub(crate) fn complete(
        &mut self,
        world: &mut ServerState,
        answer: Answer,
        cause: Option<&str>,
    ) -> Option<Request> {
        self.in_flight = None;
        world.counters.failed += u64::from(answer.is_err());

        let is_outage = answer.as_ref().is_err_and(|error| self.is_outage(error, world));
        if is_outage && self.has_commands() {
            self.overdue = Some(self.ahead_bytes);
        }

        let mut request = self.reply(world, answer, cause);
        if self.batch.has_stretches_left() {
            self.ends.pause();
        }
        while is_outage && request.is_some() {
            request = self.reply(world, Err(Refusal::Timeout.into()), None);
        }
        request
    }

    /// Returns whether the batch has timed out, and so would each command behind it. The client would give
    /// up meanwhile and send them again, while we still execute them.
    ///
    /// The error doesn't tell, since a lost leader or a stuck script can also end a long wait. After a
    /// shorter one, a whole timeout still fits into the 5 s of the client libraries.
    #[cold]
    fn is_outage(&self, error: &Error, world: &ServerState) -> bool {
        let spares_others = matches!(error, Error::MemoryHeld(_))
            || matches!(Remedy::of(error), Remedy::Room | Remedy::Hopeless)
            || self.session.last_command == "ctl";
        !spares_others
            && world.now.saturating_duration_since(self.asked)
                >= world.options.answer_timeout / 5 * 2
            && world.backend.status().regions == 1
    }

    fn reply(
        &mut self,
        world: &mut ServerState,
        answer: Answer,
        cause: Option<&str>,
    ) -> Option<Request> {
        let has_input = LazyCell::new(|| {
            let buffered = self.input.bytes.len() + self.ahead_bytes;
            self.held.is_some() || buffered > 0 || self.socket.has_input()
        });
        let mut to = ReplyContext {
            output: &mut self.output,
            version: self.session.version,
            client: self.session.id,
            cursors: &mut world.cursors,
            scripts: &mut world.scripts,
            steps: STEPS_MAX,
            compile_bytes: SCRIPT_BYTES_MAX,
            watches: &mut self.session.watches,
            names: &mut self.session.names,
            cause,
            is_closing: self.session.closing,
            has_other_effects: false,
            has_input: &|| *has_input,
        };
        self.batch.finish(answer, &mut to).then(|| self.batch.request())
    }

    /// Returns the socket and any unsent output, for another thread to take over.
    pub(crate) fn into_parts(self) -> (Socket, Bytes) {
        (self.socket, self.output.into_bytes())
    }

    /// Tells the client why we're closing the connection. We skip this if a reply is pending, since
    /// the client would mistake the message for it.
    pub(crate) fn say_last(&mut self, why: impl AsRef<[u8]>) {
        if self.output.is_empty() && self.in_flight.is_none() {
            // The connection is about to close, so errors don't matter.
            let _ = self.socket.write(why.as_ref());
        }
    }

    /// Sends as much output as possible. On error, the connection is lost.
    pub(crate) fn flush(&mut self, world: &mut ServerState) -> io::Result<()> {
        if !self.can_write || !self.has_output() {
            return Ok(());
        }
        let before = self.output.len();
        let refused = self.output.write_to(&mut self.socket, WRITE_BYTES_MAX)?;
        self.can_write = !refused;
        if self.can_write {
            match self.socket.flush() {
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => self.can_write = false,
                flushed => flushed?,
            }
        }

        if self.output.len() < before {
            self.session.active = world.now;
        }
        world.counters.bytes_out += (before - self.output.len()) as u64;
        Ok(())
    }
}

/// How a batch has come about.
struct Filled {
    /// `None` if no command has had to wait for the next one.
    end: Option<End>,
    /// It has commands that have waited behind a timeout.
    is_overdue: bool,
}

/// Unprocessed input. Commands refer to this memory instead of copying it.
#[derive(Debug, Default)]
struct InputBuffer {
    bytes: BytesMut,
    /// All of the allocated memory, including commands that are no longer in `bytes`.
    allocated: usize,
}

impl InputBuffer {
    fn append(&mut self, bytes: &[u8]) {
        if self.bytes.capacity() - self.bytes.len() < bytes.len() {
            self.bytes.reserve(bytes.len().max(INPUT_CAPACITY));
            self.allocated = self.allocated.max(self.bytes.capacity());
        }
        self.bytes.extend_from_slice(bytes);
    }

    /// Copies the rest of the input if it's only a small part of a large buffer. An idle client
    /// would otherwise keep that in memory.
    fn shrink(&mut self) {
        if self.allocated > INPUT_KEPT_MAX && self.bytes.len() <= self.allocated / 4 {
            self.bytes = BytesMut::from(&self.bytes[..]);
            self.allocated = self.bytes.capacity();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The command fills its buffer almost completely, so the remaining capacity is small.
    #[test]
    fn an_idle_client_does_not_keep_the_memory_of_a_large_command() {
        for rest in [&b""[..], b"*3\r\n$3\r\nSET"] {
            let mut input = InputBuffer::default();
            let command = vec![b'x'; (1 << 20) - 1000];
            command.chunks(64 << 10).for_each(|piece| input.append(piece));
            input.append(rest);
            let command = input.bytes.split_to(command.len()).freeze();
            assert!(!command.is_unique() && input.bytes.capacity() < INPUT_KEPT_MAX);
            input.shrink();
            assert!(command.is_unique());
            assert_eq!(input.bytes, rest);
        }
    }
}
