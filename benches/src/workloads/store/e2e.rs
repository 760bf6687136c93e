//! `e2e`: stores in one process, each with its own log. A single client thread keeps a
//! constant number of writes in flight, or starts them at a fixed rate, and measures how long it
//! takes until each is applied.
//!
//! The stores are complete, with all of their threads, but exchange messages through channels,
//! with or without a [delay](crate::delay). Their state machine does nothing but validate commands,
//! so the results cover everything except for the storage engine.

use std::sync::mpsc;

use kv_db::node::unsynced::open_unsynced;
use kv_db::node::{directory_opener, open_directory};
use raftstore::disk::WriteRoute;

use crate::measure::against::{self, DIRECT, UNSYNCED};
use crate::measure::cells::{self, Cell, figure};
use crate::measure::cpu::cpu_time;
use crate::measure::delay::Followers;
use crate::measure::options::FigureOptions;
use crate::measure::rig::client::{Client, Load};
use crate::measure::rig::disks::Site;
use crate::measure::rig::reading::{Reading, micros};
use crate::measure::rig::{Cluster, Plan, SECS, Start, Subject};
use crate::workloads::store::device;
use crate::workloads::store::floor::Limits;
pub use crate::workloads::store::replicated_log::{OpenDisk, Sink, Stores, Waiter};
use crate::workloads::store::routes::routes_on;

/// Returns the ways to write the log, by their names in the figures.
fn variants() -> [(&'static str, OpenDisk); 4] {
    [
        ("raftkv", open_directory),
        (DIRECT, directory_opener(WriteRoute::Direct)),
        ("raftkv-written", directory_opener(WriteRoute::Written)),
        (UNSYNCED, open_unsynced),
    ]
}

/// Checks the options, and then runs the measurement or the comparison that they ask for.
pub fn try_run(options: &FigureOptions) -> Result<(), String> {
    options.check_e2e()?;
    let is_usual = |it: &Followers| *it == it.round_trips()[0].into();
    if (options.against.is_some() || options.chart.is_some())
        && !options.followers()?.iter().all(is_usual)
    {
        return Err("other libraries only run three stores with equal round trips".to_owned());
    }
    routes_on(&options.dir, &options.disk)?;

    if options.against.is_some() || options.chart.is_some() || options.baseline.is_some() {
        against::compare(options.against, options)
    } else {
        run(options)
    }
}

/// Runs the measurement for each disk, round trip and load.
fn run(options: &FigureOptions) -> Result<(), String> {
    let plan = Plan {
        dir: options.dir.clone(),
        disks: options.disk.clone(),
        followers: options.followers()?,
        payloads: options.payloads(&[256]),
        loads: Load::list(&options.clients(&[]), &options.rate),
        in_passes: options.pass,
        time: options.time(SECS),
        cpu_time,
        device_bytes: device::bytes_written,
    };

    // The kernel writes an unsynced log back later, which would disturb other measurements.
    let wants_unsynced = options.filter.iter().any(|part| part.contains("unsynced"));
    let subjects = variants().into_iter().map(subject).filter(|it| it.is_synced || wants_unsynced);
    let (misses, missed) = mpsc::channel();
    let cells = plan.trials(subjects.collect()).into_iter().map(|(name, mut measure)| {
        let convert = |(metric, value, unit)| figure(metric, value, unit);
        let misses = misses.clone();
        Cell::new(name.clone(), move || {
            let readings = measure();
            // The median would hide a single round.
            if readings.iter().any(|&(metric, share, _)| metric == "unsent" && share > 0.0) {
                misses.send(name.clone()).expect("the receiver outlives the cells");
            }
            readings.into_iter().map(convert).collect()
        })
    });
    cells::run(cells.collect(), options.rounds(5), options)?;
    cells::check_rates(missed.try_iter())
}

fn subject((name, open): (&'static str, OpenDisk)) -> Subject {
    let is_synced = name != UNSYNCED;
    let start: Start = Box::new(move |site| {
        let contender = Contender::start(site, open, is_synced);
        // New stores fill their segments, as other implementations do before they are measured.
        device::wait_until_idle();
        Box::new(contender)
    });
    Subject { name, is_synced, reuses_files: true, start }
}

/// Running stores, and the limits that were measured just before they started.
struct Contender {
    stores: Stores,
    limits: Limits,
}

impl Contender {
    fn start(site: &Site, open: OpenDisk, is_synced: bool) -> Contender {
        let limits = if is_synced { Limits::measure(site) } else { Limits::of(&site.followers) };
        let stores = Stores::start_on(site, open);
        Contender { stores, limits }
    }
}

impl Cluster for Contender {
    fn serve(&mut self, client: Client, payload: &[u8]) -> Client {
        client.run(&mut self.stores, payload)
    }

    fn limits(&self, load: Load, payload_bytes: usize) -> Vec<Reading> {
        let limit = self.limits.rate(load, payload_bytes);
        let mut readings = vec![("floor", micros(self.limits.floor), "us")];
        readings.extend(limit.is_finite().then_some(("limit", limit, "1/s")));
        readings
    }

    fn finish(self: Box<Self>) {
        Box::new(self.stores).finish();
    }
}
