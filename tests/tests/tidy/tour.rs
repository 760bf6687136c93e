//! Checks that the excerpts and the rendered pages in `docs/tour` are current, and that `cargo tour`
//! can mend them.
//!
//! Outdated line numbers fail too, since a reader who follows such a link lands in other code.

use std::fs;

use raftkv_tour::markdown::{self, Headings};
use raftkv_tour::{html, outdated_pages};

use crate::{assert_none, root};

#[test]
fn the_excerpts_of_the_tour_are_current() {
    let pages = outdated_pages(&root()).unwrap_or_else(|why| panic!("{why}"));
    let changes: Vec<String> = pages.into_iter().flat_map(|page| page.changes).collect();
    assert_none(&changes, "the tour is outdated, so run `cargo tour`");
}

const FILE: &str = "raft/vote.rs";
const CODE: &str = "let granted = is_free && is_fresh;\nif granted {\n    vote = Some(from);\n}\nreply(from, granted);\n";

fn page(file: &str, first: usize, code: &str) -> String {
    let last = first + code.lines().count() - 1;
    let link = format!("[{file}, lines {first}–{last}](../../{file}#L{first}-L{last})");
    format!("Before.\n\n{link}\n\n```rust\n{code}```\n\nAfter.\n")
}

/// Returns a file with `code` from line 3 on.
fn source(code: &str) -> String {
    let body: Vec<String> = code.lines().map(|line| format!("    {line}\n")).collect();
    format!("fn on_request() {{\n    before();\n{}    after();\n}}\n", body.concat())
}

/// Refreshes a workspace with one page and one source file. Returns the page if it was outdated.
fn refreshed(page: &str, file: &str, source: &str) -> Result<Option<String>, String> {
    let dir = tempfile::tempdir().expect("a directory");
    let (root, path) = (dir.path(), dir.path().join("docs/tour/page.md"));
    for folder in ["docs/tour", "raft", "raftstore", "kv", "tests"] {
        fs::create_dir_all(root.join(folder)).expect("a folder");
    }
    fs::write(&path, page).expect("a file");
    fs::write(root.join(file), source).expect("a file");

    let Some(fresh) = outdated_pages(root)?.pop() else { return Ok(None) };
    fresh.save()?;
    assert!(outdated_pages(root)?.is_empty(), "one run mends the page");
    Ok(fs::read_to_string(path).ok())
}

#[test]
fn a_change_to_any_quoted_line_is_noticed_and_mended() {
    let old = page(FILE, 3, CODE);
    assert_eq!(refreshed(&old, FILE, &source(CODE)), Ok(None));

    let mut edits: Vec<String> = CODE.lines().map(|line| CODE.replace(line, "other();")).collect();
    edits.push(CODE.replace("granted", "agrees").replace("from", "candidate"));
    edits.push(CODE.replace("{\n", &format!("{{\n{}", "    more();\n".repeat(10))));
    edits.push(CODE.replace("    vote = Some(from);\n", ""));
    for code in edits {
        assert_eq!(refreshed(&old, FILE, &source(&code)), Ok(Some(page(FILE, 3, &code))));
    }
}

#[test]
fn an_excerpt_follows_its_code_to_other_lines_and_files() {
    let edited = CODE.replace("reply", "promise");
    for (file, code) in [(FILE, CODE), ("kv/moved.rs", CODE), ("kv/moved.rs", &edited)] {
        let moved = format!("use other;\n\n{}", source(code));
        assert_eq!(refreshed(&page(FILE, 3, CODE), file, &moved), Ok(Some(page(file, 5, code))));
    }
}

#[test]
fn an_empty_excerpt_gets_the_lines_of_its_link() {
    let full = page(FILE, 3, CODE);
    assert_eq!(refreshed(&full.replace(CODE, ""), FILE, &source(CODE)), Ok(Some(full)));
}

#[test]
fn an_excerpt_without_its_code_or_its_link_is_an_error() {
    let cases = [
        (page(FILE, 3, CODE), "page.md:3: can't find"),
        (page(FILE, 90, CODE).replace(CODE, ""), "page.md:3: can't find"),
        (format!("```rust\n{CODE}```\n"), "page.md:1: an excerpt needs a link"),
        (page(FILE, 3, CODE).replace("```\n", ""), "isn't closed"),
        (page(FILE, 3, CODE).replace("rust", "rust,ignore"), "page.md:5: only a plain"),
    ];
    for (page, expected) in cases {
        let why = refreshed(&page, FILE, &source("if other {\n}\n")).expect_err(expected);
        assert!(why.contains(expected), "{why}");
    }
}

#[test]
fn the_rendered_pages_are_current() {
    let pages = html::outdated(&root()).unwrap_or_else(|why| panic!("{why}"));
    assert_none(&pages, "these rendered pages are outdated, so run `cargo tour`");
}

