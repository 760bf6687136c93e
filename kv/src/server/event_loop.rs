//! The thread that serves all clients.
//!
//! In each round, it waits for events, processes responses, and then takes care of all connections
//! with something to do. Their requests are submitted together, so under a high load, more commands
//! share each system call, lock and wakeup.
//!
//! Once the store has confirmed a read, it is executed right here. Reads that visit many keys use a
//! separate thread, so other clients don't have to wait.
//!
//! # The inbox
//!
//! Other threads deliver responses through a queue.
//!
//! Waking up a thread is expensive, and only necessary if the event loop is asleep. Before it goes
//! to sleep, it sets a flag and then looks at the queue once more. Senders first add a response and
//! then look at the flag, so none can be missed. However many arrive at once, one wakeup is enough.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use crossbeam::channel::{SendError, Sender};
use crossbeam::queue::SegQueue;
use kv_db::machine::query::{LazyAnswer, LazyRead};
use mio::event::Event;
use mio::net::{TcpListener, TcpStream};
use mio::{Events, Interest, Poll, Token, Waker};
use raftstore::Unknown;
use raftstore::rate_limit::RateLimit;
use raftstore::transport::tcp::break_when_dead;
use raftstore::transport::tls::Side;

use crate::answer::Error;
use crate::callback::KvCallback;
use crate::command::Request;
use crate::server::connection::Connection;
use crate::server::excess::{ExcessClients, TOO_MANY_CLIENTS};
use crate::server::failover::{Disconnect, is_administrative};
use crate::server::lingering::{self, Lingering};
use crate::server::socket::Socket;
use crate::server::state::{ClientState, DENIED, REMOVED, ServerState};

pub(crate) const LISTENER: Token = Token(usize::MAX);
pub(crate) const WAKER: Token = Token(usize::MAX - 1);
const EXCESS: Token = Token(usize::MAX - 2);

const SCRATCH_BYTES: usize = 64 << 10;

/// After running out of file descriptors, wait this long before accepting another connection.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// If sent data isn't acknowledged for this long, the connection is closed. This includes clients
/// that are alive but don't read their replies, so it must not be much shorter than in Redis.
const DEAD_AFTER: Duration = Duration::from_secs(300);

/// The limit on connections that are denied. They don't count as clients, so that another account
/// can't lock out the store's own.
pub(super) const DENIED_MAX: usize = 32;

/// Sockets that linger take the file descriptors of absent clients, and this many more.
const LINGERING_SPARE: usize = 32;

/// The interval at which we check for idle connections.
const IDLE_SWEEP: Duration = Duration::from_secs(1);

/// When a request times out.
#[derive(Clone, Copy)]
struct Deadline {
    at: Instant,
    slot: usize,
    serial: u64,
}

pub(crate) struct EventLoop {
    poll: Poll,
    /// `None` once a stop has begun.
    listener: Option<TcpListener>,
    world: ServerState,
    completions: Arc<Completions>,
    stop: Arc<AtomicBool>,
    /// Unused positions in `world.connections`.
    free: Vec<usize>,
    next_id: u64,
    /// Connections with something to do.
    runnable: Vec<usize>,
    submissions: Vec<(Request, KvCallback)>,
    /// In order, since all requests have the same timeout.
    deadlines: VecDeque<Deadline>,
    /// The first of them is extended by this, because the store has a queue.
    extension: Duration,
    /// When to try again, if a connection couldn't be accepted.
    accept_at: Option<Instant>,
    /// A failure to accept was logged, and not all waiting clients have been accepted since.
    has_logged_failure: bool,
    /// For the warning about the limit on clients.
    rejections: RateLimit,
    excess: ExcessClients,
    lingering: Lingering,
    /// The slots of the connections that are denied, oldest first.
    denied: VecDeque<usize>,
    sweep_at: Option<Instant>,
    scratch: Vec<u8>,
    args: Vec<Bytes>,
    /// For the thread that handles long reads (started when first needed).
    long_reads: Option<Sender<LongRead>>,
}

