//! Power failures at every point of a workload, with all possible outcomes. There may be another
//! one during recovery.

use raftstore::disk::SimDisk;
use raftstore::disk::sim::{Crash, Fate, Operation, Unsynced};

use super::counts::AttackCounts;
use super::damage::rot;
use super::workload::{
    BATCH_BYTES_MAX, GroupUpdate, ModelLog, SEGMENT_BYTES, WorkloadLog, append, filled, open,
    record,
};

/// Workloads per round.
const WORKLOADS: u64 = 4;
/// Crashes in a row.
const DEPTH_MAX: u32 = 3;

/// Runs all tests for a seed, and returns the first image that wasn't recovered correctly.
pub(super) fn attack(seed: u64, counts: &mut AttackCounts) -> Result<(), String> {
    let seeds = seed * WORKLOADS..(seed + 1) * WORKLOADS;
    seeds.into_iter().try_for_each(|workload| {
        crash_everywhere(workload, counts).map_err(|what| format!("workload {workload}, {what}"))
    })
}

/// Crashes before each operation and during each sync (P3, W3, W8, W9, W12, W13, W14, W15, W22).
fn crash_everywhere(seed: u64, counts: &mut AttackCounts) -> Result<(), String> {
    let mut rng = fastrand::Rng::with_seed(seed ^ 0x9e37_79b9_7f4a_7c15);
    let run = record(seed)?;
    for (n, point) in run.points.iter().enumerate() {
        let at = |what: String| {
            format!("crash {n}, before {:?} of {:?}: {what}", point.operation, point.file)
        };
        counts.add("crash points", 1);
        let is_sync = matches!(point.operation, Operation::Sync | Operation::SyncDir);
        counts.add("crashes inside a sync", u64::from(is_sync));
        let allowed = &run.models[point.states.clone()];
        kill(&point.disk, allowed, counts).map_err(at)?;
        let things = unsynced(&point.disk);
        for fates in choices(&things, &mut rng, counts) {
            let at = |what: String| at(format!("{fates:?}: {what}"));
            counts.add("crash images", 1);
            let image = point.disk.image(&fates, rng.u64(..));
            let before = image.fork();
            let state = recover(&image, allowed, counts).map_err(at)?;
            if rng.u8(..8) == 0 {
                let model = &allowed[state];
                crash_again(&before, model, 1, &mut rng, counts).map_err(at)?;
            }
            if rng.u8(..8) == 0 {
                let state = state + point.states.start();
                overwrite(&image, &run, state, &mut rng, counts).map_err(at)?;
            }
            if rng.u8(..16) == 0 {
                rot(&before, &mut rng, counts).map_err(at)?;
            }
        }
    }
    Ok(())
}

/// Opens the log, and returns which of the allowed states it has.
fn recover(
    image: &SimDisk,
    allowed: &[ModelLog],
    counts: &mut AttackCounts,
) -> Result<usize, String> {
    let used = image.used();
    let (wal, recovered) = open(image.mount()).map_err(|error| format!("refused: {error}"))?;
    let read = ModelLog::read(&wal, &recovered.groups)?;
    let state = allowed.iter().rposition(|model| *model == read);
    let state = state.ok_or_else(|| {
        let allowed: Vec<String> = allowed.iter().map(ModelLog::line).collect();
        format!("recovered {}, none of {}", read.line(), allowed.join(" "))
    })?;
    counts.add("torn tails truncated", u64::from(recovered.torn.is_some()));
    image.crash(Crash::Process);
    if image.used() > used + SEGMENT_BYTES + BATCH_BYTES_MAX {
        return Err(format!("recovery grew the disk from {used} to {} bytes", image.used()));
    }
    Ok(state)
}

