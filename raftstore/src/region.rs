//! Regions determine the stores for each key.
//!
//! # How stores join and leave
//!
//! Each region has two lists of stores: [`Region::peers`] is the desired state, and
//! [`Region::conf`] is the current Raft configuration. Operators change the former
//! ([`StoreChange`]), and the leader proposes membership changes until the latter matches (`plan`).
//! There's no other state, so a new leader can take over at any point.
//!
//! ```text
//! step                                     peers                voters            learners
//! JOIN 4, REMOVE 3                         1 2 3 4, 3 leaving   1 2 3
//! AddLearner(4)                                                 1 2 3             4
//! 4 has caught up: Add(4), AddLearner(3)                        1 2 4 and 1 2 3
//! the joint configuration ends                                  1 2 4             3
//! Remove(3)                                1 2 4                1 2 4
//! ```
//!
//! # Versions
//!
//! New releases may change the format of log entries and messages, but can't use it before all
//! stores support it. Stores exchange their versions when they connect, and the leader raises
//! [`Region::version`] through the log once every store is ready. Older stores are refused from
//! then on, since they couldn't read the new format.
//!
//! Store ids are never reused. If an id is below [`Region::next_store`] but not in the list, its
//! store was removed, and all others refuse to talk to it (M12, K7).

mod plan;

use std::fmt;

use raft::{ConfChange, ConfChangeError, ConfState, Membership, NodeId};

use crate::codec::{self, CodecError, Reader};
pub(crate) use plan::{Health, MemberStep, awaited, next_step};

/// A region has its own Raft group.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RegionId(pub u64);

impl RegionId {
    /// The only region of a new cluster. Contains all keys.
    pub const FIRST: RegionId = RegionId(1);
}

impl fmt::Display for RegionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Debug for RegionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "r{}", self.0)
    }
}

/// A store is a data directory, and its id never changes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StoreId(pub u64);

impl fmt::Display for StoreId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Debug for StoreId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "s{}", self.0)
    }
}

/// Incremented when the region changes, to detect outdated requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Epoch {
    /// Incremented when the region's key range changes.
    pub version: u64,
    /// Increases when a member is added or removed.
    pub conf_ver: u64,
}

/// A store with a replica of a region, now or in the future.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Peer {
    /// The id of the member. Never reused.
    pub id: NodeId,
    pub store: StoreId,
    /// Empty for founding members, since they get their peers' addresses on startup.
    pub address: String,
    /// The number of this store's first start ([`crate::identity`]), or 0 for founding members.
    pub start: u64,
    pub is_leaving: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Region {
    pub id: RegionId,
    /// Inclusive, or empty if unbounded.
    pub start_key: Vec<u8>,
    /// Exclusive, or empty if unbounded.
    pub end_key: Vec<u8>,
    pub epoch: Epoch,
    /// All stores that should have a replica, ordered by id.
    pub peers: Vec<Peer>,
    pub conf: ConfState,
    /// The desired number of voters. Any further stores are learners, and can replace a
    /// voter if necessary.
    pub replicas: u64,
    pub next_store: u64,
    /// The latest format that all stores support ([`VERSION`]), or 0 before the first election.
    pub version: u32,
}

/// Increase this when the format of messages or log entries changes.
pub const VERSION: u32 = 3;

/// Added state checks ([`crate::command::StateCheck`]).
pub(crate) const STATE_CHECK_VERSION: u32 = 2;

/// Added the sender's disk space to messages
/// ([`PeerMessage::room`](crate::codec::message::PeerMessage)).
pub(crate) const ROOM_VERSION: u32 = 3;

/// The oldest version that can still be read.
pub const OLDEST_VERSION: u32 = 1;

pub const STORES_MAX: usize = 32;

pub(crate) const ADDRESS_BYTES_MAX: usize = 300;

/// A change to the list of stores.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreChange {
    /// Adds a store. Repeating the same request always returns the same id.
    Join {
        /// The number that the store has chosen for its first start.
        start: u64,
        address: String,
        /// The store to be replaced by this one (if any).
        replaces: Option<StoreId>,
    },
    /// Removes a store, if necessary after a replacement has caught up.
    Leave(StoreId),
    /// Don't remove this store after all.
    Keep(StoreId),
    Replicas(u64),
    /// Makes this store the leader.
    Lead(StoreId),
    /// All stores support this version.
    Version(u32),
    /// Doesn't change anything, but returns the stores as seen by the leader.
    List,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum StoreChangeError {
    #[error("no store {0}")]
    Unknown(u64),
    #[error(
        "only {left} stores would be left for {replicas} replicas; add a store first, or lower replicas"
    )]
    TooFew { left: u64, replicas: u64 },
    #[error("a cluster has at most {STORES_MAX} stores")]
    TooMany,
    #[error("store {0} is not a voter, so it cannot become the leader")]
    NoVoter(u64),
}

