//! What a service needs of a [`Replica`]: upgrades, repairs, and errors that name their cause.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt;
use std::pin::Pin;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, mpsc};
use std::task::{Context, Wake, Waker};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use raft::Body;
use raftstore::disk::{DirDisk, WriteRoute, open_dir};
use raftstore::state::{StateMachine, StateOptions};
use raftstore::transport::Packet;
use raftstore::transport::local::Network;
use raftstore::{RegionId, Replica, ReplicaBuilder, ReplicaError, State, StoreChange, StoreId};
use tempfile::TempDir;

/// A set, so that repeating a command does no harm.
#[derive(Clone, Default)]
struct Words<const V: u32 = 0> {
    words: BTreeSet<String>,
    durable_index: u64,
}

impl<const V: u32> State for Words<V> {
    const VERSION: u32 = V;

    type Answer = ();

    fn apply(&mut self, word: &[u8]) {
        assert!(word != b"new" || V >= 2, "unknown command");
        if word == b"slow" {
            std::thread::sleep(Duration::from_secs(1));
        }
        self.words.insert(word.escape_ascii().to_string());
    }

    fn save(&self, out: &mut dyn Write) -> io::Result<()> {
        if self.words.contains("unsavable") {
            return Err(io::Error::other("not now"));
        }
        self.words.iter().try_for_each(|word| writeln!(out, "{word}"))
    }

    fn load(saved: &mut dyn Read) -> io::Result<Self> {
        let words: BTreeSet<_> = io::read_to_string(saved)?.lines().map(str::to_owned).collect();
        if words.contains("unloadable") {
            return Err(io::Error::other("too short"));
        }
        Ok(Words { words, durable_index: 0 })
    }

    fn durable_index(&self) -> u64 {
        self.durable_index
    }
}

struct Site {
    dir: TempDir,
    network: Network,
}

impl Site {
    fn new() -> Site {
        Site { dir: TempDir::new().expect("a directory"), network: Network::new() }
    }

    fn store<const V: u32>(&self, id: u64) -> ReplicaBuilder<Words<V>> {
        let network = self.network.clone();
        Replica::builder(self.dir.path().join(id.to_string()))
            .request_timeout(Duration::from_secs(60))
            .transport(move |id| network.transport(id))
    }

    fn open<const V: u32>(&self, id: u64, count: u64) -> Replica<Words<V>> {
        // A single store can't lose an election, so it needn't wait long for one.
        let election = Duration::from_millis(if count == 1 { 100 } else { 500 });
        let builder = self.store(id).election_timeout(election);
        let creates = count == 1 && !self.dir.path().join(id.to_string()).exists();
        let started =
            if creates { builder.create(id, "") } else { builder.open(id, founders(count)) };
        started.expect("it opens")
    }

    /// Founds a cluster, and waits until all stores have seen the version that a repair needs.
    fn upgraded<const N: usize>(&self) -> [Replica<Words<1>>; N] {
        let stores = std::array::from_fn(|at| self.open(at as u64 + 1, N as u64));
        until(|| stores.iter().any(|it| it.version() == 1));
        until(|| stores.iter().all(|it| it.propose("before").is_ok() && it.read(|_| ()).is_ok()));
        stores
    }

    fn resume_quickly(&self, id: u64) -> Replica<Words<1>> {
        self.store(id).election_timeout(Duration::from_millis(100)).resume().expect("it opens")
    }
}

fn founders(count: u64) -> impl Iterator<Item = (u64, &'static str)> {
    (1..=count).map(|id| (id, ""))
}

#[track_caller]
fn until(mut holds: impl FnMut() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed().as_secs() < 60, "it never happens");
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[track_caller]
fn fails<T>(result: Result<T, impl ToString>, part: &str) {
    let why = result.err().expect("an error").to_string();
    assert!(why.contains(part), "{why}");
}

/// Keeps the state machine busy until the result is dropped.
fn stall(replica: &Replica<Words>) -> impl Sized + use<> {
    let (gate, passed) = mpsc::sync_channel(0);
    let read = replica.read_async(move |_| passed.iter().count());
    gate.send(()).expect("the read runs");
    (gate, read)
}

