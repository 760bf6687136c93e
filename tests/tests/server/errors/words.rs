//! Collects all errors from the source code. If you add a new one, a test has to trigger it.

use std::fs;
use std::path::{Path, PathBuf};

/// An error message, with `{}` for its variable parts.
#[derive(Clone, Debug)]
pub(crate) struct ErrorPattern {
    pub(crate) text: String,
    /// As seen by clients.
    shapes: Vec<String>,
}

impl ErrorPattern {
    /// An error that is always wrapped in one of the given frames.
    fn framed(text: String, frames: &[&str]) -> ErrorPattern {
        let shapes = frames.iter().map(|frame| frame.replacen("{}", &text, 1)).collect();
        ErrorPattern { text, shapes }
    }

    pub(crate) fn is_seen_in(&self, told: &str) -> bool {
        self.shapes.iter().any(|shape| fits(shape, told))
    }
}

/// True if `text` matches `shape`, where `{…}` stands for any text.
fn fits(shape: &str, text: &str) -> bool {
    let Some((before, rest)) = shape.split_once('{') else { return shape == text };
    let Some(text) = text.strip_prefix(before) else { return false };
    let Some((_, after)) = rest.split_once('}') else { return false };
    let ends = text.char_indices().map(|(at, _)| at).chain([text.len()]);
    ends.into_iter().any(|at| fits(after, &text[at..]))
}

fn workspace() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("a workspace").to_path_buf()
}

fn source(path: &Path) -> String {
    let text = fs::read_to_string(path).expect("a source");
    text.split("#[cfg(test)]\nmod ").next().unwrap_or_default().to_owned()
}

/// The item of a source file that starts with `begin`.
fn item(path: &str, begin: &str) -> String {
    let text = source(&workspace().join(path));
    let (_, rest) = text.split_once(begin).unwrap_or_else(|| panic!("{path}: no {begin}"));
    rest.split("\n}\n").next().unwrap_or_default().to_owned()
}

/// All string literals in the source code, leaving out comments and
/// joining continued lines.
fn literals(source: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut rest = source;
    while let Some(at) = rest.find(['"', '/', '\'']) {
        rest = &rest[at..];
        if let Some(comment) = rest.strip_prefix("//") {
            rest = comment.split_once('\n').map_or("", |(_, next)| next);
        } else if let Some(string) = rest.strip_prefix('"') {
            let (text, next) = literal(string);
            found.push(text);
            rest = next;
        } else {
            // Either a character literal, which may be a quote, or the start of a lifetime.
            let skip = match rest.as_bytes() {
                [b'\'', b'\\', _, b'\'', ..] => 4,
                [b'\'', _, b'\'', ..] => 3,
                _ => 1,
            };
            rest = &rest[skip..];
        }
    }
    found
}

/// The contents of a literal, and the text after it.
fn literal(from: &str) -> (String, &str) {
    let mut text = String::new();
    let mut rest = from;
    while let Some(at) = rest.find(['"', '\\']) {
        text.push_str(&rest[..at]);
        if rest[at..].starts_with('"') {
            return (text, &rest[at + 1..]);
        }
        rest = match rest[at + 1..].strip_prefix('\n') {
            Some(next) => next.trim_start(),
            None => {
                let escaped = rest[at + 1..].chars().next().expect("something is escaped");
                text.push(match escaped {
                    'r' => '\r',
                    'n' => '\n',
                    other => other,
                });
                &rest[at + 1 + escaped.len_utf8()..]
            }
        };
    }
    panic!("a string without an end: {from:.40}");
}

fn displayed(path: &str, begin: &str, frames: &[&str]) -> Vec<ErrorPattern> {
    let item = item(path, begin);
    let texts = item.split("#[error(\"").skip(1).map(|rest| literal(rest).0);
    let known: Vec<ErrorPattern> = texts.map(|text| ErrorPattern::framed(text, frames)).collect();
    assert!(!known.is_empty(), "{path}: {begin}");
    known
}

fn sources(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).expect("a folder of the project");
    let mut found = Vec::new();
    for path in entries.map(|entry| entry.expect("an entry").path()) {
        match path.file_stem().and_then(|stem| stem.to_str()) {
            Some("tests") => {}
            _ if path.is_dir() => found.extend(sources(&path)),
            _ => found.push(path),
        }
    }
    found
}

/// The code at the start of an error (i.e. a word in capital letters before a space).
pub(crate) fn first_word(text: &str) -> Option<&str> {
    let (word, _) = text.split_once(' ')?;
    (word.len() > 2 && word.bytes().all(|b| b.is_ascii_uppercase())).then_some(word)
}

/// The errors of the server itself.
fn said() -> Vec<ErrorPattern> {
    let is_help = |text: &str| {
        let is_usage = |(_, rest): (&str, &str)| rest.starts_with(['<', '[']);
        text.contains(" -- ") || text.split_once(' ').is_some_and(is_usage)
    };
    let mut files = sources(&workspace().join("kv/src/server"));
    let shared = [
        "arguments",
        "expiry",
        "float",
        "interpreter",
        "reply",
        "script/computed",
        "strings",
        "table",
    ];
    files.extend(shared.map(|name| workspace().join(format!("kv/db/src/redis/{name}.rs"))));
    let texts = files.iter().flat_map(|path| literals(&source(path)));
    // Some are written out with their type and line end.
    let texts = texts.map(|t| t.trim_start_matches('-').trim_end_matches("\r\n").to_owned());
    let errors = texts.filter(|text| first_word(text).is_some() && !is_help(text));
    errors.map(|text| ErrorPattern::framed(text, &["{}"])).collect()
}

/// All errors in the source code that clients may get.
pub(crate) fn known() -> Vec<ErrorPattern> {
    let refused = [
        "TRYAGAIN {}; nothing was done",
        "BUSY {}; nothing was done",
        "OOM {}; nothing was done. {}",
        "OOM {} Delete keys, {}",
        "ERR {}",
    ];
    let mut known = said();
    known.extend(displayed("kv/db/src/command/mod.rs", "pub enum OpError {", &["ERR {}"]));
    known.extend(displayed("kv/db/src/redis/resp.rs", "enum ProtocolError {", &["ERR {}"]));
    known.extend(displayed("raftstore/src/machine.rs", "pub enum Refusal {", &refused));
    let frames = ["UNKNOWN {}; the command may or may not take effect"];
    known.extend(displayed("raftstore/src/machine.rs", "pub enum Unknown {", &frames));
    let frames = [&refused[..], &["APPLIED {}", "NOSESSION {}"]].concat();
    known.extend(displayed("kv/db/src/command/answer.rs", "pub enum Error {", &frames));
    let oversized = item("kv/db/src/redis/resp.rs", "impl fmt::Display for Oversized {");
    known.extend(
        literals(&oversized).into_iter().map(|text| ErrorPattern::framed(text, &["ERR {}"])),
    );
    known
}

/// The documented first words, from the table in [`kv::server`].
pub(crate) fn documented() -> Vec<String> {
    let text = fs::read_to_string(workspace().join("kv/src/server/mod.rs")).expect("a source");
    let rows = text.lines().filter_map(|line| line.strip_prefix("//! | `"));
    let words = rows.filter_map(|row| row.split_once("` |")).map(|(word, _)| word.to_owned());
    words.filter(|word| word.bytes().all(|b| b.is_ascii_uppercase())).collect()
}
