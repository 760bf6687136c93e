//! Connects to a running store, for commands such as `raftkv backup`.

use std::io::{self, BufReader, Write};
use std::net::{IpAddr, TcpStream, ToSocketAddrs};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use raftstore::transport::tls::{MaybeTlsStream, Side, Tls, TlsError};

use crate::client::{put_command, read_reply};
use crate::options::{ConnectArgs, read_password};

/// For replies from the store.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// By default, the system would try for two minutes.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Connects to the first address of a host that answers.
fn connect_any(host: &str) -> io::Result<TcpStream> {
    let mut lost = io::Error::new(io::ErrorKind::NotFound, "this host has no address");
    for address in host.to_socket_addrs()? {
        match TcpStream::connect_timeout(&address, CONNECT_TIMEOUT) {
            Ok(stream) => return Ok(stream),
            Err(error) => lost = error,
        }
    }
    Err(lost)
}

/// Performs the TLS handshake.
fn encrypt(socket: TcpStream, tls: &Tls) -> io::Result<MaybeTlsStream> {
    let session = tls.session(Side::Connect, socket.peer_addr()?.ip())?;
    let stream = MaybeTlsStream::new(socket, Some(session));
    stream.handshake(Instant::now() + SILENCE_MAX).map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof | io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => {
            io::Error::other("the store does not respond. If it does not use TLS, omit --tls")
        }
        _ => error,
    })?;
    Ok(stream)
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum AskError {
    #[error("{}: {source}", path.display())]
    Password { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("{address}: {source}. Try again, or use another store")]
    Lost { address: String, source: io::Error },
    #[error("{address}: {text}{}", if text.starts_with("NOAUTH ") { " Use --password-file" } else { "" })]
    Refused { address: String, text: String },
}

impl AskError {
    /// Returns true if a retry could help.
    pub(crate) fn is_passing(&self) -> bool {
        let AskError::Refused { text, .. } = self else { return false };
        ["TRYAGAIN ", "BUSY ", "UNKNOWN "].iter().any(|prefix| text.starts_with(prefix))
    }
}

pub(crate) struct AdminConnection {
    address: String,
    local: IpAddr,
    has_tls: bool,
    stream: BufReader<MaybeTlsStream>,
}

impl AdminConnection {
    /// Connects to a store, and authenticates if a password was given.
    pub(crate) fn open(address: &str, args: &ConnectArgs) -> Result<AdminConnection, AskError> {
        let tls = args.tls.as_deref().map(Tls::open_client).transpose()?;
        let connect = || {
            let socket = connect_any(address)?;
            let local = socket.local_addr()?.ip();
            let stream = match &tls {
                Some(tls) => encrypt(socket, tls)?,
                None => MaybeTlsStream::new(socket, None),
            };
            stream.socket().set_read_timeout(Some(SILENCE_MAX))?;
            stream.socket().set_write_timeout(Some(SILENCE_MAX))?;
            Ok((BufReader::new(stream), local))
        };
        let address = address.to_owned();
        let (stream, local) =
            connect().map_err(|source| AskError::Lost { address: address.clone(), source })?;
        let mut connection = AdminConnection { address, local, has_tls: tls.is_some(), stream };
        if let Some(path) = &args.password_file {
            let password = read_password(path)
                .map_err(|source| AskError::Password { path: path.to_owned(), source })?;
            connection.ask(&[b"AUTH".as_slice(), &password])?;
        }
        Ok(connection)
    }

    pub(crate) fn local_ip(&self) -> IpAddr {
        self.local
    }

    /// Sends a command and waits for the reply.
    pub(crate) fn ask(&mut self, words: &[impl AsRef<[u8]>]) -> Result<Vec<u8>, AskError> {
        let mut command = Vec::new();
        put_command(words, &mut command);
        let sent = self.stream.get_mut().write_all(&command);
        sent.map_err(|source| self.lost(source))?;
        self.next_reply()
    }

    /// Waits for the next reply, for commands that have more than one.
    pub(crate) fn next_reply(&mut self) -> Result<Vec<u8>, AskError> {
        let reply = read_reply(&mut self.stream).map_err(|source| self.lost(source))?;
        reply.map_err(|text| AskError::Refused { address: self.address.clone(), text })
    }

    fn lost(&self, source: io::Error) -> AskError {
        let source = match source.kind() {
            io::ErrorKind::UnexpectedEof if !self.has_tls => {
                io::Error::other("the store closed the connection. If it uses TLS, specify --tls")
            }
            io::ErrorKind::UnexpectedEof => io::Error::other("the store closed the connection"),
            io::ErrorKind::WouldBlock => io::Error::other("the store does not respond"),
            _ => source,
        };
        AskError::Lost { address: self.address.clone(), source }
    }
}
