//! The `raftkv` program. See [`kv::cli`] for the code.

#[path = "raftkv/allocator.rs"]
mod allocator;

use std::process::ExitCode;

fn main() -> ExitCode {
    raftstore::platform::share_malloc_arena();
    kv::cli::main(std::env::args_os())
}
