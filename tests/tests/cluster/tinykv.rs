//! What `cargo tinykv` compiles: the modules of `main.rs` that have tests with `sim_` in the name.
//!
//! To Cargo, this is an example, because it builds all of a package's programs for an integration
//! test. Plain `cargo test` runs these tests as a part of `cluster`.

#![cfg_attr(not(test), allow(unused, reason = "an example is also built without its tests"))]

#[macro_use]
mod basic;
mod members;
mod raw;
mod regions;
mod routing;
mod snapshots;
mod splits;
mod suite;
