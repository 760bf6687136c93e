//! Colours Rust. An excerpt may begin or end in the middle of a block, so this only looks at tokens.

use crate::markdown::escape;

const KEYWORDS: &str = "as break const continue crate dyn else enum false fn for if impl in let loop \
    match mod move mut pub ref return self Self static struct super trait true type use where while";

/// Returns code as HTML, with the classes of `prose.css`.
pub(crate) fn rust(code: &str) -> String {
    let pieces = tokens(code).map(|(token, class)| match class {
        Some(class) => format!("<span class=\"{class}\">{}</span>", escape(token)),
        None => escape(token),
    });
    pieces.collect()
}

/// Splits code into its tokens, each with its class. Every space is a token too.
pub(crate) fn tokens(mut code: &str) -> impl Iterator<Item = (&str, Option<&'static str>)> {
    std::iter::from_fn(move || {
        let (length, class) = first_token(code);
        let (token, rest) = code.split_at(length);
        code = rest;
        (!token.is_empty()).then_some((token, class))
    })
}

/// Returns the length in bytes and the class of the token with which some code begins.
fn first_token(code: &str) -> (usize, Option<&'static str>) {
    if code.starts_with("//") {
        return (code.find('\n').unwrap_or(code.len()), Some("comment"));
    }
    // Any other character is harmless, but this one would open a string.
    if code.starts_with("'\"'") {
        return (3, Some("literal"));
    }
    if code.starts_with('"') {
        return (string_length(code), Some("literal"));
    }

    let length = code.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(code.len());
    let (word, rest) = code.split_at(length);
    let class = match word.chars().next() {
        None => return (code.chars().next().map_or(0, char::len_utf8), None),
        Some(_) if KEYWORDS.split(' ').any(|keyword| keyword == word) => Some("keyword"),
        Some('0'..='9') => Some("literal"),
        Some('A'..='Z') => Some("type"),
        Some(_) => (rest.starts_with('(') || rest.starts_with("!(")).then_some("call"),
    };
    (length, class)
}

/// Returns the length of the string with which some code begins, including its quotes.
fn string_length(code: &str) -> usize {
    let mut chars = code.char_indices().skip(1);
    while let Some((at, c)) = chars.next() {
        match c {
            '"' => return at + 1,
            '\\' => _ = chars.next(),
            _ => {}
        }
    }
    code.len()
}
