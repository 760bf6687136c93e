use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use raftstore::disk::Disk;
use raftstore::disk::sim::{Fault, SimDisk};
use raftstore::identity::ClusterId;
use raftstore::transport::local::Network;
use raftstore::{Region, RegionId};
use tempfile::TempDir;

use super::*;
use crate::http::{Endpoint, EndpointLimits, Page};
use crate::store::{RunningStore, StoreOptions};

/// If something takes this long, assume that it's stuck.
const PATIENCE: Duration = Duration::from_secs(30);

const DOCUMENTATION: &str = include_str!("../../../docs/server/metrics.md");

/// A series that appears once store 1 has sent a beat.
const OWN_REGIONS: &str = "raftkv_store_regions{store=\"1\"}";

fn listener() -> TcpListener {
    TcpListener::bind("127.0.0.1:0").expect("a free port")
}

struct Watched {
    store: Arc<RunningStore>,
    endpoint: Endpoint,
}

impl Watched {
    fn new(options: StoreOptions, network: &Network) -> Watched {
        let transport = network.transport(options.db.store);
        let store = RunningStore::start(options, transport, listener()).expect("it starts");
        let store = Arc::new(store);
        let of = Arc::clone(&store);
        let page = move |path: &str| of.page(path);
        let endpoint = Endpoint::start(listener(), "metrics", EndpointLimits::default(), page);
        Watched { store, endpoint: endpoint.expect("a thread") }
    }

    /// Retries a command until there is a leader.
    fn ask(&self, command: &str) -> String {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let mut socket = TcpStream::connect(self.store.address()).expect("it listens");
            socket.write_all(format!("{command}\r\n").as_bytes()).expect("connected");
            let mut line = String::new();
            BufReader::new(socket).read_line(&mut line).expect("an answer");
            if !line.starts_with("-TRYAGAIN") || Instant::now() > deadline {
                return line.trim_end().to_owned();
            }
        }
    }

    fn scrape(&self) -> Scrape {
        let answer = get(&self.endpoint, "GET /metrics HTTP/1.1\r\nHost: here\r\n\r\n");
        let (head, body) = answer.split_once("\r\n\r\n").expect("a head and a body");
        assert!(head.starts_with("HTTP/1.1 200 OK\r\n"), "{head}");
        let kind = "\r\nContent-Type: text/plain; version=0.0.4; charset=utf-8\r\n";
        assert!(head.contains(kind), "{head}");
        assert!(head.contains(&format!("\r\nContent-Length: {}\r\n", body.len())), "{head}");
        Scrape::parse(body)
    }

    fn wait(&self, what: &str, is_so: impl Fn(&Scrape) -> bool) -> Scrape {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let scrape = self.scrape();
            if is_so(&scrape) {
                return scrape;
            }
            assert!(Instant::now() < deadline, "timed out waiting for {what}: {scrape:#?}");
        }
    }
}

fn options(store: u64, stores: u64, data: &Path) -> StoreOptions {
    let members = (1..=stores).map(StoreId).collect();
    let data = data.join(format!("store{store}"));
    let mut options = StoreOptions::new(StoreId(store), ClusterId(7), members, data);
    options.server.answer_timeout = PATIENCE;
    options
}

fn alone(dir: &TempDir) -> Watched {
    Watched::new(options(1, 1, dir.path()), &Network::new())
}

/// Sends a request, and returns the entire response.
fn get(endpoint: &Endpoint, request: impl AsRef<[u8]>) -> String {
    let mut socket = TcpStream::connect(endpoint.address()).expect("it listens");
    socket.set_read_timeout(Some(PATIENCE)).expect("a time");
    // The server may close the connection early.
    let _ = socket.write_all(request.as_ref());
    let mut answer = Vec::new();
    let _ = socket.read_to_end(&mut answer);
    String::from_utf8(answer).expect("text")
}

/// Parses the Prometheus format, more strictly than Prometheus itself.
#[derive(Debug, Default)]
struct Scrape {
    kinds: BTreeMap<String, String>,
    samples: BTreeMap<String, f64>,
}