type LongRead = Box<dyn FnOnce() + Send>;

impl EventLoop {
    pub(crate) fn new(
        poll: Poll,
        listener: TcpListener,
        world: ServerState,
        completions: Arc<Completions>,
        stop: Arc<AtomicBool>,
    ) -> EventLoop {
        let sweep_at = world.options.idle_timeout.map(|_| world.now + IDLE_SWEEP);
        EventLoop {
            poll,
            listener: Some(listener),
            world,
            completions,
            stop,
            free: Vec::new(),
            next_id: 1,
            runnable: Vec::new(),
            submissions: Vec::new(),
            deadlines: VecDeque::new(),
            extension: Duration::ZERO,
            accept_at: None,
            has_logged_failure: false,
            rejections: RateLimit::default(),
            excess: ExcessClients::default(),
            lingering: Lingering::default(),
            denied: VecDeque::new(),
            sweep_at,
            scratch: vec![0; SCRATCH_BYTES],
            args: Vec::new(),
            long_reads: None,
        }
    }

    /// Serves clients until the server is stopped, then gives pending requests some
    /// time to complete.
    pub(crate) fn run(mut self) -> io::Result<()> {
        let mut events = Events::with_capacity(1024);
        let mut round = Vec::new();
        let mut stop_by: Option<Instant> = None;
        loop {
            self.wait(&mut events, stop_by)?;
            self.world.now = Instant::now();
            self.world.counters.wakeups += 1;
            for event in &events {
                self.on_event(event);
            }
            // Later responses wait for the next round, so that they can't delay these replies.
            for _ in 0..self.completions.queue.len() {
                let Some(answer) = self.completions.queue.pop() else { break };
                self.on_answer(answer);
            }
            if self.excess.deadline().is_some_and(|at| at <= self.world.now) {
                self.serve_excess();
            }
            self.resume_accepting();
            std::mem::swap(&mut self.runnable, &mut round);
            for slot in round.drain(..) {
                self.serve(slot);
            }
            self.close_largest();
            self.world.publish_load();
            if !self.submissions.is_empty() {
                self.world.backend.submit(&mut self.submissions);
                // There won't be any more responses.
                self.submissions.clear();
            }
            self.expire();
            if self.sweep_at.is_some_and(|at| at <= self.world.now) {
                self.sweep_idle();
            }
            if self.is_told_to_stop() {
                stop_by = Some(self.world.now + self.world.options.stop_grace);
                self.begin_stop();
            }
            if stop_by.take_if(|by| *by <= self.world.now).is_some() {
                self.answer_all_unknown();
            }
            self.trim_lingering();
            let has_sockets = self.world.connected > 0 || self.lingering.oldest().is_some();
            if self.listener.is_none() && !has_sockets {
                return Ok(());
            }
        }
    }

    /// Returns whether a stop has yet to begin.
    fn is_told_to_stop(&self) -> bool {
        self.listener.is_some() && self.stop.load(Ordering::SeqCst)
    }

    fn wait(&mut self, events: &mut Events, stop_by: Option<Instant>) -> io::Result<()> {
        let deadline = self.deadlines.front().map(|d| d.at + self.extension);
        let lingering = self.lingering.oldest().map(|since| since + self.lingering_time());
        let next = [deadline, self.accept_at, self.sweep_at, stop_by, lingering];
        let next = next.into_iter().flatten().chain(self.excess.deadline()).min();
        let may_sleep = self.runnable.is_empty() && {
            // From now on, responses and shutdowns will wake us up.
            self.completions.asleep.store(true, Ordering::SeqCst);
            self.completions.queue.is_empty() && !self.is_told_to_stop()
        };
        let timeout = if may_sleep {
            // Timeouts are in milliseconds. Without rounding up, we'd wake up too early and spin
            // until the deadline.
            next.map(|at| at.saturating_duration_since(Instant::now()) + Duration::from_millis(1))
        } else {
            Some(Duration::ZERO)
        };
        let result = self.poll.poll(events, timeout);
        self.completions.asleep.store(false, Ordering::SeqCst);
        match result {
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {
                events.clear();
                Ok(())
            }
            other => other,
        }
    }

