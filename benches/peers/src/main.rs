//! The workloads of `figures` on other implementations. See `benches/README.md`.

#![allow(dead_code, unused_imports, reason = "each feature uses a part")]

mod core;
#[path = "../../src/measure/delay.rs"]
mod delay;
mod disk;
#[cfg(feature = "engine")]
mod e2e;
mod floor;
#[path = "../../src/measure/leader.rs"]
#[rustfmt::skip]
mod leader;
mod model;
#[cfg(feature = "openraft")]
mod oraft;
#[cfg(feature = "raftrs")]
mod raftrs;
#[path = "../../src/measure/rig/mod.rs"]
#[rustfmt::skip]
mod rig;
#[cfg(feature = "etcd")]
mod servers;
mod subject;
#[path = "../../src/measure/turn.rs"]
#[rustfmt::skip]
mod turn;
mod util;
mod wal;

/// The path under which the shared files know each other.
mod measure {
    pub(crate) use crate::{delay, turn};
}

#[cfg(feature = "count-allocs")]
#[global_allocator]
static ALLOC: util::counted::Counting = util::counted::Counting;
#[cfg(all(feature = "mimalloc", not(feature = "count-allocs")))]
#[global_allocator]
static ALLOC: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn registry() -> subject::Registry {
    #[allow(unused_mut)]
    let mut r = subject::Registry::default();
    #[cfg(feature = "raftrs")]
    raftrs::register(&mut r);
    floor::register(&mut r);
    wal::register(&mut r);
    r
}

fn main() {
    if turn::is_side() {
        // SAFETY: it only takes numbers. See `begin_side` in `measure/sides.rs` for the reason.
        unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL as libc::c_ulong) };
        println!("{}", turn::HELLO);
    }
    let args: Vec<String> = std::env::args().skip(1).collect();
    let what = args.first().map_or("help", |s| s.as_str());
    let opts = util::Opts::parse(args.get(1..).unwrap_or(&[]));
    // If a node's thread panics, the client would wait forever. `servers` has no such threads, and
    // must unwind to kill its processes.
    if what != "servers" {
        let report = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            report(panic);
            std::process::abort();
        }));
    }
    match what {
        "core" => core::run(registry(), &opts),
        "core-fixed" => core::run_fixed(registry(), &opts),
        "idle" => core::run_idle(registry(), &opts),
        "memory" => core::run_memory(registry(), &opts),
        #[cfg(feature = "raftrs")]
        "codec" => core::run_codec(&opts),
        #[cfg(feature = "openraft")]
        "openraft" => oraft::run(&opts),
        #[cfg(feature = "openraft")]
        "openraft-memory" => oraft::run_memory(&opts),
        "wal" => wal::run(registry(), &opts),
        #[cfg(feature = "engine")]
        "recovery" => wal::run_recovery(&opts),
        #[cfg(feature = "engine")]
        "e2e" => e2e::run(&opts),
        #[cfg(feature = "etcd")]
        "servers" => servers::run(&opts),
        _ => eprintln!("see benches/README.md"),
    }
    opts.warn_of_unused();
}
