//! `core`: proposing, replicating, committing and applying entries in a single thread.

use std::time::Duration;

use crate::measure::cells::{self, Cell, Figure, during, figure, noise};
use crate::measure::options::{FigureOptions, first_of};
use crate::measure::turn;
use crate::workloads::cluster::{CoreCluster, Propose, fast_config};

/// Entries that warm up a new cluster.
const WARM_UP: usize = 4096;

/// Measures three nodes with all payload and batch sizes, and five nodes with a single combination.
pub fn run(options: &FigureOptions) -> Result<(), String> {
    let time = options.time(0.3);
    let mut cells = Vec::new();
    for propose in [Propose::Each, Propose::Many] {
        for &payload in &options.payloads(&[16, 256, 4096]) {
            for &batch in &options.batches(&[1, 64, 1024]) {
                cells.push(cell(propose, 3, payload, batch, time));
            }
        }
        if !options.no_n5 {
            cells.push(cell(propose, 5, 256, 64, time));
        }
    }
    cells::run(cells, options.rounds(7), options)
}

fn cell(propose: Propose, nodes: usize, payload: usize, batch: usize, time: Duration) -> Cell {
    Cell::new(format!("core/{propose}/n{nodes}/p{payload}/b{batch}"), move || {
        // A new cluster for each round, or a cell could benefit from memory that is already
        // in the cache.
        let mut cluster = CoreCluster::new(nodes, propose, fast_config);
        let payload = noise(payload, 1);
        for _ in 0..(WARM_UP / batch).max(2) {
            cluster.round(&payload, batch);
        }
        let (entries, elapsed) =
            turn::sum(time, |time| during(time, || cluster.round(&payload, batch)));
        rates(entries, elapsed)
    })
}

fn rates(entries: u64, elapsed: Duration) -> Vec<Figure> {
    vec![
        figure("entries_per_s", entries as f64 / elapsed.as_secs_f64(), "1/s"),
        figure("ns_per_entry", elapsed.as_nanos() as f64 / entries as f64, "ns"),
    ]
}

/// `core-fixed`: processes a fixed number of entries, for use with an instruction counter.
pub fn run_fixed(options: &FigureOptions) {
    let payload = first_of("--payload", &options.payloads(&[256]));
    let batch = first_of("--batch", &options.batches(&[64]));
    let propose = options.subject;
    let mut cluster = CoreCluster::new(options.nodes(3), propose, fast_config);
    let bytes = noise(payload, 1);
    let mut done = 0;
    while done < options.entries {
        done += cluster.round(&bytes, batch);
    }
    cells::print(
        &format!("core-fixed/{propose}/p{payload}/b{batch}"),
        "entries",
        done as f64,
        "count",
    );
}
