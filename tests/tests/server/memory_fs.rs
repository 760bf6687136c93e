//! No store is created on a file system in memory, unless the user asks for that.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::{env, fs, io};

use harness::processes::{ChildProcess, LONG, Ports, RedisClient, wait_for};
use kv::node::{KvNode, KvStartError, NodeOptions, open_directory};
use raftstore::disk::{ALLOW_MEMORY_FS, check_lasting};
use raftstore::identity::ClusterId;
use raftstore::node::NodeStartError;
use raftstore::transport::local::Network;
use raftstore::transport::tcp::{TcpConfig, TcpTransport};
use raftstore::{Replica, ReplicaOpenError, State, StoreId};
use tempfile::TempDir;

use crate::{PROGRAM, report_missing};

fn in_memory() -> Option<TempDir> {
    let mounts = fs::read_to_string("/proc/mounts").unwrap_or_default();
    let is_usable = mounts.contains(" /dev/shm tmpfs ") && env::var_os(ALLOW_MEMORY_FS).is_none();
    if !is_usable {
        report_missing("a tmpfs at /dev/shm, and an environment without RAFTKV_ALLOW_MEMORY_FS");
    }
    is_usable.then(|| TempDir::new_in("/dev/shm").unwrap())
}

/// Starts the program in `dir`, without the variable that the harness sets. `line` may begin with variables.
fn spawn(dir: &TempDir, line: &str) -> ChildProcess {
    let (variables, words): (Vec<_>, _) =
        line.split(' ').partition(|it| it.contains('=') && it.starts_with(char::is_uppercase));
    let first = ["-C", dir.path().to_str().unwrap(), "-u", ALLOW_MEMORY_FS];
    let args = [&first[..], &variables, &[PROGRAM], &words].concat();
    let args: Vec<String> = args.into_iter().map(str::to_owned).collect();
    fs::write(dir.path().join("log"), "").unwrap();
    ChildProcess::start(Path::new("env"), &args, &dir.path().join("log")).unwrap()
}

/// Returns the exit code and the output, or no code if a store has started.
fn outcome(dir: &TempDir, line: &str) -> (Option<i32>, String) {
    let mut process = spawn(dir, line);
    let look = || {
        let code = process.ended().and_then(|status| status.code());
        let says = fs::read_to_string(dir.path().join("log")).unwrap();
        (code.is_some() || says.contains("Ctrl-C stops.")).then_some((code, says))
    };
    wait_for(line, LONG, look).unwrap()
}

#[test]
fn each_command_that_creates_a_store_refuses_before_it_writes() {
    let Some(dir) = in_memory() else { return };
    let ports = Ports::reserve().unwrap();
    let [clients, own, other] = [0, 1, 2].map(|at| format!("127.0.0.1:{}", ports.at(at)));
    let found =
        format!("server --data new/data --id 1 --peers 1={own},2={other} --listen {clients}");
    let init = format!("init lone --id 1 --peers 1={own} --listen {clients}");
    let refuses = |line: &str| {
        let (code, says) = outcome(&dir, line);
        assert!(code == Some(2) && says.contains("add --allow-memory-fs"), "{line}: {says}");
    };
    let ends_with = |code, line: &str| {
        let (found, says) = outcome(&dir, line);
        assert_eq!(found, code, "{line}: {says}");
    };

    refuses(&found);
    refuses(&format!("{ALLOW_MEMORY_FS}=0 {found}"));
    refuses(&format!("server --data new --join {other}"));
    refuses(&init);
    refuses("cluster --data new");
    refuses("XDG_DATA_HOME=/dev/shm cluster");
    refuses(&format!("restore - new --id 1 --peers 1={own}"));
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 1, "only the log");

    // A link doesn't hide the file system.
    let elsewhere = TempDir::new().unwrap();
    std::os::unix::fs::symlink(&dir, elsewhere.path().join("link")).unwrap();
    let mut linked = Command::new(PROGRAM);
    linked.current_dir(&elsewhere).args([
        "init",
        "link/new",
        "--id",
        "1",
        "--peers",
        "1=127.0.0.1:1",
    ]);
    assert_eq!(linked.output().unwrap().status.code(), Some(2));

    // Only the command that creates a store needs the permission.
    ends_with(None, &format!("{ALLOW_MEMORY_FS}=1 {found}"));
    ends_with(None, &found);
    ends_with(Some(0), &format!("{init} --allow-memory-fs"));
    let lone = spawn(&dir, "server --data lone");
    let write = || {
        let mut client = RedisClient::open(clients.parse().unwrap(), LONG).ok()?;
        client.send(b"SET key value\r\n").ok()?;
        format!("{:?}", client.reply()).contains("OK").then_some(())
    };
    wait_for("a write", LONG, write).unwrap();
    drop(lone);

    ends_with(Some(0), "recover lone --backup file");
    ends_with(Some(0), "recover lone --yes");
}

