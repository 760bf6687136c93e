//! The folder below which the programs keep their temporary files.

use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// Waits for its input to end. Programs may still be writing then, since they are killed at the
/// same moment, so it looks a second time.
const JANITOR: &str = r#"trap '' HUP INT TERM; read end
remove() { chmod -R u+rwX "$1"; rm -rf "$1"; }
remove "$1"; [ "$end" ] || { sleep 1; remove "$1"; }"#;

/// A temporary folder that a shell removes however we end, even by Ctrl-C or `kill -9`.
pub(crate) struct Scratch {
    path: PathBuf,
    janitor: Child,
}

impl Scratch {
    pub(crate) fn new() -> io::Result<Scratch> {
        let folder = tempfile::Builder::new().prefix("raftcheck-").tempdir()?;
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", JANITOR, "sh"]).arg(folder.path());
        shell.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        let janitor = shell.process_group(0).spawn()?;
        Ok(Scratch { path: folder.keep(), janitor })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // A line tells it that all programs have ended.
        if let Some(mut input) = self.janitor.stdin.take() {
            let _ = io::Write::write_all(&mut input, b"end\n");
        }
        let _ = self.janitor.wait();
    }
}
