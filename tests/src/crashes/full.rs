//! Full disks (W16, W17). We mount a small tmpfs for this, so it needs root.

use std::fs;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;

use raft::{Entries, Entry, Run};
use raftstore::disk::{DirDisk, WriteRoute};
use raftstore::wal::{Recovered, Wal, WalError};

use super::counts::AttackCounts;
use super::workload::{GroupUpdate, ModelLog, SEGMENT_BYTES, append, filled, open};

const CLASS: &str = "full: tmpfs";
/// Enough for a few segments and the reserve.
const DISK_BYTES: u64 = 8 * SEGMENT_BYTES;
/// Takes up the remaining space.
const FILLER: &str = "filler";

/// Fills a small file system, and checks how the log copes.
pub fn attack() -> (AttackCounts, Result<(), String>) {
    let mut counts = AttackCounts::default();
    let mut run = |route, case: &dyn Fn(&Path) -> Result<u64, String>| {
        match Mount::new() {
            Err(why) => counts.excuse(CLASS, why),
            Ok(mount) => {
                let times = case(mount.dir.path()).map_err(|what| format!("{route}: {what}"))?;
                counts.add(CLASS, times);
            }
        }
        Ok::<(), String>(())
    };
    let result = WriteRoute::ALL.iter().try_for_each(|&route| {
        run(route, &|dir| fill(dir, route))?;
        run(route, &|dir| fill_a_copy(dir, route))?;
        run(route, &|dir| start_a_copy(dir, route))
    });
    (counts, result.map_err(|what| format!("a full tmpfs: {what}")))
}

/// Unmounts the file system when dropped.
struct Mount {
    dir: tempfile::TempDir,
}

impl Mount {
    fn new() -> Result<Mount, String> {
        let dir = tempfile::tempdir().map_err(|error| error.to_string())?;
        let options = format!("size={DISK_BYTES},mode=700");
        let mount = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &options, "tmpfs"])
            .arg(dir.path())
            .stdin(Stdio::null())
            .output();
        match mount {
            Ok(output) if output.status.success() => Ok(Mount { dir }),
            Ok(output) => {
                let why = String::from_utf8_lossy(&output.stderr).trim().replace('\n', " ");
                Err(format!("mounting a tmpfs needs root: {why}"))
            }
            Err(error) => Err(format!("a tmpfs cannot be mounted: mount: {error}")),
        }
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        // If this fails, the directory remains.
        let _ = Command::new("umount").arg(self.dir.path()).output();
    }
}

/// Writes until the disk is full, frees some space and starts over. Sometimes, the log is opened
/// again while the disk is full (W16, W17). Returns how often it was full.
fn fill(dir: &Path, route: WriteRoute) -> Result<u64, String> {
    let start = || start(dir, route);
    let mut wal = start()?.0;
    let mut model = ModelLog::default();
    let mut times = 0;
    let wrong = |error: WalError| error.to_string();
    // The reserve must be created while there's enough space.
    wal.preparer().prepare().map_err(wrong)?;
    for n in 1..=128 {
        let step = GroupUpdate::append(1, filled(1, n, 1, 1500));
        // Sometimes, another file takes up the space, so that a different system call fails.
        if n % 4 == 0 {
            hog(dir)?;
        }
        match append(&mut wal, std::slice::from_ref(&step)) {
            Ok(_) => {}
            Err(WalError::Full { .. }) => {
                times += 1;
                wal.sync().map_err(|error| format!("syncing on a full disk: {error}"))?;
                let entries = ModelLog::read(&wal, &model.logs())?;
                if entries != model {
                    return Err(format!("on a full disk the log has {}", entries.line()));
                }
                drop(wal);
                wal = restart_full(&start, &model)?;
                free(dir, &mut wal, &mut model)?;
                append(&mut wal, std::slice::from_ref(&step))
                    .map_err(|error| format!("error after space was freed: {error}"))?;
            }
            Err(error) => return Err(format!("a full disk was reported as: {error}")),
        }
        model.apply(&[step]);
        wal.sync().map_err(wrong)?;
        // Collecting segments takes some space as well.
        if n % 16 == 0 {
            free(dir, &mut wal, &mut model)?;
        }
    }
    wal.close().map_err(wrong)?;
    check(&start()?, &model)?;
    if times == 0 { Err("the disk was never full".to_owned()) } else { Ok(times) }
}

