//! Fetches the views of a backup, one page at a time.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use raftstore::{Refusal, RegionId, StoreId};

use super::{Backup, Backups, Source};
use crate::command::answer::{Answer, Error};
use crate::command::step::Ticket;
use crate::command::{Cf, OpResult, Response};
use crate::engine::{MemEngine, RegionState};
use crate::machine::callback::KvCallback;
use crate::machine::flatten::Head;
use crate::persist::snapshot::{RegionSnapshot, begin_backup};
use crate::service::context::Context;
use crate::service::leader::views::{self, View, ViewRequest};
use crate::service::router::transaction::mismatch;
use crate::service::task::{self, Failure, Reply};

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
        let next = async { Ok(download.next().await.map(|page| (download, page))?) };
        let (rest, Page { cf, pairs }) = wait(Box::new(|callback| task::answer(callback, next)))?;
        blocks.pairs(cf, pairs.iter().map(|(key, value)| (&key[..], &value[..])))?;
        download = rest;
    }
    Ok(blocks.trailer(download.state().applied.index)?)
}

impl Backups {
    /// Asks for a page until the deadline. That's safe, since a view keeps its latest page.
    async fn fetch_page(&self, at: (StoreId, Ticket), request: &ViewRequest) -> Answer {
        let context = &self.context;
        let deadline = context.now() + context.timing.backup_page;
        loop {
            // A request that was lost must leave time for another one.
            let until = deadline.min(context.now() + context.timing.timeout);
            match self.ask_views(at, request, until).await {
                Err(why) if why.is_unknown() => {
                    context.pause(why, Duration::ZERO, deadline).await?;
                }
                answer => return answer,
            }
        }
    }

    /// Sends a request to the store that has some of a backup's views.
    fn ask_views(
        &self,
        (store, backup): (StoreId, Ticket),
        request: &ViewRequest,
        deadline: Duration,
    ) -> Reply {
        self.context.ask_store((store, RegionId::FIRST), request.encode(store, backup), deadline)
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
        task::spawn(keep_renewing(Arc::clone(&backups.context), Arc::downgrade(&claim)));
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
    async fn next(&mut self) -> Answer<Page> {
        let backups = self.claim.backups.upgrade().ok_or(Refusal::ShuttingDown)?;
        if let (cf @ Cf::Session, _) = self.parts[0] {
            self.parts.pop_front();
            let pairs = self.head.private_pairs().into_iter();
            let pairs = pairs.map(|(key, value)| (key.into(), value.into())).collect();
            return Ok(Page { cf, pairs });
        }

        let ((store, request), backup) = (self.request(), self.claim.backup);
        let answer = match store == backups.context.store() {
            true => backups.leader.use_views(backup, &request),
            false => backups.fetch_page((store, backup), &request).await,
        };
        self.advance(answer)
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

    pub(super) async fn load(mut self: Box<Self>) -> Result<RegionSnapshot, Failure> {
        let mut pages = Vec::new();
        while !self.is_done() {
            pages.push(self.next().await?);
        }
        Ok(assemble(self.state(), pages)?)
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

async fn keep_renewing(context: Arc<Context>, claim: Weak<ViewClaim>) {
    loop {
        context.sleep(context.timing.timeout).await;
        match claim.upgrade() {
            Some(claim) if !context.timers.is_stopped() => claim.tell_stores(&ViewRequest::Renew),
            _ => return,
        }
    }
}

impl ViewClaim {
    fn tell_stores(&self, request: &ViewRequest) {
        let Some(backups) = self.backups.upgrade() else { return };
        let deadline = backups.context.now() + backups.context.timing.lock;
        for store in &self.stores {
            backups.ask_views((*store, self.backup), request, deadline);
        }
    }
}

impl Drop for ViewClaim {
    fn drop(&mut self) {
        self.tell_stores(&ViewRequest::Release);
    }
}
