//! `raftkv recover DIR... --backup FILE` makes a backup from the directories of stopped stores.
//!
//! A cluster with several regions can't continue from one store, since that may lack some of them.
//! This command takes all directories that are left, and changes none of them.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use clap::{Arg, ArgAction, ArgMatches, value_parser};
use kv_db::internal::salvage::choice::{Candidates, Salvaged};
use kv_db::internal::salvage::replay::{self, ReplayError};
use raftstore::disk::{DirDisk, LockError, Route};
use raftstore::identity::{IDENTITY_FILE, IdentityError, Phase, StoreFile};

use super::backup::{self, BackupError};
use super::output::say;
use super::restore::{RecoverArgs, RestoreError};
use crate::store::KvStartError;

/// The options of `recover` that only go with `--backup`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SalvageArgs {
    /// All directories but the first.
    others: Vec<PathBuf>,
    file: PathBuf,
    accept_loss: bool,
}

impl SalvageArgs {
    pub(super) fn declare() -> [Arg; 3] {
        let path = |id, name| Arg::new(id).value_name(name).value_parser(value_parser!(PathBuf));
        let others = path("others", "OTHER_DIR").action(ArgAction::Append).requires("backup");
        let file = path("backup", "FILE").long("backup");
        let accept = Arg::new("accept_loss").long("accept-loss").action(ArgAction::SetTrue);
        [
            others.help("With --backup: the directories of all other stores that are left"),
            file.help(
                "Write the data to this backup file, and leave the directories as they are. A \
                 cluster with several regions needs this",
            ),
            accept.requires("backup").help("Write the backup even if it may lack some data"),
        ]
    }

    pub(super) fn of(matches: &ArgMatches) -> Option<SalvageArgs> {
        let file = matches.try_get_one::<PathBuf>("backup").ok()??.clone();
        let others = matches.get_many("others").into_iter().flatten().cloned().collect();
        Some(SalvageArgs { others, file, accept_loss: matches.get_flag("accept_loss") })
    }
}

pub(super) fn run(first: &RecoverArgs, args: &SalvageArgs) -> Result<(), RestoreError> {
    let SalvageArgs { others, file: path, accept_loss } = args;
    if path == "-" {
        return Err(RestoreError::NeedsFile);
    }

    let summary = backup::create(path, |file| {
        let salvaged = collect(&first.data, others)?;
        salvaged.doubts.iter().for_each(|doubt| say(&format!("{doubt}\n")));
        if !salvaged.doubts.is_empty() {
            say("A transaction across regions may have taken effect in only some of them.\n");
            accept_loss.then_some(()).ok_or(RestoreError::Doubtful)?;
        }

        write(&salvaged, file)
            .map_err(|source| BackupError::File { path: path.clone(), source })?;
        Ok::<_, RestoreError>(backup::verify(file, path)?)
    })?;
    say(&format!(
        "{summary}Create a new cluster from it with `raftkv restore`, and never start stores \
         from these directories again.\n"
    ));
    Ok(())
}

/// Reads one directory at a time, so that memory holds just one copy of most regions.
fn collect(first: &Path, others: &[PathBuf]) -> Result<Salvaged, RestoreError> {
    let mut candidates = Candidates::default();
    let mut cluster = None;
    let mut has_data = false;
    let mut damage = None;
    for path in std::iter::once(first).chain(others.iter().map(PathBuf::as_path)) {
        if !path.join(IDENTITY_FILE).is_file() {
            return Err(RestoreError::NoStore(path.to_owned()));
        }
        let identity = |source| KvStartError::Identity { path: path.to_owned(), source };
        let disk = DirDisk::open(path, Route::Written)
            .map_err(|source| KvStartError::Directory { path: path.to_owned(), source })?;
        let _lock = disk.lock_to_read().map_err(|error| match error {
            LockError::Held { owner } => identity(IdentityError::InUse { owner }),
            LockError::Io(source) => identity(source.into()),
        })?;

        let record = StoreFile::read(&disk).map_err(identity)?;
        let record = record.ok_or_else(|| RestoreError::NoStore(path.to_owned()))?;
        if record.standing.phase == Phase::Diverged {
            return Err(identity(IdentityError::Diverged(record.store)).into());
        }
        let own = (record.standing.cluster, record.founders());
        if *cluster.get_or_insert_with(|| own.clone()) != own {
            return Err(RestoreError::OtherCluster(path.to_owned(), first.to_owned()));
        }

        let survivor = match replay::read(&disk, &record) {
            Ok(survivor) => survivor,
            Err(error) if error.is_damage() => {
                say(&format!(
                    "{}: left out, since it has no intact checkpoint: {error}\n",
                    path.display()
                ));
                damage.get_or_insert(failure(path, error));
                continue;
            }
            Err(error) => return Err(failure(path, error)),
        };

        let (store, regions) = (record.store, survivor.region_count());
        say(&format!("{}: store {store}, with {regions} regions\n", path.display()));
        if let Some(flaw) = &survivor.flaw {
            say(&format!(
                "{}: counts as a lost voter, but its older data is used: {flaw}\n",
                path.display()
            ));
        }
        candidates.add(survivor);
        has_data = true;
    }

    match damage {
        Some(error) if !has_data => Err(error),
        _ => Ok(candidates.choose()),
    }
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
