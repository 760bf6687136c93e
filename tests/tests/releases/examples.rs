//! The doc examples of release 5934fe6, with their calls unchanged. Don't adapt them to the API.
//!
//! Those marked `no_run` there are only compiled. The store loop is in `store_loop`, and
//! `docs/upgrading.md` covers the six examples that conflict with release 182da50.

#[test]
fn unknown_answers() {
    use kv::{Answer, Error};
    use raftstore::{Refusal, Unknown};

    let answers: [Answer; 2] = [Err(Refusal::Busy.into()), Err(Unknown::LeaderLost.into())];
    let may_have_happened = answers.map(|answer| answer.is_err_and(|why: Error| why.is_unknown()));
    assert_eq!(may_have_happened, [false, true]);
}

#[test]
fn answer_encoding() {
    use kv::Error;
    use kv::answer::{decode, encode};

    let answer = Err(Error::StaleCommand);
    assert_eq!(decode(&encode(&answer)), Ok(answer));
}

#[expect(dead_code, reason = "only compiled")]
fn local_cluster() -> Result<(), Box<dyn std::error::Error>> {
    use kv::bench::{ClusterError, LocalCluster, Sync};

    let dir = tempfile::tempdir()?;
    let cluster = LocalCluster::start(dir.path(), 3, Sync::Always, |_| {})?;
    println!("store {} leads, clients connect to {}", cluster.leader().store(), cluster.address());
    let stopped: Result<(), ClusterError> = cluster.stop();
    stopped?;
    Ok(())
}

#[expect(dead_code, reason = "only compiled")]
fn bench() -> Result<(), Box<dyn std::error::Error>> {
    use kv::bench::{BenchError, BenchOptions, Workload, Wrong, run};
    use kv::cli::{Args, Command};

    let Command::Bench(options) = Args::parse(["raftkv", "bench", "--clients", "1,64"])?.command
    else {
        unreachable!()
    };
    let options: BenchOptions = options;
    assert_eq!(options.workload, Workload::Commit);
    match run(&options) {
        Err(BenchError::Lost(what)) => {
            let what: Wrong = what;
            panic!("{what}")
        }
        told => told?,
    }
    Ok(())
}

#[test]
fn callback() {
    use kv::{Callback, Response};
    let (callback, receiver) = Callback::pair();
    callback.answer(Ok(Response::default()));
    assert_eq!(receiver.recv(), Ok(Ok(Response::default())));
}

#[test]
fn checkpoint_options() -> Result<(), Box<dyn std::error::Error>> {
    use kv::{Background, CheckpointOptions, KvMachine, OpenError};
    use raftstore::disk::{DirDisk, Route};
    use std::sync::Arc;

    let dir = tempfile::tempdir()?;
    let disk = Arc::new(DirDisk::open(dir.path(), Route::default())?);
    let often = CheckpointOptions { log_bytes_min: 1 << 20, ..CheckpointOptions::default() };
    assert_eq!(often.background, Background::Thread);
    match KvMachine::open(disk, often, []) {
        Ok(machine) => assert_eq!(machine.pending(), 0),
        Err(OpenError::Damaged { file, .. }) => panic!("{file} was changed by somebody else"),
        Err(why) => return Err(why.into()),
    }
    Ok(())
}

#[test]
fn client_attempt() {
    use kv::client::{Attempt, ClientSession, Next};
    use kv::{Op, OpResult, Response, Session};
    use raftstore::Unknown;

    let mut session = ClientSession::default();
    let mut attempt = Attempt::begin(Op::add("visits", 1).into());
    assert_eq!(attempt.request(&session).session, Some(Session::Open));
    let opened = Ok(Response { results: vec![OpResult::Integer(7)] });
    assert_eq!(attempt.told(&mut session, opened), Next::Again(None));

    let asked = attempt.request(&session);
    assert_eq!(asked.session, Some(Session::Command { id: 7, sequence: 1 }));
    assert_eq!(attempt.told(&mut session, Err(Unknown::LeaderLost.into())), Next::Again(None));
    assert_eq!(attempt.request(&session), asked);
}

