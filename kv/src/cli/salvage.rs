//! `raftkv recover DIR... --backup FILE` makes a backup from the directories of stopped stores.
//!
//! A cluster with several regions can't continue from one store, since that may lack some of them.
//! This command takes all directories that are left, and changes none of them.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kv_db::salvage::choice::Salvaged;
use kv_db::salvage::replay::ReplayError;
use kv_db::salvage::sources::{self, Source, Unusable};
use raftstore::disk::{DirDisk, Lock, LockError, WriteRoute};
use raftstore::identity::{IDENTITY_FILE, IdentityError, StoreFile};
use raftstore::wal::Inspection;

use super::backup::{self, BackupError};
use super::directory::mixed_advice;
use super::output::say;
use super::restore::{RecoverArgs, RestoreError};
use crate::store::KvStartError;

pub(super) fn run(args: &RecoverArgs, path: &Path) -> Result<(), RestoreError> {
    if path == "-" {
        return Err(RestoreError::NeedsFile);
    }

    let summary = backup::create(path, |file| {
        let salvaged = collect(&args.data, &args.others)?;
        salvaged.warnings.iter().for_each(|warning| say(&format!("{warning}\n")));
        if !salvaged.warnings.is_empty() {
            say("A transaction across regions may have taken effect in only some of them.\n");
        }
        if salvaged.needs_consent() && !args.accept_loss {
            return Err(RestoreError::Doubtful);
        }

        write(&salvaged, file)
            .map_err(|source| BackupError::File { path: path.to_owned(), source })?;
        Ok::<_, RestoreError>(backup::verify(file, path)?)
    })?;
    say(&format!(
        "{summary}Create a new cluster from it with `raftkv restore`, and never start stores \
         from these directories again.\n"
    ));
    Ok(())
}

fn collect(first: &Path, others: &[PathBuf]) -> Result<Salvaged, RestoreError> {
    let paths: Vec<&Path> =
        [first].into_iter().chain(others.iter().map(PathBuf::as_path)).collect();
    let (sources, _locks): (Vec<_>, Vec<_>) =
        paths.iter().map(|path| open(path)).collect::<Result<_, _>>()?;

    let note = |at: usize, note| say(&format!("{}: {note}\n", paths[at].display()));
    let refused = |at: usize, why: fn(_) -> IdentityError| KvStartError::Identity {
        path: paths[at].to_owned(),
        source: why(sources[at].record.store),
    };
    sources::collect(&sources, note).map_err(|why| match why {
        Unusable::Foreign { odd, other } => {
            RestoreError::OtherCluster(paths[odd].to_owned(), paths[other].to_owned())
        }
        Unusable::OtherFounders(at) => {
            KvStartError::OtherFounders { path: paths[at].to_owned() }.into()
        }
        Unusable::Diverged(at) => refused(at, IdentityError::Diverged).into(),
        Unusable::Rivals(all) => {
            RestoreError::Rivals(all.iter().map(|at| paths[*at].display().to_string()).collect())
        }
        Unusable::Wiped(at) => refused(at, IdentityError::Wiped).into(),
        Unusable::Unreadable(at, error) => failure(paths[at], error),
    })
}

fn open(path: &Path) -> Result<(Source, Box<dyn Lock>), RestoreError> {
    if !path.join(IDENTITY_FILE).is_file() {
        return Err(RestoreError::NoStore(path.to_owned()));
    }
    let identity = |source| KvStartError::Identity { path: path.to_owned(), source };
    let disk = DirDisk::open_with(path, WriteRoute::Written)
        .map_err(|source| KvStartError::Directory { path: path.to_owned(), source })?;
    let lock = disk.lock_to_read().map_err(|error| match error {
        LockError::Held { owner } => identity(IdentityError::InUse { owner }),
        LockError::Io(source) => identity(source.into()),
    })?;

    let record = StoreFile::read(&disk).map_err(identity)?;
    let record = record.ok_or_else(|| RestoreError::NoStore(path.to_owned()))?;
    // A log whose renaming was interrupted has both endings too, but is intact.
    if let Some(advice) = mixed_advice(path)
        && Inspection::open(&disk, &record.identity()).and_then(|log| log.verdict()).is_err()
    {
        say(&format!("{}: the newest writes may be left out{advice}\n", path.display()));
    }
    Ok((Source { disk: Arc::new(disk), record }, lock))
}

fn failure(path: &Path, error: ReplayError) -> RestoreError {
    let path = path.to_owned();
    match error {
        ReplayError::Log(source) => KvStartError::Log { path, source }.into(),
        ReplayError::Checkpoint(source) => KvStartError::Checkpoint { path, source }.into(),
        ReplayError::Halted(halt) => RestoreError::Halted(halt),
    }
}

fn write(salvaged: &Salvaged, file: &File) -> io::Result<()> {
    file.set_len(0)?;
    let mut out = BufWriter::new(file);
    salvaged.write(|bytes| out.write_all(bytes))?;
    out.flush()?;
    file.sync_all()
}