/// Returns the warnings of all tests since the first call.
fn warnings() -> String {
    struct Warnings(Mutex<String>);
    impl log::Log for Warnings {
        fn enabled(&self, _: &log::Metadata<'_>) -> bool {
            true
        }
        fn log(&self, record: &log::Record<'_>) {
            self.0.lock().push_str(&record.args().to_string());
        }
        fn flush(&self) {}
    }
    static WARNINGS: Warnings = Warnings(Mutex::new(String::new()));
    _ = log::set_logger(&WARNINGS);
    log::set_max_level(log::LevelFilter::Warn);
    WARNINGS.0.lock().clone()
}

#[test]
fn a_read_that_waits_for_its_own_store_is_told_so_but_may_call_another() {
    let sites = [Site::new(), Site::new()];
    let [own, other] = sites.each_ref().map(|site| Arc::new(site.open::<0>(1, 1)));
    let same = Arc::clone(&own);
    let look = move |_: &Words| {
        fails(same.propose("inside"), "would wait for its own store");
        fails(same.read_stale(|_| ()), "would wait for its own store");
        other.propose("inside")
    };

    assert_eq!(own.read(look), Ok(Ok(())));
    own.propose("after").expect("the store goes on");
    assert_eq!(own.read(|it| it.words.len()), Ok(1));
}

#[test]
fn an_error_of_load_names_the_step_and_the_file() {
    let site = Site::new();
    let state = Words::<0> { words: ["unloadable".to_owned()].into(), durable_index: 0 };
    drop(site.store(1).state(state).create(1, "").expect("it saves the state"));
    let why = "`load` has failed on the file `state` in the data directory: too short";
    fails(site.store::<0>(1).resume(), why);
}

#[test]
fn the_warning_names_a_slow_machine() {
    warnings();
    let site = Site::new();
    let builder = site.store(77).election_timeout(Duration::from_millis(200));
    let replica = builder.create(77, "").expect("it opens");
    let _stalled = stall(&replica);
    until(|| warnings().contains("store 77: the state machine has been busy for 200ms"));
}

#[test]
fn the_version_rises_with_the_last_store_and_then_refuses_older_programs() {
    let site = Site::new();
    let ([one, _two], old) = ([1, 2].map(|id| site.open::<2>(id, 3)), site.open::<1>(3, 3));
    until(|| one.version() > 0 && old.version() > 0);
    assert_eq!((one.version(), old.version()), (1, 1));

    drop(old);
    let upgraded = site.open::<2>(3, 3);
    until(|| one.version() == 2);
    drop(upgraded);
    until(|| one.propose("new").is_ok());

    fails(site.open::<1>(3, 3).wait(), "requires `State::VERSION` 2, but this program has 1");
    assert_eq!(site.open::<2>(3, 3).read(|it| it.words.contains("new")), Ok(true));
}

#[test]
fn a_ticket_and_a_saved_state_have_the_version() {
    let site = Site::new();
    let one = site.open::<2>(1, 1);
    until(|| one.version() == 2);
    let ticket = one.admit("two", None).expect("it leads");

    fails(site.store::<1>(2).join(&ticket), "requires `State::VERSION` 2");
    assert_eq!(site.store::<3>(2).join(&ticket).expect("it is new enough").version(), 2);
    fails(site.store::<1>(2).resume(), "requires `State::VERSION` 2");
}

#[test]
fn a_panic_in_apply_is_reported_with_its_entry_and_message() {
    let site = Site::new();
    let old = site.open::<0>(1, 1);
    assert!(matches!(old.propose("new"), Err(ReplicaError::Unknown(_))));
    fails(old.wait(), "cannot apply ");
    fails(old.wait(), "`apply` panicked: unknown command");

    assert_eq!(site.open::<2>(1, 1).read(|it| it.words.len()), Ok(1));
}

