//! Takes a backup: the data of all regions at one moment.
//!
//! A cluster without a directory only needs a snapshot. Otherwise, a backup is a
//! [transaction](super::router::transaction) that locks all regions and changes nothing:
//!
//! 1. Each leader pins a [view](super::leader::views) of its region when it applies the lock. A lock needs
//!    the version that the directory shows, so the views cover each key exactly once.
//! 2. `Commit` proves that all locks were held together. No other transaction was half done then,
//!    since it would have held a lock. Clients only wait until this point.
//! 3. The views are fetched one page at a time, and [flattened](crate::machine::flatten).
//!
//! If the cluster can't be started any more, [`salvage`](crate::salvage) makes a backup from its directories.

pub(crate) mod download;

use std::sync::Arc;

use raftstore::RegionId;

use self::download::Download;
use super::context::Context;
use super::leader::Leader;
use super::router::Router;
use super::router::cut::Share;
use super::router::transaction::{Purpose, Transaction};
use super::task::{self, Failure, Reply};
use crate::command::Request;
use crate::command::answer::Answer;
use crate::command::remedy::Remedy;
use crate::machine::callback::KvCallback;
use crate::persist::snapshot::RegionSnapshot;

/// The data of a cluster at one moment. Until it is dropped, the stores keep whatever has been
/// overwritten since then.
#[derive(Debug)]
pub struct Backup(Source);

#[derive(Debug)]
enum Source {
    Snapshot(Box<RegionSnapshot>),
    Views(Box<Download>),
}

impl From<RegionSnapshot> for Backup {
    /// Takes the snapshot of a region with all keys.
    fn from(snapshot: RegionSnapshot) -> Backup {
        Backup(Source::Snapshot(Box::new(snapshot)))
    }
}

impl Backup {
    /// Fetches all data into memory, as a single region. This fails if a store that has a part of
    /// it stops or can't be reached.
    pub fn load(self, callback: KvCallback<RegionSnapshot>) {
        match self.0 {
            Source::Snapshot(snapshot) => callback.answer(Ok(*snapshot)),
            Source::Views(download) => task::answer(callback, download.load()),
        }
    }
}

pub(crate) struct Backups {
    context: Arc<Context>,
    leader: Arc<Leader>,
    router: Arc<Router>,
}

impl Backups {
    pub(crate) fn new(router: Arc<Router>) -> Backups {
        Backups { context: Arc::clone(&router.context), leader: Arc::clone(&router.leader), router }
    }

    pub(crate) async fn take(self: Arc<Self>) -> Result<Backup, Failure> {
        let context = &self.context;
        let deadline = context.now() + context.timing.backup;
        loop {
            // Reading the first region also brings the local directory up to date.
            let first = Reply::to(|done| context.snapshot(RegionId::FIRST, done)).await;
            let why = match first.map(|it| (!it.has_ledger()).then_some(it)) {
                Ok(Some(only)) => return Ok(only.into()),
                Ok(None) => match self.pin_views().await {
                    Ok(download) => return Ok(Backup(Source::Views(download))),
                    Err(why) if why.allows_retry(/* is_repeatable */ true) => why,
                    Err(why) => return Err(why.into()),
                },
                Err(why) if Remedy::of(&why) == Remedy::Reroute => why,
                Err(why) => return Err(why.into()),
            };

            if deadline <= context.now() {
                return Err(Failure(why, context.explain_any()));
            }
            // Each attempt holds up the clients of all regions, so they get some time in between.
            context.pause(why, context.timing.backup_pause, deadline).await?;
        }
    }

    /// Locks all regions at once, which makes their leaders pin views.
    async fn pin_views(self: &Arc<Self>) -> Answer<Box<Download>> {
        let Context { shared, timing, .. } = &*self.context;
        let shares = shared.directory.read().live().map(|row| Share::empty(&row.region)).collect();
        let transaction = Transaction::new(Request::default(), Purpose::Backup, shares);

        let deadline = self.context.now() + timing.timeout;
        let views = self.router.transact(transaction, deadline).await.flatten()?;
        Download::new(self, &views)
    }
}
