//! `raftkv init` creates a cluster with a single founder.
//!
//! No other founder could tell such a store that it has lost its disk. So `raftkv server` never creates
//! its directory, and this is a command rather than an option, which would stay in a service's definition.

use std::path::PathBuf;

use raftstore::StoreId;
use raftstore::disk::ALLOW_MEMORY_FS;
use raftstore::identity::{ClusterId, StoreFile};

use super::args::{AccessArgs, ServerArgs, own_address};
use super::directory::{check_lasting, check_new};
use super::error::RunError;
use super::output::{quoted, say};
use super::peers::Peers;
use super::reconcile::Membership;
use super::restore::{Stopped, start_command};
use super::saved::{Changes, SavedSettings};
use crate::options;

#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
#[command(after_help = "Then start the store: raftkv server --data DIR\n\
                        Never run this for a store that has lost its data, or from a service's definition.")]
pub struct InitArgs {
    #[command(flatten)]
    pub store: FounderArgs,
}

/// Describes a store of a new cluster, for `init` and `restore`.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct FounderArgs {
    /// Data directory of the new store, which must be empty or not exist
    #[arg(value_name = "DIR")]
    pub data: PathBuf,
    /// Id of the new store
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub id: u64,
    /// The stores that found the cluster, with their addresses for each other: 1=HOST:PORT,...
    #[arg(long, value_name = "LIST")]
    pub peers: Peers,
    /// Address for clients [default: specified when the store is first started]
    #[arg(long, value_name = "HOST:PORT", value_parser = options::address)]
    pub listen: Option<String>,
    /// Arbitrary number that tells clusters apart. Must be the same for all stores
    #[arg(long, value_name = "N")]
    pub cluster_id: Option<u64>,
    #[arg(long, env = ALLOW_MEMORY_FS, help = options::ALLOW_MEMORY_FS_HELP)]
    pub allow_memory_fs: bool,
    #[command(flatten)]
    pub access: AccessArgs,
}

impl FounderArgs {
    pub(super) fn check(&self) -> Result<(), String> {
        own_address(&self.peers, StoreId(self.id)).map(drop)
    }

    /// Returns the settings for the first start.
    pub(super) fn settings(&self) -> SavedSettings {
        let mut note = SavedSettings::default();
        note.apply(&Changes::of_access(&self.access));
        self.listen.iter().for_each(|address| note.set("listen", address));
        note
    }
}

pub(super) fn run(args: &FounderArgs) -> Result<(), RunError> {
    let FounderArgs { data, id, peers, .. } = args;
    check_new(data)?;
    check_lasting(data, args.allow_memory_fs)?;
    let dir = Stopped::open(data)?;
    // A store may have come and gone before we got the lock.
    check_new(data)?;

    let cluster = args.cluster_id.map(ClusterId).unwrap_or_default();
    let mut record =
        StoreFile::new(StoreId(*id), cluster, dir.disk.random().max(1), &peers.stores());
    record.note = args.settings().to_string();
    record.addresses.clone_from(peers.addresses());
    record.create(&*dir.disk).map_err(|error| dir.identity(error))?;

    let data = data.display();
    say(&format!(
        "{data}: store {id} of a new cluster\nStart it with: {}\n",
        start_command(&data, &record)
    ));
    Ok(())
}

/// Returns the error for a server that would create this cluster, with the command that does.
pub(super) fn advice(args: &ServerArgs, membership: &Membership) -> RunError {
    let Membership { store, peers, .. } = membership;
    let cluster = args.cluster_id.map(|id| format!(" --cluster-id {id}")).unwrap_or_default();
    let memory = if args.allow_memory_fs { " --allow-memory-fs" } else { "" };
    let options = format!("--id {store} --peers {}{cluster}{memory}", quoted(&peers.to_string()));
    RunError::LoneFounder { data: quoted(&args.data.to_string_lossy()), options }
}
