//! Why the program has failed, what the user can do about it, and the exit code.

use std::io;
use std::path::PathBuf;

use raftstore::StoreId;
use raftstore::identity::{Forgotten, IdentityError};
use raftstore::node::{NodeError, NodeStartError};
use raftstore::start::StartError;
use raftstore::transport::tls::TlsError;
use raftstore::wal::WalError;

use super::access::AccessError;
use super::backup::BackupError;
use super::cert::CertError;
use super::directory::{DirectoryError, mixed_advice};
use super::join::JoinError;
use super::restore::RestoreError;
use crate::bench::BenchError;
use crate::client::connection::AskError;
use crate::machine::OpenError;
use crate::memory::ProcessLimit;
use crate::store::KvStartError;

#[derive(Debug, thiserror::Error)]
pub(crate) enum RunError {
    #[error("{}: {source}", path.display())]
    Password { path: PathBuf, source: io::Error },
    #[error("{} is missing or empty. Write it, and start the service again", .0.display())]
    NoOriginal(PathBuf),
    #[error("can't listen on {address}: {source}{}", listen_hint(source))]
    Listen { address: String, source: io::Error },
    #[error("{0}. Use --port to move the cluster to other ports")]
    ClusterPort(Box<RunError>),
    #[error("port {first} is too high: there are not enough ports after it for all stores")]
    Ports { first: u16 },
    #[error(
        "`{}` is {} KiB, which is too little memory. Raise it to at least {}, or remove it and use --max-memory",
        .0.name, .0.bytes >> 10, .0.bytes_min() >> 10
    )]
    ProcessLimit(ProcessLimit),
    #[error("{}{}", .0, directory_hint(.0))]
    Directory(#[from] DirectoryError),
    #[error("{source}{}", hint(source))]
    Start {
        #[from]
        source: KvStartError,
    },
    #[error("store {store} failed: {source}{}", way_back(source))]
    Failed { store: StoreId, source: NodeError },
    #[error(transparent)]
    Bench(BenchError),
    #[error(transparent)]
    Backup(BackupError),
    #[error("{}{}", .0, if matches!(.0, AskError::Lost { .. }) { " with --address" } else { "" })]
    Ctl(AskError),
    #[error(transparent)]
    Cert(CertError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("{} does not contain a certificate. Use `raftkv cert` to create one", .0.display())]
    NoCertificate(PathBuf),
    #[error(transparent)]
    Join(#[from] JoinError),
    #[error(
        "there is no data in {} yet. If this store has run before, mount its volume. To create a cluster, use all of \
         --id, --peers and --listen. To join an existing one, use --join HOST:PORT", .0.display()
    )]
    NewStore(PathBuf),
    #[error(
        "there is no data in {data}, and --peers lists no other store that could notice a loss. If this store has run \
         before, mount its volume. If that is lost, and others have joined its cluster, replace it with --join HOST:PORT instead \
         of --id and --peers. To create a new, empty cluster, run this once, and start the store again: \
         raftkv init {data} {options}"
    )]
    LoneFounder { data: String, options: String },
    #[error(transparent)]
    Access(#[from] AccessError),
    #[error(
        "the addresses of the store in {} are not known yet. Use --id, --peers and --listen", .0.display()
    )]
    NoAddress(PathBuf),
    #[error("the saved options cannot be used: {0}. Give that option again, or use --unset")]
    Saved(String),
    #[error("stopped before the store has joined or started")]
    Stopped,
    #[error("{}{}", .0, restore_hint(.0))]
    Restore(RestoreError),
    /// The operating system has refused something basic, such as a thread.
    #[error("{0}")]
    System(#[from] io::Error),
}

fn listen_hint(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::AddrNotAvailable => {
            ". This machine does not have this address. If other stores use it to reach this one, set \
             --listen-peers to an address that it does have"
        }
        _ => "",
    }
}

fn directory_hint(error: &DirectoryError) -> &'static str {
    match error {
        DirectoryError::Io { source, .. } if source.kind() == io::ErrorKind::PermissionDenied => {
            CHOWN
        }
        _ => "",
    }
}

fn restore_hint(error: &RestoreError) -> &'static str {
    match error {
        RestoreError::Start(error) => mixed_hint(error).unwrap_or_default(),
        _ => "",
    }
}

fn mixed_hint(error: &KvStartError) -> Option<&'static str> {
    match error {
        KvStartError::Log { path, .. } if error.is_damage() => mixed_advice(path),
        _ => None,
    }
}

fn hint(error: &KvStartError) -> String {
    if let Some(advice) = mixed_hint(error) {
        return advice.to_owned();
    }
    match error {
        KvStartError::OtherFounders { .. } => format!(
            ". To continue with this data alone, run `raftkv recover DIR` again. To return to a cluster \
             that is running, {REPLACE}"
        ),
        KvStartError::Identity { source: IdentityError::OtherCluster { owner, .. }, .. } => {
            format!(". If this is the right directory, use --cluster-id {owner}")
        }
        KvStartError::Identity { source: IdentityError::OtherFounders { .. }, .. } => {
            ". Leave out --peers to use the saved list, or list the stores that created the cluster, including any \
             that were removed. If the others are lost for good, start this one and use `raftkv ctl repair`, or create \
             a new cluster from it: raftkv recover DIR"
                .to_owned()
        }
        KvStartError::Identity {
            source: IdentityError::Diverged(_) | IdentityError::Wiped(_),
            ..
        } => {
            format!(". You need to {REPLACE}")
        }
        KvStartError::Identity { source: IdentityError::GivenUp(_), .. } => SAVE.to_owned(),
        error if is_denied(error) => CHOWN.to_owned(),
        KvStartError::Log { .. } | KvStartError::Checkpoint { .. } if error.is_damage() => damage_hint(),
        error if error.is_damage() => format!(". If you can't restore the files, {REPLACE}"),
        _ => String::new(),
    }
}

