//! The invariants of the cluster, checked after every event.
//!
//! | | invariant | source | checked |
//! |---|---|---|---|
//! | 1 | a region has at most one leader per term | Election Safety | every event |
//! | 2 | a peer votes at most once per term, across restarts | §5.2, §5.4.1 | every message |
//! | 3 | term, commit and applied never decrease while a store runs | Figure 2 | every event |
//! | 4 | a committed entry has the same term on every store | Log Matching | every event |
//! | 5 | a committed entry never changes its term or content | State Machine Safety | every event and apply |
//! | 6 | a new leader has every committed entry | Leader Completeness | every event |
//! | 7 | no voter that lacks a committed entry on its disk can win with its log, and such voters are a minority if any majority can elect | §5.3, §5.4, T§10.2.1 | every event |
//! | 8 | `compacted ≤ applied ≤ commit ≤ last` [^1] | | every event |
//! | 9 | messages only promise durable data | P1; `shadow` | every message |
//! | 10 | stores with the same applied index have the same state | State Machine Safety | every `state_every` indexes |
//! | 11 | epochs increase, and each store has one peer; fixed regions don't overlap | | as 10 |
//! | 12 | each proposal receives one result, and success implies that it is committed | K1, K3 | every answer |
//! | 13 | the clients' history is linearizable | [`crate::linearizability`] | at the end |
//! | 14 | no acknowledged write is lost | the same, with final reads | at the end, twice |
//! | 15 | a store knows which groups have pending work | P11 | every event |
//! | 16 | recovery returns a prefix of the log that includes all synced records | `shadow` | every start [^2] |
//! | 17 | logs are bounded, and no request waits forever | [`crate::chaos`] | at the end |
//! | 18 | an idle leader has no pending bytes, reads or batches | R9 [^3] | at the end |
//! | 19 | a log has at most twice the size of its live data plus three segments | W13 | every sync |
//! | 20 | live entries can be read back unchanged | W13 | every deleted segment |
//! | 21 | stores are only excluded if they have lost promises | M12, K11 [^4] | every handshake |
//! | 22 | a peer sends nothing after its replica was dropped | | every message |
//! | 23 | once a region has written a key, no older one does | | every answer |
//! | 24 | a repair only drops entries that no running store has committed | exempt from 5 and 7 | every event |
//! | 25 | no two locks get the same ticket | | every answer |
//! | 26 | a tail that a repair commits contradicts no committed entry | exempt from 7 | every event |
//! | 27 | a repair keeps the requests in the tail of a survivor with the highest commit index | exempt from 5 and 7 | every event |
//! | 28 | such a tail has no change of members, and no step of a split, a move, a merge or a transaction across regions | | every apply |
//!
//! [^1]: Until a received snapshot is installed, only `compacted ≤ commit` holds.
//!
//! [^2]: Also in the image that a power failure would leave, for one in `image_every` promises.
//!
//! [^3]: See [`super::SimWorld::check_idle`].
//!
//! [^4]: See [`super::world::identity`].
//!
//! Checks 13, 14, 17 and 18 require a cluster that has settled, and are
//! implemented in [`crate::chaos`].

mod repairs;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use raft::quorum::{Majority, VoteResult};
use raft::{
    Body, Entry, EntryRef, Index, LogId, Membership, Message, NodeId, RawNode, RoleKind, Term,
};
use raftstore::applier::{LogEvent, Task};
use raftstore::machine::{Machine, SPLIT_START};
use raftstore::store::{Batch, Store};
use raftstore::wal::WalStats;
use raftstore::{Epoch, Region, RegionId, StoreId};

pub(crate) use self::repairs::Repaired;
use crate::sim::shadow::Shadow;
use crate::sim::trace::Digest;

const STATE_MACHINE_SAFETY: &str = "State Machine Safety";

/// Describes a violation. [`super::SimFailure`] adds the time and the store. Failed seeds are grouped
/// by the words before the first quote or bracket, so put keys and other data after one.
pub(crate) fn broken(rule: &str, region: RegionId, what: &str) -> String {
    format!("region {region} breaks a rule ({rule}): {what}")
}

