//! The peers' side of the model of slow disks. raft-log has no hook for its syncs, so this program
//! defines `fsync` and `fdatasync` itself, and the linker prefers them to those of the C library.

use crate::rig::disks::{Model, Site};
use libc::{c_int, c_long};
use std::sync::{Arc, RwLock};

static MODEL: RwLock<Option<Arc<Model>>> = RwLock::new(None);

/// Gives all further syncs of this process the delay of the site's model, if it has one.
pub fn enter(site: &Site) {
    *MODEL.write().unwrap() = site.model.clone();
}

#[no_mangle]
extern "C" fn fsync(fd: c_int) -> c_int {
    sync(libc::SYS_fsync, fd)
}

#[no_mangle]
extern "C" fn fdatasync(fd: c_int) -> c_int {
    sync(libc::SYS_fdatasync, fd)
}

fn sync(call: c_long, fd: c_int) -> c_int {
    // SAFETY: both calls only take a number, which the kernel checks.
    let result = unsafe { libc::syscall(call, fd) };
    if result == 0 {
        MODEL.read().unwrap().iter().for_each(|model| model.delay());
    }
    result as c_int
}
