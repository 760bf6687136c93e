//! Gives what root creates to the owner of the directory that it is in.
//!
//! Only root can enter the directory of a service to repair it, and the service must be able to
//! open the new files afterwards.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, fchown};
use std::path::Path;

use rustix::fs::{Mode, OFlags, open};
use rustix::process::geteuid;

/// Creates a private directory and its missing parents.
pub(super) fn create_dir(path: &Path) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let missing: Vec<&Path> = path.ancestors().take_while(|dir| !dir.is_dir()).collect();

    for dir in missing.into_iter().rev() {
        match DirBuilder::new().mode(0o700).create(dir) {
            Err(_) if dir.is_dir() => continue,
            created => created?,
        }
        let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        inherit(&open(dir, flags, Mode::empty())?.into(), &dir.join(".."));
    }
    Ok(())
}

/// Gives a file to the owner of `dir`, if this process is root's. The caller must just have created
/// the file, since an existing name could be a link to any other.
pub(super) fn inherit(file: &File, dir: &Path) {
    if geteuid().is_root()
        && let Ok(owner) = fs::metadata(dir)
        && owner.uid() != 0
        && let Err(error) = fchown(file, Some(owner.uid()), Some(owner.gid()))
    {
        // Some file systems and containers forbid it, and root itself can still use the file.
        log::warn!("{}: could not give a new file to user {}: {error}", dir.display(), owner.uid());
    }
}
