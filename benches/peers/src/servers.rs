//! `servers`: three processes of raftkv and three of etcd on this machine, with SET and GET
//! from many clients.
//!
//! Both clusters keep running and are measured in turn, with the same clients, keys and values.
//! Clients only talk to the leader, and wait for an answer before they send the next request.
//! Before a write is answered, it is on the disks of a majority. raftkv speaks RESP, with a
//! connection per client. etcd speaks gRPC, with `--conns` connections that all clients share,
//! because that's faster for etcd than one each.
//!
//! raftkv is also measured with `--wal direct`, and with pipelines of `--batch` writes. These keep
//! the same number of writes in flight on fewer connections.
//!
//! `--redis PROGRAM` adds a master of Redis with two replicas, and the same client as raftkv. All
//! three sync each write, but the master doesn't wait for the others. `--no-etcd` leaves out etcd.

use std::future::Future;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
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

use crate::leader::{at_leader, term_in_info};
use crate::util::*;

/// Without `--keys`, this many are used in ascending order.
const KEYS: u64 = 10_000;
/// With it, this prime scatters the requests over the keys.
const STRIDE: u64 = 2_654_435_761;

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
    processes: Vec<Child>,
    /// The addresses for clients.
    addresses: Vec<String>,
}

impl Servers {
    fn start(system: System, program: &str, extra: &[&str], dir: &Path) -> Servers {
        let free = |_| TcpListener::bind("127.0.0.1:0").unwrap();
        let (clients, peers): (Vec<_>, Vec<_>) =
            ((0..3).map(free).collect(), (0..3).map(free).collect());
        // This closes the listener. Otherwise, a server could find its port still in use.
        let address = |listener: TcpListener| listener.local_addr().unwrap().to_string();
        let (clients, peers): (Vec<String>, Vec<String>) =
            (clients.into_iter().map(address).collect(), peers.into_iter().map(address).collect());
        let mut servers = Servers { system, processes: Vec::new(), addresses: clients.clone() };
        for at in 0..3 {
            let data = dir.join((at + 1).to_string());
            let mut command = Command::new(program);
            match system {
                System::Raftkv => {
                    let list: Vec<_> =
                        (1..).zip(&peers).map(|(id, at)| format!("{id}={at}")).collect();
                    command.args(["server", "--log", "error", "--id", &(at + 1).to_string()]);
                    command.args(["--peers", &list.join(","), "--listen", &clients[at]]);
                    command.arg("--data").arg(data);
                    // Options in the environment would change what is measured.
                    for (name, _) in std::env::vars_os() {
                        if name.as_encoded_bytes().starts_with(b"RAFTKV_") {
                            command.env_remove(name);
                        }
                    }
                }
                System::Redis => {
                    let port = |at: usize| clients[at].rsplit(':').next().unwrap();
                    command.args(["--bind", "127.0.0.1", "--port", port(at), "--save", ""]);
                    command.args(["--appendonly", "yes", "--appendfsync", "always"]);
                    command.args(["--repl-diskless-sync-delay", "0"]);
                    if at > 0 {
                        command.args(["--replicaof", "127.0.0.1", port(0)]);
                    }
                    std::fs::create_dir(&data).unwrap();
                    command.arg("--dir").arg(data);
                }
                System::Etcd => {
                    let list: Vec<_> =
                        (1..).zip(&peers).map(|(id, at)| format!("n{id}=http://{at}")).collect();
                    let (client, peer) =
                        (format!("http://{}", clients[at]), format!("http://{}", peers[at]));
                    command.args([
                        "--logger",
                        "zap",
                        "--log-level",
                        "error",
                        "--name",
                        &format!("n{}", at + 1),
                    ]);
                    command.args([
                        "--initial-cluster",
                        &list.join(","),
                        "--initial-cluster-state",
                        "new",
                    ]);
                    command.args([
                        "--listen-client-urls",
                        &client,
                        "--advertise-client-urls",
                        &client,
                    ]);
                    command.args([
                        "--listen-peer-urls",
                        &peer,
                        "--initial-advertise-peer-urls",
                        &peer,
                    ]);
                    command.args([
                        "--auto-compaction-mode",
                        "revision",
                        "--auto-compaction-retention",
                        "100000",
                    ]);
                    command.arg("--data-dir").arg(data);
                }
            }
            command.args(extra);
            if at == 0 {
                eprintln!("{command:?}");
            }
            let started = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn();
            servers
                .processes
                .push(started.unwrap_or_else(|e| panic!("{program} does not start: {e}")));
        }
        servers
    }

