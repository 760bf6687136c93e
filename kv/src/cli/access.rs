//! The choices about a password and TLS that a store needs before it starts.

use std::io;
use std::net::SocketAddr;

use raftstore::transport::account::{self, is_loopback};

use super::args::AccessArgs;

const ADD_TLS: &str = "--tls DIR, with certificates from `raftkv cert DIR`. If you trust the network, add \
                       --no-tls instead, or set RAFTKV_NO_TLS=true";

#[derive(Debug, thiserror::Error)]
pub(crate) enum AccessError {
    #[error(
        "{at} is not a loopback address, so without a password, anyone on the network could read and change all \
         data. Add --password-file FILE, or set RAFTKV_PASSWORD_FILE. To serve only this machine, use --listen \
         127.0.0.1:{} instead{}",
        at.port(),
        if *lacks_tls { format!(". On a network, the store also needs {ADD_TLS}") } else { String::new() }
    )]
    NoPassword { at: SocketAddr, lacks_tls: bool },
    #[error(
        "{0} is not a loopback address, so anyone on the network could read and change all data. Add {ADD_TLS}"
    )]
    PlainText(SocketAddr),
    #[error("{source}. {remedy}")]
    Accounts { source: io::Error, remedy: &'static str },
}

impl AccessArgs {
    /// Fails if other machines could reach one of these addresses, for clients or for other stores,
    /// and the options don't say how to protect it.
    ///
    /// The check of accounts is no protection there. A relay, such as the one that publishes the port
    /// of a rootless container, connects from this machine and under the store's account.
    pub(super) fn check_exposure(
        &self,
        clients: impl IntoIterator<Item = SocketAddr>,
        stores: impl IntoIterator<Item = SocketAddr>,
    ) -> Result<(), AccessError> {
        let is_exposed = |at: &SocketAddr| !is_loopback(at.ip());
        let clients = clients.into_iter().find(is_exposed);
        if let Some(at) = clients.filter(|_| self.lacks_password()) {
            return Err(AccessError::NoPassword { at, lacks_tls: self.lacks_tls() });
        }

        let exposed = clients.or(stores.into_iter().find(is_exposed)).filter(|_| self.lacks_tls());
        exposed.map_or(Ok(()), |at| Err(AccessError::PlainText(at)))
    }

    /// Fails if a port has to tell accounts apart, but this process can't. The remedies only suit
    /// ports on loopback, so call [`AccessArgs::check_exposure`] first.
    pub(super) fn check_accounts(&self) -> Result<(), AccessError> {
        let remedy = match (self.lacks_password(), self.lacks_tls()) {
            (false, false) => return Ok(()),
            (true, true) => {
                "If you trust all accounts of this machine, set RAFTKV_NO_PASSWORD=true RAFTKV_NO_TLS=true, or \
                 add --no-password --no-tls. Otherwise, add both --password-file FILE and --tls DIR"
            }
            (true, false) => {
                "Add --password-file FILE, or --no-password if you trust all accounts of this machine"
            }
            (false, true) => "Add --tls DIR, or --no-tls if you trust all accounts of this machine",
        };
        account::check_support().map_err(|source| AccessError::Accounts { source, remedy })
    }

    /// Returns true if there is no choice for or against a password, so the client port checks accounts.
    fn lacks_password(&self) -> bool {
        self.password_file.is_none() && !self.no_password
    }

    /// Returns true if there is no choice for or against TLS, so the peer port checks accounts.
    pub(super) fn lacks_tls(&self) -> bool {
        self.tls.is_none() && !self.no_tls
    }
}
