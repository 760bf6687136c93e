//! Store loops that know neither [`StoreReady::reads`] nor [`StoreReady::hashes`].

use std::fmt;
use std::ops::{Deref, DerefMut};

use crate::machine::Machine;
use crate::store::{Store, StoreReady};

/// A [`StoreReady`] whose reads and hashes the store completes itself. With a plain alias, a leader
/// would wait forever for the entries that a lagging follower needs.
#[deprecated(note = "use `StoreReady`, and pass its `reads` to `Store::has_read`")]
pub struct Ready<M: Machine>(StoreReady<M>);

impl<M: Machine> Default for Ready<M> {
    fn default() -> Ready<M> {
        Ready(StoreReady::default())
    }
}

impl<M: Machine> fmt::Debug for Ready<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ready").finish_non_exhaustive()
    }
}

impl<M: Machine> Deref for Ready<M> {
    type Target = StoreReady<M>;

    fn deref(&self) -> &StoreReady<M> {
        &self.0
    }
}

impl<M: Machine> DerefMut for Ready<M> {
    fn deref_mut(&mut self) -> &mut StoreReady<M> {
        // Every call of `Store::ready` comes through here.
        self.0.messages.is_for_old_loop = true;
        &mut self.0
    }
}

/// Lets the next round read the log on the caller's thread, and skips state checks.
pub(crate) fn complete<M: Machine>(store: &mut Store<M>, ready: &mut StoreReady<M>) {
    ready.reads.drain(..).for_each(|read| store.has_read(&read));
    ready.hashes.drain(..).for_each(|state| store.hashed(state.region, None));
}
