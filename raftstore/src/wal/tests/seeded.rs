//! Draws calls with any arguments, reopenings and flipped bits, and compares the log with a model.

use std::collections::BTreeMap;

use fastrand::Rng;

use super::*;

const REGIONS: [u64; 3] = [0, 1, u64::MAX];

#[derive(Clone, Debug, Default)]
struct Group {
    hard_state: HardState,
    compacted: LogId,
    entries: Vec<(LogId, Entry)>,
}

impl Group {
    fn last(&self) -> LogId {
        self.entries.last().map_or(self.compacted, |(id, _)| *id)
    }

    /// Follows a change that the log has accepted.
    fn apply(&mut self, change: &OwnedRecord) {
        self.hard_state = change.hard_state.unwrap_or(self.hard_state);
        if change.remove {
            *self = Group::default();
        }
        if let Some(at) = change.reset {
            (self.compacted, self.entries) = (at, Vec::new());
        }

        if let Some((first, last)) = change.entries.first().zip(change.entries.last()) {
            let committed = self.last().index.min(self.hard_state.commit);
            let start = self.compacted.index;
            assert!(last.index > start || committed <= start, "it drops committed entries");
            self.entries.retain(|(id, _)| id.index < first);
            self.entries.extend(listed(&change.entries));
        }

        let compact = change.compact.filter(|at| at.index > self.compacted.index);
        self.compacted = compact.unwrap_or(self.compacted);
        self.entries.retain(|(id, _)| id.index > self.compacted.index);
    }
}

fn listed(entries: &Entries) -> Vec<(LogId, Entry)> {
    entries.iter().map(|it| (it.id, it.entry.clone())).collect()
}

/// The log after a batch.
#[derive(Clone, Default)]
struct Model {
    groups: [Group; REGIONS.len()],
    /// The batch proves that the records up to here were durable.
    watermark: u64,
}

struct Caller<'a> {
    rng: Rng,
    disk: SimDisk,
    /// By the number of their record.
    models: BTreeMap<u64, Model>,
    /// A bit has flipped since the log was opened.
    is_flipped: bool,
    outcomes: &'a mut BTreeMap<&'static str, u32>,
}

#[test]
fn any_caller_reads_what_it_has_written_or_gets_an_error() {
    let seeds = std::env::var("WAL_SEEDS").map_or(200, |count| count.parse().expect("a number"));
    let outcomes = &mut BTreeMap::new();
    for seed in 0..seeds {
        println!("seed {seed}");
        let (rng, disk) = (Rng::with_seed(seed), SimDisk::new(seed));
        let models = BTreeMap::from([(0, Model::default())]);
        Caller { rng, disk, models, is_flipped: false, outcomes }.run();
    }
    assert_eq!(outcomes.len(), 8, "every outcome occurs: {outcomes:?}");
}

