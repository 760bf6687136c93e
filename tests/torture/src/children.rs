//! The processes of a store under test: starting, pausing and killing them, and what they print.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{ChildStdin, ChildStdout, Command, Stdio};
use std::sync::OnceLock;

use parking_lot::Mutex;
use raftkv_check::child::{ProcessGroup, describe_output};
use rustix::process::Signal;
use tempfile::TempDir;

pub(super) struct Children {
    words: Vec<String>,
    naming: Naming,
    /// These must be dropped before the directory.
    running: Vec<Mutex<Option<ProcessGroup>>>,
    dir: TempDir,
    logs: PathBuf,
    /// The first thing that a node did wrong.
    complaint: OnceLock<String>,
    /// A likely cause of a crash, for the complaint.
    crash_hint: Mutex<Option<&'static str>>,
}

#[derive(Clone, Copy)]
pub(super) struct Naming {
    /// Precedes the id in a node's name.
    pub(super) title: &'static str,
    pub(super) first_id: usize,
}

/// Where a node's standard input and output go.
#[derive(Clone, Copy)]
pub(super) enum Streams {
    Logged,
    Piped,
}

impl Children {
    /// Prepares the nodes. With a `home`, all their files are inside it, and their logs remain
    /// there. Otherwise, the logs are removed with the data.
    pub(super) fn new(
        command: &str,
        nodes: usize,
        naming: Naming,
        home: Option<&Path>,
    ) -> Result<Self, String> {
        let dir = home.map_or_else(TempDir::new, TempDir::new_in);
        let dir = dir.map_err(|e| format!("cannot create a directory: {e}"))?;
        let children = Children {
            words: split(command)?,
            naming,
            running: (0..nodes).map(|_| Mutex::default()).collect(),
            logs: home.unwrap_or(dir.path()).to_owned(),
            dir,
            complaint: OnceLock::new(),
            crash_hint: Mutex::default(),
        };

        // An earlier cluster of the same test may have left its output.
        for node in 0..nodes {
            let emptied = children.log(node).and_then(|log| log.set_len(0));
            emptied.map_err(|e| format!("cannot create a log: {e}"))?;
        }
        Ok(children)
    }

    pub(super) fn count(&self) -> usize {
        self.running.len()
    }

    pub(super) fn name(&self, node: usize) -> String {
        format!("{}{}", self.naming.title, self.id(node))
    }

    fn id(&self, node: usize) -> usize {
        self.naming.first_id + node
    }

    pub(super) fn set_crash_hint(&self, hint: Option<&'static str>) {
        *self.crash_hint.lock() = hint;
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
                let pipes = group.child.stdin.take().zip(group.child.stdout.take());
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
            let mut word = word.replace("{id}", &self.id(node).to_string());
            for (placeholder, port) in ports {
                word = word.replace(placeholder, &port.to_string());
            }
            word.replace("{dir}", &dir.to_string_lossy())
        };

        let mut command = Command::new(fill(&self.words[0]));
        // The directory is temporary, so it may be on a tmpfs, where raftkv would create no store.
        command.env("RAFTKV_ALLOW_MEMORY_FS", "1");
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
        let status = self.running[node].lock().as_mut().map(|group| group.child.try_wait());
        if let Some(Ok(Some(status))) = status {
            let hint = self.crash_hint.lock().map(|hint| format!(". {hint}")).unwrap_or_default();
            self.complain(node, &format!("has ended by itself, with {status}{hint}"));
        }
    }

    pub(super) fn complain(&self, node: usize, what: &str) {
        self.complaint
            .get_or_init(|| format!("{} {what}{}", self.name(node), self.last_output(node)));
    }

    /// Returns the end of each node's log.
    pub(super) fn last_outputs(&self) -> String {
        (0..self.count()).map(|node| self.last_output(node)).collect()
    }

    /// Returns the end of a node's log, on lines of its own.
    fn last_output(&self, node: usize) -> String {
        describe_output(&self.name(node), self.log(node))
    }

    /// Opens a node's log, for reading and appending.
    pub(super) fn log(&self, node: usize) -> io::Result<File> {
        let path = self.logs.join(self.name(node).replace(' ', "-") + ".log");
        File::options().create(true).read(true).append(true).open(path)
    }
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
}
