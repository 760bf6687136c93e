//! `servers`: three processes of raftkv and three of etcd on this machine, with SET and GET
//! from many clients.
//!
//! The clusters take turns, with the same clients, keys and values, and are new in each round.
//! Clients only talk to the leader, and wait for an answer before they send the next request.
//! Before a write is answered, it is on the disks of a majority. raftkv speaks RESP, with a
//! connection per client. etcd speaks gRPC, with `--conns` connections that all clients share,
//! because that's faster for etcd than one each.
//!
//! raftkv is also measured with `--wal direct`, and with pipelines of `--batch` writes. These keep
//! the same number of writes in flight on fewer connections. The loads of [`limiter`] mix commands
//! on one connection.
//!
//! `--redis PROGRAM` adds a master of Redis with two replicas, and the same client as raftkv. All
//! three sync each write, but the master doesn't wait for the others.
//! `--baseline PROGRAM` adds another build of raftkv, and `--rate` selects an open loop. `--outages`
//! makes the leader fail during that loop.

mod limiter;
mod outage;
mod steady;

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::runtime::Runtime;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use tonic_prost::ProstCodec;

use self::limiter::Limiter;
use crate::leader::{at_leader, term_in_info};
use crate::processes::{free_addresses, Outcome, Processes};
use crate::server_loads::{Axes, Kind, ServerLoad, KEYS};
use crate::turn;
use crate::util::*;

/// With `--keys`, this prime scatters the requests over them. Otherwise, they ascend.
const STRIDE: u64 = 2_654_435_761;

const WARM_UP: Duration = Duration::from_secs(2);

/// Filling and draining the requests in flight must be a small part of a turn.
const TURN: Duration = Duration::from_millis(200);

// ---- Servers ----

#[derive(Clone, Copy, Debug, PartialEq)]
enum System {
    Raftkv,
    Etcd,
    Redis,
}

/// Three processes. Dropping this kills them.
struct Servers {
    system: System,
    processes: Processes,
    /// The addresses for clients.
    addresses: Vec<String>,
}

impl Servers {
    fn start(
        (system, name): (System, &str),
        program: &Path,
        extra: &[&str],
        dir: &Path,
    ) -> Outcome<Servers> {
        let mut processes = Processes::new(dir, name);
        let mut clients = free_addresses(6)?;
        let peers = clients.split_off(3);
        match system {
            System::Raftkv => clients = processes.raftkv(program, extra)?,
            System::Redis => {
                let master = clients[0].port().to_string();
                // The time between its turns counts for the timeout.
                let options = [
                    "--repl-diskless-sync-delay",
                    "0",
                    "--repl-timeout",
                    "86400",
                    "--replicaof",
                    "127.0.0.1",
                    &master,
                ];
                processes.redis(program, clients[0].port(), &options[..4])?;
                clients[1..]
                    .iter()
                    .try_for_each(|it| processes.redis(program, it.port(), &options))?;
            }
            System::Etcd => {
                let list: Vec<_> =
                    (1..).zip(&peers).map(|(id, at)| format!("n{id}=http://{at}")).collect();
                for (id, (client, peer)) in (1..).zip(clients.iter().zip(&peers)) {
                    let options = format!(
                        "--logger zap --log-level error --name n{id} --initial-cluster {} \
                         --initial-cluster-state new --listen-client-urls http://{client} \
                         --advertise-client-urls http://{client} --listen-peer-urls http://{peer} \
                         --initial-advertise-peer-urls http://{peer} --auto-compaction-mode revision \
                         --auto-compaction-retention 100000 --data-dir",
                        list.join(",")
                    );
                    processes.spawn(
                        Command::new(program).args(options.split(' ')).stderr(Stdio::null()),
                    )?;
                }
            }
        }
        Ok(Servers {
            system,
            processes,
            addresses: clients.iter().map(ToString::to_string).collect(),
        })
    }

    /// Runs a round at the leader. See [`at_leader`].
    fn at_leader<T>(&self, runtime: &Runtime, round: impl FnMut(&str) -> T) -> T {
        let ask = async |address: &str| match self.system {
            System::Etcd => Etcd::connect(address).await?.term_as_leader().await,
            _ => Ok(term_in_info(&Redis::connect(address).await?.info().await?)),
        };
        let term_of = |address: &str| {
            let answer = async { tokio::time::timeout(Duration::from_secs(5), ask(address)).await };
            runtime.block_on(answer).ok()?.ok()?
        };
        let result = at_leader(&self.addresses, term_of, round);
        result.unwrap_or_else(|why| panic!("{:?}: {why}", self.system))
    }
}

