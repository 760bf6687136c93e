//! Finds out which write routes work on a disk.

use std::path::Path;

use raftstore::disk::{DirDisk, Disk, WriteRoute};

use crate::measure::delay::RoundTrip;
use crate::measure::medium::{is_in_memory, warn_if_in_memory};
use crate::measure::rig::disks::{Disks, Site};
use crate::measure::scratch::sweep;

/// Returns the routes that work on each of `choices`, where the shared disk is that of `dir`. The
/// default route comes first. Fails if a disk can't be used, or if two would have the same name.
pub fn routes_on(dir: &Path, choices: &[Disks]) -> Result<Vec<Vec<WriteRoute>>, String> {
    let check = |disks: &Disks| {
        if choices.iter().filter(|other| other.suffix() == disks.suffix()).count() > 1 {
            return Err("name each disk once, and at most one set of directories".to_owned());
        }

        disks.parents(dir).iter().for_each(|parent| sweep(parent));
        let site = Site::create(dir, disks, RoundTrip::ZERO);
        let has_room = site.as_ref().is_ok_and(|site| is_large_tmpfs(&site.dirs[0]));
        if matches!(disks, Disks::Model(_)) && !has_room {
            return Err(
                "simulated disks need a writable tmpfs with 1 GiB free. Set BENCH_TMPFS to \
                        one; the default is /dev/shm"
                    .to_owned(),
            );
        }

        if !matches!(disks, Disks::Model(_)) {
            disks.parents(dir).iter().for_each(|parent| warn_if_in_memory(parent));
        }

        let distinct = if matches!(disks, Disks::Own(_)) { 3 } else { 1 };
        let working: Vec<_> = site?.dirs[..distinct].iter().map(|dir| routes_in(dir)).collect();
        let works = |route: &WriteRoute| working.iter().all(|routes| routes.contains(route));
        let mut routes: Vec<_> = WriteRoute::ALL.iter().copied().filter(works).collect();
        // Where the mapping fails, a server falls back to written appends, and never to direct ones.
        if routes[0] == WriteRoute::Direct {
            routes.reverse();
        }
        Ok(routes)
    };
    choices.iter().map(check).collect()
}

fn is_large_tmpfs(dir: &Path) -> bool {
    is_in_memory(dir)
        && rustix::fs::statvfs(dir).is_ok_and(|stat| stat.f_bavail * stat.f_frsize >= 1 << 30)
}

/// Returns the routes that work in `dir`. Warns of the others, since a log that asks for one of
/// them falls back, and its figures would have the wrong name.
#[allow(clippy::must_use_candidate, reason = "the warnings are useful by themselves")]
pub fn routes_in(dir: &Path) -> Vec<WriteRoute> {
    let mut routes = WriteRoute::ALL.to_vec();
    routes.retain(|&route| {
        let disk = DirDisk::open_with(dir, route).expect("the directory is writable");
        let works = disk.write_route() == Some(route);
        if !works {
            eprintln!("warning: {route} appends fall back to written ones in {}", dir.display());
        }
        works
    });
    routes
}
