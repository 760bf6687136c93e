//! Counts the allocations for proposing, replicating, committing and applying entries on three
//! nodes. Unlike times, these numbers are exact, so a test can set a limit.

use std::alloc::System;

use benches::cells::{noise, print};
use benches::cluster::{CoreCluster, Propose, fast_config};
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// Enough for several compactions.
const ROUNDS: usize = 4096;

/// The number of allocations per round, not counting the client's payloads.
fn per_round(propose: Propose, batch: usize) -> f64 {
    let mut cluster = CoreCluster::new(3, propose, fast_config);
    let payload = noise(256, 1);
    for _ in 0..ROUNDS {
        cluster.round(&payload, batch);
    }
    let region = Region::new(ALLOCATOR);
    for _ in 0..ROUNDS {
        cluster.round(&payload, batch);
    }
    let change = region.change();
    let calls = (change.allocations + change.reallocations) as f64 / ROUNDS as f64 - batch as f64;
    print(&format!("core/raftkv/n3/p256/b{batch}"), "allocs_per_round", calls, "calls");
    calls
}

/// The only test in this process, because the threads of others would also allocate memory.
#[test]
fn a_round_allocates_a_constant_number_of_times_beyond_its_payloads() {
    let one = per_round(Propose::Each, 1);
    assert!(one <= 1.01, "{one} allocations for one entry");
    for batch in [64, 1024] {
        let many = per_round(Propose::Each, batch);
        assert!(many <= 2.01, "{many} allocations for {batch} entries");
    }
}
