//! A client that keeps every byte of a reply, in both versions of the protocol.

use std::fmt;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};

use harness::processes::{LONG, wait_for};
use kv_db::redis::resp::put_command;

pub(super) type Words = Vec<Vec<u8>>;

pub(super) fn words(line: &str) -> Words {
    line.split(' ').map(Vec::from).collect()
}

#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Reply {
    /// The first line, with the type.
    pub(super) head: Vec<u8>,
    /// The content of a string.
    pub(super) body: Vec<u8>,
    pub(super) items: Vec<Reply>,
}

impl Reply {
    pub(super) fn error(&self) -> Option<String> {
        self.head.strip_prefix(b"-").map(|text| text.escape_ascii().to_string())
    }
}

impl fmt::Debug for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.head.escape_ascii())?;
        if !self.body.is_empty() {
            write!(f, " {}", self.body.escape_ascii())?;
        }
        if !self.items.is_empty() {
            write!(f, " {:?}", self.items)?;
        }
        Ok(())
    }
}

pub(super) struct Connection {
    stream: BufReader<TcpStream>,
    /// Otherwise, each command waits for the reply to the one before.
    pub(super) is_pipelined: bool,
    /// In bytes.
    pub(super) sent: usize,
}

impl Connection {
    pub(super) fn open(address: SocketAddr, protocol: u8) -> Connection {
        let stream = wait_for("a connection", LONG, || TcpStream::connect(address).ok()).unwrap();
        stream.set_nodelay(true).unwrap();
        stream.set_read_timeout(Some(LONG)).unwrap();

        let mut connection =
            Connection { stream: BufReader::new(stream), is_pipelined: true, sent: 0 };
        assert_eq!(connection.call(words(&format!("HELLO {protocol}"))).error(), None);
        connection
    }

    pub(super) fn call(&mut self, command: Words) -> Reply {
        self.pipeline(&[command]).remove(0)
    }

    pub(super) fn pipeline(&mut self, commands: &[Words]) -> Vec<Reply> {
        if !self.is_pipelined && commands.len() > 1 {
            return commands.iter().map(|command| self.call(command.clone())).collect();
        }
        self.send(commands);
        commands.iter().map(|_| self.reply()).collect()
    }

    pub(super) fn send(&mut self, commands: &[Words]) {
        let mut out = Vec::new();
        commands.iter().for_each(|command| put_command(command, &mut out));
        self.stream.get_mut().write_all(&out).unwrap();
        self.sent += out.len();
    }

    pub(super) fn reply(&mut self) -> Reply {
        let mut line = Vec::new();
        self.stream.read_until(b'\n', &mut line).unwrap();
        let head = line.strip_suffix(b"\r\n").expect("a complete line").to_vec();
        let length = String::from_utf8_lossy(&head[1..]).parse::<usize>();

        let mut reply = Reply { head, ..Reply::default() };
        match (reply.head[0], length) {
            (b'$' | b'=', Ok(length)) => {
                reply.body.resize(length + 2, 0);
                self.stream.read_exact(&mut reply.body).unwrap();
                assert_eq!(reply.body.split_off(length), b"\r\n");
            }
            (b'*' | b'~', Ok(length)) => reply.items = (0..length).map(|_| self.reply()).collect(),
            (b'%', Ok(length)) => reply.items = (0..2 * length).map(|_| self.reply()).collect(),
            _ => {}
        }
        reply
    }
}
