//! The names of release 5934fe6, so that its programs keep compiling. See `docs/upgrading.md`.
//!
//! Each module here is re-exported, hidden from the docs, by the module that it is named after.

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
