//! Applies a test's filters to all that stores on threads send each other.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crossbeam::channel::{self, RecvTimeoutError, Sender};
use parking_lot::RwLock;
use raftstore::codec::message::PeerMessage;
use raftstore::identity::{Claim, Contact};
use raftstore::transport::local::Network;
use raftstore::transport::{Packet, PacketTransport, Receiver, SendError, SnapshotStream};
use raftstore::{Region, StoreId};

use crate::filter::{CONFIRMED_WITHIN, MessageFilter, Passage};
use crate::time::Time;

type Filters = RwLock<Vec<Arc<dyn MessageFilter>>>;

type Endpoint = (Arc<Claim>, Arc<dyn Receiver>);

/// What to do later, and when.
type Delivery = (Instant, Box<dyn FnOnce() + Send>);

/// An in-process network, with a thread that delivers what the filters delay.
pub(super) struct FilteredNetwork {
    network: Network,
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

struct Shared {
    filters: Filters,
    running: RwLock<BTreeMap<StoreId, Endpoint>>,
    /// `None` ends the thread.
    deliveries: Sender<Option<Delivery>>,
}

impl FilteredNetwork {
    pub(super) fn start() -> io::Result<FilteredNetwork> {
        let (deliveries, queue) = channel::unbounded();
        let thread = std::thread::Builder::new().name("late".to_owned());
        let thread = Some(thread.spawn(move || deliver(&queue))?);
        let shared = Shared { filters: RwLock::default(), running: RwLock::default(), deliveries };
        let shared = Arc::new(shared);

        // This is how the network learns which stores are in contact.
        let (network, asked) = (Network::new(), Arc::clone(&shared));
        network.add_filter(Arc::new(move |from, to, packet: &mut Packet| {
            matches!(packet, Packet::Raft(_))
                || !asked.filters.read().iter().any(|filter| filter.disconnects(from, to))
        }));
        Ok(FilteredNetwork { network, shared, thread })
    }

    pub(super) fn filters(&self) -> &Filters {
        &self.shared.filters
    }

    pub(super) fn transport(&self, from: StoreId) -> Arc<dyn PacketTransport> {
        let (inner, shared) = (self.network.transport(from), Arc::clone(&self.shared));
        Arc::new(FilteredTransport { from, inner, shared })
    }

