//! The output of a command.

/// The core doesn't log, so these have no effect, except that `none` silences all output.
const LEVELS: [&str; 6] = ["DEBUG", "INFO", "WARN", "ERROR", "FATAL", "NONE"];

#[derive(Debug, Default)]
pub(super) struct Transcript {
    text: String,
    level: usize,
}

impl Transcript {
    pub(super) fn line(&mut self, line: &str) {
        self.push(line);
        self.push("\n");
    }

    pub(super) fn push(&mut self, text: &str) {
        if !self.is_quiet() {
            self.text.push_str(text);
        }
    }

    /// Removes and returns all output so far.
    pub(super) fn take(&mut self) -> String {
        std::mem::take(&mut self.text)
    }

    /// Restores earlier output, and indents everything since then.
    pub(super) fn indent_after(&mut self, before: String) {
        let inner = std::mem::replace(&mut self.text, before);
        for line in inner.lines() {
            self.text.push_str("  ");
            self.text.push_str(line);
            self.text.push('\n');
        }
    }

    pub(super) fn is_quiet(&self) -> bool {
        self.level == LEVELS.len() - 1
    }

    /// For [`Transcript::restore_level`].
    pub(super) fn level(&self) -> usize {
        self.level
    }

    pub(super) fn restore_level(&mut self, level: usize) {
        self.level = level;
    }

    /// Sets the log level, or returns false if it doesn't exist.
    pub(super) fn set_level(&mut self, name: &str) -> bool {
        let found = LEVELS.iter().position(|level| level.eq_ignore_ascii_case(name));
        self.level = found.unwrap_or(self.level);
        found.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn indented_text_ends_in_a_newline() {
        let mut out = Transcript::default();
        out.line("> 1");
        let before = out.take();
        out.push("a\n  b");
        out.indent_after(before);
        assert_eq!(out.take(), "> 1\n  a\n    b\n");
    }

    #[test]
    fn only_the_last_level_is_quiet() {
        let mut out = Transcript::default();
        assert!(out.set_level("Fatal") && !out.is_quiet());
        assert!(!out.set_level("foo") && !out.is_quiet());
        assert!(out.set_level("none") && out.is_quiet());
        out.push("x");
        assert_eq!(out.take(), "");
    }
}
