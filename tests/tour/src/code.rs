//! Renders a Rust file as a page, which scrolls to the lines that a link cites, and marks them.
//!
//! These pages are committed, so they have little markup: only cited lines get an anchor, and only
//! comments and keywords get a colour. They have no script, so each anchor has a rule in the style sheet.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use crate::colours;
use crate::markdown::escape;

/// Returns the page for the file at `path`. `anchors` are those of all links to it, without the `#`.
pub(crate) fn page(path: &str, code: &str, anchors: &BTreeSet<String>) -> String {
    let cited = Vec::from_iter(anchors.iter().filter_map(|it| Some((it, cited_lines(it)?))));

    let mut style = include_str!("code.css").to_owned();
    for (anchor, lines) in &cited {
        let (first, last) = (lines.start(), lines.end());
        let items = format!("li:nth-child(n+{first}):nth-child(-n+{last})");
        style += &format!("ol:has(#{anchor}:target) {items} {{ background: var(--cited); }}\n");
    }

    let mut items = String::new();
    for (line, number) in coloured(code).lines().zip(1..) {
        items += "<li>";
        for (anchor, _) in cited.iter().filter(|(_, lines)| *lines.start() == number) {
            items += &format!("<a id=\"{anchor}\"></a>");
        }
        items += line;
        items += "\n";
    }

    // The code goes in last, since it may contain a placeholder.
    include_str!("code.html")
        .replace("/*style*/", &style)
        .replace("{{path}}", &escape(path))
        .replace("{{lines}}", &items)
}

/// Returns the lines that an anchor names, counted from 1. Anchors have the same form as on GitHub.
fn cited_lines(anchor: &str) -> Option<RangeInclusive<usize>> {
    let numbers = anchor.strip_prefix('L')?;
    let (first, last) = numbers.split_once("-L").unwrap_or((numbers, numbers));
    Some(first.parse().ok()?..=last.parse().ok()?)
}

/// Returns code as HTML, in which no element spans several lines.
fn coloured(code: &str) -> String {
    let pieces = colours::tokens(code).map(|(token, class)| match class {
        Some("comment") => format!("<i>{}</i>", escape(token)),
        Some("keyword") => format!("<b>{token}</b>"),
        _ => escape(token),
    });
    pieces.collect()
}

/// Returns the number of the line that defines a function or type, such as `Log::commit_to` or `Log`.
pub(crate) fn definition(code: &str, item: &str) -> Option<usize> {
    let (owner, name) = item.rsplit_once("::").unwrap_or(("", item));

    let mut is_in_owner = owner.is_empty();
    for (line, number) in code.lines().zip(1..) {
        let words = Vec::from_iter(colours::tokens(line).map(|(token, _)| token));
        if !owner.is_empty() && words.first() == Some(&"impl") {
            is_in_owner = words.contains(&owner);
        }

        let defines =
            |it: &[&str]| matches!(it, ["fn" | "struct" | "enum", " ", it] if *it == name);
        if is_in_owner && words.windows(3).any(defines) {
            return Some(number);
        }
    }
    None
}
