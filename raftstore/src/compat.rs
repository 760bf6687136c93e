//! The names of past releases, so that their programs keep compiling. See `docs/upgrading.md`.
//!
//! Each module here is re-exported, hidden from the docs, by the module that it is named after.
//!
//! # Porting from early 0.1.0
//!
//! Programs that use these items have to change:
//!
//! | old | write instead |
//! |---|---|
//! | `Machine::Query` was any `Callback` | add `impl LocalRead for MyQuery {}` |
//! | `Machine::is_light` | answer the read in `LocalRead::confirmed` |
//! | `Peer::learner`, `Region::conf_state()` | `Region::conf` |
//! | `Claim::new(&*disk, store, cluster)` | `Claim::new(disk, store, cluster, &founders)` |
//! | `Identity::read`, `decode` | `StoreFile::read`, then `identity()` |
//! | `NodeHandle::start` with `OpenLog` or `NodeLog` | `NodeHandle::start(config, machine, claim, wal, &recovered.groups, transport)` |
//! | `start` with a closure, `storage_of` | pass `&wal.reader()` |
//! | `MemoryLog`, `SyncMode` | a `Wal` on a `SimDisk`, or on your own `Disk` |
//! | `Wal::begin_sync`, `PendingSync`, `syncs_max` | `Wal::sync` |
//! | `LogFile::flush`, `seal`, `Flush`, `Disk::flushes_max` | implement `LogFile::sync` and `Disk::free_bytes` |
//! | `TcpConfig::new(store, cluster, addresses)` | `TcpConfig::new(store, addresses)` |
//! | `Decoder::new(bytes)`, `remaining`, `finish` | `Reader::shared(&bytes)`, `rest().len()`, `end`; `share` turns a slice into `Bytes` |
//! | `Frame::Raft`, `encode_messages`, `Hello`, `WIRE_FORMAT` | add `Claim::durable()` to messages, and get a `Hello` from `Claim::hello` |
//! | `SegmentHeader::chain` | `seed` |
//! | `Record::payload()` as an offset; `RecordKind` | `payload().start`; each new record holds a whole batch |
//!
//! A store loop that uses `store::Ready` keeps working, but reads the log for lagging followers on
//! its own thread, and skips state checks. To change that, use `StoreReady`, pass its `reads` to
//! `Store::has_read`, and report its `hashes` to `Store::hashed`.

#![allow(deprecated, reason = "the deprecated items are defined here")]

pub(crate) mod ready;

pub(crate) mod codec {
    pub use crate::codec::Reader as Decoder;
    pub use crate::region::put_region;

    pub mod frame {
        pub use crate::identity::Hello;
        pub use crate::transport::frame::*;
    }
}

pub(crate) mod disk {
    pub mod identity {
        pub use crate::identity::{Claim, ClusterId, IDENTITY_FILE, Identity, IdentityError};
    }

    #[cfg(unix)]
    pub use crate::disk::explain_bus_errors as tell_bus_errors;
    pub use crate::identity::{Claim, ClusterId, IDENTITY_FILE, Identity, IdentityError};

    pub mod steady {
        pub use crate::disk::SteadyFile;
    }
}

pub(crate) mod region {
    pub use crate::cluster::{OLDEST_VERSION, STORES_MAX, StoreChange, StoreChangeError, VERSION};
}

pub(crate) mod root {
    pub mod batch {
        pub use crate::store::{Batch, WrittenBatch};
    }
}

pub(crate) mod store {
    pub use super::ready::Ready;
}

pub(crate) mod wal {
    pub use crate::wal::{LogReadError as ReadError, StartVerdict as Verdict};
}
