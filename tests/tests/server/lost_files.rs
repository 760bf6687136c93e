//! Another program deletes the files of a running store.

use std::fs;

use harness::processes::{LONG, ProcessCluster, RedisReply, wait_for};

use crate::start;

fn await_line(stores: &ProcessCluster, line: &str) {
    wait_for(line, LONG, || stores.log(0).find(line)).unwrap();
}

fn set(stores: &ProcessCluster, key: &str) {
    wait_for(key, LONG, || stores.ask(0, &["SET", key, "1"]).filter(RedisReply::is_ok)).unwrap();
}

#[test]
fn writes_wait_until_a_deleted_log_is_back_and_survive_a_crash() {
    let mut stores = start(1);
    set(&stores, "before");
    let mut client = stores.connect(0, LONG).unwrap();

    let obstacle = stores.data(0).join("wal-0000000001.log.lost");
    fs::create_dir(&obstacle).unwrap();
    fs::remove_file(stores.data(0).join("wal-0000000001.log")).unwrap();
    await_line(&stores, "deleted, renamed or replaced wal-0000000001.log");
    await_line(&stores, "so writes wait");

    let write = std::thread::spawn(move || client.ask("SET during 1"));
    await_line(&stores, "a write to the log has been taking");
    fs::remove_dir(obstacle).unwrap();
    let during = if write.join().unwrap().is_ok() { "during" } else { "before" };

    set(&stores, "after");
    stores.kill(0).unwrap();
    stores.start_one(0).unwrap();
    set(&stores, "probe");
    assert_eq!(
        stores.connect(0, LONG).unwrap().ask(&format!("EXISTS before {during} after")),
        RedisReply::Integer(3)
    );
}
