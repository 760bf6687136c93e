//! The reason for which a leader has refused a forwarded command: a tag, and then its details.

use super::Refusal;
use crate::codec::{CodecError, Reader, put_epoch, put_number};
use crate::region::{RegionId, StoreId, put_region};

/// The key-value store uses the other numbers below 20 for its own answers.
mod tag {
    pub(super) const NOT_LEADER: u8 = 1;
    pub(super) const REGION_NOT_FOUND: u8 = 2;
    pub(super) const EPOCH_NOT_MATCH: u8 = 3;
    pub(super) const TOO_LARGE: u8 = 4;
    pub(super) const BUSY: u8 = 5;
    pub(super) const TIMEOUT: u8 = 6;
    pub(super) const STORE_SHUTTING_DOWN: u8 = 7;
    pub(super) const DISK_FULL: u8 = 18;
}

/// Appends a refusal, starting with a tag of one byte.
pub fn put_refusal(out: &mut Vec<u8>, refusal: &Refusal) {
    match refusal {
        Refusal::NotLeader { leader } => {
            out.extend_from_slice(&[tag::NOT_LEADER, u8::from(leader.is_some())]);
            if let Some(StoreId(leader)) = leader {
                put_number(out, *leader);
            }
        }
        Refusal::RegionNotFound(RegionId(region)) => {
            out.push(tag::REGION_NOT_FOUND);
            put_number(out, *region);
        }
        Refusal::EpochNotMatch { asked, current } => {
            out.push(tag::EPOCH_NOT_MATCH);
            put_epoch(out, *asked);
            put_region(out, current);
        }
        Refusal::TooLarge { bytes, max } => {
            out.push(tag::TOO_LARGE);
            put_number(out, *bytes as u64);
            put_number(out, *max as u64);
        }
        Refusal::DiskFull(StoreId(store)) => {
            out.push(tag::DISK_FULL);
            put_number(out, *store);
        }
        // The format has no other final refusal.
        Refusal::Invalid(_) => put_refusal(out, &Refusal::TooLarge { bytes: 0, max: 0 }),
        // Lagging has no tag of its own. Like a timeout, it allows a retry.
        Refusal::Timeout | Refusal::Lagging => out.push(tag::TIMEOUT),
        Refusal::ShuttingDown => out.push(tag::STORE_SHUTTING_DOWN),
        Refusal::Busy => out.push(tag::BUSY),
    }
}

impl Reader<'_> {
    /// Reads the rest of a refusal that starts with `tag`.
    pub fn refusal(&mut self, tag: u8) -> Result<Refusal, CodecError> {
        const WHAT: &str = "error";
        let size =
            |number: u64| usize::try_from(number).map_err(|_| CodecError::Malformed { what: WHAT });
        Ok(match tag {
            tag::NOT_LEADER => {
                let leader = match self.flag(WHAT)? {
                    true => Some(StoreId(self.number(WHAT)?)),
                    false => None,
                };
                Refusal::NotLeader { leader }
            }
            tag::REGION_NOT_FOUND => Refusal::RegionNotFound(RegionId(self.number(WHAT)?)),
            tag::EPOCH_NOT_MATCH => {
                let asked = self.epoch()?;
                Refusal::EpochNotMatch { asked, current: Box::new(self.region()?) }
            }
            tag::TOO_LARGE => {
                let bytes = size(self.number(WHAT)?)?;
                Refusal::TooLarge { bytes, max: size(self.number(WHAT)?)? }
            }
            tag::BUSY => Refusal::Busy,
            tag::DISK_FULL => Refusal::DiskFull(StoreId(self.number(WHAT)?)),
            tag::TIMEOUT => Refusal::Timeout,
            tag::STORE_SHUTTING_DOWN => Refusal::ShuttingDown,
            _ => return Err(CodecError::Malformed { what: WHAT }),
        })
    }
}
