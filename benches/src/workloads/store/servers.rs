//! Starts a cluster of real processes on loopback, and reads their processor time.

use std::cell::Cell;
use std::error::Error;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{fs, io};

use kv_db::internal::spread_key;

use crate::workloads::store::connection::{Connection, PATIENCE, encode, server_command};

pub(super) type Outcome<T = ()> = Result<T, Box<dyn Error>>;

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
    processes: Vec<Child>,
    dir: PathBuf,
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
        let addresses = free_addresses(6)?;
        let (clients, peers) = addresses.split_at(3);
        let mut servers = Servers::new(name, dir, clients);

        let peers: Vec<_> = (1..).zip(peers).map(|(id, peer)| format!("{id}={peer}")).collect();
        for (id, address) in (1..).zip(clients) {
            let mut command = server_command(program);
            command.args(["server", "--log", "error", "--id", &id.to_string()]);
            command.args(["--peers", &peers.join(","), "--listen", &address.to_string()]);
            servers.spawn(command.arg("--data"))?;
        }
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
        servers.spawn(command.args(["--port", &clients[0].port().to_string(), "--data"]))?;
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
            let mut command = Command::new(program);
            command.args(["--bind", "127.0.0.1", "--port", &port(node), "--save", ""]);
            command.args(["--cluster-enabled", "yes", "--cluster-port", &port(bus)]);
            command.args(["--appendonly", "yes", "--appendfsync", "always"]);
            servers.spawn(command.arg("--dir"))?;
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
        let dir = dir.join(format!("servers-{name}"));
        let _ = fs::remove_dir_all(&dir);
        let (addresses, seed) = (addresses.to_vec(), Cell::new(0));
        Servers { name, is_redis: false, addresses, processes: Vec::new(), dir, seed }
    }

    /// Runs a command with a new directory as its last argument.
    fn spawn(&mut self, command: &mut Command) -> Outcome {
        let dir = self.dir.join(self.processes.len().to_string());
        fs::create_dir_all(&dir)?;
        let process = command.arg(dir).stdout(Stdio::null()).spawn();
        let program = command.get_program().display();
        self.processes.push(process.map_err(|error| format!("{program}: {error}"))?);
        Ok(())
    }

    /// Repeats a command until it gets this reply, as long as all servers run.
    fn insist(&mut self, address: SocketAddr, words: &[&str], expected: &str) -> Outcome {
        let end = Instant::now() + PATIENCE;
        loop {
            for process in &mut self.processes {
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

    pub(super) fn processor_time(&self) -> Outcome<Duration> {
        let times = self.processes.iter().map(|process| processor_time(process.id()));
        Ok(times.sum::<Option<Duration>>().ok_or("measuring processor time needs Linux")?)
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill();
            let _ = process.wait();
        }
        let _ = fs::remove_dir_all(&self.dir);
    }
}

/// Returns ports below those that the system gives to outgoing connections.
fn free_addresses(count: usize) -> Outcome<Vec<SocketAddr>> {
    let all = (24_000..32_000).map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
    let free: Vec<_> = all.filter(|it| TcpListener::bind(it).is_ok()).take(count).collect();
    if free.len() == count { Ok(free) } else { Err("there are too few free ports".into()) }
}

fn call(address: SocketAddr, words: &[&str]) -> io::Result<String> {
    Connection::open(address)?.call(&encode(words))
}

/// Returns how long a process and its finished children have run. This needs Linux.
pub(super) fn processor_time(process: u32) -> Option<Duration> {
    /// The kernel reports this many ticks per second, whatever its own clock is.
    const TICKS: u32 = 100;

    let text = std::fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    // Fields 14 to 17 are the times in user and kernel mode. The name is the second.
    let times = text.rsplit_once(')')?.1.split_whitespace().skip(11).take(4);
    let ticks: Option<u64> = times.map(|ticks| ticks.parse::<u64>().ok()).sum();
    Some(Duration::from_secs(ticks?) / TICKS)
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