/// Kills the process. Data recovered from the page cache may be used, so it must also survive a
/// later power failure (P13).
fn kill(disk: &SimDisk, allowed: &[ModelLog], counts: &mut AttackCounts) -> Result<(), String> {
    counts.add("processes killed, then a power failure", 1);
    let image = disk.fork();
    image.crash(Crash::Process);
    let state = recover(&image, allowed, counts)?;
    image.lose_power(&mut |_| Fate::Lost);
    recover(&image, &allowed[state..=state], counts).map_err(|what| {
        format!("killed, recovered {}, lost power: {what}", allowed[state].line())
    })?;
    Ok(())
}

/// Crashes during recovery, and again during the next one (W20). The first result may already have
/// been used, so it must remain the same.
fn crash_again(
    image: &SimDisk,
    model: &ModelLog,
    depth: u32,
    rng: &mut fastrand::Rng,
    counts: &mut AttackCounts,
) -> Result<(), String> {
    let disk = image.fork();
    disk.record();
    drop(open(disk.mount()).map_err(|error| format!("second open failed: {error}"))?);
    let moments = disk.recorded();
    let class =
        if depth == 1 { "crashes during recovery" } else { "crashes during a second recovery" };
    for (k, disk) in moments.iter().map(|moment| &moment.disk).chain([&disk]).enumerate() {
        let things = unsynced(disk);
        let drawn = mixed(&things, rng);
        for fates in [vec![Fate::Lost; things.len()], drawn] {
            counts.add(class, 1);
            let again = disk.image(&fates, rng.u64(..));
            let before = again.fork();
            let at = |what| format!("and before operation {k} of the recovery, {fates:?}: {what}");
            recover(&again, std::slice::from_ref(model), counts).map_err(at)?;
            if depth < DEPTH_MAX && rng.u8(..32) == 0 {
                crash_again(&before, model, depth + 1, rng, counts).map_err(at)?;
            }
        }
    }
    Ok(())
}

/// Replaces an incomplete batch with a new one of the same size, and crashes again (W2). The old
/// batch must not come back.
fn overwrite(
    image: &SimDisk,
    run: &WorkloadLog,
    state: usize,
    rng: &mut fastrand::Rng,
    counts: &mut AttackCounts,
) -> Result<(), String> {
    let mut model = run.models[state].clone();
    for _ in 0..rng.u32(1..=3) {
        counts.add("overwrites after recovery, then a crash", 1);
        let refused = |error| format!("after recovery: {error}");
        let (mut wal, _) = open(image.mount()).map_err(refused)?;
        let mut models = vec![model.clone()];
        for batch in run.batches_after(state).take(rng.usize(1..4)) {
            let steps: Vec<GroupUpdate> = batch.iter().map(|step| other(step, &model)).collect();
            append(&mut wal, &steps).map_err(refused)?;
            model.apply(&steps);
            models.push(model.clone());
        }
        if rng.bool() {
            wal.sync().map_err(refused)?;
            models.drain(..models.len() - 1);
        }
        drop(wal);
        image.reseed(rng.u64(..));
        image.crash(Crash::Power);
        let state = recover(image, &models, counts)
            .map_err(|what| format!("overwritten and crashed: {what}"))?;
        model = models.swap_remove(state);
    }
    Ok(())
}

fn other(step: &GroupUpdate, model: &ModelLog) -> GroupUpdate {
    let last = model.last(step.region);
    let (count, bytes) = (step.entries.len() as u64, step.entries.iter().next());
    let bytes = bytes.map_or(10, |entry| entry.entry.data.len());
    let entries = filled(last.term + 1, last.index + 1, count.max(1), bytes);
    GroupUpdate { hard_state: step.hard_state, ..GroupUpdate::append(step.region, entries) }
}

const ALL_UP_TO: usize = 8;
/// With more of them: how many random combinations to try, and how many with random data.
const SUBSETS: usize = 48;
const MIXTURES: usize = 16;
/// With more changes than this, it takes too long to try each one on its own.
const SINGLES: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum UnsyncedThing {
    /// A sector, and the number of times it was written since the last sync.
    Sector(usize),
    /// The length of a file.
    Length,
    /// A change to the directory.
    Name,
}