/// Returns the region in a text that includes the result of [`broken`].
pub(crate) fn broken_region(text: &str) -> Option<RegionId> {
    let (before, _) = text.split_once(" breaks a rule (")?;
    before.rsplit_once("region ")?.1.parse().ok().map(RegionId)
}

/// Checks that every later leader must have a committed entry. This asks the core who can elect, but
/// never what it may commit, since that is under test. `last` returns the end of a voter's synced log.
fn check_commit(
    region: RegionId,
    id: LogId,
    half: &Majority,
    has: impl Fn(NodeId) -> bool,
    last: impl Fn(NodeId) -> Option<LogId>,
) -> Result<(), String> {
    let voters = half.voters();
    let (holding, lacking): (Vec<NodeId>, Vec<NodeId>) = voters.iter().partition(|it| has(**it));
    let elects =
        |some: &[NodeId]| half.vote_result(|it| Some(some.contains(&it))) == VoteResult::Won;
    let plain = voters.len() / 2 + 1;

    // A voter with the entry still votes for a log that ends in a later term (§5.4.1, Figure 8).
    let rival = lacking.iter().filter_map(|it| Some((last(*it)?, *it))).max();
    let rival = rival.map(|(end, rival)| {
        let grants = |it: &NodeId| !has(*it) || last(*it).is_some_and(|own| own <= end);
        (rival, end, Vec::from_iter(voters.iter().copied().filter(grants)))
    });

    let survival = "a commit must survive every election";
    let (rule, why) = if elects(&lacking) {
        (survival, format!("{lacking:?} can elect a leader without it"))
    } else if let Some((rival, end, votes)) = rival.filter(|(.., votes)| elects(votes)) {
        (survival, format!("{votes:?} can elect {rival:?}, whose log ends with {end} and lacks it"))
    } else if holding.len() < plain && voters.windows(plain).all(elects) {
        ("a commit needs a majority of disks", format!("the voters are {voters:?}"))
    } else {
        return Ok(());
    };
    Err(broken(
        rule,
        region,
        &format!("entry {id} is committed too early: {holding:?} have it on disk, and {why}"),
    ))
}

/// Returns the voters whose majority decides. Of a joint configuration, that is the outgoing half.
fn deciding(members: &Membership) -> &[NodeId] {
    let outgoing = members.voters.outgoing.voters();
    if outgoing.is_empty() { members.voters.incoming.voters() } else { outgoing }
}

/// The first entry to be committed at an index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Committed {
    term: Term,
    /// The term of the leader that first knew it was committed.
    by: Term,
    /// The hash of the entry, once a store has applied it.
    content: Option<u64>,
}

impl Committed {
    /// Says how another entry at the same index differs from this one.
    fn contrast(&self, other: LogId) -> String {
        match other.term == self.term {
            true => format!("entry {other} had another command when it was first applied"),
            false => {
                let own = LogId::new(self.term, other.index);
                format!(
                    "entry {other} takes the place of {own}, which was committed in term {}",
                    self.by
                )
            }
        }
    }
}

/// A region as last seen on a store, since that store was started.
#[derive(Clone, Copy, Debug, Default)]
struct SeenState {
    peer: Option<NodeId>,
    term: Term,
    commit: Index,
    applied: Index,
    is_leader: bool,
}

