//! The status of all stores, as shown to operators.

use std::collections::BTreeMap;
use std::fmt;

use crate::machine::Machine;
use crate::node::NodeHandle;
use crate::region::{Peer, RegionId, StoreId, awaited};
use crate::store::MemberStatus;
use raft::quorum::Majority;

/// A store as seen by itself or by another one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreStatus {
    pub id: StoreId,
    /// Empty if unknown.
    pub address: String,
    /// `leader`, `voter` or `learner`, or `joining` if it isn't a member yet.
    pub role: &'static str,
    pub is_leaving: bool,
    /// The number of entries the store is missing, and whether it is responsive. Only known
    /// on the leader.
    pub seen: Option<(u64, bool)>,
    /// The disk is too full for more data. Only known on the leader.
    pub is_full: bool,
    /// `None` if unknown.
    pub is_connected: Option<bool>,
    /// Only matters if the store doesn't respond.
    pub silence: Silence,
}

/// Why a store doesn't respond.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Silence {
    Unexplained,
    /// It runs, but a connection between the two stores is missing.
    Unlinked,
    /// It runs, but there are no links until the cluster is founded.
    Unfounded,
}

impl fmt::Display for StoreStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "id={} role={}", self.id, self.role)?;
        let responds = self.seen.map(|(_, is_active)| is_active);
        let is_silent = responds.or(self.is_connected) == Some(false);
        f.write_str(match self.silence {
            _ if responds == Some(true) => " state=up",
            Silence::Unexplained if is_silent => " state=silent",
            Silence::Unlinked if is_silent => " state=unlinked",
            _ => "",
        })?;
        if let Some((behind, _)) = self.seen {
            write!(f, " behind={behind}")?;
        }
        if self.is_full {
            f.write_str(" disk=full")?;
        }
        if self.is_leaving {
            f.write_str(" leaving=yes")?;
        }
        if !self.address.is_empty() {
            write!(f, " address={}", self.address)?;
        }
        Ok(())
    }
}

impl<M: Machine> NodeHandle<M> {
    #[must_use]
    pub fn stores(&self, region: RegionId) -> Vec<StoreStatus> {
        let Some(status) = self.status(region) else { return Vec::new() };
        let (region, members, links) = (&status.region, &status.members, self.links());
        let is_connected = |store: StoreId| match store == self.store() {
            true => Some(!self.is_ended()),
            false => links.iter().find(|(other, _)| *other == store).map(|(_, is_up)| *is_up),
        };
        let role = |peer: &Peer| match &region.conf {
            _ if status.leader == Some(peer.store) => "leader",
            conf if conf.voters.contains(&peer.id) => "voter",
            conf if conf.learners.contains(&peer.id) => "learner",
            conf if conf.voters_outgoing.contains(&peer.id) => "voter",
            _ => "joining",
        };
        let member = |peer: &Peer| members.iter().find(|member| member.id == peer.id);
        let seen =
            |member: &MemberStatus| (status.last.saturating_sub(member.matched), member.is_active);
        let store = |peer: &Peer| StoreStatus {
            id: peer.store,
            address: self.address_of(peer.store).unwrap_or_default(),
            role: role(peer),
            is_leaving: peer.is_leaving,
            seen: member(peer).map(seen),
            is_full: member(peer).is_some_and(|member| member.is_full),
            is_connected: is_connected(peer.store),
            silence: Silence::Unexplained,
        };
        region.peers.iter().map(store).collect()
    }

    /// Returns the founders that keep the cluster from being created, each with the reason.
    #[must_use]
    pub fn awaited_founders(&self) -> BTreeMap<StoreId, String> {
        self.0.claim.awaited_founders()
    }

    /// Returns the stores that must respond or catch up before a membership change can complete.
    /// Only known on the leader.
    #[must_use]
    pub fn awaited_stores(&self, region: RegionId) -> Vec<StoreId> {
        let status = self.status(region).filter(|status| !status.members.is_empty());
        let Some(status) = status else { return Vec::new() };

        // The commit index is more recent than `members`, so compare them with each other.
        let member = |id| status.members.iter().find(|member| member.id == id);
        let voters: Majority = status.region.conf.voters.iter().copied().collect();
        let commit = voters.committed(|id| member(id).map_or(0, |it| it.matched));
        let is_ready = |id| {
            id == status.peer || member(id).is_some_and(|it| it.is_active && it.matched >= commit)
        };

        let members = awaited(&status.region, status.peer, is_ready);
        members.into_iter().filter_map(|id| Some(status.region.peer(id)?.store)).collect()
    }
}
