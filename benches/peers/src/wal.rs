//! `wal`: durable appends, with raft-engine and with minimal logs.

use crate::disk::{fdatasync, make_file, Map, Space};
use crate::subject::*;
use crate::util::*;
use std::cell::RefCell;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// The lower bound: a single file that is only written, with records of a 24-byte header (checksum,
/// length, group, index) and the payload, and one sync per append. There's no index and no
/// rotation, so nothing can do less.
pub struct Floor {
    file: File,
    map: Option<Map>,
    buf: Vec<u8>,
    at: usize,
    len: usize,
    index: u64,
}

impl Floor {
    pub fn create(path: &Path, len: usize, mapped: bool, space: Space) -> Floor {
        let file = make_file(path, space, len, 0);
        let map = mapped.then(|| Map::new(&file, len, false));
        Floor { file, map, buf: Vec::new(), at: 0, len, index: 0 }
    }
    fn put(&mut self, group: u64, payload: &[u8]) {
        self.index += 1;
        let start = self.buf.len();
        self.buf.extend_from_slice(&[0; 4]);
        self.buf.extend_from_slice(&(payload.len() as u32).to_le_bytes());
        self.buf.extend_from_slice(&group.to_le_bytes());
        self.buf.extend_from_slice(&self.index.to_le_bytes());
        self.buf.extend_from_slice(payload);
        let sum = crc32c::crc32c(&self.buf[start + 4..]);
        self.buf[start..start + 4].copy_from_slice(&sum.to_le_bytes());
    }
    pub fn flush(&mut self, sync: bool) {
        if self.at + self.buf.len() > self.len {
            self.at = 0;
        }
        match &mut self.map {
            Some(m) => m.slice()[self.at..self.at + self.buf.len()].copy_from_slice(&self.buf),
            None => self.file.write_all_at(&self.buf, self.at as u64).unwrap(),
        }
        if sync {
            fdatasync(&self.file);
        }
        self.at += self.buf.len();
        self.buf.clear();
    }
    pub fn stage(&mut self, group: u64, payload: &[u8]) {
        self.put(group, payload);
    }
}

impl Wal for Floor {
    fn append(&mut self, groups: Range<u64>, entries: usize, payloads: &mut Pool) {
        for g in groups {
            for _ in 0..entries {
                self.put(g, payloads.next());
            }
        }
        self.flush(true);
    }
    fn trim(&mut self, _: Range<u64>) {}
}

#[cfg(feature = "engine")]
pub mod engine {
    use super::*;
    use raft::eraftpb::Entry;
    use raft_engine::{Config, Engine as E, LogBatch, MessageExt, ReadableSize};
    use std::collections::HashMap;

    #[derive(Clone)]
    pub struct Ext;
    impl MessageExt for Ext {
        type Entry = Entry;
        fn index(e: &Entry) -> u64 {
            e.index
        }
    }

    pub fn config(dir: &Path, prefill: bool) -> Config {
        let mut c = Config { dir: dir.to_str().unwrap().into(), ..Default::default() };
        if prefill {
            // The fast path: prefilled files and no compression, because the payload is random.
            c.batch_compression_threshold = ReadableSize(0);
            c.purge_threshold = ReadableSize::mb(640);
            c.prefill_for_recycle = true;
            c.prefill_limit = Some(ReadableSize::mb(640));
        }
        c
    }

    pub struct Engine {
        e: E,
        next: HashMap<u64, u64>,
        batch: LogBatch,
    }

    impl Engine {
        pub fn create(dir: &Path, prefill: bool) -> Engine {
            let e = E::open(config(dir, prefill)).unwrap();
            Engine { e, next: HashMap::new(), batch: LogBatch::default() }
        }
        pub fn append_opt(
            &mut self,
            groups: Range<u64>,
            n: usize,
            payloads: &mut Pool,
            sync: bool,
        ) {
            for g in groups {
                let next = self.next.entry(g).or_insert(1);
                let entries: Vec<Entry> = (0..n as u64)
                    .map(|i| {
                        let mut e = Entry::default();
                        (e.term, e.index) = (7, *next + i);
                        e.data = payloads.next().to_vec().into();
                        e
                    })
                    .collect();
                *next += n as u64;
                self.batch.add_entries::<Ext>(g, &entries).unwrap();
            }
            self.e.write(&mut self.batch, sync).unwrap();
        }
        pub fn sync(&self) {
            self.e.sync().unwrap();
        }
    }

    impl Wal for Engine {
        fn append(&mut self, groups: Range<u64>, n: usize, payloads: &mut Pool) {
            self.append_opt(groups, n, payloads, true);
        }
        fn trim(&mut self, groups: Range<u64>) {
            for g in groups {
                if let Some(&next) = self.next.get(&g) {
                    self.e.compact_to(g, next);
                }
            }
            self.e.purge_expired_files().unwrap();
        }
    }
}

pub fn register(r: &mut Registry) {
    #[cfg(feature = "engine")]
    for (name, prefill) in [("raft-engine", false), ("raft-engine-prefilled", true)] {
        r.wals.push((
            name.into(),
            Box::new(move |dir| Box::new(engine::Engine::create(dir, prefill))),
        ));
    }
    for (name, mapped, space) in [
        ("floor-pwrite", false, Space::ZeroedSmall),
        ("floor-pwrite-folio1MiB", false, Space::Zeroed),
        ("floor-mmap", true, Space::ZeroedSmall),
        ("floor-mmap-folio1MiB", true, Space::Zeroed),
    ] {
        r.wals.push((
            name.into(),
            Box::new(move |dir| {
                let f = Floor::create(&dir.join("log"), 256 << 20, mapped, space);
                Box::new(f)
            }),
        ));
    }
}

