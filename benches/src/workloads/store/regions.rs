//! `regions`: what splitting gains and costs, on complete stores in one process. They sync their
//! logs, but exchange messages through channels. All regions come from real splits.
//!
//! | cell | stores | measures |
//! |---|---|---|
//! | `share` | 6 | each store's part of the data, with three replicas and splits by size |
//! | `single`, `pipeline` | 3 | 512 writes of random keys in flight, with one region and with 100 |
//! | `transaction` | 3 | the latency of a transaction over two regions, and of a single write |
//! | `fill` | 3 + 1 | latencies while a new store receives its regions, and before |
//! | `idle` | 5 | processor time and memory of many regions without clients |
//! | `cost` | 3 | processor time per key. Only these stores are processes of their own, with sockets |
//!
//! `via1` sends everything through the store that leads the unsplit cluster, and `via3` uses all
//! three stores.

mod cost;
pub mod load;
mod quick;

use std::path::PathBuf;
use std::process;
use std::time::{Duration, Instant};

use kv_db::node::KvNode;
use kv_db::node::cluster::Cluster;
use kv_db::{KvCallback, Op};
use raftstore::{RegionId, StoreChange};

use self::load::{Load, PAYLOAD, Run, Shape};
use self::quick::{scaled, seconds};
use crate::measure::options::{FigureOptions, first_of};
use crate::measure::processes::{Outcome, processor_time};
use crate::report::statistics::median;
use crate::report::text::print;
use crate::workloads::memory::heap_bytes;
use crate::workloads::store::servers::STILL;

const REGIONS: u16 = 100;
const IN_FLIGHT: usize = 512;

/// Runs all selected measurements.
pub fn run(options: &FigureOptions) -> Result<(), String> {
    let unfiltered = options.unfiltered();
    let parts = ["idle", "share", "transaction", "fill"].map(|part| format!("regions/{part}"));
    let speed_names = speed_cells(&unfiltered).into_iter().map(|(name, ..)| name);
    let cost_names = cost::cells(&unfiltered).into_iter().map(|(name, _)| name);
    let names = parts.into_iter().chain(speed_names).chain(cost_names);
    options.check_filter(&Vec::from_iter(names.chain([cost::LATENCY.to_owned()])))?;

    let all = || -> Outcome {
        // First, since the heap is smallest now.
        if options.wants("regions/idle") {
            idle(options)?;
        }
        if options.wants("regions/share") {
            share(options)?;
        }
        speed(options)?;
        if options.wants("regions/fill") {
            fill(options)?;
        }
        cost::run(options)
    };
    all().map_err(|error| error.to_string())
}

/// Returns for each part of the measurement whether it is selected, and the options that it uses.
pub(crate) fn options_by_part(options: &FigureOptions) -> Vec<(bool, &'static str)> {
    let speed = speed_cells(options);
    vec![
        (options.wants("regions/idle"), "secs groups"),
        (options.wants("regions/share"), "keys"),
        (!speed.is_empty(), "rounds secs keys"),
        (speed.iter().any(|(name, ..)| name.contains("pipeline")), "batch"),
        (options.wants("regions/transaction"), "secs keys"),
        (options.wants("regions/fill"), "secs keys clients"),
        (!cost::cells(options).is_empty(), "rounds secs keys program baseline redis no-range"),
        (options.wants(cost::LATENCY), "rounds secs keys program"),
    ]
}

/// A cluster that is stopped and deleted when dropped.
struct Subject {
    cluster: Cluster<KvNode>,
    dir: PathBuf,
}

impl Subject {
    /// Starts a cluster with three replicas.
    fn start(options: &FigureOptions, name: &str, stores: u64) -> Outcome<Subject> {
        let dir = options.dir.join(format!("regions-{name}"));
        let _ = std::fs::remove_dir_all(&dir);
        let cluster = Cluster::start(&dir, stores, |_| {})?;
        let subject = Subject { cluster, dir };

        if stores > 3 {
            let change = StoreChange::Replicas(3).encode().into();
            subject.cluster.execute(Op::ChangeStores { change })?;
            subject.cluster.settle(Duration::from_secs(1))?;
        }
        Ok(subject)
    }

    fn stores(&self) -> &[KvNode] {
        self.cluster.stores()
    }
}

