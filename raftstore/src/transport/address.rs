//! Checks the addresses and the lists of stores that users give, for the server and for a `Replica`.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::region::StoreId;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    #[error("{0:?} is not an address of the form HOST:PORT")]
    Form(String),
    /// Listening on an address such as 0.0.0.0 works, but connecting to it doesn't.
    #[error(
        "other stores cannot connect to {0}. Use the store's actual address, and pass {0} to `listen`"
    )]
    Unspecified(String),
    #[error("the address {0} is listed twice")]
    TwiceAddress(String),
    #[error("store {0} is listed twice")]
    TwiceStore(StoreId),
}

/// Returns the address of each store. Unless they are for TCP, addresses can be any text.
pub fn collect(
    list: impl IntoIterator<Item = (StoreId, String)>,
    is_tcp: bool,
) -> Result<BTreeMap<StoreId, String>, AddressError> {
    let mut stores = BTreeMap::new();
    for (store, address) in list {
        if is_tcp {
            check(&address)?;
            if stores.values().any(|known| *known == address) {
                return Err(AddressError::TwiceAddress(address));
            }
        }
        if stores.insert(store, address).is_some() {
            return Err(AddressError::TwiceStore(store));
        }
    }
    Ok(stores)
}

/// Checks that other stores could open a TCP connection to an address.
pub fn check(address: &str) -> Result<(), AddressError> {
    if !is_address(address) {
        return Err(AddressError::Form(address.to_owned()));
    }
    if is_unspecified(address) {
        Err(AddressError::Unspecified(address.to_owned()))
    } else {
        Ok(())
    }
}

/// Matches HOST:PORT, without looking up the host.
#[must_use]
pub fn is_address(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else { return false };
    let is_bare = !host.contains(':') || (host.starts_with('[') && host.ends_with(']'));
    let is_clean = host.chars().all(|c| c.is_alphanumeric() || "-._:%[]".contains(c));
    let is_host = (1..=255).contains(&host.len()) && is_bare && is_clean;
    is_host && port.parse::<u16>().is_ok_and(|port| port > 0)
}

/// Matches addresses such as 0.0.0.0.
#[must_use]
pub fn is_unspecified(address: &str) -> bool {
    host_of(address).parse::<IpAddr>().is_ok_and(|ip| ip.to_canonical().is_unspecified())
}

/// Returns the host, without the brackets of an IPv6 address.
#[must_use]
pub fn host_of(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}
