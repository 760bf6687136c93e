//! This test measures its whole process, so it has a program of its own.

#[path = "../src/bin/raftkv/allocator.rs"]
mod allocator;
#[path = "../src/bin/raftkv/purge.rs"]
mod purge;

use std::hint::black_box;

use tikv_jemalloc_ctl::{epoch, stats};

const MIB: usize = 1 << 20;

#[test]
fn freed_pages_do_not_stay_beyond_the_limit() {
    kv::memory::set_purge(purge::purge);
    kv::memory::keep_within(32 * MIB as u64);
    drop(black_box(vec![vec![1_u8; MIB / 2]; 128]));

    _ = kv::memory::used();
    epoch::advance().unwrap();
    assert!(stats::resident::read().unwrap() < 32 * MIB);
}