impl Region {
    /// Returns the first region of a cluster: all keys, and a vote for every store. Panics if a
    /// store id is 0.
    #[must_use]
    pub fn first(stores: &[StoreId]) -> Region {
        let peers: Vec<Peer> = stores.iter().map(|&store| Peer::new(store)).collect();
        Region {
            id: RegionId::FIRST,
            start_key: Vec::new(),
            end_key: Vec::new(),
            epoch: Epoch { version: 1, conf_ver: 1 },
            conf: ConfState::of_voters(peers.iter().map(|peer| peer.id)),
            replicas: stores.len() as u64,
            next_store: stores.iter().map(|store| store.0 + 1).max().unwrap_or(1),
            version: 0,
            peers,
        }
    }

    /// Returns the same region for a new cluster, founded by the given stores.
    #[must_use]
    pub fn with_founders(&self, stores: &[StoreId]) -> Region {
        let Region { id, start_key, end_key, mut epoch, version, .. } = self.clone();
        epoch.conf_ver += 1;
        Region { id, start_key, end_key, epoch, version, ..Region::first(stores) }
    }

    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        key >= self.start_key.as_slice()
            && (self.end_key.is_empty() || key < self.end_key.as_slice())
    }

    #[must_use]
    pub fn peer_on(&self, store: StoreId) -> Option<&Peer> {
        self.peers.iter().find(|p| p.store == store)
    }

    #[must_use]
    pub fn peer(&self, id: NodeId) -> Option<&Peer> {
        self.peers.iter().find(|p| p.id == id)
    }

    /// Returns true if the store is a member, either as a voter or as a learner.
    #[must_use]
    pub fn has_member_on(&self, store: StoreId) -> bool {
        let ConfState { voters, voters_outgoing, learners, .. } = &self.conf;
        let is_in = |id| [voters, voters_outgoing, learners].iter().any(|list| list.contains(&id));
        self.peer_on(store).is_some_and(|peer| is_in(peer.id))
    }

    /// Returns the stores with a vote.
    pub fn voters(&self) -> impl Iterator<Item = StoreId> {
        let votes = |id| self.conf.voters.contains(&id) || self.conf.voters_outgoing.contains(&id);
        self.peers.iter().filter(move |peer| votes(peer.id)).map(|peer| peer.store)
    }

    #[must_use]
    pub fn has_left(&self, store: StoreId) -> bool {
        store.0 < self.next_store && self.peer_on(store).is_none()
    }

    /// Applies a change to the list of stores. If this adds a store, returns its id,
    /// and 0 otherwise.
    pub fn change_stores(&mut self, change: &StoreChange) -> Result<u64, StoreChangeError> {
        let place = |store: StoreId| {
            let place = self.peers.iter().position(|peer| peer.store == store);
            place.ok_or(StoreChangeError::Unknown(store.0))
        };
        let staying = self.peers.iter().filter(|peer| !peer.is_leaving).count() as u64;
        let check = |left: u64, replicas: u64| match left < replicas.max(1) {
            true => Err(StoreChangeError::TooFew { left, replicas }),
            false => Ok(()),
        };
        match change {
            StoreChange::Join { start, address, replaces } => {
                if let Some(known) = self.peers.iter().find(|peer| peer.start == *start) {
                    return Ok(known.store.0);
                }
                if self.peers.len() >= STORES_MAX {
                    return Err(StoreChangeError::TooMany);
                }
                let (store, address) = (StoreId(self.next_store), address.clone());
                for old in self.peers.iter_mut().filter(|peer| Some(peer.store) == *replaces) {
                    old.is_leaving = true;
                }
                self.peers.push(Peer { address, start: *start, ..Peer::new(store) });
                self.next_store += 1;
                return Ok(store.0);
            }
            // The store is already gone.
            StoreChange::Leave(store) if self.has_left(*store) && store.0 != 0 => {}
            StoreChange::Leave(store) => {
                let at = place(*store)?;
                if !self.peers[at].is_leaving {
                    check(staying - 1, self.replicas)?;
                    self.peers[at].is_leaving = true;
                }
            }
            StoreChange::Keep(store) => {
                let at = place(*store)?;
                self.peers[at].is_leaving = false;
            }
            StoreChange::Replicas(replicas) => {
                check(staying, *replicas)?;
                self.replicas = (*replicas).max(1);
            }
            StoreChange::Lead(store) => {
                let peer = &self.peers[place(*store)?];
                if !self.conf.voters.contains(&peer.id) {
                    return Err(StoreChangeError::NoVoter(store.0));
                }
            }
            StoreChange::Version(version) => self.version = self.version.max(*version),
            StoreChange::List => {}
        }
        Ok(0)
    }

    /// Updates the members after a committed membership change. Stores that were to be removed are
    /// dropped from the list once they're no longer members. If the change is impossible, this
    /// returns an error, and Raft ignores it as well.
    pub fn change_members(&mut self, change: &ConfChange) -> Result<(), ConfChangeError> {
        let before = Membership::from_conf_state(&self.conf).ok_or(ConfChangeError::Malformed)?;
        let members = before.changed(change)?.membership;
        self.conf = members.conf_state();
        self.peers.retain(|peer| !peer.is_leaving || members.contains(peer.id));
        self.epoch.conf_ver += 1;
        Ok(())
    }
}

