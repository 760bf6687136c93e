//! Another program deletes or moves the files of a running store.

use std::fs;

use harness::processes::{ChildProcess, LONG, ProcessCluster, RedisReply, wait_for};

use crate::{PROGRAM, start};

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

    let obstacle = stores.data(0).join("wal-0000000001.seg.lost");
    fs::create_dir(&obstacle).unwrap();
    fs::remove_file(stores.data(0).join("wal-0000000001.seg")).unwrap();
    await_line(&stores, "deleted, renamed or replaced wal-0000000001.seg");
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

#[test]
fn a_store_stays_in_its_directory_if_the_working_directory_is_renamed() {
    let mut stores = start(1);
    set(&stores, "before");
    stores.stop(0).unwrap();
    let [draft, renamed, log] =
        ["draft", "final", "output"].map(|it| stores.data(0).with_file_name(it));
    fs::create_dir(&draft).unwrap();
    fs::rename(stores.data(0), draft.join("data")).unwrap();

    let script = format!("cd '{}' && exec '{PROGRAM}' server --data data", draft.display());
    let mut store = ChildProcess::start("/bin/sh".as_ref(), &["-c".into(), script], &log).unwrap();
    let mut client = wait_for("the port", LONG, || stores.connect(0, LONG).ok()).unwrap();
    wait_for("a leader", LONG, || client.ask("SET probe 1").is_ok().then_some(())).unwrap();
    fs::rename(&draft, &renamed).unwrap();
    wait_for("a write", LONG, || client.ask("SET after 1").is_ok().then_some(())).unwrap();
    store.stop().unwrap();
    assert!(!draft.exists());

    fs::rename(renamed.join("data"), stores.data(0)).unwrap();
    stores.start_one(0).unwrap();
    set(&stores, "probe");
    assert_eq!(stores.connect(0, LONG).unwrap().ask("EXISTS before after"), RedisReply::Integer(2));
}
