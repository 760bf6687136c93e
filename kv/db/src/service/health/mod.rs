//! What a store knows about the health of all stores, and of the links between them. These are only
//! hints, on which safety never depends.
//!
//! | module | job |
//! |---|---|
//! | [`beat`] | what each store tells all others about itself, and about the regions that it leads |
//! | [`table`] | what this store has gathered from those beats |
//! | [`fitness`] | the stores that should not lead |
//! | [`links`], [`detour`] | the way round a cut link |

pub(crate) mod beat;
pub(crate) mod detour;
pub(crate) mod fitness;
pub(crate) mod links;
pub(crate) mod table;
