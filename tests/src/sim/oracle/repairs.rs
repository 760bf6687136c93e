//! Checks 24, 27 and 28: a repair may replace the end of a region's history, within limits.

use kv_db::command::summary::{StepSummary, is_admin};
use raft::{Entry, EntryKind, EntryRef, Index, LogId, NodeId, RawNode};
use raftstore::command::{Command, CommandKind};
use raftstore::store::repair::Repair;
use raftstore::store::tail::TailOrder;
use raftstore::{RegionId, StoreId};

use super::{Committed, Oracles, broken, deciding};
use crate::sim::shadow::Shadow;

/// A region that a repair has continued.
#[derive(Clone, Debug)]
pub(crate) struct Repaired {
    pub(crate) region: RegionId,
    /// If it has lost a committed entry: the stores that could vote when that was committed, and those
    /// that the survivor took for the voters. Of a joint configuration, the outgoing half counts.
    /// A voter without a replica is `None`.
    pub(crate) lost_among: Option<[Vec<Option<StoreId>>; 2]>,
    /// It has kept an entry that a later leader never committed, and whose client may thus have a refusal.
    pub(crate) has_missed_election: bool,
}

impl Oracles {
    pub(in crate::sim) fn on_repair(&mut self, order: &Repair) {
        if let Repair::Force(force) = order {
            self.forced.insert((force.region, force.term));
        }
    }

    pub(in crate::sim) fn on_tail_order(&mut self, order: &TailOrder) {
        if let TailOrder::Commit(region, end) = order {
            self.tails.insert(*region, *end);
        }
    }

    /// Lets a replica's log replace the history, if it has just committed the entries of a repair.
    /// Its commit index was `before` until then.
    pub(super) fn on_forced(
        &mut self,
        region: RegionId,
        raw: &RawNode,
        before: Index,
        disks: &[&Shadow],
    ) -> Result<(), String> {
        let id_at = |index| Some(LogId::new(raw.term_at(index)?, index));
        let is_forced = |id: &LogId| self.forced.contains(&(region, id.term));
        let log = self.committed.get(&region).map_or(&[][..], Vec::as_slice);
        let is_new =
            |id: &LogId| log.get(id.index as usize - 1).is_none_or(|it| it.term != id.term);
        let Some(end) = id_at(raw.commit()).filter(|id| is_forced(id) && is_new(id)) else {
            return Ok(());
        };

        let ids = Vec::from_iter((before + 1..=end.index).filter_map(id_at));
        let new = &ids[ids.iter().position(is_new).unwrap_or(0)..];
        let first = new.first().copied().unwrap_or(end);
        let at = first.index as usize - 1;
        if log[at - 1].term != end.term {
            let lost = log.get(at).map(|it| LogId::new(it.term, first.index));
            self.check_replaced(region, first.index, end)?;
            lost.map_or(Ok(()), |lost| self.check_dropped(region, lost, before, disks))?;

            let is_later = |&(of, term): &(RegionId, _)| of == region && term > first.term;
            let has_missed_election = first.term < end.term && self.leaders.keys().any(is_later);
            let lost_among = self.rewind(region, first.index, deciding(raw.membership()));
            let lost_among = lost_among.filter(|_| lost.is_some());
            self.repaired.push(Repaired { region, lost_among, has_missed_election });

            let tail = ids.iter().filter(|id| id.term < end.term);
            self.forced_tails.extend(tail.map(|id| (region, *id)));
        }

        let log = self.committed.entry(region).or_default();
        log.truncate(at);
        log.extend(new.iter().map(|id| Committed { term: id.term, by: end.term, content: None }));
        Ok(())
    }

    /// Returns the number of entries that repairs have kept although the lost stores were a majority.
    pub(crate) fn forced_tail_entries(&self) -> u64 {
        self.forced_tails.len() as u64
    }

    /// Checks an entry that is about to be applied.
    pub(super) fn check_forced_tail(
        &self,
        region: RegionId,
        it: EntryRef<'_>,
    ) -> Result<(), String> {
        if !self.forced_tails.contains(&(region, it.id)) {
            return Ok(());
        }

        // A store also probes its disk with a step that forgets nothing.
        let is_probe = |step: &StepSummary| step.to_string().starts_with("forget");
        let what = match request_or_step(it.entry).and_then(StepSummary::of) {
            _ if it.entry.kind != EntryKind::Normal => "changes the members".to_owned(),
            Some(step) if !is_probe(&step) => format!("is the step \"{step}\""),
            _ => return Ok(()),
        };
        Err(broken(
            "a repair decides nothing by a tail",
            region,
            &format!("entry {} {what}", it.id),
        ))
    }

    /// Checks that no running store has committed an entry from `index` on, before the repair.
    fn check_replaced(&self, region: RegionId, index: Index, end: LogId) -> Result<(), String> {
        let mut others = self.seen.iter().filter(|(key, it)| key.1 == region && it.term < end.term);
        let Some(((store, _), _)) = others.find(|(_, it)| it.commit >= index) else {
            return Ok(());
        };
        let what = format!("it replaces entry {index}, which store {store} has committed");
        Err(broken("a repair keeps what survivors have committed", region, &what))
    }

    /// Checks the first committed entry that a repair loses. The chosen survivor had committed up to `commit`.
    fn check_dropped(
        &self,
        region: RegionId,
        lost: LogId,
        commit: Index,
        disks: &[&Shadow],
    ) -> Result<(), String> {
        let entry = self.applied.iter().rfind(|(of, id, _)| (*of, *id) == (region, lost));
        let body = entry.and_then(|(.., entry)| request_or_step(entry));
        if body.is_none_or(|body| is_admin(body) || StepSummary::of(body).is_some()) {
            return Ok(());
        }

        let best = self.seen.iter().filter(|(key, it)| key.1 == region && it.commit >= commit);
        let has_it = |store: &StoreId| disks[store.0 as usize - 1].has_had(region, lost);
        let Some(store) = best.map(|(key, _)| key.0).find(has_it) else { return Ok(()) };
        let what = format!("it drops entry {lost}, which store {store} has");
        Err(broken("a repair keeps the requests that it has", region, &what))
    }

    /// Forgets what is known from `index` on, and returns the voters for [`Repaired::lost_among`].
    fn rewind(
        &mut self,
        region: RegionId,
        index: Index,
        voters: &[NodeId],
    ) -> Option<[Vec<Option<StoreId>>; 2]> {
        self.states.retain(|key, _| key.0 != region || key.1 < index);
        let history = self.voters.entry(region).or_default();
        history.retain(|(from, _)| *from <= index);

        let store = |key| self.stores_of.get(&key).filter(|_| !self.dropped.contains(&key));
        let stores =
            |voters: &[NodeId]| voters.iter().map(|it| store((region, *it)).copied()).collect();
        history.last().map(|(_, then)| [stores(then), stores(voters)])
    }
}

/// Returns the body of an entry for the state machine.
fn request_or_step(entry: &Entry) -> Option<&[u8]> {
    let command = Command::decode(&entry.data).ok().filter(|_| entry.kind == EntryKind::Normal)?;
    (command.kind == CommandKind::Application).then_some(command.body)
}
