//! The in-process network of the stores, with a [`DelayLine`] for each round trip in front of it.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use raftstore::codec::message::PeerMessage;
use raftstore::identity::{Claim, Contact};
use raftstore::transport::local::Network;
use raftstore::transport::{Packet, PacketTransport, Receiver, SendError, SnapshotStream};
use raftstore::{Region, StoreId};

use crate::measure::delay::{DelayLine, Followers, RoundTrip};

/// A network that delays all packets. Snapshots pass at once.
pub(super) struct DelayedNetwork {
    network: Network,
    lines: Lines,
}

/// For each store, its round trip to the leader, and the line that has it.
type Lines = Vec<(RoundTrip, Option<DelayLine<InFlight>>)>;

struct InFlight {
    sender: Arc<dyn PacketTransport>,
    to: StoreId,
    packet: Packet,
}

impl DelayedNetwork {
    pub(super) fn new(followers: &Followers) -> DelayedNetwork {
        // If the receiver is gone or overloaded, the packet is lost without notice.
        let deliver = |InFlight { sender, to, packet }| _ = sender.send(to, packet);
        let mut started = BTreeMap::new();
        let all = [RoundTrip::ZERO].iter().chain(followers.round_trips());
        let lines = all.map(|&time| {
            (time, started.entry(time).or_insert_with(|| DelayLine::start(time, deliver)).clone())
        });
        DelayedNetwork { network: Network::new(), lines: lines.collect() }
    }

    /// Returns the transport for a store. Without a delay, that is the network's own.
    pub(super) fn transport(&self, store: StoreId) -> Arc<dyn PacketTransport> {
        let inner = self.network.transport(store);
        if self.lines.iter().all(|(_, line)| line.is_none()) {
            return inner;
        }

        // A link has the longer round trip of its two ends.
        let own = &self.lines[store.0 as usize - 1];
        let lines = self.lines.iter().map(|it| if it.0 > own.0 { it } else { own });
        Arc::new(DelayedTransport { inner, lines: lines.cloned().collect() })
    }
}

struct DelayedTransport {
    inner: Arc<dyn PacketTransport>,
    /// The link to each store.
    lines: Lines,
}

impl PacketTransport for DelayedTransport {
    fn start(&self, claim: Arc<Claim>, receiver: Arc<dyn Receiver>) -> io::Result<()> {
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

    fn send(&self, to: StoreId, packet: Packet) -> Result<(), SendError> {
        let (_, Some(line)) = &self.lines[to.0 as usize - 1] else {
            return self.inner.send(to, packet);
        };
        line.send(InFlight { sender: Arc::clone(&self.inner), to, packet });
        Ok(())
    }

    fn snapshot(
        &self,
        to: StoreId,
        message: PeerMessage,
    ) -> Result<Box<dyn SnapshotStream>, SendError> {
        self.inner.snapshot(to, message)
    }

    fn is_in_process(&self) -> bool {
        self.inner.is_in_process()
    }

    fn stop(&self) {
        self.inner.stop();
    }
}
