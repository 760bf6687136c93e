//! Replaces a leader whose store has failed, without waiting for an election timeout.
//!
//! The voters forget the leader when the transport reports that its store is
//! [gone](crate::transport::Receiver::gone). Quiet ones also do when that store falls
//! [silent](crate::store::liveness), since their own timers haven't even started. They then campaign
//! in the order of their ids, one per tick, so that they don't split the vote:
//!
//! ```text
//!            gone   tick 1   tick 2   tick 3   tick 4
//!  voter 2    ●       ●                 ●
//!  voter 3                     ●                 ●
//! ```
//!
//! The first voter begins with two turns. One may come before the others have noticed anything, and
//! its next tick may follow at once. A voter with a shorter log loses its pre-vote, and the next wins.
//!
//! **An answer to a pre-vote waits for the disk.** If its sender campaigned meanwhile, both would win
//! their pre-votes when the sync ends, and split the vote. So a voter takes no turn while its log isn't
//! synced, and none after it has supported another voter.
//!
//! **The leader may be alive**, so a turn is only a pre-vote (T§9.6). Voters that still hear the leader
//! ignore it (T§4.2.3). With leases, the voters have promised to wait, so nothing changes.

use raft::quorum::VoteResult;
use raft::{Body, Message, NodeId, Term};

use super::Group;
use crate::machine::Machine;
use crate::region::StoreId;
use crate::store::Outgoing;
use crate::store::liveness::Liveness;

/// After this many rounds of turns, the cause is more likely the network, and Raft's timers decide.
const ROUNDS: usize = 2;

/// How far a follower is from replacing its leader. Each message of the leader starts this over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Succession {
    /// Only the election timer can depose the leader.
    Timer,
    /// The turns begin if the leader's store isn't live.
    Liveness,
    Turns {
        leader: NodeId,
        term: Term,
        ticks: usize,
    },
}

impl<M: Machine> Group<M> {
    /// Expects no further message from this store, if it is the leader's.
    pub(crate) fn doubt(&mut self, store: StoreId) {
        if self.leader_store() == Some(store) {
            self.succession = Succession::Liveness;
        }
    }

    /// Returns whether this follower must be told if the leader's store fails.
    pub(crate) fn relies_on_liveness(&self) -> bool {
        self.succession == Succession::Liveness
    }

    /// Forgets the leader and begins the turns, if its store has failed.
    pub(crate) fn begin_succession(&mut self, now: u64, liveness: &Liveness, out: &mut Outgoing) {
        let has_failed = self.leader_store().is_some_and(|store| !liveness.is_live(store));
        // A learner has no turn, and its vote isn't needed.
        let is_voter = self.raw.membership().is_voter(self.raw.id());
        let is_due = self.relies_on_liveness() && has_failed && is_voter;
        let Some(leader) = self.raw.leader().filter(|_| is_due) else { return };

        // A quiet leader that is alive after all must resume its heartbeats.
        self.resume(now, out);
        self.raw.forget_leader();
        self.succession = Succession::Turns { leader, term: self.raw.term(), ticks: 0 };
        self.take_turn(liveness);
    }

    /// Ends the turns if this voter is about to grant a pre-vote.
    pub(super) fn give_way(&mut self, message: &Message) {
        if let Body::RequestVote { pre: true, last, .. } = message.body
            && matches!(self.succession, Succession::Turns { term, .. } if term < message.term)
            && last >= self.raw.last()
        {
            self.succession = Succession::Timer;
        }
    }

    /// Campaigns if it's this voter's turn.
    pub(crate) fn take_turn(&mut self, liveness: &Liveness) {
        let Succession::Turns { leader, term, ticks } = self.succession else { return };
        let voters = &self.raw.membership().voters;
        let heirs: Vec<NodeId> = voters.voters().filter(|id| *id != leader).collect();
        let turn = ticks.saturating_sub(1);

        // Once an election has begun, a further campaign would disturb it.
        let is_open = self.raw.leader().is_none() && self.raw.term() == term;
        // If a majority seems to fail at once, it's the network. Its links will return one by one, so
        // a voter could win a pre-vote, depose the leader, and then lose the election.
        let remains = |id| Some(!self.store_of(id).is_some_and(|it| liveness.has_just_failed(it)));
        let has_quorum = voters.vote_result(remains) == VoteResult::Won;
        if !is_open || !has_quorum || turn >= ROUNDS * heirs.len() {
            return self.succession = Succession::Timer;
        }

        if self.raw.status().stable < self.raw.last().index {
            return;
        }
        self.succession = Succession::Turns { leader, term, ticks: ticks + 1 };
        if heirs[turn % heirs.len()] == self.raw.id() {
            self.raw.campaign();
        }
    }
}