#[derive(Debug, Default)]
pub struct Oracles {
    leaders: BTreeMap<(RegionId, Term), NodeId>,
    votes: BTreeMap<(RegionId, NodeId, Term), NodeId>,
    /// The committed entries of each region, from index 1.
    committed: BTreeMap<RegionId, Vec<Committed>>,
    /// The hash of each state, and the first store that had it.
    states: BTreeMap<(RegionId, Index), (u64, StoreId)>,
    /// Where each store has last appended a command as the leader, by the command's hash.
    proposed: BTreeMap<(StoreId, u64), LogId>,
    /// The number of times each command was committed and acknowledged, by its hash.
    contents: BTreeMap<u64, (u64, u64)>,
    applied: Vec<(RegionId, LogId, Entry)>,
    epochs: BTreeMap<(StoreId, RegionId), Epoch>,
    seen: BTreeMap<(StoreId, RegionId), SeenState>,
    stores_of: BTreeMap<(RegionId, NodeId), StoreId>,
    dropped: BTreeSet<(RegionId, NodeId)>,
    /// Regions that a split has created.
    pub(crate) children: BTreeSet<RegionId>,
    /// The latest version of each region, and where it ends.
    ends: BTreeMap<RegionId, (u64, Vec<u8>)>,
    /// The versions in which a region ended later than before.
    grown: BTreeSet<(RegionId, u64)>,
    /// The terms that repairs have made up.
    forced: BTreeSet<(RegionId, Term)>,
    /// The ends of the tails that repairs are committing.
    tails: BTreeMap<RegionId, LogId>,
    /// The entries of tails that repairs have committed along with their own.
    forced_tails: BTreeSet<(RegionId, LogId)>,
    /// The voters that have committed the entries from an index on.
    voters: BTreeMap<RegionId, Vec<(Index, Vec<NodeId>)>>,
    pub(crate) repaired: Vec<Repaired>,
    /// The number of entries that only a repair has committed.
    pub(crate) tail_entries: u64,
    checks: u64,
}

impl Oracles {
    pub fn checks(&self) -> u64 {
        self.checks
    }

    pub fn committed(&self, region: RegionId) -> Index {
        self.committed.get(&region).map_or(0, |log| log.len() as u64)
    }

    /// Returns all entries in the order in which any store has first applied them.
    pub(crate) fn applied(&self) -> &[(RegionId, LogId, Entry)] {
        &self.applied
    }

    /// Forgets what was seen on a store, because it may only have what was on disk after a restart.
    pub(super) fn restarted(&mut self, store: StoreId) {
        self.seen.retain(|(of, _), _| *of != store);
        self.epochs.retain(|(of, _), _| *of != store);
    }

    /// Returns the number of terms that have had a leader, in all regions together.
    pub(crate) fn elections(&self) -> u64 {
        self.leaders.len() as u64
    }

    /// Returns the number of regions that splits have created.
    pub(crate) fn splits(&self) -> u64 {
        self.children.len() as u64
    }

    /// Returns the number of times that a region was seen to have grown.
    pub(crate) fn merges(&self) -> u64 {
        self.grown.len() as u64
    }

    pub(crate) fn replicas_dropped(&self) -> u64 {
        self.dropped.len() as u64
    }

    pub(super) fn on_sender(
        &self,
        store: StoreId,
        region: RegionId,
        peer: NodeId,
    ) -> Result<(), String> {
        // A message that another store passes on still names its first sender.
        let is_own = || self.stores_of.get(&(region, peer)) == Some(&store);
        match self.dropped.contains(&(region, peer)) && is_own() {
            true => {
                let what = format!("{peer:?} sends a message after its replica was dropped");
                Err(broken("a dropped peer is silent", region, &what))
            }
            false => Ok(()),
        }
    }

    /// Forgets the history of a region whose id will be given to another.
    pub(super) fn forget(&mut self, region: RegionId) {
        self.leaders.retain(|key, _| key.0 != region);
        self.votes.retain(|key, _| key.0 != region);
        self.states.retain(|key, _| key.0 != region);
        self.stores_of.retain(|key, _| key.0 != region);
        self.dropped.retain(|key| key.0 != region);
        self.committed.remove(&region);
        self.children.remove(&region);
        self.ends.remove(&region);
        self.voters.remove(&region);
        self.forced_tails.retain(|key| key.0 != region);
    }

