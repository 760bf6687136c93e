//! Stores that join, leave and replace each other while the rest serve clients.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use harness::processes::{ChildProcess, LONG, Ports, RedisClient, RedisReply, wait_for};
use rustix::process::Signal;

use crate::program::run;
use crate::{PROGRAM, start};

/// Starts the program as a server, and returns the process and its log file.
pub(crate) fn server(data: &Path, args: &[&str]) -> (ChildProcess, PathBuf) {
    let own = ["server", "--data", data.to_str().unwrap()];
    let args: Vec<String> = own.iter().chain(args).map(|&arg| arg.to_owned()).collect();
    let log = data.with_extension("out");
    (ChildProcess::start(Path::new(PROGRAM), &args, &log).unwrap(), log)
}

pub(crate) fn wait_for_text(log: &Path, text: &str) {
    wait_for(text, LONG, || fs::read_to_string(log).unwrap().find(text)).unwrap();
}

fn ask(at: SocketAddr, words: &[&str]) -> Option<RedisReply> {
    RedisClient::open(at, LONG).ok()?.call(words).ok()
}

/// Waits until a store reports the given roles, in order.
fn wait_for_stores(at: SocketAddr, expected: &[&str]) {
    let mut last = String::new();
    let outcome = wait_for("the stores", LONG, || {
        last = ask(at, &["CTL", "STORES"])?.text();
        // Any voter may become the leader.
        let has = |line: &str, word: &str| {
            line.contains(word) || word == "role=voter" && line.contains("role=leader")
        };
        let is_like = |(line, want): (&str, &&str)| want.split(' ').all(|word| has(line, word));
        let is_all = last.lines().count() == expected.len();
        (is_all && last.lines().zip(expected).all(is_like)).then_some(())
    });
    outcome.unwrap_or_else(|why| panic!("{why}: {last}"));
}

fn write(at: SocketAddr, key: &str) {
    let set = || ask(at, &["SET", key, "v"]).filter(RedisReply::is_ok);
    wait_for("a write", LONG, set).unwrap();
}

/// M11: the new store has the address of the lost one, and the others keep sending messages for
/// that one for a while.
#[test]
fn m11_a_lost_disk_is_replaced_with_one_command() {
    let mut stores = start(3);
    write(stores.address(1), "before");
    let args = stores.args(0);
    let peers = args.iter().position(|arg| arg == "--peers").unwrap() + 1;
    let at = args[peers].split(',').next().unwrap().strip_prefix("1=").unwrap().to_owned();
    stores.kill(0).unwrap();
    fs::remove_dir_all(stores.data(0)).unwrap();
    write(stores.address(1), "without");
    let lead = || stores.ask(1, &["CTL", "TRANSFER", "1", "1"]);
    let is_refused = || lead()?.is_error("TRYAGAIN store 1 does not answer").then_some(());
    wait_for("a refusal", LONG, is_refused).unwrap();

    let (clients, cluster) = (stores.address(0).to_string(), stores.address(2).to_string());
    let data = stores.data(0);
    let join = ["--join", &cluster, "--listen", &clients, "--listen-peers", &at];
    let (mut new, log) = server(&data, &join);
    wait_for_stores(stores.address(1), &["id=2 role=", "id=3 role=", "id=4 role=voter state=up"]);
    let says = fs::read_to_string(&log).unwrap();
    assert!(says.contains("store 4 has joined the cluster"), "{says}");
    assert!(!says.contains("this is store 4, not 1"), "{says}");

    // The new store now counts towards the quorum, and only needs its directory to restart.
    stores.kill(2).unwrap();
    write(stores.address(1), "during");
    new.kill().unwrap();
    let (mut new, _) = server(&data, &[]);
    write(stores.address(1), "after");

    // A supervisor still passes the options of the lost store.
    new.kill().unwrap();
    stores.start_one(0).unwrap();
    write(stores.address(0), "as usual");
    let ask = |key: &str| run(&["ctl", "--address", &clients, key]);
    assert_eq!(ask("stores").0, 0);
}