#[test]
fn client_link() {
    use kv::client::Link;
    use kv::{Answer, Client, OpResult, Request, Response};
    use raftstore::{Refusal, StoreId};
    use std::time::Duration;

    struct Two;

    impl Link for Two {
        fn stores(&self) -> Vec<StoreId> {
            vec![StoreId(1), StoreId(2)]
        }

        fn ask(&mut self, store: StoreId, _: &Request, _: Duration) -> Answer {
            match store {
                StoreId(2) => Ok(Response { results: vec![OpResult::Value(None)] }),
                _ => Err(Refusal::NotLeader { leader: Some(StoreId(2)) }.into()),
            }
        }

        fn pause(&mut self, _: Duration) {}

        fn now(&self) -> Duration {
            Duration::ZERO
        }
    }

    assert_eq!(Client::new(Two).get("name"), Ok(None));
}

#[test]
fn client_deadline() -> Result<(), std::net::AddrParseError> {
    use kv::Client;
    use kv::client::{ClientOptions, resp::RespLink};
    use std::time::Duration;

    let soon = ClientOptions { deadline: Duration::from_millis(50), ..ClientOptions::default() };
    let mut client = Client::with(RespLink::new(["127.0.0.1:0".parse()?]), soon);
    assert!(!client.put("name", "kim").unwrap_err().is_unknown());
    Ok(())
}

#[expect(dead_code, reason = "only compiled")]
fn client() -> Result<(), Box<dyn std::error::Error>> {
    use kv::Client;
    use kv::client::resp::RespLink;

    let stores = ["127.0.0.1:7001".parse()?, "127.0.0.1:7002".parse()?];
    let mut client = Client::new(RespLink::new(stores));
    client.put("name", "kim")?;
    assert_eq!(client.add("visits", 1)?, Some(1));
    Ok(())
}

#[test]
fn conditional_put() {
    use kv::{Cf, Condition, Op, OpError, OpResult, Request, Response, Session};

    let claim = Op::Put {
        cf: Cf::Lock,
        key: "order 7".into(),
        value: "me".into(),
        condition: Condition::IfAbsent,
        return_old: true,
    };
    let request = Request::new(vec![claim, Op::add("claims", 1)]);
    let request = request.within(Session::Command { id: 7, sequence: 1 });
    assert!(!request.is_read_only());

    let taken = OpResult::Put { written: false, old: Some("you".into()) };
    let response = Response { results: vec![taken, OpResult::Failed(OpError::NotAnInteger)] };
    assert_eq!(Response::decode(&response.encode()), Ok(response));
}

#[test]
fn request_encoding() {
    use kv::{Op, Request};
    let request = Request::new(vec![Op::put("name", "kim"), Op::add("visits", 1)]);
    assert!(!request.is_read_only());
    let bytes = request.encode().expect("within the limits");
    assert_eq!(Request::decode(&bytes), Ok(request));
}

#[test]
fn machine() -> Result<(), Box<dyn std::error::Error>> {
    use kv::{Callback, KvMachine, Op, OpResult, Request};
    use raft::{Entries, Entry, LogId, Run};
    use raftstore::command::{CommandKind, encode};
    use raftstore::{Machine, Region, StoreId};

    let region = Region::first(&[StoreId(1)]);
    let mut machine = KvMachine::in_memory();
    machine.create(region.clone());

    let body = Request::from(Op::add("visits", 1)).encode()?;
    let entry = Entry::normal(encode(region.id, region.epoch, CommandKind::Application, &body));
    let (callback, answer) = Callback::pair();
    machine.proposed(region.id, LogId::new(1, 1), callback);
    let committed = Run::new(1, 1, vec![entry]).map(Entries::from).unwrap_or_default();
    machine.apply(region.id, &committed);

    let response = answer.recv()??;
    assert_eq!(response.results, [OpResult::Integer(1)]);
    Ok(())
}

#[test]
fn figures() -> Result<(), Box<dyn std::error::Error>> {
    use kv::metrics::{Figures, Recovery};
    use kv::store::{RunningStore, StoreOptions};
    use raftstore::StoreId;
    use raftstore::disk::ClusterId;
    use raftstore::transport::local::Network;
    use std::net::TcpListener;

    let (id, dir) = (StoreId(1), tempfile::tempdir()?);
    let options = StoreOptions::new(id, ClusterId(7), vec![id], dir.path().to_owned());
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let store = RunningStore::start(options, Network::new().transport(id), listener)?;
    let figures: Figures = store.figures();
    assert_eq!((figures.store, figures.keys), (id, 0));
    let Recovery { torn_bytes, .. } = figures.recovery;
    assert_eq!(torn_bytes, 0, "the log was new");
    assert!(figures.to_text().contains("# TYPE "));
    store.stop()?;
    Ok(())
}

