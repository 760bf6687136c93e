//! Checks that every relative link in a Markdown file leads to a file, and its anchor to a heading,
//! to lines of code, or to a story or rule of the lab. Rustdoc has no files, so it may link
//! to none.

use std::fs;
use std::path::{Path, PathBuf};

use pulldown_cmark::{Event, Options, Parser, Tag};
use raftkv_tour::markdown::headings;

use crate::{assert_none, root, texts};

/// Returns all Markdown files below a folder, except for those of Git and of builds.
pub(crate) fn pages(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).expect("a folder of the project").flatten() {
        let path = entry.path();
        let is_build = path.ends_with("target") || path.join("CACHEDIR.TAG").exists();
        if path.is_dir() && !is_build && !path.ends_with(".git") {
            found.extend(pages(&path));
        } else if path.extension().is_some_and(|extension| extension == "md") {
            found.push(path);
        }
    }
    found
}

/// Returns where the relative links and images of a text lead.
fn relative_links(text: &str) -> Vec<String> {
    let options = Options::ENABLE_TABLES | Options::ENABLE_FOOTNOTES;
    let links = Parser::new_ext(text, options).filter_map(|event| match event {
        Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) => Some(dest_url),
        _ => None,
    });
    links.filter(|link| !link.contains("://")).map(|link| link.to_string()).collect()
}

/// Returns the relative links and images of a page that lead nowhere.
fn broken_links(page: &Path) -> Vec<String> {
    let mut links = relative_links(&fs::read_to_string(page).expect("text"));
    links.retain(|link| !resolves(page, link));
    links
}

/// Returns the links to files in the doc comments of a source, and in the pages that its module
/// includes. Rustdoc checks links to items, but copies these without a warning.
fn rustdoc_links_to_files(source: &Path, code: &str) -> Vec<String> {
    let mut docs = String::new();
    for line in code.lines().map(str::trim) {
        let included = line.split_once("doc = include_str!(\"").filter(|_| line.starts_with("#!["));
        if let Some((file, _)) = included.and_then(|(_, rest)| rest.split_once('"')) {
            docs += &fs::read_to_string(source.with_file_name(file)).expect("an included page");
        } else if let Some(comment) = line.strip_prefix("///").or(line.strip_prefix("//!")) {
            docs += comment;
        }
        docs.push('\n');
    }

    let mut links = relative_links(&docs);
    links.retain(|link| link.contains(['.', '/']));
    links
}

fn resolves(page: &Path, link: &str) -> bool {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() { page.to_owned() } else { page.with_file_name(file) };
    if anchor.is_empty() {
        return target.exists();
    }
    if target.ends_with("lab.html") {
        return target.exists() && anchor.split('&').all(is_in_lab);
    }

    let Ok(text) = fs::read_to_string(target) else { return false };
    match anchor.strip_prefix('L') {
        Some(range) => range.split("-L").all(|line| {
            line.parse().is_ok_and(|line: usize| (1..=text.lines().count()).contains(&line))
        }),
        None => headings(&text).iter().any(|heading| heading.anchor == anchor),
    }
}

/// Returns whether the lab has what one part of a link asks for.
fn is_in_lab(part: &str) -> bool {
    match part.split_once('=') {
        Some(("story", name)) => root().join(format!("tests/{name}.txt")).exists(),
        Some(("off", name)) => {
            let lists = raftkv_source::mutants::lists(&root()).expect("lists of planted bugs");
            lists.iter().any(|list| list.text.contains(&format!("\nrule {name}\n")))
        }
        Some(("t" | "inside", number)) => number.parse::<u64>().is_ok(),
        _ => false,
    }
}

#[test]
fn no_link_is_broken() {
    let pages = pages(&root());
    assert!(pages.contains(&root().join("docs/server/commands.md")), "{pages:?}");

    let mut hits = Vec::new();
    for page in pages {
        hits.extend(broken_links(&page).iter().map(|link| format!("{}: {link}", page.display())));
    }
    assert_none(&hits, "links that lead nowhere");
}

#[test]
fn missing_files_and_anchors_are_found() {
    let dir = tempfile::tempdir().expect("a directory");
    let other = "# The `log`'s end\n# Twice\n# Twice\n```sh\n# comment\n```\n";
    fs::write(dir.path().join("other.md"), other).expect("a file");

    let page = dir.path().join("page.md");
    let text = "# Top\n[a](#top) [b](other.md#the-logs-end) [c](other.md#twice-1) `[d](code)`\n\
                [two\nlines](gone.md) ![e](gone.png) [f](#twice) [g](other.md#comment)";
    fs::write(&page, text).expect("a file");

    assert_eq!(broken_links(&page), ["gone.md", "gone.png", "#twice", "other.md#comment"]);
}

#[test]
fn missing_lines_stories_and_rules_are_found() {
    let page = root().join("docs/README.md");
    for link in ["../raft/src/lib.rs#L1-L9", "lab.html#story=stories/write", "lab.html#off=no-op"] {
        assert!(resolves(&page, link), "{link}");
        assert!(!resolves(&page, &format!("{link}999")), "{link}");
    }
}

#[test]
fn rustdoc_links_to_no_file() {
    let mut hits = Vec::new();
    for (path, code) in texts().iter().filter(|(path, _)| path.ends_with(".rs")) {
        let links = rustdoc_links_to_files(&root().join(path), code);
        hits.extend(links.iter().map(|link| format!("{path}: {link}")));
    }
    assert_none(&hits, "links that lead nowhere in rustdoc");
}

#[test]
fn links_to_files_are_found_in_comments_and_included_pages() {
    let source = root().join("tests/src/lib.rs");
    let comments = "//! [a](crate#top) [b](Self::new)\nfn f() {}\n    /// [c](../README.md)";
    assert_eq!(rustdoc_links_to_files(&source, comments), ["../README.md"]);

    // Without the definitions that `lib.rs` puts before it.
    let links = rustdoc_links_to_files(&source, r#"#![doc = include_str!("../README.md")]"#);
    assert!(links.iter().any(|link| link == "FAILURES.md"), "{links:?}");
}

#[test]
fn messages_and_alerts_link_to_headings_of_the_manual() {
    let sources = fs::read_dir(root().join("kv/src/cli")).unwrap().map(|file| file.unwrap().path());
    for file in sources.filter(|it| it.is_file()).chain([root().join("kv/package/alerts.yml")]) {
        let text = fs::read_to_string(&file).unwrap();
        let words = text.split(|it: char| !it.is_alphanumeric() && !"/.#-".contains(it));
        for link in words.filter(|word| word.starts_with("docs/")) {
            assert!(resolves(&root().join("README.md"), link), "{}: {link}", file.display());
        }
    }
}
