//! The test harness of the workspace.
//!
//! | feature | compiles | adds |
//! |---|---|---|
//! | none | `raft` | the recorder, its page, and planted bugs |
//! | `sim` | `raftstore`, `kv-db` | clusters in simulation and on threads, scripts, `trial`, and the lab |
//! | `stores` (default) | `kv`, with TCP, TLS and Lua | `processes` and `torture` |

#![allow(missing_docs, clippy::must_use_candidate, reason = "tests use it, not other projects")]

#[cfg(feature = "sim")]
pub mod chaos;
#[cfg(feature = "sim")]
pub mod clients;
#[cfg(feature = "sim")]
pub mod cluster;
#[cfg(feature = "sim")]
pub mod crashes;
#[cfg(feature = "sim")]
pub mod filter;
#[cfg(feature = "sim")]
pub mod fuzz;
#[cfg(feature = "sim")]
pub mod generic;
pub mod lab;
#[cfg(feature = "sim")]
pub mod linearizability;
pub mod mutants;
#[cfg(feature = "stores")]
pub mod processes;
pub mod record;
#[cfg(feature = "sim")]
pub mod script;
#[cfg(feature = "sim")]
pub mod sim;
#[cfg(feature = "sim")]
pub mod time;
#[cfg(feature = "stores")]
pub mod torture;
#[cfg(feature = "sim")]
pub mod trial;

/// How to test your own store, with examples that are compiled and run.
#[cfg(feature = "sim")]
#[doc = include_str!("../README.md")]
pub mod readme {}

#[cfg(feature = "sim")]
mod compat;
#[cfg_attr(not(feature = "sim"), allow(dead_code, unreachable_pub, reason = "`filter` exports it"))]
mod message_kind;
mod page;

#[cfg(feature = "sim")]
#[doc(hidden)]
pub use crate::compat::root::*;
