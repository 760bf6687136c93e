//! A simple model of the data that must survive a crash.
//!
//! The shadow knows all appended records, and which of them the log reports as durable. After a
//! crash, recovery must return the synced state, possibly followed by some of the later records in
//! order. There are no segments, checksums or sectors in this model, so it's independent of how the
//! log is implemented. It also decides which promises a store may make.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;

use raft::{AppendReply, Body, HardState, Index, LogId, Message, Term};
use raftstore::RegionId;
use raftstore::wal::{GroupLog, GroupRecord, Lsn};

use crate::record::view::TermsView;
use crate::sim::oracle::broken;

#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct ShadowGroup {
    hard_state: HardState,
    compacted: LogId,
    /// The terms of the entries after `compacted`.
    terms: VecDeque<Term>,
}

impl ShadowGroup {
    pub(super) fn last(&self) -> Index {
        self.compacted.index + self.terms.len() as u64
    }

    pub(super) fn last_id(&self) -> LogId {
        self.terms.back().map_or(self.compacted, |term| LogId::new(*term, self.last()))
    }

    pub(super) fn compacted(&self) -> LogId {
        self.compacted
    }

    pub(super) fn view(&self) -> (HardState, TermsView) {
        let first = self.compacted.index + 1;
        let term_at = |index| self.terms.get(usize::try_from(index - first).ok()?).copied();
        (self.hard_state, TermsView::new(self.compacted, self.last(), term_at))
    }

    /// The index up to which the group is known to be committed.
    pub(super) fn commit(&self) -> Index {
        self.hard_state.commit
    }

    /// Whether the group has entry `id`, or has compacted it.
    pub(super) fn has(&self, id: LogId) -> bool {
        let Some(at) = id.index.checked_sub(self.compacted.index + 1) else { return true };
        usize::try_from(at).is_ok_and(|at| self.terms.get(at) == Some(&id.term))
    }

    fn apply(&mut self, change: &ShadowChange) {
        if let Some(hard_state) = change.hard_state {
            self.hard_state = hard_state;
        }
        if let Some(reset) = change.reset {
            self.compacted = reset;
            self.terms.clear();
        }
        if let Some(first) = change.first {
            let keep = first.saturating_sub(self.compacted.index + 1);
            self.terms.truncate(usize::try_from(keep).unwrap_or(usize::MAX));
            self.terms.extend(&change.terms);
        }
        if let Some(compact) = change.compact
            && compact.index > self.compacted.index
        {
            let gone = usize::try_from(compact.index - self.compacted.index).unwrap_or(usize::MAX);
            self.terms.drain(..gone.min(self.terms.len()));
            self.compacted = compact;
        }
    }

    fn of(log: &GroupLog) -> ShadowGroup {
        let mut terms = VecDeque::new();
        for (number, run) in log.terms.iter().enumerate() {
            let end = log.terms.get(number + 1).map_or(log.last + 1, |next| next.index);
            terms.extend((run.index..end).map(|_| run.term));
        }
        ShadowGroup { hard_state: log.hard_state, compacted: log.compacted, terms }
    }
}

/// Looks like `t2 n3 commit 7, after 0@0: 1x5 2x4`, where `1x5` is a run of 5 entries from term 1.
impl fmt::Debug for ShadowGroup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let HardState { term, vote, commit } = self.hard_state;
        write!(f, "t{term} {vote:?} commit {commit}, after {}:", self.compacted)?;
        let mut terms = self.terms.iter().peekable();
        while let Some(term) = terms.next() {
            let more = std::iter::from_fn(|| terms.next_if_eq(&term)).count();
            write!(f, " {term}x{}", more + 1)?;
        }
        Ok(())
    }
}

#[derive(Clone, Debug)]
struct ShadowChange {
    region: RegionId,
    hard_state: Option<HardState>,
    first: Option<Index>,
    terms: Vec<Term>,
    reset: Option<LogId>,
    compact: Option<LogId>,
    remove: bool,
}

