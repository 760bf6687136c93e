//! The test harness of the workspace.

#![allow(missing_docs, clippy::must_use_candidate, reason = "tests use it, not other projects")]

#[cfg(feature = "stores")]
pub mod chaos;
#[cfg(feature = "stores")]
pub mod clients;
#[cfg(feature = "stores")]
pub mod cluster;
#[cfg(feature = "stores")]
pub mod crashes;
#[cfg(feature = "stores")]
pub mod filter;
#[cfg(feature = "stores")]
pub mod fuzz;
#[cfg(feature = "stores")]
pub mod generic;
pub mod lab;
#[cfg(feature = "stores")]
pub mod linearizability;
pub mod mutants;
#[cfg(feature = "stores")]
pub mod processes;
pub mod record;
#[cfg(feature = "stores")]
pub mod script;
#[cfg(feature = "stores")]
pub mod sim;
#[cfg(feature = "stores")]
pub mod time;
#[cfg(feature = "stores")]
pub mod torture;
#[cfg(feature = "stores")]
pub mod trial;

/// How to test your own store, with examples that are compiled and run.
#[cfg(feature = "stores")]
#[doc = include_str!("../README.md")]
pub mod readme {}

#[cfg(feature = "stores")]
mod compat;
#[cfg_attr(
    not(feature = "stores"),
    allow(dead_code, unreachable_pub, reason = "`filter` exports it")
)]
mod message_kind;

#[cfg(feature = "stores")]
#[doc(hidden)]
pub use crate::compat::root::*;
