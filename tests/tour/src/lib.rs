//! Keeps the excerpts in `docs/tour` equal to the source, and renders its pages as [`html`]. Only
//! `cargo tour`, `tidy` and the page of the course use this.
//!
//! An excerpt is a link to some lines, an empty line, and a block of Rust. Its old text is its only
//! anchor: we look for the lines that are most like it. So the source needs no markers, and any line
//! may change or move. An empty block gets exactly the lines that its link names.

mod code;
mod colours;
pub mod html;
pub mod markdown;
mod search;

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The folders whose code the tour can quote.
const QUOTED: [&str; 4] = ["raft", "raftstore", "kv", "tests"];
const OPENING: &str = "```rust";
const CLOSING: &str = "```";

/// The text of each Rust file, by its path in the workspace.
type Sources = BTreeMap<String, String>;

/// A page with fresh excerpts.
#[derive(Debug)]
pub struct Page {
    path: PathBuf,
    text: String,
    /// One sentence for each excerpt that was outdated.
    pub changes: Vec<String>,
}

impl Page {
    /// Replaces the page on disk.
    pub fn save(&self) -> Result<(), String> {
        fs::write(&self.path, &self.text).map_err(at(&self.path))
    }
}

/// Returns a fresh version of each outdated page of the workspace at `root`. Fails if an excerpt is
/// malformed, or its code is gone.
pub fn outdated_pages(root: &Path) -> Result<Vec<Page>, String> {
    let mut sources = Sources::new();
    for folder in QUOTED {
        sources.extend(read_all(root, folder, ".rs")?);
    }

    let mut pages = Vec::new();
    for (name, text) in read_all(root, "docs/tour", ".md")? {
        let (text, changes) = refresh(&name, &text, &sources)?;
        if !changes.is_empty() {
            pages.push(Page { path: root.join(name), text, changes });
        }
    }
    Ok(pages)
}

/// Returns the new text of a page, and what has changed in it.
fn refresh(name: &str, text: &str, sources: &Sources) -> Result<(String, Vec<String>), String> {
    let (mut fresh, mut changes) = (Vec::<String>::new(), Vec::new());
    let mut lines = text.lines();
    while let Some(line) = lines.next() {
        if line != OPENING {
            if line.trim_start().starts_with("```r") {
                let number = fresh.len() + 1;
                return Err(format!("{name}:{number}: only a plain {OPENING} can be checked"));
            }
            fresh.push(line.to_owned());
            continue;
        }

        let link_at = fresh.len().saturating_sub(2);
        let here = format!("{name}:{}", link_at + 1);
        if lines.clone().find(|line| line.starts_with(CLOSING)) != Some(CLOSING) {
            return Err(format!("{here}: this excerpt's block isn't closed"));
        }
        let old_code: Vec<&str> = lines.by_ref().take_while(|line| *line != CLOSING).collect();
        let old = fresh.get(link_at).and_then(|link| Place::parse(link)).ok_or_else(|| {
            format!("{here}: an excerpt needs a link such as [](../../raft/src/log.rs#L5-L9)")
        })?;

        let old_file = old.file.clone();
        let place =
            if old_code.is_empty() { Some(old) } else { search::find(&old_code, &old, sources) };
        let is_elsewhere = place.as_ref().is_some_and(|place| place.file != old_file);
        let found = place.and_then(|place| Some((place.link(), place.code(sources)?)));
        let (link, code) = found.ok_or_else(|| {
            format!(
                "{here}: can't find this code. Put its lines into the link, and empty the block"
            )
        })?;

        if is_elsewhere {
            changes.push(format!("{here}: the code has left {old_file}, so check the new place"));
        } else if code != old_code {
            changes.push(format!("{here}: the code has changed, so check the text around it"));
        } else if link != fresh[link_at] {
            changes.push(format!("{here}: the code has only moved"));
        }
        fresh[link_at] = link;
        fresh.push(OPENING.to_owned());
        fresh.extend(code.into_iter().map(str::to_owned));
        fresh.push(CLOSING.to_owned());
    }
    Ok((fresh.join("\n") + "\n", changes))
}

/// Some lines of a source file, counted from 0.
struct Place {
    file: String,
    lines: Range<usize>,
}

impl Place {
    fn parse(link: &str) -> Option<Place> {
        let (_, target) = link.strip_prefix('[')?.strip_suffix(')')?.split_once("](../../")?;
        let (file, lines) = target.split_once("#L")?;
        let (first, last) = lines.split_once("-L")?;
        let lines = first.parse::<usize>().ok()?.checked_sub(1)?..last.parse().ok()?;
        Some(Place { file: file.to_owned(), lines })
    }

    fn link(&self) -> String {
        let (file, first, last) = (&self.file, self.lines.start + 1, self.lines.end);
        format!("[{file}, lines {first}–{last}](../../{file}#L{first}-L{last})")
    }

    /// Returns the lines without their common indentation, or `None` if there is no code there.
    fn code<'a>(&self, sources: &'a Sources) -> Option<Vec<&'a str>> {
        let all: Vec<&str> = sources.get(&self.file)?.lines().collect();
        let lines = all.get(self.lines.clone())?;
        let indent = lines.iter().filter_map(|line| line.find(|c| c != ' ')).min()?;
        Some(lines.iter().map(|line| line.get(indent..).unwrap_or_default()).collect())
    }
}

/// Reads all files below a folder whose names have this ending.
fn read_all(root: &Path, folder: &str, ending: &str) -> Result<BTreeMap<String, String>, String> {
    let mut found = BTreeMap::new();
    let directory = root.join(folder);
    for entry in fs::read_dir(&directory).map_err(at(&directory))? {
        let entry = entry.map_err(at(&directory))?;
        let (path, name) = (entry.path(), format!("{folder}/{}", entry.file_name().display()));
        if path.is_dir() && !path.ends_with("target") {
            found.extend(read_all(root, &name, ending)?);
        } else if name.ends_with(ending) {
            found.insert(name, fs::read_to_string(&path).map_err(at(&path))?);
        }
    }
    Ok(found)
}

fn at(path: &Path) -> impl Fn(io::Error) -> String {
    move |error| format!("{}: {error}", path.display())
}
