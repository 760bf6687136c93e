//! Protects against starting a store in the wrong directory.
//!
//! If someone mistypes the name of the data directory, an empty store would look as if all data had
//! been lost. New stores therefore require an empty directory.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use etcetera::BaseStrategy as _;
use raftstore::disk::{self, ALLOW_MEMORY_FS, DirDisk, Disk as _, InMemory, LockError, WriteRoute};
use raftstore::identity::{IDENTITY_FILE, StoreFile};
use raftstore::wal::{Inspection, WalError, segment_id};

use super::output::quoted;
use crate::options::comes_with_volume;

/// Where `raftkv cluster` keeps its data, in the working directory.
const CLUSTER_DEFAULT: &str = "raftkv-data";

/// These are left over from an interrupted start.
const HARMLESS: [&str; 6] =
    ["LOCK", "store.tmp", "direct-probe.tmp", JOIN_FILE, START_FILE, "joining.tmp"];

/// The download of a store that joins a cluster.
pub(super) const JOIN_FILE: &str = "join.tmp";

/// The number that identifies a store to the cluster until it has joined.
pub(super) const START_FILE: &str = "joining";

#[derive(Debug, thiserror::Error)]
pub(crate) enum DirectoryError {
    #[error("{} is not a directory", .0.display())]
    NotOne(PathBuf),
    #[error("{} is not a raftkv data directory: it contains {found:?}. Use an empty directory", path.display())]
    NotOfStore { path: PathBuf, found: String },
    #[error(
        "{} belongs to `raftkv cluster`: it contains {found:?}. Use that command, or the directory of a single store",
        path.display()
    )]
    OfCluster { path: PathBuf, found: String },
    #[error("{} contains {found:?}. Use an empty directory for a new store", path.display())]
    NotEmpty { path: PathBuf, found: String },
    #[error(
        "a store already exists in {0}, and nothing was changed. To start it, run `raftkv server --data {0}`. Use an \
         empty directory for a new store"
    )]
    Exists(String),
    #[error(
        "{} is not the data directory of a cluster: it contains {found:?}. {}",
        path.display(),
        if found == IDENTITY_FILE { "It belongs to a single store, so use `raftkv server`" } else { "Use an empty directory" }
    )]
    NotOfCluster { path: PathBuf, found: String },
    #[error("{0}. If the data may be lost, add --allow-memory-fs, or set {ALLOW_MEMORY_FS}=1")]
    InMemory(InMemory),
    #[error("{} is in use by {owner}. Stop it first, or use another directory", path.display())]
    InUse { path: PathBuf, owner: String },
    #[error("{}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
}

/// Checks whether a store can be started in this directory (i.e. there are no files that don't
/// belong to one).
pub(crate) fn check_store(path: &Path) -> Result<(), DirectoryError> {
    let names = names(path)?;
    if names.iter().any(|name| name == IDENTITY_FILE) {
        return Ok(());
    }
    match foreign(names) {
        Some(found) if is_stores(&found) => {
            Err(DirectoryError::OfCluster { path: path.to_owned(), found })
        }
        Some(found) => Err(DirectoryError::NotOfStore { path: path.to_owned(), found }),
        None => Ok(()),
    }
}

/// Checks that the directory is empty, for a new store.
pub(crate) fn check_new(path: &Path) -> Result<(), DirectoryError> {
    let names = names(path)?;
    if names.iter().any(|name| name == IDENTITY_FILE) && path.join(IDENTITY_FILE).is_file() {
        return Err(DirectoryError::Exists(quoted(&path.to_string_lossy())));
    }
    foreign(names)
        .map_or(Ok(()), |found| Err(DirectoryError::NotEmpty { path: path.to_owned(), found }))
}

/// Checks that a store which is created here would survive a restart of the machine.
pub(super) fn check_lasting(path: &Path, allow_memory_fs: bool) -> Result<(), DirectoryError> {
    disk::check_lasting(path, allow_memory_fs).map_err(DirectoryError::InMemory)
}

