//! `servers`: three processes of raftkv and three of etcd on this machine, with SET and GET
//! from many clients.
//!
//! The clusters run in turn, with the same clients, keys and values, and are new in each round.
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
//! three sync each write, but the master doesn't wait for the others. `--no-etcd` leaves out etcd.
//! `--baseline PROGRAM` adds another build of raftkv, and `--rate` selects an open loop. `--outages`
//! makes the leader fail during that loop.

mod limiter;
mod outage;
mod steady;

use std::cell::RefCell;
use std::future::Future;
use std::path::Path;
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

use self::limiter::Hit;
use crate::leader::{at_leader, term_in_info};
use crate::processes::{free_addresses, Outcome, Processes};
use crate::util::*;

/// Without `--keys`, this many are used in ascending order.
const KEYS: u64 = 10_000;
/// With it, this prime scatters the requests over the keys.
const STRIDE: u64 = 2_654_435_761;

const WARM_UP: Duration = Duration::from_secs(2);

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
    fn start(system: System, program: &Path, extra: &[&str], dir: &Path) -> Outcome<Servers> {
        let mut processes = Processes::new(dir, &format!("{system:?}"));
        let mut clients = free_addresses(6)?;
        let peers = clients.split_off(3);
        match system {
            System::Raftkv => clients = processes.raftkv(program, extra)?,
            System::Redis => {
                let master = clients[0].port().to_string();
                let options =
                    ["--repl-diskless-sync-delay", "0", "--replicaof", "127.0.0.1", &master];
                processes.redis(program, clients[0].port(), &options[..2])?;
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
    fn at_leader<T>(&self, runtime: &Runtime, mut round: impl AsyncFnMut(&str) -> T) -> T {
        let ask = async |address: &str| match self.system {
            System::Etcd => Etcd::connect(address).await?.term_as_leader().await,
            _ => Ok(term_in_info(&Redis::connect(address).await?.info().await?)),
        };
        let term_of = |address: &str| {
            let answer = async { tokio::time::timeout(Duration::from_secs(5), ask(address)).await };
            runtime.block_on(answer).ok()?.ok()?
        };
        let result = at_leader(&self.addresses, term_of, |leader| runtime.block_on(round(leader)));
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

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Set,
    Get,
    Limiter(Hit),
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

/// Lets each client send one pipeline after the other, and returns all latencies.
async fn load(clients: Vec<Client>, requests: Requests, value: Bytes, time: Duration) -> Lat {
    let Requests { kind, depth, keys, stride } = requests;
    let (stop, counter) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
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
            lat
        })
    };
    let tasks: Vec<_> = clients.into_iter().map(ask).collect();
    tokio::time::sleep(time).await;
    stop.store(true, Relaxed);
    let mut lat = Lat::default();
    for task in tasks {
        lat.extend(task.await.expect("a client does not panic"));
    }
    lat
}

pub fn run(opts: &Opts) {
    let rates = opts.list("rate", &[]);
    let secs = opts.secs(if rates.is_empty() { 2.0 } else { 60.0 });
    let (dir, conns) = (opts.dir(), opts.num("conns", 8) as usize);
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(opts.num("threads", 1) as usize).enable_all().build();
    let runtime = Rc::new(runtime.unwrap());
    let keys = opts.num("keys", KEYS).max(1);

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
        if (system == System::Etcd && opts.has("no-etcd"))
            || (["redis", "baseline"].contains(&name) && !opts.has(name))
        {
            continue;
        }

        let program = opts.text(program, program);
        if opts.has("outages") {
            // The route of the log doesn't matter here, and a replica of Redis takes no writes.
            if extra.is_empty() && system != System::Redis {
                cells.extend(outage::cells(opts, &runtime, (system, name), &program));
            }
            continue;
        }

        let loads = loads(opts, system, keys);
        for (payload, &(count, requests, rate)) in opts
            .list("payload", &[256])
            .into_iter()
            .flat_map(|it| loads.iter().map(move |load| (it, load)))
        {
            let op = match requests.kind {
                Kind::Set => "set",
                Kind::Get => "get",
                Kind::Limiter(Hit::Incr) => "limiter-incr",
                Kind::Limiter(Hit::Transaction) => "limiter-transaction",
                Kind::Limiter(Hit::Script) => "limiter-script",
            };
            let mut id = format!("servers/{name}/{op}/p{payload}/c{count}");
            id.extend(
                (requests.depth > 1 && rate.is_none()).then(|| format!("/d{}", requests.depth)),
            );
            id.extend(opts.has("keys").then(|| format!("/k{keys}")));
            id.extend(rate.map(|rate| format!("/rate{rate}")));

            let (runtime, running, dir) = (runtime.clone(), running.clone(), dir.clone());
            let (program, value, mut round) = (program.clone(), Bytes::from(noise(payload, 19)), 0);
            cells.push(cell(id.clone(), move || {
                round += 1;
                let wanted = (name, payload, round, rate.map(|rate| (rate, count)));
                let mut running = running.borrow_mut();
                running.take_if(|(known, _)| *known != wanted);
                let (_, servers) = running.get_or_insert_with(|| {
                    let servers = Servers::start(system, Path::new(&program), extra, &dir);
                    let servers = servers.unwrap_or_else(|why| panic!("{why}"));
                    servers.at_leader(&runtime, async |leader| {
                        fill(clients(system, leader, 8, conns).await, keys, &value).await;
                        // A new log has yet to fill its files.
                        let depth = if system == System::Etcd { 1 } else { count.min(64) };
                        let writes = Requests { kind: Kind::Set, depth, ..requests };
                        load(
                            clients(system, leader, count / depth, conns).await,
                            writes,
                            value.clone(),
                            WARM_UP,
                        )
                        .await;
                    });
                    (wanted, servers)
                });
                wait_for_checkpoints();

                let Some(rate) = rate else {
                    return servers.at_leader(&runtime, async |leader| {
                        if let Kind::Limiter(hit) = requests.kind {
                            let redis = Redis::connect(leader).await.expect("the leader answers");
                            let load = limiter::load(redis, hit, keys, value.clone(), secs);
                            let lat = async {
                                let lat =
                                    tokio::spawn(load).await.expect("a client does not panic");
                                lat.unwrap_or_else(|why| panic!("{id}: {why}"))
                            };
                            return measure(servers, lat).await;
                        }
                        let clients = clients(system, leader, count / requests.depth, conns).await;
                        measure(servers, load(clients, requests, value.clone(), secs)).await
                    });
                };
                eprintln!("{id}");
                let (seconds, figures) = servers.at_leader(&runtime, async |leader| {
                    let clients = clients(system, leader, count, conns).await;
                    steady::run(servers, clients, requests, rate, value.clone(), secs).await
                });
                println!("run\t{name}, {count} clients, {payload} B, {rate} per second\n{seconds}");
                figures.iter().for_each(|it| crate::text::print(&id, it.metric, it.value, it.unit));
                Vec::new()
            }));
        }
    }
    // This has no effect with `--rate`, but `figures` always passes it, so it deserves no warning.
    opts.has("each-round");
    interleave(cells, opts.rounds(3), opts);
}

