//! Damaged log files: flipped bits, and sectors with zeros, old data or other sectors
//! (W4, W6, W21).
//!
//! A log that was closed properly ends with a marker. It proves that everything before it was
//! durable, so any modification must be detected, and reported with the correct file and offset. If
//! the marker itself is damaged, the last batch looks like an incomplete write. That's acceptable,
//! as long as it is reported.
//!
//! It takes [`CHUNKS`] consecutive rounds to cover all bits of a log.

use std::collections::BTreeSet;
use std::ops::Range;

use raftstore::disk::sim::Crash;
use raftstore::disk::{SECTOR_BYTES, SimDisk};
use raftstore::wal::{
    HEADER_BYTES, Inspection, Records, Recovered, SegmentHeader, Wal, WalError, segment_id,
    segment_name,
};

use super::counts::AttackCounts;
use super::workload::{
    GroupUpdate, IDENTITY, ModelLog, append, filled, hard_state, is_direct, open,
};

pub(super) const CHUNKS: u64 = 32;
/// The log has at least this size, not counting unused space.
pub(super) const LOG_BYTES: usize = 64 << 10;

struct ClosedSegment {
    name: String,
    content: Vec<u8>,
    /// Where the header and the records are.
    said: Vec<Range<usize>>,
    /// Where the marker is, if it's in this segment.
    mark: Option<usize>,
}

/// A log that was closed properly.
struct ClosedLog {
    disk: SimDisk,
    model: ModelLog,
    segments: Vec<ClosedSegment>,
}

impl ClosedLog {
    fn of(disk: SimDisk, model: ModelLog) -> Result<ClosedLog, String> {
        let names = disk.mount().list().map_err(|error| error.to_string())?;
        let mut segments = Vec::new();
        for name in names.into_iter().filter(|name| segment_id(name).is_some()) {
            let content = disk.content(&name).unwrap_or_default();
            let header = SegmentHeader::decode(&content).map_err(|error| format!("{error:?}"))?;
            segments.push((name, content, header));
        }
        let nexts = segments.iter().skip(1).map(|(_, _, next)| next.previous_end as usize);
        let ends: Vec<usize> = nexts.chain([usize::MAX]).collect();
        let segments = segments.into_iter().zip(ends);
        let segments = segments
            .map(|((name, content, header), end)| ClosedSegment::of(name, content, &header, end));
        Ok(ClosedLog { disk, model, segments: segments.collect() })
    }

    /// Replaces parts of some segments, opens the log, and returns whether the damage was detected.
    /// `changed` contains the offset of the first modification in each segment.
    fn open(&self, changed: &[(usize, Vec<u8>)]) -> Result<bool, String> {
        let disk = self.disk.fork();
        let mut must_refuse = false;
        let mut mark_hit = false;
        for (segment, content) in changed {
            let ClosedSegment { name, content: old, said, mark } = &self.segments[*segment];
            let differs = |range: &Range<usize>| old[range.clone()] != content[range.clone()];
            must_refuse |= said.iter().any(differs);
            mark_hit |= mark.is_some_and(|mark| differs(&(mark..old.len())));
            disk.damage(name, |bytes| bytes.clone_from(content));
        }
        let opened = opened_as_seen(&disk)?;
        match opened {
            Ok((wal, recovered)) => {
                if must_refuse && !mark_hit {
                    return Err("damage to durable data was not detected".to_owned());
                }
                let read = ModelLog::read(&wal, &recovered.groups)?;
                if read != self.model && (recovered.torn.is_none() || !mark_hit) {
                    return Err(format!("silently became {}", read.line()));
                }
                Ok(false)
            }
            Err(WalError::Corrupt { file, offset, .. }) => {
                let named = |(segment, content): &(usize, Vec<u8>)| {
                    let ClosedSegment { name, content: old, .. } = &self.segments[*segment];
                    let rest = offset as usize..old.len().min(content.len());
                    *name == file && old.get(rest.clone()) != content.get(rest)
                };
                if !must_refuse && !mark_hit {
                    return Err(format!("refused at {offset} of {file} for unused bytes"));
                }
                if changed.iter().any(named) {
                    Ok(true)
                } else {
                    Err(format!("refused at {offset} of {file}, which is not the damaged place"))
                }
            }
            Err(error) => Err(format!("refused with another error than corruption: {error}")),
        }
    }
}

