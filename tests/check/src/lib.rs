//! What all tests of clusters share, whether they run our stores or another Raft.

#![allow(
    missing_docs,
    clippy::must_use_candidate,
    reason = "the harness uses it, not other projects"
)]

#[cfg(unix)]
pub mod child;
pub mod culprit;
pub mod linearizability;
pub mod shrink;
pub mod time;

/// Returns the message of a panic that was caught.
pub fn panic_text(panic: &(dyn std::any::Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or(panic.downcast_ref().copied()).unwrap_or("no message")
}
