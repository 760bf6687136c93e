//! Renders the tour into `docs/tour/html`, so that a browser can show it from a clone, beside the lab.
//!
//! Every Markdown page that a reader can reach from it is rendered too, and so is each Rust file that
//! the tour itself links to. Any other link leads to its file, by way of the root of the clone.
//! `.ci/site` relies on that to point those links at a Git host.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use pulldown_cmark::HeadingLevel;

use crate::markdown::{self, Heading, Headings, escape};
use crate::{Sources, at, code, read_all};

const TOUR: &str = "docs/tour";
const INDEX: &str = "docs/tour/README.md";
/// All files in here are generated.
const OUTPUT: &str = "docs/tour/html";
/// The folder in [`OUTPUT`] with the pages of Rust files.
const CODE: &str = "code";

/// The Markdown of each page to render, by its path in the workspace.
type Texts = BTreeMap<String, String>;

/// Returns the rendered pages of the workspace at `root` that are missing, outdated or left over.
pub fn outdated(root: &Path) -> Result<Vec<String>, String> {
    Ok(changes(root)?.into_keys().collect())
}

/// Brings the rendered pages up to date.
pub fn save(root: &Path) -> Result<(), String> {
    let folder = root.join(OUTPUT).join(CODE);
    fs::create_dir_all(&folder).map_err(at(&folder))?;

    for (name, page) in changes(root)? {
        let path = root.join(name);
        let done = page.map_or_else(|| fs::remove_file(&path), |page| fs::write(&path, page));
        done.map_err(at(&path))?;
    }
    Ok(())
}

/// Returns the new contents of each file that must change, or `None` if it must go.
fn changes(root: &Path) -> Result<BTreeMap<String, Option<String>>, String> {
    let has_output = root.join(OUTPUT).exists();
    let mut old = if has_output { read_all(root, OUTPUT, ".html")? } else { BTreeMap::new() };

    let mut changes = BTreeMap::new();
    for (name, page) in pages(root)? {
        let name = format!("{OUTPUT}/{name}");
        if old.remove(&name).as_ref() != Some(&page) {
            changes.insert(name, Some(page));
        }
    }
    changes.extend(old.into_keys().map(|name| (name, None)));
    Ok(changes)
}

/// Renders all pages. Returns each with its path in [`OUTPUT`].
fn pages(root: &Path) -> Result<Vec<(String, String)>, String> {
    let mut texts = texts(root)?;
    let sources = sources(root, &texts)?;
    for (path, text) in &mut texts {
        *text = with_definitions(path, text, &sources);
    }

    let mut anchors = BTreeMap::<String, BTreeSet<String>>::new();
    for (file, anchor) in texts.iter().flat_map(|(path, text)| targets(path, text)) {
        anchors.entry(file).or_default().extend(anchor.strip_prefix('#').map(str::to_owned));
    }

    let prose = texts.keys().map(|path| (name_of(path), page(path, &texts, &sources)));
    let code = sources
        .iter()
        .map(|(path, source)| (name_of_code(path), code::page(path, source, &anchors[path])));
    Ok(prose.chain(code).collect())
}

/// Reads the tour, and all pages that its links lead to, directly or through other pages.
fn texts(root: &Path) -> Result<Texts, String> {
    let mut texts = read_all(root, TOUR, ".md")?;
    let mut unvisited = Vec::from_iter(texts.keys().cloned());

    while let Some(page) = unvisited.pop() {
        for (file, _) in targets(&page, &texts[&page]) {
            if file.ends_with(".md") && stage_of(&file).is_none() && !texts.contains_key(&file) {
                let path = root.join(&file);
                texts.insert(file.clone(), fs::read_to_string(&path).map_err(at(&path))?);
                unvisited.push(file);
            }
        }
    }
    Ok(texts)
}

/// Reads the Rust files that the tour itself links to.
fn sources(root: &Path, texts: &Texts) -> Result<Sources, String> {
    let tour = texts.iter().filter(|(path, _)| path.starts_with(TOUR));
    let mut sources = Sources::new();
    for (file, _) in tour.flat_map(|(path, text)| targets(path, text)) {
        if file.ends_with(".rs") {
            let path = root.join(&file);
            sources.insert(file, fs::read_to_string(&path).map_err(at(&path))?);
        }
    }
    Ok(sources)
}

/// Returns the file and the anchor of each link from the page at `path` to another file.
fn targets(path: &str, text: &str) -> Vec<(String, String)> {
    let target = |link: String| resolve(path, &link).map(|(file, it)| (file, it.to_owned()));
    markdown::links(text).filter_map(target).collect()
}

