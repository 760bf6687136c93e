//! Files with holes. Tools that copy a directory may leave out the zeros of its files, or let the
//! copy share their blocks. Such a file has its old length, but overwriting it needs space.
//!
//! A store therefore allocates that space early: at its start for the file `store`, the reserve and
//! the spare files, and later for each segment that it reuses. A spare file or an old segment that
//! doesn't fit is deleted.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use bytes::Bytes;
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

use super::LogView;

/// Holes are filled in pieces of this size.
const PIECE_BYTES: u64 = 256 << 10;

/// Writes zeros into all holes, which doesn't change the contents.
pub(super) fn fill(file: &File) -> io::Result<()> {
    let mut from = 0;
    while let Some(hole) = next(file, from)? {
        // Writing what was read is harmless even if the file system is wrong about the hole.
        let mut piece = vec![0; (hole.end - hole.start).min(PIECE_BYTES) as usize];
        file.read_exact_at(&mut piece, hole.start)?;
        file.write_all_at(&piece, hole.start)?;
        from = hole.start + piece.len() as u64;
    }
    Ok(())
}

/// Returns the first hole from this offset on, provided that the file system can tell.
pub(super) fn next(file: &File, from: u64) -> io::Result<Option<Range<u64>>> {
    let len = file.metadata()?.len();
    let start = match seek(file, SeekFrom::Hole(from)) {
        Ok(start) if start < len => start,
        Ok(_) | Err(Errno::NXIO | Errno::INVAL | Errno::NOTSUP | Errno::NOTTY) => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    let end = match seek(file, SeekFrom::Data(start)) {
        Err(Errno::NXIO) => len,
        end => end?,
    };
    Ok((start < end).then_some(start..end))
}

/// A copy of a log file. On tmpfs, even reading a hole through a mapping needs space, and ends in a
/// bus error if there is none.
#[derive(Debug)]
pub(super) struct CopiedLog(Bytes);

impl CopiedLog {
    pub(super) fn new(file: &File) -> io::Result<CopiedLog> {
        let mut content = vec![0; file.metadata()?.len() as usize];
        file.read_exact_at(&mut content, 0)?;
        Ok(CopiedLog(content.into()))
    }
}

impl LogView for CopiedLog {
    fn len(&self) -> u64 {
        self.0.len() as u64
    }

    fn bytes(&self, range: Range<u64>) -> Option<Bytes> {
        let range = range.start as usize..range.end as usize;
        self.0.get(range.clone()).map(|_| self.0.slice(range))
    }

    fn after(&self, offset: u64) -> Option<Bytes> {
        self.bytes(offset..self.len())
    }

    fn read_ahead(&self, _: Range<u64>) {}

    fn is_unreadable(&self) -> bool {
        false
    }

    fn release(&self) {}

    fn is_lent(&self) -> bool {
        false
    }
}
