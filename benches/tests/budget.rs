//! Counts the messages, syncs and payload copies it takes to commit an entry on three nodes.
//! `benches/README.md` quotes these numbers. Allocations have their own process (`allocations.rs`).

use benches::cells::noise;
use benches::cluster::{CoreCluster, Propose, WorkCounts, fast_config};
use raft::Storage;

const ROUNDS: u64 = 64;

/// The expected work in a round with this many entries.
fn per_round(batch: usize) -> WorkCounts {
    let mut cluster = CoreCluster::new(3, Propose::Each, fast_config);
    let payload = noise(256, 1);
    cluster.round(&payload, batch);
    let before = cluster.done();
    for _ in 0..ROUNDS {
        cluster.round(&payload, batch);
    }
    let WorkCounts { messages, syncs, reads } = cluster.done();
    let per_round = |now: u64, before: u64| {
        assert_eq!((now - before) % ROUNDS, 0, "all rounds cost the same");
        (now - before) / ROUNDS
    };
    let messages = per_round(messages, before.messages);
    WorkCounts { messages, syncs: per_round(syncs, before.syncs), reads }
}

/// Each follower gets an append with the entries and the latest commit index, and replies to it.
/// Each node syncs once. These numbers are the same for any number of entries.
#[test]
fn a_round_takes_four_messages_and_three_syncs() {
    for batch in [1, 64, 1024] {
        assert_eq!(
            per_round(batch),
            WorkCounts { messages: 4, syncs: 3, reads: 0 },
            "{batch} entries"
        );
    }
}

/// From the proposal to the logs of all three nodes, payloads are shared by reference.
#[test]
fn the_core_copies_no_payload() {
    let mut cluster = CoreCluster::new(3, Propose::Each, fast_config);
    let payload = noise(256, 1);
    for batch in [1, 64, 256] {
        let first = cluster.leader().applied_index() + 1;
        cluster.round(&payload, batch);
        let places = cluster.logs().map(|log| {
            let entries =
                log.entries(first..first + batch as u64, u64::MAX).expect("the entries are stored");
            assert_eq!(entries.len(), batch);
            entries.iter().map(|entry| entry.entry.data.as_ptr()).collect::<Vec<_>>()
        });
        let places: Vec<_> = places.collect();
        assert!(
            places.windows(2).all(|pair| pair[0] == pair[1]),
            "{batch} entries share their payload"
        );
    }
}