impl Caller<'_> {
    fn run(&mut self) -> Option<()> {
        let mut wal = self.open().expect("the disk is empty").0;
        for _ in 0..150 {
            match self.rng.u8(..50) {
                0 => self.flip(),
                1..3 => wal = self.reopen(wal)?,
                3 => assert!(matches!(open(self.disk.mount()), Err(WalError::InUse { .. }))),
                4 => self.disk.set_capacity(self.rng.bool().then(|| self.disk.used())),
                5 => _ = wal.preparer().prepare(),
                6..14 => _ = wal.sync().expect("syncs"),
                14..20 => self.collect(&mut wal),
                20..30 => self.read_any(&wal),
                _ => self.append(&mut wal),
            }
        }
        self.reopen(wal).map(drop)
    }

    fn count(&mut self, outcome: &'static str) {
        *self.outcomes.entry(outcome).or_default() += 1;
    }

    fn model_at(&self, lsn: u64) -> &Model {
        self.models.range(..=lsn).next_back().expect("the empty log has a model").1
    }

    /// Mostly returns `usual`, but sometimes a number nearby or an extreme one.
    fn near(&mut self, usual: u64) -> u64 {
        match self.rng.u8(..40) {
            0 => 0,
            1 => u64::MAX - self.rng.u64(..4),
            2..7 => usual.saturating_add_signed(self.rng.i64(-6..3)),
            _ => usual,
        }
    }

    fn near_id(&mut self, usual: LogId) -> LogId {
        LogId::new(self.near(usual.term), self.near(usual.index))
    }

    fn change(&mut self, region: u64, group: &Group) -> OwnedRecord {
        let mut change = OwnedRecord { region, ..OwnedRecord::default() };
        change.remove = self.rng.u8(..30) == 0;
        change.reset = (self.rng.u8(..15) == 0).then(|| self.near_id(group.last()));
        let last = change.reset.unwrap_or(group.last());

        let mut next = self.near_id(LogId::new(last.term.max(1), last.index.wrapping_add(1)));
        for _ in 0..self.rng.u8(..3) {
            let count = self.rng.u64(1..4);
            let entries = Vec::from_iter((0..count).map(|_| {
                let most = 1 << self.rng.u8(..12);
                Entry::normal(vec![self.rng.u8(..); self.rng.usize(..most)].into())
            }));
            let Some(run) = Run::new(next.term, next.index, entries) else { break };
            change.entries.push(run).expect("it follows");
            next = LogId::new(next.term.saturating_add(1), next.index + count);
        }

        if self.rng.u8(..3) == 0 {
            let LogId { term, index } = self.near_id(last);
            change.hard_state = Some(hard_state(term, self.near(1), index));
        }
        if self.rng.u8(..3) == 0 {
            let at = self.rng.choice(&group.entries).map_or(last, |(id, _)| *id);
            change.compact = Some(self.near_id(at));
        }
        change
    }

    fn append(&mut self, wal: &mut Wal) {
        let mut groups = self.model_at(u64::MAX).groups.clone();
        // The first group is mostly idle, so that its entries have to be copied.
        let places = Vec::from_iter((0..3).filter(|at| self.rng.u8(..10) < [1, 7, 7][*at]));
        let batch = Vec::from_iter(places.iter().map(|at| self.change(REGIONS[*at], &groups[*at])));

        match append(wal, &batch) {
            Ok(_) if batch.is_empty() => {}
            Ok(lsn) => {
                places.iter().zip(&batch).for_each(|(at, change)| groups[*at].apply(change));
                self.models.insert(lsn.0, Model { groups, watermark: wal.durable().0 });
            }
            Err(WalError::Refused { .. }) => self.count("refused"),
            Err(error) => self.excuse(&error),
        }
    }

    fn collect(&mut self, wal: &mut Wal) {
        let carried = wal.stats().carried_bytes;
        while wal.collect().inspect_err(|error| self.excuse(error)).unwrap_or(false) {}
        if wal.stats().carried_bytes > carried {
            self.count("copied");
        }
    }

    fn excuse(&mut self, error: &WalError) {
        match error {
            WalError::Full { .. } => self.count("full"),
            WalError::Corrupt { .. } if self.is_flipped => self.count("damage not copied"),
            _ => panic!("{error}"),
        }
    }

    fn read_any(&mut self, wal: &Wal) {
        let at = self.rng.usize(..REGIONS.len());
        let group = self.model_at(u64::MAX).groups[at].clone();
        let start = self.rng.choice(&group.entries).map_or(1, |(id, _)| id.index);
        let range = self.near(start)..self.near(group.last().index.saturating_add(1));
        let bytes_max = [0, self.rng.u64(..3000), u64::MAX][self.rng.usize(..3)];

        let read = LogRead { region: RegionId(REGIONS[at]), range, bytes_max };
        if self.rng.bool() {
            wal.reader().read_ahead(&read);
        }
        self.read(wal, &group, read);
    }

    fn read(&mut self, wal: &Wal, group: &Group, LogRead { region, range, bytes_max }: LogRead) {
        let written = group.entries.iter().filter(|(id, _)| range.contains(&id.index));
        let written = Vec::from_iter(written.cloned());

        match wal.reader().entries(region, range.clone(), bytes_max) {
            Ok(entries) => {
                assert!(written.starts_with(&listed(&entries)), "{range:?} has changed");
                assert_eq!(entries.is_empty(), range.is_empty());
                assert!(bytes_max < u64::MAX || entries.len() == written.len());
                self.count("read");
            }
            Err(LogReadError::Damaged { .. }) if self.is_flipped => self.count("damage not read"),
            Err(error) => assert!((written.len() as u64) < range.end - range.start, "{error}"),
        }
    }

    /// Flips one bit per opening, since a second could hit the proof that the first is damage.
    fn flip(&mut self) {
        if std::mem::replace(&mut self.is_flipped, true) {
            return;
        }
        let mut names = self.disk.mount().list().expect("lists");
        names.retain(|name| segment_id(name).is_some());
        self.disk.damage(&self.rng.choice(names).expect("a segment"), |bytes| {
            let end = records(bytes).last().map_or(HEADER_BYTES, |record| record.end);
            bytes[self.rng.usize(..end)] ^= 1 << self.rng.u8(..8);
        });
    }

    fn open(&mut self) -> Result<(Wal, Recovered), WalError> {
        self.disk.set_capacity(None);
        self.disk.set_direct(self.rng.bool());
        open_with(self.disk.mount(), self.rng.u64(..12 << 10))
    }

    /// Returns `None` if damage has put an end to the log.
    fn reopen(&mut self, wal: Wal) -> Option<Wal> {
        let mut durable = wal.durable().0;
        let mut proven = self.model_at(durable).watermark;
        match self.rng.u8(..4) {
            0 => drop(wal),
            1 => self.disk.crash(Crash::Power),
            _ => {
                (durable, proven) = (wal.appended().0, wal.appended().0);
                wal.close().expect("closing needs no space");
            }
        }

        let (wal, recovered) = match self.open() {
            Ok(opened) => opened,
            Err(error) => {
                assert!(self.is_flipped, "{error}");
                self.count("damage not opened");
                return None;
            }
        };
        let end = wal.appended().0;
        if end < durable {
            assert!(self.is_flipped && end >= proven, "only {end} of {durable} records are left");
            return None;
        }

        self.is_flipped = false;
        self.models.retain(|lsn, _| *lsn <= end);
        for (region, group) in
            REGIONS.map(RegionId).into_iter().zip(self.model_at(end).groups.clone())
        {
            let log = recovered.groups.get(&region).cloned().unwrap_or_default();
            assert_eq!((log.hard_state, log.compacted), (group.hard_state, group.compacted));
            assert_eq!(log.last, group.last().index);
            let range = log.compacted.index.saturating_add(1)..log.last.saturating_add(1);
            self.read(&wal, &group, LogRead { region, range, bytes_max: u64::MAX });
        }
        self.count("reopened");
        Some(wal)
    }
}
