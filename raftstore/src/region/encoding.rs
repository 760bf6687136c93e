//! The encoding of a region, as found in checkpoints, snapshots and messages.

use raft::{ConfState, NodeId};

use super::{Peer, Region, RegionId, StoreId};
use crate::codec::{CodecError, Reader, put_epoch, put_number, put_string};

pub(crate) const ADDRESS_BYTES_MAX: usize = 300;

/// This bit of `replicas` holds [`Region::is_chosen`]. With a field of its own, older programs would
/// call newer data damaged, instead of getting as far as its version.
const CHOSEN: u64 = 1 << 32;

/// Writes the fields in the order of the struct.
pub fn put_region(out: &mut Vec<u8>, region: &Region) {
    put_number(out, region.id.0);
    put_string(out, &region.start_key);
    put_string(out, &region.end_key);
    put_epoch(out, region.epoch);
    put_number(out, region.peers.len() as u64);
    for peer in &region.peers {
        put_number(out, peer.id.get());
        put_number(out, peer.store.0);
        put_string(out, peer.address.as_bytes());
        put_number(out, peer.start);
        out.push(u8::from(peer.is_leaving));
    }
    let conf = &region.conf;
    for nodes in [&conf.voters, &conf.voters_outgoing, &conf.learners, &conf.learners_next] {
        put_number(out, nodes.len() as u64);
        nodes.iter().for_each(|id| put_number(out, id.get()));
    }
    out.push(u8::from(conf.auto_leave));
    put_number(out, region.replicas | if region.is_chosen { CHOSEN } else { 0 });
    put_number(out, region.next_store);
    put_number(out, region.version.into());
}

impl<'a> Reader<'a> {
    pub fn region(&mut self) -> Result<Region, CodecError> {
        const WHAT: &str = "region";
        let id = RegionId(self.number(WHAT)?);
        let start_key = self.string(usize::MAX, WHAT)?.to_vec();
        let end_key = self.string(usize::MAX, WHAT)?.to_vec();
        let epoch = self.epoch()?;
        let count = self.count(5, WHAT)?;
        let mut peers = Vec::with_capacity(count);
        for _ in 0..count {
            let (id, store) = (self.node(WHAT)?, StoreId(self.number(WHAT)?));
            let (address, start) = (self.address()?, self.number(WHAT)?);
            peers.push(Peer { id, store, address, start, is_leaving: self.flag(WHAT)? });
        }
        let mut nodes = || -> Result<Vec<NodeId>, CodecError> {
            (0..self.count(1, WHAT)?).map(|_| self.node(WHAT)).collect()
        };
        let conf = ConfState {
            voters: nodes()?,
            voters_outgoing: nodes()?,
            learners: nodes()?,
            learners_next: nodes()?,
            auto_leave: self.flag(WHAT)?,
        };
        let (replicas, next_store) = (self.number(WHAT)?, self.number(WHAT)?);
        let (replicas, is_chosen) = (replicas & !CHOSEN, replicas & CHOSEN != 0);
        let version = self.version()?;
        Ok(Region {
            id,
            start_key,
            end_key,
            epoch,
            peers,
            conf,
            replicas,
            is_chosen,
            next_store,
            version,
        })
    }

    pub(crate) fn address(&mut self) -> Result<String, CodecError> {
        const WHAT: &str = "address of a store";
        let bytes = self.string(ADDRESS_BYTES_MAX, WHAT)?;
        String::from_utf8(bytes.to_vec()).map_err(|_| CodecError::Malformed { what: WHAT })
    }

    pub(crate) fn node(&mut self, what: &'static str) -> Result<NodeId, CodecError> {
        NodeId::new(self.number(what)?).ok_or(CodecError::Malformed { what })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_region_round_trips() {
        let mut region = Region::first(&[StoreId(1), StoreId(2), StoreId(300)]);
        region.end_key = b"m".to_vec();
        region.is_chosen = true;
        region.peers[1].is_leaving = true;
        region.peers[2].address = "host:1".to_owned();
        region.conf.learners = region.conf.voters.split_off(2);
        let mut bytes = Vec::new();
        put_region(&mut bytes, &region);
        assert_eq!(Reader::new(&bytes).region(), Ok(region));
        for cut in 0..bytes.len() {
            assert!(Reader::new(&bytes[..cut]).region().is_err());
        }
    }
}
