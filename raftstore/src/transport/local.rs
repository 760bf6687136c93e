//! Connects stores in the same process, without encoding the messages.
//!
//! Stores shake hands when they are started, and filters don't apply to that.
//!
//! As in TinyKV, tests can add filters to drop or modify messages. A message must pass all of them,
//! and a snapshot has to do so with each chunk.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;

use super::{Packet, PacketTransport, Receiver, SendError, SnapshotSink, SnapshotStream};
use crate::codec::message::PeerMessage;
use crate::identity::Contact;
use crate::identity::{Claim, Objection};
use crate::region::{Region, StoreId};

/// Decides whether to deliver a message from one store to another, and may modify it.
pub type Filter = Arc<dyn Fn(StoreId, StoreId, &mut Packet) -> bool + Send + Sync>;

/// Founding a cluster takes this many rounds of handshakes.
const PHASES: usize = 3;

#[derive(Default)]
struct NetworkState {
    stores: BTreeMap<StoreId, Member>,
    filters: Vec<Filter>,
    /// The first store of each pair can send messages to the second.
    links: BTreeSet<(StoreId, StoreId)>,
}

#[derive(Clone)]
struct Member {
    receiver: Arc<dyn Receiver>,
    claim: Arc<Claim>,
    start: u64,
}

/// An in-process network, shared between all clones.
#[derive(Clone, Default)]
pub struct Network(Arc<RwLock<NetworkState>>);

impl Network {
    #[must_use]
    pub fn new() -> Network {
        Network::default()
    }

    /// Returns the transport for a store.
    #[must_use]
    pub fn transport(&self, store: StoreId) -> Arc<dyn PacketTransport> {
        Arc::new(LocalTransport { network: self.clone(), store })
    }

    /// Adds a filter. Messages are dropped if it returns false.
    pub fn add_filter(&self, filter: Filter) {
        self.0.write().filters.push(filter);
    }

    pub fn clear_filters(&self) {
        self.0.write().filters.clear();
    }
}

impl Network {
    /// Returns true if all filters let the message through.
    fn passes(&self, from: StoreId, to: StoreId, packet: &mut Packet) -> bool {
        self.0.read().filters.iter().all(|filter| filter(from, to, packet))
    }

    fn receiver(&self, from: StoreId, to: StoreId) -> Result<Arc<dyn Receiver>, SendError> {
        let network = self.0.read();
        let (Some(sender), Some(member)) = (network.stores.get(&from), network.stores.get(&to))
        else {
            return Err(SendError::Unreachable);
        };
        let is_heard = network.links.contains(&(from, to))
            && member.claim.heard(from, sender.start, sender.claim.durable());
        if is_heard { Ok(Arc::clone(&member.receiver)) } else { Err(SendError::Unreachable) }
    }

    /// Performs handshakes between all stores until they have nothing new to learn.
    fn introduce(&self) {
        let stores = self.0.read().stores.clone();
        for _ in 0..PHASES {
            for (from, sender) in &stores {
                for (to, member) in stores.iter().filter(|(to, _)| *to != from) {
                    let met = member.claim.meet(&sender.claim.hello(*to));
                    if let Err(Objection::Forgotten(how)) = met {
                        member.claim.forget(how);
                    }
                    let mut network = self.0.write();
                    if met.is_ok() && member.claim.is_founded() {
                        network.links.insert((*from, *to));
                    } else {
                        network.links.remove(&(*from, *to));
                    }
                }
            }
        }
    }
}

struct LocalTransport {
    network: Network,
    store: StoreId,
}

impl PacketTransport for LocalTransport {
    fn start(&self, claim: Arc<Claim>, receiver: Arc<dyn Receiver>) -> io::Result<()> {
        let start = claim.start();
        let member = Member { receiver, claim, start };
        self.network.0.write().stores.insert(self.store, member);
        self.network.introduce();
        Ok(())
    }

    /// Removed stores must hear about it.
    fn set_region(&self, region: &Region) {
        let stores: Vec<StoreId> = self.network.0.read().stores.keys().copied().collect();
        if stores.into_iter().any(|store| region.has_left(store)) {
            self.network.introduce();
        }
    }

    fn links(&self) -> Vec<(StoreId, bool)> {
        Vec::new()
    }

    /// Asks the filters about an empty reply, which is never delivered.
    fn contacts(&self) -> BTreeMap<StoreId, Contact> {
        let (network, me) = (&self.network, self.store);
        let is_open = |from, to| {
            let probe = &mut Packet::Reply { id: 0, body: Bytes::new() };
            network.receiver(from, to).is_ok() && network.passes(from, to, probe)
        };

        let stores: Vec<StoreId> = network.0.read().stores.keys().copied().collect();
        let all = stores.into_iter().map(|it| (it, Contact::of(is_open(me, it), is_open(it, me))));
        all.filter(|(_, contact)| contact.is_alive()).collect()
    }

    fn send(&self, to: StoreId, mut packet: Packet) -> Result<(), SendError> {
        if !self.network.passes(self.store, to, &mut packet) {
            // A real network wouldn't tell us, either.
            return Ok(());
        }
        self.network.receiver(self.store, to)?.receive(self.store, packet)
    }

    fn snapshot(
        &self,
        to: StoreId,
        message: PeerMessage,
    ) -> Result<Box<dyn SnapshotStream>, SendError> {
        let stream = LocalStream { network: self.network.clone(), from: self.store, to, message };
        stream.check()?;
        let receiver = self.network.receiver(self.store, to)?;
        let sink = receiver.snapshot(self.store, stream.message.clone())?;
        Ok(Box::new((stream, sink)))
    }

    fn is_in_process(&self) -> bool {
        true
    }

    fn stop(&self) {
        self.network.0.write().stores.remove(&self.store);
    }
}

struct LocalStream {
    network: Network,
    from: StoreId,
    to: StoreId,
    message: PeerMessage,
}

impl LocalStream {
    /// Fails if a filter drops the message.
    fn check(&self) -> Result<(), SendError> {
        let mut packet = Packet::Raft(vec![self.message.clone()]);
        let passes = self.network.passes(self.from, self.to, &mut packet);
        if passes { Ok(()) } else { Err(SendError::Unreachable) }
    }
}

impl SnapshotStream for (LocalStream, Box<dyn SnapshotSink>) {
    fn piece(&mut self, bytes: &[u8]) -> Result<(), SendError> {
        self.0.check()?;
        self.1.piece(bytes)
    }

    fn finish(self: Box<Self>, bytes: u64, crc: u32) -> Result<(), SendError> {
        let (stream, sink) = *self;
        stream.check()?;
        sink.finish(bytes, crc)?;
        stream.check()
    }
}
