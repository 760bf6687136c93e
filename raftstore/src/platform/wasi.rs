//! The clocks of WebAssembly, which has one thread and doesn't sleep.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

pub(crate) fn boot_time() -> Duration {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    START.elapsed()
}

#[must_use]
pub fn thread_time() -> Duration {
    boot_time()
}
