//! Keeps other machines and other accounts from a port that has neither TLS nor a password.
//!
//! Such a port would give away what the mode of the data directory protects. So it only serves the
//! store's own account and root. Linux tells who owns a socket. macOS doesn't, so there, such a port serves no account.

use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};

use rustix::io::Errno;
use rustix::process::geteuid;

use crate::platform;

/// Who has the other end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    /// This account on this machine, or root.
    Own,
    Other,
    /// The socket is already closed, so it may have been any account's.
    Unknown,
}

impl Owner {
    #[must_use]
    pub fn of_client(client: SocketAddr, server: SocketAddr) -> Owner {
        if !is_same_machine(client.ip(), server.ip()) {
            return Owner::Other;
        }
        Owner::of_socket(client, Some(server)).unwrap_or(Owner::Unknown)
    }

    /// Looks at the listener, since a connection has no owner until it is accepted.
    pub(super) fn of_server(client: SocketAddr, server: SocketAddr) -> Owner {
        if !is_same_machine(server.ip(), client.ip()) {
            return Owner::Other;
        }
        Owner::of_socket(server, None).unwrap_or(Owner::Unknown)
    }

    fn of_socket(local: SocketAddr, remote: Option<SocketAddr>) -> io::Result<Owner> {
        Ok(match platform::socket_owner(local, remote)? {
            Some(user) if Account::own().trusts(Account(user)) => Owner::Own,
            Some(_) => Owner::Other,
            None => Owner::Unknown,
        })
    }
}

/// A user of this machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Account(pub u32);

impl Account {
    #[must_use]
    pub fn own() -> Account {
        Account(geteuid().as_raw())
    }

    /// Returns the account that listens at an address on loopback, if the system tells.
    #[must_use]
    pub fn listening_at(address: SocketAddr) -> Option<Account> {
        let owner = is_loopback(address.ip()).then(|| platform::socket_owner(address, None))?;
        owner.ok().flatten().map(Account)
    }

    /// Returns whether a port of this account serves `other` without TLS or a password.
    #[must_use]
    pub fn trusts(self, other: Account) -> bool {
        other == self || other == Account(0)
    }
}

impl fmt::Display for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let users = std::fs::read_to_string("/etc/passwd").unwrap_or_default();
        let id = self.0.to_string();
        let entry = users.lines().find(|line| line.split(':').nth(2) == Some(&id));
        match entry.and_then(|line| line.split(':').next()) {
            Some(name) => write!(f, "{name} (uid {id})"),
            None => write!(f, "uid {id}"),
        }
    }
}

/// Fails if this process can't find out who owns a socket, so that it would refuse every connection.
pub fn check_support() -> io::Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let cause = match Owner::of_socket(listener.local_addr()?, None) {
        Ok(Owner::Own) if !is_like_unmapped() => return Ok(()),
        Ok(Owner::Own) => "in this user namespace, the others look like `nobody` too".to_owned(),
        Ok(_) => "the system doesn't say".to_owned(),
        // A system that lacks the feature has another error, and no setting helps there.
        Err(error) if Errno::from_io_error(&error) == Some(Errno::AFNOSUPPORT) => {
            format!("{error}. If a service's RestrictAddressFamilies forbids AF_NETLINK, allow it")
        }
        Err(error) => format!("sock_diag for AF_NETLINK is not available: {error}"),
    };
    let why = format!("cannot tell which account a connection comes from: {cause}");
    Err(io::Error::new(io::ErrorKind::Unsupported, why))
}

/// Returns whether this process has the id that Linux reports for the accounts outside of its namespace.
fn is_like_unmapped() -> bool {
    let is_partial = |map: String| !map.contains(&u32::MAX.to_string());
    geteuid().as_raw() == 65_534
        && std::fs::read_to_string("/proc/self/uid_map").is_ok_and(is_partial)
}

#[must_use]
pub fn is_loopback(ip: IpAddr) -> bool {
    ip.to_canonical().is_loopback()
}

fn is_same_machine(other: IpAddr, own: IpAddr) -> bool {
    is_loopback(other) || other.to_canonical() == own.to_canonical()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_machine_is_recognized_by_its_address() {
        let is_same =
            |other: &str, own: &str| is_same_machine(other.parse().unwrap(), own.parse().unwrap());
        assert!(is_same("127.0.0.1", "127.0.0.1") && is_same("::1", "::1"));
        assert!(is_same("::ffff:127.0.0.1", "::ffff:127.0.0.1"), "IPv4 at a socket for both");
        assert!(is_same("10.0.0.1", "10.0.0.1") && is_same("::ffff:10.0.0.1", "10.0.0.1"));
        assert!(!is_same("10.0.0.2", "10.0.0.1") && !is_same("2001:db8::2", "2001:db8::1"));
    }

    #[test]
    fn only_linux_tells_accounts_apart() {
        assert_eq!(check_support().is_ok(), cfg!(target_os = "linux"));
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn only_an_open_socket_has_an_owner() {
        use std::net::TcpStream;

        // Not every machine has IPv6.
        let ends = [
            ("127.0.0.1:0", "127.0.0.1"),
            ("[::1]:0", "::1"),
            ("[::ffff:127.0.0.1]:0", "127.0.0.1"),
        ];
        for (at, host) in ends {
            let Ok(listener) = TcpListener::bind(at) else { continue };
            let stream = TcpStream::connect((host, listener.local_addr().unwrap().port())).unwrap();
            let ends = (stream.local_addr().unwrap(), stream.peer_addr().unwrap());
            assert_eq!(Owner::of_server(ends.0, ends.1), Owner::Own, "{at}");

            let (accepted, client) = listener.accept().unwrap();
            let server = accepted.local_addr().unwrap();
            stream.shutdown(std::net::Shutdown::Write).unwrap();
            assert_eq!(Owner::of_client(client, server), Owner::Own, "{at}");
            let nowhere = SocketAddr::new(client.ip(), 1);
            assert_eq!(
                Owner::of_client(server, nowhere),
                Owner::Unknown,
                "a listener is no client"
            );

            // A process that another test is spawning may hold the socket for a moment.
            drop(stream);
            let is_refused = |_| {
                std::thread::sleep(std::time::Duration::from_millis(1));
                Owner::of_client(client, server) == Owner::Unknown
            };
            assert!((0..60_000).any(is_refused), "{at}");
        }
    }
}