pub fn run(reg: Registry, opts: &Opts) {
    let base = opts.dir();
    let secs = opts.secs(0.5);
    let mut cells = Vec::new();
    for (name, open) in reg.wals {
        // All rounds of a subject use the same log, which is trimmed after each. It can reuse what
        // it has written before, as in a process that has been running for a while.
        let log: Rc<RefCell<Option<Box<dyn Wal>>>> = Rc::default();
        let open = Rc::new(open);
        for (groups, entries) in [(1u64, 1usize), (1, 16), (1, 256), (100, 1), (100, 16)] {
            let (open, log, base) = (open.clone(), log.clone(), base.clone());
            let (cname, name) = (format!("wal/{name}/g{groups}/e{entries}/p256"), name.clone());
            cells.push(cell(cname, move || {
                let mut log = log.borrow_mut();
                let w = log.get_or_insert_with(|| open(&fresh_dir(&base, &format!("wal-{name}"))));
                let mut payloads = Pool::new(256);
                let mut lat = Lat::default();
                w.append(0..groups, entries, &mut payloads);
                let per = groups * entries as u64;
                let before = crate::disk::device_bytes();
                let (n, t) = for_time(secs, || {
                    let t = Instant::now();
                    w.append(0..groups, entries, &mut payloads);
                    lat.push(t.elapsed());
                    per
                });
                let device = crate::disk::device_bytes() - before;
                w.trim(0..groups);
                let mut f = vec![
                    fig("entries_per_s", n as f64 / t.as_secs_f64(), "1/s"),
                    fig("bandwidth", n as f64 * 256.0 / t.as_secs_f64() / 1e6, "MB/s"),
                ];
                f.extend(lat.figures());
                f.push(fig("device_bytes_per_byte", device as f64 / (n * 256) as f64, "ratio"));
                f
            }));
        }
    }
    #[cfg(feature = "engine")]
    engine_cells(&base, secs, &mut cells);
    interleave(cells, opts.rounds(5), opts);
    for name in std::fs::read_dir(&base).unwrap().flatten() {
        if name.file_name().to_string_lossy().starts_with("wal-") {
            let _ = std::fs::remove_dir_all(name.path());
        }
    }
}

/// Two more cells: without a sync, which shows the processor's part, and with many threads, whose
/// writes raft-engine combines into one sync.
#[cfg(feature = "engine")]
fn engine_cells(base: &Path, secs: Duration, cells: &mut Vec<Cell>) {
    use std::sync::Arc;
    for (entries, prefill) in [(1usize, true), (16, true), (256, true), (256, false)] {
        let base = base.to_path_buf();
        let label = if prefill { "raft-engine-prefilled" } else { "raft-engine" };
        cells.push(cell(format!("wal/{label}/nosync/g1/e{entries}/p256"), move || {
            let dir = fresh_dir(&base, &format!("wal-nosync-{label}-{entries}"));
            let mut w = engine::Engine::create(&dir, prefill);
            let mut payloads = Pool::new(256);
            let (mut n, t0) = (0u64, Instant::now());
            // No more than the prefilled files can hold, so that there are no new ones.
            while t0.elapsed() < secs && n * 290 < (512 << 20) {
                w.append_opt(0..1, entries, &mut payloads, false);
                n += entries as u64;
            }
            let t = t0.elapsed();
            w.sync();
            drop(w);
            let _ = std::fs::remove_dir_all(&dir);
            vec![
                fig("entries_per_s", n as f64 / t.as_secs_f64(), "1/s"),
                fig("ns_per_entry", t.as_nanos() as f64 / n as f64, "ns"),
            ]
        }));
    }
    let shared: Rc<RefCell<Option<Arc<raft_engine::Engine>>>> = Rc::default();
    let next = Arc::new(std::sync::atomic::AtomicU64::new(1));
    for threads in [1u64, 8, 64] {
        let (base, shared, next) = (base.to_path_buf(), shared.clone(), next.clone());
        cells.push(cell(
            format!("wal/raft-engine-prefilled/threads{threads}/e1/p256"),
            move || {
                use raft::eraftpb::Entry;
                let mut shared = shared.borrow_mut();
                let e = shared.get_or_insert_with(|| {
                    let dir = fresh_dir(&base, "wal-threads");
                    Arc::new(raft_engine::Engine::open(engine::config(&dir, true)).unwrap())
                });
                let t0 = Instant::now();
                let handles: Vec<_> = (0..threads)
                    .map(|_| {
                        // A group that was never used before, so its indexes start at 1.
                        let g = next.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
                        let e = e.clone();
                        std::thread::spawn(move || {
                            let payload = noise(256, 11);
                            let mut lat = Lat::default();
                            let mut batch = raft_engine::LogBatch::default();
                            while t0.elapsed() < secs {
                                let t = Instant::now();
                                let mut x = Entry::default();
                                (x.term, x.index) = (7, lat.count() + 1);
                                x.data = payload.clone().into();
                                batch.add_entries::<engine::Ext>(g, &[x]).unwrap();
                                e.write(&mut batch, true).unwrap();
                                lat.push(t.elapsed());
                            }
                            lat
                        })
                    })
                    .collect();
                let mut all = Lat::default();
                for h in handles {
                    all.extend(h.join().unwrap());
                }
                let t = t0.elapsed();
                for g in e.raft_groups() {
                    e.compact_to(g, u64::MAX);
                }
                e.purge_expired_files().unwrap();
                let mut f = vec![fig("entries_per_s", all.count() as f64 / t.as_secs_f64(), "1/s")];
                f.extend(all.figures());
                f
            },
        ));
    }
}