#[test]
fn founders_that_are_missing_or_disagree_are_named() {
    let site = Site::new();
    let builder = site.store::<0>(1).request_timeout(Duration::from_millis(50));
    let (one, _two) = (builder.open(1, founders(3)).expect("it opens"), site.open::<0>(2, 2));

    let disagrees = "not been created: store 2 was started with a different list";
    until(|| one.read(|_| ()).is_err_and(|why| why.to_string().contains(disagrees)));
    // A command whose two deadlines pass during one tick is unknown.
    until(|| one.propose("").is_err_and(|why| why.to_string().contains("; store 3 is missing.")));
}

#[test]
fn admit_says_why_it_has_failed() {
    let site = Site::new();
    let one = site.open::<0>(1, 1);
    fails(one.admit(&"x".repeat(301), None), "address of a store");

    one.propose("unsavable").expect("it leads");
    fails(
        one.admit("two", None),
        "store 2 was added, but has no ticket: `save` has failed: not now",
    );
}

#[test]
fn a_ticket_saves_the_only_clone() {
    #[derive(Default)]
    struct Cloned(AtomicU8);
    impl Clone for Cloned {
        fn clone(&self) -> Cloned {
            self.0.fetch_add(1, Ordering::Relaxed);
            Cloned(u8::MAX.into())
        }
    }
    impl State for Cloned {
        type Answer = u8;

        fn apply(&mut self, _: &[u8]) -> u8 {
            *self.0.get_mut()
        }
        fn save(&self, _: &mut dyn Write) -> io::Result<()> {
            assert_eq!(self.0.load(Ordering::Relaxed), u8::MAX, "the original is saved");
            Ok(())
        }
        fn load(_: &mut dyn Read) -> io::Result<Cloned> {
            Ok(Cloned::default())
        }
    }

    let site = Site::new();
    let one = Replica::<Cloned>::open_near(&site.dir, 1, &[1], &site.network).expect("it opens");
    one.admit("two", None).expect("it leads");
    assert_eq!(one.propose(""), Ok(1), "the number of clones");
}

#[test]
fn the_state_that_a_founder_brings_is_saved_once() {
    let site = Site::new();
    let with = |id, word: &str| {
        site.store::<0>(id).state(Words { words: [word.to_owned()].into(), durable_index: 0 })
    };
    let words =
        |store: &Replica<Words>| store.read(|it| Vec::from_iter(it.words.clone()).join(" "));

    fails(with(1, "unsavable").create(1, ""), "not now");
    fails(site.store::<0>(1).open(1, founders(1)), "does not contain a store");
    fails(site.store::<0>(1).resume(), "does not contain a store");
    drop(with(1, "brought").create(1, "").expect("it opens"));
    with(1, "other").open(1, founders(1)).expect("it opens").propose("later").expect("it leads");

    let one = site.store(1).resume().expect("it opens");
    let two = with(2, "other").join(&one.admit("two", None).expect("it leads")).expect("it joins");
    assert_eq!(words(&one).as_deref(), Ok("brought later"));
    assert_eq!(words(&two).as_deref(), Ok("brought later"));
}

#[test]
fn only_create_makes_a_lone_founder_and_only_once() {
    let site = Site::new();
    let [dir, volume] = ["1", "volume"].map(|name| site.dir.path().join(name));
    let open = || site.store::<0>(1).open(1, [(1, "one")]);
    site.store::<0>(1).create(1, "one").expect("it is new").propose("kept").expect("it leads");
    fails(site.store::<0>(1).create(1, "one"), "already contains a store");

    std::fs::rename(&dir, &volume).expect("it is not in use");
    fails(open(), "`.create(1, \"one\")`");
    fails(site.store::<0>(1).resume(), "does not contain a store");
    assert!(!dir.exists());
    std::fs::create_dir(&dir).expect("a mount point");
    fails(open(), "mount its disk");

    // This only works if the mount point is still empty.
    std::fs::rename(&volume, &dir).expect("nothing was written");
    assert_eq!(open().expect("it restarts").read(|it| it.words.contains("kept")), Ok(true));
}

#[test]
fn a_clean_stop_saves_a_state_that_is_slow_to_replay() {
    let site = Site::new();
    site.open::<0>(1, 1).propose("slow").expect("it leads");

    let disk = open_dir(&site.dir.path().join("1"), WriteRoute::default()).expect("it opens");
    let saved = StateMachine::<Words>::open(disk, None, StateOptions::default()).expect("it loads");
    assert!(saved.view().state.words.contains("slow"));
}

