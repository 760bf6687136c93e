//! The course, in which students write parts of Raft in their own copy of the workspace.
//!
//! This crate doesn't depend on the code that students edit. The checks do, and are in
//! `tests/lab/src/bin/grader`.

pub mod blame;
pub mod build;
pub mod copy;
pub mod files;
pub mod planted;
pub mod promises;
pub mod stages;
pub mod switch;