impl Drop for Subject {
    fn drop(&mut self) {
        if let Err(error) = self.cluster.stop() {
            eprintln!("warning: {error}");
        }
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}

fn share(options: &FigureOptions) -> Outcome {
    let subject = Subject::start(options, "share", 6)?;
    let keys = scaled(options, options.keys);
    let service = subject.stores()[0].service();

    let (callback, answer) = KvCallback::pair();
    service.set_region_bytes((keys * PAYLOAD as u64 / 32).max(1 << 10), callback);
    answer.recv()??;
    Load::new(keys).fill(subject.stores());
    subject.cluster.settle(STILL)?;

    let regions = service.regions();
    let total: u64 = regions.iter().filter_map(|info| info.keys).sum();
    let percent = |store: &KvNode| 100.0 * store.contents().keys as f64 / total as f64;
    let name = "regions/share/n6";
    print(name, "regions", regions.len() as f64, "count");
    for store in subject.stores() {
        print(name, &format!("store{}", store.node().store()), percent(store), "%");
    }
    print(name, "largest", subject.stores().iter().map(percent).fold(0.0, f64::max), "%");
    Ok(())
}

/// Returns the selected cells of [`speed`]: their names, the stores they use, and their batches.
fn speed_cells(options: &FigureOptions) -> Vec<(String, usize, usize)> {
    let mut cells = Vec::new();
    for via in [1, 3] {
        cells.push((format!("regions/single/via{via}"), via, 1));
        for batch in options.batches(&[16, 128]) {
            cells.push((format!("regions/pipeline/via{via}/b{batch}"), via, batch.max(1)));
        }
    }
    cells.retain(|(name, ..)| options.wants(name));
    cells
}

/// Compares a split cluster with an unsplit one, in alternating rounds.
fn speed(options: &FigureOptions) -> Outcome {
    let cells = speed_cells(options);
    let has_transaction = options.wants("regions/transaction");
    if cells.is_empty() && !has_transaction {
        return Ok(());
    }

    let subjects = [Subject::start(options, "one", 3)?, Subject::start(options, "many", 3)?];
    subjects[1].cluster.split(REGIONS)?;
    let keys = scaled(options, options.keys);
    subjects.iter().for_each(|subject| Load::new(keys).fill(subject.stores()));

    let mut load = Load::new(keys);
    for (name, via, batch) in cells {
        let mut rounds = [Vec::new(), Vec::new()];
        for _ in 0..options.rounds(if options.quick { 1 } else { 3 }).max(1) {
            for (subject, rounds) in subjects.iter().zip(&mut rounds) {
                rounds.push(throughput(subject, &mut load, via, batch, seconds(options, 0.7)));
            }
        }

        let mut rates = Vec::new();
        for (regions, rounds) in [1, REGIONS].into_iter().zip(rounds) {
            for (at, (metric, unit)) in THROUGHPUT.into_iter().enumerate() {
                let values: Vec<f64> = rounds.iter().map(|round| round[at]).collect();
                print(&format!("{name}/r{regions}"), metric, median(&values), unit);
                rates.extend((at == 0).then(|| median(&values)));
            }
        }
        print(&name, "many_to_one", rates[1] / rates[0], "ratio");
    }

    if has_transaction {
        transaction(&subjects[1], &mut load, seconds(options, 1.5));
    }
    Ok(())
}

/// The metrics of [`throughput`], and their units.
const THROUGHPUT: [(&str, &str); 4] = [
    ("writes_per_s", "1/s"),
    ("syncs_per_round", "ratio"),
    ("writes_per_sync", "ratio"),
    ("failed", "count"),
];

fn throughput(
    subject: &Subject,
    load: &mut Load,
    via: usize,
    batch: usize,
    time: Duration,
) -> [f64; THROUGHPUT.len()] {
    let counts = || {
        // The stores publish their counters on each tick.
        std::thread::sleep(Duration::from_millis(100));
        let all = subject.stores().iter().map(|store| store.node().counters());
        all.fold((0, 0), |(syncs, rounds), it| (syncs + it.syncs, rounds + it.store.rounds))
    };

    let before = counts();
    let window = IN_FLIGHT.div_ceil(batch);
    let run = load.during(&subject.stores()[..via], Shape::Puts(batch), window, time);
    let after = counts();

    let writes = (run.done.len() * batch) as f64;
    let (syncs, rounds) = ((after.0 - before.0) as f64, (after.1 - before.1) as f64);
    let syncs_per_store = syncs / subject.stores().len() as f64;
    [
        writes / run.elapsed.as_secs_f64(),
        syncs / rounds,
        writes / syncs_per_store,
        run.failed as f64,
    ]
}

fn transaction(subject: &Subject, load: &mut Load, time: Duration) {
    let mut measure = |name: &str, shape| {
        let run = load.during(&subject.stores()[..1], shape, 1, time);
        print_latencies(&format!("regions/transaction/{name}"), &run, Instant::now())
    };

    let [single, _] = measure("single", Shape::Puts(1));
    for (name, shape) in [("mset", Shape::Pair), ("transfer", Shape::Transfer)] {
        let [p50, _] = measure(name, shape);
        print(&format!("regions/transaction/{name}"), "p50_to_single", p50 / single, "ratio");
    }
}

/// Prints and returns the median and the 99th percentile of the requests sent before `end`.
fn print_latencies(name: &str, run: &Run, end: Instant) -> [f64; 2] {
    let figures = run.latencies_before(end).figures();
    figures.iter().for_each(|it| print(name, it.metric, it.value, it.unit));
    print(name, "failed", run.failed as f64, "count");
    [0, 1].map(|at| figures.get(at).map_or(f64::NAN, |figure| figure.value))
}

fn fill(options: &FigureOptions) -> Outcome {
    let mut subject = Subject::start(options, "fill", 3)?;
    subject.cluster.split(REGIONS)?;
    let mut load = Load::new(scaled(options, options.keys));
    load.fill(subject.stores());

    let window = first_of("--clients", &options.clients(&[64])).max(1);
    let name = format!("regions/fill/c{window}");
    let usual = load.during(subject.stores(), Shape::Puts(1), window, seconds(options, 4.0));
    let [_, usual] = print_latencies(&format!("{name}/usual"), &usual, Instant::now());

    subject.cluster.join(&subject.dir)?;
    let (start, cluster) = (Instant::now(), &subject.cluster);
    let (run, end) = std::thread::scope(|scope| {
        let watcher = scope.spawn(|| cluster.settle(STILL));
        let goes_on = |_| !watcher.is_finished();
        let run = load.drive(&cluster.stores()[..3], Shape::Puts(1), window, goes_on);
        (run, watcher.join().expect("the watcher does not panic"))
    });
    let end = end?;

    let [_, filling] = print_latencies(&format!("{name}/filling"), &run, end);
    let received = subject.stores()[3].node().counters().snapshot_bytes_received;
    print(&name, "received", received as f64 / f64::from(1 << 20), "MiB");
    print(&name, "duration", (end - start).as_secs_f64(), "s");
    print(&name, "p99_to_usual", filling / usual, "ratio");
    Ok(())
}

fn idle(options: &FigureOptions) -> Outcome {
    let regions = u16::try_from(scaled(options, options.groups as u64));
    let regions = regions.map_err(|_| "--groups is too large for this measurement")?;
    let subject = Subject::start(options, "idle", 5)?;
    let name = format!("regions/idle/n5/r{regions}");

    let (heap_before, start) = (heap_bytes(), Instant::now());
    subject.cluster.split(regions)?;
    let end = subject.cluster.settle(STILL)?;
    print(&name, "splitting", (end - start).as_secs_f64(), "s");

    let (before, start) = (processor_time(process::id()), Instant::now());
    std::thread::sleep(seconds(options, 10.0));
    if let Some((before, after)) = before.zip(processor_time(process::id())) {
        let cores = (after - before).as_secs_f64() / start.elapsed().as_secs_f64();
        print(&name, "core_per_store", 100.0 * cores / subject.stores().len() as f64, "%");
    }

    // This includes each store's copy of the directory.
    let heap = heap_before.zip(heap_bytes()).map(|(before, after)| after.saturating_sub(before));
    let statuses = subject.stores().iter().flat_map(|store| store.node().statuses());
    let replicas = statuses.filter(|status| status.region.id != RegionId::FIRST).count();
    print(&name, "replicas", replicas as f64, "count");
    if let Some(heap) = heap {
        print(&name, "heap_per_replica", heap as f64 / 1024.0 / replicas.max(1) as f64, "KiB");
    }
    Ok(())
}
