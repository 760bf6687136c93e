//! The in-process network of the stores, with a [`DelayLine`] in front of it.

use std::io;
use std::sync::Arc;

use raftstore::codec::message::PeerMessage;
use raftstore::identity::Claim;
use raftstore::transport::local::Network;
use raftstore::transport::{Packet, PacketTransport, Receiver, SendError, SnapshotStream};
use raftstore::{Region, StoreId};

use crate::measure::delay::{DelayLine, RoundTrip};

/// A network that delays all packets. Snapshots pass at once.
pub(super) struct DelayedNetwork {
    network: Network,
    line: Option<DelayLine<InFlight>>,
}

struct InFlight {
    sender: Arc<dyn PacketTransport>,
    to: StoreId,
    packet: Packet,
}

impl DelayedNetwork {
    pub(super) fn new(round_trip: RoundTrip) -> DelayedNetwork {
        // If the receiver is gone or overloaded, the packet is lost without notice.
        let deliver = |InFlight { sender, to, packet }| _ = sender.send(to, packet);
        DelayedNetwork { network: Network::new(), line: DelayLine::start(round_trip, deliver) }
    }

    /// Returns the transport for a store. Without a delay, that is the network's own.
    pub(super) fn transport(&self, store: StoreId) -> Arc<dyn PacketTransport> {
        let inner = self.network.transport(store);
        match self.line.clone() {
            Some(line) => Arc::new(DelayedTransport { inner, line }),
            None => inner,
        }
    }
}

struct DelayedTransport {
    inner: Arc<dyn PacketTransport>,
    line: DelayLine<InFlight>,
}

impl PacketTransport for DelayedTransport {
    fn start(&self, claim: Arc<Claim>, receiver: Arc<dyn Receiver>) -> io::Result<()> {
        self.inner.start(claim, receiver)
    }

    fn set_region(&self, region: &Region) {
        self.inner.set_region(region);
    }

    fn send(&self, to: StoreId, packet: Packet) -> Result<(), SendError> {
        self.line.send(InFlight { sender: Arc::clone(&self.inner), to, packet });
        Ok(())
    }

    fn snapshot(
        &self,
        to: StoreId,
        message: PeerMessage,
    ) -> Result<Box<dyn SnapshotStream>, SendError> {
        self.inner.snapshot(to, message)
    }

    fn stop(&self) {
        self.inner.stop();
    }
}