#[test]
fn founders_with_unequal_states_never_begin() {
    let with = |site: &Site, id, words: &[&str]| {
        let words = words.iter().map(|word| (*word).to_owned()).collect();
        site.store::<0>(id).state(Words { words, durable_index: 0 })
    };

    let site = Site::new();
    let hasty = with(&site, 1, &["a"]).request_timeout(Duration::from_millis(50));
    let one = hasty.open(1, founders(3)).expect("it opens");
    let others = [with(&site, 2, &["b"]), site.store(3)];
    let _others = Vec::from_iter(
        (2..).zip(others).map(|(id, it)| it.open(id, founders(3)).expect("it opens")),
    );
    let names_state =
        |why: ReplicaError| why.to_string().matches("with a different `state`").count() == 2;
    until(|| one.read(|_| ()).is_err_and(names_state));

    // Later starts take the id from the directory, and a store without one is still recognized.
    let site = Site::new();
    let stores = [1, 2].map(|id| with(&site, id, &["a"]).open(id, founders(2)).expect("it opens"));
    assert_eq!(stores[1].read(|it| it.words.len()), Ok(1));
    drop(stores);
    let [_one, two] = [1, 2].map(|id| site.open::<0>(id, 2));
    assert_eq!(two.read(|it| it.words.len()), Ok(1));
    drop(two);
    std::fs::remove_dir_all(site.dir.path().join("2")).expect("it is not in use");
    let emptied = with(&site, 2, &["b"]).open(2, founders(2)).expect("it opens");
    fails(emptied.wait(), "a different data directory");

    // An empty state is the same as none, but no other can take its place later.
    let site = Site::new();
    let (one, two) =
        (with(&site, 1, &[]).open(1, founders(2)).expect("it opens"), site.open::<0>(2, 2));
    assert_eq!(one.read(|it| it.words.len()), Ok(0));
    drop(two);
    fails(with(&site, 2, &["late"]).resume(), "founded without a `state`");
}

#[test]
fn the_third_store_makes_three_voters_and_later_ones_leave_the_number_alone() {
    let site = Site::new();
    let one = site.open::<0>(1, 1);
    let replicas = || one.node().status(RegionId::FIRST).expect("it runs").region.replicas;
    let join = |id: u64, replaces| {
        let ticket = one.admit(&id.to_string(), replaces).expect("it has a leader");
        site.store::<0>(id).join(&ticket).expect("it joins")
    };

    let _two = join(2, None);
    assert_eq!(replicas(), 1);
    // This store never runs, so it doesn't count.
    let interrupted = StoreChange::Join { start: 7, address: "3".to_owned(), replaces: None };
    assert_eq!(one.change_stores(&interrupted), Ok(3));
    until(|| one.stores().len() == 3);
    assert_eq!(replicas(), 1);
    let four = join(4, None);
    until(|| replicas() == 3);
    until(|| one.change_stores(&StoreChange::Leave(StoreId(3))).is_ok());
    one.watch().find(|view| view.voters == [1, 2, 4]).expect("it runs");

    until(|| one.change_stores(&StoreChange::Replicas(1)).is_ok());
    until(|| one.change_stores(&StoreChange::Lead(StoreId(1))).is_ok() || one.leader() != Some(4));
    drop(four);
    let five = join(5, Some(4));
    until(|| five.read(|_| ()).is_ok());
    let _six = join(6, None);
    assert_eq!(replicas(), 1);
}

