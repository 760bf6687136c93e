//! For the other crates of this workspace. Anything here may change with any release.

pub mod versions;

/// The note in a directory that was moved away from its running store. It says where that went on.
pub const OUTDATED_FILE: &str = "OUTDATED";
