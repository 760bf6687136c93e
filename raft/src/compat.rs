//! The names of release 5934fe6, so that its programs keep compiling. See `docs/upgrading.md`.
//!
//! Each module here is re-exported, hidden from the docs, by the module that it is named after.

pub(crate) mod root {
    pub mod conf_change {
        pub use crate::{ConfChange, ConfChangeKind, ConfChangeSingle, Transition};
    }

    pub mod status {
        pub use crate::Status;
    }
}
