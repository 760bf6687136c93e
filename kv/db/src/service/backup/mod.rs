//! Backups of a cluster.

pub mod salvage;
