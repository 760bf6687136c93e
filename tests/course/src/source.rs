//! Finds functions in Rust source code.

use std::collections::VecDeque;
use std::ops::Range;

use proc_macro2::{Delimiter, TokenStream, TokenTree};

/// Where a function is in its file.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Location {
    /// From the line with `fn` to the one with the closing brace, counted from 1.
    pub lines: Range<usize>,
    /// The bytes between the braces.
    pub body: Range<usize>,
}

/// Finds the function with this name. If there are several, the outermost one wins, and then the
/// first. Returns `None` if there is none, or if the brackets of the file don't match.
#[must_use]
pub fn find(source: &str, name: &str) -> Option<Location> {
    let mut blocks = VecDeque::from([source.parse::<TokenStream>().ok()?]);
    while let Some(block) = blocks.pop_front() {
        let tokens: Vec<TokenTree> = block.into_iter().collect();
        if let Some(found) = find_among(&tokens, name) {
            return Some(found);
        }

        blocks.extend(tokens.iter().filter_map(|token| match token {
            TokenTree::Group(group) => Some(group.stream()),
            _ => None,
        }));
    }
    None
}

fn find_among(tokens: &[TokenTree], name: &str) -> Option<Location> {
    let is = |token: &TokenTree, word: &str| matches!(token, TokenTree::Ident(it) if it == word);
    let start = tokens.windows(2).position(|pair| is(&pair[0], "fn") && is(&pair[1], name))?;
    let body = tokens[start..].iter().find_map(|token| match token {
        TokenTree::Group(group) if group.delimiter() == Delimiter::Brace => Some(group.span()),
        _ => None,
    })?;

    let bytes = body.byte_range();
    Some(Location {
        lines: tokens[start].span().start().line..body.end().line + 1,
        body: bytes.start + 1..bytes.end - 1,
    })
}

/// Returns the text between the braces of a function.
#[must_use]
pub fn body<'a>(source: &'a str, name: &str) -> Option<&'a str> {
    source.get(find(source, name)?.body)
}

/// Returns the source with a placeholder as the body of a function.
#[must_use]
pub fn emptied(source: &str, name: &str) -> Option<String> {
    let Location { lines, body } = find(source, name)?;
    let first = source.lines().nth(lines.start - 1)?;
    let indent = &first[..first.len() - first.trim_start().len()];
    let end = if source.contains("\r\n") { "\r\n" } else { "\n" };

    let mut emptied = source.to_owned();
    emptied.replace_range(body, &format!("{end}{indent}    {PLACEHOLDER}{end}{indent}"));
    Some(emptied)
}

/// The body of a function that the student is to write.
pub const PLACEHOLDER: &str = "todo!()";

#[cfg(test)]
mod tests {
    use super::*;

    const SOURCE: &str = "// fn tick() { §5\nimpl A {\n    fn tick() { 1 }\n    /// Größe.\n    fn size(\n        \
                          a: u8,\n    ) -> char {\n        '}' // }\n    }\n}\nfn tick() {\n    \"{\"\n}\n";

    #[test]
    fn comments_literals_and_methods_do_not_hide_a_function() {
        assert_eq!(body(SOURCE, "tick"), Some("\n    \"{\"\n"));
        assert_eq!(body(SOURCE, "size"), Some("\n        '}' // }\n    "));
        assert_eq!(find(SOURCE, "size").map(|found| found.lines), Some(5..10));
        assert_eq!(find(SOURCE, "siz"), None);
        assert_eq!(find("fn size() {", "size"), None);
    }

    #[test]
    fn only_the_body_is_emptied() {
        for (start, end) in [("", "\n"), ("", "\r\n"), ("\u{feff}", "\r\n")] {
            let source = start.to_owned() + &SOURCE.replace('\n', end);
            let expected = source.replace("'}' // }", PLACEHOLDER);
            assert_eq!(emptied(&source, "size"), Some(expected));
        }
    }
}
