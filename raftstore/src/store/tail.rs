//! Decides how much a [repair](super::repair) keeps of a *tail*: the entries of a log that its replica
//! doesn't know to be committed. A follower learns of commits late, so under load these are the latest
//! acknowledged writes.
//!
//! If every majority includes a survivor, the argument of §5.4.1 holds although the survivors can't
//! elect a leader. One of them has each committed entry, so the newest of their logs has all of these.
//!
//! ```text
//! voters    lost    majority without a survivor    the tails are
//! 1 2 3 4   3 4     none                           committed, so no acknowledged write is lost
//! 1 2 3     2 3     2 3                            kept up to their first decisive entry
//! ```
//!
//! In the second case, the lost stores may have replaced a tail after an election, and told its clients
//! that their commands were not applied. Keeping it makes those answers false, but that is far rarer than
//! the loss of acknowledged writes. An entry on which other stores or regions act is different, since they
//! may already have acted on its absence. So the [`successor`] stops before the first change of members,
//! or command that [is decisive](Machine::is_decisive).
//!
//! A change of members brings other majorities. So the first case only commits a tail up to its first change,
//! and then the question is asked again. One gap remains: a leader counts the old majorities until it has
//! applied a change. What it commits in that moment may lack a survivor, and none of them can tell.

use raft::{Entry, EntryKind, LogId, NodeId};

use super::Store;
use super::group::Group;
use super::repair::{Force, Report, choose};
use crate::codec::{CodecError, Reader, put_log_id};
use crate::command::Content;
use crate::machine::Machine;
use crate::region::{RegionId, StoreId};
use crate::wal::LogReadError;

/// A tail is read in pieces of this size.
const READ_BYTES: u64 = 1 << 20;

const WHAT: &str = "tail of a log";

/// The end of a surviving replica's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Tail {
    pub store: StoreId,
    pub peer: NodeId,
    /// The last entry that is written. The replica has acknowledged no later one.
    pub last: LogId,
    /// The first change of members that isn't known to be committed, or that a leader has yet to apply.
    pub change: Option<LogId>,
    /// The number of entries before the first decisive one, which a [`Force`] keeps. It isn't part of
    /// the encoding.
    pub plain: u64,
}

type Reports = Vec<(Report, Tail)>;

/// Receives all replicas of a store, or none if the store has stopped or can't read its log.
type OnReports = Box<dyn FnOnce(Vec<(Report, Tail)>) + Send>;

/// What a repair asks of a store about its logs.
#[non_exhaustive]
pub enum TailOrder {
    Report(OnReports),
    /// Take this entry for committed, if the log of the region has it.
    Commit(RegionId, LogId),
}

/// Holds reports back until the commit index of the last change of members is synced. After a power
/// failure, the old majorities would otherwise count again, and undo what a preview has promised.
#[derive(Default)]
pub(super) struct HeldReports {
    /// The number of the first batch after that change, until it or a later one is synced.
    pub(super) unsynced: Option<u64>,
    /// The next batch must be synced, even if it is empty.
    pub(super) want_sync: bool,
    /// Each with the batch that it waits for.
    held: Vec<(u64, Reports, OnReports)>,
}

/// Returns the newest log of a region, if every majority includes one of these `tails`.
#[must_use]
pub fn newest_log<'a>(reports: &[Report], tails: &'a [Tail]) -> Option<&'a Tail> {
    // In a joint configuration, the outgoing voters count. Those that haven't applied it can still
    // commit alone, while the incoming ones need them to leave it.
    let conf = &choose(reports)?.region.conf;
    let voters = if conf.voters_outgoing.is_empty() { &conf.voters } else { &conf.voters_outgoing };

    let missing = voters.iter().filter(|voter| tails.iter().all(|tail| tail.peer != **voter));
    if 2 * missing.count() > voters.len() {
        return None;
    }
    tails.iter().max_by_key(|tail| (tail.last, tail.safe_end(), tail.store))
}

