//! What the programs `lab` and `mutants` share. They are built on the harness, which thus needs neither
//! the course, a Markdown parser nor an HTTP server.

#![allow(missing_docs, clippy::must_use_candidate, reason = "only its own programs use it")]

#[cfg(feature = "pages")]
pub mod course_page;
pub mod mutants;
#[cfg(feature = "pages")]
pub mod offline;
#[cfg(feature = "pages")]
pub mod server;