#[test]
fn reads() {
    use kv::store::Reads;

    assert_eq!(Reads::default(), Reads::Index);
    assert_eq!(Reads::Lease.to_string(), "lease");
}

#[test]
fn region_snapshot() -> Result<(), Box<dyn std::error::Error>> {
    use kv::{Callback, KvMachine, Query};
    use raftstore::{Machine, Region, StoreId};
    let region = Region::first(&[StoreId(1)]);
    let mut machine = KvMachine::in_memory();
    machine.create(region.clone());
    let (callback, answer) = Callback::pair();
    machine.read(region.id, vec![Query::snapshot(region.epoch, callback)]);
    let snapshot: kv::RegionSnapshot = answer.recv()??;
    assert_eq!(snapshot.count(kv::Cf::Default, b"", b""), 0);
    Ok(())
}

#[test]
fn server() -> Result<(), std::io::Error> {
    use kv::server::{Backend, Options, Server, Status, Stopper};
    use kv::{Callback, Request};
    use raftstore::Refusal;
    use std::io::{Read, Write};
    use std::sync::Arc;

    struct Busy;

    impl Backend for Busy {
        fn submit(&self, batch: &mut Vec<(Request, Callback)>) {
            batch.drain(..).for_each(|(_, callback)| callback.answer(Err(Refusal::Busy.into())));
        }

        fn status(&self) -> Status {
            Status::starting(1)
        }
    }

    let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
    let server = Server::new(listener, Arc::new(Busy), Options::default())?;
    let (address, stopper): (_, Stopper) = (server.address(), server.stopper());
    let serving = std::thread::spawn(|| server.run());
    let mut client = std::net::TcpStream::connect(address)?;
    client.write_all(b"SET name kim\r\nQUIT\r\n")?;
    let mut told = String::new();
    client.read_to_string(&mut told)?;
    assert!(told.starts_with("-BUSY ") && told.ends_with("+OK\r\n"), "{told}");
    stopper.stop();
    serving.join().expect("the server does not panic")?;
    Ok(())
}

#[test]
fn running_store() -> Result<(), Box<dyn std::error::Error>> {
    use kv::store::{RunningStore, StartError, StoreOptions};
    use raftstore::StoreId;
    use raftstore::disk::ClusterId;
    use raftstore::transport::local::Network;
    use std::net::TcpListener;

    let dir = tempfile::tempdir()?;
    let options = |store| {
        let data = dir.path().to_owned();
        StoreOptions::new(StoreId(store), ClusterId(7), vec![StoreId(store)], data)
    };
    let (network, port) = (Network::new(), || TcpListener::bind("127.0.0.1:0"));
    let store = RunningStore::start(options(1), network.transport(StoreId(1)), port()?)?;
    println!("clients connect to {}", store.address());
    store.stop()?;
    drop(store);

    let other = RunningStore::start(options(2), network.transport(StoreId(2)), port()?);
    assert!(matches!(other, Err(StartError::Identity { .. })));
    Ok(())
}

#[test]
fn open_directory() -> Result<(), std::io::Error> {
    let dir = tempfile::tempdir()?;
    let disk = kv::store::open_directory(&dir.path().join("new"))?;
    assert_eq!(disk.list()?, Vec::<String>::new());
    Ok(())
}

#[test]
fn raw_node() -> Result<(), Box<dyn std::error::Error>> {
    use raft::{ConfState, Config, MemStorage, NodeId, RawNode};

    let id = NodeId::new(1).ok_or("zero")?;
    let storage = MemStorage::with_conf_state(ConfState::of_voters([id]));
    let mut node = RawNode::new(Config::new(id), Box::new(storage.clone()))?;
    node.campaign();
    let mut applied = Vec::new();
    while applied.len() < 2 {
        if node.leader() == Some(id) && applied.is_empty() {
            node.propose("hello".into())?;
        }
        let ready = node.ready();
        assert!(ready.messages.is_empty(), "nobody else is there");
        if let Some(mut write) = ready.write {
            storage.write(&mut write)?;
            let _to_others = node.persisted(write.synced());
        }
        if let Some(apply) = ready.apply {
            applied.extend(apply.entries().iter().map(|e| e.entry.data.clone()));
            node.applied(apply.done())?;
        }
    }
    assert_eq!(applied, ["", "hello"], "a new leader's empty entry, and the proposal");
    Ok(())
}