// ---- Clients ----

type Asked<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// A connection that speaks RESP.
struct Redis(BufReader<TcpStream>);

impl Redis {
    async fn connect(address: &str) -> Asked<Redis> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        Ok(Redis(BufReader::new(stream)))
    }

    async fn line(&mut self) -> Asked<String> {
        let mut line = String::new();
        self.0.read_line(&mut line).await?;
        Ok(line)
    }

    async fn info(&mut self) -> Asked<String> {
        self.0.write_all(b"INFO\r\n").await?;
        Ok(String::from_utf8(self.bulk().await?)?)
    }

    /// Sends a pipeline with a SET for each key, and waits for all replies.
    async fn set(&mut self, keys: &[String], value: &[u8]) -> Asked<()> {
        let mut request = Vec::new();
        for key in keys {
            let head =
                format!("*3\r\n$3\r\nSET\r\n${}\r\n{key}\r\n${}\r\n", key.len(), value.len());
            request.extend_from_slice(head.as_bytes());
            request.extend_from_slice(value);
            request.extend_from_slice(b"\r\n");
        }
        self.0.write_all(&request).await?;
        for _ in keys {
            let reply = self.line().await?;
            if reply != "+OK\r\n" {
                return Err(reply.into());
            }
        }
        Ok(())
    }

    async fn get(&mut self, key: &str) -> Asked<usize> {
        self.0
            .write_all(format!("*2\r\n$3\r\nGET\r\n${}\r\n{key}\r\n", key.len()).as_bytes())
            .await?;
        Ok(self.bulk().await?.len())
    }

    /// Reads a reply that is a string.
    async fn bulk(&mut self) -> Asked<Vec<u8>> {
        let head = self.line().await?;
        let len = head.trim_end().strip_prefix('$').ok_or(head.clone())?.parse::<usize>()?;
        let mut value = vec![0; len + 2];
        self.0.read_exact(&mut value).await?;
        value.truncate(len);
        Ok(value)
    }
}

/// The parts of etcd's protocol that are needed here.
mod proto {
    use bytes::Bytes;
    use prost::Message;

    #[derive(Clone, PartialEq, Message)]
    pub struct PutRequest {
        #[prost(bytes = "bytes", tag = "1")]
        pub key: Bytes,
        #[prost(bytes = "bytes", tag = "2")]
        pub value: Bytes,
    }
    #[derive(Clone, PartialEq, Message)]
    pub struct TxnRequest {
        #[prost(message, repeated, tag = "2")]
        pub success: Vec<RequestOp>,
    }
    #[derive(Clone, PartialEq, Message)]
    pub struct RequestOp {
        #[prost(message, optional, tag = "2")]
        pub put: Option<PutRequest>,
    }
    #[derive(Clone, PartialEq, Message)]
    pub struct RangeRequest {
        #[prost(bytes = "bytes", tag = "1")]
        pub key: Bytes,
    }
    #[derive(Clone, PartialEq, Message)]
    pub struct RangeResponse {
        #[prost(message, repeated, tag = "2")]
        pub found: Vec<KeyValue>,
    }
    #[derive(Clone, PartialEq, Message)]
    pub struct KeyValue {
        #[prost(bytes = "bytes", tag = "5")]
        pub value: Bytes,
    }
    #[derive(Clone, PartialEq, Message)]
    pub struct StatusResponse {
        #[prost(message, optional, tag = "1")]
        pub header: Option<Header>,
        #[prost(uint64, tag = "4")]
        pub leader: u64,
        #[prost(uint64, tag = "6")]
        pub term: u64,
    }
    #[derive(Clone, PartialEq, Message)]
    pub struct Header {
        #[prost(uint64, tag = "2")]
        pub member: u64,
    }
}

/// A client of etcd. Clones share a connection.
#[derive(Clone)]
struct Etcd(tonic::client::Grpc<Channel>);

