//! Finds the lines of code that a page shows beside a rule.

use serde_json::{Value, json};

/// Returns the lines around `text` in a function, each with its number and whether it is part of
/// `text`.
pub(super) fn excerpt(source: &str, function: &str, text: &str) -> Option<Vec<Value>> {
    let (from, hits) = find(source, function, text)?;
    let lines = || source.lines().enumerate().skip(from.saturating_sub(2)).take(hits + 4);
    let indent = |text: &str| text.len() - text.trim_start().len();
    let filled = lines().filter(|(_, text)| !text.is_empty());
    let margin = filled.map(|(_, text)| indent(text)).min().unwrap_or_default();
    let is_hit = |n| (from..from + hits).contains(&n);
    let lines: Vec<_> = lines()
        .map(|(n, text)| json!([n + 1, text.get(margin..).unwrap_or_default(), is_hit(n)]))
        .collect();
    Some(lines)
}

/// Finds code in a function regardless of line breaks. Returns the first line and the
/// number of lines.
fn find(source: &str, function: &str, text: &str) -> Option<(usize, usize)> {
    let squeeze = |text: &str| text.chars().filter(|c| !c.is_whitespace()).collect::<String>();
    let lines: Vec<String> = source.lines().map(squeeze).collect();
    let start = lines.iter().position(|line| line.contains(&format!("fn{function}(")))?;
    let text = squeeze(text);
    let contains = |from: usize, count: usize| {
        lines.get(from..from + count).is_some_and(|lines| lines.concat().contains(&text))
    };
    (start..lines.len()).find_map(|from| {
        let count = (1..8).find(|count| contains(from, *count))?;
        (!contains(from + 1, count.saturating_sub(1).max(1))).then_some((from, count))
    })
}