    /// Notes that the first region's log begins after the last entry of a backup.
    pub(super) fn on_restore(&mut self, LogId { term, index }: LogId) {
        let entry = Committed { term, by: term, content: None };
        self.committed.insert(RegionId::FIRST, vec![entry; index as usize]);
    }

    /// Notes that a region's log begins with the data of a split.
    fn on_split(&mut self, region: RegionId) {
        if self.children.insert(region) {
            let LogId { term, .. } = SPLIT_START;
            self.committed.insert(region, vec![Committed { term, by: term, content: None }]);
        }
    }

    pub(super) fn on_message(&mut self, region: RegionId, message: &Message) -> Result<(), String> {
        let Body::RequestVoteReply { pre: false, granted: true, .. } = message.body else {
            return Ok(());
        };
        self.on_vote(region, message.from, message.term, message.to)
    }

    fn on_vote(
        &mut self,
        region: RegionId,
        voter: NodeId,
        term: Term,
        candidate: NodeId,
    ) -> Result<(), String> {
        self.checks += 1;
        match *self.votes.entry((region, voter, term)).or_insert(candidate) {
            first if first == candidate => Ok(()),
            first => {
                let what =
                    format!("{voter:?} votes for {first:?} and {candidate:?} in term {term}");
                Err(broken("one vote per term", region, &what))
            }
        }
    }

    /// Checks all groups of a store after an event. `can_read` is false if the disk has no
    /// power, so that the log can't be read. `disks` is what all disks should contain, ordered
    /// by store id.
    pub(super) fn on_store<M: Machine>(
        &mut self,
        id: StoreId,
        (store, can_read): (&Store<M>, bool),
        disks: &[&Shadow],
    ) -> Result<(), String> {
        if let Some(halt) = store.halted() {
            return Err(format!("the state machine has halted: {halt}"));
        }
        let may_lag = store.counters().snapshots_taken > 0;
        for region in store.regions() {
            let Some(raw) = store.raw(region) else { continue };
            self.checks += 1;
            // A damaged log can't be read either, and stops its store at the next tick.
            if can_read && raw.has_ready() && !store.has_ready() && store.log_damage().is_none() {
                let what = "Raft has output, but its store does not ask for it";
                return Err(broken("each Ready is handled", region, what));
            }
            self.on_raw(id, region, raw, may_lag, disks)?;
        }
        Ok(())
    }

    fn on_raw(
        &mut self,
        store: StoreId,
        region: RegionId,
        raw: &RawNode,
        may_lag: bool,
        disks: &[&Shadow],
    ) -> Result<(), String> {
        let now = SeenState {
            peer: Some(raw.id()),
            term: raw.term(),
            commit: raw.commit(),
            applied: raw.applied_index(),
            is_leader: raw.role() == RoleKind::Leader,
        };
        let before = match self.seen.get_mut(&(store, region)) {
            Some(seen) => {
                Some(std::mem::replace(seen, now)).filter(|before| before.peer == now.peer)
            }
            None => self.seen.insert((store, region), now),
        };
        if before.is_none() {
            self.stores_of.insert((region, raw.id()), store);
            self.epochs.remove(&(store, region));
        }
        let was_empty = before.is_none_or(|before| before.commit == 0);
        if was_empty && raw.compacted() == SPLIT_START && !self.committed.contains_key(&region) {
            self.on_split(region);
        }
        let (compacted, last) = (raw.compacted().index, raw.last().index);
        // Until a received snapshot is installed, the start of the log is ahead of
        // the applied index.
        let compacted_max = if may_lag { now.commit } else { now.applied };
        if compacted > compacted_max || now.applied > now.commit || now.commit > last {
            let in_order = [compacted, now.applied, now.commit, last];
            let what = format!("these indexes are {in_order:?}");
            return Err(broken("compacted ≤ applied ≤ commit ≤ last", region, &what));
        }
        let begins = SeenState { commit: compacted, ..SeenState::default() };
        let old = before.unwrap_or(begins);
        if before.is_some()
            && (now.term < old.term || now.commit < old.commit || now.applied < old.applied)
        {
            let [old, now] = [old, now].map(|it| [it.term, it.commit, it.applied]);
            let what = format!("they went from {old:?} to {now:?}");
            return Err(broken("term, commit and applied never decrease", region, &what));
        }
        if old.commit < compacted {
            self.on_snapshot(region, raw.compacted())?;
        }
        self.on_forced(region, raw, old.commit.max(compacted), disks)?;
        for index in old.commit.max(compacted) + 1..=now.commit {
            let Some(term) = raw.term_at(index) else {
                let what = format!("entry {index} is committed, but not in the log");
                return Err(broken(STATE_MACHINE_SAFETY, region, &what));
            };
            self.on_commit(region, LogId::new(term, index), now.term, raw.membership(), disks)?;
        }
        if now.is_leader && (!old.is_leader || now.term != old.term) {
            self.on_leader(region, raw)?;
        }
        Ok(())
    }

