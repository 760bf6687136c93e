//! `core`: propose, replicate and commit in a single thread. Also the memory of idle nodes.

use crate::subject::*;
use crate::util::*;
use std::hint::black_box;
use std::rc::Rc;
use std::time::{Duration, Instant};

const COMPACT_EVERY: u64 = 2048;

/// Runs rounds for this time. For all subjects, that includes copying the payload once per entry.
fn measure(c: &mut dyn CoreCluster, payload: &[u8], batch: usize, time: Duration) -> Vec<Figure> {
    let mut since = 0;
    let a = allocs();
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
    let b = allocs();
    let mut f = vec![
        fig("entries_per_s", n as f64 / t.as_secs_f64(), "1/s"),
        fig("ns_per_entry", t.as_nanos() as f64 / n as f64, "ns"),
    ];
    if b.0 > a.0 {
        f.push(fig("allocs_per_entry", (b.0 - a.0) as f64 / n as f64, "calls"));
        f.push(fig("alloc_bytes_per_entry", (b.1 - a.1) as f64 / n as f64, "B"));
    }
    f
}

pub fn run(reg: Registry, opts: &Opts) {
    let secs = opts.secs(0.3);
    let payloads = opts.list("payload", &[16, 256, 4096]);
    let batches = opts.list("batch", &[1, 64, 1024]);
    let mut cells = Vec::new();
    let add =
        |cells: &mut Vec<Cell>, name: &str, make: &Rc<MakeCore>, nodes, p: usize, b: usize| {
            let make = make.clone();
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
    for (name, make) in reg.cores {
        let make = Rc::new(make);
        for &p in &payloads {
            for &b in &batches {
                add(&mut cells, &name, &make, 3, p, b);
            }
        }
        if !opts.has("no-n5") {
            add(&mut cells, &name, &make, 5, 256, 64);
        }
    }
    for &p in &payloads {
        let payload = noise(p, 1);
        cells.push(cell(format!("core/payload-copy-only/p{p}"), move || {
            let (n, t) = for_time(secs / 4, || {
                for _ in 0..1024 {
                    black_box(black_box(&payload).to_vec());
                }
                1024
            });
            vec![fig("ns_per_entry", t.as_nanos() as f64 / n as f64, "ns")]
        }));
    }
    interleave(cells, opts.rounds(7), opts);
}

/// `core-fixed`: a fixed number of entries without a clock, for use with an instruction counter.
pub fn run_fixed(reg: Registry, opts: &Opts) {
    let subject = opts.text("subject", "raft-rs");
    let (p, b) = (opts.num("payload", 256) as usize, opts.num("batch", 64) as usize);
    let want = opts.num("entries", 10_000);
    let (_, make) =
        reg.cores.into_iter().find(|(n, _)| *n == subject).expect("a subject of that name");
    let mut c = make(opts.num("nodes", 3) as usize);
    let payload = noise(p, 1);
    let (mut n, mut since) = (0, 0);
    while n < want {
        let done = c.round(&payload, b);
        n += done;
        since += done;
        if since >= COMPACT_EVERY {
            c.compact();
            since = 0;
        }
    }
    println!("core-fixed/{subject}/p{p}/b{b}\tentries\t{n}\tcount");
}

/// `memory`: heap and resident memory of an idle node. Each kind has a process of its own, so that
/// it can't reuse what another one has freed.
pub fn run_memory(reg: Registry, opts: &Opts) {
    let n = opts.num("nodes", 10_000) as usize;
    let only = opts.text("only", "");
    for (name, make) in &reg.nodes {
        for leaders in [false, true] {
            let label = format!("{name}/{}", if leaders { "leader" } else { "follower" });
            if only.is_empty() {
                let mut c = std::process::Command::new(std::env::current_exe().unwrap());
                c.args(["memory", "--nodes", &n.to_string(), "--only", &label]);
                assert!(c.status().unwrap().success());
                continue;
            }
            if only != label {
                continue;
            }
            let (h0, r0) = (heap_in_use(), rss());
            let t = Instant::now();
            let keep = make(n, leaders);
            let t = t.elapsed();
            let (h1, r1) = (heap_in_use(), rss());
            let line = |m: &str, v: f64, u: &str| println!("memory/{label}\t{m}\t{v:.0}\t{u}");
            line("heap_per_node", h1.saturating_sub(h0) as f64 / n as f64, "B");
            line("rss_per_node", r1.saturating_sub(r0) as f64 / n as f64, "B");
            line("build_per_node", t.as_nanos() as f64 / n as f64, "ns");
            drop(keep);
        }
    }
}
