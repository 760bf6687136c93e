//! Parses lists of stores, in the form `1=host:port,2=host:port`.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use raftstore::StoreId;
use raftstore::transport::address::{self, AddressError};

use crate::text::one_line;

/// The addresses of all stores of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Peers(BTreeMap<StoreId, String>);

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeersError {
    #[error("'{}' is not of the form ID=HOST:PORT", one_line(.0))]
    Form(String),
    #[error("'{}' is not a valid store id. Use a number from 1", one_line(.0))]
    Id(String),
    /// Listening on an address such as 0.0.0.0 works, but connecting to it doesn't.
    #[error(
        "other stores cannot connect to {0}. Use the actual address of this store here, and set \
             --listen-peers to {0}"
    )]
    Unspecified(String),
    #[error(transparent)]
    List(AddressError),
}

impl FromStr for Peers {
    type Err = PeersError;

    fn from_str(list: &str) -> Result<Peers, PeersError> {
        let parse = |item: &str| {
            let (id, address) =
                item.trim().split_once('=').ok_or_else(|| PeersError::Form(item.into()))?;
            match id.trim().parse() {
                Ok(id) if id > 0 => Ok((StoreId(id), address.trim().to_owned())),
                _ => Err(PeersError::Id(id.into())),
            }
        };
        let items = list.split([',', '\n']).filter(|item| !item.trim().is_empty());
        let items: Vec<_> = items.map(parse).collect::<Result<_, _>>()?;

        match address::collect(items.clone(), /* is_tcp */ true) {
            Ok(peers) if peers.is_empty() => Err(PeersError::Form(list.into())),
            Ok(peers) => Ok(Peers(peers)),
            Err(AddressError::Form(wrong)) => {
                let item = items.iter().find(|(_, address)| *address == wrong);
                Err(PeersError::Form(item.map_or(wrong.clone(), |(id, _)| format!("{id}={wrong}"))))
            }
            Err(AddressError::Unspecified(address)) => Err(PeersError::Unspecified(address)),
            Err(other) => Err(PeersError::List(other)),
        }
    }
}

impl From<BTreeMap<StoreId, String>> for Peers {
    fn from(addresses: BTreeMap<StoreId, String>) -> Peers {
        Peers(addresses)
    }
}

impl fmt::Display for Peers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, (store, address)) in self.0.iter().enumerate() {
            let comma = if i == 0 { "" } else { "," };
            write!(f, "{comma}{store}={address}")?;
        }
        Ok(())
    }
}

impl Peers {
    #[must_use]
    pub fn stores(&self) -> Vec<StoreId> {
        self.0.keys().copied().collect()
    }

    #[must_use]
    pub(crate) fn with(mut self, store: StoreId, address: String) -> Peers {
        self.0.insert(store, address);
        self
    }

    #[must_use]
    pub fn address(&self, store: StoreId) -> Option<&str> {
        self.0.get(&store).map(String::as_str)
    }

    #[must_use]
    pub fn addresses(&self) -> &BTreeMap<StoreId, String> {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::reachable;

    #[test]
    fn a_list_is_read_in_any_order() {
        let peers: Peers = "2=b:2, 1=127.0.0.1:1,30=[::1]:3,\r\n".parse().unwrap();
        assert_eq!(peers.stores(), [StoreId(1), StoreId(2), StoreId(30)]);
        assert_eq!(peers.address(StoreId(2)), Some("b:2"));
        assert_eq!(peers.address(StoreId(4)), None);
        assert_eq!(peers.to_string(), "1=127.0.0.1:1,2=b:2,30=[::1]:3");
    }

    #[test]
    fn errors_name_the_invalid_part() {
        let wrong = |list: &str| list.parse::<Peers>().unwrap_err().to_string();
        for list in
            ["", "1", "1=", "1=host", "1=host:", "1=:7", "1=host:0", "1=host:65536", "1=::1:7"]
        {
            assert!(wrong(list).ends_with("is not of the form ID=HOST:PORT"), "{list}");
        }
        assert!(wrong(",").ends_with("is not of the form ID=HOST:PORT"));
        for address in ["a,b:1", "a=b:1", "a b:1", "a\nb:1"] {
            assert!(reachable(address).is_err(), "{address}");
        }
        for list in ["0=a:1", "x=a:1", "-1=a:1", "=a:1"] {
            assert!(
                wrong(list).ends_with("is not a valid store id. Use a number from 1"),
                "{list}"
            );
        }
        assert_eq!(wrong("1=a:1,1=b:1"), "store 1 is listed twice");
        assert_eq!(wrong("1=a:1,2=a:1"), "the address a:1 is listed twice");
    }
}