    /// Checks a snapshot that a store has accepted, and that ends at `last`.
    fn on_snapshot(&mut self, region: RegionId, last: LogId) -> Result<(), String> {
        self.checks += 1;
        let log = self.committed.get(&region).map_or(&[][..], Vec::as_slice);
        let at = usize::try_from(last.index - 1).ok().and_then(|at| log.get(at));
        let what = match at {
            Some(committed) if committed.term == last.term => return Ok(()),
            Some(committed) => format!("at the end of a snapshot, {}", committed.contrast(last)),
            None => format!("a snapshot ends at entry {last}, which isn't committed"),
        };
        Err(broken(STATE_MACHINE_SAFETY, region, &what))
    }

    fn on_commit(
        &mut self,
        region: RegionId,
        id: LogId,
        by: Term,
        members: &Membership,
        disks: &[&Shadow],
    ) -> Result<(), String> {
        self.checks += 1;
        let deciding = deciding(members);
        let log = self.committed.entry(region).or_default();
        let stores_of = &self.stores_of;
        let next = log.len() as u64 + 1;
        if id.index < next {
            let first = log[(id.index - 1) as usize];
            return if first.term == id.term {
                Ok(())
            } else {
                let what = format!("the newly committed {}", first.contrast(id));
                Err(broken(STATE_MACHINE_SAFETY, region, &what))
            };
        }
        if id.index > next {
            let what = format!("entry {id} is committed, but entry {next} never was");
            return Err(broken("entries are committed in order", region, &what));
        }
        let history = self.voters.entry(region).or_default();
        if history.last().is_none_or(|(_, voters)| voters != deciding) {
            history.push((id.index, deciding.to_vec()));
        }
        let is_in_tail = self.tails.get(&region).is_some_and(|end| id <= *end);
        self.tail_entries += u64::from(is_in_tail);

        let disk = |voter: NodeId| {
            let store = stores_of.get(&(region, voter)).map_or(voter.get(), |store| store.0);
            usize::try_from(store - 1).ok().and_then(|at| disks.get(at))
        };
        let has = |voter| disk(voter).is_some_and(|disk| disk.has_had(region, id));
        let last = |voter| Some(disk(voter)?.synced(region)?.last_id());
        // Use the membership known to the first store that considers the entry committed (i.e. the
        // leader).
        for half in [&members.voters.incoming, &members.voters.outgoing] {
            if !half.is_empty() && !is_in_tail {
                check_commit(region, id, half, has, last)?;
            }
        }
        log.push(Committed { term: id.term, by, content: None });
        Ok(())
    }

