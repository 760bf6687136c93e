//! `cargo headline`: a few benchmarks of proposing and committing, for longer than `cargo bench`
//! runs them. Their results become a table and a chart in `target/headline`.

use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use benches::disks::Disks;
use benches::fresh::{ResultFiles, check_variables};
use benches::headline::{Row, chart, table};
use benches::ladder::ladder;
use benches::medium::are_in_memory;
use criterion::Criterion;
use raftstore::disk::WriteRoute;
use serde_json::Value;

use crate::{core, store};

/// The filter that selects these benchmarks.
pub const FILTER: &str = "headline";

const SAMPLES: usize = 10;

/// The file in which criterion saves a benchmark's times.
const SAMPLE: &str = "sample.json";

/// Follows the table.
const LEGEND: &str = "\
- `core` is Raft alone, without disks: `n3` has three nodes, and `b64` takes 64 entries at a time.
- `log` and `kv` are three stores with synced logs: `w512` has 512 writes in flight, each one entry.
  `mapped`, `direct` or `written` is how the log reaches the disk, and `p256` means 256 bytes.
- `rtt0.5` adds a round trip of 0.5 ms. `model1` gives each store a simulated disk, with syncs of
  1 ms. Without `model` or `own`, the stores share this machine's disk.
- The range is that of the samples, which are all from one cluster. Another run may lie outside it.
- The floor is a round trip and a sync. The limit is the rate that the floor and the disk allow.
";

/// Follows the legend if the target directory or another disk is a tmpfs.
const IN_MEMORY: &str = "- In this run, a disk was really memory. Its rows are NOT SYNCED.\n";

/// A benchmark's group, function and parameter.
type Id = [String; 3];

/// Returns the benchmarks, with the stores on the first route that works on their disks. The
/// ladder also has the direct route.
fn selection(all: &[(Disks, Vec<WriteRoute>)]) -> Vec<Id> {
    let core = [
        ["core/propose", "p256", "b1"],
        ["core/propose", "p256", "b64"],
        ["core/commit", "n3", "p256/b1"],
        ["core/commit", "n3", "p256/b64"],
        ["core/commit", "n3", "p256/b512"],
    ];

    let mut ids = core.map(|id| id.map(str::to_owned)).to_vec();
    for (disks, routes) in all {
        let mut add = |group: &str, route: WriteRoute, cells: &[&str]| {
            for cell in cells {
                let parameter = format!("p256/{cell}{}", disks.suffix());
                ids.push([group, route.name(), &parameter].map(str::to_owned));
            }
        };
        if *disks != Disks::Shared {
            add("log/commit", routes[0], &["w1/rtt0.5", "w64/rtt0.5", "w512/rtt0.5"]);
            continue;
        }

        for group in ["log/commit", "kv/commit"] {
            for &route in routes.iter().filter(|it| [routes[0], WriteRoute::Direct].contains(it)) {
                add(group, route, &["w1", "w64", "w512"]);
            }
        }
        add("log/commit", routes[0], &["w1/rtt0.5", "w512/rtt0.5", "w1/rtt5", "w512/rtt5"]);
    }
    ids
}

/// Runs the benchmarks, and prints the table.
pub fn run() -> Result<(), Box<dyn Error>> {
    check_variables(|name| std::env::var_os(name).is_some())?;
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR"));
    let disks = store::disks(dir);
    let ids = selection(&disks);
    let names: Vec<_> = ids.iter().map(|id| id.join("/")).collect();
    if std::env::args().any(|argument| argument == "--list") {
        names.iter().for_each(|name| println!("{name}: benchmark"));
        return Ok(());
    }

    let home = home();
    let mut criterion = Criterion::default()
        .warm_up_time(Duration::from_millis(400))
        .measurement_time(Duration::from_millis(2500))
        .nresamples(10_000)
        .sample_size(SAMPLES)
        .output_directory(&home)
        .configure_from_args()
        .with_filter(format!("^({})$", names.join("|")))
        .without_plots();

    let files = ResultFiles::before_run(ids.iter().map(|id| results_of(&home, id).join(SAMPLE)));
    core::propose(&mut criterion);
    core::commit(&mut criterion);
    // Whoever sets a time may want it to be shorter than a cycle of the background work.
    let has_time = std::env::args().any(|argument| argument.starts_with("--measurement-time"));
    let costs = store::commit_over(
        &mut criterion,
        if has_time { 0.0 } else { 1.0 / SAMPLES as f64 },
        store::usual_clusters,
    );

    if !files.are_saved()? {
        println!("\nThis run has saved no results, so it makes no table.");
        return Ok(());
    }

    let mut rows = Vec::new();
    for (id, name) in ids.iter().zip(names) {
        let (entries, nanos) = read(&results_of(&home, id))
            .map_err(|why| format!("criterion has saved no result for {name}: {why}"))?;
        let cost = costs.get(&name).copied();
        rows.push(Row { id: name, entries, nanos, floor: cost.map(|it| it.floor), cost });
    }

    let is_in_memory = disks.iter().any(|(disks, _)| are_in_memory(disks, dir));
    let caveat = if is_in_memory { IN_MEMORY } else { "" };
    let table = format!("{}\n{LEGEND}{caveat}\n{}", table(&rows), ladder(&rows));
    fs::write(home.join("headline.md"), &table)?;
    fs::write(home.join("headline.svg"), chart(&rows))?;
    println!("\n{table}\nSaved as headline.md and headline.svg in {}", home.display());
    Ok(())
}

/// Returns the directory for all results. They are kept apart from those of `cargo bench`.
fn home() -> PathBuf {
    let target = || Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("");
    std::env::var_os("CRITERION_HOME").map_or_else(target, PathBuf::from).join("headline")
}

/// Returns the directory in which criterion saves a benchmark's latest results.
fn results_of(home: &Path, id: &Id) -> PathBuf {
    home.join(id.each_ref().map(|part| part.replace('/', "_")).join("/")).join("new")
}

/// Reads the entries per iteration, and the mean time between those of the fastest and the slowest
/// sample. The mean is all time divided by all iterations, stalls included.
fn read(results: &Path) -> Result<(u64, [f64; 3]), Box<dyn Error>> {
    let json = |file: &str| -> Result<Value, Box<dyn Error>> {
        Ok(serde_json::from_slice(&fs::read(results.join(file))?)?)
    };

    let entries = json("benchmark.json")?["throughput"]["ElementsAndBytes"]["elements"].as_u64();
    let sample = json(SAMPLE)?;
    let times: Vec<f64> = serde_json::from_value(sample["times"].clone())?;
    let iterations: Vec<f64> = serde_json::from_value(sample["iters"].clone())?;

    let each = || times.iter().zip(&iterations).map(|(time, iterations)| time / iterations);
    let mean = times.iter().sum::<f64>() / iterations.iter().sum::<f64>();
    let nanos = [each().fold(mean, f64::min), mean, each().fold(mean, f64::max)];
    Ok((entries.ok_or("its files have an unknown format")?, nanos))
}
