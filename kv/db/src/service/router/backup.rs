//! Takes a backup: the data of all regions at one moment.
//!
//! A cluster without a directory only needs a snapshot. Otherwise, a backup is a
//! [transaction](super::transaction) that locks all regions and changes nothing:
//!
//! 1. Each leader pins a [view](super::views) of its region when it applies the lock. A lock needs
//!    the version that the directory shows, so the views cover each key exactly once.
//! 2. `Commit` proves that all locks were held together. No other transaction was half done then,
//!    since it would have held a lock. Clients only wait until this point.
//! 3. The views are fetched one page at a time, and [flattened](crate::machine::flatten).

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use raftstore::{Refusal, RegionId, StoreId};

use super::Router;
use super::cut::Share;
use super::jobs::is_temporary;
use super::transaction::{Purpose, Transaction, mismatch};
use super::views::{self, View, ViewRequest};
use crate::command::answer::{Answer, Error};
use crate::command::step::Ticket;
use crate::command::{Cf, OpResult, Request, Response};
use crate::engine::{MemEngine, RegionState};
use crate::machine::callback::KvCallback;
use crate::machine::flatten::Head;
use crate::persist::snapshot::{RegionSnapshot, begin_backup};

/// A backup tries to lock all regions for this many of the router's timeouts.
const LOCK_TIMEOUTS: u32 = 3;

/// The data of a cluster at one moment. Until it is dropped, the stores keep whatever has been
/// overwritten since then.
#[derive(Debug)]
pub struct Backup(pub(crate) Source);

#[derive(Debug)]
pub(crate) enum Source {
    Snapshot(Box<RegionSnapshot>),
    Views(Box<Download>),
}

/// Consecutive pairs of a backup.
#[derive(Debug)]
pub struct Page {
    cf: Cf,
    pairs: Vec<(Bytes, Bytes)>,
}

/// Fetches the pages of a backup in the order of its file.
pub struct Download {
    claim: Arc<ViewClaim>,
    head: Head,
    views: Vec<View>,
    /// The column families that are left, each with the position of a view.
    parts: VecDeque<(Cf, usize)>,
    /// The first key of the next page.
    start: Vec<u8>,
}

/// Keeps the views of a backup on their stores for as long as it exists.
struct ViewClaim {
    router: Weak<Router>,
    backup: Ticket,
    stores: BTreeSet<StoreId>,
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

/// Asks for the next page of a backup, and passes it to the callback.
pub type NextPage = Box<dyn FnOnce(KvCallback<(Box<Download>, Page)>)>;

/// Passes the bytes of a backup's file to `out`. `wait` blocks until it has the page.
pub fn write_backup<E: From<io::Error>>(
    Backup(source): Backup,
    mut wait: impl FnMut(NextPage) -> Result<(Box<Download>, Page), E>,
    mut out: impl FnMut(&[u8]) -> io::Result<()>,
) -> Result<(), E> {
    let mut download = match source {
        Source::Snapshot(snapshot) => return Ok(snapshot.write_backup(&mut out)?),
        Source::Views(download) => download,
    };

    let mut blocks = begin_backup(download.state(), out)?;
    while !download.is_done() {
        let (rest, Page { cf, pairs }) = wait(Box::new(|callback| download.next(callback)))?;
        blocks.pairs(cf, pairs.iter().map(|(key, value)| (&key[..], &value[..])))?;
        download = rest;
    }
    Ok(blocks.trailer(download.state().applied.index)?)
}

impl Router {
    pub(crate) fn backup(self: &Arc<Self>, callback: KvCallback<Backup>) {
        self.try_backup(self.now() + LOCK_TIMEOUTS * self.timeout, callback);
    }

    /// Reads the first region, which also brings the local directory up to date.
    fn try_backup(self: &Arc<Self>, deadline: Duration, callback: KvCallback<Backup>) {
        let router = Arc::clone(self);
        let read = KvCallback::new(move |first: Answer<RegionSnapshot>| match first {
            Ok(first) if !first.has_ledger() => callback.answer(Ok(first.into())),
            Ok(_) => router.lock_all(deadline, callback),
            Err(why @ Error::Refused(Refusal::EpochNotMatch { .. })) => {
                router.retry_backup(deadline, why, callback);
            }
            Err(why) => callback.answer(Err(why)),
        });
        self.snapshot(RegionId::FIRST, read);
    }