#[test]
fn a_change_of_members_is_only_ok_once_it_is_complete() {
    let site = Site::new();
    let ticket = site.open::<0>(1, 1).admit("two", None).expect("it leads");

    // The second store doesn't run, so it can get no vote.
    let one =
        site.store::<0>(1).request_timeout(Duration::from_millis(300)).resume().expect("it opens");
    let is_unknown = |change: StoreChange| match one.change_stores(&change) {
        Ok(_) => panic!("{change:?} is incomplete"),
        Err(error) => matches!(error, ReplicaError::Unknown(_)),
    };
    until(|| is_unknown(StoreChange::Replicas(2)));
    until(|| one.change_stores(&StoreChange::Replicas(1)).is_ok());
    until(|| is_unknown(StoreChange::Leave(StoreId(1))) && one.stores()[0].is_leaving);
    until(|| one.change_stores(&StoreChange::Keep(StoreId(1))).is_ok());
    drop(one);

    let [one, two] =
        [site.store::<0>(1).resume(), site.store(2).join(&ticket)].map(|it| it.expect("it opens"));
    until(|| two.change_stores(&StoreChange::Replicas(2)).is_ok());
    until(|| two.change_stores(&StoreChange::Replicas(1)).is_ok());
    assert_eq!(one.change_stores(&StoreChange::Leave(StoreId(1))), Ok(0));
    assert!(one.node().has_left());
    until(|| two.change_stores(&StoreChange::Leave(StoreId(1))).is_ok());
    assert_eq!(two.read(|_| ()), Ok(()));
}

#[test]
fn a_stop_ends_the_wait_for_a_removal_with_an_unknown_outcome() {
    let site = Site::new();
    let one = site.open::<0>(1, 1);
    one.admit("two", None).expect("it leads");

    std::thread::scope(|scope| {
        let removal = scope.spawn(|| one.change_stores(&StoreChange::Leave(StoreId(1))));
        until(|| one.stores()[0].is_leaving);
        one.stop().expect("it stops");
        let outcome = removal.join().expect("no panic");
        assert_eq!(outcome, Err(ReplicaError::Unknown(raftstore::Unknown::ShuttingDown)));
    });
}

#[test]
#[cfg(feature = "tcp")]
fn lists_and_addresses_that_the_server_refuses_are_refused() {
    let dir = TempDir::new().expect("a directory");
    let store =
        || Replica::<Words>::builder(dir.path().join("1")).listen("127.0.0.1:0").allow_memory_fs();
    let open = |second| store().open(1, [(1, "127.0.0.1:1"), second]);
    fails(open((1, "127.0.0.1:2")), "store 1 is listed twice");
    fails(open((2, "127.0.0.1:1")), "the address 127.0.0.1:1 is listed twice");
    fails(open((2, "127.0.0.1")), "HOST:PORT");
    fails(open((2, "0.0.0.0:2")), "cannot connect to 0.0.0.0:2");
    fails(store().address(2, "host").open(1, [(1, "127.0.0.1:1")]), "HOST:PORT");
    fails(
        Site::new().store::<0>(1).open(1, [(1, ""), (2, ""), (2, "")]),
        "store 2 is listed twice",
    );
    assert!(!dir.path().join("1").exists());

    let one = store().create(1, "127.0.0.1:1").expect("it opens");
    fails(one.admit("https://127.0.0.1:2", Some(1)), "HOST:PORT");
    assert!(matches!(&one.stores()[..], [only] if !only.is_leaving));
}

#[test]
#[cfg(feature = "tcp")]
fn a_store_that_other_machines_can_reach_needs_a_choice_about_tls_and_remembers_it() {
    let dir = TempDir::new().expect("a directory");
    let store = || Replica::<Words>::builder(&dir).listen("0.0.0.0:0").allow_memory_fs();
    fails(store().create(1, "127.0.0.1:1"), "Call `.tls(dir)`");
    assert_eq!(std::fs::read_dir(&dir).expect("it exists").count(), 0);

    drop(store().no_tls().create(1, "127.0.0.1:1").expect("it opens"));
    fails(store().tls("no such directory").resume(), "no such directory");
    drop(store().resume().expect("the last start that succeeded had `no_tls`"));

    let tls = TempDir::new().expect("a directory");
    let own = rcgen::generate_simple_self_signed(["raftkv".to_owned()]).expect("a certificate");
    let texts = [own.cert.pem(), own.cert.pem(), own.signing_key.serialize_pem()];
    for (file, text) in raftstore::transport::tls::FILES.iter().zip(texts) {
        std::fs::write(tls.path().join(file), text).expect("room");
    }
    drop(store().tls(&tls).resume().expect("it opens"));
    drop(tls);
    fails(store().resume(), "ca.pem");
}

