//! Measures the heap size of an idle node, in a process that allocates nothing else.
#![cfg(all(target_os = "linux", target_env = "gnu"))]

use benches::memory::{heap_bytes, heap_per_node};

/// The only test in this process, because the threads of others would also allocate memory.
#[test]
fn an_idle_node_has_a_small_heap() {
    the_account_is_right();
    // Debug builds keep a copy of the state to check the invariants.
    let more = if cfg!(debug_assertions) { 64 } else { 0 };
    for (leaders, bytes_max) in [(false, 1024 + more), (true, 1536 + more)] {
        let bytes = heap_per_node(2000, leaders).expect("the C library reports heap sizes");
        println!("{bytes} B of an idle node, leading: {leaders}");
        assert!((500..=bytes_max).contains(&bytes), "{bytes} B, leading: {leaders}");
    }
}

fn the_account_is_right() {
    let before = heap_bytes().expect("the C library keeps account");
    let kept: Vec<Vec<u8>> = (0..1000).map(|_| Vec::with_capacity(1000)).collect();
    let grown = heap_bytes().expect("the C library keeps account") - before;
    assert!((1_000_000..1_200_000).contains(&grown), "{grown}");
    drop(kept);
}