    fn on_leader(&mut self, region: RegionId, raw: &RawNode) -> Result<(), String> {
        self.checks += 1;
        let (id, term) = (raw.id(), raw.term());
        let first = *self.leaders.entry((region, term)).or_insert(id);
        if first != id {
            let what = format!("{first:?} and {id:?} both lead in term {term}");
            return Err(broken("Election Safety", region, &what));
        }
        // The leader has voted for itself, so it can't have voted for another candidate.
        self.on_vote(region, id, term, id)?;
        // It must have everything that was committed in earlier terms (but we ignore later ones).
        let log = self.committed.get(&region).map_or(&[][..], Vec::as_slice);
        let Some(at) = log.iter().rposition(|committed| committed.by < term) else {
            return Ok(());
        };
        let (index, expected) = (at as u64 + 1, log[at]);
        let found = raw.term_at(index);
        if index <= raw.compacted().index || found == Some(expected.term) {
            return Ok(());
        }
        let has = found.map_or("no such entry".to_owned(), |term| format!("one from term {term}"));
        let committed = format!("entry {index} from term {} is committed", expected.term);
        let what = format!("{committed}, but {id:?} leads term {term} and has {has}");
        Err(broken("Leader Completeness", region, &what))
    }

    /// Checks a task before it is applied.
    pub(super) fn on_task<M: Machine>(
        &mut self,
        store: StoreId,
        task: &Task<M>,
    ) -> Result<(), String> {
        if let Task::Follow { region, event: LogEvent::Removal } = task {
            let peer = self.seen.remove(&(store, *region)).and_then(|seen| seen.peer);
            self.dropped.extend(peer.map(|peer| (*region, peer)));
            return Ok(());
        }
        if let Task::Follow { region, event: LogEvent::Split } = task {
            return self.on_snapshot(*region, SPLIT_START);
        }
        if let Task::Install { region, last, .. } = task {
            return self.on_snapshot(*region, *last);
        }
        let Task::Apply { region, apply } = task else { return Ok(()) };
        apply.entries().iter().try_for_each(|entry| self.check_forced_tail(*region, entry))?;
        let log = self.committed.entry(*region).or_default();
        for entry in apply.entries().iter() {
            self.checks += 1;
            let content = Digest::of(&entry.entry.data);
            let committed = usize::try_from(entry.id.index - 1).ok().and_then(|at| log.get_mut(at));
            let Some(committed) = committed else {
                let what = format!("entry {} is applied, but not committed", entry.id);
                return Err(broken(STATE_MACHINE_SAFETY, *region, &what));
            };
            if committed.content.is_none() {
                self.contents.entry(content).or_default().0 += 1;
                let data = Bytes::copy_from_slice(&entry.entry.data);
                self.applied.push((*region, entry.id, Entry { data, ..entry.entry.clone() }));
            }
            let first = *committed.content.get_or_insert(content);
            if committed.term != entry.id.term || first != content {
                let what = format!("the applied {}", committed.contrast(entry.id));
                return Err(broken(STATE_MACHINE_SAFETY, *region, &what));
            }
        }
        Ok(())
    }

    /// Checks the size of a log. Batches that don't fit into a segment have a larger file, so a
    /// single file may be as large as `longest`.
    pub(super) fn on_space(
        &mut self,
        stats: &WalStats,
        segment_bytes: u64,
        longest: impl FnOnce() -> u64,
    ) -> Result<(), String> {
        self.checks += 1;
        let mut bound = 2 * stats.live_bytes + 3 * segment_bytes;
        if stats.file_bytes > bound {
            bound += longest().saturating_sub(segment_bytes);
        }
        let fits = stats.file_bytes <= bound;
        let rule = "twice its live data plus three segments";
        fits.then_some(())
            .ok_or_else(|| format!("the log takes more than {bound} bytes, {rule}: {stats:?}"))
    }

    /// Checks an entry that was read back from a log. We know that the log is committed
    /// up to `commit`.
    pub(super) fn on_entry(
        &mut self,
        region: RegionId,
        entry: EntryRef<'_>,
        commit: Index,
    ) -> Result<(), String> {
        self.checks += 1;
        let log = self.committed.get(&region).map_or(&[][..], Vec::as_slice);
        let at = usize::try_from(entry.id.index - 1).ok().and_then(|at| log.get(at));
        let Some(committed) = at else {
            let is_later = entry.id.index > commit;
            return is_later
                .then_some(())
                .ok_or_else(|| format!("entry {} was never committed", entry.id));
        };
        let is_it = committed.term == entry.id.term;
        let differs = |first| first != Digest::of(&entry.entry.data);
        if is_it && committed.content.is_some_and(differs) {
            return Err(committed.contrast(entry.id));
        }
        let may_differ = entry.id.index > commit;
        (is_it || may_differ).then_some(()).ok_or_else(|| committed.contrast(entry.id))
    }

