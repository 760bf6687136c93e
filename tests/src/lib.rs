//! The test harness of the workspace.

#![allow(missing_docs, clippy::must_use_candidate, reason = "tests use it, not other projects")]

pub mod chaos;
pub mod clients;
pub mod cluster;
pub mod crashes;
pub mod filter;
pub mod fuzz;
pub mod generic;
pub mod lab;
pub mod linearizability;
pub mod mutants;
pub mod processes;
pub mod record;
pub mod script;
pub mod sim;
pub mod time;
pub mod torture;
pub mod trial;

/// How to test your own store, with examples that are compiled and run.
#[doc = include_str!("../README.md")]
pub mod readme {}

mod compat;
mod message_kind;

#[doc(hidden)]
pub use crate::compat::root::*;
