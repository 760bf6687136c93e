//! A transport of your own, with the handshake that keeps out a store which has lost its data.
//!
//! Its stores share a process and trust each other, and it sends no snapshots. The trait `Transport`
//! lists the steps for a network. `tests/replica.rs` runs this.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use raftstore::StoreId;
use raftstore::identity::{Claim, Objection};
use raftstore::transport::{Packet, Receiver, SendError, Transport};

/// One store's end of the network that all of them share.
pub(crate) struct Wire(pub(crate) StoreId, pub(crate) Arc<Mutex<BTreeMap<StoreId, End>>>);

pub(crate) struct End {
    claim: Arc<Claim>,
    receiver: Arc<dyn Receiver>,
    /// The stores that may send to this one, each with the start that has shaken hands.
    met: BTreeMap<StoreId, u64>,
}

impl Transport for Wire {
    fn start(&self, claim: Arc<Claim>, receiver: Arc<dyn Receiver>) -> io::Result<()> {
        let mut ends = self.1.lock();
        ends.insert(self.0, End { claim, receiver, met: BTreeMap::new() });
        let claims: Vec<_> = ends.iter().map(|(id, end)| (*id, Arc::clone(&end.claim))).collect();

        // Each store greets each other one. A new cluster needs three such rounds.
        for (from, sender) in claims.iter().cycle().take(3 * claims.len()) {
            for (to, end) in ends.iter_mut().filter(|(to, _)| *to != from) {
                end.met.remove(from);
                match end.claim.meet(&sender.hello(*to)) {
                    Ok(()) if end.claim.is_founded() => _ = end.met.insert(*from, sender.start()),
                    // The greeting proves that the receiver has lost data, so it must stop.
                    Err(Objection::Forgotten(how)) => end.claim.forget(how),
                    _ => {}
                }
            }
        }
        Ok(())
    }

    fn send(&self, to: StoreId, packet: Packet) -> Result<(), SendError> {
        let ends = self.1.lock();
        let (own, end) = ends.get(&self.0).zip(ends.get(&to)).ok_or(SendError::Unreachable)?;

        // The receiver notes how far our log reaches, so that it would recognize an older copy.
        let start = end.met.get(&self.0);
        if !start.is_some_and(|start| end.claim.heard(self.0, *start, own.claim.durable())) {
            return Err(SendError::Unreachable);
        }

        // It may reply within this call.
        let receiver = Arc::clone(&end.receiver);
        drop(ends);
        receiver.receive(self.0, packet)
    }

    fn stop(&self) {
        self.1.lock().remove(&self.0);
    }
}