/// Returns each number of requests in flight with each kind of request, or with each rate.
fn loads(opts: &Opts, system: System, keys: u64) -> Vec<(usize, Requests, Option<usize>)> {
    let stride = if opts.has("keys") { STRIDE } else { 1 };
    let counts = opts.list("clients", &[256]);
    // etcd has no pipelines.
    let mut pipelines = opts.list("batch", &[64]);
    pipelines.retain(|depth| *depth != 1 && system != System::Etcd);
    if opts.has("rate") {
        let requests =
            Requests { kind: Kind::Set, depth: *pipelines.first().unwrap_or(&1), keys, stride };
        let at = |rate| counts.iter().map(move |&count| (count, requests, Some(rate)));
        return opts.list("rate", &[]).into_iter().flat_map(at).collect();
    }

    let writes = [1].into_iter().chain(pipelines).map(|depth| (Kind::Set, depth));

    let mut loads = Vec::new();
    for (kind, depth) in writes.chain([(Kind::Get, 1)]) {
        let fitting: Vec<_> =
            counts.iter().filter(|count| count.checked_rem(depth) == Some(0)).collect();
        if fitting.is_empty() && opts.has("batch") {
            eprintln!("warning: --batch {depth} has no effect, since it divides none of --clients");
        }
        loads.extend(
            fitting.into_iter().map(|&count| (count, Requests { kind, depth, keys, stride }, None)),
        );
    }
    if system != System::Etcd {
        loads.extend([Hit::Incr, Hit::Transaction, Hit::Script].map(|hit| {
            (
                limiter::IN_FLIGHT,
                Requests { kind: Kind::Limiter(hit), depth: 1, keys, stride },
                None,
            )
        }));
    }
    loads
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

async fn measure(servers: &Servers, load: impl Future<Output = Lat>) -> Vec<Figure> {
    let cpu_seconds = || servers.processes.processor_time().expect("the servers run").as_secs_f64();
    let (start, cpu) = (Instant::now(), cpu_seconds());
    let mut lat = load.await;
    let (elapsed, cpu) = (start.elapsed(), cpu_seconds() - cpu);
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