/// Points each link that names a function or type, but no lines, at the definition.
fn with_definitions(path: &str, text: &str, sources: &Sources) -> String {
    markdown::with_anchors(text, |link, item| {
        let (file, _) = resolve(path, link).filter(|(_, anchor)| anchor.is_empty())?;
        Some(format!("#L{}", code::definition(sources.get(&file)?, item)?))
    })
}

/// Returns the stage of the course that a file describes. `docs/course.html` already shows those.
fn stage_of(path: &str) -> Option<&str> {
    path.strip_prefix("tests/course/stages/")?.strip_suffix(".md")
}

fn page(path: &str, texts: &Texts, sources: &Sources) -> String {
    let text = &texts[path];
    let body =
        markdown::render(text, Headings::Anchored, |link| relocated(path, link, texts, sources));
    // On a phone, a wide table scrolls by itself.
    let body = body
        .replace("<table>", "<div class=\"wide\"><table>")
        .replace("</table>", "</table></div>");

    include_str!("page.html")
        .replace("/*style*/", &[markdown::STYLE, include_str!("page.css")].concat())
        .replace("{{source}}", path)
        .replace("{{title}}", &title(text))
        .replace("{{chapters}}", &chapters(path, texts))
        .replace("{{body}}", &body)
}

/// Returns links to all chapters, and to the sections of the one at `current`.
fn chapters(current: &str, texts: &Texts) -> String {
    let mut all =
        Vec::from_iter(texts.iter().filter(|(path, _)| path.starts_with(TOUR) && *path != INDEX));
    // A longer number comes later, so that 10 follows 9.
    all.sort_by_key(|(path, _)| path.find('-'));

    let mut links = String::new();
    for (path, text) in all {
        let mark = if path == current { " aria-current=\"page\"" } else { "" };
        links += &format!("<a href=\"{}\"{mark}>{}</a>\n", name_of(path), title(text));

        let sections = if path == current { markdown::headings(text) } else { Vec::new() };
        for Heading { anchor, title, .. } in
            sections.iter().filter(|it| it.level == HeadingLevel::H2)
        {
            links += &format!("<a class=\"section\" href=\"#{anchor}\">{}</a>\n", escape(title));
        }
    }
    links
}

fn title(text: &str) -> String {
    markdown::headings(text).first().map(|heading| escape(&heading.title)).unwrap_or_default()
}

/// Returns the file name of a rendered page, such as `3-ready.html` or `server-storage.html`.
#[must_use]
pub fn name_of(path: &str) -> String {
    let below = path.strip_prefix("docs/tour/").or(path.strip_prefix("docs/")).unwrap_or(path);
    let stem = if path == INDEX { "index" } else { below.trim_end_matches(".md") };
    // This keeps `README.md` apart from `docs/README.md`.
    let prefix = if path.starts_with("docs/") { "" } else { "root-" };
    format!("{prefix}{}.html", stem.replace('/', "-"))
}

/// Returns where the page of a Rust file is, such as `code/raft-src-log.rs.html`.
fn name_of_code(path: &str) -> String {
    format!("{CODE}/{}.html", path.replace('/', "-"))
}

/// Turns a link of the page at `path` into one for its rendered form.
fn relocated(path: &str, link: &str, texts: &Texts, sources: &Sources) -> String {
    let Some((file, anchor)) = resolve(path, link) else { return link.to_owned() };
    let is_published = [".html", ".svg", ".gif"].iter().any(|ending| file.ends_with(ending));

    match file.strip_prefix("docs/") {
        _ if texts.contains_key(&file) => format!("{}{anchor}", name_of(&file)),
        _ if sources.contains_key(&file) => format!("{}{anchor}", name_of_code(&file)),
        _ if let Some(stage) = stage_of(&file) => format!("../../course.html#{stage}"),
        Some(in_docs) if is_published => format!("../../{in_docs}{anchor}"),
        _ => format!("../../../{file}{anchor}"),
    }
}

/// Returns the path in the workspace to which a link of the page at `path` leads, and its anchor with
/// the `#`. Returns `None` if it stays on the page, or leads to another site.
fn resolve<'a>(path: &str, link: &'a str) -> Option<(String, &'a str)> {
    let (file, anchor) = link.split_at(link.find('#').unwrap_or(link.len()));
    if file.is_empty() || file.contains(':') {
        return None;
    }

    let mut parts: Vec<&str> = path.split('/').collect();
    parts.pop();
    for part in file.split('/') {
        match part {
            ".." => _ = parts.pop(),
            "." => {}
            _ => parts.push(part),
        }
    }
    Some((parts.join("/"), anchor))
}
