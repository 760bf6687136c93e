//! Lists the files of a workspace, and mirrors them with changes.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::copy::STARTED;

/// What cargo needs for a build.
const PARTS: [&str; 7] =
    ["Cargo.lock", "Cargo.toml", "benches", "kv", "raft", "raftstore", "tests"];

/// The packages of this tool.
pub(crate) const TOOL: [&str; 2] = ["tests/course", "tests/source"];

/// The files that cargo needs, by their paths in the workspace.
#[derive(Debug)]
pub struct Sources(BTreeMap<PathBuf, Vec<u8>>);

impl Sources {
    /// Reads the workspace at `root`.
    ///
    /// # Errors
    /// Fails if a file is unreadable.
    pub fn read(root: &Path) -> Result<Sources, String> {
        let read = |file: PathBuf| {
            let path = root.join(&file);
            Ok((file, fs::read(&path).map_err(at(&path))?))
        };
        list(root, &PARTS)?.into_iter().map(read).collect::<Result<_, _>>().map(Sources)
    }

    /// Returns the text of a file.
    ///
    /// # Errors
    /// Fails if there is no such file.
    pub fn text(&self, file: &str) -> Result<String, String> {
        let bytes =
            self.0.get(Path::new(file)).ok_or_else(|| format!("there is no file {file}"))?;
        Ok(String::from_utf8_lossy(bytes).into_owned())
    }

    /// Adds or replaces a file.
    pub fn set(&mut self, file: impl Into<PathBuf>, text: String) {
        self.0.insert(file.into(), text.into_bytes());
    }

    /// Makes these the sources of the workspace at `root`. Unchanged files are left alone, so they
    /// aren't compiled again.
    ///
    /// # Errors
    /// Fails if a file can't be written or removed.
    pub fn mirror(&self, root: &Path) -> Result<(), String> {
        for stale in list(root, &PARTS)?.iter().filter(|file| !self.0.contains_key(*file)) {
            let path = root.join(stale);
            fs::remove_file(&path).map_err(at(&path))?;
        }

        for (file, bytes) in &self.0 {
            let path = root.join(file);
            if !fs::read(&path).is_ok_and(|there| there == *bytes) {
                fs::create_dir_all(path.parent().unwrap_or(root)).map_err(at(&path))?;
                fs::write(&path, bytes).map_err(at(&path))?;
            }
        }
        Ok(())
    }
}

/// Returns all files at or below `parts`, relative to `root`, except for builds and students' copies.
pub(crate) fn list(root: &Path, parts: &[&str]) -> Result<Vec<PathBuf>, String> {
    let mut files = Vec::new();
    let mut parts: Vec<PathBuf> = parts.iter().map(PathBuf::from).collect();
    while let Some(part) = parts.pop() {
        let path = root.join(&part);
        if path.is_file() {
            files.push(part);
        } else if path.is_dir() && !part.ends_with("target") && !path.join(STARTED).exists() {
            for entry in fs::read_dir(&path).map_err(at(&path))? {
                parts.push(part.join(entry.map_err(at(&path))?.file_name()));
            }
        }
    }
    Ok(files)
}

/// Gives the copies of these parts the times of their originals. Cargo compiles whatever is newer
/// than its last build.
pub(crate) fn copy_times(from: &Path, to: &Path, parts: &[&str]) -> Result<(), String> {
    for file in list(to, parts)? {
        let (original, copy) = (from.join(&file), to.join(&file));
        let time = fs::metadata(&original).and_then(|it| it.modified()).map_err(at(&original))?;
        fs::File::open(&copy).and_then(|it| it.set_modified(time)).map_err(at(&copy))?;
    }
    Ok(())
}

pub(crate) fn at(path: &Path) -> impl Fn(io::Error) -> String + '_ {
    move |error| format!("{}: {error}", path.display())
}
