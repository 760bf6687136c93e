//! Finds the lines of code that a page shows beside a rule.

use serde_json::{Value, json};

/// Returns the lines around `text` in a function, each with its number and whether it is part of
/// `text`. If a student has written the function in another way, this returns all of it.
pub(super) fn excerpt(source: &str, function: &str, text: &str) -> Option<Vec<Value>> {
    let whole = || course::source::find(source, function).map(|found| found.lines);
    let (shown, hits) = match find(source, function, text) {
        Some((from, count)) => (from.saturating_sub(2)..from + count + 2, from..from + count),
        None => whole().map(|lines| (lines.start - 1..lines.end - 1, 0..0))?,
    };

    let lines = || source.lines().enumerate().take(shown.end).skip(shown.start);
    let indent = |text: &str| text.len() - text.trim_start().len();
    let filled = lines().filter(|(_, text)| !text.is_empty());
    let margin = filled.map(|(_, text)| indent(text)).min().unwrap_or_default();
    let lines: Vec<_> = lines()
        .map(|(n, text)| json!([n + 1, text.get(margin..).unwrap_or_default(), hits.contains(&n)]))
        .collect();
    Some(lines)
}

/// Finds code in a function regardless of line breaks. Returns the first line and the
/// number of lines.
fn find(source: &str, function: &str, text: &str) -> Option<(usize, usize)> {
    let squeeze = |text: &str| text.chars().filter(|c| !c.is_whitespace()).collect::<String>();
    let lines: Vec<String> = source.lines().map(squeeze).collect();
    let heads = ['(', '<'].map(|next| format!("fn{function}{next}"));
    let start = lines.iter().position(|line| heads.iter().any(|head| line.contains(head)))?;
    let text = squeeze(text);
    let contains = |from: usize, count: usize| {
        lines.get(from..from + count).is_some_and(|lines| lines.concat().contains(&text))
    };
    let is_next = |line: &&str| line.trim_start().starts_with("fn ") || line.contains(" fn ");
    let length = source.lines().skip(start + 1).take_while(|line| !is_next(line)).count();
    (start..=start + length).find_map(|from| {
        let count = (1..8).find(|count| contains(from, *count))?;
        (!contains(from + 1, count.saturating_sub(1).max(1))).then_some((from, count))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_function_without_the_text_is_shown_whole() {
        let source = "fn f() {\n    mine();\n}\n\nfn g() {\n    ours();\n}\n";
        let whole = json!([[1, "fn f() {", false], [2, "    mine();", false], [3, "}", false]]);
        assert_eq!(excerpt(source, "f", "ours();").map(Value::from), Some(whole));
        assert_eq!(
            excerpt(source, "g", "ours();").expect("lines")[2],
            json!([6, "    ours();", true])
        );
    }
}
