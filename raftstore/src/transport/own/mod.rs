//! Runs a store over a [`Transport`] that only moves bytes.
//!
//! ```text
//!  send ─► Links ─► Transport ~~~► Inbox ─► reader thread ─► Links ─┬─► the node
//!            ▲                                                      ├─► greeter thread: hellos and ticks
//!       retry thread, while the transport is full                   └─► a thread for each snapshot
//! ```
//!
//! [`Links`] makes all decisions. Whatever may wait for the disk has a thread of its own. No lock is
//! held during a call to the program, and [`Inbox`] only queues, so neither side can deadlock the other.

mod envelope;
mod intake;
mod links;
mod outbox;
mod outlet;
mod sender;
#[cfg(test)]
mod tests;
mod transfers;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};
use std::{fmt, io, mem};

use parking_lot::Mutex;

use self::links::{Actions, Arrival, Greeting, Links};
use self::transfers::Transfers;
use super::{Packet, PacketTransport, Receiver, SendError, SnapshotStream, supervise};
use crate::codec::message::PeerMessage;
use crate::identity::Claim;
use crate::identity::Contact;
use crate::mailbox::{Queue, Woken};
use crate::platform::boot_time;
use crate::rate_limit::RateLimit;
use crate::region::{Region, StoreId};

/// Moves messages between stores. It may lose, delay, repeat or reorder them.
///
/// The store does the rest: it keeps out stores that have lost their data, executes no command twice,
/// and sends snapshots. But it neither encrypts messages nor authenticates their senders, so only let
/// your own stores reach an [`Inbox`]. `examples/transport/wire.rs` is a whole implementation.
pub trait Transport: Send + Sync {
    /// Starts to pass the messages for this store to `inbox`.
    fn start(&self, inbox: Inbox) -> io::Result<()>;

    /// Sends a message, or drops it. This is called from several threads, and must not block. It is safe
    /// if a message arrives in spite of an error. But only return `Full` for one that you have dropped,
    /// since the retries would otherwise flood your queue.
    ///
    /// A message has a few bytes more than the largest command, or up to about 1 MiB of smaller ones.
    /// A transport may have any limits that let a handshake of 1,400 bytes pass, if it reports them:
    ///
    /// | error | what the store does |
    /// |---|---|
    /// | [`SendError::Full`] | keeps the content, tries again soon, and packs what has piled up into fewer messages |
    /// | [`SendError::TooLarge`] | sends the content in pieces |
    /// | any other | counts the message as lost, and slows down |
    ///
    /// A store keeps about 100 MiB at most for each other store. While anything has waited for half a
    /// second, it forwards no further commands there, and refuses them if their time runs out.
    /// On a slow link, limit the bytes in your queue, since heartbeats wait behind them.
    fn send(&self, to: StoreId, message: Vec<u8>) -> Result<(), SendError>;

    /// Stops receiving, because the store has ended.
    fn stop(&self);
}

/// Takes what a [`Transport`] receives for a store. No method blocks.
#[derive(Clone)]
pub struct Inbox(Arc<Queue<Input>>);

enum Input {
    Message(Vec<u8>),
    Lost(StoreId),
    Gone(StoreId),
}

impl Inbox {
    /// Passes on a message. It is dropped if it is damaged, or if the store is overloaded or has ended.
    pub fn deliver(&self, message: Vec<u8>) {
        let weight = message.len() + size_of::<Input>();
        let _ = self.0.offer(Input::Message(message), 0, weight);
    }

    /// Reports that messages to or from a store may have been lost, so that they are repeated sooner.
    /// This is optional.
    pub fn lost(&self, store: StoreId) {
        let _ = self.0.push(Input::Lost(store));
    }

    /// Reports that a store's process has probably ended, so that the others elect a leader at once.
    /// Call this after its last message. A wrong report is safe, but may cause an election. Without
    /// any, the stores wait for an election timeout.
    pub fn gone(&self, store: StoreId) {
        let _ = self.0.push(Input::Gone(store));
    }
}

impl fmt::Debug for Inbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Inbox").finish_non_exhaustive()
    }
}

/// A transport that a store can start with: a [`Transport`] in an [`Arc`], or one of this crate.
pub trait IntoPackets {
    /// Returns the form that [`NodeHandle::open`](crate::node::NodeHandle::open) takes.
    fn into_packets(self) -> Arc<dyn PacketTransport>;
}

