//! The processes of a store under test: starting, pausing and killing them, and what they print.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::OnceLock;

use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tempfile::TempDir;

const SHOWN_LINES: usize = 10;
const SHOWN_LINE_CHARS: usize = 200;
const TAIL_BYTES: u64 = 1 << 16;

pub(super) struct Children {
    words: Vec<String>,
    /// Precedes the id in a node's name.
    title: &'static str,
    /// These must be dropped before the directory.
    running: Vec<Mutex<Option<ProcessGroup>>>,
    dir: TempDir,
    /// The first thing that a node did wrong.
    complaint: OnceLock<String>,
}

/// Where a node's standard input and output go.
#[derive(Clone, Copy)]
pub(super) enum Streams {
    Logged,
    Piped,
}

impl Children {
    pub(super) fn new(command: &str, nodes: usize, title: &'static str) -> Result<Self, String> {
        Ok(Children {
            words: split(command)?,
            title,
            running: (0..nodes).map(|_| Mutex::default()).collect(),
            dir: TempDir::new().map_err(|e| format!("cannot create a directory: {e}"))?,
            complaint: OnceLock::new(),
        })
    }

    pub(super) fn count(&self) -> usize {
        self.running.len()
    }

    pub(super) fn name(&self, node: usize) -> String {
        format!("{}{}", self.title, node + 1)
    }

    /// Starts a node, with `{id}`, `{dir}` and the given ports filled in. Returns its pipes, if
    /// any. [`Children::check`] reports a failure.
    pub(super) fn start(
        &self,
        node: usize,
        ports: &[(String, u16)],
        streams: Streams,
    ) -> Option<(ChildStdin, ChildStdout)> {
        match self.spawn(node, ports, streams) {
            Ok(mut group) => {
                let pipes = group.node.stdin.take().zip(group.node.stdout.take());
                *self.running[node].lock() = Some(group);
                pipes
            }
            Err(e) => {
                self.complaint.get_or_init(|| format!("cannot start {}: {e}", self.words[0]));
                None
            }
        }
    }

    fn spawn(
        &self,
        node: usize,
        ports: &[(String, u16)],
        streams: Streams,
    ) -> io::Result<ProcessGroup> {
        let dir = self.dir.path().join(format!("node{node}"));
        fs::create_dir_all(&dir)?;
        let fill = |word: &String| {
            let mut word = word.replace("{id}", &(node + 1).to_string());
            for (placeholder, port) in ports {
                word = word.replace(placeholder, &port.to_string());
            }
            word.replace("{dir}", &dir.to_string_lossy())
        };

        let mut command = Command::new(fill(&self.words[0]));
        command.args(self.words[1..].iter().map(fill)).stderr(self.log(node)?);
        match streams {
            Streams::Logged => command.stdin(Stdio::null()).stdout(self.log(node)?),
            Streams::Piped => command.stdin(Stdio::piped()).stdout(Stdio::piped()),
        };
        ProcessGroup::spawn(&mut command)
    }

    pub(super) fn kill(&self, node: usize) {
        // A restart must not cover up a crash.
        self.notice_end(node);
        let group = self.running[node].lock().take();
        drop(group);
    }

    pub(super) fn set_paused(&self, node: usize, is_paused: bool) {
        if let Some(group) = &*self.running[node].lock() {
            group.signal(if is_paused { Signal::STOP } else { Signal::CONT });
        }
    }

    /// Fails if a node has ended by itself, or has caused a complaint.
    pub(super) fn check(&self) -> Result<(), String> {
        (0..self.count()).for_each(|node| self.notice_end(node));
        self.complaint.get().cloned().map_or(Ok(()), Err)
    }

    fn notice_end(&self, node: usize) {
        let status = self.running[node].lock().as_mut().map(|group| group.node.try_wait());
        if let Some(Ok(Some(status))) = status {
            self.complain(node, &format!("has ended by itself, with {status}"));
        }
    }

    pub(super) fn complain(&self, node: usize, what: &str) {
        self.complaint
            .get_or_init(|| format!("{} {what}{}", self.name(node), self.last_output(node)));
    }