fn damage_hint() -> String {
    format!(
        ". If no other store has the data, `raftkv recover DIR --backup FILE --accept-loss` saves \
         what is intact. If you can't restore the files, {REPLACE}"
    )
}

fn is_log_damaged(error: &NodeError) -> bool {
    matches!(error, NodeError::Log(why) if matches!(**why, WalError::Corrupt { .. }))
}

const CHOWN: &str =
    ". The directory and its files must belong to the store's user; `chown -R` gives them to it";

const SAVE: &str = ". Disable its service, and move the directory aside. To save its data, run `raftkv recover \
                    DIR... --backup FILE --accept-loss` on the stores that were given up (see docs/server/recovery.md#rescue-data-from-a-store-that-was-given-up)";

const REPLACE: &str = "replace the store with a new one. Move its directory aside, and use an empty one and the same addresses: \
                       raftkv server --join HOST:PORT --data DIR --listen HOST:PORT --listen-peers HOST:PORT";

fn way_back(error: &NodeError) -> String {
    let what = match error {
        NodeError::Forgotten(Forgotten::Diverged { .. }) => "You need to ",
        NodeError::Forgotten(Forgotten::TooOld { .. }) => return String::new(),
        NodeError::Forgotten(Forgotten::GivenUp) => return SAVE.to_owned(),
        NodeError::Forgotten(_) => {
            "If you still have its latest data directory, put it back. Otherwise, "
        }
        _ if is_log_damaged(error) => return damage_hint(),
        _ => return String::new(),
    };
    format!(
        ". This data directory can no longer be used. The cluster keeps running in the meantime if a majority of \
         the stores is left. {what}{REPLACE}"
    )
}

impl RunError {
    #[must_use]
    pub(crate) fn exit_code(&self) -> u8 {
        match self {
            RunError::Stopped => 0,
            RunError::Start { source } if source.is_damage() => 3,
            RunError::Failed { source: NodeError::Forgotten(Forgotten::TooOld { .. }), .. } => 2,
            RunError::Failed { source: NodeError::Forgotten(_), .. } => 3,
            RunError::Failed { source, .. } if is_log_damaged(source) => 3,
            RunError::Restore(error) if error.is_damage() => 3,
            RunError::Bench(error) => error.exit_code(),
            _ if self.is_permanent() => 2,
            _ => 1,
        }
    }

    /// Returns true if the configuration is at fault, so a restart would fail in the same way.
    fn is_permanent(&self) -> bool {
        match self {
            RunError::Password { .. }
            | RunError::NoOriginal(_)
            | RunError::Ports { .. }
            | RunError::ProcessLimit(_)
            | RunError::Tls(_)
            | RunError::NoCertificate(_)
            | RunError::NewStore(_)
            | RunError::LoneFounder { .. }
            | RunError::Access(_)
            | RunError::Join(JoinError::OtherAccount { .. } | JoinError::TooSmall { .. })
            | RunError::Restore(
                RestoreError::Packed { .. } | RestoreError::Directory(DirectoryError::InMemory(_)),
            )
            | RunError::NoAddress(_)
            | RunError::Saved(_) => true,
            RunError::ClusterPort(error) => error.is_permanent(),
            RunError::Listen { source, .. } => is_wrong_setting(source),
            RunError::Directory(DirectoryError::InUse { .. }) => false,
            RunError::Directory(DirectoryError::Io { source, .. }) => is_wrong_setting(source),
            RunError::Directory(_) => true,
            RunError::Start { source } => is_denied(source) || is_wrong_directory(source),
            RunError::Join(JoinError::Store(error)) if error.is_denial() => true,
            RunError::Join(JoinError::Store(AskError::Refused { text, .. })) => {
                text.starts_with("ERR this port ")
            }
            RunError::Join(JoinError::Store(error))
            | RunError::Ctl(error)
            | RunError::Backup(BackupError::Store(error)) => {
                matches!(error, AskError::Password { .. } | AskError::Tls(_))
            }
            _ => false,
        }
    }
}

fn is_wrong_setting(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidFilename, InvalidInput, NotADirectory, PermissionDenied};
    matches!(error.kind(), PermissionDenied | NotADirectory | InvalidFilename | InvalidInput)
}

/// Returns true if this user may not open the directory or one of its files.
fn is_denied(error: &KvStartError) -> bool {
    match error {
        KvStartError::Directory { source, .. }
        | KvStartError::Identity { source: IdentityError::Io(source), .. }
        | KvStartError::Log { source: WalError::Io { source, .. }, .. }
        | KvStartError::Checkpoint { source: OpenError::Io { source, .. }, .. } => {
            source.kind() == io::ErrorKind::PermissionDenied
        }
        _ => false,
    }
}

/// Returns true if the directory doesn't go with the options, the user or this version.
fn is_wrong_directory(error: &KvStartError) -> bool {
    match error {
        KvStartError::Directory { source, .. }
        | KvStartError::Identity { source: IdentityError::Io(source), .. } => {
            is_wrong_setting(source)
        }
        KvStartError::Identity { source, .. } => !matches!(source, IdentityError::InUse { .. }),
        KvStartError::Log { source, .. } => {
            matches!(source, WalError::Version { .. } | WalError::Foreign { .. })
        }
        KvStartError::Checkpoint { source, .. } => matches!(source, OpenError::OldFormat(_)),
        KvStartError::HalfRecovered { .. } => true,
        KvStartError::Node { source, .. } => matches!(
            source,
            NodeStartError::Store(StartError::NotAMember(_) | StartError::TooOld { .. })
        ),
        _ => false,
    }
}