impl IntoPackets for Arc<dyn PacketTransport> {
    fn into_packets(self) -> Arc<dyn PacketTransport> {
        self
    }
}

impl<T: Transport + 'static> IntoPackets for Arc<T> {
    fn into_packets(self) -> Arc<dyn PacketTransport> {
        (self as Arc<dyn Transport>).into_packets()
    }
}

impl IntoPackets for Arc<dyn Transport> {
    fn into_packets(self) -> Arc<dyn PacketTransport> {
        Arc::new(Adapter {
            transport: self,
            inputs: Arc::new(Queue::new([INBOX_BYTES_MAX, 0])),
            greetings: Arc::new(Queue::new([GREETINGS_MAX, 0])),
            running: OnceLock::new(),
            threads: Mutex::default(),
        })
    }
}

/// The unit of time of [`Links`].
const TICK: Duration = Duration::from_millis(50);

/// The pause before a full transport is tried again. It grows by this with each MiB copied in vain.
const RETRY_PAUSE: Duration = Duration::from_millis(1);

const INBOX_BYTES_MAX: usize = 64 << 20;
const GREETINGS_MAX: usize = 256;

struct Adapter {
    transport: Arc<dyn Transport>,
    inputs: Arc<Queue<Input>>,
    greetings: Arc<Queue<Greeting>>,
    running: OnceLock<Arc<Running>>,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

/// What the threads share.
struct Running {
    store: StoreId,
    transport: Arc<dyn Transport>,
    links: Links,
    /// Wakes the retry thread.
    retries: Queue<()>,
    transfers: Transfers,
    /// The threads that receive snapshots, which must not touch the directory after a stop.
    receiving: Mutex<Vec<JoinHandle<()>>>,
    warnings: Mutex<RateLimit>,
}

impl PacketTransport for Adapter {
    fn start(&self, claim: Arc<Claim>, receiver: Arc<dyn Receiver>) -> io::Result<()> {
        self.transport.start(Inbox(Arc::clone(&self.inputs)))?;
        let running = self.running.get_or_init(|| {
            Arc::new(Running {
                store: claim.identity().store,
                transport: Arc::clone(&self.transport),
                links: Links::new(claim),
                retries: Queue::new([1, 0]),
                transfers: Transfers::default(),
                receiving: Mutex::default(),
                warnings: Mutex::default(),
            })
        });

        let (inputs, greetings) = (Arc::clone(&self.inputs), Arc::clone(&self.greetings));
        let reader = running.spawn("read", &receiver, move |running, receiver| {
            running.read(&inputs, &greetings, receiver);
        })?;
        self.threads.lock().push(reader);

        let greetings = Arc::clone(&self.greetings);
        let greeter = running.spawn("greet", &receiver, move |running, receiver| {
            running.greet(&greetings, &**receiver);
        })?;
        self.threads.lock().push(greeter);

        let retrier = running.spawn("retry", &receiver, |running, _| running.retry())?;
        self.threads.lock().push(retrier);
        Ok(())
    }

    /// The handshake takes the members from the claim.
    fn set_region(&self, _: &Region) {}

    fn links(&self) -> Vec<(StoreId, bool)> {
        self.contacts().into_iter().map(|(store, it)| (store, it == Contact::Full)).collect()
    }

    fn contacts(&self) -> BTreeMap<StoreId, Contact> {
        self.running.get().map(|running| running.links.contacts()).unwrap_or_default()
    }

    fn send(&self, to: StoreId, packet: Packet) -> Result<(), SendError> {
        let running = self.running.get().ok_or(SendError::Unreachable)?;
        let is_raft = matches!(packet, Packet::Raft(_));
        let added = running.links.add(to, packet);
        running.flush(to);
        added?;

        // An error would tell the caller that it is safe to send a command again, but we repeat it.
        if is_raft { running.links.take_failure(to).map_or(Ok(()), Err) } else { Ok(()) }
    }

    fn snapshot(
        &self,
        to: StoreId,
        message: PeerMessage,
    ) -> Result<Box<dyn SnapshotStream>, SendError> {
        transfers::send(self.running.get().ok_or(SendError::Unreachable)?, to, &message)
    }

    fn is_in_process(&self) -> bool {
        false
    }

