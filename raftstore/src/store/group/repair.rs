//! Carries out the orders of a repair.

use raft::{Body, ConfChange, ConfChangeKind, LogId, Message, NodeId};

use super::Group;
use crate::machine::Machine;
use crate::region::{MemberStep, OF_REPAIR, StoreId};
use crate::store::repair::Force;
use crate::store::tail::Tail;

impl<M: Machine> Group<M> {
    /// Raises the commit index with the hint in a made-up pre-vote, which changes nothing else.
    pub(crate) fn commit_tail(&mut self, commit: LogId) {
        let from = NodeId::new(u64::MAX).expect("not zero");
        let body = Body::RequestVote { pre: true, last: LogId::ZERO, transfer: false, commit };

        self.wake();
        // This fails on a replica that has no term yet, and thus no entries.
        let _ = self.raw.step(Message { from, to: self.raw.id(), term: self.raw.term(), body });
    }

    pub(crate) fn force(&mut self, force: &Force, tail: &Tail) {
        let (own, id, commit) = (tail.store, self.region.id, self.raw.commit());
        let kept = commit + tail.plain;
        let message = force.message(&self.region, &self.raw, kept);
        let Some(message) = message.filter(|_| self.applied == commit) else { return };

        self.wake();
        let stepped = self.check(own, &message);
        match stepped.and_then(|()| self.raw.step(message).map_err(|why| why.to_string())) {
            Ok(()) => log::warn!(
                "region {id}: repaired on store {own}. Any entries after {kept} are lost"
            ),
            Err(why) => log::error!("region {id}: cannot be repaired on store {own}: {why}"),
        }
    }

    pub(crate) fn expel(&mut self, now: u64, store: StoreId) {
        let Some(peer) = self.region.peer_on(store) else { return };
        if self.is_leader() && self.region.conf.voters_outgoing.is_empty() {
            let change = ConfChange::single(ConfChangeKind::RemoveNode, peer.id);
            let step = MemberStep::Change(ConfChange { context: OF_REPAIR, ..change });
            self.members.wish(step, now + 2 * self.watch_ticks.0);
        }
    }
}
