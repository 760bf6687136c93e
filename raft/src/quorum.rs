//! Majorities and joint quorums (§6, T§4.3).
//!
//! A decision normally requires a majority of the voters. During the transition from one set of
//! voters to another, it takes a majority of both. Elections, commits, reads and check-quorum all
//! come down to two functions:
//!
//! * [`Joint::committed`] returns the highest index that a quorum has reached.
//! * [`Joint::vote_result`] counts votes.
//!
//! Zero voters agree with everything. Normal configurations therefore need no special treatment:
//! their second half is just empty.

use crate::types::{Index, NodeId};

/// The state of a vote. Often, it's decided before all votes are in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VoteResult {
    /// Depends on the missing votes.
    Pending,
    /// Lost, regardless of any missing votes.
    Lost,
    Won,
}

/// A set of voters, more than half of which must agree.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Majority(Box<[NodeId]>);

/// Calculating the commit index of a larger group takes an allocation.
const STACK_VOTERS: usize = 7;

impl Majority {
    #[must_use]
    pub fn voters(&self) -> &[NodeId] {
        &self.0
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[must_use]
    pub fn contains(&self, id: NodeId) -> bool {
        // Faster than a binary search with this few voters.
        self.0.contains(&id)
    }

    /// Returns false if it is already a voter.
    pub fn insert(&mut self, id: NodeId) -> bool {
        match self.0.binary_search(&id) {
            Ok(_) => false,
            Err(at) => {
                let mut ids = std::mem::take(&mut self.0).into_vec();
                ids.insert(at, id);
                self.0 = ids.into();
                true
            }
        }
    }

    /// Returns false if there is no such voter.
    pub fn remove(&mut self, id: NodeId) -> bool {
        match self.0.binary_search(&id) {
            Ok(at) => {
                let mut ids = std::mem::take(&mut self.0).into_vec();
                ids.remove(at);
                self.0 = ids.into();
                true
            }
            Err(_) => false,
        }
    }

    /// Returns the highest index that a majority has reached, or [`Index::MAX`] without any voters.
    /// `reached` returns the index of a voter, or 0 if unknown.
    #[must_use]
    #[inline]
    pub fn committed(&self, reached: impl Fn(NodeId) -> Index) -> Index {
        match *self.0 {
            [] => Index::MAX,
            // No need to sort three voters.
            [a, b, c] => {
                let (a, b, c) = (reached(a), reached(b), reached(c));
                a.min(b).max(a.max(b).min(c))
            }
            _ => self.committed_by_sorting(reached),
        }
    }

    #[inline(never)]
    fn committed_by_sorting(&self, reached: impl Fn(NodeId) -> Index) -> Index {
        let n = self.0.len();
        let mut stack = [0; STACK_VOTERS];
        let mut heap;
        let all: &mut [Index] = if n <= STACK_VOTERS {
            &mut stack[..n]
        } else {
            heap = vec![0; n];
            &mut heap
        };
        for (slot, id) in all.iter_mut().zip(&*self.0) {
            *slot = reached(*id);
        }
        // In ascending order, the voters from this position on are a majority, and all of them have
        // reached its index.
        all.sort_unstable();
        all[n - (n / 2 + 1)]
    }

    /// Counts the votes, where `vote` returns `None` for those still missing.
    #[must_use]
    pub fn vote_result(&self, vote: impl Fn(NodeId) -> Option<bool>) -> VoteResult {
        if self.0.is_empty() { VoteResult::Won } else { count_votes(&self.0, vote) }
    }
}

/// Decides an election among one or more `voters` (§5.2).
fn count_votes(voters: &[NodeId], vote: impl Fn(NodeId) -> Option<bool>) -> VoteResult {
    let (mut yes, mut missing) = (0, 0);
    for id in voters {
        match vote(*id) {
            Some(true) => yes += 1,
            Some(false) => {}
            None => missing += 1,
        }
    }

    let quorum = voters.len() / 2 + 1;
    if yes >= quorum {
        VoteResult::Won
    } else if yes + missing >= quorum {
        VoteResult::Pending
    } else {
        VoteResult::Lost
    }
}

impl FromIterator<NodeId> for Majority {
    fn from_iter<I: IntoIterator<Item = NodeId>>(ids: I) -> Majority {
        let mut ids: Vec<NodeId> = ids.into_iter().collect();
        ids.sort_unstable();
        ids.dedup();
        Majority(ids.into())
    }
}

/// Two sets of voters that both need to agree (§6), the outgoing one being empty except
/// in a joint configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Joint {
    /// The new voters, or simply all of them outside a joint configuration.
    pub incoming: Majority,
    pub outgoing: Majority,
}

impl Joint {
    /// Returns all voters in ascending order, without duplicates.
    pub fn voters(&self) -> impl Iterator<Item = NodeId> {
        let (mut a, mut b) = (self.incoming.voters(), self.outgoing.voters());
        std::iter::from_fn(move || {
            let id = match (a.first(), b.first()) {
                (Some(&x), Some(&y)) => x.min(y),
                (Some(&x), None) | (None, Some(&x)) => x,
                (None, None) => return None,
            };
            a = a.strip_prefix(&[id]).unwrap_or(a);
            b = b.strip_prefix(&[id]).unwrap_or(b);
            Some(id)
        })
    }

    /// Returns true if `id` votes in either half.
    #[must_use]
    pub fn contains(&self, id: NodeId) -> bool {
        self.incoming.contains(id) || self.outgoing.contains(id)
    }

    /// Returns the highest index that a quorum has reached, see [`Majority::committed`].
    #[must_use]
    pub fn committed(&self, reached: impl Fn(NodeId) -> Index) -> Index {
        self.incoming.committed(&reached).min(self.outgoing.committed(&reached))
    }

    /// Counts the votes, see [`Majority::vote_result`].
    #[must_use]
    pub fn vote_result(&self, vote: impl Fn(NodeId) -> Option<bool>) -> VoteResult {
        joint_result(self.incoming.vote_result(&vote), self.outgoing.vote_result(&vote))
    }
}

/// Decides an election from its state in each set of voters (§6).
fn joint_result(incoming: VoteResult, outgoing: VoteResult) -> VoteResult {
    match (incoming, outgoing) {
        (VoteResult::Won, VoteResult::Won) => VoteResult::Won,
        (VoteResult::Lost, _) | (_, VoteResult::Lost) => VoteResult::Lost,
        _ => VoteResult::Pending,
    }
}

#[cfg(test)]
mod tests;
