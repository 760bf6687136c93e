//! What is measured: the core, the log, stores and servers, each with its subcommand of `figures`.

pub mod cluster;
pub mod core;
pub mod effects;
pub mod limits;
pub mod memory;
#[cfg(feature = "log")]
pub mod store;
