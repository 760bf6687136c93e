//! The one request to the allocator that needs unsafe code. [`kv::memory`] decides when to make it.

use std::ptr::null_mut;

use tikv_jemalloc_sys::mallctl;

/// Returns all freed pages to the system now.
#[allow(unsafe_code, reason = "no crate wraps this call")]
pub(crate) fn purge() {
    // The number stands for all arenas.
    let name = c"arena.4096.purge".as_ptr();
    // SAFETY: the name ends with NUL. This key has no value to read or write, so the pointers are null.
    unsafe { mallctl(name, null_mut(), null_mut(), null_mut(), 0) };
}