    /// Notes the entries that a store has created as a leader, to explain a false answer.
    pub(super) fn on_batch(&mut self, store: StoreId, batch: &Batch) {
        for record in batch.records() {
            let peer = self.seen.get(&(store, record.region)).and_then(|seen| seen.peer);
            for it in record.entries.iter() {
                if self.leaders.get(&(record.region, it.id.term)) == peer.as_ref() {
                    self.proposed.insert((store, Digest::of(&it.entry.data)), it.id);
                }
            }
        }
    }

    /// Says what has become of the entry with a command that a store was given.
    pub(super) fn fate(&self, store: StoreId, region: RegionId, content: u64) -> String {
        let Some(id) = self.proposed.get(&(store, content)) else {
            return format!("Store {store} has written no entry for it");
        };
        let log = self.committed.get(&region).map_or(&[][..], Vec::as_slice);
        let committed = match log.get(id.index as usize - 1) {
            Some(it) => format!("entry {}", LogId::new(it.term, id.index)),
            None => "nothing".to_owned(),
        };
        format!("Store {store} appended it as entry {id}, and {committed} is committed there")
    }

    /// An acknowledged command must have been committed.
    pub(super) fn on_answer(&mut self, content: u64) -> Result<(), String> {
        self.checks += 1;
        let (committed, told) = self.contents.entry(content).or_default();
        *told += 1;
        if *told <= *committed {
            return Ok(());
        }
        Err(format!("a command has more acknowledgements ({told}) than commits ({committed})"))
    }

    pub(super) fn on_regions(
        &mut self,
        store: StoreId,
        regions: &[Arc<Region>],
        are_fixed: bool,
    ) -> Result<(), String> {
        self.checks += 1;
        let mut sorted: Vec<&Region> = regions.iter().map(Arc::as_ref).collect();
        sorted.sort_unstable_by_key(|region| &region.start_key);
        // Otherwise, a stale replica may exist next to those that have replaced it.
        for two in sorted.windows(2).filter(|_| are_fixed) {
            if two[0].end_key.is_empty() || two[0].end_key > two[1].start_key {
                let (other, key) = (two[1].id, two[1].start_key.escape_ascii());
                let what = format!("it overlaps region {other} from the key \"{key}\" on");
                return Err(broken("a key has one region", two[0].id, &what));
            }
        }
        for region in regions {
            let before = self.epochs.insert((store, region.id), region.epoch).unwrap_or_default();
            let now = region.epoch;
            self.on_range(region);
            if now.version < before.version || now.conf_ver < before.conf_ver {
                let what = format!("it went from {before:?} to {now:?}");
                return Err(broken("epochs never decrease", region.id, &what));
            }
            let mut stores: Vec<StoreId> = region.peers.iter().map(|peer| peer.store).collect();
            stores.sort_unstable();
            if stores.windows(2).any(|two| two[0] == two[1]) {
                let what = format!("its peers are on {stores:?}");
                return Err(broken("one peer per store", region.id, &what));
            }
        }
        Ok(())
    }

    fn on_range(&mut self, region: &Region) {
        let Region { id, epoch, end_key, .. } = region;
        let (version, end) = self.ends.entry(*id).or_insert((epoch.version, end_key.clone()));
        if *version < epoch.version {
            if *version > 0 && !end.is_empty() && (end_key.is_empty() || *end_key > *end) {
                self.grown.insert((*id, epoch.version));
            }
            (*version, *end) = (epoch.version, end_key.clone());
        }
    }

