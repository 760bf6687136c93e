//! The connection to a store, with password and TLS. [`RespLink`](super::RespLink) and all
//! subcommands use it.

use std::fmt;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kv_db::redis::resp::put_command;
use raftstore::transport::tls::{MaybeTlsStream, Session, Side, Tls, TlsError};

use crate::client::dialer::{Dialer, Interrupt};
use crate::client::read_reply;
use crate::client::waiting::{Patient, wait};
use crate::options::{ConnectArgs, read_password};

/// For replies from the store.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(60);

/// The first byte of a TLS alert, which is how an encrypted store answers plain text.
const TLS_ALERT: u8 = 21;

/// What a client needs to be let in.
#[derive(Clone, Default)]
pub(crate) struct Credentials {
    pub(super) password: Option<Vec<u8>>,
    pub(super) tls: Option<Arc<Tls>>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").field("tls", &self.tls).finish_non_exhaustive()
    }
}

impl Credentials {
    pub(crate) fn with_password(password: Vec<u8>) -> Credentials {
        Credentials { password: Some(password), ..Credentials::default() }
    }

    /// Reads the files that the command line names.
    pub(crate) fn read(args: &ConnectArgs) -> Result<Credentials, AskError> {
        let read = |path: &PathBuf| {
            read_password(path).map_err(|source| AskError::Password { path: path.clone(), source })
        };
        let tls = args.tls.as_deref().map(Tls::open_client).transpose()?;
        Ok(Credentials { password: args.password_file.as_ref().map(read).transpose()?, tls })
    }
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
    /// The two sides disagree about TLS or about the authority.
    #[error("{address}: {why}. Check --tls")]
    Handshake { address: String, why: String },
}

impl AskError {
    /// Returns true if a retry could help.
    pub(crate) fn is_passing(&self) -> bool {
        self.starts_with(&["TRYAGAIN ", "BUSY ", "UNKNOWN ", "ERR max number of clients reached"])
    }

    /// Returns true if the store has refused the command for good.
    pub(crate) fn is_impossible(&self) -> bool {
        self.starts_with(&["ERR "]) && !self.is_passing()
    }

    /// Returns true if another store of the cluster could do better.
    pub(crate) fn is_local(&self) -> bool {
        matches!(self, AskError::Lost { .. }) || self.is_passing()
    }

    pub(crate) fn is_silence(&self) -> bool {
        matches!(self, AskError::Lost { source, .. } if source.kind() == io::ErrorKind::TimedOut)
    }

    /// Returns true if the store does not accept these credentials.
    pub(crate) fn is_denial(&self) -> bool {
        matches!(self, AskError::Handshake { .. })
            || self.starts_with(&["NOAUTH ", "WRONGPASS ", "DENIED ", "ERR AUTH "])
    }

    fn starts_with(&self, prefixes: &[&str]) -> bool {
        let AskError::Refused { text, .. } = self else { return false };
        prefixes.iter().any(|prefix| text.starts_with(prefix))
    }
}

#[derive(Debug)]
pub(crate) struct AdminConnection {
    local: IpAddr,
    peer: SocketAddr,
    has_tls: bool,
    stream: BufReader<Patient>,
}

impl AdminConnection {
    /// Connects to a store as the command line says.
    pub(crate) fn open(address: &str, args: &ConnectArgs) -> Result<AdminConnection, AskError> {
        AdminConnection::open_as(address, &Credentials::read(args)?)
    }

    /// Connects to a store, with timeouts that suit a subcommand.
    pub(crate) fn open_as(
        address: &str,
        credentials: &Credentials,
    ) -> Result<AdminConnection, AskError> {
        AdminConnection::open_within(address, credentials, SILENCE_MAX)
    }

    /// Connects to a store, and authenticates if there is a password. `timeout` applies to each
    /// step, and to later replies.
    pub(crate) fn open_within(
        address: &str,
        credentials: &Credentials,
        timeout: Duration,
    ) -> Result<AdminConnection, AskError> {
        let interrupt = &Interrupt::default();
        Dialer { name: address, credentials, timeout, interrupt }.ask_in_turn(None, Ok)
    }