/// Opens a log, and checks that the read-only tools reach the same conclusion (W5).
fn opened_as_seen(disk: &SimDisk) -> Result<Result<(Wal, Recovered), WalError>, String> {
    let seen = Inspection::open(disk.mount().as_ref(), &IDENTITY).and_then(|log| log.verdict());
    let opened = open(disk.mount());
    let is_same = match (&seen, &opened) {
        (Ok(seen), Ok((_, opened))) => {
            seen.recovered.groups == opened.groups && seen.recovered.torn == opened.torn
        }
        (Err(seen), Err(opened)) => seen.to_string() == opened.to_string(),
        _ => false,
    };
    if is_same {
        return Ok(opened);
    }
    Err(format!("a look says {seen:?}, a start {:?}", opened.map(|(_, recovered)| recovered)))
}

impl ClosedSegment {
    fn of(name: String, content: Vec<u8>, header: &SegmentHeader, end: usize) -> ClosedSegment {
        let mut said: Vec<Range<usize>> = std::iter::once(0..HEADER_BYTES).collect();
        let mut mark = None;
        let mut records = Records::new(&content, header);
        while records.offset() < end
            && let Ok(record) = records.next_record()
        {
            if end == usize::MAX && record.payload_bytes == 4 {
                mark = Some(record.offset);
            } else {
                said.push(record.offset..record.end());
                mark = None;
            }
        }
        ClosedSegment { name, content, said, mark }
    }
}

/// Opens and closes the log, and then flips a bit.
pub(super) fn rot(
    image: &SimDisk,
    rng: &mut fastrand::Rng,
    counts: &mut AttackCounts,
) -> Result<(), String> {
    counts.add("bits flipped after a recovery", 1);
    let disk = image.fork();
    let opened = open(disk.mount()).map_err(|error| format!("second open failed: {error}"))?;
    let model = ModelLog::read(&opened.0, &opened.1.groups)?;
    opened.0.close().map_err(|error| format!("after recovery: {error}"))?;
    disk.crash(Crash::Process);
    let log = ClosedLog::of(disk, model)?;
    let segment = rng.usize(..log.segments.len());
    let ClosedSegment { name, content, said, .. } = &log.segments[segment];
    let place = &said[rng.usize(..said.len())];
    let bit = 8 * rng.usize(place.clone()) + rng.usize(..8);
    let mut content = content.clone();
    content[bit / 8] ^= 1 << (bit % 8);
    let opened = log.open(&[(segment, content)]);
    opened
        .map(drop)
        .map_err(|what| format!("recovered, closed, bit {bit} of {name} flipped: {what}"))
}

/// A log, and everything that each of its sectors has ever contained.
struct Grown {
    log: ClosedLog,
    stale: Vec<(usize, usize, Vec<u8>)>,
}

fn grow(seed: u64) -> Result<Grown, String> {
    let mut rng = fastrand::Rng::with_seed(seed);
    let disk = SimDisk::new(seed);
    disk.set_direct(is_direct(seed));
    let refused = |error: WalError| format!("error on a working disk: {error}");
    let mut wal = open(disk.mount()).map_err(refused)?.0;
    let mut model = ModelLog::default();
    let mut before: BTreeSet<(String, usize, Vec<u8>)> = BTreeSet::new();
    while wal.written_bytes() < LOG_BYTES as u64 {
        let step = |region| {
            let last = model.last(region);
            let (term, first) = (last.term.max(1) + rng.u64(..2), last.index + 1);
            let mut step =
                GroupUpdate::append(region, filled(term, first, rng.u64(1..4), rng.usize(1..700)));
            step.hard_state = rng.bool().then(|| hard_state(term, 1, last.index));
            step
        };
        let steps: Vec<GroupUpdate> = [1, 2].map(step).into();
        append(&mut wal, &steps).map_err(refused)?;
        model.apply(&steps);
        wal.sync().map_err(refused)?;
        // Only the last segment ever changes.
        let active = (1..).take_while(|id| disk.content(&segment_name(*id)).is_some()).last();
        let name = segment_name(active.unwrap_or(1));
        let content = disk.content(&name).unwrap_or_default();
        let sectors = content.chunks(SECTOR_BYTES).enumerate();
        let written = sectors.filter(|(_, sector)| sector.iter().any(|byte| *byte != 0));
        before.extend(written.map(|(at, sector)| (name.clone(), at, sector.to_vec())));
    }
    wal.close().map_err(refused)?;
    disk.crash(Crash::Process);
    let log = ClosedLog::of(disk, model)?;
    let mut stale = Vec::new();
    for (name, at, sector) in before {
        let segment = log.segments.iter().position(|segment| segment.name == name);
        let segment = segment.ok_or_else(|| format!("{name} is gone"))?;
        if log.segments[segment].content[sector_at(at)] != *sector {
            stale.push((segment, at, sector));
        }
    }
    Ok(Grown { log, stale })
}