/// M12: with an empty directory, a cluster's only founder would otherwise create another cluster.
#[test]
fn m12_a_founder_that_lost_its_disk_does_not_start_again() {
    let mut stores = start(1);
    write(stores.address(0), "k");
    let (data, address) = (stores.data(0).with_file_name("joined"), stores.address(0).to_string());
    let (_joined, _) = server(&data, &["--join", &address]);
    // A new learner counts as up before it has answered, and can't finish joining without the founder.
    wait_for_stores(stores.address(0), &["id=1", "id=2 role=learner state=up behind=0"]);
    stores.kill(0).unwrap();
    fs::remove_dir_all(stores.data(0)).unwrap();
    let args = stores.args(0);
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let (code, says) = run(&args);
    assert!(code == 2 && says.contains("mount its volume") && !stores.data(0).exists(), "{says}");

    // The command in that error works, but only once. Here it is a mistake, which the other store notices.
    let (_, init) = says.trim().split_once(": raftkv init ").unwrap();
    let init = [vec!["init".to_owned()], shlex::split(init).unwrap()].concat();
    assert_eq!(run(&init).0, 0);
    let (code, says) = run(&init);
    assert!(code == 2 && says.contains("a store already exists in "), "{says}");
    let (code, says) = run(&args);
    assert!(code == 3 && says.contains("a different data directory of this store"), "{says}");
    let (code, says) = run(&args);
    assert!(code == 3 && says.contains("while its cluster still exists"), "{says}");
}

#[test]
fn a_leader_leaves_for_a_store_that_joins() {
    let mut stores = start(3);
    write(stores.address(0), "k");
    let leader = wait_for("a leader", LONG, || stores.leader()).unwrap();
    let other = (leader + 1) % 3;
    let (id, address) = ((leader + 1).to_string(), stores.address(other).to_string());
    let ctl = |words: &[&str]| {
        run(&["ctl", "--address", &address].iter().chain(words).copied().collect::<Vec<_>>())
    };
    let (code, says) = ctl(&["remove", &id]);
    assert_eq!(code, 1);
    assert!(says.contains("would have 2 stores for 3 replicas; add a store"), "{says}");
    let (_, says) = ctl(&["status"]);
    assert!(says.contains("Usage: raftkv ctl stores") && !says.contains("CTL HELP"), "{says}");

    let taken = stores.peer_address(other).to_string();
    let refused = stores.ask(other, &["CTL", "JOIN", "77", &taken]).unwrap();
    assert!(
        refused.is_error(&format!("TRYAGAIN store {} is still running at {taken}", other + 1)),
        "{refused:?}"
    );
    let wrong_port =
        RedisClient::open(stores.peer_address(other), LONG).unwrap().call(&["CTL", "STORES"]);
    assert!(wrong_port.unwrap().is_error("ERR this port is for other stores"));
    assert_eq!(ctl(&["get", "replicas"]), (0, "3\n".to_owned()));

    let spare = stores.data(2).with_file_name("spare");
    let (_spare, _) = server(&spare, &["--join", &address]);
    wait_for_stores(stores.address(other), &["id=1", "id=2", "id=3", "id=4 role=learner behind=0"]);
    assert_eq!(ctl(&["remove", &id]), (0, "OK\n".to_owned()));
    let (code, says) = ctl(&["stores"]);
    assert!(code == 0 && says.contains("id=4 role=voter") && !says.contains(&format!("id={id} ")));
    write(stores.address(other), "k");

    let gone = || {
        stores
            .log(leader)
            .contains("has been removed from the cluster. You can delete its data directory")
    };
    wait_for("the end of the old leader", LONG, || gone().then_some(())).unwrap();
    let data = stores.data(leader);
    let (code, says) = run(&["server", "--data", data.to_str().unwrap()]);
    assert_eq!(code, 2);
    assert!(says.contains("To join again, use an empty directory"), "{says}");
    stores.kill(leader).unwrap();
    assert_eq!(ctl(&["remove", &id, "--wait"]), (0, "OK\n".to_owned()), "again is harmless");
}

