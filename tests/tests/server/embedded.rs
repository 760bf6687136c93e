//! A custom state on stores that communicate over TCP: `raftstore::Replica`.

use std::fs;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::thread;

use harness::processes::{LONG, Ports, wait_for};
use raftstore::{Replica, ReplicaBuilder, ReplicaOpenError, State};
use tempfile::TempDir;

use crate::program::run;

#[derive(Clone, Default)]
struct Text(String);

impl State for Text {
    type Answer = usize;

    fn apply(&mut self, command: &[u8]) -> usize {
        self.0.push_str(std::str::from_utf8(command).unwrap());
        self.0.len()
    }

    fn save(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(self.0.as_bytes())
    }

    fn load(saved: &mut dyn Read) -> io::Result<Text> {
        let mut text = String::new();
        saved.read_to_string(&mut text)?;
        Ok(Text(text))
    }
}

/// Temporary directories may be on a tmpfs.
fn builder(dir: impl AsRef<Path>) -> ReplicaBuilder<Text> {
    Replica::builder(dir).allow_memory_fs()
}

#[test]
fn a_replica_that_stops_right_after_its_directory_was_deleted_loses_nothing() {
    let (dir, ports) = (TempDir::new().unwrap(), Ports::reserve().unwrap());
    let [path, trash] = ["data", "trash"].map(|name| dir.path().join(name));
    let address = format!("127.0.0.1:{}", ports.at(0));
    let open = || Replica::<Text>::open(&path, 1, [(1, &address)]).unwrap();

    let replica = builder(&path).create(1, &address).unwrap();
    replica.propose("a").unwrap();
    // Deleting it in place could collide with the files that return.
    fs::rename(&path, &trash).unwrap();
    let _ = fs::remove_dir_all(trash);
    replica.stop().unwrap();
    drop(replica);
    assert_eq!(open().propose("b").unwrap(), 2);
}

#[test]
fn a_replica_has_no_file_that_log_rotation_would_empty() {
    let (dir, ports) = (TempDir::new().unwrap(), Ports::reserve().unwrap());
    let address = format!("127.0.0.1:{}", ports.at(0));
    let replica = builder(&dir).create(1, address).unwrap();
    replica.propose("a").unwrap();

    for file in fs::read_dir(dir.path()).unwrap() {
        assert_ne!(file.unwrap().path().extension(), Some("log".as_ref()));
    }
}

#[test]
fn a_replica_whose_disk_is_lost_is_replaced() {
    let (dir, ports) = (TempDir::new().unwrap(), Ports::reserve().unwrap());
    let address = |id: u64| format!("127.0.0.1:{}", ports.at(id as u16));
    let path = |id: u64| dir.path().join(id.to_string());
    let open = |id| builder(path(id)).open(id, [1, 2, 3].map(|id| (id, address(id)))).unwrap();
    let [one, two, three] = [1, 2, 3].map(open);
    assert_eq!(one.propose("a").unwrap(), 1);
    assert_eq!(two.propose("b").unwrap(), 2);
    assert_eq!(three.propose("c").unwrap(), 3);
    let one = &one;
    let is_connected = |yes| move || (one.stores()[2].is_connected == Some(yes)).then_some(());
    wait_for("a connection to store 3", LONG, is_connected(true)).unwrap();
    let refused = |replaces| one.admit(&address(3), replaces).unwrap_err().to_string();
    let in_use = format!(
        "store 3 uses the address {}. Use another address for the new store, or stop store 3 and replace it; \
         nothing was done",
        address(3)
    );
    assert_eq!([refused(None), refused(Some(3))], [&*in_use; 2], "it runs");
    three.stop().unwrap();
    fs::remove_dir_all(path(3)).unwrap();
    wait_for("the end of store 3", LONG, is_connected(false)).unwrap();
    assert_eq!(refused(None), in_use, "it may come back");
    assert_eq!(refused(Some(7)), "no store 7; nothing was done");
    let all = one.stores();
    assert_eq!(all.len(), 3);
    assert!(all.iter().zip(1..).all(|(store, id)| store.address == address(id)), "{all:?}");

    let ticket = one.admit(&address(3), Some(3)).unwrap();
    let four = builder(path(4)).join(&ticket).unwrap();
    assert_eq!((four.id(), four.propose("d").unwrap()), (4, 4));
    assert_eq!(four.read(|text| text.0.clone()).unwrap(), "abcd");
    let again = Replica::<Text>::join(path(4), &ticket);
    assert!(
        matches!(again, Err(ReplicaOpenError::Io(error)) if error.kind() == io::ErrorKind::AlreadyExists)
    );

    // The new store has the vote of the lost one, even after a restart, so another store can fail.
    let votes = || {
        let region = four.node().status(raftstore::RegionId::FIRST)?.region;
        region.voters().eq([1, 2, 4].map(raftstore::StoreId)).then_some(())
    };
    wait_for("the vote of store 4", LONG, votes).unwrap();
    four.stop().unwrap();
    let four = Replica::<Text>::resume(path(4)).unwrap();
    one.stop().unwrap();
    assert_eq!(four.propose("e").unwrap(), 5);
    assert_eq!(two.read(|text| text.0.clone()).unwrap(), "abcde");
}

/// Passes on the connections that begin with a TLS handshake. Returns its own address.
fn map_port(to: String) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    thread::spawn(move || {
        for outer in listener.incoming().flatten() {
            let mut first = [0];
            let is_tls = outer.peek(&mut first).is_ok() && first == [22];
            let Some(Ok(inner)) = is_tls.then(|| TcpStream::connect(&to)) else { continue };
            for ends in [[&outer, &inner], [&inner, &outer]] {
                let [mut from, mut to] = ends.map(|end| end.try_clone().unwrap());
                thread::spawn(move || (io::copy(&mut from, &mut to), to.shutdown(Shutdown::Both)));
            }
        }
    });
    address
}

#[test]
fn a_replica_joins_with_tls_from_behind_a_port_mapping_and_moves() {
    let (dir, ports) = (TempDir::new().unwrap(), Ports::reserve().unwrap());
    let address = |port| format!("127.0.0.1:{}", ports.at(port));
    let tls = dir.path().join("tls");
    assert_eq!(run(&["cert", tls.to_str().unwrap()]).0, 0);
    let store = |id: u64| builder(dir.path().join(id.to_string())).tls(&tls).request_timeout(LONG);
    let text = |replica: &Replica<Text>| replica.read(|text| text.0.clone()).unwrap();

    let one = store(1).create(1, address(1)).unwrap();
    let ticket = one.admit(&map_port(address(2)), None).unwrap();
    assert!(store(2).join(&ticket).is_err_and(|why| why.to_string().contains("cannot listen at")));
    let two = store(2).listen(address(2)).join(&ticket).unwrap();
    one.propose("a").unwrap();
    assert_eq!(text(&two), "a");

    drop(two);
    assert_eq!(text(&store(2).address(2, address(3)).resume().unwrap()), "a");
    assert_eq!(one.stores()[1].address, address(3));

    // Both move at once, and remember it.
    drop(one);
    drop([1, 2].map(|id| store(id).open(id, [(1, address(4)), (2, address(5))]).unwrap()));
    let both = [1, 2].map(|id| store(id).resume().unwrap());
    assert_eq!((text(&both[1]), &both[0].stores()[1].address), ("a".to_owned(), &address(5)));
}
