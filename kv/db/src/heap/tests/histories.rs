//! Draws histories for the rules, on a model of an allocator. A step is a millisecond.

use std::collections::{BTreeSet, VecDeque};

use fastrand::Rng;

use super::*;

const MAX: u64 = 96 * MIB;
const BACKLOG: u64 = MAX / 32 * 3;
/// The extra third, without the allocator's tables and the stacks.
const BOUND: u64 = MAX + MAX / 3 - 6 * MIB;
/// What clients write in a step, and what a pass covers. It gets eight ninths of the time at most.
const WRITE: u64 = 64 << 10;
const REPACK: u64 = 512 << 10;
const SIZES: [usize; 4] = [100, 2000, 50_000, 400_000];

#[derive(Clone, Copy, Debug)]
enum Write {
    Add(usize),
    Overwrite(usize),
    /// An entry of a few bytes that copies sixteen times as much as the others.
    Append(usize),
    Delete(usize),
}

/// The bytes of all values of one size.
#[derive(Clone, Copy, Debug, Default)]
struct Class {
    live: u64,
    /// The part of `live` that the view shares, and what only the view has.
    shared: u64,
    held: u64,
    gaps: u64,
}

#[derive(Debug, Default)]
struct Model {
    is_follower: bool,
    heap: Heap,
    classes: [Class; SIZES.len()],
    /// Gaps that aren't between values.
    other_gaps: u64,
    buffers: u64,
    backlog: VecDeque<Write>,
    /// Its holder, and the steps until its end.
    view: Option<(MemoryHolder, u64)>,
    /// The steps until its end, the gaps at its start, and what it has freed.
    pass: Option<(u64, Option<u64>, u64)>,
    /// The steps for which writes have waited for gaps, while none were closed.
    vain_steps: u64,
    seen: BTreeSet<&'static str>,
}

impl Model {
    fn sum(&self, of: fn(&Class) -> u64) -> u64 {
        self.classes.iter().map(of).sum()
    }

    fn backlog_bytes(&self) -> u64 {
        WRITE * self.backlog.len() as u64
    }

    fn usage(&self) -> Usage {
        let now = Usage {
            max: MAX,
            used: self.sum(|it| it.live + it.held) + self.buffers + self.backlog_bytes(),
            gaps: self.sum(|it| it.gaps) + self.other_gaps,
            holder: self.view.map(|(holder, _)| holder),
            held: self.sum(|it| it.held),
            ..Usage::default()
        };
        self.heap.state.lock().compare(now, self.sum(|it| it.live))
    }

    fn allocate(&mut self, size: usize, bytes: u64) {
        let class = &mut self.classes[size];
        (class.live, class.gaps) = (class.live + bytes, class.gaps.saturating_sub(bytes));
    }

    fn free(&mut self, size: usize, bytes: u64) {
        // jemalloc's largest small size is three and a half pages.
        if 2 * SIZES[size] <= 7 * (self.heap.page_bytes)() {
            self.classes[size].gaps += bytes;
        }
    }

    fn apply(&mut self, write: Write) {
        let (size, bytes) = match write {
            Write::Add(size) => return self.allocate(size, WRITE),
            Write::Overwrite(size) | Write::Delete(size) => (size, WRITE),
            Write::Append(size) => (size, 16 * WRITE),
        };
        let class = &mut self.classes[size];
        let bytes = bytes.min(class.live);
        let shared = bytes * class.shared / class.live.max(1);
        (class.live, class.shared) = (class.live - bytes, class.shared - shared);
        class.held += shared;

        self.free(size, bytes - shared);
        if !matches!(write, Write::Delete(_)) {
            self.allocate(size, bytes);
        }
    }

    /// Lets the view release a part, or all that it has.
    fn read_view(&mut self, is_revoked: bool) {
        let Some((holder, steps)) = self.view else { return };
        let steps = if is_revoked { 1 } else { steps };
        for size in 0..SIZES.len() {
            let class = &mut self.classes[size];
            let released = class.held / steps;
            (class.held, class.shared) =
                (class.held - released, class.shared - class.shared / steps);
            self.free(size, released);
        }
        self.view = (steps > 1).then_some((holder, steps - 1));
    }

    fn close_gaps(&mut self, usage: &Usage) {
        if self.pass.is_none() && usage.has_gaps_to_close() {
            self.pass = Some((1 + self.sum(|it| it.live) / REPACK, Some(usage.gaps), 0));
        }
        let Some((steps, gaps, freed)) = &mut self.pass else { return };
        if self.view.is_some() {
            // This pass gets no verdict, so it takes one more to tell.
            return (*gaps, self.vain_steps) = (None, 0);
        }

        for (class, size) in self.classes.iter_mut().zip(SIZES) {
            let closed = if size < self.heap.large_bytes() { class.gaps / *steps } else { 0 };
            (class.gaps, *freed) = (class.gaps - closed, *freed + closed);
            self.vain_steps *= u64::from(closed == 0);
        }
        *steps -= 1;
        if let Some((_, Some(gaps), freed)) = self.pass.take_if(|pass| pass.0 == 0)
            && usage.is_futile(freed)
        {
            self.heap.state.lock().lasting_gaps = gaps;
            self.seen.insert("a futile pass");
        }
    }