/// Returns the directory for `raftkv cluster`, which `--data` may have `given`. A new cluster must last.
pub(super) fn choose_for_cluster(
    given: Option<&Path>,
    allow_memory_fs: bool,
) -> Result<PathBuf, DirectoryError> {
    let check = |dir: PathBuf| {
        let has_store =
            names(&dir)?.iter().any(|name| dir.join(name).join(IDENTITY_FILE).is_file());
        check_lasting(&dir, allow_memory_fs || has_store).map(|()| dir)
    };
    match check(given.unwrap_or(Path::new(CLUSTER_DEFAULT)).to_owned()) {
        Err(error @ DirectoryError::InMemory(_)) if given.is_none() => {
            below_home().and_then(|dir| check(dir).ok()).ok_or(error)
        }
        checked => checked,
    }
}

/// Returns the stand-in for [`CLUSTER_DEFAULT`] in the user's data directory. It has the whole path of the
/// working directory, so that no two share their data.
fn below_home() -> Option<PathBuf> {
    let home = etcetera::choose_base_strategy().ok()?.data_dir();
    let own = std::path::absolute(CLUSTER_DEFAULT).ok()?;
    Some(home.join("raftkv").join(own.strip_prefix("/").ok()?))
}

/// Returns advice for a log that can't be read, if its directory is a mix of two copies.
pub(super) fn mixed_advice(path: &Path) -> Option<&'static str> {
    let names = names(path).ok()?;
    let has = |end| names.iter().any(|name| segment_id(name).is_some() && name.ends_with(end));
    (has(".log") && has(".seg")).then_some(
        ". The directory has both wal-*.log and wal-*.seg, as if one copy was written over another. If you \
         still have the copy that you want, put it into an empty directory. Otherwise, move wal-*.log out \
         of this one, since those files are older, and try again",
    )
}

/// Returns a file that must not be in the directory of a new store, if any.
fn foreign(names: Vec<String>) -> Option<String> {
    let is_unfinished = unfinished(&names);
    names.into_iter().find(|name| !HARMLESS.contains(&name.as_str()) && !is_unfinished(name))
}

/// Recognizes the data of a store that was interrupted while joining a cluster. It has no identity
/// yet, so the data is useless.
fn unfinished(names: &[String]) -> impl Fn(&str) -> bool + use<> {
    let has = |wanted| names.iter().any(|name| name == wanted);
    let was_joining = has(JOIN_FILE) && !has(IDENTITY_FILE);
    move |name| was_joining && (name.starts_with("wal-") || name.starts_with("checkpoint-"))
}

/// Deletes the files of a store that never became part of a cluster. The store must not be running,
/// there must be no other files, and the log must have no entries.
pub(crate) fn clear(path: &Path) -> Result<(), DirectoryError> {
    let io = |source| DirectoryError::Io { path: path.to_owned(), source };
    let disk = DirDisk::open_with(path, WriteRoute::Written).map_err(io)?;
    let lock =
        disk.lock(&format!("process {}", std::process::id())).map_err(|error| match error {
            LockError::Held { owner } => DirectoryError::InUse { path: path.to_owned(), owner },
            LockError::Io(source) => io(source),
        })?;
    let names = names(path)?;
    let is_unfinished = unfinished(&names);
    let (mut own, others): (Vec<_>, Vec<_>) = names
        .into_iter()
        .partition(|name| name.starts_with("wal-") || name == IDENTITY_FILE || is_unfinished(name));
    if others.iter().all(|name| HARMLESS.contains(&name.as_str())) && !may_have_entries(&disk) {
        // The identity comes last: if we're interrupted, it shows what the remaining files are.
        own.sort_by_key(|name| name == IDENTITY_FILE);
        own.into_iter().try_for_each(|name| disk.remove(&name)).map_err(io)?;
    }
    drop(lock);
    Ok(())
}

/// Returns whether the log may have entries. An upgraded store has some even if its identity
/// says that it is new.
fn may_have_entries(disk: &DirDisk) -> bool {
    let Ok(Some(record)) = StoreFile::read(disk) else { return false };
    match Inspection::open(disk, &record.identity()).and_then(|log| log.verdict()) {
        Ok(verdict) => verdict.recovered.groups.values().any(|log| log.last > 0),
        // An interrupted call of `clear` leaves an identity without a log.
        Err(error) => !matches!(error, WalError::Lost { .. }),
    }
}

