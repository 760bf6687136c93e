//! Files that can be copied while they are written, for [`super::names`].
//!
//! A handle keeps the file that it has opened, so mappings stay valid. Once a copy has taken that
//! file's place, the handle repeats its writes in the copy. It looks for a copy *after* each write,
//! under the lock that copying holds. So each write is either copied or repeated.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};

use super::{File, LogFile, LogView, is_full};

const PIECE_BYTES: usize = 256 << 10;

/// The number of files that this process holds.
static COUNT: AtomicU64 = AtomicU64::new(0);

/// What tells a file from another one with the same name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FileId {
    pub(super) device: u64,
    inode: u64,
}

impl FileId {
    pub(super) fn of(metadata: &Metadata) -> FileId {
        FileId { device: metadata.dev(), inode: metadata.ino() }
    }
}

/// An open file, or its latest copy. The kernel keeps its contents even if it has no name.
#[derive(Debug)]
pub(super) struct Held(Mutex<(fs::File, FileId)>);

impl Held {
    /// Returns `None` rather than use more than a quarter of the process's descriptors.
    pub(super) fn new(file: fs::File, id: FileId) -> Option<Arc<Held>> {
        let held = Held(Mutex::new((file, id)));
        let most = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) / 4;
        (COUNT.fetch_add(1, Ordering::Relaxed) < most).then(|| Arc::new(held))
    }

    /// Fills and syncs `copy`, lets `name` give it the file's name, and holds it from then on.
    pub(super) fn move_to(
        &self,
        copy: fs::File,
        name: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<FileId> {
        let mut held = self.0.lock();
        fill(&copy, &held.0)?;

        let id = FileId::of(&copy.metadata()?);
        name()?;
        *held = (copy, id);
        Ok(id)
    }

    /// Fills and syncs `copy`, which gets no later writes.
    pub(super) fn copy_to(&self, copy: &fs::File) -> io::Result<()> {
        fill(copy, &self.0.lock().0)
    }
}

fn fill(copy: &fs::File, original: &fs::File) -> io::Result<()> {
    // `io::copy` could share blocks or leave holes, and a log file must own its space.
    let mut piece = vec![0; PIECE_BYTES];
    let len = original.metadata()?.len();
    for at in (0..len).step_by(PIECE_BYTES) {
        let piece = &mut piece[..PIECE_BYTES.min((len - at) as usize)];
        original.read_exact_at(piece, at)?;
        copy.write_all_at(piece, at)?;
    }
    // Each attempt writes the whole copy again, so a full disk may be retried.
    copy.sync_all().map_err(|why| if is_full(&why) { why } else { io::Error::other(why) })
}

impl Drop for Held {
    fn drop(&mut self) {
        COUNT.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Leads from the file that a handle has opened to its copy.
#[derive(Debug, Default)]
pub(super) struct Mirror(Option<(Arc<Held>, FileId)>);

impl Mirror {
    pub(super) fn new(held: Option<Arc<Held>>, opened: FileId) -> Mirror {
        Mirror(held.map(|held| (held, opened)))
    }

    /// Calls `write` with the copy, if there is one.
    fn repeat(&self, write: impl FnOnce(&fs::File) -> io::Result<()>) -> io::Result<()> {
        let Some((held, opened)) = &self.0 else { return Ok(()) };
        let (file, id) = &*held.0.lock();
        if id == opened { Ok(()) } else { write(file) }
    }
}

#[derive(Debug)]
pub(super) struct MirroredFile {
    pub(super) file: fs::File,
    pub(super) mirror: Mirror,
}

impl File for MirroredFile {
    fn len(&self) -> io::Result<u64> {
        File::len(&self.file)
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(buf, offset)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, offset)?;
        self.mirror.repeat(|copy| copy.write_all_at(bytes, offset))
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync()?;
        self.mirror.repeat(File::sync)
    }
}

/// A log file of any route. Appends are repeated at the sync, since direct ones only reach the
/// file then.
#[derive(Debug)]
pub(super) struct MirroredLog {
    log: Box<dyn LogFile>,
    mirror: Mirror,
    synced: u64,
    end: u64,
}

impl MirroredLog {
    pub(super) fn new(log: Box<dyn LogFile>, mirror: Mirror) -> MirroredLog {
        MirroredLog { log, mirror, synced: 0, end: 0 }
    }
}

impl LogFile for MirroredLog {
    fn len(&self) -> u64 {
        self.log.len()
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.log.append(bytes).map(|()| self.end += bytes.len() as u64)
    }

    fn append_with(
        &mut self,
        len: usize,
        buffer: &mut Vec<u8>,
        encode: &mut dyn FnMut(&mut [u8]),
    ) -> io::Result<()> {
        self.log.append_with(len, buffer, encode).map(|()| self.end += len as u64)
    }

    fn sync(&mut self) -> io::Result<()> {
        self.log.sync()?;
        self.mirror.repeat(|copy| {
            let bytes = self.view().bytes(self.synced..self.end).expect("appends can be read");
            copy.write_all_at(&bytes, self.synced)?;
            copy.sync_data()
        })?;
        self.synced = self.end;
        Ok(())
    }

    fn view(&self) -> Arc<dyn LogView> {
        self.log.view()
    }
}
