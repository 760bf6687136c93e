//! Checks a script's text before Lua compiles it, and reads its shebang.

use super::errors::printable;
use crate::SCRIPT_BYTES_MAX;

/// Lua compiles a chain of branches in quadratic time, and can't be interrupted while it does.
const BRANCHES_MAX: usize = 4096;

pub(super) struct Source<'a> {
    /// The text after the shebang. It includes the shebang's line break, to keep line numbers.
    pub(super) code: &'a [u8],
    pub(super) is_read_only: bool,
}

impl<'a> Source<'a> {
    pub(super) fn parse(text: &'a [u8]) -> Result<Self, String> {
        // Also guards against CVE-2025-46819: a delimiter like `[==[` with a billion `=` overflows
        // an `int` in Lua's lexer, which then reads out of bounds.
        if text.len() > SCRIPT_BYTES_MAX {
            return Err(format!("ERR the script is longer than {} KiB", SCRIPT_BYTES_MAX >> 10));
        }
        if !text.starts_with(b"#!") {
            return Ok(Self { code: text, is_read_only: false });
        }

        let end = memchr::memchr(b'\n', text).ok_or("ERR Invalid script shebang")?;
        let (shebang, code) = text.split_at(end);
        Ok(Self { code, is_read_only: has_no_writes_flag(&printable(shebang))? })
    }

    /// Refuses code that Lua can't compile safely.
    pub(super) fn check(&self) -> Result<(), String> {
        // Lua doesn't verify bytecode well enough to keep it from corrupting memory.
        if self.code.starts_with(b"\x1b") {
            return Err("ERR the script is Lua bytecode; send its source instead".into());
        }

        let words = self.code.split(|&byte| !byte.is_ascii_alphanumeric() && byte != b'_');
        let is_branch = |word: &&[u8]| matches!(*word, b"and" | b"or" | b"elseif" | b"break");
        if words.filter(is_branch).count() > BRANCHES_MAX {
            return Err(format!(
                "ERR the script has more than {BRANCHES_MAX} of the words 'and', 'or', 'elseif' \
                 and 'break'"
            ));
        }
        Ok(())
    }
}

fn has_no_writes_flag(shebang: &str) -> Result<bool, String> {
    let mut words = shebang.split_ascii_whitespace();
    let engine = words.next().unwrap_or_default();
    if engine != "#!lua" {
        return Err(format!("ERR Unexpected engine in script shebang: {engine}"));
    }

    let mut has_flag = false;
    for option in words {
        let Some(flags) = option.strip_prefix("flags=") else {
            return Err(format!("ERR Unknown lua shebang option: {option}"));
        };
        for flag in flags.split_terminator(',') {
            match flag {
                "no-writes" => has_flag = true,
                "allow-oom" | "allow-stale" | "no-cluster" | "allow-cross-slot-keys" => {}
                _ => return Err(format!("ERR Unexpected flag in script shebang: {flag}")),
            }
        }
    }
    Ok(has_flag)
}