    fn on_event(&mut self, event: &Event) {
        match event.token() {
            LISTENER => self.accept(),
            WAKER => {}
            EXCESS => self.serve_excess(),
            token @ Token(lingering::FIRST_TOKEN..) => {
                self.lingering.on_event(self.poll.registry(), token, &mut self.scratch);
            }
            Token(slot) => {
                if let Some(Some(connection)) = self.world.connections.get_mut(slot) {
                    let is_ending = event.is_read_closed();
                    connection.can_read |= event.is_readable() || event.is_error() || is_ending;
                    connection.can_write |= event.is_writable();
                    connection.is_ending |= is_ending;
                    self.list(slot);
                }
            }
        }
    }

    fn list(&mut self, slot: usize) {
        if let Some(Some(connection)) = self.world.connections.get_mut(slot)
            && !connection.is_listed
        {
            connection.is_listed = true;
            self.runnable.push(slot);
        }
    }

    fn resume_accepting(&mut self) {
        if self.accept_at.take_if(|at| *at <= self.world.now).is_some() {
            self.accept();
        }
    }

    /// Accepts all new connections.
    fn accept(&mut self) {
        while let Some(listener) = &self.listener {
            if self.excess.is_full() && self.world.connected >= self.world.options.clients_max {
                self.accept_at = Some(self.world.now + ACCEPT_PAUSE);
                return;
            }
            match listener.accept() {
                Ok((socket, peer)) => {
                    self.world.counters.accepted += 1;
                    if let Err(e) = self.welcome(socket, peer) {
                        log::debug!("client {peer}: {e}");
                    }
                    self.trim_lingering();
                }
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                    self.has_logged_failure = false;
                    return;
                }
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) if e.kind() == io::ErrorKind::ConnectionAborted => {}
                Err(e) => {
                    if !std::mem::replace(&mut self.has_logged_failure, true) {
                        log::warn!("can't accept connections for now: {e}");
                    }
                    self.accept_at = Some(self.world.now + ACCEPT_PAUSE);
                    return;
                }
            }
        }
    }

    fn welcome(&mut self, mut socket: TcpStream, peer: std::net::SocketAddr) -> io::Result<()> {
        // Once the client has closed its socket, that has no owner, so this can't wait for a command.
        let (local, options) = (socket.local_addr()?, &self.world.options);
        let is_denied = options.password.is_none() && !(options.trusts)(peer, local);
        let clients_max = options.clients_max;
        if !is_denied && self.world.connected >= clients_max {
            if let Some(remark) = self.rejections.admit(self.world.started.elapsed()) {
                log::warn!(
                    "rejecting clients, since {clients_max} are already connected. To allow more, raise --max-clients and the \
                     limit on open files (`ulimit -n` or LimitNOFILE){remark}"
                );
            }
            self.world.counters.rejected += 1;
            return self.reject_excess(socket, peer);
        }

        socket.set_nodelay(true)?;
        break_when_dead(&socket, DEAD_AFTER)?;
        let tls = self.world.options.tls.as_ref();
        let tls = tls.map(|tls| tls.session(Side::AcceptClient, peer.ip())).transpose()?;

        let slot = self.free.last().copied().unwrap_or(self.world.connections.len());
        let interest = Interest::READABLE | Interest::WRITABLE;
        self.poll.registry().register(&mut socket, Token(slot), interest)?;
        let mut session = ClientState::new(self.next_id, [peer, local], self.world.now);
        session.is_authenticated = self.world.options.password.is_none();
        session.is_denied = is_denied;
        let connection = Some(Box::new(Connection::new(Socket::new(socket, tls), session)));
        match self.free.pop() {
            Some(slot) => self.world.connections[slot] = connection,
            None => self.world.connections.push(connection),
        }
        self.next_id += 1;
        self.list(slot);
        if is_denied {
            self.denied.push_back(slot);
            self.limit_denied();
        } else {
            self.world.connected += 1;
        }
        Ok(())
    }

    /// Closes the oldest of the connections that are denied, if there are too many.
    fn limit_denied(&mut self) {
        if self.denied.len() <= DENIED_MAX {
            return;
        }

        // In a burst of connections, it has had no turn yet to learn why it isn't served.
        let oldest = self.denied[0];
        self.serve(oldest);
        if let Some(mut connection) = self.take_out(oldest) {
            // A pool opens its connections before it sends anything.
            if !connection.session.is_rejected {
                connection.say_last(DENIED);
            }
            self.close(oldest, connection);
        }
    }

    fn reject_excess(&mut self, mut socket: TcpStream, peer: SocketAddr) -> io::Result<()> {
        let Some(tls) = &self.world.options.tls else {
            // This is the first thing we send, so it fits into the socket's buffer.
            socket.write_all(TOO_MANY_CLIENTS)?;
            self.lingering.add(self.poll.registry(), socket, self.world.now);
            return Ok(());
        };
        let session = tls.session(Side::AcceptClient, peer.ip())?;

        socket.set_nodelay(true)?;
        let interest = Interest::READABLE | Interest::WRITABLE;
        self.poll.registry().register(&mut socket, EXCESS, interest)?;
        self.excess.add(Socket::new(socket, Some(session)), self.world.now)
    }

    fn serve_excess(&mut self) {
        let now = self.world.now;
        for socket in self.excess.serve(&mut self.scratch, &mut self.world.plaintext, now) {
            let (registry, mut tcp) = (self.poll.registry(), socket.finish());
            if registry.deregister(&mut tcp).is_ok() {
                self.lingering.add(registry, tcp, now);
            }
        }
    }

    fn lingering_time(&self) -> Duration {
        match self.listener {
            Some(_) => lingering::TIME_MAX,
            None => lingering::TIME_MAX.min(self.world.options.stop_grace),
        }
    }

    fn trim_lingering(&mut self) {
        let absent = self.world.options.clients_max.saturating_sub(self.world.connected);
        let count = absent.saturating_add(LINGERING_SPARE);
        self.lingering.trim(count, self.lingering_time(), self.world.now);
    }

    fn on_answer(&mut self, completion: Completion) {
        let Completion { slot, serial, reply } = completion;
        if let LazyAnswer::LongRead(read) = reply {
            return self.read_apart(slot, serial, read);
        }
        let Some(mut connection) = self.take_out(slot) else { return };
        // A different serial number means that the request has timed out, or that another client
        // has this slot now.
        if connection.in_flight == Some(serial) {
            let (answer, mut cause) = match reply.settle() {
                Ok(settled) => settled,
                Err(again) => {
                    self.world.connections[slot] = Some(connection);
                    return again(self.callback(slot, serial));
                }
            };
            match &answer {
                Ok(_) => self.world.failover.on_success(),
                Err(error) => self.fail_over(&mut connection, error),
            }
            if matches!(answer, Err(Error::Refused(_))) {
                cause = super::unfounded_cause(&*self.world.backend).or(cause);
            } else if answer == Err(Error::OutOfMemory) {
                cause = self.world.backend.why_full();
            }
            if let Some(rest) = connection.complete(&mut self.world, answer, cause.as_deref()) {
                self.expect(slot, &mut connection, rest);
            }
            connection.settle(&mut self.world);
        }
        self.world.connections[slot] = Some(connection);
        self.list(slot);
        // After each response, because several large ones could add up.
        self.close_largest();
    }

    /// Closes connections after their pending replies, if the error calls for another store.
    #[cold]
    fn fail_over(&mut self, failed: &mut Connection, error: &Error) {
        // A transfer times out if its target is in trouble, which says nothing about this store.
        if failed.session.last_command == "ctl" {
            return;
        }

        let ServerState { failover, backend, now, .. } = &mut self.world;
        let disconnect = failover.on_error(error, || backend.status(), *now);
        let close =
            |client: &mut ClientState| client.closing |= !is_administrative(client.last_command);
        if disconnect != Disconnect::None {
            close(&mut failed.session);
        }

        if disconnect == Disconnect::All {
            log::warn!(
                "disconnecting clients, so that Sentinel sends them to another store: {error}"
            );
            for slot in 0..self.world.connections.len() {
                if let Some(connection) = &mut self.world.connections[slot] {
                    close(&mut connection.session);
                    self.list(slot);
                }
            }
        }
    }

    /// Executes a read that visits many keys on a separate thread.
    fn read_apart(&mut self, slot: usize, serial: u64, read: LazyRead) {
        let completions = Arc::clone(&self.completions);
        let job = Box::new(move || {
            // A panic goes on in the clients thread, where it ends the store.
            let reply = catch_unwind(AssertUnwindSafe(read))
                .unwrap_or_else(|panic| LazyAnswer::Read(Box::new(|| resume_unwind(panic))));
            completions.push(Completion { slot, serial, reply });
        });
        let reader = self.long_reads.get_or_insert_with(|| {
            let (sender, jobs) = crossbeam::channel::unbounded::<LongRead>();
            let run = move || jobs.into_iter().for_each(|job| job());
            if let Err(e) = thread::Builder::new().name("long-reads".to_owned()).spawn(run) {
                log::warn!(
                    "could not start a thread for long reads, which will block other clients: {e}"
                );
            }
            sender
        });
        if let Err(SendError(job)) = reader.send(job) {
            job();
        }
    }

    fn take_out(&mut self, slot: usize) -> Option<Box<Connection>> {
        self.world.connections.get_mut(slot)?.take()
    }

    /// Notes that a request will be sent to the store. It gets a unique number, so that a late
    /// response can't reach another client.
    fn expect(&mut self, slot: usize, connection: &mut Connection, request: Request) {
        self.world.counters.requests += 1;
        let serial = self.world.counters.requests;
        connection.in_flight = Some(serial);
        let callback = self.callback(slot, serial);
        match connection.batch.take_region_command() {
            Some(command) => self.world.backend.change_regions(*command, callback),
            None if connection.batch.is_program() => {
                self.world.backend.run_program(connection.batch.program(request), callback);
            }
            None => self.submissions.push((request, callback)),
        }

        let at = self.world.now + self.world.options.answer_timeout;
        self.deadlines.push_back(Deadline { at, slot, serial });
    }

    fn callback(&self, slot: usize, serial: u64) -> KvCallback {
        let completions = Arc::clone(&self.completions);
        KvCallback::deferred(move |reply| completions.push(Completion { slot, serial, reply }))
    }

    /// Reads, executes and writes as much as possible for one connection, and closes it
    /// if it's finished.
    fn serve(&mut self, slot: usize) {
        let Some(mut connection) = self.take_out(slot) else { return };
        connection.is_listed = false;
        let served = connection.read(&mut self.world, &mut self.scratch).and_then(|()| {
            if let Some(request) = connection.dispatch(&mut self.world, &mut self.args) {
                self.expect(slot, &mut connection, request);
            }
            connection.flush(&mut self.world)
        });
        if let Err(e) = &served {
            log::debug!("client {}: {e}", connection.session.peer);
        }
        if served.is_err() || connection.is_finished() || connection.session.wants_backup.is_some()
        {
            return self.close(slot, connection);
        }
        connection.settle(&mut self.world);
        let again = connection.is_runnable(&self.world);
        self.world.connections[slot] = Some(connection);
        if again {
            self.list(slot);
        }
    }

    fn close(&mut self, slot: usize, mut connection: Box<Connection>) {
        if let Err(e) = self.poll.registry().deregister(&mut connection.socket.tcp) {
            log::debug!("client {}: {e}", connection.session.peer);
        }
        connection.count(&mut self.world, 0);
        self.world.cursors.disown(connection.session.id);
        if connection.session.is_denied {
            self.denied.retain(|other| *other != slot);
        } else {
            self.world.connected -= 1;
        }
        self.free.push(slot);
        if connection.session.wants_backup.is_some() {
            self.world.backups.send(*connection, &self.world, &self.stop);
        } else {
            self.finish(*connection);
        }
    }

    fn finish(&mut self, mut connection: Connection) {
        if connection.session.last_command == "ctl" && self.world.backend.has_left() {
            connection.say_last(format!("-{REMOVED}\r\n"));
        }
        let tcp = connection.socket.finish();
        if !connection.ended {
            self.lingering.add(self.poll.registry(), tcp, self.world.now);
        }
    }

    /// If clients use too much memory, closes the largest connections until it's fine again. Those
    /// that are denied go as soon as memory is scarce, since that already holds up the others.
    fn close_largest(&mut self) {
        while self.world.is_memory_scarce()
            && let Some((slot, connection)) = self.take_largest(self.denied.clone())
        {
            self.close_for_memory(slot, connection);
        }
        while self.world.client_bytes > self.world.client_bytes_max()
            && let Some((slot, connection)) = self.take_largest(0..self.world.connections.len())
        {
            let (peer, bytes) = (connection.session.peer, connection.counted);
            log::warn!(
                "disconnected client {peer}, which was using the most memory ({bytes} bytes)"
            );
            self.close_for_memory(slot, connection);
        }
    }

    /// Takes out the connection that holds the most memory, unless none of these holds any.
    fn take_largest(
        &mut self,
        slots: impl IntoIterator<Item = usize>,
    ) -> Option<(usize, Box<Connection>)> {
        let held = |slot: &usize| self.world.connections[*slot].as_ref().map_or(0, |it| it.counted);
        let slot = slots.into_iter().max_by_key(held).filter(|slot| held(slot) > 0)?;
        Some((slot, self.take_out(slot)?))
    }

    fn close_for_memory(&mut self, slot: usize, mut connection: Box<Connection>) {
        connection
            .say_last("-OOM this client has too much unprocessed data; closing the connection\r\n");
        self.close(slot, connection);
    }

    /// Fails the requests that have timed out.
    fn expire(&mut self) {
        while let Some(&Deadline { at, slot, serial }) = self.deadlines.front() {
            let connection = self.world.connections.get(slot).and_then(Option::as_ref);
            let waits = connection.is_some_and(|c| c.in_flight == Some(serial));
            let is_due = waits && at <= self.world.now;
            self.extension =
                if is_due { self.world.backend.queueing_delay() } else { Duration::ZERO };
            if waits && at + self.extension > self.world.now {
                return;
            }
            self.deadlines.pop_front();
            if waits {
                let reply = LazyAnswer::Ready(Err(Error::Unknown(Unknown::Deadline)));
                self.on_answer(Completion { slot, serial, reply });
            }
        }
    }

    fn sweep_idle(&mut self) {
        let Some(idle) = self.world.options.idle_timeout else { return };
        self.sweep_at = Some(self.world.now + IDLE_SWEEP);
        let now = self.world.now;
        let is_idle = |c: &Connection| {
            c.in_flight.is_none() && now.saturating_duration_since(c.session.active) >= idle
        };
        for slot in 0..self.world.connections.len() {
            if self.world.connections[slot].as_deref().is_some_and(is_idle)
                && let Some(connection) = self.take_out(slot)
            {
                self.close(slot, connection);
            }
        }
    }

    fn begin_stop(&mut self) {
        for slot in 0..self.world.connections.len() {
            if let Some(connection) = &mut self.world.connections[slot] {
                connection.session.closing = true;
                self.list(slot);
            }
        }
        // Clients that return at once must not wait in its backlog.
        self.listener = None;
    }

    /// At the end of the grace period, the outcome of all remaining requests is unknown.
    fn answer_all_unknown(&mut self) {
        for slot in 0..self.world.connections.len() {
            let Some(mut connection) = self.take_out(slot) else { continue };
            if connection.in_flight.is_some() {
                let answer = Err(Error::Unknown(Unknown::ShuttingDown));
                connection.complete(&mut self.world, answer, None);
            }
            if let Err(e) = connection.flush(&mut self.world) {
                log::debug!("client {}: {e}", connection.session.peer);
            }
            self.close(slot, connection);
        }
    }
}