#[test]
fn budget() {
    use harness::budget::duration;
    use std::time::Duration;

    assert_eq!(duration("10m"), Ok(Duration::from_secs(600)));
    assert!(duration("10h").is_err());
}

#[test]
fn chaos() -> Result<(), Box<harness::chaos::Found>> {
    use harness::chaos::plan::{Faults, Plan};
    use harness::chaos::{Cuts, Injected, Report, run_less};

    let Plan { faults, seed: 7, .. } = Plan::draw(7) else { unreachable!() };
    let _: Faults = faults;
    let cuts = Cuts {
        faults: Some([].into()),
        lists: Some(1),
        shared: Some(1),
        chaos_ms: Some(200),
        tail: Some(0),
    };
    let report: Report = run_less(7, &cuts, 10)?;
    assert!(report.committed > 0 && report.checks > 0);
    let injected: &Injected = &report.injected;
    assert!(!injected.contains_key("power lost"));
    let _whole = || harness::chaos::run(7);
    Ok(())
}

#[test]
fn clients() -> Result<(), String> {
    use harness::clients::{
        Client, Counter, CounterClient, Driver, ListClient, Mix, OwnKeys, Requests, SharedClient,
    };
    use harness::cluster::Cluster;
    use harness::linearizability::{Verdict, store};
    use harness::lists::Lists;
    use harness::sim::ms;
    use std::cell::RefCell;
    use std::rc::Rc;

    let mut cluster = Cluster::sim(3, 7);
    let history = Rc::new(RefCell::new(store::Requests::new()));
    let lists = Rc::new(RefCell::new(Lists::new()));
    let counter = Rc::new(RefCell::new(Counter::default()));
    let mut driver = Driver::new(7, ms(500), ms(5));
    driver.add(SharedClient::new(Rc::clone(&history), 1, 2, Mix::default(), 1));
    driver.add(SharedClient::new(Rc::clone(&history), 2, 2, Mix::default(), 2));
    driver.add(ListClient::new(Rc::clone(&lists), vec!["list".into()], 50, 3));
    driver.add(CounterClient::new(Rc::clone(&counter), "sum".into()));
    fn add(driver: &mut Driver, client: impl Client + 'static) {
        driver.add(client);
    }
    add(&mut driver, OwnKeys::new(5, 5));
    driver.run_for(&mut cluster, ms(1000))?;
    driver.drain(&mut cluster, ms(2000))?;

    let Requests { done, .. } = driver.requests();
    assert!(done > 10);
    assert!(matches!(store::check(&history.borrow(), 100_000), Verdict::Linearizable { .. }));
    Ok(())
}

#[test]
fn late_answers() -> Result<(), String> {
    use harness::clients::{Client, Driver, Late};
    use harness::cluster::Cluster;
    use harness::sim::ms;
    use kv::{Answer, Op, Request};
    use std::cell::Cell;
    use std::rc::Rc;

    struct Hasty(Rc<Cell<u64>>);

    impl Client for Hasty {
        fn next(&mut self) -> Option<Request> {
            Some(Request::new(vec![Op::put("k", "v")]))
        }

        fn told(&mut self, _: &Answer) -> Result<(), String> {
            Ok(())
        }

        fn late(&mut self) -> Option<Late> {
            let done = Rc::clone(&self.0);
            Some(Box::new(move |answer| done.set(done.get() + u64::from(answer.is_ok()))))
        }
    }

    let (mut cluster, done) = (Cluster::sim(3, 7), Rc::new(Cell::new(0)));
    let mut driver = Driver::new(7, 1, ms(5));
    driver.add(Hasty(Rc::clone(&done)));
    driver.run_for(&mut cluster, ms(1000))?;
    driver.drain(&mut cluster, ms(2000))?;
    assert_eq!(driver.requests().done, 0);
    assert!(done.get() > 10);
    Ok(())
}

#[test]
fn wishes() {
    use harness::clients::{Mix, Wishes};
    use kv::Op;

    let reads =
        Mix { get: 1, put: 0, delete: 0, add: 0, append: 0, compare_and_set: 0, ..Mix::default() };
    let mut wishes = Wishes::new("some ", 1, 2, reads, 7);
    assert!(matches!(&wishes.draw().ops[..], [Op::Get { key, .. }] if key.starts_with(b"some ")));
}

