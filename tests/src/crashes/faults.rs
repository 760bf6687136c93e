//! Failing system calls. Each call of a workload fails once, both with real files and on a
//! simulated disk, where a failed sync also loses data.
//!
//! The result must be an error that names the file, and never a panic. After that, either the log
//! rejects all writes (it is *poisoned*), or the call had no effect and the workload can continue.
//! In both cases, everything that was synced must be intact.

use std::io;
use std::sync::Arc;

use raftstore::disk::sim::{Crash, Fate, Fault};
use raftstore::disk::{DirDisk, Disk, SimDisk, WriteRoute};
use raftstore::wal::WalError;

use super::counts::AttackCounts;
use super::seam::{DiskCall, FailingCall, Seam, scratch};
use super::workload::{Deed, ModelLog, Player, deeds, filled, is_direct, open, rolling};

const EIO: i32 = 5;
const ENOMEM: i32 = 12;
const EMFILE: i32 = 24;
const ENOSPC: i32 = 28;

/// The possible errors of a system call.
fn failures(call: DiskCall) -> (&'static [i32], &'static str) {
    match call {
        DiskCall::Open => (&[EMFILE, EIO], "failed: open"),
        DiskCall::Mmap => (&[ENOMEM], "failed: mmap"),
        DiskCall::Fallocate => (&[ENOSPC, EIO], "failed: fallocate"),
        DiskCall::Write => (&[EIO, ENOSPC], "failed: write"),
        DiskCall::Fdatasync => (&[EIO, ENOSPC], "failed: fdatasync"),
        DiskCall::Rename => (&[EIO, ENOSPC], "failed: rename"),
        DiskCall::Unlink => (&[EIO], "failed: unlink"),
        DiskCall::FsyncDir => (&[EIO], "failed: fsync of the directory"),
        DiskCall::ReadDir => (&[EIO], "failed: readdir"),
    }
}

/// If records fill whole blocks, it takes this many rounds to cover all calls.
const BLOCK_ROUNDS: u64 = 4;
/// Real disks are slow, so it takes even more rounds.
const ON_DEVICE: u64 = 8;
/// The routes that write whole blocks, with the name of their failures.
const BLOCK_ROUTES: [(WriteRoute, &str); 2] = [
    (WriteRoute::Mapped, "failed: calls of the mapped route"),
    (WriteRoute::Direct, "failed: calls of the direct route"),
];

/// Repeats the workload, with a different call failing each time. Returns the first failure that
/// was handled wrongly.
pub(super) fn attack(seed: u64, counts: &mut AttackCounts) -> Result<(), String> {
    attack_by(WriteRoute::Written, seed, &|_| true, counts)?;
    for (route, class) in BLOCK_ROUTES {
        match rounds(route)? {
            None => counts.excuse(class, format!("no temporary directory has {route} appends")),
            // Consecutive rounds share a workload.
            Some(rounds) => {
                let is_ours = |number| number % rounds == seed % rounds;
                attack_by(route, seed / rounds, &is_ours, counts)?;
            }
        }
    }
    simulated(seed, counts)
}

/// The number of rounds for a route, or `None` if the file system doesn't support it.
fn rounds(route: WriteRoute) -> Result<Option<u64>, String> {
    let has_route = |dir: io::Result<tempfile::TempDir>| {
        dir.and_then(|dir| Ok(DirDisk::open_with(dir.path(), route)?.write_route() == Some(route)))
            .map_err(|error| format!("the temporary directory: {error}"))
    };
    if has_route(scratch())? {
        return Ok(Some(BLOCK_ROUNDS));
    }
    Ok(has_route(tempfile::tempdir())?.then_some(BLOCK_ROUNDS * ON_DEVICE))
}

fn attack_by(
    route: WriteRoute,
    seed: u64,
    is_ours: &dyn Fn(u64) -> bool,
    counts: &mut AttackCounts,
) -> Result<(), String> {
    let (_, calls) = real(seed, route, None)?;
    for (number, call) in (0u64..).zip(calls).filter(|(number, _)| is_ours(*number)) {
        let (codes, class) = failures(call);
        for &code in codes {
            counts.add(class, 1);
            for (of, class) in BLOCK_ROUTES {
                counts.add(class, u64::from(route == of));
            }
            let failing = FailingCall { number, code };
            let at =
                |what| format!("{route:?}, call {number} ({call:?}) fails with {code}: {what}");
            let (has_failed, _) = real(seed, route, Some(failing)).map_err(at)?;
            // On a full disk, startup uses the reserve (W17).
            let has_reserve = call == DiskCall::Fallocate && code == ENOSPC;
            if !has_failed && !has_reserve {
                return Err(at("the failure was not reported".to_owned()));
            }
        }
    }
    Ok(())
}

