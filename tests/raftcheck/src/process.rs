//! One running copy of the program, and all the ways in which it can fail to reply.

use std::fs::File;
use std::io::{self, BufRead, BufReader, ErrorKind, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use raftkv_check::child::{ProcessGroup, describe_output, printable};
use raftkv_node::internal::HANG;
use serde::de::DeserializeOwned;
use tempfile::TempDir;

use crate::protocol::{Call, Hello, Line, VERSION};

pub(crate) const PROTOCOL: &str = "The program speaks the protocol";

/// The default time for one call.
pub(crate) const TIMEOUT_SECS: u64 = 5;

const LINE_BYTES_MAX: usize = 16 << 20;

const STRAY: &str =
    "Standard output is only for replies, each on one line. Print anything else to standard error";

/// The command that runs a node.
#[derive(Clone)]
pub(crate) struct Program {
    pub(crate) words: Vec<String>,
    /// The time for one call.
    pub(crate) timeout: Duration,
    /// Whether its standard error is ours, instead of a file.
    pub(crate) shows_errors: bool,
    /// Each process gets its `TMPDIR` in here.
    pub(crate) folder: PathBuf,
}

/// Why there is no valid reply.
pub(crate) struct Trouble {
    pub(crate) promise: &'static str,
    /// Continues a sentence whose subject is the node.
    pub(crate) how: String,
}

/// Killed with all its descendants when dropped.
pub(crate) struct Process {
    group: ProcessGroup,
    /// Unlike a pipe, a socket has timeouts. Its standard input and output each have their own,
    /// since a runtime may make only one of them non-blocking.
    input: UnixStream,
    output: BufReader<UnixStream>,
    errors: Option<File>,
    timeout: Duration,
    line: Vec<u8>,
    _folder: TempDir,
}

impl Process {
    /// Starts the program, and returns what it declares about itself.
    pub(crate) fn start(program: &Program) -> Result<(Process, Hello), Trouble> {
        let name = &program.words[0];
        let spawned = Process::spawn(program);
        let mut process =
            spawned.map_err(|why| unspoken(format!("{name:?} can't be run: {why}")))?;

        // Silence here says nothing about its Raft.
        let hello: Hello = process
            .call(&Line { call: &Call::Hello { protocol: VERSION }, skipped: None })
            .map_err(|trouble| unspoken(trouble.how))?;
        if hello.protocol != Some(VERSION) {
            let how = format!(
                "must reply to `hello` with \"protocol\": {VERSION}, the only version that this raftcheck knows"
            );
            return Err(unspoken(how));
        }
        if !(1..=10_000).contains(&hello.election_ticks) {
            return Err(unspoken("must declare 1 to 10,000 `election_ticks`".to_owned()));
        }

        let limited = process.set_timeout(program.timeout);
        limited.map_err(|why| unspoken(format!("can't be given a timeout: {why}")))?;
        Ok((process, hello))
    }

    fn spawn(program: &Program) -> io::Result<Process> {
        let ((input, stdin), (output, stdout)) = (UnixStream::pair()?, UnixStream::pair()?);
        let mut command = Command::new(&program.words[0]);
        let _folder = TempDir::new_in(&program.folder)?;
        command.args(&program.words[1..]).env("TMPDIR", _folder.path());
        command.stdin(OwnedFd::from(stdin)).stdout(OwnedFd::from(stdout));

        let mut errors = None;
        if !program.shows_errors {
            let file = tempfile::Builder::new().append(true).tempfile()?.into_file();
            command.stderr(errors.insert(file).try_clone()?);
        }

        let (group, output) = (ProcessGroup::spawn(&mut command)?, BufReader::new(output));
        let mut process = Process {
            group,
            input,
            output,
            errors,
            timeout: Duration::ZERO,
            line: Vec::new(),
            _folder,
        };
        process.set_timeout(2 * program.timeout)?;
        Ok(process)
    }

    fn set_timeout(&mut self, timeout: Duration) -> io::Result<()> {
        self.timeout = timeout;
        self.output.get_ref().set_read_timeout(Some(timeout))?;
        self.input.set_write_timeout(Some(timeout))
    }

    /// Discards what earlier nodes in this process have printed, which could fill the disk.
    pub(crate) fn forget_output(&self) {
        // If this fails, a report only shows older lines too.
        let _ = self.errors.as_ref().map(|file| file.set_len(0));
    }

    /// Sends a call, and returns the reply. After an error, the process must not be used again.
    pub(crate) fn call<T: DeserializeOwned>(&mut self, line: &Line<'_>) -> Result<T, Trouble> {
        let call = line.call.name();
        let mut trouble = match self.exchange(line) {
            Ok(()) => match self.parse(call) {
                Ok(reply) => return Ok(reply),
                Err(how) => unspoken(how),
            },
            Err(why) => self.explain(call, &why),
        };

        if let Some(errors) = self.errors.take().filter(has_output) {
            trouble.how += &describe_output("its standard error", Ok(errors)).replace("\n  ", "\n");
        }
        Err(trouble)
    }

    /// Writes the call, and reads the next line that isn't blank.
    fn exchange(&mut self, line: &Line<'_>) -> io::Result<()> {
        self.line.clear();
        serde_json::to_writer(&mut self.line, line)?;
        self.line.push(b'\n');
        let written = self.input.write_all(&self.line);
        self.line.clear();
        // A program that has ended may have printed the reason.
        if let Err(why) = written
            && why.kind() != ErrorKind::BrokenPipe
        {
            return Err(why);
        }

        // A program that prints without end never lets a read time out.
        let mut deadline = Instant::now() + self.timeout;
        while !self.line.ends_with(b"\n") || self.line.trim_ascii().is_empty() {
            if self.line.len() > LINE_BYTES_MAX {
                return Err(ErrorKind::FileTooLarge.into());
            } else if Instant::now() > deadline {
                return Err(ErrorKind::TimedOut.into());
            }

            match self.output.fill_buf() {
                Ok([]) => return Err(ErrorKind::UnexpectedEof.into()),
                Ok(bytes) => {
                    let count = bytes.len();
                    self.line.extend_from_slice(bytes);
                    self.output.consume(count);
                }
                // We were suspended, which isn't the program's fault.
                Err(why) if why.kind() == ErrorKind::Interrupted => {
                    deadline = Instant::now() + self.timeout;
                }
                Err(why) => return Err(why),
            }
        }
        Ok(())
    }

    /// Parses the lines that were read, which must be a single reply.
    fn parse<T: DeserializeOwned>(&self, call: &str) -> Result<T, String> {
        let Ok(text) = str::from_utf8(&self.line) else {
            return Err(format!("replies to `{call}` with bytes that aren't UTF-8"));
        };
        let text = text.trim_start_matches('\u{feff}');
        let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
        if let Some(stray) = lines.clone().find(|line| !line.starts_with('{')) {
            return Err(format!(
                "prints something other than a reply during `{call}`: {}\n{STRAY}",
                printable(stray)
            ));
        }

        let reply = lines.next().unwrap_or_default();
        match (serde_json::from_str(reply), lines.next()) {
            (Ok(reply), None) => Ok(reply),
            (Ok(_), Some(more)) => {
                Err(format!("replies to `{call}` with a second line: {}\n{STRAY}", printable(more)))
            }
            (Err(why), _) => {
                let what = if why.is_data() { "a wrong field" } else { "broken JSON" };
                let (why, reply) = (printable(&why.to_string()), printable(reply));
                Err(format!(
                    "replies to `{call}` with {what}: {why}\nThe line is: {reply}\n{STRAY}"
                ))
            }
        }
    }

    /// Says why no whole line has arrived.
    fn explain(&mut self, call: &str, why: &io::Error) -> Trouble {
        let (timeout, begun) = (self.timeout, String::from_utf8_lossy(self.line.trim_ascii()));
        let begun = printable(&begun);
        match why.kind() {
            ErrorKind::FileTooLarge => {
                unspoken(format!("replies to `{call}` with a line of more than 16 MiB: {begun}"))
            }
            ErrorKind::WouldBlock | ErrorKind::TimedOut if !begun.is_empty() => unspoken(format!(
                "doesn't end its reply to `{call}` with a newline within {timeout:?}: {begun}"
            )),
            ErrorKind::WouldBlock | ErrorKind::TimedOut => Trouble {
                promise: HANG,
                how: format!(
                    "doesn't reply to `{call}` within {timeout:?}. It hangs, or doesn't flush its output; see also --timeout"
                ),
            },
            _ => unspoken(format!("{} during `{call}`", self.ending())),
        }
    }

    /// Describes how a process has ended that has closed its output.
    fn ending(&mut self) -> String {
        for _ in 0..100 {
            if let Ok(Some(status)) = self.group.child.try_wait() {
                return format!("ends with {status}");
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        "closes its standard output".to_owned()
    }
}

fn unspoken(how: String) -> Trouble {
    Trouble { promise: PROTOCOL, how }
}

fn has_output(file: &File) -> bool {
    file.metadata().is_ok_and(|metadata| metadata.len() > 0)
}