/// All unsynced changes, in the order of the simulated disk.
fn unsynced(disk: &SimDisk) -> Vec<UnsyncedThing> {
    let mut found = Vec::new();
    disk.fork().lose_power(&mut |thing| {
        found.push(match thing {
            Unsynced::Sector { versions, .. } => UnsyncedThing::Sector(*versions),
            Unsynced::Length { .. } => UnsyncedThing::Length,
            Unsynced::Name { .. } => UnsyncedThing::Name,
        });
        Fate::Lost
    });
    found
}

const LAST: Fate = Fate::Kept(usize::MAX);

/// All combinations of changes to lose, or if there are too many, a selection
/// of different kinds.
fn choices(
    things: &[UnsyncedThing],
    rng: &mut fastrand::Rng,
    counts: &mut AttackCounts,
) -> Vec<Vec<Fate>> {
    let n = things.len();
    let pick = |is_kept: &mut dyn FnMut(usize) -> bool| -> Vec<Fate> {
        (0..n).map(|i| if is_kept(i) { LAST } else { Fate::Lost }).collect()
    };
    let mut chosen = Vec::new();
    if n <= ALL_UP_TO {
        chosen.extend((0..1usize << n).map(|set| pick(&mut |i| set >> i & 1 == 1)));
        counts.add("exhaustive crash images", chosen.len() as u64);
        if n > 0 {
            chosen.extend((0..2).map(|_| mixed(things, rng)));
        }
    } else {
        chosen.extend([pick(&mut |_| false), pick(&mut |_| true)]);
        let is_rare = |rng: &mut fastrand::Rng| n > SINGLES && rng.usize(..n) >= SINGLES;
        for i in 0..n {
            if is_rare(rng) {
                continue;
            }
            chosen.push(pick(&mut |j| j == i));
            chosen.push(pick(&mut |j| j != i));
            // As if everything had been written in order up to this point.
            chosen.push(pick(&mut |j| j < i));
        }
        chosen.extend((0..SUBSETS).map(|_| pick(&mut |_| rng.bool())));
        counts.add("sampled crash images", chosen.len() as u64);
        chosen.extend((0..MIXTURES).map(|_| mixed(things, rng)));
    }
    chosen.iter().for_each(|fates| count(things, fates, counts));
    chosen
}

/// Chooses random contents for each sector, including garbage.
fn mixed(things: &[UnsyncedThing], rng: &mut fastrand::Rng) -> Vec<Fate> {
    let fate = |thing: &UnsyncedThing| match thing {
        UnsyncedThing::Sector(versions) => match rng.usize(..versions + 2) {
            0 => Fate::Lost,
            1 => Fate::Torn,
            n => Fate::Kept(n - 2),
        },
        UnsyncedThing::Length | UnsyncedThing::Name if rng.bool() => Fate::Kept(0),
        UnsyncedThing::Length | UnsyncedThing::Name => Fate::Lost,
    };
    things.iter().map(fate).collect()
}

fn count(things: &[UnsyncedThing], fates: &[Fate], counts: &mut AttackCounts) {
    let has = |wanted: &dyn Fn(&UnsyncedThing, &Fate) -> bool| {
        u64::from(things.iter().zip(fates).any(|(thing, fate)| wanted(thing, fate)))
    };
    let sector = |thing: &UnsyncedThing| matches!(thing, UnsyncedThing::Sector(_));
    counts.add("sectors lost", has(&|thing, fate| sector(thing) && *fate == Fate::Lost));
    counts.add("sectors torn", has(&|_, fate| *fate == Fate::Torn));
    let between = |thing: &UnsyncedThing, fate: &Fate| match (thing, fate) {
        (UnsyncedThing::Sector(versions), Fate::Kept(n)) => *n < versions - 1,
        _ => false,
    };
    counts.add("sectors with an intermediate content", has(&between));
    counts.add(
        "directory entries lost",
        has(&|t, fate| *t == UnsyncedThing::Name && *fate == Fate::Lost),
    );
    counts.add("lengths lost", has(&|t, fate| *t == UnsyncedThing::Length && *fate == Fate::Lost));
}