/// Two stores move at the same time. They can only find each other again because the third one
/// tells them.
#[test]
fn stores_can_move_to_other_addresses() {
    let mut stores = start(3);
    write(stores.address(0), "before");
    let ports = Ports::reserve().unwrap();
    stores.stop(0).unwrap();
    stores.stop(1).unwrap();
    let at = [0, 1].map(|store| format!("127.0.0.1:{}", ports.at(store)));
    let start = |store: usize| server(&stores.data(store), &["--listen-peers", &at[store]]);
    let mut moved = [0, 1].map(start);
    for (store, (_, log)) in moved.iter().enumerate() {
        let news = format!("store {} has moved to {}", 2 - store, at[1 - store]);
        let is_found = || fs::read_to_string(log).unwrap().contains(&news).then_some(());
        wait_for(&news, LONG, is_found).unwrap();
    }
    stores.kill(2).unwrap();
    write(stores.address(0), "after");
    moved[0].0.stop().unwrap();
    let (_again, _) = server(&stores.data(0), &[]);
    write(stores.address(1), "again");
}

/// Each attempt gets a new id. Tests that the cluster doesn't keep a member that will never start.
#[test]
fn a_store_that_fails_to_join_is_no_longer_a_member() {
    let stores = start(1);
    write(stores.address(0), "k");
    let (data, address) = (stores.data(0).with_file_name("new"), stores.address(0).to_string());
    // The download has this name.
    let obstacle = data.join("join.tmp");
    fs::create_dir_all(&obstacle).unwrap();
    let join = ["server", "--data", data.to_str().unwrap(), "--join", &address];
    let (code, says) = run(&join);
    assert!(code == 1 && says.contains("join.tmp: Is a directory"), "{code}: {says}");
    wait_for_stores(stores.address(0), &["id=1 role=leader"]);
    fs::remove_dir(&obstacle).unwrap();
    let (_new, _) = server(&data, &["--join", &address]);
    wait_for_stores(stores.address(0), &["id=1 role=leader", "id=3 role=learner state=up"]);
}

/// The store is told its id, and then loses the connection.
#[test]
fn an_interrupted_attempt_to_join_is_continued() {
    let stores = start(1);
    write(stores.address(0), "k");
    let (data, address) = (stores.data(0).with_file_name("new"), stores.address(0));
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let proxy = listener.local_addr().unwrap().to_string();
    let forwards = thread::spawn(move || {
        let (mut new, _) = listener.accept().unwrap();
        let mut old = TcpStream::connect(address).unwrap();
        let (mut bytes, mut has_id) = ([0; 8192], false);
        while !has_id {
            let count = new.read(&mut bytes).unwrap();
            old.write_all(&bytes[..count]).unwrap();
            let count = old.read(&mut bytes).unwrap();
            new.write_all(&bytes[..count]).unwrap();
            has_id = bytes[0] == b':';
        }
    });
    let (code, says) = run(&["server", "--data", data.to_str().unwrap(), "--join", &proxy]);
    forwards.join().unwrap();
    assert_eq!(code, 1, "{says}");
    wait_for_stores(address, &["id=1 role=leader", "id=2 role=learner state=silent"]);
    let (_new, _) = server(&data, &["--join", &address.to_string()]);
    wait_for_stores(address, &["id=1 role=leader", "id=2 role=learner state=up"]);
}

#[test]
fn only_the_missing_founder_of_a_new_cluster_is_silent() {
    let mut stores = start(3);
    // After a write, all stores have a directory to remove.
    write(stores.address(0), "k");
    for store in 0..3 {
        stores.kill(store).unwrap();
        fs::remove_dir_all(stores.data(store)).unwrap();
    }
    (0..2).for_each(|store| stores.start_one(store).unwrap());
    let list = || {
        let list = stores.ask(0, &["CTL", "STORES"])?.text();
        assert!(!list.contains("unlinked") && !list.contains("majority"), "{list}");
        list.lines()
            .map(|line| line.contains("state=silent"))
            .eq([false, false, true])
            .then_some(())
    };

    // A store has no state while its first connection is being set up, so one look proves little.
    for _ in 0..10 {
        wait_for("one silent store", LONG, list).unwrap();
        thread::sleep(Duration::from_millis(100));
    }
}

