//! Tells the application why a server can't go on.
//!
//! Some trouble belongs to no call, so no call can return it as an error. The server notes it where
//! it arises, and keeps trying.

use std::fmt;

use crate::error::StorageError;
use crate::state::Role;
use crate::step::Raft;
use crate::types::{Index, NodeId};

/// Something that holds a server up, and that only the application can remove. See
/// [`RawNode::obstacles`](crate::RawNode::obstacles).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Obstacle {
    /// The server has started without members. It replicates and votes, but doesn't campaign until
    /// it [learns them, or restarts with them](crate#joining-and-restarting).
    MembersUnknown,
    /// The server isn't among its own voters or learners, and has no leader although it has run for an
    /// election timeout. A founder must list itself, and any other server must be added by the group.
    NotAMember,
    /// The storage has failed to return the entry at `index`, or a snapshot in its place. The server
    /// retries after each tick, or if it was for a `follower`, when that answers a heartbeat.
    #[non_exhaustive]
    ReadFailed { index: Index, follower: Option<NodeId>, error: String },
    /// The `follower` needs a snapshot. The storage has none, or one that ends before the log
    /// starts, or one from before the follower joined. Save a new one. One from before the join is
    /// still sent. Once it has arrived, it is repeated after pauses that double from 16 to 1,024
    /// election timeouts.
    ///
    /// The leader only looks again when the follower answers, so this stays while that is down.
    /// Don't save another if your snapshot has the follower, and reaches the start of the log.
    #[non_exhaustive]
    SnapshotNeeded { follower: NodeId },
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Obstacle::MembersUnknown => f.write_str(
                "this server can't campaign, because it doesn't know the members; store them, \
                 e.g. with MemStorage::set_members, and restart it",
            ),
            Obstacle::NotAMember => f.write_str(
                "this server isn't among its own voters or learners; a founder must list itself as \
                 a member, and the leader must add any other server",
            ),
            Obstacle::ReadFailed { index, follower: None, error } => {
                write!(f, "cannot read entry {index} to apply it: {error}")
            }
            Obstacle::ReadFailed { index, follower: Some(id), error } => {
                write!(f, "cannot read what server {id} needs from index {index} on: {error}")
            }
            Obstacle::SnapshotNeeded { follower } => {
                write!(f, "no snapshot is recent enough for server {follower}; save a new one")
            }
        }
    }
}

/// The last entry that couldn't be passed to the state machine or to a follower, and the reason.
/// It stops counting once the receiver has that entry, so the fast paths needn't clear it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Blocked(Option<Box<(Index, Cause)>>);

#[derive(Clone, Debug)]
enum Cause {
    Error(String),
    NoSnapshot { offer: Option<Offer> },
}

/// A snapshot that a follower was sent, although it is from before that follower joined.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Offer {
    /// The snapshot's last index, or `None` once it may be sent again.
    pub(crate) index: Option<Index>,
    /// The tick at which the follower turned out to still need a snapshot.
    failed_at: Option<u64>,
    repeats: u32,
}

/// The first pause before an [`Offer`] is repeated, in election timeouts, and how often it doubles.
const OFFER_PAUSE_TIMEOUTS: u64 = 16;
const OFFER_DOUBLINGS_MAX: u32 = 6;

impl Blocked {
    #[cold]
    pub(crate) fn by_error(index: Index, error: &StorageError) -> Blocked {
        match error {
            StorageError::Later => Blocked(None),
            _ => Blocked(Some(Box::new((index, Cause::Error(error.to_string()))))),
        }
    }

    pub(crate) fn by_snapshot(index: Index, offer: Option<Offer>) -> Blocked {
        Blocked(Some(Box::new((index, Cause::NoSnapshot { offer }))))
    }

    /// Forgets which useless snapshot was sent, and returns that offer.
    pub(crate) fn take_offer(&mut self) -> Option<Offer> {
        let (_, Cause::NoSnapshot { offer }) = self.0.as_deref_mut()? else { return None };
        offer.take()
    }

    /// Allows an offer to be repeated if its pause is over. The pause grows, because a transfer is
    /// expensive, and only helps if the application renews the snapshot.
    pub(crate) fn expire_offer(&mut self, now: u64, election_ticks: u32) {
        let Some((_, Cause::NoSnapshot { offer: Some(offer) })) = self.0.as_deref_mut() else {
            return;
        };

        let pause = (OFFER_PAUSE_TIMEOUTS << offer.repeats) * u64::from(election_ticks);
        if offer.index.is_some() && now - *offer.failed_at.get_or_insert(now) >= pause {
            let repeats = OFFER_DOUBLINGS_MAX.min(offer.repeats + 1);
            *offer = Offer { index: None, failed_at: None, repeats };
        }
    }

    /// Returns whether this holds up a receiver that has the entries up to `reached`.
    pub(crate) fn is_after(&self, reached: Index) -> bool {
        self.0.as_deref().is_some_and(|(index, _)| *index > reached)
    }

    fn obstacle(&self, follower: Option<NodeId>, reached: Index) -> Option<Obstacle> {
        let (index, cause) = self.0.as_deref().filter(|_| self.is_after(reached))?.clone();
        match cause {
            Cause::Error(error) => Some(Obstacle::ReadFailed { index, follower, error }),
            Cause::NoSnapshot { .. } => {
                follower.map(|follower| Obstacle::SnapshotNeeded { follower })
            }
        }
    }
}

impl Raft {
    pub(crate) fn obstacles(&self) -> Vec<Obstacle> {
        let Raft { server, role } = self;
        let mut found = Vec::new();
        // Entry 1 may be about to add the first member.
        let may_learn = server.log.applied == 0 && server.log.committed > 0;
        if !server.membership.is_known() && !may_learn {
            found.push(Obstacle::MembersUnknown);
        }
        // A joining server is no member either, but a leader soon adds it.
        let has_waited = server.clock.now >= server.config.election_ticks.into();
        let is_outside =
            server.membership.is_known() && !server.membership.contains(server.config.id);
        if is_outside && has_waited && self.soft_state().leader.is_none() {
            found.push(Obstacle::NotAMember);
        }
        found.extend(server.log.blocked.obstacle(None, server.log.applying));
        if let Role::Leader(leader) = role {
            for (id, pr) in leader.progress.iter() {
                found.extend(pr.blocked.obstacle(Some(id), pr.matched));
            }
        }
        found
    }
}