/// Checks that this is the directory of a cluster, i.e. that it has a subdirectory for each store
/// and nothing else.
pub(crate) fn check_cluster(path: &Path) -> Result<(), DirectoryError> {
    let mut foreign = names(path)?;
    foreign.retain(|name| !is_stores(name));
    // If the identity file is among them, it says the most.
    foreign.sort_by_key(|name| name != IDENTITY_FILE);
    match foreign.into_iter().next() {
        Some(found) => Err(DirectoryError::NotOfCluster { path: path.to_owned(), found }),
        None => Ok(()),
    }
}

/// Matches the subdirectories of a cluster (e.g. `store1`).
fn is_stores(name: &str) -> bool {
    let number = name.strip_prefix("store").unwrap_or_default();
    !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit())
}

/// Returns the sorted names of all files, except those that a new volume comes with. The list is
/// empty without a directory.
fn names(path: &Path) -> Result<Vec<String>, DirectoryError> {
    let io = |source| DirectoryError::Io { path: path.to_owned(), source };
    match fs::metadata(path) {
        Ok(file) if !file.is_dir() => return Err(DirectoryError::NotOne(path.to_owned())),
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Ok(_) => {}
        Err(e) => return Err(io(e)),
    }
    let entries = fs::read_dir(path).map_err(io)?;
    let name = |entry: io::Result<fs::DirEntry>| {
        entry.map(|entry| entry.file_name().to_string_lossy().into_owned())
    };
    let mut names = entries.map(name).collect::<io::Result<Vec<_>>>().map_err(io)?;
    names.retain(|name| !comes_with_volume(name));
    names.sort_unstable();
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(names: &[&str]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for name in names {
            fs::write(dir.path().join(name), "").unwrap();
        }
        dir
    }

    #[test]
    fn a_store_starts_in_an_empty_directory_or_its_own() {
        for names in [&[][..], &["LOCK", "store.tmp"], &["store", "notes.txt"], &["lost+found"]] {
            assert!(check_store(with(names).path()).is_ok(), "{names:?}");
        }
        assert!(check_store(&with(&[]).path().join("new")).is_ok());
        for (names, found) in [(&["notes.txt"][..], "notes.txt"), (&["LOCK", "store1"], "store1")] {
            let error = check_store(with(names).path()).unwrap_err().to_string();
            assert!(error.contains(&format!("it contains {found:?}")), "{error}");
        }
        let error = check_store(&with(&["file"]).path().join("file")).unwrap_err();
        assert!(error.to_string().ends_with("/file is not a directory"), "{error}");
    }

    #[test]
    fn a_new_volume_counts_as_empty() {
        let dir = with(&["lost+found", ".snapshot", ".DS_Store", ".gitkeep", ".Trash-1000"]);
        check_store(dir.path()).unwrap();
        check_new(dir.path()).unwrap();
        check_cluster(dir.path()).unwrap();
        check_store(with(&[".bashrc"]).path()).unwrap_err();
    }

    #[test]
    fn an_interrupted_attempt_to_join_can_be_repeated() {
        let rest = ["LOCK", "checkpoint-1", "checkpoint-1.tmp", JOIN_FILE, "store.tmp", "wal-1"];
        let dir = with(&rest);
        assert!(check_store(dir.path()).is_ok() && check_new(dir.path()).is_ok());
        clear(dir.path()).unwrap();
        assert_eq!(names(dir.path()).unwrap(), ["LOCK", JOIN_FILE, "store.tmp"]);
        // These could have been restored from a backup.
        for names in [&["checkpoint-1"][..], &["checkpoint-1", JOIN_FILE, "store"]] {
            let dir = with(names);
            clear(dir.path()).unwrap();
            assert!(check_new(dir.path()).is_err() && dir.path().join("checkpoint-1").exists());
        }
    }

    #[test]
    fn a_cluster_starts_in_an_empty_directory_or_its_own() {
        for names in [&[][..], &["store1", "store2", "store15"], &["lost+found", "store1"]] {
            assert!(check_cluster(with(names).path()).is_ok(), "{names:?}");
        }
        let error = check_cluster(with(&["LOCK", "store"]).path()).unwrap_err();
        assert!(error.to_string().ends_with("so use `raftkv server`"), "{error}");
        let error = check_cluster(with(&["store1", "storeX"]).path()).unwrap_err();
        assert!(error.to_string().contains("it contains \"storeX\""), "{error}");
    }
}
