//! Keeps what a node prints to standard error, and picks the lines that say why it has failed.

use raftkv_check::child::printable;

/// Of a call that prints much more, only this much of the start and of the end is kept.
const KEPT_BYTES: usize = 256 << 10;

/// A text of up to this many lines is shown whole.
const WHOLE_LINES_MAX: usize = 24;

/// A longer one is cut to the lines at its two ends, and those around its exception.
const END_LINES: usize = 3;
const NEARBY_LINES: usize = 12;

/// The line of an exception has one of these. Go, Java and Node print the stack below it, and
/// Python above.
const EXCEPTIONS: [&str; 7] =
    ["Error", "Exception", "Assertion", "panic:", "panicked", "fatal error", "terminate called"];

/// A frame with one of these belongs to the language, and would crowd out the user's own.
const RUNTIMES: [&str; 7] =
    ["runtime.", "sync.", "/src/runtime/", "/sync/", "node:internal", "java.base/", "/rustc/"];

#[derive(Default)]
pub(crate) struct Output {
    bytes: Vec<u8>,
    /// Where the output of the current call begins.
    call_start: usize,
}

impl Output {
    pub(crate) fn begin_call(&mut self) {
        if self.bytes.len() > 2 * KEPT_BYTES {
            self.bytes.drain(..self.bytes.len() - KEPT_BYTES);
        }
        self.call_start = self.bytes.len();
    }

    pub(crate) fn extend(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
        if self.bytes.len() > self.call_start + 4 * KEPT_BYTES {
            let middle = self.call_start + KEPT_BYTES..self.bytes.len() - KEPT_BYTES;
            self.bytes.splice(middle, *b"\n");
        }
    }

    /// Returns what the current call has printed, after the last lines before it. Another thread may
    /// have begun to fail while the previous call returned.
    pub(crate) fn describe(&self) -> String {
        let (earlier, own) = self.bytes.split_at(self.call_start);
        let [earlier, own] = [earlier, own].map(String::from_utf8_lossy);
        if own.lines().any(is_exception) {
            return format!("\nits standard error in this call:\n{}", excerpt(&own));
        }

        let mut lines: Vec<&str> = earlier.lines().rev().take(2 * NEARBY_LINES).collect();
        if !own.trim().is_empty() && !lines.iter().copied().any(is_exception) {
            lines.clear();
        }
        lines.reverse();
        lines.extend(own.lines());
        match excerpt(&lines.join("\n")) {
            text if text.is_empty() => text,
            text => format!("\nthe end of its standard error:\n{text}"),
        }
    }
}

/// Shortens a text to the lines that a report has room for, and indents them.
pub(crate) fn excerpt(text: &str) -> String {
    let lines: Vec<&str> = text.lines().filter(|line| !line.trim().is_empty()).collect();
    let mut is_shown = vec![lines.len() <= WHOLE_LINES_MAX; lines.len()];
    let mut show = |range: &mut dyn Iterator<Item = usize>, count| {
        let own = range.filter(|at| !is_runtime(lines[*at]));
        own.take(count).for_each(|at| is_shown[at] = true);
    };

    // Without a known word, it may still be the line above a stack.
    let is_indented = |line: &str| line.starts_with(char::is_whitespace);
    let above_stack = || lines.windows(2).position(|it| !is_indented(it[0]) && is_indented(it[1]));
    let exception = lines.iter().copied().rposition(is_exception).or_else(above_stack);
    let count = if exception.is_some() { END_LINES } else { NEARBY_LINES };
    show(&mut (0..lines.len()), count);
    show(&mut (0..lines.len()).rev(), count);
    if let Some(at) = exception {
        show(&mut (0..at).rev(), NEARBY_LINES);
        show(&mut (at..lines.len()), NEARBY_LINES);
    }

    let mut shown: Vec<String> = Vec::new();
    for (at, line) in lines.iter().enumerate() {
        if is_shown[at] {
            shown.push(format!("  {}", printable(line)));
        } else if at == 0 || is_shown[at - 1] {
            shown.push("  …".to_owned());
        }
    }
    shown.join("\n")
}

fn is_exception(line: &str) -> bool {
    // Frames are indented, except those of Go, such as `main.(*Log).Error(0x1)`.
    let first_word = line.split(char::is_whitespace).next().unwrap_or_default();
    let is_frame = first_word.is_empty() || first_word.contains('(') && line.ends_with(')');
    !is_frame && EXCEPTIONS.iter().any(|word| line.contains(word))
}

fn is_runtime(line: &str) -> bool {
    !is_exception(line) && RUNTIMES.iter().any(|word| line.contains(word))
}
