//! Adds and removes the stores of a [`Replica`]'s cluster.

use std::time::Instant;

use super::{PAUSE, Replica};
use crate::cluster::{StoreChange, StoreChangeError};
use crate::machine::Unknown;
use crate::region::StoreId;
use crate::state::{Freshness, ReplicaError, State};
use crate::task::block_on;
use crate::transport::address;

impl<S: State> Replica<S> {
    /// Removes a store, transfers leadership, or changes the number of voters. Returns
    /// [`ReplicaError::Stores`] if that's impossible.
    ///
    /// | change | `Ok` means |
    /// |---|---|
    /// | `Lead` | The target leads. |
    /// | `Replicas` | That many stores vote. |
    /// | `Leave` | The store is no longer a member, so its directory may be deleted. If it is this store, it has ended. |
    /// | `Join`, `Keep` | The change is recorded. A new store catches up later, and only then gets a vote. |
    ///
    /// If that isn't so within the request timeout, or this store ends for another reason, the error is
    /// [`ReplicaError::Unknown`]. The cluster may still complete the change, and repeating it is safe.
    pub fn change_stores(&self, change: &StoreChange) -> Result<u64, ReplicaError> {
        match change {
            // Happens automatically.
            StoreChange::Version(_) => return Ok(0),
            StoreChange::Join { address, .. } if self.is_tcp => {
                address::check(address).map_err(|why| ReplicaError::Invalid(why.to_string()))?;
            }
            _ => {}
        }

        let deadline = Instant::now() + self.timeout;
        let result = block_on(self.service.start_change(change))?;
        loop {
            // In this order, since a store that leaves ends when that is complete.
            let is_ended = self.node.is_ended();
            if self.is_complete(change) {
                return Ok(result);
            }
            if is_ended {
                return Err(ReplicaError::Unknown(Unknown::ShuttingDown));
            }
            if Instant::now() >= deadline {
                return Err(ReplicaError::Unknown(Unknown::Deadline));
            }
            std::thread::sleep(PAUSE);
        }
    }

    /// Returns whether the leader has taken all steps of a change that this store has applied.
    fn is_complete(&self, change: &StoreChange) -> bool {
        // Unlike the node's status, this is never older than the change.
        let region = || block_on(self.service.read_region(Freshness::MayBeStale));
        match *change {
            StoreChange::Lead(to) => self.leader() == Some(to.0),
            StoreChange::Leave(store) if store.0 == self.id() => self.node.has_left(),
            StoreChange::Leave(store) => region().is_ok_and(|region| region.has_left(store)),
            StoreChange::Replicas(count) => region().is_ok_and(|region| {
                let is_settled = region.conf.voters_outgoing.is_empty();
                is_settled
                    && [region.replicas, region.conf.voters.len() as u64] == [count.max(1); 2]
            }),
            _ => true,
        }
    }

    /// Lets a new store join the cluster. It will listen at `address`, and needs the returned
    /// ticket for [`Replica::join`] (keep it secret, because anyone who has it can join). If
    /// `replaces` is set, that store is removed. If another store already has this address, you get
    /// [`ReplicaError::AddressInUse`]; to take it over, stop that store and pass it as `replaces`.
    ///
    /// Once three stores are ready, all three vote, unless [`StoreChange::Replicas`] has chosen fewer.
    pub fn admit(&self, address: &str, replaces: Option<u64>) -> Result<Vec<u8>, ReplicaError> {
        // After this, the local list has all stores that were admitted earlier.
        block_on(self.service.read_region(Freshness::Linearizable))?;
        let (mut known, replaces) = (self.stores(), replaces.map(StoreId));
        known.retain(|store| !store.is_leaving);
        if let Some(store) = replaces.filter(|id| known.iter().all(|store| store.id != *id)) {
            return Err(ReplicaError::Stores(StoreChangeError::Unknown(store.0)));
        }
        let (start, address) = (fastrand::u64(1..), address.to_owned());
        if let Some(old) = known.iter().find(|store| store.address == address)
            && (replaces != Some(old.id) || old.is_connected == Some(true))
        {
            return Err(ReplicaError::AddressInUse { store: old.id, address });
        }

        let store = StoreId(self.change_stores(&StoreChange::Join { start, address, replaces })?);
        self.ticket(store, start).map_err(|why| ReplicaError::NoTicket { store, why })
    }

    /// Waits until a new store is a member, and returns its record and the state.
    fn ticket(&self, store: StoreId, start: u64) -> Result<Vec<u8>, String> {
        let deadline = Instant::now() + self.timeout;
        let read = || block_on(self.service.read_image(store)).map_err(cause)?.transpose();
        let image = poll_until(deadline, read)?;
        let record = poll_until(deadline, || Ok(self.node.invite(store, start)))?.to_copy();

        let mut ticket = (record.len() as u32).to_le_bytes().to_vec();
        ticket.extend(record);
        image.write(&mut ticket).map_err(|why| format!("`save` has failed: {why}"))?;
        Ok(ticket)
    }
}

/// Describes an error without adding that nothing was done.
fn cause(error: ReplicaError) -> String {
    match error {
        ReplicaError::Refused(why) => why.to_string(),
        ReplicaError::Stopped(why) => why,
        other => other.to_string(),
    }
}

/// Waits for a part of a ticket, which exists once the new store is a member.
fn poll_until<T>(
    deadline: Instant,
    part: impl Fn() -> Result<Option<T>, String>,
) -> Result<T, String> {
    loop {
        if let Some(part) = part()? {
            return Ok(part);
        }
        if Instant::now() >= deadline {
            return Err("it has not become a member in time".to_owned());
        }
        std::thread::sleep(PAUSE);
    }
}