    fn lock_all(self: &Arc<Self>, deadline: Duration, callback: KvCallback<Backup>) {
        let directory = self.leader().shared.directory.read();
        let shares = directory.live().map(|row| Share::empty(&row.region)).collect();
        drop(directory);

        let transaction = Transaction::new(Request::default(), Purpose::Backup, shares);
        self.transact(transaction, self.now() + self.timeout, move |router, outcome| match outcome
            .flatten()
            .and_then(|views| Download::new(router, &views))
        {
            Ok(download) => callback.answer(Ok(Backup(Source::Views(download)))),
            Err(why) => router.retry_backup(deadline, why, callback),
        });
    }

    fn retry_backup(&self, deadline: Duration, why: Error, callback: KvCallback<Backup>) {
        if !(is_temporary(&why) || why.is_unknown()) || deadline <= self.now() {
            return callback.answer(Err(why));
        }

        // Each attempt holds up the clients of all regions, so they get some time in between.
        self.later(self.lock_wait() / 4, move |router| match router {
            Some(router) => router.try_backup(deadline, callback),
            None => callback.answer(Err(Refusal::ShuttingDown.into())),
        });
    }

    fn keep_renewing(&self, claim: Weak<ViewClaim>) {
        self.later(self.timeout, move |router| {
            if let Some((router, alive)) = router.zip(claim.upgrade()) {
                alive.tell_stores(router, &ViewRequest::Renew);
                router.keep_renewing(claim);
            }
        });
    }

    /// Asks for a page until the deadline. That's safe, since views never change.
    fn fetch_page(
        self: &Arc<Self>,
        at: (StoreId, Ticket),
        request: ViewRequest,
        deadline: Duration,
        callback: KvCallback,
    ) {
        let (router, again) = (Arc::clone(self), request.clone());
        let callback = KvCallback::new(move |answer: Answer| match answer {
            Err(Error::Unknown(_)) if router.now() < deadline => {
                router.later(Duration::ZERO, move |router| match router {
                    Some(router) => router.fetch_page(at, again, deadline, callback),
                    None => callback.answer(Err(Refusal::ShuttingDown.into())),
                });
            }
            answer => callback.answer(answer),
        });
        // A request that was lost must leave time for another one.
        self.ask_views(at, &request, deadline.min(self.now() + self.timeout), callback);
    }
}

impl Download {
    /// Takes the response of a backup's transaction.
    fn new(router: &Arc<Router>, response: &Response) -> Result<Box<Download>, Error> {
        let decode = |result: &OpResult| match result {
            OpResult::Value(Some(bytes)) => View::decode(bytes).ok(),
            _ => None,
        };
        let views: Option<Vec<View>> = response.results.iter().map(decode).collect();
        let mut views = views.ok_or_else(mismatch)?;
        let head = *views.first_mut().and_then(|first| first.head.take()).ok_or_else(mismatch)?;

        let is_needed = |&(cf, at): &(Cf, usize)| match cf {
            Cf::Session => at == 0,
            _ => views[at].has_keys[cf as usize],
        };
        let parts = Cf::ALL.into_iter().flat_map(|cf| (0..views.len()).map(move |at| (cf, at)));
        let parts = parts.filter(is_needed).collect();

        let claim = Arc::new(ViewClaim {
            router: Arc::downgrade(router),
            backup: views[0].lock,
            stores: views.iter().map(|view| view.store).collect(),
        });
        router.keep_renewing(Arc::downgrade(&claim));
        Ok(Box::new(Download { claim, head, views, parts, start: Vec::new() }))
    }

    /// Returns the region that the pages add up to.
    pub(crate) fn state(&self) -> &RegionState {
        &self.head.state
    }

    pub(crate) fn is_done(&self) -> bool {
        self.parts.is_empty()
    }

