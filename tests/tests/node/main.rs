//! Tests `harness::node` on two Rafts. `tests/mutants/own.txt` plants mistakes in both.

#[path = "../../examples/figure_2.rs"]
#[allow(unreachable_pub, reason = "it is also a crate of its own")]
mod example;
mod reports;
mod wrapped;
