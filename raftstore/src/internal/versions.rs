//! What each [version of the cluster](crate::cluster#versions) has added, here or in the key-value
//! store. No store sends or logs any of it before the cluster has that version.

/// State checks ([`crate::command::StateCheck`]).
pub const STATE_CHECK_VERSION: u32 = 2;

/// The sender's disk space in messages ([`PeerMessage::room`](crate::codec::message::PeerMessage)).
pub const ROOM_VERSION: u32 = 3;

/// Commands of their own for the stores and the clock, and deadlines that follow the clock's offset.
pub const ADMIN_VERSION: u32 = 4;

/// Splits.
pub const SPLIT_VERSION: u32 = 5;

/// Quiet regions, and the beats between stores that they need.
pub const QUIET_VERSION: u32 = 5;

/// Forwarded scripts, and all meanings of operations but that of `KEYS`.
pub const SCRIPT_VERSION: u32 = 6;

/// Zones, boundaries that are kept, the health of stores in their beats, and relayed requests.
pub const HEALTH_VERSION: u32 = 7;

/// Batches, locks with a generation, and an automatic size of regions.
pub const BATCH_VERSION: u32 = 8;

/// Roll calls, which confirm the reads of many regions together.
pub const ROLL_CALL_VERSION: u32 = 8;

/// Detours, the links and delays of stores in their beats, shared pins, and relayed deadlines.
pub const DETOUR_VERSION: u32 = 9;

/// The repair of a lost majority, and format 5 of the file `store`.
pub const REPAIR_VERSION: u32 = 10;

/// Entries and notices with a [`State::VERSION`](crate::State::VERSION).
pub const STATE_VERSION: u32 = 10;

/// The ending `.seg` of the log's files, and format 6 of the file `store`.
pub const ENDING_VERSION: u32 = 11;

/// The round trips between stores in their beats.
pub const ROUND_TRIP_VERSION: u32 = 11;

/// Session ids that continue from the time of day, in a cluster that was founded on older data.
pub const SESSION_IDS_VERSION: u32 = 12;
