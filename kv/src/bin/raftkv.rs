//! The `raftkv` program. See [`kv::cli`] for the code.

#[path = "raftkv/allocator.rs"]
mod allocator;
#[path = "raftkv/purge.rs"]
mod purge;

use std::process::ExitCode;

fn main() -> ExitCode {
    raftstore::platform::share_malloc_arena();
    kv::memory::set_purge(purge::purge);
    kv::cli::main(std::env::args_os())
}