#[test]
fn options_that_make_no_sense_are_refused() {
    let site = Site::new();
    let store = || site.store::<0>(1);
    fails(store().election_timeout(Duration::MAX).resume(), "election timeout");
    fails(store().request_timeout(Duration::ZERO).resume(), "request timeout");
    fails(store().open(0, [(0, "")]), "begin at 1");
    fails(store().open(4, founders(3)), "store 4 has no address");
    #[cfg(feature = "tcp")]
    fails(store().tls("tls").resume(), "can't be combined");

    let used = || Words { durable_index: 1, ..Words::default() };
    fails(store().state(used()).create(1, ""), "doesn't belong to this directory");
    let ticket = store().create(1, "").expect("it opens").admit("two", None).expect("it leads");
    fails(site.store(2).state(used()).join(&ticket), "must be empty");
}

/// A task that ends when it is woken. It drops its replica, and then its sender.
struct Owner {
    _replica: Replica<Words>,
    _alive: mpsc::Sender<()>,
}

impl Wake for Owner {
    fn wake(self: Arc<Self>) {
        drop(self);
    }
}

#[test]
fn a_waker_may_drop_the_replica_on_the_threads_that_answer_or_time_out() {
    for (count, timeout) in [(1, 60_000), (3, 200)] {
        let site = Site::new();
        let builder = site.store(1).request_timeout(Duration::from_millis(timeout));
        let replica =
            if count == 1 { builder.create(1, "") } else { builder.open(1, founders(count)) };
        let replica = replica.expect("it opens");
        let stalled = (count == 1).then(|| stall(&replica));
        let (node, mut future) = (replica.node().clone(), replica.propose_async(""));

        let (alive, ended) = mpsc::channel();
        let waker = Waker::from(Arc::new(Owner { _replica: replica, _alive: alive }));
        let _ = Pin::new(&mut future).poll(&mut Context::from_waker(&waker));
        drop((waker, stalled));

        until(|| ended.try_recv() == Err(mpsc::TryRecvError::Disconnected) && node.is_ended());
        node.wait().expect("an orderly stop");
    }
}

#[test]
fn the_last_store_reads_its_data_also_after_a_restart() {
    let site = Site::new();
    let [one, others @ ..] = [1, 2, 3].map(|id| site.open::<0>(id, 3));
    until(|| one.propose("kept").is_ok());
    drop(others);
    assert_eq!(one.read_stale(|it| it.words.len()), Ok(1));

    drop(one);
    assert_eq!(site.open::<0>(1, 3).read_stale(|it| it.words.len()), Ok(1));
}

#[test]
fn a_store_that_finds_its_log_damaged_saves_its_state_and_leaves_the_work_to_the_others() {
    let site = Site::new();
    let [one, two, three] = site.upgraded();
    let (dir, name) = (site.dir.path().join("1"), "wal-0000000001.seg");
    until(|| dir.join(name).exists());
    drop(three);
    until(|| one.propose("balance=1000").is_ok());
    drop(two);

    let segment = std::fs::File::options().read(true).write(true).open(dir.join(name));
    let (segment, mut start) = (segment.expect("opens"), vec![0; 1 << 20]);
    segment.read_exact_at(&mut start, 0).expect("reads");
    for (at, _) in start.windows(12).enumerate().filter(|(_, it)| it == b"balance=1000") {
        segment.write_all_at(b"9", at as u64 + 8).expect("writes");
    }

    // Only the first store can lead now, and it has to send that entry.
    let three = site.open::<1>(3, 3);
    until(|| one.read_stale(|_| ()).is_err());
    fails(one.wait(), name);
    fails(site.store::<1>(1).resume(), name);

    let disk = Arc::new(DirDisk::open_with(dir, WriteRoute::default()).expect("opens"));
    let saved = StateMachine::<Words<1>>::open(disk, None, StateOptions::default());
    assert!(saved.expect("loads").view().state.words.contains("balance=1000"));

    let _two = site.open::<1>(2, 3);
    until(|| three.read(|it| it.words.contains("balance=1000")) == Ok(true));
}