/// Starts on a copy with holes while there is space, and then fills the disk. Neither its spare
/// file, nor its reserve, nor its segments may turn out to lack space.
fn fill_a_copy(dir: &Path, route: WriteRoute) -> Result<u64, String> {
    let wrong = |error: WalError| format!("a copy with holes: {error}");
    let mut model = copy_with_holes(dir, route)?;
    let mut wal = restart_full(&|| start(dir, route), &model)?;

    let step = [GroupUpdate { region: 1, compact: Some(model.last(1)), ..GroupUpdate::default() }];
    append(&mut wal, &step).map_err(wrong)?;
    model.apply(&step);
    hog(dir)?;
    while wal.collect().map_err(wrong)? {}
    hog(dir)?;

    loop {
        let step = [GroupUpdate::append(1, filled(1, model.last(1).index + 1, 1, 1500))];
        match append(&mut wal, &step) {
            Ok(_) => model.apply(&step),
            Err(WalError::Full { .. }) => break,
            Err(error) => return Err(wrong(error)),
        }
        wal.sync().map_err(wrong)?;
    }
    drop(wal);
    hog(dir)?;
    restart_full(&|| start(dir, route), &model).map(|_| 1)
}

/// Starts on a copy with holes, with just enough space for its reserve.
fn start_a_copy(dir: &Path, route: WriteRoute) -> Result<u64, String> {
    let model = copy_with_holes(dir, route)?;

    let room = dir.join("room");
    fs::write(&room, [1; SEGMENT_BYTES as usize]).map_err(|error| error.to_string())?;
    hog(dir)?;
    fs::remove_file(room).map_err(|error| error.to_string())?;
    restart_full(&|| start(dir, route), &model).map(|_| 1)
}

/// Writes a log with a spare file and a reserve, and turns all of its pages of zeros into holes.
fn copy_with_holes(dir: &Path, route: WriteRoute) -> Result<ModelLog, String> {
    let wrong = |error: WalError| error.to_string();
    let mut wal = start(dir, route)?.0;
    let mut model = ModelLog::default();
    for index in 1..=3 {
        let zeros = Run::new(1, index, vec![Entry::normal(vec![0; 6000].into())]);
        let step = [GroupUpdate::append(1, zeros.map(Entries::from).unwrap_or_default())];
        append(&mut wal, &step).map_err(wrong)?;
        model.apply(&step);
    }
    wal.preparer().prepare().map_err(wrong)?;
    wal.close().map_err(wrong)?;

    let dig = |path: &Path| {
        let content = fs::read(path)?;
        let file = fs::File::create(path)?;
        file.set_len(content.len() as u64)?;
        let pages = (0..).step_by(4096).zip(content.chunks(4096));
        let mut used = pages.filter(|(_, page)| page.iter().any(|byte| *byte != 0));
        used.try_for_each(|(at, page)| file.write_all_at(page, at))
    };
    let dug = fs::read_dir(dir).and_then(|mut all| all.try_for_each(|file| dig(&file?.path())));
    dug.map(|()| model).map_err(|error| error.to_string())
}

fn start(dir: &Path, route: WriteRoute) -> Result<OpenedLog, String> {
    let disk = DirDisk::open_with(dir, route).map_err(|error| error.to_string())?;
    open(Arc::new(disk)).map_err(|error| format!("starting: {error}"))
}

/// Opens the log without any free space, and makes sure that no data is lost (W17).
fn restart_full(
    start: &dyn Fn() -> Result<OpenedLog, String>,
    model: &ModelLog,
) -> Result<Wal, String> {
    let opened = start().map_err(|what| format!("start without space: {what}"))?;
    check(&opened, model)?;
    Ok(opened.0)
}

type OpenedLog = (Wal, Recovered);

fn check((wal, recovered): &OpenedLog, model: &ModelLog) -> Result<(), String> {
    let read = ModelLog::read(wal, &recovered.groups)?;
    if read == *model { Ok(()) } else { Err(format!("a start found {}", read.line())) }
}

fn free(dir: &Path, wal: &mut Wal, model: &mut ModelLog) -> Result<(), String> {
    match fs::remove_file(dir.join(FILLER)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error.to_string()),
        _ => {}
    }
    let wrong = |error: WalError| format!("error after space was freed: {error}");
    if model.last(1).index > 0 {
        let step =
            GroupUpdate { region: 1, compact: Some(model.last(1)), ..GroupUpdate::default() };
        append(wal, std::slice::from_ref(&step)).map_err(wrong)?;
        model.apply(&[step]);
    }
    wal.sync().map_err(wrong)?;
    while wal.collect().map_err(wrong)? {}
    wal.preparer().prepare().map(drop).map_err(wrong)
}

fn hog(dir: &Path) -> Result<(), String> {
    let file = fs::OpenOptions::new().create(true).append(true).open(dir.join(FILLER));
    let mut file = file.map_err(|error| error.to_string())?;
    loop {
        match io::Write::write_all(&mut file, &[1; 4096]) {
            Ok(()) => {}
            Err(error) if raftstore::disk::is_full(&error) => return Ok(()),
            Err(error) => return Err(error.to_string()),
        }
    }
}