    /// Returns the end of a node's log, on lines of its own.
    pub(super) fn last_output(&self, node: usize) -> String {
        let mut bytes = Vec::new();
        let read = self.log(node).and_then(|mut log| {
            log.seek(SeekFrom::Start(log.metadata()?.len().saturating_sub(TAIL_BYTES)))?;
            log.take(TAIL_BYTES).read_to_end(&mut bytes)
        });
        let text = String::from_utf8_lossy(&bytes);
        let mut lines: Vec<String> = text.lines().rev().take(SHOWN_LINES).map(printable).collect();
        lines.reverse();

        let name = self.name(node);
        match read {
            Ok(0) => format!("\n  {name} has printed nothing."),
            Ok(_) => format!("\n  The last output of {name}:\n    {}", lines.join("\n    ")),
            Err(e) => format!("\n  The output of {name} can't be read: {e}"),
        }
    }

    /// Opens a node's log, for reading and appending.
    pub(super) fn log(&self, node: usize) -> io::Result<File> {
        let path = self.dir.path().join(format!("log{node}"));
        File::options().create(true).read(true).append(true).open(path)
    }
}

/// Shortens a line of a node's output, and keeps it from controlling the terminal.
pub(super) fn printable(line: &str) -> String {
    line.chars().take(SHOWN_LINE_CHARS).map(|c| if c.is_control() { ' ' } else { c }).collect()
}

/// Splits a command into words like a shell. If it only has quotes within words, as in
/// `--peers=["a","b"]`, these are meant for the program.
fn split(command: &str) -> Result<Vec<String>, String> {
    let is_quoted = |word: &str| {
        word.ends_with('\\') || word.split('=').any(|part| part.starts_with(['"', '\'']))
    };
    let words = match command.split_whitespace().any(is_quoted) {
        true => shlex::split(command).ok_or("the command has a quote that isn't closed")?,
        false => command.split_whitespace().map(str::to_owned).collect(),
    };
    if words.is_empty() { Err("the command is empty".to_owned()) } else { Ok(words) }
}

/// A node with all its descendants, killed when dropped.
///
/// The group's leader is a shell that kills the group once its input ends. This happens however
/// the harness ends, even by `kill -9`, and needs no signal handlers in a library.
struct ProcessGroup {
    guard: Child,
    node: Child,
}

/// The system sends SIGHUP to a paused group that loses its parent.
const GUARD: &str = "trap '' HUP; read node; read end; kill -s KILL -- ${node:+-$node} 0";

impl ProcessGroup {
    fn spawn(command: &mut Command) -> io::Result<ProcessGroup> {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", GUARD]).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        let mut guard = shell.process_group(0).spawn()?;

        let node = command.process_group(guard.id().cast_signed()).spawn();
        let node = node.inspect_err(|_| drop(guard.wait()))?;
        let group = ProcessGroup { guard, node };
        writeln!(group.guard.stdin.as_ref().expect("it is piped"), "{}", group.node.id())?;
        Ok(group)
    }

    fn signal(&self, signal: Signal) {
        // Only wrappers like `timeout` have a group of their own, and any process may have ended.
        let _ = kill_process_group(Pid::from_child(&self.node), signal);
        let _ = kill_process_group(Pid::from_child(&self.guard), signal);
        let _ = kill_process(Pid::from_child(&self.guard), Signal::CONT);
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
        let _ = self.node.kill();
        let _ = self.node.wait();
        let _ = self.guard.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_group_words() {
        assert_eq!(split("a 'b c'\n --d=\"e f\" ''").unwrap(), ["a", "b c", "--d=e f", ""]);
        assert_eq!(split(r"my\ node x").unwrap(), ["my node", "x"]);
        assert_eq!(split(r#"a --peers=["b"]"#).unwrap(), ["a", r#"--peers=["b"]"#]);
        assert!(split("a 'b").unwrap_err().contains("quote"));
        assert!(split(" ").unwrap_err().contains("empty"));
    }

    #[test]
    fn descendants_end_with_a_kill_or_with_the_harness() {
        for is_harness_gone in [false, true] {
            let command = "sh -c '(echo; sleep 60; echo survived) & wait'";
            let children = Children::new(command, 1, "n").unwrap();
            let (_input, mut output) = children.start(0, &[], Streams::Piped).unwrap();
            output.read_exact(&mut [0]).unwrap();

            if is_harness_gone {
                children.set_paused(0, true);
                children.running[0].lock().as_mut().unwrap().guard.stdin = None;
                crate::loopback::wait_for("the end", crate::PATIENCE, || children.check().err())
                    .unwrap();
            } else {
                children.kill(0);
            }
            assert_eq!(io::read_to_string(output).unwrap(), "");
        }
    }
}
