//! Starts real servers on loopback, and reads their processor time. `benches/peers` includes this file.

use std::error::Error;
use std::ffi::OsStr;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

pub(crate) type Outcome<T = ()> = Result<T, Box<dyn Error>>;

/// Dropping this kills the processes, and deletes their data.
pub(crate) struct Processes {
    pub(crate) children: Vec<Child>,
    /// It has a directory for each process, which is named after its position.
    pub(crate) dir: PathBuf,
}

impl Processes {
    pub(crate) fn new(dir: &Path, name: &str) -> Processes {
        let dir = dir.join(format!("servers-{name}"));
        let _ = fs::remove_dir_all(&dir);
        Processes { children: Vec::new(), dir }
    }

    /// Starts three stores with these further options, and returns their addresses for clients.
    pub(crate) fn raftkv(&mut self, program: &Path, options: &[&str]) -> Outcome<Vec<SocketAddr>> {
        let mut clients = free_addresses(6)?;
        let peers = (1..).zip(clients.split_off(3)).map(|(id, peer)| format!("{id}={peer}"));
        let peers = peers.collect::<Vec<_>>().join(",");

        for (id, address) in (1..).zip(&clients) {
            let mut command = server_command(program);
            command.args(["server", "--log", "error", "--id", &id.to_string()]).args(options);
            self.spawn(command.args([
                "--peers",
                &peers,
                "--listen",
                &address.to_string(),
                "--data",
            ]))?;
        }
        Ok(clients)
    }

    /// Starts a Redis that syncs every write, with these further options.
    pub(crate) fn redis(&mut self, program: &Path, port: u16, options: &[&str]) -> Outcome {
        let mut command = Command::new(program);
        command.args(["--bind", "127.0.0.1", "--port", &port.to_string(), "--save", ""]);
        command.args(["--appendonly", "yes", "--appendfsync", "always"]);
        self.spawn(command.args(options).arg("--dir"))
    }

    /// Runs a command with a new directory as its last argument.
    pub(crate) fn spawn(&mut self, command: &mut Command) -> Outcome {
        let dir = self.dir.join(self.children.len().to_string());
        fs::create_dir_all(&dir)?;
        let process = command.arg(dir).stdout(Stdio::null()).spawn();
        let program = command.get_program().display();
        self.children.push(process.map_err(|error| format!("{program}: {error}"))?);
        Ok(())
    }

    pub(crate) fn processor_time(&self) -> Outcome<Duration> {
        let times = self.children.iter().map(|process| processor_time(process.id()));
        Ok(times.sum::<Option<Duration>>().ok_or("measuring processor time needs Linux")?)
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        for process in &mut self.children {
            let _ = process.kill();
            let _ = process.wait();
        }
        let _ = fs::remove_dir_all(&self.dir);
    }
}

/// Returns a command for `raftkv` without the options in the environment, which would change what
/// is measured.
pub(crate) fn server_command(program: &Path) -> Command {
    // A store asks for these on a system that can't tell accounts apart.
    let is_kept = |name: &OsStr| name == "RAFTKV_NO_PASSWORD" || name == "RAFTKV_NO_TLS";
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        if name.as_encoded_bytes().starts_with(b"RAFTKV_") && !is_kept(&name) {
            command.env_remove(name);
        }
    }
    // The results say so if the data was in memory.
    command.env("RAFTKV_ALLOW_MEMORY_FS", "1");
    command
}

/// Returns ports below those that the system gives to outgoing connections.
pub(crate) fn free_addresses(count: usize) -> Outcome<Vec<SocketAddr>> {
    let all = (24_000..32_000).map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
    let free: Vec<_> = all.filter(|it| TcpListener::bind(it).is_ok()).take(count).collect();
    if free.len() == count { Ok(free) } else { Err("there are too few free ports".into()) }
}

/// Returns how long a process and its finished children have run. This needs Linux.
pub(crate) fn processor_time(process: u32) -> Option<Duration> {
    /// The kernel reports this many ticks per second, whatever its own clock is.
    const TICKS: u32 = 100;

    let text = fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    // Fields 14 to 17 are the times in user and kernel mode. The name is the second.
    let times = text.rsplit_once(')')?.1.split_whitespace().skip(11).take(4);
    let ticks: Option<u64> = times.map(|ticks| ticks.parse::<u64>().ok()).sum();
    Some(Duration::from_secs(ticks?) / TICKS)
}