#[test]
fn the_first_command_keeps_its_data_on_a_disk_unless_it_is_told_otherwise() {
    let Some((dir, other)) = in_memory().zip(in_memory()) else { return };
    let home = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    if check_lasting(home.path(), false).is_err() {
        return report_missing("a folder `target` on a disk");
    }
    std::os::unix::fs::symlink(&home, dir.path().join("home")).unwrap();
    let ports = Ports::reserve().unwrap();
    let data_of = |working: &TempDir, option: &str| {
        let (link, port) = (dir.path().display(), ports.at(0));
        let line = format!("XDG_DATA_HOME={link}/home cluster --stores 1 --port {port}{option}");
        let (code, says) = outcome(working, &line);
        assert_eq!(code, None, "{says}");
        says.lines().find_map(|line| Some(line.split_once(", data in ")?.1.to_owned())).unwrap()
    };

    let kept = data_of(&dir, "");
    assert!(
        Path::new(&kept).canonicalize().unwrap().starts_with(home.path().canonicalize().unwrap())
    );
    assert_eq!(data_of(&dir, ""), kept);
    assert_ne!(data_of(&other, ""), kept);

    // Data that exists keeps opening.
    assert_eq!([" --allow-memory-fs", ""].map(|option| data_of(&dir, option)), ["raftkv-data"; 2]);
}

#[derive(Clone, Default)]
struct Nothing;

impl State for Nothing {
    type Answer = ();

    fn apply(&mut self, _: &[u8]) {}

    fn save(&self, _: &mut dyn io::Write) -> io::Result<()> {
        Ok(())
    }

    fn load(_: &mut dyn io::Read) -> io::Result<Nothing> {
        Ok(Nothing)
    }
}

#[test]
fn a_new_replica_needs_the_permission_unless_it_stays_in_the_process() {
    let Some(dir) = in_memory() else { return };
    let ports = Ports::reserve().unwrap();
    let [own, other] = [0, 1].map(|at| format!("127.0.0.1:{}", ports.at(at)));
    let [one, two, near] = ["1", "2", "near"].map(|name| dir.path().join(name));
    let is_refused = |started: Result<Replica<Nothing>, _>| {
        matches!(started, Err(ReplicaOpenError::InMemory(_)))
    };

    assert!(is_refused(Replica::create(&one, 1, &own)));
    assert!(is_refused(Replica::open(&one, 1, [(1, &own), (2, &other)])));
    assert!(!one.exists());

    drop(Replica::<Nothing>::builder(&one).allow_memory_fs().create(1, &own).unwrap());
    let restarted = Replica::<Nothing>::builder(&one).request_timeout(LONG).resume().unwrap();
    assert!(is_refused(Replica::join(&two, &restarted.admit(&other, None).unwrap())));
    assert!(!two.exists());

    Replica::<Nothing>::open_near(near, 1, &[1], &Network::new()).unwrap();
}

#[test]
fn a_node_on_a_real_network_is_neither_created_in_memory_nor_alone_by_default() {
    let Some(dir) = in_memory() else { return };
    let (store, data) = (StoreId(1), dir.path().join("data"));
    let transport = || {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let addresses = BTreeMap::from([(store, listener.local_addr().unwrap().to_string())]);
        Arc::new(TcpTransport::new(TcpConfig::new(store, addresses), listener).unwrap())
    };
    let options = |allow_memory_fs, founds_alone| {
        let mut options = NodeOptions::new(store, ClusterId(1), vec![store], data.clone());
        (options.node.allow_memory_fs, options.founds_alone) = (allow_memory_fs, founds_alone);
        options
    };

    let started = KvNode::start(options(false, true), transport());
    assert!(matches!(started, Err(KvStartError::InMemory(_))) && !data.exists(), "{started:?}");
    let started = KvNode::start(options(true, false), transport());
    assert!(matches!(started, Err(KvStartError::LoneFounder { .. })), "{started:?}");
    assert!(!data.exists());

    // With a disk that is already open, the node itself refuses, and a second attempt doesn't get past it.
    for _ in 0..2 {
        let disk = open_directory(&data).unwrap();
        let started = KvNode::start_on(disk, options(false, true), transport(), |_| {});
        assert!(matches!(
            started,
            Err(KvStartError::Node { source: NodeStartError::InMemory, .. })
        ));
    }

    KvNode::start(options(true, true), transport()).unwrap().stop().unwrap();
    KvNode::start(options(false, false), transport()).unwrap().stop().unwrap();
}
