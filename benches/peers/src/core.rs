//! `core`: propose, replicate and commit in a single thread.

use crate::subject::*;
use crate::util::*;
use std::time::Duration;

const COMPACT_EVERY: u64 = 2048;

/// Runs rounds for this time. For all subjects, that includes copying the payload once per entry.
fn measure(c: &mut dyn CoreCluster, payload: &[u8], batch: usize, time: Duration) -> Vec<Figure> {
    let mut since = 0;
    let mut round = || {
        let done = c.round(payload, batch);
        since += done;
        if since >= COMPACT_EVERY {
            c.compact();
            since = 0;
        }
        done
    };
    let (n, t) = crate::turn::sum(time, |time| for_time(time, &mut round));
    vec![
        fig("entries_per_s", n as f64 / t.as_secs_f64(), "1/s"),
        fig("ns_per_entry", t.as_nanos() as f64 / n as f64, "ns"),
    ]
}

pub fn run(cores: Vec<(&str, MakeCore)>, opts: &Opts) {
    let secs = opts.secs(0.3);
    let payloads = opts.list("payload", &[16, 256, 4096]);
    let batches = opts.list("batch", &[1, 64, 1024]);
    let mut cells = Vec::new();
    let add = |cells: &mut Vec<Cell>, name: &str, make: MakeCore, nodes, p: usize, b: usize| {
        let payload = noise(p, 1);
        cells.push(cell(format!("core/{name}/n{nodes}/p{p}/b{b}"), move || {
            // A new cluster for each round, so that a cell can't benefit from the memory
            // of another one.
            let mut c = make(nodes);
            for _ in 0..(4096 / b).max(2) {
                c.round(&payload, b);
                c.compact();
            }
            measure(&mut *c, &payload, b, secs)
        }));
    };
    for (name, make) in cores {
        for &p in &payloads {
            for &b in &batches {
                add(&mut cells, name, make, 3, p, b);
            }
        }
        if !opts.has("no-n5") {
            add(&mut cells, name, make, 5, 256, 64);
        }
    }
    interleave(cells, opts.rounds(7), opts);
}
