//! Finds functions in Rust source code.

pub mod mutants;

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
    /// The names of the parameters, without `self`.
    pub parameters: Vec<String>,
}

/// Finds the function with this name. If there are several, the outermost one wins, and then the
/// first. Returns `None` if there is none, or if the brackets of the file don't match.
#[must_use]
pub fn find(source: &str, name: &str) -> Option<Location> {
    blocks(source).find_map(|tokens| find_among(&tokens, name))
}

/// Returns the names of all functions.
#[must_use]
pub fn names(source: &str) -> Vec<String> {
    let name = |pair: &[TokenTree]| match pair {
        [first, TokenTree::Ident(name)] if is(first, "fn") => Some(name.to_string()),
        _ => None,
    };
    blocks(source).flat_map(|it| it.windows(2).filter_map(name).collect::<Vec<_>>()).collect()
}

/// Returns the file's own `use` declarations, except for those with a condition.
#[must_use]
pub fn imports(source: &str) -> String {
    let tokens = blocks(source).next().unwrap_or_default();
    let import = |item: &[TokenTree]| {
        let (before, import) = item.split_at(item.iter().position(|token| is(token, "use"))?);
        let is_conditional = before.iter().any(|token| token.to_string().starts_with("[cfg"));
        (!is_conditional).then(|| import.iter().cloned().collect::<TokenStream>().to_string())
    };
    tokens.split_inclusive(|token| is(token, ";")).filter_map(import).collect()
}

/// Returns the tokens of the file, and then those in each pair of brackets, the outermost first.
fn blocks(source: &str) -> impl Iterator<Item = Vec<TokenTree>> {
    let mut blocks: VecDeque<TokenStream> = source.parse().into_iter().collect();
    std::iter::from_fn(move || {
        let tokens: Vec<TokenTree> = blocks.pop_front()?.into_iter().collect();
        blocks.extend(tokens.iter().filter_map(|token| match token {
            TokenTree::Group(group) => Some(group.stream()),
            _ => None,
        }));
        Some(tokens)
    })
}

fn is(token: &TokenTree, text: &str) -> bool {
    match token {
        TokenTree::Ident(word) => word == text,
        TokenTree::Punct(sign) => text.chars().eq([sign.as_char()]),
        _ => false,
    }
}

fn find_among(tokens: &[TokenTree], name: &str) -> Option<Location> {
    let start = tokens.windows(2).position(|pair| is(&pair[0], "fn") && is(&pair[1], name))?;
    let groups = tokens[start..].iter().filter_map(|token| match token {
        TokenTree::Group(group) => Some(group),
        _ => None,
    });
    let body = groups.clone().find(|group| group.delimiter() == Delimiter::Brace)?.span();
    let signature = groups.take_while(|group| group.delimiter() != Delimiter::Brace);

    let bytes = body.byte_range();
    Some(Location {
        lines: tokens[start].span().start().line..body.end().line + 1,
        body: bytes.start + 1..bytes.end - 1,
        parameters: signature.flat_map(|group| parameters(group.stream())).collect(),
    })
}

/// Returns what stands before each single colon.
fn parameters(list: TokenStream) -> Vec<String> {
    let tokens: Vec<TokenTree> = list.into_iter().collect();
    let named =
        tokens.windows(3).filter(|it| !is(&it[0], ":") && is(&it[1], ":") && !is(&it[2], ":"));
    named.map(|it| it[0].to_string()).collect()
}

/// Returns whether a function has the same body in two texts, apart from white space.
#[must_use]
pub fn has_same_body(one: &str, other: &str, name: &str) -> bool {
    let words = |text| body(text, name).map(str::split_whitespace);
    words(one).zip(words(other)).is_some_and(|(one, other)| one.eq(other))
}

/// Returns the text between the braces of a function.
#[must_use]
pub fn body<'a>(source: &'a str, name: &str) -> Option<&'a str> {
    source.get(find(source, name)?.body)
}

/// Returns the source with a placeholder as the body of a function.
#[must_use]
pub fn emptied(source: &str, name: &str) -> Option<String> {
    let Location { lines, body, .. } = find(source, name)?;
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
