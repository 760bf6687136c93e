//! A store finds its log damaged while it runs.

use harness::cluster::Cluster;
use kv_db::salvage::sources::{Source, collect};
use raftstore::identity::StoreFile;
use raftstore::wal::segment_id;
use raftstore::{RegionId, StoreId};

fn find(bytes: &[u8], text: &str) -> Option<usize> {
    bytes.windows(text.len()).position(|it| it == text.as_bytes())
}

#[test]
fn a_leader_with_a_damaged_log_makes_way_and_leaves_all_writes_to_recover() {
    let [leader, second, follower] = [1, 2, 3].map(StoreId);
    let mut cluster = Cluster::sim(3, 1);
    cluster.must_put("account", "old");
    cluster.must_transfer_leader(RegionId::FIRST, leader);
    cluster.stop_server(follower);
    cluster.must_put("account", "balance=1000");
    cluster.must_put("later", "after the damage");

    let disk = cluster.sim_mut().expect("simulated").world().host(leader).disk.clone();
    let names = disk.mount().list().expect("lists");
    disk.damage(names.iter().rfind(|it| segment_id(it).is_some()).expect("a segment"), |bytes| {
        let at = find(bytes, "balance=1000").expect("it is in the log");
        bytes[at + 8] = b'9';
    });

    cluster.start_server(follower);
    cluster.wait_for("the leader to stop", |it| (!it.is_running(leader)).then_some(()));
    cluster.wait_leader_among(&[second, follower]);
    cluster.must_get_on(follower, "account", "balance=1000");

    let record = StoreFile::read(&*disk.mount()).expect("reads").expect("exists");
    let salvaged = collect(&[Source { disk: disk.mount(), record }], |_, _| ()).expect("has data");
    let mut backup = Vec::new();
    salvaged.write(|part| std::io::Write::write_all(&mut backup, part)).expect("writes");
    for value in ["balance=1000", "after the damage"] {
        assert!(find(&backup, value).is_some(), "{value} is lost");
    }
}
