//! Tests a Redis-compatible server, or nodes that speak Maelstrom's protocol.
//! See `docs/testing/torture.md`.

fn main() -> std::process::ExitCode {
    raftkv_torture::main()
}
