//! The workloads of `figures` on other implementations. See `benches/README.md`.
//!
//! This package is outside the workspace, so that no other Raft becomes a dependency of ours.
//! `figures` builds and runs it for a comparison. It also runs alone, and lists its subcommands:
//!
//! ```sh
//! cargo run --release --manifest-path benches/peers/Cargo.toml --target-dir target/peers -- help
//! ```
//!
//! | library | settings |
//! |---|---|
//! | raft-rs | 256 appends in flight, of any size. It proposes all waiting writes at once |
//! | raft-engine | prefilled, recycled files of 32 MiB without compression, written by the node's thread or by a second one |
//! | openraft | streams appends of up to 4,096 entries, and gets its writes in batches, on one or two threads |
//! | raft-log | syncs each append, or those of 10 µs together |
//!
//! No election timeout expires during a run.

#![allow(dead_code, unused_imports, reason = "each feature uses a part")]

mod core;
#[path = "../../src/measure/delay.rs"]
mod delay;
mod disk;
#[cfg(feature = "engine")]
mod e2e;
#[path = "../../src/measure/leader.rs"]
#[rustfmt::skip]
mod leader;
mod model;
#[cfg(feature = "openraft")]
mod oraft;
#[path = "../../src/measure/processes.rs"]
#[rustfmt::skip]
mod processes;
#[cfg(feature = "raftrs")]
mod raftrs;
#[path = "../../src/measure/rig/mod.rs"]
#[rustfmt::skip]
mod rig;
#[path = "../../src/measure/rounds.rs"]
#[rustfmt::skip]
mod rounds;
#[path = "../../src/measure/server_loads.rs"]
#[rustfmt::skip]
mod server_loads;
#[cfg(feature = "etcd")]
mod servers;
mod subject;
#[path = "../../src/report/text.rs"]
#[rustfmt::skip]
mod text;
#[path = "../../src/measure/turn.rs"]
#[rustfmt::skip]
mod turn;
mod util;

/// The path under which the shared files know each other.
mod measure {
    pub(crate) use crate::{delay, turn};
}
mod report {
    pub(crate) use crate::text;
}

const USAGE: &str = "\
Usage: peers SUBCOMMAND [OPTIONS], with the options of the same subcommand of `figures`

  core      raft-rs's core
  e2e       three nodes of raft-rs with their logs
  openraft  the same for openraft
  servers   real servers of etcd, Redis and raftkv; needs `--features etcd`";

fn main() {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let what = args.first().map_or("help", |s| s.as_str());
    if turn::is_side() {
        // See `begin_side` in `measure/sides.rs`. A side with servers must go on instead, to kill them.
        // It finds that its comparison has ended when it wants its next turn.
        let signal = if what == "servers" { libc::SIGCONT } else { libc::SIGKILL };
        // SAFETY: both only take numbers.
        unsafe {
            libc::signal(libc::SIGHUP, libc::SIG_IGN);
            libc::prctl(libc::PR_SET_PDEATHSIG, signal as libc::c_ulong);
        }
    }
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
        #[cfg(feature = "raftrs")]
        "core" => core::run(raftrs::cores(), &opts),
        #[cfg(feature = "openraft")]
        "openraft" => oraft::run(&opts),
        #[cfg(feature = "engine")]
        "e2e" => e2e::run(&opts),
        #[cfg(feature = "etcd")]
        "servers" => servers::run(&opts),
        _ => eprintln!("{USAGE}"),
    }
    opts.warn_of_unused();
}
