//! Talks to real servers, one command at a time.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use kv_db::redis::resp::put_command;

/// How long a server may take to start, or to answer.
pub(super) const PATIENCE: Duration = Duration::from_secs(60);

/// A Redis client for replies that are a number or text.
pub(super) struct Connection(BufReader<TcpStream>);

impl Connection {
    pub(super) fn open(address: SocketAddr) -> io::Result<Connection> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(PATIENCE))?;
        Ok(Connection(BufReader::new(stream)))
    }

    pub(super) fn call(&mut self, command: &[u8]) -> io::Result<String> {
        self.0.get_mut().write_all(command)?;
        let line = self.line()?;
        match line.split_at_checked(1) {
            Some(("+" | ":", text)) => Ok(text.to_owned()),
            Some(("$", length)) if let Ok(length) = length.parse() => {
                let text = io::read_to_string((&mut self.0).take(length))?;
                self.line().map(|_| text)
            }
            _ => Err(io::Error::other(format!("a store replied {line:?}"))),
        }
    }

    fn line(&mut self) -> io::Result<String> {
        (&mut self.0).lines().next().unwrap_or_else(|| Err(io::ErrorKind::UnexpectedEof.into()))
    }
}

pub(super) fn encode(words: &[&str]) -> Vec<u8> {
    let mut out = Vec::new();
    put_command(words, &mut out);
    out
}
