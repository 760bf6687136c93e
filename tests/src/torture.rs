//! Tests any key-value store in any language. While clients access it, nodes are killed and cut off
//! from each other. Afterwards, the results are checked for linearizability.
//!
//! [`raftkv_torture`] has an example, and `docs/testing/torture.md` describes the program `raftkv-torture`.

pub use raftkv_torture::{NoAnswer, SUITE, TestedPrograms, TestedStore, Torture};