#[test]
fn a_stopped_store_can_be_salvaged_and_is_not_spoiled_by_that() {
    let site = Site::new();
    let words = |store: ReplicaBuilder<Words>| store.salvage().map(|it| it.words.len());
    let one = site.open::<0>(1, 1);
    until(|| one.propose("kept").is_ok());
    fails(words(site.store(1)), "in use");
    drop(one);

    assert_eq!(words(site.store(1)).ok(), Some(1));
    fails(words(site.store(1).state(Words::default())), "may still be a member");
    fails(words(site.store(2)), "does not contain a store");
    assert_eq!(site.open::<0>(1, 1).read(|it| it.words.len()), Ok(1));
}

#[test]
fn the_last_store_continues_alone_and_refuses_the_lost_ones() {
    let site = Site::new();
    drop(site.upgraded::<3>());

    let one = site.resume_quickly(1);
    assert_eq!((one.continue_alone(), one.propose("after")), (Ok(()), Ok(())));
    fails(one.continue_alone(), "needs no repair");
    drop(one);

    let one = site.open::<1>(1, 3);
    fails(site.open::<1>(2, 3).wait(), "was given up");
    fails(site.store::<1>(2).resume().map(drop), "may hold writes that the cluster lacks");
    let lost = [site.store::<1>(2).state(Words::default()), site.store::<1>(3)];
    let lost = lost.map(|store| store.salvage().expect("it is readable").words);
    assert!(lost.iter().any(|words| words.contains("before")));

    let tickets = [4, 5].map(|id| (id, one.admit(&id.to_string(), None).expect("it leads")));
    let new = tickets.map(|(id, ticket)| site.store::<1>(id).join(&ticket).expect("it joins"));
    until(|| one.watch().next().is_some_and(|view| view.voters == [1, 4, 5]));
    assert_eq!(new[1].read(|it| it.words.len()), Ok(2));
}

#[test]
fn a_store_that_is_cut_off_one_way_does_not_continue_alone() {
    let site = Site::new();
    let [one, _others @ ..] = site.upgraded::<3>();
    drop(one);

    site.network.add_filter(Arc::new(|_, to, _| to.0 != 1));
    fails(site.resume_quickly(1).continue_alone(), "store 2 is still connected");
}

#[test]
fn a_store_that_has_missed_a_join_only_continues_once_the_newer_one_is_lost_too() {
    let site = Site::new();
    let [one, two, three] = site.upgraded();
    drop(one);
    until(|| two.propose("missed").is_ok());
    let ticket = two.admit("4", None).expect("it has a leader");
    let four = site.store::<1>(4).join(&ticket).expect("it joins");
    drop((two, three));

    let one = site.resume_quickly(1);
    fails(one.continue_alone(), "store 4 is still connected, and knows a newer membership");
    drop(four);
    assert_eq!(one.continue_alone(), Ok(()));

    fails(site.resume_quickly(4).wait(), "was given up");
    let ticket = one.admit("5", None).expect("it leads");
    assert_eq!(site.store::<1>(5).join(&ticket).expect("it joins").id(), 5);
}

#[test]
fn one_voter_of_two_keeps_a_command_whose_commit_it_has_missed() {
    let site = Site::new();
    let stores = site.upgraded::<2>();
    // From now on, no store hears of a commit.
    site.network.add_filter(Arc::new(|_, _, packet| {
        if let Packet::Raft(messages) = packet {
            for it in messages {
                match &mut it.message.body {
                    Body::AppendEntries { commit, .. } | Body::Heartbeat { commit, .. } => {
                        *commit = 0;
                    }
                    _ => {}
                }
            }
        }
        true
    }));
    let leader = || stores.iter().find(|it| it.leader() == Some(it.id()));
    let mut follower = None;
    until(|| {
        follower = leader().filter(|it| it.propose("last").is_ok()).map(|it| 3 - it.id());
        follower.is_some()
    });
    site.network.add_filter(Arc::new(|_, _, _| false));
    drop(stores);

    let survivor = site.resume_quickly(follower.unwrap());
    assert_eq!(survivor.continue_alone(), Ok(()));
    assert_eq!(survivor.read(|it| it.words.contains("last")), Ok(true));
}
