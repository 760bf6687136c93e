//! `raftkv restore` and `raftkv recover` create a new cluster from existing data.
//!
//! | | `restore FILE DIR --id N --peers LIST --listen HOST:PORT` | `recover DIR` |
//! |---|---|---|
//! | data | from the backup | the latest checkpoint and the entire log |
//! | members | all stores in the list | only this store |
//! | log | starts after the last entry of the backup | unchanged |
//!
//! Both commands write a checkpoint with the new members, and a `store` file for a cluster that
//! isn't founded yet. That file contains the addresses, so the first start only needs `--data`. Log
//! indexes continue from the old cluster, and session ids from the time of the first election.
//!
//! When **restoring** a backup, the `store` file comes last, so that an incomplete store can't
//! be started. The id of the new cluster is a hash of its first state. This keeps stores apart that
//! come from different backups, or from releases that restore differently.
//!
//! When **recovering** a store, the `store` file comes first. It separates the store from the rest
//! of the old cluster, which it could otherwise still join and lead. All log entries are applied,
//! whether or not they are known to be committed, since clients may have received an
//! acknowledgement. This must happen before the members are replaced. Otherwise, the new cluster
//! would repeat the membership changes in the log, and could then need the votes of lost stores.
//!
//! A cluster with several regions is recovered through a backup instead, see [`super::salvage`].

use std::fmt;
use std::fs;
use std::io::{self, IsTerminal};
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kv_db::node::fill;
use kv_db::persist::blocks::BlockError;
use kv_db::persist::checkpoint::WriteError;
use kv_db::persist::snapshot::load_backup;
use kv_db::salvage::replay::READ_BYTES;
use raft::{Index, LogId};
use raftstore::disk::{DirDisk, Disk, Lock, LockError, WriteRoute};
use raftstore::identity::{ClusterId, IDENTITY_FILE, IdentityError, StoreFile};
use raftstore::machine::Halt;
use raftstore::transport::account::is_loopback;
use raftstore::wal::{Inspection, StartVerdict, WalError};
use raftstore::{Machine, RecoveredRegion, Region, RegionId, StoreId};

use super::backup::BackupError;
use super::directory::{DirectoryError, check_lasting, check_new};
use super::init::FounderArgs;
use super::output::{quoted, remark, say};
use super::packing::Packing;
use super::reconcile::{GENERATED_ID_MIN, REPAIRED};
use super::saved::SavedSettings;
use super::wal;
use crate::machine::RegionSnapshot;
use crate::machine::{CheckpointOptions, KvMachine};
use crate::options::comes_with_volume;
use crate::store::{KvStartError, take_over};

/// A directory that was recovered before may have its former `store` file under this name, which looks
/// like a way back.
const OLD_IDENTITY_FILE: &str = "store.old";

#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
#[command(after_help = "Then start the store: raftkv server --data DIR\n\
                        The new cluster serves once every store in --peers has been restored from the same file and started.")]
pub struct RestoreArgs {
    /// Backup file, as created by `raftkv backup`, or - for standard input
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    #[command(flatten)]
    pub store: FounderArgs,
}

const RECOVER_NOTES: &str = "\
With --backup, name every directory that you have. They are compared to find old copies, but a copy that is only a few
seconds old can pass as current. An old or damaged directory provides its intact data, but its store counts as lost.
The machine needs memory for all data of the cluster, plus that of one store. If you include stores that `ctl repair`
has given up, allow for one more copy of the data for each repair.

After a repair, each region comes from the survivors if possible, and otherwise from the stores that were given up:
  - Keys from those stores always get a warning. It needs no --accept-loss if you have named an undamaged directory
    of every store, and no keys are missing or outdated.
  - If the survivors only have an outdated copy of a region, even older data may replace it. Recover the survivors
    alone too, and compare.
  - A transaction that the repair itself has left half done gets no warning if the survivors provide all its keys.
  - A store that the repair knew nothing about counts as a survivor if it has reached one since. Recover its
    directory separately.

Without --backup, DIR itself becomes a new cluster of one store, which cannot be undone.";

