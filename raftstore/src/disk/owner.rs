//! Gives what root creates to the owner of the directory that it is in.
//!
//! Only root can enter the directory of a service to repair it, and the service must be able to
//! open the new files afterwards.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, fchown};
use std::path::Path;

use rustix::fs::{Mode, OFlags, open};
use rustix::process::geteuid;

/// Creates a private directory and its missing parents, durably.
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
        File::open(dir.join(".."))?.sync_all().map_err(io::Error::other)?;
    }
    Ok(())
}

/// Creates a private file in `dir`.
pub(super) fn create_file(path: &Path, dir: &Path) -> io::Result<File> {
    let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(path);
    file.inspect(|file| inherit(file, dir))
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