#[test]
fn cluster() {
    use harness::cluster::Cluster;

    let mut cluster = Cluster::sim(3, 42);
    cluster.must_put("k", "v");
    let leader = cluster.wait_leader();
    cluster.isolate(leader);
    cluster.must_put("k", "w");
    cluster.heal();
    cluster.must_get("k", "w");
}

#[test]
fn cluster_backend() -> Result<(), String> {
    use harness::cluster::{
        Backend, Cluster, ClusterLink, LogSight, Patience, SimCluster, Stop, ThreadCluster,
        ThreadOptions, Ticket,
    };
    use harness::sim::{Options, ms};
    use kv::Op;

    let back = SimCluster::new(Options::new(5, 7)).map_err(|failure| failure.to_string())?;
    let mut cluster = Cluster::over(Box::new(back) as Box<dyn Backend>);
    let leader = cluster.wait_leader();
    let ticket: Ticket = cluster.submit(leader, Op::put("k", "v").into());
    while cluster.poll().is_none_or(|(of, _)| of != ticket) {
        let soon = cluster.now() + ms(1);
        cluster.advance(soon);
    }
    if let Some(LogSight { sizes, .. }) = cluster.log(leader) {
        assert!(sizes.live_bytes <= sizes.file_bytes);
    }
    cluster.stop_server_by(leader, Stop::PowerLoss);
    cluster.must_get("k", "v");
    let mut client: kv::Client<ClusterLink<'_>> = cluster.client();
    assert_eq!(client.add("visits", 1), Ok(Some(1)));

    let _ = Patience::default();
    let _: ThreadOptions = ThreadOptions::new(3);
    let _: fn(ThreadOptions) -> Result<ThreadCluster, String> = ThreadCluster::with;
    Ok(())
}

#[test]
fn digest() {
    use harness::digest::Digest;
    use std::hash::Hasher;

    let mut digest = Digest::new();
    digest.write(b"some bytes");
    assert_eq!(digest.finish(), Digest::of(b"some bytes"));
}

#[test]
fn filters() {
    use harness::cluster::Cluster;
    use harness::filter::{Delay, Drop, Kind, Which};
    use harness::sim::ms;

    let mut cluster = Cluster::sim(3, 1);
    let leader = cluster.wait_leader();
    cluster.add_filter(Drop(Which::kind(Kind::AppendReply).to(leader).times(5)));
    cluster.add_filter(Delay::new(Which::kind(Kind::Append), ms(0)..ms(30), 7));
    cluster.must_put("k", "v");
}

#[test]
fn own_filter() {
    use harness::cluster::Cluster;
    use harness::filter::{Duplicate, Filter, Kind, Lossy, Partition, Passage, Which};
    use harness::sim::ms;
    use raftstore::StoreId;
    use raftstore::codec::message::PeerMessage;

    struct Far;

    impl Filter for Far {
        fn passes(&self, _: StoreId, _: StoreId, _: &PeerMessage) -> bool {
            true
        }

        fn passage(&self, from: StoreId, to: StoreId, _: &PeerMessage) -> Passage {
            let is_far = from == StoreId(1) || to == StoreId(1);
            Passage { late: if is_far { ms(20) } else { 0 }, ..Passage::default() }
        }
    }

    let mut cluster = Cluster::sim(3, 7);
    cluster.add_filter(Far);
    cluster.add_filter(Lossy::new(5, 7));
    cluster.add_filter(Duplicate::new(Which::kind(Kind::Append), ms(1)..ms(9), 7));
    cluster.must_put("k", "v");
    cluster.add_filter(Partition { one: vec![StoreId(1)], other: vec![StoreId(2), StoreId(3)] });
    cluster.must_put("k", "w");
}

#[test]
fn fuzz() -> Result<(), String> {
    use harness::fuzz::{Counts, run};

    let mut all = Counts::default();
    all.add(&run(7, 1000)?);
    assert!(all.messages >= 1000);
    Ok(())
}

#[expect(dead_code, reason = "only compiled")]
fn generic() {
    use harness::cluster::{Cluster, Stop};
    use harness::generic::suite::{Named, test};
    use harness::generic::{Generic, Outcome};

    let options = Generic {
        clients: 5,
        unreliable: true,
        partitions: true,
        crash: Some(Stop::PowerLoss),
        ..Generic::new(7)
    };
    let outcome: Outcome = options.run(&mut Cluster::sim(5, 7));
    println!("{outcome:?}");

    let named: Named = test("PersistPartition2B");
    named.on_sim(7);
}

