//! Starts a cluster of real processes, and waits until it takes writes.

use std::cell::Cell;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use kv_db::node::spread::spread_key;

use crate::measure::processes::{Outcome, Processes, free_addresses, server_command};
use crate::workloads::store::connection::{Connection, PATIENCE, encode};

/// The planner leaves a region alone for three seconds after moving its leader.
pub(super) const STILL: Duration = Duration::from_secs(4);

/// The hash tags that belong to the first, second and last third of Redis Cluster's slots.
pub(super) const REDIS_TAGS: [&str; 3] = ["{b}", "{c}", "{a}"];
const REDIS_SLOTS: [[&str; 2]; 3] = [["0", "5460"], ["5461", "10922"], ["10923", "16383"]];

/// Dropping this kills the processes, and deletes their data.
pub(super) struct Servers {
    pub(super) name: &'static str,
    pub(super) is_redis: bool,
    /// Of the three servers that take writes.
    pub(super) addresses: Vec<SocketAddr>,
    pub(super) processes: Processes,
    seed: Cell<u64>,
}

impl Servers {
    /// Starts three stores, and splits the [keys](spread_key) into equal regions.
    pub(super) fn raftkv(
        name: &'static str,
        dir: &Path,
        program: &Path,
        regions: usize,
    ) -> Outcome<Servers> {
        let mut servers = Servers::new(name, dir, &[]);
        let clients = servers.processes.raftkv(program, &[])?;
        servers.addresses.clone_from(&clients);
        clients.iter().try_for_each(|address| servers.insist(*address, &["DEL", "k"], "0"))?;

        for number in 1..regions {
            let key = spread_key(((number << 16) / regions) as u16, "");
            servers.insist(clients[0], &["CTL", "SPLIT", str::from_utf8(&key)?], "OK")?;
        }
        // The planner spreads the leaders.
        let mut before = String::new();
        while regions > 1
            && let now = call(clients[0], &["CTL", "REGIONS"])?
            && now != before
        {
            before = now;
            std::thread::sleep(STILL);
        }
        Ok(servers)
    }

    /// Starts three stores in one process.
    pub(super) fn cluster(name: &'static str, dir: &Path, program: &Path) -> Outcome<Servers> {
        let addresses = free_addresses(100)?;
        let clients = addresses.windows(3).find(|it| it[0].port() + 2 == it[2].port());
        let clients = clients.ok_or("there are no three consecutive free ports")?;
        let mut servers = Servers::new(name, dir, clients);

        let mut command = server_command(program);
        command.args(["cluster", "--log", "error", "--stores", "3"]);
        servers.processes.spawn(command.args([
            "--port",
            &clients[0].port().to_string(),
            "--data",
        ]))?;
        clients.iter().try_for_each(|address| servers.insist(*address, &["DEL", "k"], "0"))?;
        Ok(servers)
    }

    /// Starts three masters with two replicas each. All of them sync every write.
    pub(super) fn redis(name: &'static str, dir: &Path, program: &Path) -> Outcome<Servers> {
        let addresses = free_addresses(18)?;
        let (nodes, buses) = addresses.split_at(9);
        let mut servers = Servers::new(name, dir, &nodes[..3]);
        servers.is_redis = true;

        let port = |address: &SocketAddr| address.port().to_string();
        for (node, bus) in nodes.iter().zip(buses) {
            let options = ["--cluster-enabled", "yes", "--cluster-port", &port(bus)];
            servers.processes.redis(program, node.port(), &options)?;
            servers.insist(*node, &["PING"], "PONG")?;
        }

        for (node, bus) in nodes.iter().zip(buses).skip(1) {
            call(nodes[0], &["CLUSTER", "MEET", "127.0.0.1", &port(node), &port(bus)])?;
        }
        for (at, [first, last]) in REDIS_SLOTS.into_iter().enumerate() {
            call(nodes[at], &["CLUSTER", "ADDSLOTSRANGE", first, last])?;
            let id = call(nodes[at], &["CLUSTER", "MYID"])?;
            servers.insist(nodes[at + 3], &["CLUSTER", "REPLICATE", &id], "OK")?;
            servers.insist(nodes[at + 6], &["CLUSTER", "REPLICATE", &id], "OK")?;
        }
        for (master, tag) in nodes.iter().zip(REDIS_TAGS) {
            servers.insist(*master, &["DEL", tag], "0")?;
            servers.insist(*master, &["WAIT", "2", "100"], "2")?;
        }
        Ok(servers)
    }

    fn new(name: &'static str, dir: &Path, addresses: &[SocketAddr]) -> Servers {
        let (addresses, processes) = (addresses.to_vec(), Processes::new(dir, name));
        Servers { name, is_redis: false, addresses, processes, seed: Cell::new(0) }
    }

    /// Repeats a command until it gets this reply, as long as all servers run.
    fn insist(&mut self, address: SocketAddr, words: &[&str], expected: &str) -> Outcome {
        let end = Instant::now() + PATIENCE;
        loop {
            for process in &mut self.processes.children {
                if let Some(status) = process.try_wait()? {
                    return Err(format!("a server has ended with {status}").into());
                }
            }

            match call(address, words) {
                Ok(reply) if reply == expected => return Ok(()),
                last if Instant::now() > end => return Err(format!("{words:?}: {last:?}").into()),
                _ => std::thread::sleep(Duration::from_millis(50)),
            }
        }
    }

    /// Returns another seed each time, so that no round repeats the keys of an earlier one.
    pub(super) fn next_seed(&self) -> u64 {
        self.seed.replace(self.seed.get() + 1)
    }
}

fn call(address: SocketAddr, words: &[&str]) -> io::Result<String> {
    Connection::open(address)?.call(&encode(words))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_that_fails_to_start_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let error = Servers::cluster("failing", dir.path(), Path::new("false")).err().unwrap();
        assert_eq!(error.to_string(), "a server has ended with exit status: 1");
    }
}