#[test]
fn rendered_pages_follow_their_markdown_and_keep_its_links() {
    let dir = tempfile::tempdir().expect("a directory");
    let (root, docs) = (dir.path(), dir.path().join("docs"));
    let write = |name: &str, text: &str| fs::write(docs.join(name), text).expect("a file");
    let outdated = || html::outdated(root).expect("readable pages");
    fs::create_dir_all(docs.join("tour")).expect("a folder");
    fs::create_dir_all(root.join("raft")).expect("a folder");
    write("../raft/log.rs", &"a\n".repeat(10));

    let links =
        "[a](README.md) [b](../disk.md#syncs) [c](../lab.html#off=x) [d](../../raft/log.rs#L5)";
    write("tour/README.md", "# Tour\n");
    write("tour/1-log.md", &format!("# 1. `Log<T>`\n{links} ![e](1-log.svg)\n"));
    let excerpt = "[log.rs, lines 9–10](../raft/log.rs#L9-L10)\n```rust\na\nb\n```";
    write(
        "disk.md",
        &format!(
            "# Disk\n## Syncs\n[f](../README.md) [g](tour/1-log.md) [i](../raft/other.rs#L5)\n\n{excerpt}\n"
        ),
    );
    write("../README.md", "# Start\n[h](tests/course/stages/log.md)\n");
    assert_eq!(outdated().len(), 5);
    html::save(root).expect("a writable folder");
    assert!(outdated().is_empty());

    for (name, part) in [
        ("index", r#"href="1-log.html">1. Log&lt;T></a>"#),
        ("1-log", r#"href="index.html">a"#),
        ("1-log", r#"href="disk.html#syncs">b"#),
        ("1-log", r#"href="../../lab.html#off=x">c"#),
        ("1-log", r#"href="code/raft-log.rs.html#L5">d"#),
        ("disk", r#"href="../../../raft/other.rs#L5">i"#),
        ("1-log", r#"src="../../tour/1-log.svg""#),
        ("disk", r#"<h2 id="syncs">"#),
        ("disk", r#"href="root-README.html">f"#),
        ("root-README", r#"href="../../course.html#log">h"#),
        ("disk", r#"href="1-log.html">g"#),
        ("disk", r#"href="code/raft-log.rs.html#L9-L10">log.rs, lines 9–10</a>"#),
        ("code/raft-log.rs", r#"<li><a id="L9-L10"></a>a"#),
        ("disk", "<span class=\"numbers\">9\n10</span>"),
    ] {
        let page = fs::read_to_string(docs.join(format!("tour/html/{name}.html"))).expect(name);
        assert!(page.contains(part), "{name} lacks {part}");
    }

    write("tour/1-log.md", "# 1. `Log<T>`\n");
    let changed = ["1-log", "code/raft-log.rs", "disk", "root-README"]
        .map(|name| format!("docs/tour/html/{name}.html"));
    assert_eq!(outdated(), changed);
    html::save(root).expect("a writable folder");
    assert!(outdated().is_empty() && !docs.join("tour/html/disk.html").exists());
}

#[test]
fn the_chapters_link_to_no_raw_file() {
    let mut hits = Vec::new();
    for entry in fs::read_dir(root().join("docs/tour/html")).expect("a folder").flatten() {
        let name = entry.file_name().display().to_string();
        if name.starts_with(|c: char| c.is_ascii_digit()) {
            let page = fs::read_to_string(entry.path()).expect("a page");
            let raw = page.split('"').filter(|part| part.starts_with("../../../"));
            hits.extend(raw.map(|link| format!("{name}: {link}")));
        }
    }
    assert_none(&hits, "`cargo tour` only renders Markdown and Rust");
}

/// Renders a workspace whose tour has these links, and whose only source is `log.rs`.
fn rendered(links: &str, code: &str) -> tempfile::TempDir {
    let dir = tempfile::tempdir().expect("a directory");
    fs::create_dir_all(dir.path().join("docs/tour")).expect("a folder");
    fs::write(dir.path().join("docs/tour/1-log.md"), links).expect("a file");
    fs::write(dir.path().join("log.rs"), code).expect("a file");
    html::save(dir.path()).expect("a writable folder");
    dir
}

#[test]
fn a_page_of_code_keeps_its_source_as_text_and_follows_it() {
    const PAGE: &str = "docs/tour/html/code/log.rs.html";
    let code = "// </ol><script>&lt;\n\nlet a = \"<b>{{path}}\n/*style*/\";\n";
    let dir = rendered("[a](../../log.rs#L3-L4) [b](../../log.rs#L3) [c](../../log.rs#<b>)", code);

    let page = fs::read_to_string(dir.path().join(PAGE)).expect("a page");
    let expected = "<ol><li><i>// &lt;/ol>&lt;script>&amp;lt;</i>\n<li>\n\
        <li><a id=\"L3\"></a><a id=\"L3-L4\"></a><b>let</b> a = \"&lt;b>{{path}}\n\
        <li>/*style*/\";\n</ol>\n";
    assert!(page.ends_with(expected) && page.matches("<b>").count() == 1, "{page}");

    fs::write(dir.path().join("log.rs"), code.replace("//", "///")).expect("a file");
    assert_eq!(html::outdated(dir.path()), Ok(vec![PAGE.to_owned()]));
}

#[test]
fn a_link_that_names_an_item_leads_to_its_definition() {
    let code = "// fn get\nstruct Log;\nimpl Logs {\n    fn get() {}\n}\n\
        impl<T> Log<T> {\n    fn get_all() {}\n    pub fn get() {}\n}\n";
    for (item, anchor) in [("Log", "#L2"), ("get", "#L4"), ("Log::get", "#L8"), ("log.rs", "")] {
        let dir = rendered(&format!("[`{item}` and more](../../log.rs)"), code);
        let page = fs::read_to_string(dir.path().join("docs/tour/html/1-log.html")).expect(item);
        assert!(page.contains(&format!("href=\"code/log.rs.html{anchor}\"")), "{item}");
    }
}

#[test]
fn code_is_coloured_and_stays_text() {
    let code = "```rust\nif x < '\"' { go(\"// \\\"é\") } // <b> if\n```\n";
    let expected = r#"<span class="keyword">if</span> x &lt; <span class="literal">'"'</span> { <span class="call">go</span>(<span class="literal">"// \"é"</span>) } <span class="comment">// &lt;b> if</span>"#;
    let rendered = markdown::render(code, Headings::Anchored, str::to_owned);
    assert!(rendered.contains(expected), "{rendered}");
}
