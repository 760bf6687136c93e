//! One running copy of the program, and all the ways in which it can fail to reply.

use std::io::{self, BufRead, BufReader, ErrorKind, PipeReader, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{Command, ExitStatus};
use std::time::{Duration, Instant};

use raftkv_check::child::{ProcessGroup, printable};
use raftkv_node::traffic::ENDLESS;
use raftkv_node::watch::HANG;
use raftkv_node::world::PANIC;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::Signal;
use tempfile::TempDir;

use crate::output::{Output, excerpt};
use crate::patience::{LOOK_PERIOD, Patience};
use crate::protocol::{Call, Hello, Line, Reply, VERSION};

pub(crate) const PROTOCOL: &str = "The program speaks the protocol";

/// Stands in for a promise if a process has ended. What that breaks depends on how far the run is.
pub(crate) const DEATH: &str = "The process keeps running";

/// Stands in for a promise if a run has ended through no fault of the node.
pub(crate) const ABANDONED: &str = "The run can be finished";

/// Describes a death that the system may have caused, for lack of memory.
pub(crate) const KILLED: &str = "is killed by SIGKILL";

/// The default time for one call.
pub(crate) const TIMEOUT_SECS: u64 = 5;

const LINE_BYTES_MAX: usize = 16 << 20;

/// One read of this size empties a pipe.
const PIPE_BYTES: usize = 64 << 10;

const STRAY: &str =
    "Standard output is only for replies, each on one line. Print anything else to standard error";

/// A node that fails with one of these has hit a limit of the machine.
const SHORTAGES: [&str; 6] = [
    "no space left on device",
    "disk quota exceeded",
    "too many open files",
    "resource temporarily unavailable",
    "failed to create new os thread",
    "can't start new thread",
];

/// The command that runs a node.
#[derive(Clone)]
pub(crate) struct Program {
    pub(crate) words: Vec<String>,
    /// The time for one call.
    pub(crate) timeout: Duration,
    /// Whether its standard error is passed on to ours.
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
    /// Its standard input and output each have their own socket, since a runtime may make only one
    /// of them non-blocking.
    input: UnixStream,
    output: BufReader<UnixStream>,
    /// `None` once it is closed.
    errors: Option<BufReader<PipeReader>>,
    printed: Output,
    shows_errors: bool,
    timeout: Duration,
    line: Vec<u8>,
    _folder: TempDir,
}

/// Why no whole line has arrived.
enum Silence {
    Ended,
    TimedOut,
    TooLong,
    Abandoned(io::Error),
}

impl Process {
    /// Starts the program, and returns what it declares about itself. An error continues a sentence.
    pub(crate) fn start(program: &Program) -> Result<(Process, Hello), String> {
        let name = &program.words[0];
        let mut process =
            Process::spawn(program).map_err(|why| format!("{name:?} can't be run: {why}"))?;

        let line = Line { call: &Call::Hello { protocol: VERSION }, skipped: None };
        let reply = process.call(&line, None).map_err(|trouble| trouble.how)?;
        check_reply(line.call.name(), &reply).map_err(|trouble| trouble.how)?;
        let hello = reply.hello()?;
        process.timeout = program.timeout;
        Ok((process, hello))
    }

    fn spawn(program: &Program) -> io::Result<Process> {
        let ((input, stdin), (output, stdout)) = (UnixStream::pair()?, UnixStream::pair()?);
        let (errors, stderr) = io::pipe()?;
        input.set_nonblocking(true)?;
        let folder = TempDir::new_in(&program.folder)?;

        let mut command = Command::new(&program.words[0]);
        command.args(&program.words[1..]).env("TMPDIR", folder.path());
        command.stdin(OwnedFd::from(stdin)).stdout(OwnedFd::from(stdout)).stderr(stderr);
        Ok(Process {
            group: ProcessGroup::spawn(&mut command)?,
            input,
            output: BufReader::new(output),
            errors: Some(BufReader::with_capacity(PIPE_BYTES, errors)),
            printed: Output::default(),
            shows_errors: program.shows_errors,
            timeout: 2 * program.timeout,
            line: Vec::new(),
            _folder: folder,
        })
    }

    /// Discards what earlier nodes in this process have printed.
    pub(crate) fn forget_output(&mut self) {
        self.printed = Output::default();
    }

    /// Sends a call, and returns the reply. It is abandoned at the deadline, if there is one. After
    /// an error, here or from [`check_reply`], the process must not be used again.
    pub(crate) fn call(
        &mut self,
        line: &Line<'_>,
        deadline: Option<Instant>,
    ) -> Result<Reply, Trouble> {
        let call = line.call.name();
        self.printed.begin_call();
        let mut trouble = match self.exchange(line, deadline).map(|()| self.parse(call)) {
            Ok(Ok(reply)) => return Ok(reply),
            // Some languages print their last words to standard output.
            Ok(Err(how)) => match self.wait_for_end(2 * LOOK_PERIOD) {
                Some(status) if !status.success() => self.death(call, Some(status)),
                _ => unspoken(how),
            },
            Err(silence) => self.explain(call, silence),
        };
        trouble.how += &self.printed.describe();
        Err(trouble.or_shortage())
    }

    /// Writes the call, and reads the next line that isn't blank.
    fn exchange(&mut self, line: &Line<'_>, deadline: Option<Instant>) -> Result<(), Silence> {
        let mut bytes = serde_json::to_vec(line).expect("all keys are strings");
        bytes.push(b'\n');
        let mut unsent = &bytes[..];
        let mut patience = Patience::new(self.group.child.id());
        self.line.clear();

        loop {
            if !unsent.is_empty() {
                unsent = match self.input.write(unsent) {
                    Ok(count) => &unsent[count..],
                    Err(why) if why.kind() == ErrorKind::WouldBlock => unsent,
                    // A program that has ended may have printed the reason.
                    Err(_) => &[],
                };
            }
            let is_open = self.listen(!unsent.is_empty()).map_err(Silence::Abandoned)?;

            if deadline.is_some_and(|deadline| Instant::now() > deadline) {
                return Err(Silence::Abandoned(ErrorKind::TimedOut.into()));
            } else if self.line.ends_with(b"\n") && !self.line.trim_ascii().is_empty() {
                return Ok(());
            } else if self.line.len() > LINE_BYTES_MAX {
                return Err(Silence::TooLong);
            } else if !is_open {
                return Err(Silence::Ended);
            }

            // A descendant may keep the output open.
            let Some(taken) = patience.look() else { continue };
            if self.status().is_some_and(|status| !status.success()) {
                return Err(Silence::Ended);
            } else if taken >= self.timeout {
                return Err(Silence::TimedOut);
            }
        }
    }

    /// Waits briefly for any output, or for room in the input, and reads what there is. Returns
    /// whether standard output is still open.
    fn listen(&mut self, has_unsent: bool) -> io::Result<bool> {
        // Standard output stands in for a stream that needs no watching.
        let output = PollFd::new(self.output.get_ref(), PollFlags::IN);
        let errors = self.errors.as_ref().map(|it| PollFd::new(it.get_ref(), PollFlags::IN));
        let input = has_unsent.then(|| PollFd::new(&self.input, PollFlags::OUT));
        let mut all = [None, errors, input].map(|it| it.unwrap_or_else(|| output.clone()));
        wait(&mut all, LOOK_PERIOD)?;

        let [has_output, has_errors, _] = all.map(|it| !it.revents().is_empty());
        if has_errors {
            self.read_errors();
        }
        if !has_output {
            return Ok(true);
        }
        let bytes = self.output.fill_buf().unwrap_or_default();
        let count = bytes.len();
        self.line.extend_from_slice(bytes);
        self.output.consume(count);
        Ok(count > 0)
    }

    /// Reads from standard error, which must be readable.
    fn read_errors(&mut self) {
        let Some(errors) = &mut self.errors else { return };
        let bytes = errors.fill_buf().unwrap_or_default();
        self.printed.extend(bytes);
        if self.shows_errors {
            let _ = io::stderr().write_all(bytes);
        }
        match bytes.len() {
            0 => self.errors = None,
            count => errors.consume(count),
        }
    }

    /// Parses the lines that were read, which must be a single reply.
    fn parse(&self, call: &str) -> Result<Reply, String> {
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

    fn explain(&mut self, call: &str, silence: Silence) -> Trouble {
        let (timeout, whole) = (self.timeout, String::from_utf8_lossy(self.line.trim_ascii()));
        let begun = printable(&whole);
        match silence {
            // Fewer messages than this would have to be huge.
            Silence::TooLong if whole.matches(r#""send""#).nth(10_000).is_some() => Trouble {
                promise: ENDLESS,
                how: format!("sends more than 16 MiB of messages in one `{call}`: {begun}"),
            },
            Silence::TooLong => {
                unspoken(format!("replies to `{call}` with a line of more than 16 MiB: {begun}"))
            }
            Silence::TimedOut if !begun.is_empty() => unspoken(format!(
                "doesn't end its reply to `{call}` with a newline within {timeout:?}: {begun}"
            )),
            Silence::TimedOut => Trouble {
                promise: HANG,
                how: format!(
                    "doesn't reply to `{call}` within {timeout:?}. It hangs, or doesn't flush its output; see also --timeout"
                ),
            },
            Silence::Ended => {
                let status = self.wait_for_end(Duration::from_secs(1));
                self.death(call, status)
            }
            Silence::Abandoned(why) => {
                Trouble { promise: ABANDONED, how: format!("can't be waited for: {why}") }
            }
        }
    }

    /// Describes a process that has ended with this status, or has only closed its output.
    fn death(&self, call: &str, status: Option<ExitStatus>) -> Trouble {
        // A shell adds 128 to the signal that has ended its command.
        let kill = Signal::KILL.as_raw();
        let mut how = match status {
            Some(it) if it.signal() == Some(kill) || it.code() == Some(128 + kill) => {
                format!("{KILLED} during `{call}`. Has it used up the memory?")
            }
            Some(status) => format!("ends with {status} during `{call}`"),
            None => format!("closes its standard output during `{call}`"),
        };
        let printed = excerpt(&String::from_utf8_lossy(&self.line));
        if !printed.is_empty() {
            how += &format!("\nits standard output in this call:\n{printed}");
        }
        Trouble { promise: DEATH, how }
    }

    /// Gives the process some time to end, and reads its last words.
    fn wait_for_end(&mut self, time: Duration) -> Option<ExitStatus> {
        let deadline = Instant::now() + time;
        loop {
            let status = self.status();
            let mut all = Vec::from_iter(
                self.errors
                    .iter()
                    .map(|it| PollFd::from_borrowed_fd(it.get_ref().as_fd(), PollFlags::IN)),
            );
            let pause = if status.is_some() { Duration::ZERO } else { Duration::from_millis(2) };
            if wait(&mut all, pause).is_ok_and(|count| count > 0) {
                self.read_errors();
            }
            if status.is_some() || Instant::now() > deadline {
                return status;
            }
        }
    }

    fn status(&mut self) -> Option<ExitStatus> {
        self.group.child.try_wait().ok().flatten()
    }
}

impl Trouble {
    fn or_shortage(self) -> Trouble {
        let how = self.how.to_lowercase();
        let is_short = [PANIC, DEATH].contains(&self.promise)
            && SHORTAGES.iter().any(|words| how.contains(words));
        if is_short { Trouble { promise: ABANDONED, ..self } } else { self }
    }
}

/// Fails if a reply has an `error`.
pub(crate) fn check_reply(call: &str, reply: &Reply) -> Result<(), Trouble> {
    if !reply.is_error() {
        return Ok(());
    }

    let promise = match reply.promise.trim() {
        "" => PANIC,
        // Only a run that fails leaks these few bytes.
        own => printable(own).leak(),
    };
    let how = format!("fails in `{call}`:\n{}", excerpt(&reply.error));
    Err(Trouble { promise, how }.or_shortage())
}

fn unspoken(how: String) -> Trouble {
    Trouble { promise: PROTOCOL, how }
}

/// Returns how many of these are ready.
fn wait(all: &mut [PollFd<'_>], time: Duration) -> io::Result<usize> {
    let time = Timespec::try_from(time).expect("it is short");
    Ok(rustix::io::retry_on_intr(|| poll(all, Some(&time)))?)
}