/// A response from the store. It's for the client in `slot`, provided that it is still waiting
/// for request `serial`.
#[derive(Debug)]
pub(crate) struct Completion {
    pub(crate) slot: usize,
    pub(crate) serial: u64,
    pub(crate) reply: LazyAnswer,
}

/// Responses that the event loop has yet to process.
#[derive(Debug)]
pub(crate) struct Completions {
    queue: SegQueue<Completion>,
    asleep: AtomicBool,
    waker: Waker,
}

impl Completions {
    pub(crate) fn new(waker: Waker) -> Completions {
        Completions { queue: SegQueue::new(), asleep: AtomicBool::new(false), waker }
    }

    /// Adds a response, from any thread.
    pub(crate) fn push(&self, completion: Completion) {
        self.queue.push(completion);
        self.rouse();
    }

    /// Wakes up the event loop if it is asleep, from any thread.
    pub(crate) fn rouse(&self) {
        if self.asleep.swap(false, Ordering::SeqCst)
            && let Err(e) = self.waker.wake()
        {
            // The loop will wake up by itself when the next request times out, and find
            // the response then.
            log::error!("can't wake the event loop: {e}");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::os::fd::OwnedFd;

    use super::*;
    use crate::server::{Backend, RedisOptions, RedisServer, StoreInfo};

    thread_local! {
        static WARNINGS: Cell<usize> = const { Cell::new(0) };
    }

    struct CountWarnings;

    impl log::Log for CountWarnings {
        fn enabled(&self, _: &log::Metadata<'_>) -> bool {
            true
        }

        fn log(&self, _: &log::Record<'_>) {
            WARNINGS.set(WARNINGS.get() + 1);
        }

        fn flush(&self) {}
    }

    struct NoStore;

    impl Backend for NoStore {
        fn submit(&self, _: &mut Vec<(Request, KvCallback)>) {}

        fn status(&self) -> StoreInfo {
            StoreInfo::starting(1)
        }
    }

    #[test]
    fn a_failure_to_accept_is_logged_once_while_it_lasts() {
        log::set_logger(&CountWarnings).unwrap();
        log::set_max_level(log::LevelFilter::Warn);

        // A connected socket can't accept anything.
        let mut other = TcpListener::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let broken = std::net::TcpStream::connect(other.local_addr().unwrap()).unwrap();
        let broken = OwnedFd::from(broken).into();
        let server = RedisServer::new(broken, Arc::new(NoStore), RedisOptions::default()).unwrap();
        let mut event_loop = server.event_loop;

        for outage in 1..=2 {
            event_loop.accept();
            for _ in 0..3 {
                event_loop.world.now += ACCEPT_PAUSE;
                event_loop.resume_accepting();
            }
            assert_eq!(WARNINGS.get(), outage);

            std::mem::swap(event_loop.listener.as_mut().unwrap(), &mut other);
            event_loop.accept();
            std::mem::swap(event_loop.listener.as_mut().unwrap(), &mut other);
        }
    }
}