    /// Returns whether the leader takes a write. A follower's leader has neither views nor gaps.
    fn admits(&mut self, write: Write, usage: &Usage) -> bool {
        let data = self.sum(|it| it.live) + self.backlog_bytes();
        let why = match write {
            _ if self.is_follower => return data < MAX - MIB && self.backlog_bytes() < BACKLOG,
            Write::Delete(_) => None,
            _ => usage.shortage().or_else(|| usage.emergency()),
        };

        match why {
            None => return self.backlog.is_empty(),
            Some(Error::OutOfMemory) => assert!(data + self.buffers > MAX, "OOM with room"),
            Some(Error::MemoryHeld(Fragmentation)) => {
                self.vain_steps += 1;
                assert!(self.vain_steps <= 2 * MAX / REPACK, "writes wait for futile passes");
                self.seen.insert("a write waits for gaps");
            }
            Some(_) => {
                let passing = self.sum(|it| it.held + it.gaps) + self.other_gaps;
                assert!(passing > 0 || data + self.buffers > MAX, "a write waits for nothing");
                self.seen.insert("a write waits for a view");
            }
        }
        false
    }

    fn step(&mut self, write: Option<Write>) {
        let usage = self.usage();
        if let Some(write) = write.filter(|write| self.admits(*write, &usage)) {
            self.backlog.push_back(write);
        }

        let is_revoked = self.view.is_some_and(|(by, _)| usage.must_revoke(by, self.is_follower));
        if is_revoked && usage.holder == Some(Checkpoint) {
            assert!(usage.gaps > MAX / 12, "a checkpoint is lost for few gaps");
            self.seen.insert("a checkpoint gives way");
        }
        self.read_view(is_revoked);

        for _ in 0..2 {
            if self.usage().must_pause(if self.is_follower { BACKLOG } else { 0 }) {
                assert!(self.sum(|it| it.held) > MAX / 10, "entries wait for a small view");
                self.seen.insert("an entry waits");
            } else if let Some(write) = self.backlog.pop_front() {
                self.apply(write);
            }
        }
        self.close_gaps(&self.usage());

        let Usage { used, gaps, .. } = self.usage();
        let footprint = used + gaps - self.other_gaps - self.buffers;
        assert!(footprint <= BOUND, "{} MiB", footprint / MIB);
    }

    fn run_phase(&mut self, rng: &mut Rng) {
        // A running pass puts off a checkpoint.
        let holder = rng.choice([Checkpoint, Checkpoint, Backup]).filter(|_| rng.bool());
        if let Some(holder) = holder.filter(|it| *it == Backup || self.pass.is_none())
            && self.view.is_none()
        {
            self.view = Some((holder, rng.u64(100..4000)));
            self.classes.iter_mut().for_each(|class| class.shared = class.live);
        }
        self.buffers = if rng.u8(..8) == 0 { MAX / 5 } else { 0 };

        let kinds = [Write::Add, Write::Add, Write::Overwrite, Write::Append, Write::Delete];
        let write = rng.choice(kinds).unwrap()(rng.usize(..SIZES.len()));
        (0..rng.u32(100..1500)).for_each(|_| self.step(Some(write)));
    }
}

#[test]
fn any_history_keeps_the_bound_and_nothing_waits_in_vain() {
    let mut seen = BTreeSet::new();
    let first = std::env::var("HEAP_SEED").map_or(0, |seed| seed.parse().unwrap());
    for seed in first..first + 100 {
        println!("HEAP_SEED={seed}");
        let mut rng = Rng::with_seed(seed);
        let page_bytes: fn() -> usize = if rng.bool() { || 4 << 10 } else { || 64 << 10 };
        let mut model = Model {
            is_follower: rng.bool(),
            heap: Heap::new(|| 0, page_bytes),
            other_gaps: rng.choice([0, 0, MAX / 4]).unwrap(),
            ..Model::default()
        };
        (0..20).for_each(|_| model.run_phase(&mut rng));

        // Left alone, a store that isn't full takes writes again.
        model.buffers = 0;
        (0..5000).for_each(|_| model.step(None));
        let usage = model.usage();
        assert!(usage.is_full() || usage.shortage().is_none(), "{usage:?}");
        seen.append(&mut model.seen);
    }
    assert_eq!(seen.len(), 5, "the histories only reach {seen:?}");
}