#[test]
fn history() {
    use harness::linearizability::{History, Verdict, store};
    use kv::{Op, OpResult, Response};

    let mut history = History::new();
    let put = history.invoke(1, Op::put("x", "1").into());
    history.answer(put, Response { results: vec![OpResult::Put { written: true, old: None }] });
    let get = history.invoke(2, Op::get("x").into());
    history.answer(get, Response { results: vec![OpResult::Value(None)] });
    let Verdict::Violation(why) = store::check(&history, 1000) else { panic!("a stale read") };
    assert!(why.to_string().contains("client 2"));

    use harness::linearizability::{Call, CallId, Outcome, Tally};
    let late: CallId = history.invoke(3, Op::put("x", "2").into());
    let Some(Call { outcome: Outcome::Unknown, .. }) = history.calls().last() else {
        unreachable!()
    };
    history.refuse(late);
    assert_eq!(history.tally(), Tally { answered: 2, refused: 1, unknown: 0 });
}

#[test]
fn store_model() {
    use harness::linearizability::store::{Requests, Store, check, parts};
    use harness::linearizability::{Verdict, search};
    use kv::{Op, OpResult, Response};

    let mut history = Requests::new();
    for key in ["x", "y"] {
        let call = history.invoke(1, Op::add(key, 2).into());
        history.answer(call, Response { results: vec![OpResult::Integer(2)] });
    }
    assert_eq!(parts(&history).len(), 2, "nothing joins the two keys");
    assert!(matches!(check(&history, 100), Verdict::Linearizable { .. }));
    assert!(matches!(search::check(&Store, &history, 100), Verdict::Linearizable { .. }));
}

#[test]
fn lists() {
    use harness::lists::{Appended, Lists, OpId, Tally, Violation};

    let mut lists = Lists::new();
    let (append, token): (OpId, _) = lists.append(&"k".into());
    lists.appended(append, Appended::Length(token.len() as u64));
    let read = lists.read(&"k".into());
    lists.was_read(read, Some(token.clone()));
    assert_eq!(lists.tally(), Tally { appends: 1, reads: 1, ..Tally::default() });
    assert_eq!(lists.check(&[("k".into(), token)].into()), Ok(()));

    let violation: Result<(), Violation> = lists.check(&[].into());
    assert!(violation.is_err());
}

#[test]
fn process_faults() {
    use harness::processes::faults::{Fault, Faults, KINDS, Step, Victim};

    let some: Vec<Fault> = Faults::new(7).take(KINDS.len()).collect();
    assert!(KINDS.iter().all(|kind| some.iter().any(|fault| fault.kind == *kind)));
    let leader: Victim = 0;
    assert!(some.iter().any(|fault| fault.steps[0] == Step::Kill(leader)));
    assert_eq!(some, Faults::new(7).take(KINDS.len()).collect::<Vec<_>>());
}

#[test]
fn nemesis_options() {
    use harness::processes::nemesis::Options;

    let options = Options { faults: 3, ..Options::new(7) };
    assert_eq!(options.stores(), 3);
}

#[expect(dead_code, reason = "only compiled")]
fn nemesis() -> Result<(), String> {
    use harness::processes::nemesis::{Options, run};

    let report = run(&Options { faults: 5, ..Options::new(1) }, &mut |line| println!("{line}"))?;
    assert_eq!(report.faults(), 5);
    Ok(())
}

#[expect(dead_code, reason = "only compiled")]
fn program() -> Result<(), String> {
    let program = harness::processes::program::raftkv()?;
    assert!(program.ends_with("raftkv"));
    Ok(())
}

#[test]
fn process() -> Result<(), Box<dyn std::error::Error>> {
    use harness::processes::program::Process;

    let dir = tempfile::tempdir()?;
    let mut sleep = Process::start("sleep".as_ref(), &["60".into()], &dir.path().join("log"))?;
    sleep.pause()?;
    assert_eq!(sleep.ended(), None);
    sleep.resume()?;
    sleep.kill()?;
    Ok(())
}

#[test]
fn workload() {
    use harness::processes::recorders::Workload;

    let workload = Workload::new("round 1 ".to_owned(), 7);
    assert!(workload.keys < 10 && workload.plain > 0 && workload.persistent > 0);
}