impl Scrape {
    fn parse(page: &str) -> Scrape {
        let mut scrape = Scrape::default();
        let mut current = (String::new(), String::new());
        assert!(page.ends_with('\n'), "the last line ends with a line break");
        for line in page.lines() {
            if let Some(help) = line.strip_prefix("# HELP ") {
                let (name, text) = help.split_once(' ').expect("a help");
                assert!(!text.is_empty() && !text.contains('\\'), "{line}");
                current = (name.to_owned(), String::new());
            } else if let Some(kind) = line.strip_prefix("# TYPE ") {
                let (name, kind) = kind.split_once(' ').expect("a type");
                assert_eq!(name, current.0, "{line}");
                current.1 = kind.to_owned();
                let twice = scrape.kinds.insert(name.to_owned(), kind.to_owned());
                assert_eq!(twice, None, "{line}");
            } else {
                scrape.sample(line, &current);
            }
        }
        scrape
    }

    fn sample(&mut self, line: &str, (metric, kind): &(String, String)) {
        let (series, value) = line.rsplit_once(' ').expect("a value");
        let name = series.split('{').next().expect("a name");
        let suffix = name.strip_prefix(metric).expect("below its own type");
        let suffixes: &[&str] =
            if kind == "histogram" { &["_bucket", "_sum", "_count"] } else { &[""] };
        assert!(suffixes.contains(&suffix), "{line}");
        let legal = |c: char| c.is_ascii_alphanumeric() || c == '_';
        assert!(name.chars().all(legal), "{line}");
        let twice = self.samples.insert(series.to_owned(), value.parse().expect("a number"));
        assert_eq!(twice, None, "{line}");
    }

    fn value(&self, series: &str) -> f64 {
        let series = format!("raftkv_{series}");
        *self.samples.get(&series).unwrap_or_else(|| panic!("{series} is missing: {self:#?}"))
    }
}

/// `/metrics` is the only full list, and the manual may only name metrics that it has.
#[test]
fn every_metric_explains_itself_and_the_manual_names_no_other() {
    let dir = TempDir::new().expect("a directory");
    let watched = alone(&dir);
    let scrape = watched.wait("a beat", |now| now.samples.contains_key(OWN_REGIONS));
    let page = get(&watched.endpoint, "GET /metrics HTTP/1.1\r\nHost: here\r\n\r\n");
    let own = METRICS.iter().map(|metric| (metric.name, metric.kind, metric.help));
    let cluster = CLUSTER_METRICS.iter().map(|metric| (metric.name, metric.kind, metric.help));
    let mut names = BTreeSet::new();
    for (name, kind, help) in own.chain(cluster) {
        let head = format!("# HELP {name} {help}\n# TYPE {name} {}\n", kind.name());
        assert!(page.contains(&head) && help.ends_with('.'), "{head}");
        assert_eq!(name.ends_with("_total"), kind == MetricKind::Counter, "{name}");
        assert!(names.insert(name), "{name} is there twice");
    }
    assert!(scrape.kinds.keys().eq(&names), "{:?}", scrape.kinds);
    assert_eq!(names.len(), 89, "dashboards rely on each name, so this number may only rise");

    let words = DOCUMENTATION.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let documented: BTreeSet<&str> = words.filter(|word| word.starts_with("raftkv_")).collect();
    assert!(documented.len() > 10, "{documented:?}");
    for name in documented {
        assert!(
            names.contains(name)
                || scrape.samples.keys().any(|it| it.starts_with(&format!("{name}{{"))),
            "{name}"
        );
    }
    let with_samples = |name: &&str| {
        let is_of = |series: &String| series.starts_with(*name);
        scrape.samples.keys().any(is_of)
    };
    // A single store doesn't have any connections to report.
    let without: Vec<_> = names.iter().filter(|name| !with_samples(name)).collect();
    assert_eq!(without, [&"raftkv_network_store_is_connected"]);
    watched.store.stop().expect("in good order");
}

#[test]
fn the_alert_rules_only_use_series_that_exist() {
    let dir = TempDir::new().expect("a directory");
    let watched = alone(&dir);
    let scrape = watched.wait("a beat", |now| now.samples.contains_key(OWN_REGIONS));
    let names: BTreeSet<_> = scrape.samples.keys().filter_map(|it| it.split('{').next()).collect();

    let rules = include_str!("../../package/alerts.yml");
    let rules: Vec<&str> = rules.split("- alert: ").skip(1).collect();
    assert!(rules.len() > 10, "{rules:?}");
    for rule in rules {
        let words = rule.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let used: BTreeSet<&str> = words.filter(|word| word.starts_with("raftkv_")).collect();
        assert!(!used.is_empty() || rule.contains("up{"), "{rule}");
        assert!(used.is_subset(&names), "{rule}");
    }
    watched.store.stop().expect("in good order");
}

