//! The allocator of the program, and its settings.

use tikv_jemallocator::Jemalloc;

/// Returns unused memory to the system, and knows how much is in use. See [`kv::memory`].
#[global_allocator]
static ALLOCATOR: Jemalloc = Jemalloc;

/// The variable `_RJEM_MALLOC_CONF` overrides these settings:
///
/// - Freed memory goes back to the system within 0.1 s instead of ten. Until then, it counts
///   against the limit of a container.
/// - All threads share one arena, so that each can use what another has freed. With an arena for
///   each thread, a store that loads its state reserves up to twice the address space, and a limit
///   on that (`ulimit -d`) ends it.
/// - Large values get no page of padding, which would add a fifth to one of 16 KiB.
/// - The heap gets no transparent huge pages. The kernel would fill up each partly used one, and so
///   take back the memory that was freed. The buffers of the write route `direct` aren't on the heap.
// SAFETY: jemalloc defines this symbol as weak so that a program can replace it, and only reads it.
// It expects a pointer to a NUL-terminated string, which is the layout of this reference.
#[allow(unsafe_code, reason = "jemalloc reads its settings before `main` runs")]
#[unsafe(export_name = "_rjem_malloc_conf")]
#[used]
static SETTINGS: &u8 = if cfg!(target_os = "linux") {
    &b"dirty_decay_ms:100,narenas:1,cache_oblivious:false,thp:never\0"[0]
} else {
    // Elsewhere, jemalloc would warn about `thp`.
    &b"dirty_decay_ms:100,narenas:1,cache_oblivious:false\0"[0]
};
