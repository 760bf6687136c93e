//! Signs of life. A store that answers in any way is not lost, even if it takes no part in Raft.

use std::collections::BTreeMap;

use super::Claim;
use crate::region::StoreId;

/// What the network shows of another store of this cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Contact {
    /// Nothing answers as this store. Its port may be open, or another store may have its address.
    Silent,
    /// A store of another cluster answers with its id, as after a restore. That is no sign of life.
    Foreign,
    /// Something answers at this address, or calls from it, but TLS or its account keeps it from saying who it is.
    Hidden(String),
    /// The store answers, but messages can't travel in both directions.
    Partial,
    /// It is connected in both directions, or was until a moment ago.
    Full,
}

impl Contact {
    /// Stands for a caller that is [hidden](Contact::Hidden). It may be any store, also a newer one.
    pub const CALLER: StoreId = StoreId(0);

    /// Returns the contact with a store that this one reaches, or is reached by.
    #[must_use]
    pub fn of(reaches: bool, is_reached: bool) -> Contact {
        match (reaches, is_reached) {
            (true, true) => Contact::Full,
            (false, false) => Contact::Silent,
            _ => Contact::Partial,
        }
    }

    #[must_use]
    pub fn is_alive(&self) -> bool {
        matches!(self, Contact::Partial | Contact::Full)
    }

    #[must_use]
    pub fn may_be_alive(&self) -> bool {
        !matches!(self, Contact::Silent | Contact::Foreign)
    }
}

impl Claim {
    /// Returns whether a store that was refused is nevertheless a member with its data.
    pub(crate) fn is_member_despite(&self, why: &super::Objection, hello: &super::Hello) -> bool {
        use super::Objection::{Disk, OtherSettings, TooNew, TooOld};
        matches!(why, TooOld { .. } | TooNew { .. } | OtherSettings(_) | Disk(_))
            && hello.standing.founders == self.record.lock().standing.founders
    }

    /// Completes what a transport has `found` with all stores that this one has ever met, even if its
    /// log has yet to name them. Leaves out those that have left the cluster.
    #[must_use]
    pub fn contacts(&self, mut found: BTreeMap<StoreId, Contact>) -> BTreeMap<StoreId, Contact> {
        let record = self.record.lock();
        for store in record.peers.keys() {
            found.entry(*store).or_insert(Contact::Silent);
        }
        found.retain(|store, _| {
            *store == Contact::CALLER || (*store != record.store && !record.has_left(*store))
        });
        found
    }
}