#[test]
fn regions_are_counted_and_only_a_store_that_is_out_of_touch_is_not_ready() {
    let region = |id| {
        let stores = [1, 2, 3].map(StoreId);
        let region = Region { id: RegionId(id), ..Region::first(&stores) };
        let mut info = crate::service::RegionInfo::new(region, stores.into());
        info.leader = Some(StoreId(1));
        info
    };
    let regions = (1..=10).map(region).collect();
    let mut view = ClusterView { is_in_touch: true, regions, stores: Vec::new() };
    assert!(matches!(view.readiness(), Page::Text(text) if text == "ready\n"));

    view.regions[..2].iter_mut().for_each(|info| info.leader = None);
    view.regions[..3].iter_mut().for_each(|info| info.pending = vec![StoreId(3)]);
    // The first region never moves.
    view.regions[..5].iter_mut().for_each(|info| info.wanted[0] = StoreId(4));
    view.regions[4..].iter_mut().for_each(|info| info.copies = Some((3, 5)));
    view.regions[9].crowded = "a".parse().ok();
    let scrape = Scrape::parse(&view.to_text());
    let count = |name: &str| scrape.value(&format!("regions{name}"));
    let counts = ["", "_without_leader", "_pending", "_moving", "_crowded"].map(count);
    assert_eq!(counts, [10.0, 2.0, 3.0, 4.0, 1.0]);
    assert_eq!(count("_under_replicated"), 6.0);

    let outage = "2 of 10 regions have no leader";
    assert!(matches!(view.readiness(), Page::Text(text) if text == format!("ready; {outage}\n")));
    view.is_in_touch = false;
    assert!(matches!(view.readiness(), Page::Unavailable(text) if text.ends_with(outage)));
}

#[test]
fn the_end_of_the_certificate_shows() {
    const NAME: &str = "tls_certificate_expiry_timestamp_seconds";
    let (data, certificates) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let dir = certificates.path().to_owned();
    crate::cli::cert::run(&crate::cli::cert::CertArgs { dir, hosts: Vec::new() }).unwrap();
    let tls = raftstore::transport::tls::Tls::open(certificates.path()).unwrap();
    let end = tls.expiry().unwrap().duration_since(UNIX_EPOCH).unwrap().as_secs_f64();

    for (tls, expected) in [(None, f64::INFINITY), (Some(tls), end)] {
        let mut options = options(1, 1, &data.path().join(expected.to_string()));
        options.server.tls = tls;
        let watched = Watched::new(options, &Network::new());
        assert_eq!(watched.scrape().value(NAME), expected);
        watched.store.stop().expect("in good order");
    }
}

/// Buckets are cumulative, and the last one must equal the total.
fn check_histograms(scrape: &Scrape) {
    let histograms = scrape.kinds.iter().filter(|(_, kind)| *kind == "histogram");
    let series = histograms.flat_map(|(name, _)| {
        let count = format!("{name}_count");
        let labels: Vec<_> =
            scrape.samples.keys().filter_map(|it| it.strip_prefix(&count)).collect();
        assert!(!labels.is_empty(), "{name}");
        labels.into_iter().map(move |label| (name, label))
    });
    for (name, label) in series {
        let first = label.replace('{', "").replace('}', ",");
        let prefix = format!("{name}_bucket{{{first}le=\"");
        let mut buckets: Vec<(f64, f64)> = scrape
            .samples
            .iter()
            .filter_map(|(series, count)| {
                let bound = series.strip_prefix(&prefix)?.strip_suffix("\"}")?;
                let bound = if bound == "+Inf" { f64::INFINITY } else { bound.parse().ok()? };
                Some((bound, *count))
            })
            .collect();
        buckets.sort_by(|a, b| a.0.total_cmp(&b.0));
        assert!(buckets.len() > 10, "{name}");
        assert!(buckets.windows(2).all(|pair| pair[0].1 <= pair[1].1), "{name}: {buckets:?}");
        let all = buckets.last().map(|bucket| bucket.1);
        assert_eq!(all, scrape.samples.get(&format!("{name}_count{label}")).copied(), "{name}");
    }
}

