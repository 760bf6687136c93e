//! Child processes that never outlive the harness, and what they print.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process, kill_process_group};

const SHOWN_LINES: usize = 10;
const SHOWN_LINE_CHARS: usize = 200;
const TAIL_BYTES: u64 = 1 << 16;

/// A process with all its descendants, killed when dropped.
///
/// The group's leader is a shell that kills the group once its input ends. This happens however
/// the harness ends, even by `kill -9`, and needs no signal handlers in a library.
#[derive(Debug)]
pub struct ProcessGroup {
    guard: Child,
    pub child: Child,
}

/// The system sends SIGHUP to a paused group that loses its parent.
const GUARD: &str = "trap '' HUP; read child; read end; kill -s KILL -- ${child:+-$child} 0";

impl ProcessGroup {
    pub fn spawn(command: &mut Command) -> io::Result<ProcessGroup> {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", GUARD]).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        let mut guard = shell.process_group(0).spawn()?;

        let child = command.process_group(guard.id().cast_signed()).spawn();
        let child = child.inspect_err(|_| drop(guard.wait()))?;
        let group = ProcessGroup { guard, child };
        writeln!(group.guard.stdin.as_ref().expect("it is piped"), "{}", group.child.id())?;
        Ok(group)
    }

    /// Sends a signal to the process and its descendants.
    pub fn signal(&self, signal: Signal) {
        // Only wrappers like `timeout` have a group of their own, and any process may have ended.
        let _ = kill_process_group(Pid::from_child(&self.child), signal);
        let _ = kill_process_group(Pid::from_child(&self.guard), signal);
        let _ = kill_process(Pid::from_child(&self.guard), Signal::CONT);
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
        let _ = self.child.kill();
        let _ = self.child.wait();
        let _ = self.guard.wait();
    }
}

/// Returns the end of a child's log, on lines of its own.
pub fn describe_output(name: &str, log: io::Result<File>) -> String {
    let mut bytes = Vec::new();
    let read = log.and_then(|mut log| {
        log.seek(SeekFrom::Start(log.metadata()?.len().saturating_sub(TAIL_BYTES)))?;
        log.take(TAIL_BYTES).read_to_end(&mut bytes)
    });
    let text = String::from_utf8_lossy(&bytes);
    let mut lines: Vec<String> = text.lines().rev().take(SHOWN_LINES).map(printable).collect();
    lines.reverse();

    match read {
        Ok(0) => format!("\n  {name} has printed nothing."),
        Ok(_) => format!("\n  The last output of {name}:\n    {}", lines.join("\n    ")),
        Err(e) => format!("\n  The output of {name} can't be read: {e}"),
    }
}

/// Shortens a line of a child's output, and keeps it from controlling the terminal.
pub fn printable(line: &str) -> String {
    line.chars().take(SHOWN_LINE_CHARS).map(|c| if c.is_control() { ' ' } else { c }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descendants_end_with_a_kill_or_with_the_harness() {
        for is_harness_gone in [false, true] {
            let mut command = Command::new("sh");
            command.args(["-c", "(echo; sleep 60; echo survived) & wait"]).stdout(Stdio::piped());
            let mut group = ProcessGroup::spawn(&mut command).unwrap();
            let mut output = group.child.stdout.take().unwrap();
            output.read_exact(&mut [0]).unwrap();

            if is_harness_gone {
                group.signal(Signal::STOP);
                group.guard.stdin = None;
            } else {
                drop(group);
            }
            assert_eq!(io::read_to_string(output).unwrap(), "");
        }
    }
}