    /// Fetches the next page, which must exist.
    pub(crate) fn next(mut self: Box<Self>, callback: KvCallback<(Box<Download>, Page)>) {
        let Some(router) = self.claim.router.upgrade() else {
            return callback.answer(Err(Refusal::ShuttingDown.into()));
        };
        if let Some(page) = self.next_here(&router) {
            return callback.answer(page.map(|page| (self, page)));
        }

        let (store, request) = self.request();
        let at = (store, self.claim.backup);
        let fetched = KvCallback::new(move |answer| {
            callback.answer(self.advance(answer).map(|page| (self, page)));
        });
        router.fetch_page(at, request, router.now() + 2 * router.timeout, fetched);
    }

    /// Returns the next page if that takes no other store.
    fn next_here(&mut self, router: &Router) -> Option<Answer<Page>> {
        if let (cf @ Cf::Session, _) = *self.parts.front()? {
            self.parts.pop_front();
            let pairs = self.head.private_pairs().into_iter();
            let pairs = pairs.map(|(key, value)| (key.into(), value.into())).collect();
            return Some(Ok(Page { cf, pairs }));
        }

        let (store, request) = self.request();
        (store == router.store())
            .then(|| self.advance(router.use_views(self.claim.backup, &request)))
    }

    fn request(&self) -> (StoreId, ViewRequest) {
        let (cf, at) = self.parts[0];
        let View { store, lock, .. } = self.views[at];
        (store, ViewRequest::Page { lock, cf, start: self.start.clone() })
    }

    /// Takes the answer to [`Download::request`].
    fn advance(&mut self, answer: Answer) -> Answer<Page> {
        let (cf, at) = self.parts[0];
        let View { store, lock, time, .. } = self.views[at];
        let result = answer.map_err(|_| views::lost(store, lock.region))?.results.pop();
        let Some(OpResult::Pairs { mut pairs, more }) = result else { return Err(mismatch()) };

        if more {
            self.start = [&pairs.last().ok_or_else(mismatch)?.0, &[0][..]].concat();
        } else {
            self.start.clear();
            self.parts.pop_front();
        }

        if cf == Cf::Expiry {
            for (_, row) in &mut pairs {
                *row = self.head.convert(cf, row, time).into_owned().into();
            }
        }
        Ok(Page { cf, pairs })
    }

    fn load(mut self: Box<Self>, mut pages: Vec<Page>, callback: KvCallback<RegionSnapshot>) {
        // With callbacks, each local page would take more of the stack.
        let router = self.claim.router.upgrade();
        while let Some(page) = router.as_ref().and_then(|router| self.next_here(router)) {
            match page {
                Ok(page) => pages.push(page),
                Err(why) => return callback.answer(Err(why)),
            }
        }
        if self.is_done() {
            return callback.answer(assemble(self.state(), pages));
        }

        self.next(KvCallback::new(move |answer: Answer<(Box<Download>, Page)>| match answer {
            Ok((download, page)) => {
                pages.push(page);
                download.load(pages, callback);
            }
            Err(why) => callback.answer(Err(why)),
        }));
    }
}

impl fmt::Debug for Download {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Download({} regions)", self.views.len())
    }
}

fn assemble(state: &RegionState, pages: Vec<Page>) -> Answer<RegionSnapshot> {
    let mut engine = MemEngine::new();
    let state = engine.replace_region(state.region.id, |add| {
        for Page { cf, pairs } in pages {
            pairs.iter().for_each(|(key, value)| add(cf, key, value));
        }
        Answer::Ok(state.clone())
    })?;
    Ok(RegionSnapshot::new(engine.snapshot(), state))
}

impl ViewClaim {
    fn tell_stores(&self, router: &Router, request: &ViewRequest) {
        let deadline = router.now() + router.lock_wait();
        for store in &self.stores {
            router.ask_views((*store, self.backup), request, deadline, KvCallback::new(drop));
        }
    }
}

impl Drop for ViewClaim {
    fn drop(&mut self) {
        if let Some(router) = self.router.upgrade() {
            self.tell_stores(&router, &ViewRequest::Release);
        }
    }
}
