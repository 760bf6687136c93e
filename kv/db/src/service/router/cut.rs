//! Cuts a request into one share per region, and joins their results.

use std::collections::BTreeMap;

use bytes::Bytes;
use raftstore::{Region, RegionId};

use crate::command::pattern;
use crate::command::step::Skips;
use crate::command::{Op, OpResult, Response};
use crate::directory::Directory;
use crate::machine::execute::rules::Space;

/// From the first key up to the second. An empty one means no limit.
pub(crate) type KeyRange = (Bytes, Bytes);

/// The operations of a request that concern one region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Share {
    pub(crate) region: RegionId,
    /// Of the region's epoch.
    pub(crate) version: u64,
    pub(crate) ops: Vec<Op>,
    /// The position of each in the request.
    places: Vec<u32>,
}

impl Share {
    pub(crate) fn empty(region: &Region) -> Share {
        let version = region.epoch.version;
        Share { region: region.id, version, ops: Vec::new(), places: Vec::new() }
    }

    /// Returns its part of the request's skips.
    pub(crate) fn skips(&self, all: &Skips) -> Skips {
        let mut skips = Skips::default();
        let skipped = self.places.iter().zip(0..).filter(|(place, _)| all.contains(**place));
        skipped.for_each(|(_, at)| skips.push(at));
        skips
    }
}

/// Finds regions in a directory that has begun.
pub(crate) struct Map<'a>(pub(crate) &'a Directory);

impl<'a> Map<'a> {
    pub(crate) fn region_of(&self, key: &[u8]) -> &'a Region {
        &self.0.find(key).expect("the live rows cover all keys").region
    }

    /// Returns the region of each operation, unless one may concern several. Without any
    /// operations, that is just the first region.
    pub(crate) fn regions(&self, ops: &[Op]) -> Option<Vec<RegionId>> {
        let region = |op: &Op| self.region_of(key_of(op)).id;
        match ops {
            [] => Some(vec![RegionId::FIRST]),
            _ => (!ops.iter().any(is_spread)).then(|| ops.iter().map(region).collect()),
        }
    }

    /// Returns the shares in the order of their keys. `within` restricts patterns.
    pub(crate) fn cut(&self, ops: &[Op], within: Option<&KeyRange>) -> Vec<Share> {
        let mut shares: BTreeMap<&[u8], Share> = BTreeMap::new();
        let mut add = |region: &'a Region, op: Op, place: u32| {
            let share = shares.entry(&region.start_key).or_insert_with(|| Share::empty(region));
            share.ops.push(op);
            share.places.push(place);
        };

        for (op, place) in ops.iter().zip(0..) {
            if !is_spread(op) {
                add(self.region_of(key_of(op)), op.clone(), place);
                continue;
            }
            let (start, end) = within.cloned().unwrap_or_else(|| range_of(op));
            let regions = self.0.overlapping(&start, &end).map(|row| row.region.id);
            for row in regions.filter_map(|id| self.0.row(id)) {
                add(&row.region, with_range(op, clip(&start, &end, &row.region)), place);
            }
        }
        shares.into_values().collect()
    }
}

/// Returns the region, if all are the same.
pub(crate) fn only_region(regions: &[RegionId]) -> Option<RegionId> {
    regions.first().copied().filter(|first| regions.iter().all(|region| region == first))
}

/// Returns whether an operation may concern several regions.
fn is_spread(op: &Op) -> bool {
    op.is_range() || matches!(op, Op::DeleteExpired { .. })
}

/// A change of the stores belongs to the first region, like the empty key.
fn key_of(op: &Op) -> &[u8] {
    op.key().map_or(b"", |key| key)
}

pub(crate) fn range_of(op: &Op) -> KeyRange {
    match op {
        Op::Keys { pattern } => pattern::bounds(pattern),
        Op::Scan { start, end, .. } | Op::Count { start, end, .. } => (start.clone(), end.clone()),
        _ => KeyRange::default(),
    }
}

/// Returns the part of a range that lies in a region. The two must overlap, or else the range must
/// start in the region and be empty.
fn clip(start: &Bytes, end: &Bytes, region: &Region) -> KeyRange {
    let first = start.clone().max(Bytes::copy_from_slice(&region.start_key));
    let last = match end.is_empty() || !(region.end_key.is_empty() || *end < region.end_key) {
        true => Bytes::copy_from_slice(&region.end_key),
        false => end.clone().max(first.clone()),
    };
    (first, last)
}

/// Returns a scan or a count of another range. Any other operation stays as it is.
pub(crate) fn with_range(op: &Op, range: KeyRange) -> Op {
    let mut op = op.clone();
    if let Op::Scan { start, end, .. } | Op::Count { start, end, .. } = &mut op {
        (*start, *end) = range;
    }
    op
}

/// Returns the results of `ops` from those of their shares.
pub(crate) fn join<'a>(
    ops: &[Op],
    shares: impl Iterator<Item = (&'a Share, &'a [OpResult])>,
) -> Vec<OpResult> {
    let mut joined: Vec<Option<OpResult>> = vec![None; ops.len()];
    let mut backwards = Vec::new();
    let mut add = |place: usize, next: &OpResult| {
        joined[place] = Some(match joined[place].take() {
            Some(so_far) => append(&ops[place], so_far, next.clone()),
            None => next.clone(),
        });
    };
    for (share, results) in shares {
        for (&place, result) in share.places.iter().zip(results) {
            match ops[place as usize] {
                Op::Scan { reverse: true, .. } => backwards.push((place as usize, result)),
                _ => add(place as usize, result),
            }
        }
    }
    backwards.into_iter().rev().for_each(|(place, result)| add(place, result));

    joined.into_iter().map(|it| it.expect("each operation is in at least one share")).collect()
}

/// Like [`join`], within the limit of one response.
pub(crate) fn respond<'a>(
    ops: &[Op],
    shares: impl Iterator<Item = (&'a Share, &'a [OpResult])>,
) -> Response {
    let mut space = Space::new();
    let results = ops.iter().zip(join(ops, shares)).map(|(op, result)| space.fit(op, result));
    Response { results: results.collect() }
}

/// Adds the result from the next region to that of a range so far.
pub(crate) fn append(op: &Op, so_far: OpResult, next: OpResult) -> OpResult {
    match (op, so_far, next) {
        (_, OpResult::Count(so_far), OpResult::Count(next)) => OpResult::Count(so_far + next),
        (_, done @ (OpResult::Pairs { more: true, .. } | OpResult::Failed(_)), _) => done,
        (_, OpResult::Pairs { mut pairs, .. }, OpResult::Pairs { pairs: further, more }) => {
            let limit = if let Op::Scan { limit, .. } = op { *limit as usize } else { usize::MAX };
            pairs.extend(further);
            let more = more || pairs.len() > limit;
            pairs.truncate(limit);
            OpResult::Pairs { pairs, more }
        }
        // The next key hasn't fit.
        (Op::Scan { .. }, OpResult::Pairs { pairs, .. }, _) if !pairs.is_empty() => {
            OpResult::Pairs { pairs, more: true }
        }
        (_, _, next) => next,
    }
}
