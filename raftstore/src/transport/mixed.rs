//! Combines in-process stores with remote ones.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use super::tcp::TcpTransport;
use super::{Packet, PacketTransport, Receiver, SendError, SnapshotStream};
use crate::codec::message::PeerMessage;
use crate::identity::Claim;
use crate::identity::Contact;
use crate::region::{Region, StoreId};

/// Connects stores in the same process directly, and all others over the network.
pub struct MixedTransport {
    near: Arc<dyn PacketTransport>,
    far: TcpTransport,
    /// The stores in this process, and the addresses that other processes use for them.
    neighbors: BTreeMap<StoreId, String>,
}

impl MixedTransport {
    /// Uses `near` for the stores in `neighbors`, and `far` for all others.
    #[must_use]
    pub fn new(
        near: Arc<dyn PacketTransport>,
        far: TcpTransport,
        neighbors: BTreeMap<StoreId, String>,
    ) -> MixedTransport {
        MixedTransport { near, far, neighbors }
    }

    fn way(&self, to: StoreId) -> &dyn PacketTransport {
        if self.neighbors.contains_key(&to) { self.near.as_ref() } else { &self.far }
    }
}

impl PacketTransport for MixedTransport {
    fn start(&self, claim: Arc<Claim>, receiver: Arc<dyn Receiver>) -> io::Result<()> {
        claim.set_addresses(&self.neighbors);
        self.near.start(Arc::clone(&claim), Arc::clone(&receiver))?;
        self.far.start(claim, receiver)
    }

    fn set_region(&self, region: &Region) {
        self.near.set_region(region);
        self.far.set_region(region);
    }

    fn links(&self) -> Vec<(StoreId, bool)> {
        let near = self.neighbors.keys().map(|store| (*store, true));
        near.chain(self.far.links()).collect()
    }

    fn contacts(&self) -> BTreeMap<StoreId, Contact> {
        self.far.contacts().into_iter().chain(self.near.contacts()).collect()
    }

    fn send(&self, to: StoreId, packet: Packet) -> Result<(), SendError> {
        self.way(to).send(to, packet)
    }

    fn snapshot(
        &self,
        to: StoreId,
        message: PeerMessage,
    ) -> Result<Box<dyn SnapshotStream>, SendError> {
        self.way(to).snapshot(to, message)
    }

    fn is_in_process(&self) -> bool {
        false
    }

    fn stop(&self) {
        self.near.stop();
        self.far.stop();
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use raft::{ConfChange, ConfChangeKind, NodeId};

    use super::*;
    use crate::cluster::StoreChange;
    use crate::identity::Forgotten;
    use crate::identity::tests::founded;
    use crate::transport::local::Network;
    use crate::transport::tcp::TcpConfig;

    struct Deaf;

    impl Receiver for Deaf {
        fn receive(&self, _: StoreId, _: Packet) -> Result<(), SendError> {
            Ok(())
        }
        fn lost(&self, _: StoreId) {}
    }

    #[test]
    fn a_neighbor_that_was_removed_is_told_so() {
        let (me, other) = (StoreId(1), StoreId(2));
        let (network, [mine, theirs]) = (Network::new(), founded(1, [me, other]));
        let near = network.transport(other);
        near.start(Arc::clone(&theirs), Arc::new(Deaf)).expect("it needs no thread");
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let far = TcpTransport::new(TcpConfig::new(me, [].into()), listener).expect("an address");
        let transport = MixedTransport::new(network.transport(me), far, [].into());
        transport.start(Arc::clone(&mine), Arc::new(Deaf)).expect("a thread");

        let mut region = Region::first(&[me, other]);
        region.change_stores(&StoreChange::Replicas(1)).expect("possible");
        region.change_stores(&StoreChange::Leave(other)).expect("possible");
        let id = NodeId::new(other.0).expect("not zero");
        let remove = ConfChange::single(ConfChangeKind::RemoveNode, id);
        region.change_members(&remove).expect("possible");
        let region = Arc::new(region);
        mine.set_region(&region);
        assert_eq!(theirs.forgotten(), None);
        transport.set_region(&region);
        assert_eq!(theirs.forgotten(), Some(Forgotten::HasLeft));
        transport.stop();
    }
}