#[expect(dead_code, reason = "only compiled")]
fn recorders() -> Result<(), String> {
    use harness::linearizability::store;
    use harness::processes::recorders::{Record, Recorders, Workload};

    let stores = vec![([127, 0, 0, 1], 7001).into(), ([127, 0, 0, 1], 7002).into()];
    let recorders = Recorders::start(&Workload::new("mine ".into(), 1), stores);
    let record: Record = recorders.finish()?;
    println!("{:?}", store::check(&record.history, 1_000_000));
    Ok(())
}

#[test]
fn nemesis_report() -> Result<(), std::io::Error> {
    use harness::processes::{faults::Faults, report::Report};

    let mut report = Report::new(7);
    Faults::new(7).take(30).for_each(|fault| report.count(&fault));
    assert_eq!(report.faults(), 30);
    assert!(report.kills > 0 && report.pauses > 0 && report.starts >= report.kills);
    let mut text = Vec::new();
    report.print(&mut text)?;
    assert!(String::from_utf8_lossy(&text).contains("leader killed"));
    Ok(())
}

#[test]
fn reply() {
    use harness::processes::resp::Reply;

    assert!(Reply::Simple("OK".into()).is_ok());
    assert_eq!(Reply::Bulk(Some("kim".into())).text(), "kim");
}

#[expect(dead_code, reason = "only compiled")]
fn connection() -> Result<(), std::io::Error> {
    use harness::processes::resp::Connection;
    use std::time::Duration;

    let mut connection = Connection::open(([127, 0, 0, 1], 7001).into(), Duration::from_secs(5))?;
    assert!(connection.call(&["SET", "name", "kim"])?.is_ok());
    Ok(())
}

#[test]
fn waiting() {
    use harness::processes::stores::wait_for;
    use std::time::Duration;

    let mut left = 3;
    let mut ask = || {
        left -= 1;
        (left == 0).then_some("done")
    };
    assert_eq!(wait_for("the third time", Duration::from_secs(5), &mut ask), Ok("done"));
    assert!(wait_for("what never comes", Duration::ZERO, || None::<()>).is_err());
}

#[expect(dead_code, reason = "only compiled")]
fn stores() -> Result<(), String> {
    use harness::processes::stores::{LONG, Stores, wait_for};

    let mut stores = Stores::start(3)?;
    let leader = wait_for("a leader", LONG, || stores.leader())?;
    stores.kill(leader)?;
    wait_for("another leader", LONG, || stores.leader())?;
    stores.start_one(leader)?;
    Ok(())
}

#[test]
fn request_fate() {
    use harness::processes::{
        resp::Reply,
        words::{Fate, fate},
    };
    use kv::Op;

    let replies = [Reply::Error("UNKNOWN the leader was lost".into())];
    assert_eq!(fate(&Op::put("k", "v").into(), &replies), Ok(Fate::Unknown));
    assert_eq!(
        fate(&Op::get("k").into(), &[Reply::Error("TRYAGAIN later".into())]),
        Ok(Fate::Refused)
    );
    assert!(fate(&Op::get("k").into(), &[Reply::Integer(1)]).is_err());
}

#[test]
fn request_commands() {
    use harness::processes::words::commands;
    use kv::{Op, Request};

    assert_eq!(commands(&Op::put("k", "v").into()), [["SET", "k", "v"]]);
    let both = Request::new(vec![Op::put("k", "v"), Op::add("n", 2)]);
    assert_eq!(commands(&both)[2], ["INCRBY", "n", "2"]);
    assert_eq!(commands(&both).last().unwrap(), &["EXEC"]);
}

#[test]
fn many_regions() {
    use harness::regions::{create_missing, key, regions};
    use kv::KvMachine;
    use raftstore::{Machine, RegionId, StoreId};

    let stores = [StoreId(1), StoreId(2), StoreId(3)];
    let all = regions(&stores, 100);
    assert!(all[6].contains(&key(RegionId(7), "name")));

    let mut machine = KvMachine::in_memory();
    create_missing(&mut machine, &stores, 100);
    assert_eq!(machine.recovered().len(), 100);
}

#[test]
fn rules() -> Result<(), String> {
    use harness::rules::{Caught, Rule, parse, plant, rewrite};
    use std::collections::BTreeMap;

    let list = include_str!("../../rules.txt");
    let rules: Vec<Rule> = parse(list)?;
    assert!(rules.len() >= 90);
    let none: BTreeMap<String, Vec<Caught>> = BTreeMap::new();
    assert_eq!(parse(&rewrite(list, &none))?.len(), rules.len());
    let _ = plant;
    Ok(())
}