    /// Compares the state of a store that has applied everything up to `index` with the others.
    pub(super) fn on_state(
        &mut self,
        store: StoreId,
        region: RegionId,
        index: Index,
        state: u64,
    ) -> Result<(), String> {
        self.checks += 1;
        match *self.states.entry((region, index)).or_insert((state, store)) {
            (first, _) if first == state => Ok(()),
            (_, other) => {
                let what = format!(
                    "after entry {index}, the state differs from the one that store {other} had"
                );
                Err(broken("the same entries give the same state", region, &what))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_more_acknowledgements_than_commits() {
        let mut oracles = Oracles::default();
        assert!(oracles.on_answer(7).is_err(), "nothing was committed");
        oracles.contents.insert(8, (2, 0));
        assert_eq!([(); 3].map(|()| oracles.on_answer(8).is_ok()), [true, true, false]);
    }

    #[test]
    fn a_violation_names_its_region_its_rule_and_its_entry() {
        let (mut oracles, region) = (Oracles::default(), RegionId(7));
        let mut commit = |term| {
            oracles.on_commit(region, LogId::new(term, 1), term, &Membership::default(), &[])
        };
        assert_eq!(commit(2), Ok(()));
        assert_eq!(
            commit(3).unwrap_err(),
            "region 7 breaks a rule (State Machine Safety): the newly committed entry 1@3 takes \
             the place of 1@2, which was committed in term 2"
        );
    }

    /// Figure 8 (c) and (e): n1, n2 and n3 have entry 2@2, and the log of n5 ends in term 3.
    #[test]
    fn a_commit_fails_if_a_voter_without_it_has_a_log_that_can_win() {
        let commit = |logs: [&[Term]; 5]| {
            let disks = logs.map(Shadow::with_log);
            let mut members = Membership::default();
            members.voters.incoming = (1..=5).filter_map(NodeId::new).collect();
            let mut oracles = Oracles::default();
            oracles.on_restore(LogId::new(1, 1));
            oracles.on_commit(RegionId::FIRST, LogId::new(2, 2), 4, &members, &disks.each_ref())
        };
        let why = commit([&[1, 2, 4], &[1, 2], &[1, 2], &[1], &[1, 3]]).unwrap_err();
        assert!(why.contains("[n2, n3, n4, n5] can elect n5, whose log ends with 2@3"), "{why}");
        assert_eq!(commit([&[1, 2, 4], &[1, 2, 4], &[1, 2, 4], &[1], &[1, 3]]), Ok(()));
        assert_eq!(commit([&[1, 2, 4], &[1, 2], &[1, 2], &[1], &[1, 1, 1]]), Ok(()));
    }

    #[test]
    fn overlapping_and_outdated_regions_are_detected() {
        let store = StoreId(1);
        let whole = Region::first(&[StoreId(1), StoreId(2)]);
        let part = |id, start: &str, end: &str| {
            let (start_key, end_key) = (start.to_owned().into(), end.to_owned().into());
            Arc::new(Region { id: RegionId(id), start_key, end_key, ..whole.clone() })
        };
        let judge = |regions: &[Arc<Region>]| Oracles::default().on_regions(store, regions, true);
        assert_eq!(judge(&[part(2, "m", ""), part(1, "", "m")]), Ok(()));
        assert!(judge(&[part(2, "l", ""), part(1, "", "m")]).is_err());
        assert!(judge(&[part(1, "", ""), part(2, "m", "n")]).is_err());
        let mut twice = whole.clone();
        twice.peers[1].store = StoreId(1);
        assert!(judge(&[twice.into()]).is_err());

        let mut oracles = Oracles::default();
        let mut newer = whole.clone();
        newer.epoch.version += 1;
        assert_eq!(oracles.on_regions(store, &[newer.into()], true), Ok(()));
        let whole = [Arc::new(whole)];
        assert!(oracles.on_regions(store, &whole, true).is_err());
        oracles.restarted(store);
        assert_eq!(oracles.on_regions(store, &whole, true), Ok(()), "a restart may go back");
    }
}
