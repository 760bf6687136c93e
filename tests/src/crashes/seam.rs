//! A wrapper around a real disk that records system calls and can make them fail.
//!
//! A call that fails may still do part of its work. The wrapper also keeps the contents of each
//! file as of its last sync, for simulating a power failure ([`DiskMoment`]).

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use raftstore::disk::{
    DirDisk, Disk, File, Lock, LockError, LogFile, LogView, SECTOR_BYTES, WriteRoute,
};

/// Creates a temporary directory, in memory if possible. There are thousands of syncs, which take
/// too long on a real disk.
pub(super) fn scratch() -> io::Result<tempfile::TempDir> {
    tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DiskCall {
    /// Opens a file, or creates an empty one.
    Open,
    Mmap,
    /// Creates a log file.
    Fallocate,
    /// Writes to a file (and syncs it, if the page cache isn't used).
    Write,
    Fdatasync,
    Rename,
    Unlink,
    FsyncDir,
    ReadDir,
}

/// As of some point in time.
type FileContent = Arc<Vec<u8>>;

/// The state of all files, and what a power failure could do to them.
#[derive(Clone, Debug, Default)]
pub(super) struct DiskMoment {
    /// For each file, the contents at the last sync and now.
    pub(super) files: BTreeMap<u64, (FileContent, FileContent)>,
    /// The directory, as of its last sync.
    pub(super) synced_names: BTreeMap<String, u64>,
    /// Changes to the directory since then, where `None` stands for a deletion.
    pub(super) pending: Vec<Vec<(String, Option<u64>)>>,
}

/// The call that should fail, and how.
#[derive(Clone, Copy, Debug)]
pub(super) struct FailingCall {
    /// Counted from 0.
    pub(super) number: u64,
    /// As in `errno`.
    pub(super) code: i32,
}

#[derive(Debug, Default)]
struct SeamState {
    calls: Vec<DiskCall>,
    failing: Option<FailingCall>,
    rng: Option<fastrand::Rng>,
    names: BTreeMap<String, u64>,
    next_file: u64,
    synced: BTreeMap<u64, FileContent>,
    synced_names: BTreeMap<String, u64>,
    pending: Vec<Vec<(String, Option<u64>)>>,
    /// Files without a name.
    unlinked: BTreeMap<u64, FileContent>,
    moments: Option<Vec<DiskMoment>>,
}

/// Clones share the same disk.
#[derive(Clone, Debug)]
pub(super) struct Seam {
    disk: Arc<DirDisk>,
    path: PathBuf,
    state: Arc<Mutex<SeamState>>,
}

impl Seam {
    /// Opens the empty directory at `path`.
    pub(super) fn new(path: &Path, route: WriteRoute, seed: u64) -> io::Result<Seam> {
        let disk = Arc::new(DirDisk::open_with(path, route)?);
        let rng = Some(fastrand::Rng::with_seed(seed));
        let state = Arc::new(Mutex::new(SeamState { rng, ..SeamState::default() }));
        Ok(Seam { disk, path: path.to_owned(), state })
    }

    pub(super) fn route(&self) -> WriteRoute {
        self.disk.write_route().expect("a real disk has a route")
    }

    pub(super) fn fail(&self, failing: Option<FailingCall>) {
        self.state.lock().failing = failing;
    }

    pub(super) fn calls(&self) -> Vec<DiskCall> {
        self.state.lock().calls.clone()
    }

    /// Records the state before each call from now on.
    pub(super) fn record(&self) {
        self.state.lock().moments = Some(Vec::new());
    }

    /// Everything that was recorded, followed by the current state.
    pub(super) fn recorded(&self) -> io::Result<Vec<DiskMoment>> {
        let mut moments = self.state.lock().moments.take().unwrap_or_default();
        moments.push(self.moment(&self.state.lock())?);
        Ok(moments)
    }

    fn read(&self, name: &str) -> io::Result<FileContent> {
        std::fs::read(self.path.join(name)).map(Arc::new)
    }

    fn moment(&self, state: &SeamState) -> io::Result<DiskMoment> {
        let mut files = BTreeMap::new();
        for (name, id) in &state.names {
            let now = self.read(name)?;
            files.insert(*id, (state.synced.get(id).cloned().unwrap_or_default(), now));
        }
        for (id, content) in &state.unlinked {
            let synced = state.synced.get(id).cloned().unwrap_or_default();
            files.insert(*id, (synced, Arc::clone(content)));
        }
        let (synced_names, pending) = (state.synced_names.clone(), state.pending.clone());
        Ok(DiskMoment { files, synced_names, pending })
    }

    fn is_direct(&self) -> bool {
        self.route() == WriteRoute::Direct
    }

    /// Records the current state, if enabled.
    fn keep(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        if state.moments.is_some() {
            let moment = self.moment(&state)?;
            state.moments.get_or_insert_default().push(moment);
        }
        Ok(())
    }

    /// Called before each system call. If the call should fail, this returns the error, and how
    /// much of the work to do first (out of 256).
    fn begin(&self, call: DiskCall) -> io::Result<Result<(), (u8, io::Error)>> {
        self.keep()?;
        let mut state = self.state.lock();
        let number = state.calls.len() as u64;
        state.calls.push(call);
        let share = state.rng.get_or_insert_with(|| fastrand::Rng::with_seed(0)).u8(..);
        match state.failing.take_if(|failing| failing.number == number) {
            Some(failing) => Ok(Err((share, io::Error::from_raw_os_error(failing.code)))),
            None => Ok(Ok(())),
        }
    }

    /// For atomic operations.
    fn whole(&self, call: DiskCall) -> io::Result<()> {
        self.begin(call)?.map_err(|(_, error)| error)
    }

    fn wrap(&self, name: &str, file: Box<dyn LogFile>) -> Box<dyn LogFile> {
        let id = self.state.lock().names.get(name).copied().unwrap_or(u64::MAX);
        Box::new(SeamLog { seam: self.clone(), id, file, at: 0, gathered: Vec::new() })
    }

    fn name_of(&self, id: u64) -> Option<String> {
        let state = self.state.lock();
        state.names.iter().find(|(_, file)| **file == id).map(|(name, _)| name.clone())
    }

    /// A file was synced.
    fn synced(&self, id: u64) -> io::Result<()> {
        let Some(name) = self.name_of(id) else { return Ok(()) };
        let content = self.read(&name)?;
        self.state.lock().synced.insert(id, content);
        Ok(())
    }

    fn add(&self, name: &str, is_synced: bool) -> io::Result<u64> {
        let content = if is_synced { self.read(name)? } else { Arc::default() };
        let mut state = self.state.lock();
        let id = state.next_file;
        state.next_file += 1;
        state.synced.insert(id, content);
        state.names.insert(name.to_owned(), id);
        state.pending.push(vec![(name.to_owned(), Some(id))]);
        Ok(id)
    }

    /// A file is about to be deleted, but it may come back after a power failure, so we need to
    /// keep its contents.
    fn forget(&self, name: &str) -> io::Result<()> {
        let mut state = self.state.lock();
        if let Some(id) = state.names.remove(name) {
            let content = self.read(name)?;
            state.unlinked.insert(id, content);
            state.pending.push(vec![(name.to_owned(), None)]);
        }
        Ok(())
    }
}

impl Disk for Seam {
    fn free_bytes(&self) -> u64 {
        self.disk.free_bytes()
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.whole(DiskCall::ReadDir)?;
        self.disk.list()
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn File>> {
        self.whole(DiskCall::Open)?;
        self.forget(name)?;
        let file = self.disk.create(name)?;
        self.add(name, false)?;
        Ok(file)
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn File>> {
        self.whole(DiskCall::Open)?;
        self.disk.open(name)
    }

    fn create_log(
        &self,
        name: &str,
        len: u64,
        is_wanted: &dyn Fn(u64) -> bool,
    ) -> io::Result<bool> {
        self.whole(DiskCall::Fallocate)?;
        self.forget(name)?;
        let is_there = self.disk.create_log(name, len, is_wanted)?;
        if is_there {
            self.add(name, true)?;
        }
        Ok(is_there)
    }

    fn allocate(&self, name: &str) -> io::Result<()> {
        self.whole(DiskCall::Open)?;
        self.disk.allocate(name)
    }

    fn append_log(&self, name: &str) -> io::Result<Box<dyn LogFile>> {
        self.whole(DiskCall::Open)?;
        self.whole(DiskCall::Mmap)?;
        Ok(self.wrap(name, self.disk.append_log(name)?))
    }

    fn view_log(&self, name: &str) -> io::Result<Arc<dyn LogView>> {
        self.whole(DiskCall::Open)?;
        self.whole(DiskCall::Mmap)?;
        self.disk.view_log(name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.whole(DiskCall::Rename)?;
        let replaced = self.read(to).ok();
        self.disk.rename(from, to)?;
        let mut state = self.state.lock();
        if let (Some(content), Some(id)) = (replaced, state.names.remove(to)) {
            state.unlinked.insert(id, content);
        }
        if let Some(id) = state.names.remove(from) {
            state.names.insert(to.to_owned(), id);
            state.pending.push(vec![(from.to_owned(), None), (to.to_owned(), Some(id))]);
        }
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.whole(DiskCall::Unlink)?;
        self.forget(name)?;
        self.disk.remove(name)
    }

    fn restore(&self) -> io::Result<()> {
        self.disk.restore()
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.whole(DiskCall::FsyncDir)?;
        self.disk.sync_dir()?;
        let mut state = self.state.lock();
        state.pending.clear();
        state.synced_names = state.names.clone();
        state.unlinked.clear();
        Ok(())
    }

    fn block_bytes(&self) -> u64 {
        self.disk.block_bytes()
    }

    fn random(&self) -> u64 {
        self.state.lock().rng.get_or_insert_with(|| fastrand::Rng::with_seed(0)).u64(..)
    }

    fn lock(&self, owner: &str) -> Result<Box<dyn Lock>, LockError> {
        self.disk.lock(owner)
    }

    fn lock_log(&self) -> Result<Box<dyn Lock>, LockError> {
        self.disk.lock_log()
    }
}

/// A log file that is being written.
#[derive(Debug)]
struct SeamLog {
    seam: Seam,
    id: u64,
    file: Box<dyn LogFile>,
    /// Without the page cache: where the data appended since the last flush begins.
    at: u64,
    gathered: Vec<u8>,
}

impl LogFile for SeamLog {
    fn len(&self) -> u64 {
        self.file.len()
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.seam.is_direct() {
            // This only goes to memory, so no system call can fail.
            self.gathered.extend_from_slice(bytes);
            return self.file.append(bytes);
        }
        let Err((share, error)) = self.seam.begin(DiskCall::Write)? else {
            return self.file.append(bytes);
        };
        let mut part = bytes[..bytes.len() * usize::from(share) / 256].to_vec();
        if self.seam.route() == WriteRoute::Mapped {
            // A mapped append can only fail while it writes zeros, before it stores the record.
            part = vec![0; part.len().next_multiple_of(self.seam.block_bytes() as usize)];
        }
        self.file.append(&part)?;
        Err(error)
    }

    fn sync(&mut self) -> io::Result<()> {
        if self.seam.is_direct() {
            return self.write();
        }
        if let Err((share, error)) = self.seam.begin(DiskCall::Fdatasync)? {
            // The call may fail even though the data was written.
            if share > 128 {
                self.file.sync()?;
            }
            return Err(error);
        }
        self.file.sync()?;
        self.seam.synced(self.id)
    }

    fn view(&self) -> Arc<dyn LogView> {
        self.file.view()
    }
}

impl SeamLog {
    /// Writes past the page cache.
    fn write(&mut self) -> io::Result<()> {
        let (at, bytes) = (self.at, std::mem::take(&mut self.gathered));
        self.at += bytes.len() as u64;
        if let Err((share, error)) = self.seam.begin(DiskCall::Write)? {
            // In three out of four cases, only some of the sectors are written.
            let sectors = bytes.len() / SECTOR_BYTES;
            let kept = (sectors * usize::from(share) / 192).min(sectors) * SECTOR_BYTES;
            if let Some(name) = self.seam.name_of(self.id) {
                let file =
                    std::fs::OpenOptions::new().write(true).open(self.seam.path.join(name))?;
                file.write_all_at(&bytes[..kept], at)?;
            }
            return Err(error);
        }
        self.file.sync()?;
        // A power failure during the write can affect any of these sectors.
        self.seam.keep()?;
        self.seam.synced(self.id)
    }
}