impl Etcd {
    async fn connect(address: &str) -> Asked<Etcd> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))?.tcp_nodelay(true);
        Ok(Etcd(tonic::client::Grpc::new(endpoint.connect().await?)))
    }

    async fn call<Q, A>(&mut self, path: &'static str, request: Q) -> Asked<A>
    where
        Q: prost::Message + Send + Sync + 'static,
        A: prost::Message + Default + Send + Sync + 'static,
    {
        self.0.ready().await?;
        let (path, codec) = (PathAndQuery::from_static(path), ProstCodec::<Q, A>::default());
        Ok(self.0.unary(tonic::Request::new(request), path, codec).await?.into_inner())
    }

    async fn term_as_leader(&mut self) -> Asked<Option<u64>> {
        let status: proto::StatusResponse =
            self.call("/etcdserverpb.Maintenance/Status", ()).await?;
        let leads = status.header.is_some_and(|header| header.member == status.leader);
        Ok((status.leader != 0 && leads).then_some(status.term))
    }

    /// Several keys make a transaction, which is only used for filling.
    async fn set(&mut self, keys: &[String], value: &Bytes) -> Asked<()> {
        let put =
            |key: &String| proto::PutRequest { key: key.clone().into(), value: value.clone() };
        if let [key] = keys {
            return self.call("/etcdserverpb.KV/Put", put(key)).await;
        }
        let success = keys.iter().map(|key| proto::RequestOp { put: Some(put(key)) }).collect();
        self.call("/etcdserverpb.KV/Txn", proto::TxnRequest { success }).await
    }

    /// Linearizable, like the reads of raftkv.
    async fn get(&mut self, key: &str) -> Asked<usize> {
        let request = proto::RangeRequest { key: Bytes::copy_from_slice(key.as_bytes()) };
        let answer: proto::RangeResponse = self.call("/etcdserverpb.KV/Range", request).await?;
        Ok(answer.found.first().ok_or("the key is missing")?.value.len())
    }
}

enum Client {
    Redis(Redis),
    Etcd(Etcd),
}

impl Client {
    async fn set(&mut self, keys: &[String], value: &Bytes) {
        self.try_set(keys, value).await.unwrap_or_else(|e| panic!("SET failed: {e}"));
    }

    async fn try_set(&mut self, keys: &[String], value: &Bytes) -> Asked<()> {
        match self {
            Client::Redis(redis) => redis.set(keys, value).await,
            Client::Etcd(etcd) => etcd.set(keys, value).await,
        }
    }

    async fn get(&mut self, key: &str, len: usize) {
        let found = match self {
            Client::Redis(redis) => redis.get(key).await,
            Client::Etcd(etcd) => etcd.get(key).await,
        };
        assert_eq!(found.unwrap_or_else(|e| panic!("GET failed: {e}")), len, "the value's length");
    }
}

async fn clients(system: System, leader: &str, count: usize, conns: usize) -> Vec<Client> {
    let (mut clients, mut shared) = (Vec::new(), Vec::new());
    for at in 0..count {
        clients.push(match system {
            System::Raftkv | System::Redis => {
                Client::Redis(Redis::connect(leader).await.expect("the leader answers"))
            }
            System::Etcd => {
                if at < conns {
                    shared.push(Etcd::connect(leader).await.expect("the leader answers"));
                }
                Client::Etcd(shared[at % conns].clone())
            }
        });
    }
    clients
}

// ---- Measuring ----

/// Writes all keys.
async fn fill(clients: Vec<Client>, keys: u64, value: &Bytes) {
    let mut tasks = Vec::new();
    let count = clients.len();
    for (first, mut client) in clients.into_iter().enumerate() {
        let value = value.clone();
        tasks.push(tokio::spawn(async move {
            // etcd takes at most 128 keys and 1.5 MiB at once.
            let depth = ((64 << 10) / (value.len() as u64 + 1)).clamp(1, 100);
            for from in (first as u64 * depth..keys).step_by(count * depth as usize) {
                let names = (from..keys.min(from + depth)).map(|key| name_of(key, value.len()));
                client.set(&names.collect::<Vec<_>>(), &value).await;
            }
        }));
    }
    for task in tasks {
        task.await.expect("a client does not panic");
    }
}

/// The name of a key whose values have this length.
fn name_of(key: u64, len: usize) -> String {
    format!("{len}:{key:08}")
}

#[derive(Clone, Copy)]
struct Requests {
    kind: Kind,
    /// The requests in a pipeline.
    depth: usize,
    keys: u64,
    /// The distance between consecutive keys.
    stride: u64,
}