#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
#[command(after_help = RECOVER_NOTES)]
pub struct RecoverArgs {
    /// Data directory of the store, which must not be running
    #[arg(value_name = "DIR")]
    pub data: PathBuf,
    /// With --backup: the directories of all other stores that are left
    #[arg(value_name = "OTHER_DIR", requires = "backup")]
    pub others: Vec<PathBuf>,
    /// Do not ask for confirmation
    #[arg(long)]
    pub yes: bool,
    /// Write the data to this backup file, and leave the directories as they are. A cluster with
    /// several regions needs this
    #[arg(long, value_name = "FILE")]
    pub backup: Option<PathBuf>,
    /// Write the backup even if it may lack some data
    #[arg(long, requires = "backup")]
    pub accept_loss: bool,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum RestoreError {
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    #[error("{} is not the data directory of a store{}", .0.display(), wal::hint(.0))]
    NoStore(PathBuf),
    #[error(
        "{} only has the first region of its cluster. Take a backup with `raftkv backup`", .0.display()
    )]
    OnlyFirstRegion(PathBuf),
    #[error(
        "{0} belongs to a cluster with regions, which can't continue from one store. Run `raftkv \
         recover {0} [OTHER_DIR]... --backup FILE` with all directories that are left, and restore \
         that file"
    )]
    HasRegions(PathBuf),
    #[error("{0} belongs to another cluster than {1}")]
    OtherCluster(PathBuf, PathBuf),
    #[error(
        "some of these stores have given each other up in separate repairs: {}. Recover the \
         survivors of each repair into a backup of their own", .0.join(", ")
    )]
    Rivals(Vec<String>),
    #[error("--backup needs the name of a file, and can't write to standard output")]
    NeedsFile,
    #[error(
        "no backup was written, because it may lack data. Add the directories of more stores, or \
         pass --accept-loss"
    )]
    Doubtful,
    #[error(transparent)]
    Output(#[from] BackupError),
    #[error("cancelled; nothing was changed")]
    Declined,
    #[error(transparent)]
    Backup(#[from] BlockError),
    #[error(
        "{0} does not begin like a backup. If it is compressed or encrypted, unpack it first, e.g. with `zcat FILE | raftkv restore - ...`"
    )]
    NoBackup(String),
    #[error(
        "{name} is {}. Unpack the backup into this command, with the same directory and options: {} {file} | raftkv restore - ...",
        packing.what, packing.unpack
    )]
    Packed { name: String, file: String, packing: Packing },
    #[error(transparent)]
    Start(#[from] KvStartError),
    #[error(transparent)]
    Checkpoint(#[from] WriteError),
    #[error(transparent)]
    Halted(#[from] Halt),
}

impl RestoreError {
    /// Returns true if the data is at fault, rather than the usage of the command.
    pub(crate) fn is_damage(&self) -> bool {
        match self {
            RestoreError::Backup(source) => matches!(source, BlockError::Damaged { .. }),
            RestoreError::NoBackup(_) => true,
            RestoreError::Start(source) => source.is_damage(),
            _ => false,
        }
    }
}

/// The directory of a stopped store, which we have locked so that it can't be started.
pub(super) struct Stopped<'a> {
    path: &'a Path,
    pub(super) disk: Arc<dyn Disk>,
    _lock: Box<dyn Lock>,
}

impl<'a> Stopped<'a> {
    pub(super) fn open(path: &'a Path) -> Result<Stopped<'a>, KvStartError> {
        let disk = DirDisk::open_with(path, WriteRoute::default())
            .map_err(|source| KvStartError::Directory { path: path.to_owned(), source })?;
        let lock = disk.lock(&format!("process {}", std::process::id())).map_err(|e| {
            let source = match e {
                LockError::Held { owner } => IdentityError::InUse { owner },
                LockError::Io(source) => IdentityError::Io(source),
            };
            KvStartError::Identity { path: path.to_owned(), source }
        })?;
        Ok(Stopped { path, disk: Arc::new(disk), _lock: lock })
    }

    /// Deletes all files if the store couldn't be created. This is safe because the directory
    /// was empty before.
    fn clear(&self) {
        for name in self.disk.list().unwrap_or_default() {
            if !comes_with_volume(&name) {
                let _ = self.disk.remove(&name);
            }
        }
    }

    pub(super) fn identity(&self, source: impl Into<IdentityError>) -> KvStartError {
        KvStartError::Identity { path: self.path.to_owned(), source: source.into() }
    }

    fn failed(&self, source: io::Error) -> KvStartError {
        KvStartError::Directory { path: self.path.to_owned(), source }
    }

    fn log(&self, source: WalError) -> KvStartError {
        KvStartError::Log { path: self.path.to_owned(), source }
    }

    /// Loads the latest checkpoint, and applies the entire log. Fails if the cluster has regions.
    fn state(&self, founders: &[StoreId], log: &StartVerdict) -> Result<KvMachine, RestoreError> {
        let groups = &log.recovered.groups;
        let has_regions = || RestoreError::HasRegions(self.path.to_owned());
        if groups.keys().any(|region| *region != RegionId::FIRST) {
            return Err(has_regions());
        }

        let compacted = groups.iter().map(|(region, log)| (*region, log.compacted.index));
        let (disk, options) = (Arc::clone(&self.disk), CheckpointOptions::default());
        let mut machine = KvMachine::open(disk, options, compacted)
            .map_err(|source| KvStartError::Checkpoint { path: self.path.to_owned(), source })?;
        if machine.recovered().is_empty() {
            machine.create(Region::first(founders));
        }
        for RecoveredRegion { region, applied } in machine.recovered() {
            let mut next = applied.index + 1;
            let end = groups.get(&region.id).map_or(next, |log| log.last + 1);
            while next < end {
                let read = log.reader.entries(region.id, next..end, READ_BYTES);
                let entries = read.map_err(|error| self.log(error.into()))?;
                next += entries.len() as Index;
                machine.apply(region.id, &entries).halt.map_or(Ok(()), Err)?;
            }
        }
        if machine.has_directory() { Err(has_regions()) } else { Ok(machine) }
    }
}

/// Creates one of the stores from a backup.
pub(super) fn restore(args: &RestoreArgs) -> Result<(), RestoreError> {
    let RestoreArgs { file, store: store @ FounderArgs { data, id, peers, .. } } = args;
    check_new(data)?;
    check_lasting(data, store.allow_memory_fs)?;
    let state = load(file, data)?;
    if state.has_ledger() {
        return Err(RestoreError::OnlyFirstRegion(file.clone()));
    }
    let state = state.with_founders(&peers.stores());
    let cluster = ClusterId((state.state_hash() ^ state.applied().index) | GENERATED_ID_MIN);

    let mut note = store.settings();
    note.set(REPAIRED, true);
    store.cluster_id.iter().for_each(|id| note.set("cluster-id", id));

    let is_new = !data.exists();
    let dir = Stopped::open(data)?;
    let generation = dir.disk.random().max(1);
    let mut record = StoreFile::new(StoreId(*id), cluster, generation, &peers.stores());
    record.note = note.to_string();
    record.addresses.clone_from(peers.addresses());
    if let Err(error) = fill(&dir.disk, &record, &state).map_err(|e| dir.failed(e)) {
        dir.clear();
        if is_new {
            let _ = fs::remove_dir(data);
        }
        return Err(error.into());
    }
    let (data, LogId { term, index }) = (data.display(), state.applied());
    say(&format!(
        "{data}: store {id}, restored up to entry {index} of term {term}\n\
         Start it with: {}\n",
        start_command(&data, &record)
    ));
    if let Some(advice) = missing_options(&note) {
        remark(&advice);
    }
    Ok(())
}

/// Returns a reminder unless the options say, one way or the other, who may reach the new store.
fn missing_options(note: &SavedSettings) -> Option<String> {
    let has_password = note.get("password-file").or(note.get("no-password")).is_some();
    let has_tls = note.get("tls").or(note.get("no-tls")).is_some();
    let (what, options) = match (has_password, has_tls) {
        (true, true) => return None,
        (true, false) => ("TLS", "--tls DIR"),
        (false, true) => ("a password", "--password-file FILE"),
        (false, false) => ("a password or TLS", "--password-file FILE and --tls DIR"),
    };
    Some(format!(
        "raftkv: a backup contains no settings, so this store is without {what}. To serve other \
         machines, add {options} to its first start"
    ))
}

/// Copies the data in `file` to the directory of a new store. If the store isn't a member according
/// to that data, this returns false and writes nothing.
pub(super) fn place(data: &Path, file: &Path, record: &StoreFile) -> Result<bool, RestoreError> {
    let (state, dir) = (load(file, data)?, Stopped::open(data)?);
    take_over(&dir.disk, record, &state).map_err(|e| {
        dir.clear();
        dir.failed(e).into()
    })
}

fn load(file: &Path, data: &Path) -> Result<RegionSnapshot, RestoreError> {
    let name = if file == "-" { "standard input".to_owned() } else { file.display().to_string() };
    let failed = |source| BlockError::Io { file: name.clone(), source };
    let input = open_backup(file, data).map_err(failed)?;
    let is_empty = input.metadata().map_err(failed)?.len() == 0;
    // A backup's own data may look like a signature, so this only counts if the file begins like none.
    let packing = Packing::of(&input);
    let file = if file != "-" && file.is_file() { quoted(&name) } else { "FILE".to_owned() };

    load_backup(Box::new(input), name).map_err(|error| match (error, packing) {
        (BlockError::Damaged { file: name, offset: 0, .. }, Some(packing)) => {
            RestoreError::Packed { name, file, packing }
        }
        (BlockError::Damaged { file: name, offset: 0, .. }, None) if !is_empty => {
            RestoreError::NoBackup(name)
        }
        (error, _) => error.into(),
    })
}

/// Opens a backup. Reading it requires its length, so a pipe is first copied to a nameless file,
/// if possible on the disk that will hold `data`.
fn open_backup(path: &Path, data: &Path) -> io::Result<fs::File> {
    let mut input = match path == "-" {
        true => io::stdin().as_fd().try_clone_to_owned()?.into(),
        false => fs::File::open(path)?,
    };
    if input.metadata()?.is_file() {
        return Ok(input);
    }
    if input.is_terminal() {
        return Err(io::Error::other(
            "it is a terminal. Redirect the backup to it, or name a file",
        ));
    }

    let data = std::path::absolute(data)?;
    let near = data.ancestors().find(|dir| dir.is_dir()).unwrap_or(&data);
    let mut copy = tempfile::tempfile_in(near).or_else(|_| tempfile::tempfile())?;
    io::copy(&mut input, &mut copy)?;
    Ok(copy)
}

/// Turns a store into a new cluster.
pub(crate) fn recover(args: &RecoverArgs) -> Result<(), RestoreError> {
    let path = &args.data;
    if !path.join(IDENTITY_FILE).is_file() {
        return Err(RestoreError::NoStore(path.clone()));
    }
    let dir = Stopped::open(path)?;
    let record = StoreFile::read(&*dir.disk).map_err(|e| dir.identity(e))?;
    let record = record.ok_or_else(|| RestoreError::NoStore(path.clone()))?;
    let log = Inspection::open(&*dir.disk, &record.identity()).and_then(|log| log.verdict());
    let log = log.map_err(|e| dir.log(e))?;
    let mut machine = dir.state(&record.founders(), &log)?;

    let (store, groups) = (record.store, log.recovered.groups);
    let last = groups.values().map(|log| log.last).max().unwrap_or(0);
    say(&format!(
        "{}: store {store} has the first {last} entries of the log.\n\
         It will become a new cluster with a single store. If there were any writes that this store did not\n\
         receive, they will be lost. This cannot be undone.\n\
         Never start the other stores of the old cluster again.\n",
        path.display(),
    ));
    if !args.yes && !is_confirmed() {
        return Err(RestoreError::Declined);
    }

    if path.join(OLD_IDENTITY_FILE).is_file() {
        dir.disk.remove(OLD_IDENTITY_FILE).map_err(|e| dir.failed(e))?;
    }
    let founders = [store];
    let generation = dir.disk.random().max(1);
    let mut new = StoreFile::new(store, record.standing.cluster, generation, &founders);
    let mut note = SavedSettings::parse(&record.note);
    note.set(REPAIRED, true);
    new.note = note.to_string();
    new.addresses = record.addresses;
    new.addresses.retain(|known, _| *known == store);
    new.create(&*dir.disk).map_err(|e| dir.identity(e))?;
    machine.change_founders(&founders)?;
    say(&format!(
        "Done.\n\
         Start the store: {}\n\
         Add two more stores: raftkv server --join HOST:PORT --data DIR\n",
        start_command(&path.display(), &new),
    ));
    Ok(())
}

/// Returns the command for the first start, with all options that aren't saved in the directory.
pub(super) fn start_command(data: &dyn fmt::Display, record: &StoreFile) -> String {
    let peers = if record.addresses.is_empty() { " --id N --peers N=HOST:PORT" } else { "" };
    let note = SavedSettings::parse(&record.note);
    let listen = if note.get("listen").is_some() { "" } else { " --listen HOST:PORT" };

    let is_local = |at: &str| {
        at.parse().map_or(at.starts_with("localhost:"), |at: SocketAddr| is_loopback(at.ip()))
    };
    let is_exposed = note.get("listen").is_some_and(|at| !is_local(at));
    let is_peer_exposed = record.addresses.get(&record.store).is_some_and(|at| !is_local(at));
    let lacks = |with, without| note.get(with).or(note.get(without)).is_none();
    let needs_password = is_exposed && lacks("password-file", "no-password");
    let needs_tls = (is_exposed || is_peer_exposed) && lacks("tls", "no-tls");
    let password = if needs_password { " --password-file FILE" } else { "" };
    let tls = if needs_tls { " --tls DIR" } else { "" };
    format!("raftkv server --data {data}{peers}{listen}{password}{tls}")
}

fn is_confirmed() -> bool {
    say("Continue? [y/N] ");
    let mut line = String::new();
    io::stdin().read_line(&mut line).is_ok() && ["y", "yes"].contains(&&*line.trim().to_lowercase())
}