    /// Begins a session on a socket that is connected.
    pub(super) fn greet(
        address: String,
        socket: TcpStream,
        credentials: &Credentials,
        timeout: Duration,
    ) -> Result<AdminConnection, AskError> {
        let wrap = || {
            socket.set_nodelay(true)?;
            let (local, peer) = (socket.local_addr()?.ip(), socket.peer_addr()?);
            let session = credentials.tls.as_ref().map(|tls| tls.session(Side::Connect, peer.ip()));
            Ok((MaybeTlsStream::new(socket, session.transpose()?), local, peer))
        };
        let (stream, local, peer) =
            wrap().map_err(|source| AskError::Lost { address: address.clone(), source })?;

        let has_tls = credentials.tls.is_some();
        let stream = BufReader::new(Patient { stream, address, timeout });
        let mut connection = AdminConnection { local, peer, has_tls, stream };
        connection.handshake()?;
        connection.set_timeout(timeout)?;

        if let Some(password) = &credentials.password {
            if !has_tls {
                connection.expect_plain_text()?;
            }
            connection.ask(&[b"AUTH".as_slice(), password])?;
        }
        Ok(connection)
    }

    /// Waits until the store has answered in plain text. If it has TLS, the password must not cross
    /// the network unencrypted. Any refusal but `NOAUTH` means that the password wouldn't help.
    fn expect_plain_text(&mut self) -> Result<(), AskError> {
        match self.ask(&["PING"]) {
            Err(error) if !error.starts_with(&["NOAUTH "]) => Err(error),
            _ => Ok(()),
        }
    }

    fn handshake(&self) -> Result<(), AskError> {
        let Patient { stream, address, timeout } = self.stream.get_ref();
        let shake = |time| stream.handshake(Instant::now() + time);
        let Err(error) = wait(address, *timeout, shake) else { return Ok(()) };
        let why = "the store does not respond. If it does not use TLS, omit --tls";
        Err(match error.kind() {
            // All other kinds come from the socket.
            io::ErrorKind::Other => self.mismatch(format!("the TLS handshake failed: {error}")),
            io::ErrorKind::UnexpectedEof => {
                self.lost(io::Error::new(io::ErrorKind::ConnectionAborted, why))
            }
            io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => {
                self.lost(io::Error::new(io::ErrorKind::TimedOut, why))
            }
            _ => self.lost(error),
        })
    }

    /// Sets how long the store may be silent.
    pub(crate) fn set_timeout(&mut self, timeout: Duration) -> Result<(), AskError> {
        self.stream.get_mut().set_timeout(timeout).map_err(|source| self.lost(source))
    }

    /// Returns the socket and its session, for an event loop. No reply may be pending.
    pub(crate) fn into_parts(self) -> io::Result<(TcpStream, Option<Session>)> {
        self.stream.into_inner().stream.into_parts()
    }

    pub(crate) fn local_ip(&self) -> IpAddr {
        self.local
    }

    /// Returns which of the name's addresses has answered.
    pub(crate) fn peer(&self) -> SocketAddr {
        self.peer
    }

    pub(crate) fn socket(&self) -> &TcpStream {
        self.stream.get_ref().stream.socket()
    }

    fn address(&self) -> String {
        self.stream.get_ref().address.clone()
    }

    /// Sends a command and waits for the reply.
    pub(crate) fn ask(&mut self, words: &[impl AsRef<[u8]>]) -> Result<Vec<u8>, AskError> {
        let mut command = Vec::new();
        put_command(words, &mut command);
        let sent = self.stream.get_mut().stream.write_all(&command);
        sent.map_err(|source| self.lost(source))?;
        self.next_reply()
    }

    /// Waits for the next reply, for commands that have more than one.
    pub(crate) fn next_reply(&mut self) -> Result<Vec<u8>, AskError> {
        let is_alert = match self.stream.fill_buf() {
            Ok(bytes) => bytes.first() == Some(&TLS_ALERT),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => false,
            Err(error) => return Err(self.lost(error)),
        };
        if is_alert {
            return Err(self.mismatch("the store only accepts TLS connections".to_owned()));
        }

        let reply = read_reply(&mut self.stream).map_err(|source| self.lost(source))?;
        reply.map_err(|text| AskError::Refused { address: self.address(), text })
    }

    fn mismatch(&self, why: String) -> AskError {
        AskError::Handshake { address: self.address(), why }
    }

    fn lost(&self, source: io::Error) -> AskError {
        // Only the port for other stores asks for a certificate.
        if source.to_string().ends_with("CertificateRequired") {
            let text = "this is the port for other stores. Use the one for clients".to_owned();
            return AskError::Refused { address: self.address(), text };
        }

        let closed = |why| io::Error::new(io::ErrorKind::ConnectionAborted, why);
        let source = match source.kind() {
            io::ErrorKind::UnexpectedEof if !self.has_tls => {
                closed("the store closed the connection. If it uses TLS, specify --tls")
            }
            io::ErrorKind::UnexpectedEof => closed("the store closed the connection"),
            io::ErrorKind::WouldBlock => {
                io::Error::new(io::ErrorKind::TimedOut, "the store does not respond")
            }
            _ => source,
        };
        AskError::Lost { address: self.address(), source }
    }
}
