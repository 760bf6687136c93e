//! For the other crates of this workspace. Anything here may change with any release.

pub mod versions;

pub use crate::node::input::Urgency;
pub use crate::node::log_writer::clean_up_log;
pub use crate::node::loop_state::{LoopState, Work};

/// The note in a directory that was moved away from its running store. It says where that went on.
pub const OUTDATED_FILE: &str = "OUTDATED";