    /// The processor time so far, in seconds. It includes the children that rewrite the log of Redis.
    fn cpu(&self) -> f64 {
        let stat =
            |process: &Child| std::fs::read_to_string(format!("/proc/{}/stat", process.id()));
        let ticks = |text: String| {
            let fields: Vec<&str> = text.rsplit(')').next().unwrap().split_whitespace().collect();
            fields[11..15].iter().map(|ticks| ticks.parse::<f64>().unwrap()).sum::<f64>()
        };
        self.processes.iter().filter_map(|process| stat(process).ok()).map(ticks).sum::<f64>()
            / 100.0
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

impl Drop for Servers {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill();
            let _ = process.wait();
        }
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

    async fn set(&mut self, key: &str, value: &Bytes) -> Asked<()> {
        let request =
            proto::PutRequest { key: Bytes::copy_from_slice(key.as_bytes()), value: value.clone() };
        self.call("/etcdserverpb.KV/Put", request).await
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
    /// etcd only gets one key at a time.
    async fn set(&mut self, keys: &[String], value: &Bytes) {
        let done = match self {
            Client::Redis(redis) => redis.set(keys, value).await,
            Client::Etcd(etcd) => etcd.set(&keys[0], value).await,
        };
        done.unwrap_or_else(|e| panic!("SET failed: {e}"));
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
            for key in (first as u64..keys).step_by(count) {
                client.set(&[name_of(key, value.len())], &value).await;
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
    is_get: bool,
    /// The requests in a pipeline.
    depth: usize,
    keys: u64,
    /// The distance between consecutive keys.
    stride: u64,
}

/// Lets each client send one pipeline after the other, and returns all latencies.
async fn load(clients: Vec<Client>, requests: Requests, value: Bytes, time: Duration) -> Lat {
    let Requests { is_get, depth, keys, stride } = requests;
    let (stop, counter) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let ask = |mut client: Client| {
        let (stop, counter, value) = (stop.clone(), counter.clone(), value.clone());
        tokio::spawn(async move {
            let mut lat = Lat::default();
            while !stop.load(Relaxed) {
                let next = |_| name_of(counter.fetch_add(stride, Relaxed) % keys, value.len());
                let names: Vec<_> = (0..depth).map(next).collect();
                let start = Instant::now();
                if is_get {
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
        lat.0.extend(task.await.expect("a client does not panic").0);
    }
    lat
}

pub fn run(opts: &Opts) {
    let (secs, conns) = (opts.secs(2.0), opts.num("conns", 8) as usize);
    let dir = fresh_dir(&opts.dir(), "servers");
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(opts.num("threads", 1) as usize).enable_all().build();
    let runtime = Rc::new(runtime.unwrap());
    let mut cells = Vec::new();
    let keys = opts.num("keys", KEYS).max(1);
    let loads = loads(opts, keys);
    let last = Rc::new(std::cell::Cell::new(None));
    for (system, name, program, extra) in [
        (System::Raftkv, "raftkv", "raftkv", &[][..]),
        (System::Etcd, "etcd", "etcd", &[]),
        (System::Raftkv, "raftkv-direct", "raftkv", &["--wal", "direct"]),
        (System::Redis, "redis", "redis", &[]),
    ] {
        if (system == System::Etcd && opts.has("no-etcd"))
            || (system == System::Redis && !opts.has("redis"))
        {
            continue;
        }

        let program = opts.text(program, program);
        let servers = Rc::new(Servers::start(system, &program, extra, &fresh_dir(&dir, name)));
        for payload in opts.list("payload", &[256]) {
            let value = Bytes::from(noise(payload, 19));
            servers.at_leader(&runtime, async |leader| {
                fill(clients(system, leader, 100, conns).await, keys, &value).await
            });
            for &(count, requests) in
                loads.iter().filter(|it| system != System::Etcd || it.1.depth == 1)
            {
                let op = if requests.is_get { "get" } else { "set" };
                let mut id = format!("servers/{name}/{op}/p{payload}/c{count}");
                id.extend((requests.depth > 1).then(|| format!("/d{}", requests.depth)));
                id.extend(opts.has("keys").then(|| format!("/k{keys}")));

                let (runtime, servers, last) = (runtime.clone(), servers.clone(), last.clone());
                let value = value.clone();
                cells.push(cell(id, move || {
                    let kind = Some((name, requests.depth, requests.is_get));
                    if last.replace(kind) != kind {
                        wait_for_checkpoints();
                    }
                    servers.at_leader(&runtime, async |leader| {
                        let clients = clients(system, leader, count / requests.depth, conns).await;
                        measure(&servers, load(clients, requests, value.clone(), secs)).await
                    })
                }));
            }
        }
    }
    interleave(cells, opts.rounds(3), opts);
    let _ = std::fs::remove_dir_all(dir);
}

/// Returns each number of requests in flight with each kind of request.
fn loads(opts: &Opts, keys: u64) -> Vec<(usize, Requests)> {
    let stride = if opts.has("keys") { STRIDE } else { 1 };
    let counts = opts.list("clients", &[256]);
    let pipelines = opts.list("batch", &[64]).into_iter().filter(|depth| *depth != 1);
    let writes = [1].into_iter().chain(pipelines).map(|depth| (false, depth));

    let mut loads = Vec::new();
    for (is_get, depth) in writes.chain([(true, 1)]) {
        let fitting: Vec<_> =
            counts.iter().filter(|count| count.checked_rem(depth) == Some(0)).collect();
        if fitting.is_empty() && opts.has("batch") {
            eprintln!("warning: --batch {depth} has no effect, since it divides none of --clients");
        }
        loads.extend(
            fitting.into_iter().map(|&count| (count, Requests { is_get, depth, keys, stride })),
        );
    }
    loads
}

/// Waits for the checkpoints that another cluster or kind of request has caused, up to 3 s.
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
    let (start, cpu) = (Instant::now(), servers.cpu());
    let mut lat = load.await;
    let (elapsed, cpu) = (start.elapsed(), servers.cpu() - cpu);
    let done = lat.0.len() as f64;
    let mut figures = vec![
        fig("ops_per_s", done / elapsed.as_secs_f64(), "1/s"),
        fig("server_cpu", cpu * 1e6 / done, "us"),
    ];
    figures.extend(lat.figures());
    figures
}
