//! Power failures with real files.
//!
//! The files are copied at each system call. What was synced is durable, while any later change
//! to a sector or the directory may or may not survive. Opening real files is slow, so most
//! results are loaded into a simulated disk instead. Sectors that were written several times are
//! left to `power`.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use raftstore::disk::{DirDisk, Disk, SECTOR_BYTES, SimDisk, WriteRoute};

use super::counts::AttackCounts;
use super::seam::{DiskMoment, Seam, scratch};
use super::workload::{ModelLog, Player, deeds, open};

/// With this many differences or fewer, all combinations are tried.
const ALL_UP_TO: u32 = 3;
const SUBSETS: u32 = 8;
/// One in this many cases uses real files.
const REAL_EVERY: u32 = 32;

/// With the name of their images.
const ROUTES: [(WriteRoute, &str); 3] = [
    (WriteRoute::Mapped, "images of mapped files"),
    (WriteRoute::Written, "images of files written"),
    (WriteRoute::Direct, "images of files with direct writes"),
];

/// Runs a workload and cuts the power at each point. Returns the first image that
/// wasn't recovered correctly.
pub(super) fn attack(seed: u64, counts: &mut AttackCounts) -> Result<(), String> {
    ROUTES.iter().try_for_each(|(route, class)| {
        attack_by(*route, class, seed, counts).map_err(|what| format!("{route:?}, {what}"))
    })
}

fn attack_by(
    route: WriteRoute,
    class: &'static str,
    seed: u64,
    counts: &mut AttackCounts,
) -> Result<(), String> {
    let disk = |error: io::Error| format!("the temporary directory: {error}");
    // Direct writes require a real device.
    let dir = if route == WriteRoute::Direct { tempfile::tempdir() } else { scratch() };
    let dir = dir.map_err(disk)?;
    let seam = Seam::new(dir.path(), route, seed).map_err(disk)?;
    if seam.route() != route {
        counts.excuse(class, format!("the temporary directory has no {route} appends"));
        return Ok(());
    }
    let mut rng = fastrand::Rng::with_seed(seed);
    let refused = |error| format!("error on a working disk: {error}");
    seam.record();
    let mut player = Player::new(Arc::new(seam.clone())).map_err(refused)?;
    let mut images = Images { route, class, rng: &mut rng, counts };
    images.of(&seam.recorded().map_err(disk)?, &player.models)?;
    for (n, deed) in deeds(seed).iter().enumerate() {
        seam.record();
        let before = player.synced;
        player.play(deed, &|| Arc::new(seam.clone())).map_err(refused)?;
        let allowed = &player.models[before..];
        images
            .of(&seam.recorded().map_err(disk)?, allowed)
            .map_err(|what| format!("deed {n}, {what}"))?;
    }
    Ok(())
}

/// A change that a power failure can undo.
#[derive(Clone, Copy)]
enum Difference {
    Sector { file: u64, sector: usize },
    Name(usize),
}

struct Images<'a> {
    route: WriteRoute,
    class: &'static str,
    rng: &'a mut fastrand::Rng,
    counts: &'a mut AttackCounts,
}

impl Images<'_> {
    fn of(&mut self, moments: &[DiskMoment], allowed: &[ModelLog]) -> Result<(), String> {
        for (call, moment) in moments.iter().enumerate() {
            let differences = differences(moment);
            let n = differences.len() as u32;
            let all = if n <= ALL_UP_TO { 1 << n } else { SUBSETS };
            for set in 0..all {
                let kept = |at: usize, rng: &mut fastrand::Rng| match n <= ALL_UP_TO {
                    true => set >> at & 1 == 1,
                    false => set == 0 || (set > 1 && rng.u32(..SUBSETS) <= set),
                };
                let kept: Vec<Difference> = differences
                    .iter()
                    .enumerate()
                    .filter(|(at, _)| kept(*at, self.rng))
                    .map(|(_, difference)| *difference)
                    .collect();
                let files = mix(moment, &kept);
                self.open(&files, allowed)
                    .map_err(|what| format!("call {call}, {} of {n} kept: {what}", kept.len()))?;
            }
        }
        Ok(())
    }

    fn open(
        &mut self,
        files: &BTreeMap<String, Vec<u8>>,
        allowed: &[ModelLog],
    ) -> Result<(), String> {
        self.counts.add(self.class, 1);
        let drive = SimDisk::new(self.rng.u64(..));
        check(files, drive.mount(), allowed)?;
        if self.rng.u32(..REAL_EVERY) == 0 {
            self.counts.add("images opened as real files", 1);
            let disk = |error: io::Error| format!("the temporary directory: {error}");
            let dir = scratch().map_err(disk)?;
            let real = DirDisk::open_with(dir.path(), self.route).map_err(disk)?;
            check(files, Arc::new(real), allowed).map_err(|what| format!("real files: {what}"))?;
        }
        Ok(())
    }
}

fn differences(moment: &DiskMoment) -> Vec<Difference> {
    let mut found = Vec::new();
    for (&file, (synced, now)) in &moment.files {
        let sectors = now.chunks(SECTOR_BYTES).enumerate();
        let differ = sectors.filter(|(sector, now)| {
            let old = synced.get(sector * SECTOR_BYTES..).unwrap_or_default();
            old.get(..now.len()) != Some(*now)
        });
        found.extend(differ.map(|(sector, _)| Difference::Sector { file, sector }));
    }
    found.extend((0..moment.pending.len()).map(Difference::Name));
    found
}

/// The files as they would be found after a power failure.
fn mix(moment: &DiskMoment, kept: &[Difference]) -> BTreeMap<String, Vec<u8>> {
    let mut names = moment.synced_names.clone();
    let mut contents: BTreeMap<u64, Vec<u8>> = BTreeMap::new();
    for (&file, (synced, _)) in &moment.files {
        contents.insert(file, synced.to_vec());
    }
    for difference in kept {
        match *difference {
            Difference::Sector { file, sector } => {
                let now = &moment.files[&file].1;
                let end = ((sector + 1) * SECTOR_BYTES).min(now.len());
                let content = contents.entry(file).or_default();
                content.resize(content.len().max(end), 0);
                let place = sector * SECTOR_BYTES..end;
                content[place.clone()].copy_from_slice(&now[place]);
            }
            Difference::Name(at) => {
                for (name, file) in &moment.pending[at] {
                    match file {
                        Some(file) => names.insert(name.clone(), *file),
                        None => names.remove(name),
                    };
                }
            }
        }
    }
    let content = |file: &u64| contents.get(file).cloned().unwrap_or_default();
    names.iter().map(|(name, file)| (name.clone(), content(file))).collect()
}

/// Creates the files and opens the log.
fn check(
    files: &BTreeMap<String, Vec<u8>>,
    disk: Arc<dyn Disk>,
    allowed: &[ModelLog],
) -> Result<(), String> {
    for (name, content) in files {
        let written = disk.create(name).and_then(|file| file.write_at(0, content));
        written.map_err(|error| format!("{name} of an image: {error}"))?;
    }
    let (wal, recovered) = open(disk).map_err(|error| format!("refused: {error}"))?;
    let read = ModelLog::read(&wal, &recovered.groups)?;
    if allowed.contains(&read) {
        return Ok(());
    }
    let allowed: Vec<String> = allowed.iter().map(ModelLog::line).collect();
    Err(format!("recovered {}, none of {}", read.line(), allowed.join(" ")))
}