/// Returns the replica to force: of those with the highest commit index, the one with the newest log.
/// Survivors tell each other their commit indexes when they campaign, so a tie is the usual case.
#[must_use]
pub fn successor<'a>(reports: &'a [Report], tails: &[Tail]) -> Option<&'a Report> {
    let commit = choose(reports)?.commit;
    let last = |of: &Report| tails.iter().find(|it| it.peer == of.peer).map(|it| it.last);
    let equals = reports.iter().filter(|it| it.commit == commit);
    equals.max_by_key(|it| (last(it), it.applied, it.store))
}

/// Returns the entry that the survivors of a lost region should commit before one is forced.
#[must_use]
pub fn next_commit(reports: &[Report], tails: &[Tail]) -> Option<LogId> {
    let newest = newest_log(reports, tails)?;
    (newest.last.index > choose(reports)?.commit).then(|| newest.safe_end())
}

impl Tail {
    /// Returns the last entry for which the current majorities count.
    #[must_use]
    pub fn safe_end(&self) -> LogId {
        self.change.unwrap_or(self.last)
    }

    pub fn put(&self, out: &mut Vec<u8>) {
        put_log_id(out, self.last);
        put_log_id(out, self.change.unwrap_or(LogId::ZERO));
    }

    pub fn read(from: &mut Reader<'_>, of: &Report) -> Result<Tail, CodecError> {
        let last = from.log_id(WHAT)?;
        let change = Some(from.log_id(WHAT)?).filter(|id| *id != LogId::ZERO);
        Ok(Tail { store: of.store, peer: of.peer, last, change, plain: 0 })
    }
}

impl TailOrder {
    /// Ends an order for a store that has stopped.
    pub fn refuse(self) {
        if let TailOrder::Report(then) = self {
            then(Vec::new());
        }
    }
}

impl HeldReports {
    fn give(&mut self, reports: Reports, then: OnReports) {
        let Some(batch) = self.unsynced else { return then(reports) };
        self.held.push((batch, reports, then));
        self.want_sync = true;
    }

    pub(super) fn on_synced(&mut self, batch: u64) {
        self.unsynced.take_if(|awaited| *awaited <= batch);
        for (_, reports, then) in self.held.extract_if(.., |(awaited, ..)| *awaited <= batch) {
            then(reports);
        }
    }

    pub(super) fn refuse(&mut self) {
        std::mem::take(self).held.into_iter().for_each(|(.., then)| then(Vec::new()));
    }
}

impl<M: Machine> Store<M> {
    pub(crate) fn on_tail_order(&mut self, order: TailOrder) {
        match order {
            TailOrder::Report(then) => {
                let reports: Result<_, _> =
                    self.groups.values().map(|it| self.report(it)).collect();
                // A tail that seems shorter than it is would cost acknowledged writes.
                self.reports.give(reports.inspect_err(log_unreadable).unwrap_or_default(), then);
            }
            TailOrder::Commit(region, entry) => {
                if let Some(group) = self.input(region) {
                    group.commit_tail(entry);
                }
            }
        }
    }

    pub(super) fn force(&mut self, force: &Force) {
        let Some(group) = self.groups.get(&force.region) else { return };
        let Ok((_, tail)) = self.report(group).inspect_err(log_unreadable) else { return };
        if let Some(group) = self.input(force.region) {
            group.force(force, &tail);
        }
    }

