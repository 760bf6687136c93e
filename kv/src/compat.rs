//! The names of release 5934fe6, so that its programs keep compiling. See `docs/upgrading.md`.
//!
//! Each module here is re-exported, hidden from the docs, by the module that it is named after.
//!
//! # Porting from early 0.1.0
//!
//! Programs that use these items have to change:
//!
//! | old | write instead |
//! |---|---|
//! | `cli::run(args)` | `cli::run(CliCommand::parse(line)?)` |
//! | `Args::serve`, `ServeArgs::options` | the field `serve` of `ClusterArgs` and `ServerArgs`, which has a field for each flag |
//! | `ServerArgs::store`, `cluster`; `Peers::cluster` | `id`, `cluster_id`; an existing directory has its id in `StoreFile` |
//! | `Malformed { what }` | `CodecError::what` |
//! | the traits `Engine` and `Write` | the methods of `MemEngine` and `WriteBatch`; add `time: 0` to a `RegionState` |
//! | `StartError::Members`, `MembersError` | `KvStartError::Identity` with `IdentityError::OtherFounders` |
//! | `StoreOptions::readmitted` | replace the store |
//! | `KvMachine::request_checkpoint` | lower the limits in `CheckpointOptions` |
//! | `BenchOptions::payload` as a number | a list of sizes |

#![allow(deprecated, reason = "the deprecated items are defined here")]

pub(crate) mod args;

pub(crate) mod callback {
    pub use crate::KvCallback as Callback;
}

pub(crate) mod cli {
    pub use super::args::Args;
    pub use crate::cli::CliCommand as Command;
}

pub(crate) mod client {
    pub use crate::client::{ClientLink as Link, ClientStep as Next};

    pub mod resp {
        pub use crate::client::RespLink;
    }
}

pub(crate) mod root {
    pub use crate::KvCallback as Callback;
}

pub(crate) mod server {
    pub mod backend {
        pub use crate::server::{Backend, StoreInfo as Status};
    }

    pub use crate::server::{RedisOptions as Options, RedisServer as Server, StoreInfo as Status};
}

pub(crate) mod store {
    pub use crate::store::KvStartError as StartError;
}