/// Lets each client send one pipeline after the other, and returns all latencies. `counter` chooses
/// the keys.
async fn load(
    clients: &mut Vec<Client>,
    requests: Requests,
    counter: &Arc<AtomicU64>,
    value: &Bytes,
    time: Duration,
) -> Lat {
    let Requests { kind, depth, keys, stride } = requests;
    let stop = Arc::new(AtomicBool::new(false));
    let ask = |mut client: Client| {
        let (stop, counter, value) = (stop.clone(), counter.clone(), value.clone());
        tokio::spawn(async move {
            let mut lat = Lat::default();
            while !stop.load(Relaxed) {
                let next = |_| name_of(counter.fetch_add(stride, Relaxed) % keys, value.len());
                let names: Vec<_> = (0..depth).map(next).collect();
                let start = Instant::now();
                if kind == Kind::Get {
                    client.get(&names[0], value.len()).await;
                } else {
                    client.set(&names, &value).await;
                }
                let elapsed = start.elapsed();
                (0..depth).for_each(|_| lat.push(elapsed));
            }
            (client, lat)
        })
    };
    let tasks: Vec<_> = clients.drain(..).map(ask).collect();
    tokio::time::sleep(time).await;
    stop.store(true, Relaxed);
    let mut all = Lat::default();
    for task in tasks {
        let (client, lat) = task.await.expect("a client does not panic");
        clients.push(client);
        all.extend(lat);
    }
    all
}

/// What all cells share.
struct Driver {
    runtime: Rc<Runtime>,
    dir: PathBuf,
    /// The connections of etcd's clients.
    conns: usize,
    secs: Duration,
}

impl Driver {
    /// Returns servers that have all keys, and are warm.
    fn start(&self, subject: &Subject, requests: Requests, count: usize, value: &Bytes) -> Servers {
        let Subject { system, name, program, extra } = subject;
        // Otherwise, the next side could choose the same ports.
        let servers = turn::alone(|| {
            let servers = Servers::start((*system, name), Path::new(program), extra, &self.dir);
            let servers = servers.unwrap_or_else(|why| panic!("{why}"));
            servers.at_leader(&self.runtime, |_| ());
            servers
        });

        servers.at_leader(&self.runtime, |leader| {
            let clients = self.runtime.block_on(clients(*system, leader, 8, self.conns));
            self.runtime.block_on(fill(clients, requests.keys, value));
            // A new log has yet to fill its files.
            let depth = if *system == System::Etcd { 1 } else { count.min(64) };
            let writes = Requests { kind: Kind::Set, depth, ..requests };
            self.closed_loop(&servers, leader, (writes, count), value, WARM_UP);
        });
        servers
    }

    /// Keeps `count` requests in flight for this time, in turns if this process is a side.
    fn closed_loop(
        &self,
        servers: &Servers,
        leader: &str,
        (requests, count): (Requests, usize),
        value: &Bytes,
        time: Duration,
    ) -> Vec<Figure> {
        let runtime = &self.runtime;
        if let Kind::Limiter(hit) = requests.kind {
            let mut limiter =
                Some(runtime.block_on(Limiter::connect(leader, hit)).expect("the leader answers"));
            return measure(servers, time, |time| {
                // On the worker thread, as the other clients are.
                let (mut own, value) = (limiter.take().expect("it was put back"), value.clone());
                let task = runtime
                    .spawn(async move { (own.load(requests.keys, &value, time).await, own) });
                let (lat, own) = runtime.block_on(task).expect("a client does not panic");
                limiter = Some(own);
                lat.unwrap_or_else(|why| panic!("{why}"))
            });
        }

        let connections = count / requests.depth;
        let mut clients =
            runtime.block_on(clients(servers.system, leader, connections, self.conns));
        let counter = Arc::default();
        measure(servers, time, |time| {
            runtime.block_on(load(&mut clients, requests, &counter, value, time))
        })
    }
}

/// A system with its settings.
struct Subject {
    system: System,
    name: &'static str,
    program: String,
    extra: &'static [&'static str],
}