    fn report(&self, group: &Group<M>) -> Result<(Report, Tail), LogReadError> {
        let report = Report::of(self.config.store, group.status());
        let (raw, log) = (group.raw(), &self.lifecycle.reader);

        let last = LogId::new(raw.term_at(report.commit).unwrap_or(0), report.commit);
        let mut tail =
            Tail { store: report.store, peer: report.peer, last, change: None, plain: 0 };
        let end = log.last_index(report.region.id).min(raw.last().index) + 1;
        let mut next = 1 + if report.is_leader { report.applied } else { report.commit };
        while next < end {
            let entries = log.entries(report.region.id, next..end, READ_BYTES)?;
            let change = entries.iter().find(|it| it.entry.kind != EntryKind::Normal);
            tail.change = tail.change.or(change.map(|it| it.id));
            for it in entries.iter() {
                let is_next = it.id.index == report.commit + tail.plain + 1;
                tail.plain += u64::from(is_next && is_plain::<M>(it.entry, report.region.id));
            }

            let last = entries.last().expect("a read returns at least one entry");
            tail.last = if last.index > report.commit { last } else { tail.last };
            next = last.index + 1;
        }
        Ok((report, tail))
    }
}

fn is_plain<M: Machine>(entry: &Entry, region: RegionId) -> bool {
    match Content::decode(entry, region) {
        Ok(Content::Application(command)) => !M::is_decisive(&command),
        Ok(_) => entry.kind == EntryKind::Normal,
        Err(_) => false,
    }
}

fn log_unreadable(why: &LogReadError) {
    log::error!("cannot read the log for a repair: {why}");
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::region::Region;

    fn nodes(ids: &[u64]) -> Vec<NodeId> {
        ids.iter().copied().filter_map(NodeId::new).collect()
    }

    /// Stores 1 and 2 survive, and have committed entry 5. Store 2 has the newer but shorter log.
    fn survivors(
        voters: &[u64],
        outgoing: &[u64],
        change: Option<LogId>,
    ) -> ([Report; 2], [Tail; 2]) {
        let mut region = Region::first(&[1, 2, 3, 4, 5].map(StoreId));
        (region.conf.voters, region.conf.voters_outgoing) = (nodes(voters), nodes(outgoing));
        let region = Arc::new(region);

        let tail =
            |id, last| Tail { store: StoreId(id), peer: nodes(&[id])[0], last, change, plain: 0 };
        let tails = [tail(1, LogId::new(2, 9)), tail(2, LogId::new(3, 7))];
        let reports = tails.map(|Tail { store, peer, .. }| {
            let region = Arc::clone(&region);
            Report { store, peer, term: 3, commit: 5, applied: 5, is_leader: false, region }
        });
        (reports, tails)
    }

    fn next(voters: &[u64], outgoing: &[u64], change: Option<LogId>) -> Option<LogId> {
        let (reports, tails) = survivors(voters, outgoing, change);
        next_commit(&reports, &tails)
    }

    #[test]
    fn the_highest_commit_index_goes_on_and_then_the_newest_log() {
        let (mut reports, mut tails) = survivors(&[1, 2, 3, 4, 5], &[], None);
        let store =
            |reports: &[Report], tails: &[Tail]| successor(reports, tails).map(|it| it.store);
        assert_eq!(store(&reports, &tails), Some(StoreId(2)));

        tails[0].last = LogId::new(3, 8);
        assert_eq!(store(&reports, &tails), Some(StoreId(1)));

        reports[1].commit += 1;
        assert_eq!(store(&reports, &tails), Some(StoreId(2)));
    }

    #[test]
    fn the_newest_log_is_kept_only_if_every_majority_includes_a_survivor() {
        let newest = Some(LogId::new(3, 7));
        assert_eq!(next(&[1, 2, 3, 4], &[], None), newest);
        assert_eq!(next(&[1, 3], &[], None), newest, "a learner may have it");
        assert_eq!(next(&[1, 2, 3, 4, 5], &[], None), None);
        assert_eq!(next(&[1, 3, 4], &[], None), None, "a learner is in no majority");

        assert_eq!(next(&[1, 3, 4], &[1, 2, 3], None), newest);
        assert_eq!(next(&[1, 2, 3], &[1, 3, 4], None), None);
    }

    #[test]
    fn a_tail_is_committed_up_to_its_first_change_of_members() {
        let change = Some(LogId::new(2, 6));
        assert_eq!(next(&[1, 2, 3, 4], &[], change), change);
    }
}
