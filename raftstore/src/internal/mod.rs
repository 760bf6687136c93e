//! For the other crates of this workspace. Anything here may change with any release.

pub mod versions;