#[test]
fn values_move_as_writes_happen() {
    let (dir, network) = (TempDir::new().expect("a directory"), Network::new());
    let stores: Vec<Watched> =
        (1..=3).map(|id| Watched::new(options(id, 3, dir.path()), &network)).collect();
    // The deadline is stored next to the key, but must not count as one.
    assert_eq!(stores[0].ask("SET a 1 EX 100000"), "+OK");
    let is_leader = |watched: &&Watched| {
        watched.wait("a leader", |now| now.value("server_has_leader{region=\"1\"}") == 1.0);
        watched.scrape().value("server_is_leader{region=\"1\"}") == 1.0
    };
    let leader = stores.iter().find(is_leader).expect("one leads");
    let before = leader.scrape();
    for n in 0..20 {
        assert_eq!(leader.ask(&format!("SET key{n} value{n}")), "+OK");
    }
    leader.ask("GET key7");
    let after = leader.wait("the next tick", |now| {
        now.value("server_proposals_applied_total")
            >= before.value("server_proposals_applied_total") + 20.0
            && now.value("server_proposals_total") >= before.value("server_proposals_total") + 20.0
            && now.value("state_keys") == 21.0
            && now.value("server_proposals_pending") == 0.0
    });
    check_histograms(&after);
    let grew = |series: &str| after.value(series) - before.value(series);
    assert!(grew("disk_wal_fsync_duration_seconds_count") >= 20.0, "each was synced on its own");
    assert!(grew("disk_wal_fsync_duration_seconds_sum") > 0.0);
    assert!(grew("disk_wal_write_bytes_total") > 20.0 * 10.0);
    assert!(grew("disk_wal_batch_bytes_sum") == grew("disk_wal_write_bytes_total"));
    assert!(grew("server_apply_duration_seconds_count") >= 20.0);
    assert!(grew("network_messages_sent_total") >= 40.0, "to two followers");
    assert!(grew("raft_applied_index{region=\"1\"}") >= 20.0);
    assert_eq!(after.value("raft_groups_led"), 1.0);
    assert!(after.value("server_leader_changes_seen_total") >= 1.0);
    assert!(after.value("disk_wal_live_bytes") > 0.0);
    assert_eq!(after.value("disk_wal_fsync_failures_total"), 0.0);
    assert_eq!(after.value(&format!("server_id{{store=\"{}\"}}", leader.store.store())), 1.0);
    let led: f64 = stores.iter().map(|s| s.scrape().value("raft_groups_led")).sum();
    assert_eq!(led, 1.0, "stores in one process have separate metrics");

    let stages = ["inbox", "held", "commit", "apply_wait", "apply", "append", "sync"];
    leader.wait("a timed write", |now| {
        leader.ask("SET a 2");
        stages
            .iter()
            .all(|it| now.value(&format!("write_stage_seconds_count{{stage=\"{it}\"}}")) > 0.0)
    });
    stores.iter().for_each(|watched| watched.store.stop().expect("in good order"));
}

/// `open_sim` is a function pointer, so it can't capture this.
static DISK: OnceLock<SimDisk> = OnceLock::new();

fn open_sim(_: &Path) -> std::io::Result<Arc<dyn Disk>> {
    Ok(DISK.get_or_init(|| SimDisk::new(1)).mount())
}

#[test]
fn a_failed_sync_shows() {
    let dir = TempDir::new().expect("a directory");
    let mut options = options(1, 1, dir.path());
    options.db.open_disk = open_sim;
    let watched = Watched::new(options, &Network::new());
    assert_eq!(watched.ask("SET a 1"), "+OK");
    assert_eq!(watched.scrape().value("server_is_failed"), 0.0);
    // The next operation may or may not be one of the log's, so let all of them fail.
    DISK.get().expect("in use").fail(0, Fault::PowerCut);
    let answer = watched.ask("SET a 2");
    assert!(answer.starts_with('-'), "it must not be acknowledged: {answer}");
    let after = watched.wait("the failure", |now| now.value("server_is_failed") == 1.0);
    let failures = ["disk_wal_fsync_failures_total", "disk_wal_write_failures_total"];
    assert_eq!(failures.map(|series| after.value(series)).iter().sum::<f64>(), 1.0);
    for path in ["health", "ready"] {
        let answer = get(&watched.endpoint, format!("GET /{path} HTTP/1.1\r\n\r\n"));
        assert!(answer.starts_with("HTTP/1.1 503 "), "{answer}");
    }
    assert!(watched.store.stop().is_err(), "it had failed");
}