impl ShadowChange {
    fn of(record: &GroupRecord<'_>) -> ShadowChange {
        ShadowChange {
            region: record.region,
            hard_state: record.hard_state,
            first: record.entries.first(),
            terms: record.entries.iter().map(|entry| entry.id.term).collect(),
            reset: record.reset,
            compact: record.compact,
            remove: record.remove,
        }
    }
}

type ShadowGroups = BTreeMap<RegionId, ShadowGroup>;

fn apply(groups: &mut ShadowGroups, changes: &[ShadowChange]) {
    for change in changes {
        if change.remove {
            groups.remove(&change.region);
        } else {
            groups.entry(change.region).or_default().apply(change);
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Shadow {
    synced: ShadowGroups,
    /// A crash may lose these records, beginning with the last one.
    unsynced: VecDeque<(Lsn, Vec<ShadowChange>)>,
    /// Where the log of each group ended at the start of each term.
    reached: BTreeMap<(RegionId, Term), Index>,
    /// Regions whose log this store has ever begun to remove.
    removed: BTreeSet<RegionId>,
}

impl Shadow {
    /// Adds an appended record.
    pub(super) fn appended(&mut self, lsn: Lsn, records: &[GroupRecord<'_>]) {
        self.removed.extend(records.iter().filter(|it| it.remove).map(|it| it.region));
        self.unsynced.push_back((lsn, records.iter().map(ShadowChange::of).collect()));
    }

    /// Marks everything up to `lsn` as durable.
    pub(super) fn durable(&mut self, lsn: Lsn) {
        while let Some((_, changes)) = self.unsynced.pop_front_if(|(number, _)| *number <= lsn) {
            for change in &changes {
                let before = self.reach(change.region);
                apply(&mut self.synced, std::slice::from_ref(change));
                let after = self.reach(change.region);
                if change.remove {
                    self.reached.retain(|(region, _), _| *region != change.region);
                }
                if after.0 > before.0 {
                    // If the same write contains entries, they may replace earlier ones that were
                    // accepted but never written. We then don't know where the log ended before.
                    let is_open = change.first.is_some() || change.reset.is_some();
                    let last = if is_open { Index::MAX } else { before.1 };
                    self.reached.insert((change.region, after.0), last);
                }
            }
        }
    }

    fn reach(&self, region: RegionId) -> (Term, Index) {
        self.synced.get(&region).map_or((0, 0), |group| (group.hard_state.term, group.last()))
    }

    pub(super) fn groups(&self) -> impl Iterator<Item = (RegionId, &ShadowGroup)> {
        self.synced.iter().map(|(&region, group)| (region, group))
    }

    pub(super) fn synced(&self, region: RegionId) -> Option<&ShadowGroup> {
        self.synced.get(&region)
    }

    /// Returns whether an entry is durable, or may have been until its region was removed. The
    /// last replicas of a merged region can still commit while the others are being dropped.
    pub(super) fn has_had(&self, region: RegionId, id: LogId) -> bool {
        self.synced(region).map_or(self.removed.contains(&region), |group| group.has(id))
    }

    /// Checks the result of a recovery.
    pub(super) fn check(&self, found: &BTreeMap<RegionId, GroupLog>) -> Result<(), String> {
        let found: ShadowGroups =
            found.iter().map(|(&id, log)| (id, ShadowGroup::of(log))).collect();
        let mut possible = self.synced.clone();
        if found == possible {
            return Ok(());
        }
        for (_, changes) in &self.unsynced {
            apply(&mut possible, changes);
            if found == possible {
                return Ok(());
            }
        }
        Err(format!(
            "the log must recover all synced records, and then only whole ones in order.\n\
             recovered: {found:?}\nsynced: {:?}\nunsynced: {:?}",
            self.synced, self.unsynced
        ))
    }

    /// Adopts the result of a recovery. According to the log's guarantees, it is durable.
    pub(super) fn recovered(&mut self, found: &BTreeMap<RegionId, GroupLog>) {
        self.synced = found.iter().map(|(&id, log)| (id, ShadowGroup::of(log))).collect();
        self.unsynced.clear();
        self.reached.clear();
    }

    /// Checks that no power failure could turn the message into a broken promise.
    ///
    /// A single sync can make the writes of several terms durable, after which all of their replies
    /// are sent. By then, a later leader may have replaced entries that a reply from an earlier
    /// term acknowledges. The reply is still valid, because the entries were accepted before voting
    /// in the later term, which is all that commitment and elections depend on (§5.4.3). It is
    /// merely late, as if the network had delayed it. That's why it is compared with the log as of
    /// the end of its term.
    pub(super) fn check_promise(&self, region: RegionId, message: &Message) -> Result<(), String> {
        let empty = ShadowGroup::default();
        let group = self.synced.get(&region).unwrap_or(&empty);
        let HardState { term, vote, .. } = group.hard_state;
        let kept = match message.body {
            Body::RequestVoteReply { pre: false, granted: true, .. } => {
                term > message.term || (term == message.term && vote == Some(message.to))
            }
            Body::AppendEntriesReply(AppendReply::Accepted { index, .. }) => {
                let later = (region, message.term.saturating_add(1))..=(region, Term::MAX);
                let ended = self.reached.range(later).next().map(|(_, last)| *last);
                term >= message.term && ended.unwrap_or(group.last()) >= index
            }
            _ => true,
        };
        let last = group.last();
        kept.then_some(()).ok_or_else(|| {
            let Message { from, to, .. } = message;
            let promise = match message.body {
                Body::AppendEntriesReply(AppendReply::Accepted { index, .. }) => {
                    format!("acknowledges entry {index} to")
                }
                _ => "votes for".to_owned(),
            };
            let disk = format!("[term {term}, vote {vote:?}, entries up to {last}]");
            let what = format!(
                "{from:?} {promise} {to:?} in term {}, but has synced {disk}",
                message.term
            );
            broken("sync before you promise", region, &what)
        })
    }
}

/// True if a message makes a promise that depends on durable data.
pub(super) fn is_promise(message: &Message) -> bool {
    matches!(
        message.body,
        Body::RequestVoteReply { pre: false, granted: true, .. }
            | Body::AppendEntriesReply(AppendReply::Accepted { .. })
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use raft::{Entries, Entry, NodeId, Run};

    const REGION: RegionId = RegionId::FIRST;

    impl Shadow {
        /// Returns a disk whose first region has entries of these terms.
        pub(in crate::sim) fn with_log(terms: &[Term]) -> Shadow {
            let group = ShadowGroup { terms: terms.to_vec().into(), ..ShadowGroup::default() };
            Shadow { synced: [(REGION, group)].into(), ..Shadow::default() }
        }
    }

    fn entries(term: Term, first: Index, count: usize) -> Entries {
        Run::new(term, first, vec![Entry::default(); count]).map(Entries::from).expect("not empty")
    }

    fn log(terms: &[(Term, Index)], last: Index, compacted: LogId) -> BTreeMap<RegionId, GroupLog> {
        let terms = terms.iter().map(|&(term, index)| LogId::new(term, index)).collect();
        let group = GroupLog { hard_state: HardState::default(), compacted, terms, last };
        BTreeMap::from([(REGION, group)])
    }

    fn shadow() -> Shadow {
        let mut shadow = Shadow::default();
        shadow.appended(Lsn(1), &[GroupRecord::new(REGION, &entries(1, 1, 3))]);
        shadow.durable(Lsn(1));
        shadow.appended(Lsn(2), &[GroupRecord::new(REGION, &entries(2, 3, 2))]);
        let none = Entries::new();
        let compact = Some(LogId::new(1, 2));
        shadow.appended(Lsn(3), &[GroupRecord { compact, ..GroupRecord::new(REGION, &none) }]);
        shadow
    }

    #[test]
    fn a_recovery_may_find_the_synced_state_and_whole_records_after_it() {
        let shadow = shadow();
        assert_eq!(shadow.check(&log(&[(1, 1)], 3, LogId::ZERO)), Ok(()));
        assert_eq!(shadow.check(&log(&[(1, 1), (2, 3)], 4, LogId::ZERO)), Ok(()));
        assert_eq!(shadow.check(&log(&[(2, 3)], 4, LogId::new(1, 2))), Ok(()));
    }

    #[test]
    fn a_recovery_must_not_find_anything_else() {
        let shadow = shadow();
        let wrong = [
            (log(&[(1, 1)], 2, LogId::ZERO), "synced entries are lost"),
            (log(&[(1, 1), (2, 3)], 3, LogId::ZERO), "half a record"),
            (log(&[(1, 1)], 4, LogId::ZERO), "never written"),
            (BTreeMap::new(), "all is lost"),
        ];
        for (found, why) in wrong {
            assert!(shadow.check(&found).is_err(), "{why}");
        }
        let mut all_synced = shadow;
        all_synced.durable(Lsn(3));
        assert!(all_synced.check(&log(&[(1, 1)], 3, LogId::ZERO)).is_err(), "now it is durable");
    }

    #[test]
    fn promises_need_durable_data() {
        let mut shadow = shadow();
        let id = |n| NodeId::new(n).expect("not zero");
        let accepted = |index| {
            let body = Body::AppendEntriesReply(AppendReply::Accepted { index, commit: 0 });
            Message { from: id(1), to: id(2), term: 0, body }
        };
        assert_eq!(shadow.check_promise(REGION, &accepted(3)), Ok(()));
        assert!(shadow.check_promise(REGION, &accepted(4)).is_err());
        shadow.durable(Lsn(2));
        assert_eq!(shadow.check_promise(REGION, &accepted(4)), Ok(()));

        let vote = |to, term| {
            let body = Body::RequestVoteReply { pre: false, granted: true, commit: LogId::ZERO };
            Message { from: id(1), to: id(to), term, body }
        };
        assert!(shadow.check_promise(REGION, &vote(2, 5)).is_err());
        let hard_state = Some(HardState { term: 5, vote: Some(id(2)), commit: 0 });
        let none = Entries::new();
        shadow.appended(Lsn(4), &[GroupRecord { hard_state, ..GroupRecord::new(REGION, &none) }]);
        shadow.durable(Lsn(4));
        assert_eq!(shadow.check_promise(REGION, &vote(2, 5)), Ok(()));
        assert!(shadow.check_promise(REGION, &vote(3, 5)).is_err(), "a vote for another candidate");
        assert!(shadow.check_promise(REGION, &vote(2, 6)).is_err(), "a later term");
    }
    /// A single sync covers both an append of term 1 and its replacement by the leader of term 2.
    #[test]
    fn a_late_reply_is_compared_with_the_log_of_its_term() {
        let mut shadow = Shadow::default();
        let id = |n| NodeId::new(n).expect("not zero");
        let in_term = |term| Some(HardState { term, vote: None, commit: 0 });
        let records = [(1, entries(1, 1, 5)), (2, Entries::new()), (2, entries(2, 3, 1))];
        for (lsn, (term, entries)) in (1..).map(Lsn).zip(&records) {
            let hard_state = in_term(*term);
            shadow
                .appended(lsn, &[GroupRecord { hard_state, ..GroupRecord::new(REGION, entries) }]);
        }
        let accepted = |term, index| {
            let body = Body::AppendEntriesReply(AppendReply::Accepted { index, commit: 0 });
            Message { from: id(1), to: id(2), term, body }
        };
        assert!(shadow.check_promise(REGION, &accepted(1, 5)).is_err(), "nothing is durable");
        shadow.durable(Lsn(3));
        assert_eq!(shadow.check_promise(REGION, &accepted(1, 5)), Ok(()), "it had them");
        assert!(shadow.check_promise(REGION, &accepted(1, 6)).is_err(), "it never had that one");
        assert_eq!(shadow.check_promise(REGION, &accepted(2, 3)), Ok(()));
        assert!(shadow.check_promise(REGION, &accepted(2, 5)).is_err(), "not any more");
    }
}
