//! `stages`: where the time of a write goes, on the stores of [`e2e`](super::e2e).
//!
//! The leader times its writes in any case, so this only reads its metrics before and after a run.

use std::time::Duration;

use kv_db::node::open_directory;
use raftstore::node::metrics::NodeMetrics;

use crate::measure::cells::check_rates;
use crate::measure::medium::{IN_MEMORY, are_in_memory};
use crate::measure::options::{FigureOptions, check_output};
use crate::measure::rig::client::{Client, Load};
use crate::measure::rig::disks::{Disks, Site};
use crate::measure::rig::reading::micros;
use crate::measure::rig::{Cluster, noise, warm_up};
use crate::report::stages::{Breakdown, STAGES, table, waterfall};
use crate::workloads::store::replicated_log::Stores;
use crate::workloads::store::routes::routes_on;

/// Prints a table for each disk, round trip and payload, and draws the chart if one is wanted.
pub fn stages(options: &FigureOptions) -> Result<(), String> {
    options.check_e2e()?;
    check_output("--chart", options.chart.as_deref())?;
    routes_on(&options.dir, &options.disk)?;

    let mut missed = Vec::new();
    for disks in &options.disk {
        for followers in options.followers()? {
            for bytes in options.payloads(&[256]) {
                let loads = measure(
                    &Site::create(&options.dir, disks, followers.clone())?,
                    bytes,
                    options,
                )?;
                let place = match disks {
                    _ if are_in_memory(disks, &options.dir) => IN_MEMORY.to_owned(),
                    Disks::Shared => "one shared disk".to_owned(),
                    Disks::Model(_) => format!("simulated disks with syncs of {disks} ms"),
                    Disks::Own(_) => "a disk each".to_owned(),
                };
                let setting = format!(
                    "Replicated log with writes of {bytes} B; {place}; a simulated round trip of {followers} ms"
                );

                print!("{}", table(&setting, &loads));
                missed
                    .extend(loads.iter().filter(|it| it.has_missed_rate).map(|it| it.load.clone()));
                if let Some(path) = &options.chart {
                    let written = std::fs::write(path, waterfall(&setting, &loads));
                    written.map_err(|error| format!("{}: {error}", path.display()))?;
                }
            }
        }
    }
    check_rates(missed)
}

/// Runs all loads on one warm cluster.
fn measure(site: &Site, bytes: usize, options: &FigureOptions) -> Result<Vec<Breakdown>, String> {
    let mut stores = Stores::start_on(site, open_directory);
    warm_up(&mut stores, Some(site), bytes);

    let (payload, time) = (noise(bytes, 17), options.time(3.0));
    let loads = Load::list(&options.clients(&[]), &options.rate).into_iter().map(|load| {
        let client = |time| Client::timed(load, time).in_passes(options.pass);
        // Group commit has to adapt to the load first.
        stores.serve(client(time / 10), &payload);

        let before = stores.leader().metrics();
        let client = stores.serve(client(time), &payload);
        site.audit(std::slice::from_ref(&client));
        breakdown(load, &client, [before, stores.leader().metrics()])
    });

    let loads = loads.collect();
    Box::new(stores).finish();
    loads
}

/// Returns the means of a client's writes, from the leader's metrics before and after them.
fn breakdown(load: Load, client: &Client, metrics: [NodeMetrics; 2]) -> Result<Breakdown, String> {
    let load = match load {
        Load::InFlight(writes) => format!("{writes} in flight"),
        Load::Rate(writes) => format!("{writes} per second"),
    };

    let grown = STAGES.map(|(name, ..)| {
        let [before, after] = metrics.each_ref().map(|it| {
            &it.write_stages
                .iter()
                .find(|stage| stage.0 == name)
                .expect("a node times each stage")
                .1
        });
        (after.count() - before.count(), after.sum - before.sum)
    });
    if grown.iter().any(|(samples, _)| *samples == 0) {
        return Err(format!("with {load}, there were too few writes to time any; raise --secs"));
    }

    let writes = client.latencies.len() as f64;
    Ok(Breakdown {
        load,
        stages: grown.map(|(samples, nanos)| nanos as f64 / 1e3 / samples as f64),
        latency: micros(client.latencies.iter().sum::<Duration>()) / writes,
        entries_per_sync: writes / (metrics[1].counters.syncs - metrics[0].counters.syncs) as f64,
        writes_per_second: writes / client.elapsed().as_secs_f64(),
        samples: grown[0].0,
        has_missed_rate: client.unsent() > 0,
    })
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::measure::delay::RoundTrip;

    #[test]
    fn a_slow_disk_shows_in_the_sync_and_a_slow_network_in_the_commit() {
        let (disks, round_trip) =
            (Disks::Model(Duration::from_millis(4)), RoundTrip::from_micros(8000));
        let site = Site::create(Path::new(""), &disks, round_trip).unwrap();
        let mut stores = Stores::start_on(&site, open_directory);

        let before = stores.leader().metrics();
        let client = stores.serve(Client::counted(16, 64), b"x");
        // The leader records a write after its answer, and has done so for all once it has stopped.
        let leader = stores.leader().clone();
        stores.stop();

        let found = breakdown(Load::InFlight(16), &client, [before, leader.metrics()]).unwrap();
        let [_, _, commit, _, sync, ..] = found.stages;
        assert!(sync >= 4000.0 && commit >= 12_000.0, "{found:?}");
    }
}
