//! All groups in one program, which is what `cargo bench` builds. Each program has its own copy of
//! the generic code, so six of them take much longer to build.

#![allow(dead_code, unreachable_pub, reason = "each file is also a program, for `--bench NAME`")]

#[cfg(feature = "store")]
mod codec;
mod core;
#[cfg(feature = "store")]
mod headline;
#[cfg(feature = "store")]
mod kv;
#[cfg(feature = "store")]
mod replica;
#[cfg(feature = "log")]
mod store;
#[cfg(feature = "store")]
mod wal;

fn main() {
    benches::sides::begin_side();
    #[cfg(feature = "store")]
    if std::env::args().any(|argument| argument == headline::FILTER) {
        if let Err(why) = headline::run() {
            eprintln!("error: {why}");
            std::process::exit(1);
        }
        return;
    }

    core::core();
    // Both sides of a comparison must run the groups in the same order.
    #[cfg(feature = "store")]
    {
        codec::codecs();
        wal::wal();
    }
    #[cfg(feature = "log")]
    store::store();
    #[cfg(feature = "store")]
    {
        replica::replica();
        kv::kvs();
    }
    criterion::Criterion::default().configure_from_args().final_summary();
}