pub fn run(opts: &Opts) {
    let axes = Axes {
        payloads: opts.list("payload", &[]),
        clients: opts.list("clients", &[]),
        batches: opts.list("batch", &[]),
        rates: opts.list("rate", &[]),
        keys: opts.has("keys").then(|| opts.num("keys", KEYS)),
    };
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(opts.num("threads", 1) as usize).enable_all().build();
    let driver = Rc::new(Driver {
        runtime: Rc::new(runtime.unwrap()),
        dir: opts.dir(),
        conns: opts.num("conns", 8) as usize,
        secs: opts.secs(if axes.rates.is_empty() { 1.0 } else { 60.0 }),
    });
    let (keys, stride) = axes.keys.map_or((KEYS, 1), |keys| (keys.max(1), STRIDE));

    // One cluster runs at a time. It serves the closed loops of one subject, payload and round.
    let running = Rc::new(RefCell::new(None));
    let mut cells = Vec::new();
    for (system, name, program, extra) in [
        (System::Raftkv, "raftkv", "raftkv", &[][..]),
        (System::Raftkv, "baseline", "baseline", &[]),
        (System::Etcd, "etcd", "etcd", &[]),
        (System::Raftkv, "raftkv-direct", "raftkv", &["--wal", "direct"]),
        (System::Redis, "redis", "redis", &[]),
    ] {
        if ["redis", "baseline"].contains(&name) && !opts.has(name) {
            continue;
        }

        let subject =
            Rc::new(Subject { system, name, program: opts.text(program, program), extra });
        if opts.has("outages") {
            // The route of the log doesn't matter here, and a replica of Redis takes no writes.
            if extra.is_empty() && system != System::Redis {
                cells.extend(outage::cells(
                    opts,
                    &driver.runtime,
                    (system, name),
                    &subject.program,
                ));
            }
            continue;
        }

        for load @ ServerLoad { kind, payload, in_flight: count, depth, rate, .. } in
            axes.loads(system != System::Etcd)
        {
            let (id, requests) =
                (format!("servers/{name}/{load}"), Requests { kind, depth, keys, stride });
            let (driver, running, subject) = (driver.clone(), running.clone(), subject.clone());
            let (value, mut round) = (Bytes::from(noise(payload, 19)), 0);
            cells.push(cell(id.clone(), move || {
                round += 1;
                let wanted = (name, payload, round, rate.map(|rate| (rate, count)));
                let mut running = running.borrow_mut();
                running.take_if(|(known, _)| *known != wanted);
                let (_, servers) = running.get_or_insert_with(|| {
                    (wanted, driver.start(&subject, requests, count, &value))
                });
                wait_for_checkpoints();

                let Driver { runtime, conns, secs, .. } = &*driver;
                let Some(rate) = rate else {
                    return servers.at_leader(runtime, |leader| {
                        driver.closed_loop(servers, leader, (requests, count), &value, *secs)
                    });
                };
                eprintln!("{id}");
                let (seconds, figures) = servers.at_leader(runtime, |leader| {
                    let clients = runtime.block_on(clients(system, leader, count, *conns));
                    steady::run((servers, runtime), clients, requests, rate, value.clone(), *secs)
                });
                println!("run\t{name}, {count} clients, {payload} B, {rate} per second\n{seconds}");
                figures.iter().for_each(|it| crate::text::print(&id, it.metric, it.value, it.unit));
                Vec::new()
            }));
        }
    }
    interleave(cells, opts.rounds(3), opts);
}

/// Waits for the checkpoints that earlier requests have caused, up to 3 s.
fn wait_for_checkpoints() {
    for _ in 0..12 {
        let before = crate::disk::device_bytes();
        std::thread::sleep(Duration::from_millis(250));
        if crate::disk::device_bytes() - before < 1 << 20 {
            return;
        }
    }
}

/// Lets `load` run for this time in all.
fn measure(
    servers: &Servers,
    time: Duration,
    mut load: impl FnMut(Duration) -> Lat,
) -> Vec<Figure> {
    let cpu_seconds = || servers.processes.processor_time().expect("the servers run").as_secs_f64();
    let (mut lat, mut elapsed) = (Lat::default(), Duration::ZERO);
    let (mut cpu_before, mut cpu) = (None, 0.0);
    turn::take(time, TURN, |time| {
        let (cpu_before, start) = (*cpu_before.get_or_insert_with(cpu_seconds), Instant::now());
        lat.extend(load(time));
        elapsed += start.elapsed();
        cpu = cpu_seconds() - cpu_before;
    });

    let done = lat.count() as f64;
    let mut figures = vec![
        fig("ops_per_s", done / elapsed.as_secs_f64(), "1/s"),
        fig("server_cpu", cpu * 1e6 / done, "us"),
    ];
    if lat.count() > 0 {
        figures.extend(
            [("p99.9", 0.999), ("max", 1.0)].map(|(it, share)| fig(it, lat.micros_at(share), "us")),
        );
    }
    figures.extend(lat.figures());
    figures
}
