//! The state machine decides how many spare files the log keeps.

use super::*;

/// Without the other two stores, this one never writes, so only a tick can make it look.
#[test]
fn an_idle_store_gives_spare_files_back() {
    const SEGMENT_BYTES: u64 = 1 << 20;
    let (disk, id) = (SimDisk::new(1).mount(), STORES[0]);
    let spares = || disk.list().expect("lists").iter().filter(|it| it.contains("spare")).count();
    let claim = Claim::new(disk.clone(), id, ClusterId(1), &STORES).expect("free");
    for number in 2..=13 {
        let name = format!("wal-spare-{number}.seg");
        disk.create_log(&name, SEGMENT_BYTES, &|_| true).expect("there is space");
    }

    let options = WalOptions { segment_bytes: SEGMENT_BYTES };
    let directory = Directory::open(claim, options).expect("opens");
    let mut config = NodeConfig::new(StoreConfig::new(id));
    config.tick = Duration::from_millis(1);
    let machine = Toy::open(&ToyCheckpoint::default(), u64::MAX);
    let allowed = Arc::clone(&machine.spare_log_bytes);
    allowed.store(9 * SEGMENT_BYTES, Ordering::Relaxed);
    let transport = Network::new().transport(id);
    let node = NodeHandle::open(config, machine, directory, transport);
    let node = node.expect("starts");

    // The log's own bound has room for one more.
    wait("the first cleanup", || (spares() <= 10).then_some(()));
    wait("the end of it", || node.status(R1).filter(|it| it.role == RoleKind::PreCandidate));
    assert_eq!(spares(), 10);

    allowed.store(0, Ordering::Relaxed);
    wait("the files to go", || (spares() == 1).then_some(()));
    node.shutdown().expect("stops");
}
