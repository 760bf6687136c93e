//! Connects by name, for all subcommands. A name may have several addresses, and at each of them a
//! store may be down, frozen, or still starting.

use std::collections::VecDeque;
use std::io;
use std::net::{Shutdown, SocketAddr, TcpStream, ToSocketAddrs};
use std::time::Duration;

use parking_lot::Mutex;

use super::connection::{AdminConnection, AskError, Credentials};
use super::waiting::wait;

/// By default, the system would try for two minutes.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// A store answers `PING` in this time, unless it's frozen or still starting.
pub(crate) const PING_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct Dialer<'a> {
    pub(crate) name: &'a str,
    pub(crate) credentials: &'a Credentials,
    /// For each step of connecting, and for later replies.
    pub(crate) timeout: Duration,
    pub(crate) interrupt: &'a Interrupt,
}

/// Lets another thread close the current connection, and prevent further ones.
#[derive(Default)]
pub(crate) struct Interrupt(Mutex<(bool, Option<TcpStream>)>);

impl Dialer<'_> {
    /// Connects to each address of the name except `skipped`, until `work` succeeds with one, or
    /// fails in a way that another store can't change.
    pub(crate) fn ask_in_turn<T>(
        &self,
        skipped: Option<SocketAddr>,
        work: impl FnMut(AdminConnection) -> Result<T, AskError>,
    ) -> Result<T, AskError> {
        let found = self.name.to_socket_addrs().map_err(|source| self.lost(source))?;
        self.ask_each(&found.filter(|at| Some(*at) != skipped).collect::<Vec<_>>(), work)
    }

    /// Like [`Dialer::ask_in_turn`], for some of the name's addresses.
    pub(crate) fn ask_each<T>(
        &self,
        addresses: &[SocketAddr],
        mut work: impl FnMut(AdminConnection) -> Result<T, AskError>,
    ) -> Result<T, AskError> {
        // A silent address must not hold up the others. It gets its full time after them.
        let (name, has_several) = (self.name, addresses.len() > 1);
        let first = if has_several { self.timeout.min(PING_TIMEOUT) } else { self.timeout };
        let mut turns: VecDeque<_> = addresses.iter().map(|at| (at, first)).collect();

        let mut failure: Option<AskError> = None;
        while let Some((at, limit)) = turns.pop_front().filter(|_| !self.interrupt.0.lock().0) {
            let address = if has_several { format!("{name} ({at})") } else { name.to_owned() };
            let connect = |time| TcpStream::connect_timeout(at, time);
            let socket = wait(&address, limit.min(CONNECT_TIMEOUT), connect);
            let is_accepted = socket.is_ok();
            let opened = match socket {
                Ok(socket) => self.greet(address, socket, limit),
                Err(source) => Err(AskError::Lost { address, source }),
            };
            if limit < self.timeout && opened.as_ref().is_err_and(AskError::is_silence) {
                turns.push_back((at, self.timeout));
            }

            match opened.and_then(&mut work) {
                // A store that has accepted the connection has more to say than a closed port.
                Err(error) if error.is_local() && is_accepted => failure = Some(error),
                Err(error) if error.is_local() => _ = failure.get_or_insert(error),
                outcome => return outcome,
            }
        }

        let none =
            || self.lost(io::Error::new(io::ErrorKind::NotFound, "this host has no address"));
        Err(failure.unwrap_or_else(none))
    }

    fn greet(
        &self,
        address: String,
        socket: TcpStream,
        limit: Duration,
    ) -> Result<AdminConnection, AskError> {
        self.interrupt.watch(&socket);
        let mut connection = AdminConnection::greet(address, socket, self.credentials, limit)?;
        if limit < self.timeout {
            connection.ask(&["PING"])?;
            connection.set_timeout(self.timeout)?;
        }
        Ok(connection)
    }

    fn lost(&self, source: io::Error) -> AskError {
        AskError::Lost { address: self.name.to_owned(), source }
    }
}

impl Interrupt {
    pub(crate) fn trigger(&self) {
        let mut state = self.0.lock();
        state.0 = true;
        if let Some(socket) = &state.1 {
            // This fails if the store has closed it already.
            let _ = socket.shutdown(Shutdown::Both);
        }
    }

    /// Makes this the current connection.
    pub(crate) fn watch(&self, socket: &TcpStream) {
        let mut state = self.0.lock();
        state.1 = socket.try_clone().ok();
        if state.0 {
            drop(state);
            self.trigger();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpListener;

    use super::*;

    /// Returns the address of a store that answers `PING`, and then gives this reply.
    fn store(reply: &'static str) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        std::thread::spawn(move || {
            for mut socket in listener.incoming().flatten() {
                let mut command = [0; 64];
                while let Ok(count @ 1..) = socket.read(&mut command) {
                    let is_ping = command[..count].ends_with(b"PING\r\n");
                    _ = socket.write_all(if is_ping { "+PONG\r\n" } else { reply }.as_bytes());
                }
            }
        });
        address
    }

    fn ask(addresses: &[SocketAddr]) -> Result<SocketAddr, String> {
        let work = |mut it: AdminConnection| it.ask(&["WORK"]).map(|_| it.peer());
        let credentials = Credentials::default();
        let (timeout, interrupt) = (Duration::from_secs(60), &Interrupt::default());
        Dialer { name: "name:1", credentials: &credentials, timeout, interrupt }
            .ask_each(addresses, work)
            .map_err(|error| error.to_string())
    }

    #[test]
    fn the_addresses_of_a_name_are_tried_until_one_helps() {
        let closed = SocketAddr::from(([127, 0, 0, 1], 0));
        let starting = TcpListener::bind("127.0.0.1:0").unwrap();
        let (cut_off, healthy) = (store("-TRYAGAIN no leader\r\n"), store("+OK\r\n"));
        assert_eq!(ask(&[closed, starting.local_addr().unwrap(), cut_off, healthy]), Ok(healthy));

        let refusal = format!("name:1 ({cut_off}): TRYAGAIN no leader");
        assert_eq!(ask(&[closed, cut_off, closed]), Err(refusal));
        assert!(ask(&[store("-ERR wrong\r\n"), healthy]).unwrap_err().ends_with("ERR wrong"));
    }
}
