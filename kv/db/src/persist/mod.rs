//! The files that hold a store's data. The log is not among them, see [`raftstore::wal`].
//!
//! | module | purpose |
//! |---|---|
//! | [`blocks`] | the format that all of these files share |
//! | `session` | how a session is saved |
//! | `format1` | reading the first format |
//! | [`snapshot`] | one region's data, for another store or as a backup |
//! | [`checkpoint`] | all data of a store in one file |
//! | [`recovery`] | choosing the files to start from |
//! | `keeper` | writing new checkpoints and deleting old ones |

pub mod blocks;
pub mod checkpoint;
pub(crate) mod format1;
pub(crate) mod keeper;
pub(crate) mod lineage;
pub mod recovery;
pub(crate) mod session;
pub mod snapshot;
