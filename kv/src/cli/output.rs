//! Writes to stdout and stderr in the background.
//!
//! Writing to a pipe blocks if the other end stops reading, which must not affect the store's
//! clients. Output is therefore buffered. If the buffer is full, lines are dropped, and their
//! number is reported as soon as writing is possible again.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crossbeam::channel::{Receiver, Sender, bounded};

use crate::text::{one_line, printable};

const LINES_MAX: usize = 4096;

/// For the remaining output on exit.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

enum Item {
    Text(Vec<u8>),
    /// Reports that all lines before it have been written.
    Flush(Sender<()>),
}

/// Writes lines without ever blocking (but drops some if the reader is too slow).
#[derive(Clone)]
pub(crate) struct Console {
    queue: Sender<Item>,
    dropped: Arc<AtomicU64>,
}

impl Console {
    /// Starts a thread that writes to `stream`.
    pub(crate) fn start(name: &str, stream: impl Write + Send + 'static) -> io::Result<Console> {
        let (queue, items) = bounded(LINES_MAX);
        let dropped = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&dropped);
        let thread = std::thread::Builder::new().name(name.to_owned());
        thread.spawn(move || write(stream, &items, &counter))?;
        Ok(Console { queue, dropped })
    }

    /// Waits a moment for the remaining lines to be written.
    pub(crate) fn finish(&self) {
        let (done, written) = bounded(1);
        if self.queue.send_timeout(Item::Flush(done), FLUSH_TIMEOUT).is_ok() {
            let _ = written.recv_timeout(FLUSH_TIMEOUT);
        }
    }

    /// Sends panic messages here, too.
    pub(crate) fn take_panics(&self) {
        let output = self.clone();
        std::panic::set_hook(Box::new(move |panic| {
            let thread = std::thread::current();
            let mut text = format!("thread '{}' {panic}\n", thread.name().unwrap_or("unnamed"));
            let backtrace = Backtrace::capture();
            if backtrace.status() == BacktraceStatus::Captured {
                text.push_str(&format!("{backtrace}\n"));
            }
            let _ = output.clone().write_all(printable(&text).as_bytes());
        }));
    }
}

impl Write for Console {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        if self.queue.try_send(Item::Text(text.to_vec())).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
        Ok(text.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn write(mut stream: impl Write, items: &Receiver<Item>, dropped: &AtomicU64) {
    for item in items {
        // Keep going even if the pipe is closed, because the store doesn't depend on
        // its log messages.
        match item {
            Item::Text(text) => {
                let _ = stream.write_all(&text).and_then(|()| stream.flush());
            }
            Item::Flush(done) => {
                let _ = done.send(());
            }
        }
        if items.is_empty() {
            let count = dropped.swap(0, Ordering::Relaxed);
            if count > 0 {
                let _ = writeln!(
                    stream,
                    "raftkv: {count} lines are missing here, because nothing was reading the output"
                );
            }
        }
    }
}

/// Prints a message (nothing happens if stdout is closed).
pub(super) fn say(text: &str) {
    let mut out = io::stdout().lock();
    let _ = out.write_all(printable(text).as_bytes()).and_then(|()| out.flush());
}

/// Prints a line to stderr (nothing happens if that is closed).
pub(super) fn remark(text: &str) {
    let _ = writeln!(io::stderr(), "{}", one_line(text));
}

/// Prints a message in the background, in case stdout is blocked.
pub(super) fn announce(text: &str) -> io::Result<()> {
    Console::start("stdout", io::stdout())?.write_all(printable(text).as_bytes())
}

/// Quotes a word of a command that the user may copy into a shell.
pub(super) fn quoted(word: &str) -> String {
    shlex::try_quote(word).map_or(word.to_owned(), String::from)
}

#[cfg(test)]
mod tests {
    use parking_lot::{Condvar, Mutex};

    use super::*;

    /// A pipe that blocks until it's opened.
    #[derive(Clone, Default)]
    struct Pipe(Arc<Shared>);

    #[derive(Default)]
    struct Shared {
        is_open: Mutex<bool>,
        opened: Condvar,
        text: Mutex<Vec<u8>>,
    }

    impl Write for Pipe {
        fn write(&mut self, text: &[u8]) -> io::Result<usize> {
            let mut is_open = self.0.is_open.lock();
            while !*is_open {
                self.0.opened.wait(&mut is_open);
            }
            self.0.text.lock().extend_from_slice(text);
            Ok(text.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn an_unread_pipe_blocks_no_writer_and_dropped_lines_are_counted() {
        let pipe = Pipe::default();
        let mut output = Console::start("output", pipe.clone()).expect("a thread");
        for number in 0..2 * LINES_MAX {
            output.write_all(format!("{number}\n").as_bytes()).expect("never fails");
        }
        *pipe.0.is_open.lock() = true;
        pipe.0.opened.notify_all();
        // `finish` could time out on a busy machine.
        let (done, written) = bounded(1);
        output.queue.send(Item::Flush(done)).expect("open");
        written.recv().expect("written");
        output.write_all(b"last\n").expect("never fails");
        let text = loop {
            let text = String::from_utf8(pipe.0.text.lock().clone()).expect("text");
            if text.contains("last") {
                break text;
            }
            std::thread::yield_now();
        };
        let lines: Vec<&str> = text.lines().collect();
        let count = lines.iter().filter(|line| line.parse::<usize>().is_ok()).count();
        let missing = format!("raftkv: {} lines are missing here", 2 * LINES_MAX - count);
        assert!(lines.iter().any(|line| line.starts_with(&missing)), "{count} came");
        assert!(count >= LINES_MAX, "{count} came");
    }
}