#[test]
fn a_store_that_answers_with_other_settings_is_unlinked() {
    let mut stores = start(3);
    (0..3).for_each(|store| write(stores.address(store), "k"));
    stores.kill(2).unwrap();

    let (_other, _) = server(&stores.data(2), &["--reads", "lease"]);
    wait_for_stores(stores.address(0), &["id=1", "id=2", "id=3 state=unlinked"]);
}

#[test]
fn a_new_cluster_names_the_founder_that_it_waits_for() {
    let mut stores = start(2);
    write(stores.address(0), "k");
    (0..2).for_each(|store| stores.kill(store).unwrap());
    fs::remove_dir_all(stores.data(0)).unwrap();
    stores.start_one(0).unwrap();
    let at = stores.address(0);
    wait_for_stores(at, &["id=1", "id=2 founder=awaited"]);

    let check = |answer: &dyn Fn() -> String| {
        // On a stalled machine, the server's own deadline may come before the refusal.
        let refusal = || Some(answer()).filter(|says| says.contains("founders"));
        let says = wait_for("a refusal", LONG, refusal).unwrap();
        assert!(says.contains("waits for its founders: store 2 is missing"), "{says}");
        assert!(!says.contains("upgrade"), "{says}");
    };
    // Most of these wait for their timeout.
    thread::scope(|scope| {
        for line in ["ctl stores", "ctl split m", "ctl transfer 1 2", "ctl repair 2"] {
            let line = format!("{line} --address {at}");
            scope.spawn(move || check(&|| run(&Vec::from_iter(line.split(' '))).1));
        }
        for words in [&["GET", "k"][..], &["SET", "k", "v"], &["BACKUP"]] {
            scope.spawn(move || check(&|| ask(at, words).unwrap().text()));
        }
    });
}

/// Without a leader, the cluster can't accept the new store.
#[test]
fn a_store_that_waits_to_join_can_be_stopped() {
    let mut stores = start(3);
    write(stores.address(0), "k");
    stores.kill(1).unwrap();
    stores.kill(2).unwrap();
    let expected = ["id=1 role=voter", "id=2 state=silent", "id=3 state=silent"];
    wait_for_stores(stores.address(0), &expected);
    let data = stores.data(0).with_file_name("new");
    let (mut new, log) = server(&data, &["--join", &stores.address(0).to_string()]);
    let says = |text: &str| fs::read_to_string(&log).unwrap().contains(text).then_some(());
    wait_for("the reason", LONG, || says("still trying to join")).unwrap();
    new.signal(Signal::TERM).unwrap();
    assert!(wait_for("the end", LONG / 3, || new.ended()).unwrap().success());
    assert!(says("stopped before the store has joined").is_some());
}

#[test]
fn a_new_store_needs_to_be_told_what_it_is_for() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data").to_str().unwrap().to_owned();
    let (code, says) = run(&["server", "--data", &data]);
    assert!(code == 2 && says.contains("use --join HOST:PORT"), "{code}: {says}");
}

#[test]
fn a_store_answers_probes_while_it_waits_for_the_one_that_it_joins() {
    let mut stores = start(1);
    write(stores.address(0), "k");
    stores.kill(0).unwrap();
    let ports = Ports::reserve().unwrap();
    let metrics = format!("127.0.0.1:{}", ports.at(0));
    let status = |path: &str| {
        let mut socket = TcpStream::connect(&metrics).ok()?;
        socket.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).ok()?;
        let answer = std::io::read_to_string(socket).ok()?;
        answer.split(' ').nth(1)?.parse::<u16>().ok()
    };

    let (data, address) = (stores.data(0).with_file_name("new"), stores.address(0).to_string());
    // At first, a proxy has that port, and closes each connection.
    let proxy = TcpListener::bind(&address).unwrap();
    let (_new, log) = server(&data, &["--join", &address, "--metrics", &metrics]);
    let (mut caller, _) = proxy.accept().unwrap();
    caller.shutdown(std::net::Shutdown::Write).unwrap();
    std::io::copy(&mut caller, &mut std::io::sink()).unwrap();
    drop(proxy);
    wait_for_text(&log, &format!("still trying to join: {address}: "));
    assert_eq!((status("/health"), status("/ready")), (Some(200), Some(503)));

    stores.start_one(0).unwrap();
    wait_for("readiness", LONG, || status("/ready").filter(|code| *code == 200)).unwrap();
}

