//! Finds the mistakes that would let a script pass without running all of its commands.
//!
//! The grammar is etcd's, and accepts nearly any text. A command in the wrong place counts as
//! input, which is ignored, or as output, which a rewrite deletes.
//!
//! Any kind of line ending or space works, as does a byte order mark. A separator with trailing
//! spaces, a missing separator or blank line, and a file without commands all fail the script.

use super::grammar::{Directive, Malformed, Script};
use super::suite::is_command;

/// These commands read one line of input, and all others read none.
const READERS: [&str; 4] = ["propose-conf-change", "simple", "enter-joint", "leave-joint"];

/// How the output of an invalid command begins. As in etcd, a script may expect such an output.
const COMPLAINTS: [&str; 8] = [
    "error: mismatched input",
    "index must be specified",
    "invalid read-only option",
    "log levels must be",
    "strconv.",
    "this command takes no input",
    "unknown ",
    "v1 conf change can only",
];

/// Parses a script. Fails if a separator is mistyped or missing, or an output doesn't end.
pub(super) fn parse_checked(text: &str) -> Result<Script, Malformed> {
    let script = Script::parse(text)?;
    for directive in &script.directives {
        check_input(&script, directive)?;

        if directive.expected.lines().any(is_dashes) {
            let why =
                "has a separator in its output. Write ---- once, and a blank line after the output";
            return Err(mistake(directive, why));
        }
    }
    Ok(script)
}

fn check_input(script: &Script, directive: &Directive) -> Result<(), Malformed> {
    let Directive { line, command, input, block, .. } = directive;
    if let Some(at) = (*line..block.start).find(|&at| is_dashes(&script.lines[at])) {
        let reason =
            format!("{:?} is not a separator. Write ---- without spaces", script.lines[at]);
        return Err(Malformed { line: at + 1, reason });
    }

    let lines_read = usize::from(READERS.contains(&command.as_str()) && !block.is_empty());
    let mut lines =
        input.lines().map(str::trim).filter(|it| !it.is_empty() && !it.starts_with('#'));
    let Some(ignored) = lines.nth(lines_read) else { return Ok(()) };
    let why = format!("has no separator before {ignored:?}. Write ---- after each command");
    Err(mistake(directive, &why))
}

/// Fails if a rewrite deletes a command or a comment, or records that a command is invalid.
pub(super) fn check_rewrite(before: &str, after: &str) -> Result<(), Malformed> {
    let (before, after) = (Script::parse(before)?, Script::parse(after)?);
    let is_handwritten = |line: &&str| {
        line.split_whitespace().next().is_some_and(|word| word.starts_with('#') || is_command(word))
    };

    let pairs = before.directives.iter().zip(&after.directives);
    for (old, new) in pairs.filter(|(old, new)| old.expected != new.expected) {
        if let Some(line) = old.expected.lines().find(is_handwritten) {
            let why = format!("has {line:?} in its output. Leave a blank line before it");
            return Err(mistake(old, &why));
        }
        if COMPLAINTS.iter().any(|complaint| new.expected.starts_with(complaint)) {
            return Err(mistake(old, &format!("was not run: {}", new.expected.trim_end())));
        }
    }
    Ok(())
}

fn is_dashes(line: &str) -> bool {
    let line = line.trim();
    line.starts_with("--") && line.chars().all(|c| c == '-')
}

fn mistake(directive: &Directive, why: &str) -> Malformed {
    Malformed { line: directive.line, reason: format!("{} {why}", directive.command) }
}