    pub(super) fn failure(&self) -> Option<String> {
        let has_ended = self.thread.as_ref()?.is_finished();
        has_ended.then(|| "the delivery of a delayed message has panicked".to_owned())
    }
}

impl Drop for FilteredNetwork {
    fn drop(&mut self) {
        self.shared.filters.write().clear();
        // Both only fail after a panic, which `failure` reports.
        let _ = self.shared.deliveries.send(None);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

fn deliver(queue: &channel::Receiver<Option<Delivery>>) {
    let mut waiting = BTreeMap::new();
    for number in 0_u64.. {
        let idle = Instant::now() + Duration::from_secs(1);
        let next = waiting.keys().next().map_or(idle, |&(due, _)| idle.min(due));
        match queue.recv_deadline(next) {
            Ok(Some((due, delivery))) => _ = waiting.insert((due, number), delivery),
            Err(RecvTimeoutError::Timeout) => {}
            Ok(None) | Err(RecvTimeoutError::Disconnected) => return,
        }

        while let Some(first) = waiting.first_entry().filter(|it| it.key().0 <= Instant::now()) {
            first.remove()();
        }
    }
}

impl Shared {
    fn ask(&self, ask: impl Fn(&dyn MessageFilter) -> Passage) -> Passage {
        Passage::through(&self.filters.read(), ask)
    }

    fn endpoint(&self, store: StoreId) -> Option<Endpoint> {
        self.running.read().get(&store).cloned()
    }

    fn after(&self, time: Time, delivery: impl FnOnce() + Send + 'static) {
        let due = Instant::now() + Duration::from_micros(time);
        // The thread only stops when the stores do.
        let _ = self.deliveries.send(Some((due, Box::new(delivery))));
    }

    /// Blocks for this time. Fails as soon as the cluster ends.
    fn sleep(&self, time: Time) -> Result<(), SendError> {
        let (wake, woken) = channel::bounded(1);
        self.after(time, move || _ = wake.send(()));
        woken.recv().map_err(|_| SendError::Unreachable)
    }
}

#[derive(Clone)]
struct FilteredTransport {
    from: StoreId,
    inner: Arc<dyn PacketTransport>,
    shared: Arc<Shared>,
}

impl FilteredTransport {
    /// Schedules the late arrivals of a packet, and returns whether it also arrives now.
    fn arrives_now(&self, to: StoreId, passage: Passage, packet: impl Fn() -> Packet) -> bool {
        let Passage { lost: false, late, again } = passage else { return false };
        if late > 0 {
            self.send_after(late, to, packet());
        }
        if let Some(after) = again {
            self.send_after(late + after, to, packet());
        }
        late == 0
    }

    /// As in the simulator, the packet arrives even if its sender has stopped by then.
    fn send_after(&self, time: Time, to: StoreId, packet: Packet) {
        let (from, shared) = (self.from, Arc::clone(&self.shared));
        let Some((sender, _)) = shared.endpoint(from) else { return };
        let (start, durable) = (sender.start(), sender.durable());

        self.shared.after(time, move || {
            if let Some((claim, receiver)) = shared.endpoint(to)
                && claim.heard(from, start, durable)
            {
                // An overloaded store drops it.
                let _ = receiver.receive(from, packet);
            }
        });
    }
}

impl PacketTransport for FilteredTransport {
    fn start(&self, claim: Arc<Claim>, receiver: Arc<dyn Receiver>) -> io::Result<()> {
        self.shared.running.write().insert(self.from, (Arc::clone(&claim), Arc::clone(&receiver)));
        self.inner.start(claim, receiver)
    }

    fn set_region(&self, region: &Region) {
        self.inner.set_region(region);
    }

    fn links(&self) -> Vec<(StoreId, bool)> {
        self.inner.links()
    }

    fn contacts(&self) -> BTreeMap<StoreId, Contact> {
        self.inner.contacts()
    }

    fn send(&self, to: StoreId, mut packet: Packet) -> Result<(), SendError> {
        let arrives = if let Packet::Raft(messages) = &mut packet {
            messages.retain(|message| {
                let passage = self.shared.ask(|it| it.passage(self.from, to, message));
                self.arrives_now(to, passage, || Packet::Raft(vec![message.clone()]))
            });
            !messages.is_empty()
        } else {
            let passage = self.shared.ask(|it| it.packet_passage(self.from, to));
            self.arrives_now(to, Passage { again: None, ..passage }, || packet.clone())
        };
        if arrives { self.inner.send(to, packet) } else { Ok(()) }
    }

    fn snapshot(
        &self,
        to: StoreId,
        message: PeerMessage,
    ) -> Result<Box<dyn SnapshotStream>, SendError> {
        let passage = self.shared.ask(|it| it.passage(self.from, to, &message));
        let direct = match passage {
            Passage { lost: true, .. } => return Err(SendError::Unreachable),
            Passage { late: 0, .. } => Some(self.inner.snapshot(to, message.clone())?),
            _ => None,
        };
        let (transport, pieces) = (self.clone(), Vec::new());
        Ok(Box::new(FilteredStream { transport, to, message, passage, direct, pieces }))
    }

    fn is_in_process(&self) -> bool {
        self.inner.is_in_process()
    }

    fn stop(&self) {
        self.shared.running.write().remove(&self.from);
        self.inner.stop();
    }
}

struct FilteredStream {
    transport: FilteredTransport,
    to: StoreId,
    message: PeerMessage,
    /// Decided once, at the start.
    passage: Passage,
    /// `None` if the snapshot is delayed.
    direct: Option<Box<dyn SnapshotStream>>,
    /// Only kept for a delay or a copy.
    pieces: Vec<Vec<u8>>,
}

impl FilteredStream {
    fn check_piece(&self) -> Result<(), SendError> {
        let FilteredTransport { from, shared, .. } = &self.transport;
        let is_lost =
            shared.filters.read().iter().any(|it| it.drops_piece(*from, self.to, &self.message));
        if is_lost { Err(SendError::Unreachable) } else { Ok(()) }
    }

    fn send_whole(&self, bytes: u64, crc: u32) -> Result<(), SendError> {
        let mut stream = self.transport.inner.snapshot(self.to, self.message.clone())?;
        self.pieces.iter().try_for_each(|piece| stream.piece(piece))?;
        stream.finish(bytes, crc)
    }
}

impl SnapshotStream for FilteredStream {
    fn piece(&mut self, bytes: &[u8]) -> Result<(), SendError> {
        self.check_piece()?;
        if self.passage != Passage::default() {
            self.pieces.push(bytes.to_vec());
        }
        self.direct.as_mut().map_or(Ok(()), |stream| stream.piece(bytes))
    }

    fn finish(mut self: Box<Self>, bytes: u64, crc: u32) -> Result<(), SendError> {
        self.check_piece()?;
        let (from, to, shared) = (self.transport.from, self.to, Arc::clone(&self.transport.shared));
        let sent = match self.direct.take() {
            Some(stream) => stream.finish(bytes, crc),
            None => shared.sleep(self.passage.late).and_then(|()| self.send_whole(bytes, crc)),
        };
        if let Some(after) = self.passage.again {
            shared.after(after, move || _ = self.send_whole(bytes, crc));
        }

        // The receiver's confirmation travels the other way.
        match shared.ask(|it| it.packet_passage(to, from)) {
            Passage { lost: true, .. } => Err(SendError::Unreachable),
            Passage { late: CONFIRMED_WITHIN.., .. } => {
                shared.sleep(CONFIRMED_WITHIN).and(Err(SendError::Unreachable))
            }
            Passage { late, .. } => shared.sleep(late).and(sent),
        }
    }
}