#[test]
fn a_store_is_healthy_at_once_and_ready_with_a_leader() {
    let dir = TempDir::new().expect("a directory");
    let watched = Watched::new(options(1, 3, dir.path()), &Network::new());
    let status = |path: &str| {
        let answer = get(&watched.endpoint, format!("GET /{path} HTTP/1.1\r\n\r\n"));
        answer.split(' ').nth(1).map(str::to_owned)
    };
    assert_eq!(["health", "ready"].map(status), [Some("200".into()), Some("503".into())]);
    watched.store.stop().expect("in good order");
    let dir = TempDir::new().expect("a directory");
    let watched = alone(&dir);
    assert_eq!(watched.ask("SET a 1"), "+OK");
    let answer = get(&watched.endpoint, "GET /ready HTTP/1.1\r\n\r\n");
    assert!(answer.ends_with("\r\n\r\nready\n"), "{answer}");
    watched.store.stop().expect("in good order");
}

#[test]
fn garbage_gets_an_error_and_does_no_harm() {
    let dir = TempDir::new().expect("a directory");
    let watched = alone(&dir);
    let long = format!("GET /metrics HTTP/1.1\r\nX: {}", "x".repeat(16 << 10));
    let many = format!("GET /metrics HTTP/1.1\r\n{}\r\n", "a: b\r\n".repeat(100));
    for (request, answer) in [
        (&b"GET / HTTP/1.1\r\n\r\n"[..], "HTTP/1.1 404 "),
        (b"GET /metrics/x HTTP/1.0\r\n\r\n", "HTTP/1.1 404 "),
        (b"GET /metrics?name=x HTTP/1.1\r\n\r\n", "HTTP/1.1 200 "),
        (b"POST /metrics HTTP/1.1\r\nContent-Length: 3\r\n\r\nabc", "HTTP/1.1 405 "),
        (b"*1\r\n$4\r\nPING\r\n", "HTTP/1.1 400 "),
        (b"\xff\xfe\x00\x01", "HTTP/1.1 400 "),
        (&[0; 100], "HTTP/1.1 400 "),
        (long.as_bytes(), "HTTP/1.1 431 "),
        (many.as_bytes(), "HTTP/1.1 431 "),
    ] {
        let answered = get(&watched.endpoint, request);
        let shown = String::from_utf8_lossy(&request[..request.len().min(40)]);
        assert!(answered.starts_with(answer), "{shown:?}: {answered:?}");
    }
    let head = get(&watched.endpoint, "HEAD /metrics HTTP/1.1\r\n\r\n");
    assert!(head.starts_with("HTTP/1.1 200 ") && head.ends_with("\r\n\r\n"), "{head:?}");
    // Some random bytes.
    let mut random = fastrand::Rng::with_seed(1);
    for _ in 0..200 {
        let garbage: Vec<u8> = (0..random.usize(..300)).map(|_| random.u8(..)).collect();
        let mut socket = TcpStream::connect(watched.endpoint.address()).expect("it listens");
        let _ = socket.write_all(&garbage);
        let _ = socket.shutdown(Shutdown::Write);
        let _ = socket.read_to_end(&mut Vec::new());
    }
    assert_eq!(watched.ask("SET a 1"), "+OK");
    watched.scrape();
    watched.store.stop().expect("in good order");
}

#[test]
fn slow_clients_do_not_keep_others_out() {
    let limits = EndpointLimits {
        time_max: Duration::from_millis(50),
        connections_max: 2,
        ..EndpointLimits::default()
    };
    let page = |_: &str| Some(Page::Text("page\n".to_owned()));
    let endpoint = Endpoint::start(listener(), "metrics", limits, page).expect("a thread");
    // Without the end of the request.
    assert!(get(&endpoint, "GET /metrics HTTP/1.1\r\n").starts_with("HTTP/1.1 408 "));

    let patient = EndpointLimits { time_max: PATIENCE, ..limits };
    let endpoint = Endpoint::start(listener(), "metrics", patient, page).expect("a thread");
    let silent = [(); 20].map(|()| TcpStream::connect(endpoint.address()).expect("it listens"));
    assert!(get(&endpoint, "GET /metrics HTTP/1.1\r\n\r\n").ends_with("\r\n\r\npage\n"));
    // Only the latest one is still open.
    for mut stream in silent.into_iter().take(19) {
        assert_eq!(stream.read(&mut [0]).expect("closed"), 0);
    }
    endpoint.stop();
    assert!(TcpStream::connect(endpoint.address()).is_err(), "it still listens");
}