impl Peer {
    fn new(store: StoreId) -> Peer {
        let id = NodeId::new(store.0).expect("store ids are not zero");
        Peer { id, store, address: String::new(), start: 0, is_leaving: false }
    }
}

impl StoreChange {
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let (tag, number) = match self {
            StoreChange::Join { start, .. } => (0, *start),
            StoreChange::Leave(store) => (1, store.0),
            StoreChange::Keep(store) => (2, store.0),
            StoreChange::Replicas(replicas) => (3, *replicas),
            StoreChange::Lead(store) => (4, store.0),
            StoreChange::Version(version) => (5, u64::from(*version)),
            StoreChange::List => (6, 0),
        };
        out.push(tag);
        codec::put_number(&mut out, number);
        if let StoreChange::Join { address, replaces, .. } = self {
            codec::put_string(&mut out, address.as_bytes());
            codec::put_number(&mut out, replaces.map_or(0, |store| store.0));
        }
        out
    }

    /// Decodes a change.
    pub fn decode(bytes: &[u8]) -> Result<StoreChange, CodecError> {
        const WHAT: &str = "change of stores";
        let mut input = Reader::new(bytes);
        let (tag, number) = (input.u8(WHAT)?, input.number(WHAT)?);
        let change = match tag {
            0 if number != 0 => {
                let (start, address) = (number, input.address()?);
                let replaces = Some(StoreId(input.number(WHAT)?)).filter(|store| store.0 != 0);
                StoreChange::Join { start, address, replaces }
            }
            1 => StoreChange::Leave(StoreId(number)),
            2 => StoreChange::Keep(StoreId(number)),
            3 => StoreChange::Replicas(number),
            4 => StoreChange::Lead(StoreId(number)),
            6 if number == 0 => StoreChange::List,
            5 if u32::try_from(number).is_ok() => StoreChange::Version(number as u32),
            _ => return Err(CodecError::Malformed { what: WHAT }),
        };
        input.end(WHAT)?;
        Ok(change)
    }
}

impl Reader<'_> {
    pub(crate) fn address(&mut self) -> Result<String, CodecError> {
        const WHAT: &str = "address of a store";
        let bytes = self.string(ADDRESS_BYTES_MAX, WHAT)?;
        String::from_utf8(bytes.to_vec()).map_err(|_| CodecError::Malformed { what: WHAT })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn join(start: u64, replaces: Option<u64>) -> StoreChange {
        StoreChange::Join { start, address: "a:1".into(), replaces: replaces.map(StoreId) }
    }

    #[test]
    fn stores_join_once_and_ids_are_not_used_again() {
        let mut region = Region::first(&[StoreId(1), StoreId(2), StoreId(3)]);
        assert_eq!(region.change_stores(&join(77, Some(3))), Ok(4));
        assert_eq!(region.change_stores(&join(77, Some(3))), Ok(4));
        assert!(region.peer_on(StoreId(3)).is_some_and(|peer| peer.is_leaving));
        let id = |id| NodeId::new(id).expect("not zero");
        let remove = |of| ConfChange::single(raft::ConfChangeKind::RemoveNode, id(of));
        region.change_members(&remove(3)).expect("two voters are left");
        assert!(region.has_left(StoreId(3)) && !region.has_left(StoreId(4)));
        assert!(!region.has_left(StoreId(5)), "this replica may not have heard of it yet");
        assert_eq!(
            region.change_stores(&StoreChange::Keep(StoreId(3))).map_err(|e| e.to_string()),
            Err("no store 3".to_owned())
        );
        assert_eq!(region.change_stores(&join(78, None)), Ok(5));
    }

    #[test]
    fn enough_stores_stay() {
        let mut region = Region::first(&[StoreId(1), StoreId(2), StoreId(3)]);
        let leave = |store| StoreChange::Leave(StoreId(store));
        let too_few = |left, replicas| Err(StoreChangeError::TooFew { left, replicas });
        assert_eq!(region.change_stores(&leave(3)), too_few(2, 3));
        assert_eq!(region.change_stores(&StoreChange::Replicas(4)), too_few(3, 4));
        assert_eq!(region.change_stores(&StoreChange::Replicas(2)), Ok(0));
        assert_eq!(region.change_stores(&leave(3)), Ok(0));
        assert_eq!(region.change_stores(&leave(3)), Ok(0), "removing it again is harmless");
        assert_eq!(region.change_stores(&leave(2)), too_few(1, 2));
        assert_eq!(
            region.change_stores(&StoreChange::Lead(StoreId(9))),
            Err(StoreChangeError::Unknown(9))
        );
    }

    #[test]
    fn changes_round_trip() {
        let store = StoreId(300);
        let changes = [
            join(1, None),
            join(u64::MAX, Some(2)),
            StoreChange::Leave(store),
            StoreChange::Keep(store),
            StoreChange::Replicas(5),
            StoreChange::Lead(store),
        ];
        for change in changes {
            let bytes = change.encode();
            assert_eq!(StoreChange::decode(&bytes), Ok(change));
            assert!((0..bytes.len()).all(|cut| StoreChange::decode(&bytes[..cut]).is_err()));
        }
    }
}
