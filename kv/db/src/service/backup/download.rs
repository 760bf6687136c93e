//! Fetches the views of a backup, one page at a time.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use raftstore::forward::Call;
use raftstore::{Refusal, RegionId, StoreId};

use super::{Backup, Backups, Source};
use crate::command::answer::{Answer, Error};
use crate::command::step::Ticket;
use crate::command::{Cf, OpResult, Response};
use crate::engine::{MemEngine, RegionState};
use crate::machine::callback::KvCallback;
use crate::machine::flatten::Head;
use crate::persist::snapshot::{RegionSnapshot, begin_backup};
use crate::service::leader::views::{self, View, ViewRequest};
use crate::service::router::transaction::mismatch;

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
    backups: Weak<Backups>,
    backup: Ticket,
    stores: BTreeSet<StoreId>,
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

impl Backups {
    fn keep_renewing(&self, claim: Weak<ViewClaim>) {
        self.context.later(self.context.timing.timeout, move || {
            let Some(alive) = claim.upgrade() else { return };
            if let Some(backups) =
                alive.backups.upgrade().filter(|it| !it.context.timers.is_stopped())
            {
                alive.tell_stores(&backups, &ViewRequest::Renew);
                backups.keep_renewing(claim);
            }
        });
    }

    /// Asks for a page until the deadline. That's safe, since a view keeps its latest page.
    fn fetch_page(
        self: &Arc<Self>,
        at: (StoreId, Ticket),
        request: ViewRequest,
        deadline: Duration,
        callback: KvCallback,
    ) {
        let (backups, again) = (Arc::clone(self), request.clone());
        let callback = KvCallback::new(move |answer: Answer| match answer {
            Err(why) if why.is_unknown() => {
                let context = Arc::clone(&backups.context);
                context.retry(why, Duration::ZERO, deadline, callback, move |callback| {
                    backups.fetch_page(at, again, deadline, callback);
                });
            }
            answer => callback.answer(answer),
        });
        // A request that was lost must leave time for another one.
        self.ask_views(
            at,
            &request,
            deadline.min(self.context.now() + self.context.timing.timeout),
            callback,
        );
    }

    /// Sends a request to the store that has some of a backup's views.
    fn ask_views(
        &self,
        (store, backup): (StoreId, Ticket),
        request: &ViewRequest,
        deadline: Duration,
        callback: KvCallback,
    ) {
        let call = Call::new(RegionId::FIRST, request.encode(store, backup), callback, deadline);
        self.context.forwarder.route(call, Some(store));
    }
}

impl Download {
    /// Takes the response of a backup's transaction.
    pub(super) fn new(backups: &Arc<Backups>, response: &Response) -> Result<Box<Download>, Error> {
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
            backups: Arc::downgrade(backups),
            backup: views[0].lock,
            stores: views.iter().map(|view| view.store).collect(),
        });
        backups.keep_renewing(Arc::downgrade(&claim));
        Ok(Box::new(Download { claim, head, views, parts, start: Vec::new() }))
    }

    /// Returns the region that the pages add up to.
    fn state(&self) -> &RegionState {
        &self.head.state
    }

    fn is_done(&self) -> bool {
        self.parts.is_empty()
    }

    /// Fetches the next page, which must exist.
    fn next(mut self: Box<Self>, callback: KvCallback<(Box<Download>, Page)>) {
        let Some(backups) = self.claim.backups.upgrade() else {
            return callback.answer(Err(Refusal::ShuttingDown.into()));
        };
        if let Some(page) = self.next_here(&backups) {
            return callback.answer(page.map(|page| (self, page)));
        }

        let (store, request) = self.request();
        let at = (store, self.claim.backup);
        let fetched = KvCallback::new(move |answer| {
            callback.answer(self.advance(answer).map(|page| (self, page)));
        });
        backups.fetch_page(
            at,
            request,
            backups.context.now() + backups.context.timing.backup_page,
            fetched,
        );
    }

    /// Returns the next page if that takes no other store.
    fn next_here(&mut self, backups: &Backups) -> Option<Answer<Page>> {
        if let (cf @ Cf::Session, _) = *self.parts.front()? {
            self.parts.pop_front();
            let pairs = self.head.private_pairs().into_iter();
            let pairs = pairs.map(|(key, value)| (key.into(), value.into())).collect();
            return Some(Ok(Page { cf, pairs }));
        }

        let (store, request) = self.request();
        (store == backups.context.store())
            .then(|| self.advance(backups.leader.use_views(self.claim.backup, &request)))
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

    pub(super) fn load(
        mut self: Box<Self>,
        mut pages: Vec<Page>,
        callback: KvCallback<RegionSnapshot>,
    ) {
        // With callbacks, each local page would take more of the stack.
        let backups = self.claim.backups.upgrade();
        while let Some(page) = backups.as_ref().and_then(|backups| self.next_here(backups)) {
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
    fn tell_stores(&self, backups: &Backups, request: &ViewRequest) {
        let deadline = backups.context.now() + backups.context.timing.lock;
        for store in &self.stores {
            backups.ask_views((*store, self.backup), request, deadline, KvCallback::new(drop));
        }
    }
}

impl Drop for ViewClaim {
    fn drop(&mut self) {
        if let Some(backups) = self.backups.upgrade() {
            self.tell_stores(&backups, &ViewRequest::Release);
        }
    }
}
