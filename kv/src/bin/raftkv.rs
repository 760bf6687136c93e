//! The `raftkv` program. See [`kv::cli`] for the code.

use std::process::ExitCode;

use tikv_jemallocator::Jemalloc;

/// Returns unused memory to the system, and knows how much is in use. See [`kv::memory`].
#[global_allocator]
static ALLOCATOR: Jemalloc = Jemalloc;

fn main() -> ExitCode {
    kv::cli::main(std::env::args_os())
}
