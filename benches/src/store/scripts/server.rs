//! Runs `raftkv cluster` as a child process, so that this crate needs neither the server nor Lua.

use std::io::{self, BufRead, BufReader};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::process::{Child, Stdio};

use crate::against::build_server;
use crate::store::connection::server_command;
use crate::store::regions::Outcome;

const STORES: u16 = 3;

/// A process with three stores. Dropping this kills it, and deletes its data.
pub(super) struct Server {
    /// Where the stores listen for clients.
    pub(super) addresses: Vec<SocketAddr>,
    process: Child,
    dir: PathBuf,
}

impl Server {
    /// Builds the program, starts it with an empty `dir`, and waits until it accepts clients.
    pub(super) fn start(dir: PathBuf) -> Outcome<Server> {
        let mut command = server_command(&build_server()?);
        command.args(["cluster", "--log", "error", "--stores", &STORES.to_string()]);
        command.args(["--port", &free_ports()?.to_string(), "--data"]).arg(&dir);

        let _ = std::fs::remove_dir_all(&dir);
        let process = command.stdout(Stdio::piped()).spawn()?;
        let mut server = Server { addresses: Vec::new(), process, dir };

        // Once all stores run, the program prints a line like `store 1  127.0.0.1:7001` for each.
        let output = server.process.stdout.as_mut().expect("the output is piped");
        let lines = BufReader::new(output).lines().map_while(Result::ok);
        let addresses = lines.filter_map(|line| line.rsplit(' ').next()?.parse().ok());
        server.addresses = addresses.take(STORES.into()).collect();
        if server.addresses.len() < STORES.into() {
            return Err("the server does not start".into());
        }
        Ok(server)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}

/// Returns the first of as many consecutive free ports as there are stores.
fn free_ports() -> io::Result<u16> {
    let bind = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port));
    for _ in 0..100 {
        let first = bind(0)?.local_addr()?.port();
        if (1..STORES).all(|k| first.checked_add(k).is_some_and(|port| bind(port).is_ok())) {
            return Ok(first);
        }
    }
    Err(io::Error::other(format!("there are no {STORES} consecutive free ports")))
}