fn sector_at(at: usize) -> Range<usize> {
    at * SECTOR_BYTES..(at + 1) * SECTOR_BYTES
}

/// Runs the tests for this seed. Fails if damage goes undetected, or is reported at
/// the wrong position.
pub(super) fn attack(seed: u64, counts: &mut AttackCounts) -> Result<(), String> {
    let (grown, chunk) = (grow(seed / CHUNKS)?, seed % CHUNKS);
    flips(&grown.log, chunk, counts)?;
    sectors(&grown, chunk, counts)
}

/// Flips every bit in the log, including the unused space at the end (W4, W6).
fn flips(log: &ClosedLog, chunk: u64, counts: &mut AttackCounts) -> Result<(), String> {
    let mut n = 0;
    for (segment, ClosedSegment { name, content, said, .. }) in log.segments.iter().enumerate() {
        let end = said.last().map_or(0, |last| last.end + 64).min(content.len());
        for at in 0..end {
            n += 1;
            if n % CHUNKS != chunk {
                continue;
            }
            for bit in 0..8 {
                let mut flipped = content.clone();
                flipped[at] ^= 1 << bit;
                counts.add("bits flipped", 1);
                log.open(&[(segment, flipped)])
                    .map_err(|what| format!("bit {bit} of byte {at} of {name} flipped: {what}"))?;
            }
        }
    }
    Ok(())
}

/// Replaces sectors with zeros, older contents or other sectors (W21).
fn sectors(grown: &Grown, chunk: u64, counts: &mut AttackCounts) -> Result<(), String> {
    let log = &grown.log;
    let written = |(segment, of): (usize, &ClosedSegment)| {
        let end = of.said.last().map_or(0, |last| last.end);
        (0..end.div_ceil(SECTOR_BYTES)).map(move |at| (segment, at)).collect::<Vec<_>>()
    };
    let places: Vec<(usize, usize)> = log.segments.iter().enumerate().flat_map(written).collect();
    let sector = |(segment, at): (usize, usize)| &log.segments[segment].content[sector_at(at)];
    let mut try_one = |class: &'static str, puts: &[((usize, usize), &[u8])]| {
        let Some(changed) = log.with(puts) else { return Ok(()) };
        counts.add(class, 1);
        let places: Vec<_> = puts.iter().map(|(place, _)| place).collect();
        log.open(&changed)
            .map(drop)
            .map_err(|what| format!("{class}, (segment, sector) {places:?}: {what}"))
    };
    let is_ours = |n: usize| n as u64 % CHUNKS == chunk;
    for (n, &place) in places.iter().enumerate().filter(|(n, _)| is_ours(*n)) {
        try_one("sectors zeroed", &[(place, &[0; SECTOR_BYTES])])?;
        for &other in places.iter().filter(|other| **other != place) {
            try_one("sectors misdirected", &[(place, sector(other))])?;
        }
        for &other in &places[n + 1..] {
            try_one("sectors swapped", &[(place, sector(other)), (other, sector(place))])?;
        }
    }
    for (_, (segment, at, old)) in grown.stale.iter().enumerate().filter(|(n, _)| is_ours(*n)) {
        try_one("sectors stale", &[((*segment, *at), old)])?;
    }
    Ok(())
}

impl ClosedLog {
    /// Replaces the given sectors. Returns the new segments, or `None` if nothing has changed.
    fn with(&self, puts: &[((usize, usize), &[u8])]) -> Option<Vec<(usize, Vec<u8>)>> {
        let mut changed: Vec<(usize, Vec<u8>)> = Vec::new();
        for ((segment, at), bytes) in puts {
            let found = changed.iter().position(|(other, _)| other == segment);
            let n = found.unwrap_or_else(|| {
                changed.push((*segment, self.segments[*segment].content.clone()));
                changed.len() - 1
            });
            changed[n].1[sector_at(*at)].copy_from_slice(bytes);
        }
        changed.retain(|(segment, content)| self.segments[*segment].content != *content);
        (!changed.is_empty()).then_some(changed)
    }
}
