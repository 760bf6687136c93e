//! The rows of [`Cf::Session`](crate::Cf::Session) that aren't sessions. Clients can't reach them.

pub(crate) mod ledger;
pub(crate) mod session_ids;
pub(crate) mod watches;