    fn stop(&self) {
        self.inputs.close();
        self.greetings.close();
        self.running.get().inspect(|running| running.retries.close());
        join_all(&self.threads);
        if let Some(running) = self.running.get() {
            running.links.contacts().into_keys().for_each(|store| running.links.cut(store));
            running.transfers.cancel_all();
            join_all(&running.receiving);
        }
        self.transport.stop();
    }
}

fn join_all(threads: &Mutex<Vec<JoinHandle<()>>>) {
    let threads = mem::take(&mut *threads.lock());
    // Panics were already logged.
    threads.into_iter().for_each(|thread| _ = thread.join());
}

impl Running {
    fn spawn(
        self: &Arc<Self>,
        job: &str,
        receiver: &Arc<dyn Receiver>,
        work: impl FnOnce(&Arc<Running>, &Arc<dyn Receiver>) + Send + 'static,
    ) -> io::Result<JoinHandle<()>> {
        let (running, receiver) = (Arc::clone(self), Arc::clone(receiver));
        let run = move || _ = supervise(&*receiver, "transport", || work(&running, &receiver));
        Builder::new().name(format!("s{}-{job}", self.store)).spawn(run)
    }

    fn read(
        self: &Arc<Self>,
        inputs: &Queue<Input>,
        greetings: &Queue<Greeting>,
        receiver: &Arc<dyn Receiver>,
    ) {
        let mut batch = Vec::new();
        while inputs.take(&mut batch, None) != Woken::Closed {
            for input in batch.drain(..) {
                match input {
                    Input::Message(message) => {
                        let arrivals = self.links.open(&message.into());
                        arrivals.into_iter().for_each(|it| self.pass_on(it, greetings, receiver));
                    }
                    Input::Lost(store) => receiver.lost(store),
                    Input::Gone(store) => {
                        self.cut(store);
                        receiver.lost(store);
                        receiver.gone(store);
                    }
                }
            }
        }
    }

    /// Raft and the handshake repeat what is dropped here, and requests time out.
    fn pass_on(
        self: &Arc<Self>,
        arrival: Arrival,
        greetings: &Queue<Greeting>,
        receiver: &Arc<dyn Receiver>,
    ) {
        match arrival {
            Arrival::Greeting(greeting) => _ = greetings.offer(greeting, 0, 1),
            Arrival::Packet(from, packet) => _ = receiver.receive(from, packet),
            Arrival::Transfer(id, frame) => transfers::on_frame(self, receiver, id, frame),
        }
    }

    fn greet(&self, greetings: &Queue<Greeting>, receiver: &dyn Receiver) {
        let (mut batch, mut tick_at) = (Vec::new(), Instant::now());
        while greetings.take(&mut batch, Some(tick_at)) != Woken::Closed {
            batch.drain(..).for_each(|it| self.carry_out(self.links.meet(&it), receiver));
            // Missed ticks aren't made up for, or all links would break after a pause of this process.
            if tick_at <= Instant::now() {
                self.carry_out(self.links.tick(), receiver);
                tick_at = Instant::now() + TICK;
            }
        }
    }

    fn retry(&self) {
        let mut calls = Vec::new();
        while self.retries.take(&mut calls, None) != Woken::Closed {
            calls.clear();
            while self.flush_all().is_some_and(|again| !self.retries.sleep(again)) {}
        }
    }

    /// Returns when to try again, unless that can wait for the next tick.
    fn flush_all(&self) -> Option<Instant> {
        let mut refused = 0;
        let is_due = self.links.flush_all(&mut |to, message| {
            let bytes = message.len();
            self.transport.send(to, message).inspect_err(|_| refused += bytes)
        });
        let pause = RETRY_PAUSE * (1 + (refused >> 20) as u32);
        is_due.then(|| Instant::now() + pause.min(TICK))
    }

    fn carry_out(&self, Actions { lost, troubles }: Actions, receiver: &dyn Receiver) {
        for store in lost {
            self.transfers.cancel(store);
            receiver.lost(store);
        }
        for (to, trouble) in troubles {
            if let Some(remark) = self.warnings.lock().admit(boot_time()) {
                log::warn!("store {}: cannot send to store {to}: {trouble}{remark}", self.store);
            }
        }
        if self.flush_all().is_some() {
            let _ = self.retries.offer((), 0, 1);
        }
    }

    fn cut(&self, store: StoreId) {
        self.links.cut(store);
        self.transfers.cancel(store);
    }

    fn flush(&self, to: StoreId) {
        if self.links.flush(to, &mut |to, message| self.transport.send(to, message)) {
            let _ = self.retries.offer((), 0, 1);
        }
    }
}
