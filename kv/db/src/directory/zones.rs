//! Which stores may fail together, and where leaders should be.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use raftstore::codec::{self, CodecError, Reader};
use raftstore::{Region, StoreId};

const NAME_BYTES_MAX: usize = 64;
const WHAT: &str = "zone";

/// The name of stores that may fail together, e.g. those in one data center. It is kept in lower case.
///
/// ```
/// use kv_db::service::Zone;
///
/// assert_eq!("eu-west-1a".parse::<Zone>()?.to_string(), "eu-west-1a");
/// assert!("two words".parse::<Zone>().is_err());
/// # Ok::<(), kv_db::service::ZoneError>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Zone(Arc<str>);

/// A text is not the name of a [`Zone`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the name of a zone has 1 to {NAME_BYTES_MAX} letters, digits, '.', '_' or '-', starts with a letter or a digit, and is not 'none'"
)]
#[non_exhaustive]
pub struct ZoneError;

impl FromStr for Zone {
    type Err = ZoneError;

    fn from_str(name: &str) -> Result<Zone, ZoneError> {
        let is_valid = name.len() <= NAME_BYTES_MAX
            && name.starts_with(|it: char| it.is_ascii_alphanumeric())
            && name.chars().all(|it| it.is_ascii_alphanumeric() || "._-".contains(it))
            && !name.eq_ignore_ascii_case("none");
        is_valid.then(|| Zone(name.to_ascii_lowercase().into())).ok_or(ZoneError)
    }
}

impl fmt::Display for Zone {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Writes a zone as a string, which is empty for none.
pub(super) fn put_zone(out: &mut Vec<u8>, zone: Option<&Zone>) {
    codec::put_string(out, zone.map_or("", |zone| &zone.0).as_bytes());
}

pub(super) fn read_zone(from: &mut Reader<'_>) -> Result<Option<Zone>, CodecError> {
    let name = from.string(NAME_BYTES_MAX, WHAT)?;
    let zone = || str::from_utf8(name).ok()?.parse().ok();
    (!name.is_empty()).then(|| zone().ok_or(CodecError::Malformed { what: WHAT })).transpose()
}

/// How badly some voters are placed. Less is better, and the first field counts most.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Crowding {
    /// The pairs of voters that share a zone. There are fewest if all zones have equal shares.
    pairs: usize,
    lacks_leader_zone: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Zones {
    /// A store without a zone shares it with no other.
    pub(crate) stores: BTreeMap<StoreId, Zone>,
    pub(crate) leaders: Option<Zone>,
}

impl Zones {
    pub(crate) fn of(&self, store: StoreId) -> Option<&Zone> {
        self.stores.get(&store)
    }

    /// Returns the stores that stay and have no zone, unless none has one.
    pub(crate) fn missing(&self, first: &Region) -> Vec<StoreId> {
        let staying = first.peers.iter().filter(|peer| !peer.is_leaving).map(|peer| peer.store);
        let has_zones = staying.clone().any(|store| self.of(store).is_some());
        staying.filter(|store| has_zones && self.of(*store).is_none()).collect()
    }

    pub(crate) fn is_for_leaders(&self, store: StoreId) -> bool {
        self.leaders.is_some() && self.of(store) == self.leaders.as_ref()
    }

    pub(crate) fn crowding(&self, voters: &[StoreId]) -> Crowding {
        let earlier_in_zone = |(at, store): (usize, &StoreId)| {
            self.of(*store).map_or(0, |zone| self.count(zone, &voters[..at]))
        };
        Crowding {
            pairs: voters.iter().enumerate().map(earlier_in_zone).sum(),
            lacks_leader_zone: self.leaders.as_ref().is_some_and(|it| self.count(it, voters) == 0),
        }
    }

    /// Returns a zone with several of the voters, if the others are no majority, or if another zone
    /// of the cluster's `stores` has none.
    pub(crate) fn crowded(&self, voters: &[StoreId], stores: &[StoreId]) -> Option<&Zone> {
        let zones = voters.iter().filter_map(|store| self.of(*store));
        let (count, zone) = zones.map(|zone| (self.count(zone, voters), zone)).max()?;

        let is_unused =
            |store: &StoreId| self.of(*store).is_some_and(|it| self.count(it, voters) == 0);
        (count > 1 && (2 * count >= voters.len() || stores.iter().any(is_unused))).then_some(zone)
    }

    fn count(&self, zone: &Zone, stores: &[StoreId]) -> usize {
        stores.iter().filter(|store| self.of(**store) == Some(zone)).count()
    }

    /// Returns the zone of the leaders, followed by each store with its own.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_zone(&mut out, self.leaders.as_ref());
        for (store, zone) in &self.stores {
            codec::put_number(&mut out, store.0);
            put_zone(&mut out, Some(zone));
        }
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Zones, CodecError> {
        let from = &mut Reader::new(bytes);
        let mut zones = Zones { leaders: read_zone(from)?, ..Zones::default() };
        while !from.rest().is_empty() {
            let store = StoreId(from.number(WHAT)?);
            zones
                .stores
                .insert(store, read_zone(from)?.ok_or(CodecError::Malformed { what: WHAT })?);
        }
        Ok(zones)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::directory::tests::stores;

    /// Gives store 1 the first letter as its zone, and so on.
    fn zones(letters: &str) -> Zones {
        let zones = letters.chars().map(|letter| letter.to_string().parse().unwrap());
        Zones { stores: (1..).map(StoreId).zip(zones).collect(), leaders: None }
    }

    #[test]
    fn a_name_is_one_field_of_a_list() {
        for name in ["a", "eu-west-1a", "rack_7.b", &"z".repeat(64)] {
            assert_eq!(name.parse::<Zone>().map(|zone| zone.to_string()).as_deref(), Ok(name));
        }
        assert_eq!("Rack-A".parse::<Zone>(), "rack-a".parse());
        for name in ["", "-", "None", "a b", "a,b", "a=b", "a\n", "zürich", &"z".repeat(65)] {
            assert_eq!(name.parse::<Zone>(), Err(ZoneError), "{name:?}");
        }
    }

    #[test]
    fn a_zone_is_crowded_if_it_holds_the_majority_or_another_is_unused() {
        for (letters, voters, expected) in [
            ("aabbcc", &[1, 3, 5][..], None),
            ("aabbcc", &[1, 3, 4], Some("b")),
            ("aabbcc", &[1, 2, 3, 5], Some("a")),
            ("aabbcc", &[1, 2, 3, 4, 5], None),
            ("aabcde", &[1, 2, 3, 4, 5], Some("a")),
            ("aaabbb", &[1, 2, 4], Some("a")),
            ("a", &[1, 2, 3], None),
        ] {
            let (zones, all) = (zones(letters), stores(&[1, 2, 3, 4, 5, 6]));
            let crowded = zones.crowded(&stores(voters), &all).map(Zone::to_string);
            assert_eq!(crowded.as_deref(), expected, "{voters:?} of {letters}");
        }
    }

    /// These bytes are in checkpoints.
    #[test]
    fn zones_keep_their_bytes() {
        let zones = Zones { leaders: "b".parse().ok(), ..zones("ab") };
        assert_eq!(zones.encode(), b"\x01b\x01\x01a\x02\x01b");
        assert_eq!(Zones::decode(&zones.encode()), Ok(zones));
        assert!(Zones::decode(b"\x01 ").is_err());
    }
}
