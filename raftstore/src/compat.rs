//! The names of past releases, so that their programs keep compiling. See `docs/upgrading.md`.
//!
//! Each module here is re-exported, hidden from the docs, by the module that it is named after.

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
