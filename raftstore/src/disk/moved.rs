//! Leaves a directory behind that was moved away from its running store, for [`super::names`].
//!
//! Open files have moved with it, and still get our writes. Its log would thus learn that entries
//! are compacted, while their checkpoint goes to the new directory. So it gets copies of these files.

use std::fs;
use std::io::{self, ErrorKind, Write};
use std::path::Path;

use rustix::fs::{AtFlags, Mode, OFlags, openat, renameat, statat, unlinkat};

use super::held::Held;
use super::owner;
use crate::disk::OUTDATED_FILE;

const COPY_FILE: &str = "copy.tmp";

/// Notes in `dir` that the store went on in `current`, and keeps later writes out of it.
pub(super) fn leave<'a>(
    dir: &fs::File,
    current: &Path,
    open_files: impl Iterator<Item = (&'a str, &'a Held)>,
) -> io::Result<()> {
    let create = |name: &str| {
        let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::CLOEXEC;
        let file = openat(dir, name, flags, Mode::RUSR | Mode::WUSR).map(fs::File::from);
        file.inspect(|file| owner::inherit(file, current))
    };

    let mut note = create(OUTDATED_FILE)?;
    writeln!(note, "{}", current.display())?;
    note.sync_all()?;
    dir.sync_all()?;

    // A crash may have left one.
    let _ = unlinkat(dir, COPY_FILE, AtFlags::empty());
    for (name, held) in open_files.filter(|(name, _)| statat(dir, *name, AtFlags::empty()).is_ok())
    {
        if let Err(error) = held.copy_to(&create(COPY_FILE)?) {
            // The store may need the space.
            let _ = unlinkat(dir, COPY_FILE, AtFlags::empty());
            return Err(error);
        }
        renameat(dir, COPY_FILE, dir, name)?;
    }
    dir.sync_all()
}

/// Fails if the directory was left behind.
pub(super) fn check_current(dir: &Path) -> io::Result<()> {
    let note = match fs::read(dir.join(OUTDATED_FILE)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        note => note?,
    };

    // This directory may have been moved back, so the path alone doesn't tell them apart.
    let why = format!(
        "this directory was moved while its store ran, which made a new one and went on in {}. Use \
         the new one, wherever it is now. This one lacks the writes since the move, and may be \
         incomplete; to try it anyway, delete its file {OUTDATED_FILE}",
        String::from_utf8_lossy(&note).trim_end()
    );
    Err(io::Error::new(ErrorKind::InvalidInput, why))
}
