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
use std::time::Duration;

use raftstore::RegionId;

use self::download::Download;
use super::context::Context;
use super::leader::Leader;
use super::router::Router;
use super::router::cut::Share;
use super::router::transaction::{Purpose, Transaction};
use crate::command::Request;
use crate::command::answer::{Answer, Error};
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
            Source::Views(download) => download.load(Vec::new(), callback),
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

    pub(crate) fn take(self: &Arc<Self>, callback: KvCallback<Backup>) {
        self.attempt(self.context.now() + self.context.timing.backup, callback);
    }

    /// Reads the first region, which also brings the local directory up to date.
    fn attempt(self: &Arc<Self>, deadline: Duration, callback: KvCallback<Backup>) {
        let backups = Arc::clone(self);
        let read = KvCallback::new(move |first: Answer<RegionSnapshot>| match first {
            Ok(first) if !first.has_ledger() => callback.answer(Ok(first.into())),
            Ok(_) => backups.lock_all(deadline, callback),
            Err(why) if Remedy::of(&why) == Remedy::Reroute => {
                backups.try_again(why, deadline, callback);
            }
            Err(why) => callback.answer(Err(why)),
        });
        self.context.snapshot(RegionId::FIRST, read);
    }

    fn lock_all(self: Arc<Self>, deadline: Duration, callback: KvCallback<Backup>) {
        let directory = self.context.shared.directory.read();
        let shares = directory.live().map(|row| Share::empty(&row.region)).collect();
        drop(directory);

        let transaction = Transaction::new(Request::default(), Purpose::Backup, shares);
        let (router, until) =
            (Arc::clone(&self.router), self.context.now() + self.context.timing.timeout);
        router.transact(transaction, until, move |_, outcome| {
            match outcome.flatten().and_then(|views| Download::new(&self, &views)) {
                Ok(download) => callback.answer(Ok(Backup(Source::Views(download)))),
                Err(why) if why.allows_retry(true) => self.try_again(why, deadline, callback),
                Err(why) => callback.answer(Err(why)),
            }
        });
    }

    /// Each attempt holds up the clients of all regions, so they get some time in between.
    fn try_again(self: Arc<Self>, why: Error, deadline: Duration, callback: KvCallback<Backup>) {
        let context = Arc::clone(&self.context);
        if deadline <= context.now() {
            return callback.fail(why, context.explain_any());
        }
        context.retry(why, context.timing.backup_pause, deadline, callback, move |callback| {
            self.attempt(deadline, callback);
        });
    }
}