/// Runs a workload with real files. Returns all system calls, and whether one of them
/// failed as planned.
fn real(
    seed: u64,
    route: WriteRoute,
    failing: Option<FailingCall>,
) -> Result<(bool, Vec<DiskCall>), String> {
    let disk = |error: io::Error| format!("the temporary directory: {error}");
    let mut dir = scratch().map_err(disk)?;
    let mut seam = Seam::new(dir.path(), route, seed).map_err(disk)?;
    if seam.route() != route {
        // Some in-memory file systems don't support direct writes.
        dir = tempfile::tempdir().map_err(disk)?;
        seam = Seam::new(dir.path(), route, seed).map_err(disk)?;
    }
    seam.fail(failing);
    let reopen = || Arc::new(seam.clone()) as Arc<dyn Disk>;
    let played = play(&workload(seed), &reopen)?;
    let calls = seam.calls();
    recovered(&reopen, &played)?;
    Ok((played.failed, calls))
}

/// The same on a simulated disk, where failed syncs lose data (W10, W11).
fn simulated(seed: u64, counts: &mut AttackCounts) -> Result<(), String> {
    let deeds = workload(seed);
    let run = |fault: Option<(u64, Fault)>| {
        let drive = SimDisk::new(seed);
        drive.set_direct(is_direct(seed));
        if let Some((number, fault)) = fault {
            drive.fail(number, fault);
        }
        let reopen = || {
            drive.crash(Crash::Process);
            drive.mount()
        };
        let played = play(&deeds, &reopen)?;
        let operations = drive.operations();
        drive.heal();
        let killed = recovered(&reopen, &played)?;
        drive.lose_power(&mut |_| Fate::Lost);
        if recovered(&reopen, &played)? != killed {
            return Err("recovered data was lost in a power failure".to_owned());
        }
        Ok(operations)
    };
    let operations = run(None)?;
    for number in 0..operations {
        for (fault, class) in [
            (Fault::Error, "failed: simulated operations"),
            (Fault::Full, "full: simulated operations"),
        ] {
            counts.add(class, 1);
            run(Some((number, fault)))
                .map_err(|what| format!("simulated, operation {number}, {fault:?}: {what}"))?;
        }
    }
    Ok(())
}

fn workload(seed: u64) -> Vec<Deed> {
    deeds(seed).into_iter().chain(rolling()).collect()
}

struct Played {
    models: Vec<ModelLog>,
    synced: usize,
    failed: bool,
}

/// Runs the workload until it is complete, or the log is poisoned.
fn play(deeds: &[Deed], reopen: &dyn Fn() -> Arc<dyn Disk>) -> Result<Played, String> {
    let mut player = match Player::new(reopen()) {
        Ok(player) => player,
        // Nothing was written, so it must be possible to try again.
        Err(first) => {
            said(&first)?;
            let again = Player::new(reopen()).map_err(|e| format!("the next start: {e}"))?;
            let failed = true;
            return Ok(Played { models: again.models, synced: 0, failed });
        }
    };
    let mut failed = false;
    for deed in deeds {
        let Err(error) = player.play(deed, reopen) else { continue };
        said(&error)?;
        if std::mem::replace(&mut failed, true) {
            return Err(format!("fails again: {error}"));
        }
        let Ok(wal) = player.wal() else { break };
        if wal.is_poisoned() {
            refuses(wal)?;
            break;
        }
        // The failure had no effect, so try again.
        player.play(deed, reopen).map_err(|error| format!("tried again: {error}"))?;
    }
    Ok(Played { models: player.models, synced: player.synced, failed })
}

/// An error must name the file, or say that the disk is full.
fn said(error: &WalError) -> Result<(), String> {
    match error {
        WalError::Io { .. } | WalError::Full { .. } => Ok(()),
        other => Err(format!("unexpected error: {other}")),
    }
}

/// A poisoned log must reject everything (W10, W11).
fn refuses(wal: &mut raftstore::wal::Wal) -> Result<(), String> {
    let entries = filled(1, 1, 1, 1);
    let record = raftstore::wal::GroupRecord::new(raftstore::RegionId(99), &entries);
    let answers = [wal.append(&[record]).map(drop), wal.sync().map(drop), wal.collect().map(drop)];
    if answers.iter().all(|answer| matches!(answer, Err(WalError::Poisoned))) {
        return Ok(());
    }
    Err(format!("poisoned log still works: {answers:?}"))
}

/// Opens the log again, and checks that its state is at least as recent as the last sync.
fn recovered(reopen: &dyn Fn() -> Arc<dyn Disk>, played: &Played) -> Result<ModelLog, String> {
    let (wal, recovered) = open(reopen()).map_err(|error| format!("the next start: {error}"))?;
    let read = ModelLog::read(&wal, &recovered.groups)?;
    if played.models[played.synced..].contains(&read) {
        return Ok(read);
    }
    Err(format!(
        "recovered {}, where batch {} of {} was synced",
        read.line(),
        played.synced,
        played.models.len() - 1
    ))
}