#[test]
fn a_signal_ends_the_wait_for_a_store_that_does_not_answer() {
    let (dir, silent) = (tempfile::tempdir().unwrap(), TcpListener::bind("127.0.0.1:0").unwrap());
    let address = silent.local_addr().unwrap().to_string();
    let password = dir.path().join("password");
    fs::write(&password, "secret").unwrap();
    let password = password.to_str().unwrap();
    // With this timeout, the new store would wait for its answer longer than the test does.
    let args = ["--join", &address, "--election-timeout", "60s", "--password-file", password];
    let (mut new, log) = server(&dir.path().join("new"), &args);

    let (mut asking, _) = silent.accept().unwrap();
    asking.read_exact(&mut [0]).unwrap();
    wait_for_text(&log, &format!("asking {address} to add this store"));
    new.stop().unwrap();
}

#[test]
fn a_store_that_the_others_cannot_reach_names_its_addresses() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), Ports::reserve().unwrap());
    let at = |k| format!("127.0.0.1:{}", ports.at(k));
    let [one, two, elsewhere] = [3, 4, 5].map(at);
    let peers = format!("1={one},2={two}");
    let start = |id: u16, listen: &str| {
        let (clients, id) = (at(id), &id.to_string());
        let own = ["--id", id, "--listen-peers", listen, "--election-timeout", "100ms"];
        let args = [&own[..], &["--peers", &peers, "--listen", &clients]].concat();
        server(&dir.path().join(id), &args)
    };
    let ((_one, _), (_two, log)) = (start(1, &one), start(2, &elsewhere));

    let port = format!("listens on {elsewhere}, and announces {two}");
    wait_for_text(&log, &format!("For the other stores, it {port}"));
    wait_for_text(&log, &format!("no other store has connected to store 2, which {port}"));
}

#[test]
fn ctl_says_how_to_use_another_store() {
    let (code, says) = run(&["ctl", "--address", "127.0.0.1:1", "stores"]);
    assert!(code == 1 && says.contains("use another store with --address"), "{code}: {says}");
}

#[test]
fn ctl_names_the_store_that_a_change_waits_for() {
    let mut stores = start(3);
    let at = stores.address(0);
    write(at, "k");
    stores.kill(2).unwrap();
    let address = at.to_string();
    let ctl = |words: &[&str]| run(&[&["ctl", "--address", &address], words].concat());
    let lowered = || Some(ctl(&["set", "replicas", "2"])).filter(|(code, _)| *code == 0);
    assert!(wait_for("two replicas", LONG, lowered).unwrap().1.lines().any(|line| line == "OK"));

    let reason = "the change waits until this store is up and has caught up: id=3 ";
    let recorded = || Some(ctl(&["remove", "2", "--no-wait"]).1).filter(|it| it.contains(reason));
    assert!(wait_for(reason, LONG, recorded).unwrap().lines().any(|line| line == "ACCEPTED"));
    wait_for_stores(
        at,
        &["id=1", "id=2 leaving=yes", "id=3 role=learner change_waits_for=response"],
    );
    write(at, "during");

    stores.start_one(2).unwrap();
    wait_for_stores(at, &["id=1", "id=3"]);
    stores.kill(1).unwrap();
    write(at, "after");
}