#[test]
fn script() {
    use harness::script::{Options, run_text};

    let script = "add-nodes 1 voters=(1) index=3\n----\nok\n\nraft-state\n----\n\
              1: StateFollower (Voter) Term:0 Lead:0\n";
    assert!(run_text(script, &Options::default()).passed());
}

#[expect(dead_code, reason = "only compiled")]
fn script_files() -> Result<(), std::io::Error> {
    use harness::script::{
        ElectionTimeout, Failure, FileReport, Options, Outcome, Verdict, find, run_file, run_text,
    };

    let options = Options { election_timeout: ElectionTimeout::Lowest, rewrite: false };
    for path in find("tests/scripts".as_ref())? {
        let report: FileReport = run_file(&path, &options)?;
        if let Verdict::Failed { first, others } = &report.verdict {
            let first: &Failure = first;
            println!("{report}, and {others} more: {first:?}");
        }
    }
    let outcome: Outcome = run_text("", &options);
    assert!(outcome.passed());
    Ok(())
}

#[test]
fn world() -> Result<(), harness::sim::Failure> {
    use harness::cluster::SimCluster;
    use harness::cluster::sim::KvSubject;
    use harness::sim::host::{Host, Process};
    use harness::sim::net::{Net, NetCounters};
    use harness::sim::oracle::Oracles;
    use harness::sim::trace::{Event, Trace};
    use harness::sim::{NetOptions, Options, Time, World, ms};
    use kv::KvMachine;
    use raftstore::{RegionId, StoreId};

    let net = NetOptions { loss_permille: 20, ..NetOptions::default() };
    let until: Time = ms(2000);
    let mut cluster = SimCluster::new(Options { net, ..Options::new(3, 7) })?;
    let world: &mut World<KvSubject> = cluster.world_mut();
    world.run_until(until)?;
    assert!(world.leader(RegionId::FIRST).is_some());

    let host: &Host<KvMachine> = world.host(StoreId(1));
    let Some(process): &Option<Process<KvMachine>> = &host.process else { unreachable!() };
    println!("its log: {:?}", process.wal.stats());
    let (net, oracles): (&Net, &Oracles) = (world.net(), world.oracles());
    let NetCounters { lost, .. } = net.counters();
    println!("{lost} messages lost, {} checks", oracles.checks());
    let trace: &Trace = world.trace();
    let last: Option<&Event> = trace.recent().last();
    assert!(last.is_some() && trace.count() > 0);
    Ok(())
}

#[test]
fn rot() -> Result<(), harness::sim::Failure> {
    use harness::cluster::SimCluster;
    use harness::sim::rot::Rot;
    use harness::sim::{Options, ms};
    use raftstore::StoreId;

    let mut cluster = SimCluster::new(Options::new(3, 7))?;
    let (world, store) = (cluster.world_mut(), StoreId(2));
    world.run_until(ms(1000))?;
    assert!(world.damage_disk(store, Rot::Flip), "there is something to damage");
    assert_eq!(world.start(store)?, !world.has_refused(store));
    Ok(())
}

#[test]
fn trace() {
    use harness::sim::ms;
    use harness::sim::trace::{Happening, Trace};
    use raftstore::StoreId;

    let mut trace = Trace::new(10);
    trace.note(ms(5), Some(StoreId(1)), Happening::Stopped { how: "power lost" });
    trace.note(ms(6), None, Happening::Chaos("a cut".to_owned()));
    let lines: Vec<_> = trace.recent().map(ToString::to_string).collect();
    assert_eq!(lines, ["      5000 s1 Stopped { how: \"power lost\" }", "      6000 -- a cut"]);
}

#[test]
fn own_model() {
    use harness::linearizability::{History, Model, Verdict, check};

    struct Register;

    impl Model for Register {
        type Op = Option<u8>;
        type Answer = u8;
        type State = u8;

        fn begin(&self) -> u8 {
            0
        }

        fn apply(&self, state: &mut u8, op: &Option<u8>) -> u8 {
            *state = op.unwrap_or(*state);
            *state
        }

        fn is_read(&self, op: &Option<u8>, _: &u8) -> bool {
            op.is_none()
        }
    }

    let mut history = History::new();
    let write = history.invoke(1, Some(7));
    let read = history.invoke(2, None);
    history.answer(read, 7);
    history.answer(write, 7);
    let stale = history.invoke(2, None);
    history.answer(stale, 0);
    assert!(matches!(check(&Register, &history, 1000), Verdict::Violation(_)));
}
