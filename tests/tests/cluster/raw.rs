//! TinyKV's tests of project 1 by name: column families, scans and snapshots of the data. TinyKV
//! runs them on a single store without Raft, and here they run on a cluster.

use bytes::Bytes;
use harness::cluster::Cluster;
use kv_db::{Cf, Op, OpResult};

/// Returns a pair for each number. Neither keys nor values are text.
fn pairs(numbers: &[u8]) -> Vec<(Bytes, Bytes)> {
    numbers.iter().map(|n| (key(*n), value(*n))).collect()
}

fn key(number: u8) -> Bytes {
    Bytes::from(vec![number])
}

fn value(number: u8) -> Bytes {
    Bytes::from(vec![0xff, 0, number])
}

fn put_all(cluster: &mut Cluster, numbers: &[u8]) {
    pairs(numbers).into_iter().for_each(|(key, value)| cluster.must_put(key, value));
}

/// Returns the result of a scan from a key on, and whether the limit has cut it short.
fn scan(cluster: &mut Cluster, start: u8, limit: u32) -> (Vec<(Bytes, Bytes)>, bool) {
    match cluster.request(Op::scan(key(start), "", limit)).results.remove(0) {
        OpResult::Pairs { pairs, more } => (pairs, more),
        other => panic!("a scan gives {other:?}"),
    }
}

/// Waits until the engine of each store has this value, without sending a request.
fn must_hold(cluster: &mut Cluster, key: &[u8], value: Option<&[u8]>) {
    for store in cluster.stores() {
        cluster.wait_for(&format!("store {store} to have {value:?} at {key:?}"), |cluster| {
            (cluster.peek(store, Cf::Default, key).as_deref() == value).then_some(())
        });
    }
}

/// TinyKV's RawGet1.
fn raw_get_1(cluster: &mut Cluster) {
    cluster.must_put("k", "v");
    cluster.must_get("k", "v");
}

/// TinyKV's RawGetNotFound1. A missing key is no error, and differs from an empty value.
fn raw_get_not_found_1(cluster: &mut Cluster) {
    cluster.must_get_none("k");
    cluster.must_put("k", "");
    cluster.must_get("k", "");
}

/// TinyKV's RawPut1.
fn raw_put_1(cluster: &mut Cluster) {
    cluster.must_put("k", "v");
    must_hold(cluster, b"k", Some(b"v"));
}

/// TinyKV's RawGetAfterRawPut1: a key has a value of its own in each column family.
fn raw_get_after_raw_put_1(cluster: &mut Cluster) {
    cluster.must_put_cf(Cf::Default, "k", "default");
    cluster.must_put_cf(Cf::Write, "k", "write");

    assert_eq!(cluster.get_cf(Cf::Default, "k"), Some("default".into()));
    assert_eq!(cluster.get_cf(Cf::Write, "k"), Some("write".into()));
    assert_eq!(cluster.get_cf(Cf::Lock, "k"), None);
}

/// TinyKV's RawGetAfterRawDelete1.
fn raw_get_after_raw_delete_1(cluster: &mut Cluster) {
    cluster.must_put("k", "v");
    cluster.must_delete("k");
    cluster.must_get_none("k");
}

/// TinyKV's RawDelete1.
fn raw_delete_1(cluster: &mut Cluster) {
    cluster.must_put("k", "v");
    must_hold(cluster, b"k", Some(b"v"));

    cluster.must_delete("k");
    must_hold(cluster, b"k", None);
}

/// TinyKV's RawScan1: a scan includes its start, and ends at its limit.
fn raw_scan_1(cluster: &mut Cluster) {
    put_all(cluster, &[4, 0, 2, 5, 1, 3]);
    assert_eq!(scan(cluster, 1, 3), (pairs(&[1, 2, 3]), true));
}

/// TinyKV's RawScanAfterRawPut1.
fn raw_scan_after_raw_put_1(cluster: &mut Cluster) {
    put_all(cluster, &[1, 2, 3, 4]);
    assert_eq!(scan(cluster, 1, 10), (pairs(&[1, 2, 3, 4]), false));

    put_all(cluster, &[5]);
    assert_eq!(scan(cluster, 1, 10), (pairs(&[1, 2, 3, 4, 5]), false));
}

/// TinyKV's RawScanAfterRawDelete1.
fn raw_scan_after_raw_delete_1(cluster: &mut Cluster) {
    put_all(cluster, &[1, 2, 3, 4]);
    cluster.must_delete(key(3));
    assert_eq!(scan(cluster, 1, 10), (pairs(&[1, 2, 4]), false));
}

/// TinyKV's IterWithRawDelete1: a view of the engine still has a key that is deleted later.
/// [`Cluster::snap`] would prove nothing here, since it copies the data.
fn iter_with_raw_delete_1(cluster: &mut Cluster) {
    put_all(cluster, &[1, 2, 3, 4]);
    must_hold(cluster, &key(4), Some(&value(4)));
    let store = cluster.wait_leader();
    let view = cluster.region_state(store).expect("the store runs");

    cluster.must_delete(key(3));
    must_hold(cluster, &key(3), None);

    let mut seen = Vec::new();
    view.scan(Cf::Default, &key(1), b"", /* reverse */ false, &mut |key, value| {
        seen.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        true
    });
    assert_eq!(seen, pairs(&[1, 2, 3, 4]));
}

on_both_backends! {
    seeds = 2;
    raw_get_1: sim_raw_get_1, threads_raw_get_1;
    raw_get_not_found_1: sim_raw_get_not_found_1, threads_raw_get_not_found_1;
    raw_put_1: sim_raw_put_1, threads_raw_put_1;
    raw_get_after_raw_put_1: sim_raw_get_after_raw_put_1, threads_raw_get_after_raw_put_1;
    raw_get_after_raw_delete_1: sim_raw_get_after_raw_delete_1, threads_raw_get_after_raw_delete_1;
    raw_delete_1: sim_raw_delete_1, threads_raw_delete_1;
    raw_scan_1: sim_raw_scan_1, threads_raw_scan_1;
    raw_scan_after_raw_put_1: sim_raw_scan_after_raw_put_1, threads_raw_scan_after_raw_put_1;
    raw_scan_after_raw_delete_1: sim_raw_scan_after_raw_delete_1, threads_raw_scan_after_raw_delete_1;
    iter_with_raw_delete_1: sim_iter_with_raw_delete_1, threads_iter_with_raw_delete_1;
}