#[test]
fn the_third_store_makes_three_voters_and_later_ones_leave_the_number_alone() {
    let mut stores = start(1);
    let at = stores.address(0);
    write(at, "k");
    stores.add().unwrap();
    wait_for_stores(at, &["id=1", "id=2 role=learner"]);

    // This store was killed after the cluster had added it.
    let (data, peer) = (stores.data(2), stores.peer_address(2).to_string());
    fs::create_dir(&data).unwrap();
    fs::write(data.join("joining"), 77u64.to_le_bytes()).unwrap();
    wait_for("the join", LONG, || {
        ask(at, &["CTL", "JOIN", "77", &peer]).filter(|it| it.text() == "3")
    })
    .unwrap();
    let is_new = || ask(at, &["CTL", "STORES"]).filter(|it| it.text().contains(" started=no"));
    wait_for("the field", LONG, is_new).unwrap();
    let third = stores.add().unwrap();
    wait_for_stores(at, &["id=1 role=voter", "id=2 role=voter", "id=3 role=voter"]);

    let lower = || ask(at, &["CTL", "SET", "REPLICAS", "1"]).filter(|it| it.text() == "ACCEPTED");
    wait_for("one replica", LONG, lower).unwrap();
    let voters = || Some(3 - ask(at, &["CTL", "STORES"])?.text().matches("role=learner").count());
    wait_for("one voter", LONG, || voters().filter(|count| *count == 1)).unwrap();
    let fourth = stores.add().unwrap();
    write(stores.address(fourth), "after a join");
    let learner = if stores.leader() == Some(third) { 1 } else { third };
    stores.replace(learner).unwrap();
    write(stores.address(learner), "after a replacement");
    assert_eq!(ask(at, &["CTL", "GET", "REPLICAS"]), Some(RedisReply::Integer(1)));
}

#[test]
fn a_store_that_never_ran_does_not_count_as_the_third_and_is_waited_for() {
    let mut stores = start(1);
    let at = stores.address(0);
    write(at, "k");
    let added = stores.add().unwrap();
    write(stores.address(added), "after a join");
    let join = || ask(at, &["CTL", "JOIN", "77", "127.0.0.1:1"]).filter(|it| it.text() == "3");
    wait_for("the join", LONG, join).unwrap();
    wait_for_stores(at, &["id=1", "id=2 role=learner", "id=3 change_waits_for=response"]);
    assert_eq!(ask(at, &["CTL", "GET", "REPLICAS"]), Some(RedisReply::Integer(1)));

    let log = stores.data(0).with_file_name("ctl");
    let set = ["ctl", "--address", &at.to_string(), "set", "replicas", "3"].map(String::from);
    let mut ctl = ChildProcess::start(Path::new(PROGRAM), &set, &log).unwrap();
    wait_for_text(&log, "the change waits until this store is up and has caught up: id=3");
    assert_eq!(ctl.ended(), None);

    stores.add().unwrap();
    let status = wait_for("ctl to end", LONG, || ctl.ended()).unwrap();
    assert!(status.success(), "{}", fs::read_to_string(&log).unwrap());
    let regions = ask(at, &["CTL", "REGIONS"]).unwrap().text();
    assert!(regions.contains(" voters=1,2,4 "), "{regions}");
}

#[test]
fn a_store_only_confirms_its_own_removal_once_it_has_left() {
    let mut stores = start(1);
    let at = stores.address(0);
    write(at, "k");
    let second = stores.add().unwrap();
    write(stores.address(second), "k");
    stores.kill(second).unwrap();

    let (log, remove) = (
        stores.data(0).with_file_name("ctl"),
        ["ctl", "--address", &at.to_string(), "remove", "1"].map(String::from),
    );
    let mut ctl = ChildProcess::start(Path::new(PROGRAM), &remove, &log).unwrap();
    wait_for_stores(at, &["id=1 leaving=yes", "id=2"]);
    stores.stop(0).unwrap();
    assert_eq!(wait_for("ctl to end", LONG, || ctl.ended()).unwrap().code(), Some(1));

    stores.start_one(0).unwrap();
    write(at, "k");
    fs::remove_file(&log).unwrap();
    let mut ctl = ChildProcess::start(Path::new(PROGRAM), &remove, &log).unwrap();
    wait_for_text(&log, "the change waits");
    stores.start_one(second).unwrap();
    let status = wait_for("ctl to end", LONG, || ctl.ended()).unwrap();
    assert!(status.success(), "{}", fs::read_to_string(&log).unwrap());
    wait_for_stores(stores.address(second), &["id=2 role=leader"]);
}

#[test]
fn a_transfer_to_a_frozen_store_is_no_success() {
    let mut stores = start(3);
    let address = stores.address(0).to_string();
    let transfer = |to| run(&["ctl", "--address", &address, "transfer", "1", to]);
    wait_for("a transfer", LONG, || (transfer("1").0 == 0).then_some(())).unwrap();

    stores.pause(2).unwrap();
    let (code, text) = transfer("3");
    assert_eq!(code, 1, "{text}");
}
