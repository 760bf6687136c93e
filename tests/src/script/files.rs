//! Running scripts from files and directories.

use std::fmt;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::Options;
use super::grammar::{SEPARATOR, split_lines};
use super::mistakes::check_rewrite;
use super::run::{ScriptFailure, ScriptOutcome, run_text};

/// Returns the path of a script. A name as in `tests/scripts` is
/// enough, e.g. `election/split_vote`.
#[must_use]
pub fn by_name(name: &Path) -> PathBuf {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    let golden = tests.join("scripts").join(name).with_extension("txt");
    if golden.is_file() { golden } else { name.to_owned() }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileReport {
    pub path: PathBuf,
    pub verdict: FileVerdict,
}

/// Whether a file's expected output is correct.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FileVerdict {
    Passed,
    /// Outputs were different, and the file was updated.
    Rewritten,
    /// Something is wrong.
    Failed {
        /// See [`ScriptOutcome::first`].
        first: ScriptFailure,
        others: usize,
    },
}

impl FileReport {
    /// Returns whether the output matches, if necessary after updating the file.
    #[must_use]
    pub fn passed(&self) -> bool {
        !matches!(self.verdict, FileVerdict::Failed { .. })
    }
}

impl fmt::Display for FileReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = self.path.display();
        let (first, others) = match &self.verdict {
            FileVerdict::Passed => return write!(f, "PASS {path}"),
            FileVerdict::Rewritten => return write!(f, "PASS {path}: rewritten"),
            FileVerdict::Failed { first, others } => (first, *others),
        };
        write!(f, "FAIL {path}:{}: {}", first.line, first.what)?;
        if others > 0 {
            write!(f, " (and {others} more)")?;
        }
        for line in first.diff.iter().flat_map(|diff| diff.lines()) {
            write!(f, "\n    {line}")?;
        }
        Ok(())
    }
}

/// Finds all scripts at `path`, which can be a file or a directory. A script has the extension
/// `.txt`, or a line with four dashes. Backup files and the like are skipped.
pub fn find(path: &Path) -> io::Result<Vec<PathBuf>> {
    if !fs::metadata(path)?.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut found = Vec::new();
    let entries: io::Result<Vec<fs::DirEntry>> = fs::read_dir(path)?.collect();
    let mut entries: Vec<PathBuf> = entries?.iter().map(fs::DirEntry::path).collect();
    entries.sort();
    for entry in entries {
        let name = entry.file_name().unwrap_or_default().to_string_lossy();
        let is_between_hashes = name.len() > 1 && name.starts_with('#') && name.ends_with('#');
        if name.starts_with('.') || name.ends_with('~') || is_between_hashes {
            continue;
        }
        if fs::metadata(&entry)?.is_dir() {
            found.extend(find(&entry)?);
        } else if name.ends_with(".txt") || has_separator(&entry)? {
            found.push(entry);
        }
    }
    Ok(found)
}

fn has_separator(path: &Path) -> io::Result<bool> {
    let lines = split_lines(&String::from_utf8_lossy(&fs::read(path)?));
    Ok(lines.iter().any(|line| line.trim_end() == SEPARATOR))
}

/// Runs the script in a file. If the file can't be read or updated, that's an error, whereas
/// invalid UTF-8 or a file without commands counts as a failed test. A script that fails is never
/// rewritten.
pub fn run_file(path: &Path, options: &Options) -> io::Result<FileReport> {
    let verdict = match String::from_utf8(fs::read(path)?) {
        Ok(text) if options.rewrite => rewrite(path, &text, options)?,
        Ok(text) => verdict(run_text(&text, options), FileVerdict::Passed),
        Err(e) => verdict(not_utf8(&e), FileVerdict::Passed),
    };
    Ok(FileReport { path: path.to_owned(), verdict })
}

fn rewrite(path: &Path, text: &str, options: &Options) -> io::Result<FileVerdict> {
    let mut outcome = run_text(text, options);
    let Some(new) = outcome.rewritten.take() else {
        return Ok(verdict(outcome, FileVerdict::Passed));
    };

    // Such a mistake precedes any other failure, and may have caused it.
    if let Err(mistake) = check_rewrite(text, &new) {
        outcome = ScriptOutcome::malformed(mistake);
    }
    if outcome.passed() {
        fs::write(path, new)?;
    }
    Ok(verdict(outcome, FileVerdict::Rewritten))
}

fn verdict(outcome: ScriptOutcome, passed: FileVerdict) -> FileVerdict {
    match outcome.first {
        None if outcome.directives == 0 => {
            let what = "the file has no commands".to_owned();
            FileVerdict::Failed { first: ScriptFailure { line: 1, what, diff: None }, others: 0 }
        }
        None => passed,
        Some(first) => FileVerdict::Failed { first, others: outcome.others },
    }
}

fn not_utf8(error: &std::string::FromUtf8Error) -> ScriptOutcome {
    let through_error = &error.as_bytes()[..=error.utf8_error().valid_up_to()];
    let line = split_lines(&String::from_utf8_lossy(through_error)).len();
    let failure = ScriptFailure { line, what: "the file is not UTF-8".to_owned(), diff: None };
    ScriptOutcome { first: Some(failure), ..ScriptOutcome::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn directory() -> tempfile::TempDir {
        tempfile::tempdir().unwrap()
    }

    #[test]
    fn scripts_are_found_by_name_or_content() {
        let dir = directory();
        fs::create_dir(dir.path().join("sub")).unwrap();
        let script = "vote\n----\nVoteWon\n";
        let files = [
            ("b.txt", "no script but named like one"),
            ("sub/a", script),
            (".hidden", script),
            ("#edited#", script),
            ("backup~", script),
            ("README.md", "- ---- -"),
            ("#", script),
        ];
        for (name, text) in files {
            fs::write(dir.path().join(name), text).unwrap();
        }
        let found = find(dir.path()).unwrap();
        let names: Vec<_> =
            found.iter().map(|path| path.strip_prefix(dir.path()).unwrap().to_owned()).collect();
        assert_eq!(names, ["#", "b.txt", "sub/a"].map(PathBuf::from));
        assert!(find(&dir.path().join("missing")).is_err());
    }

    #[test]
    fn a_failure_is_reported_with_its_line() {
        let dir = directory();
        let path = dir.path().join("x");
        fs::write(&path, "vote\n----\nVoteLost\n\nvote\n----\nfoo\n").unwrap();
        let report = run_file(&path, &Options::default()).unwrap();
        let shown = report.to_string();
        let expected =
            ":1: vote answers something else (and 1 more)\n    - VoteLost\n    + VoteWon";
        assert!(shown.starts_with("FAIL ") && shown.ends_with(expected), "{shown}");
    }

    #[test]
    fn invalid_utf8_fails_the_file() {
        let dir = directory();
        let path = dir.path().join("x");
        fs::write(&path, b"vote\n----\n\xff\n").unwrap();
        let shown = run_file(&path, &Options::default()).unwrap().to_string();
        assert!(shown.ends_with("x:3: the file is not UTF-8"), "{shown}");
    }

    #[test]
    fn rewriting_makes_a_file_pass() {
        let dir = directory();
        let path = dir.path().join("x");
        fs::write(&path, "# c\nvote\n----\nVoteLost\n").unwrap();
        let rewrite = Options { rewrite: true, ..Options::default() };
        assert_eq!(run_file(&path, &rewrite).unwrap().verdict, FileVerdict::Rewritten);
        assert_eq!(fs::read_to_string(&path).unwrap(), "# c\nvote\n----\nVoteWon\n");
        assert_eq!(run_file(&path, &rewrite).unwrap().verdict, FileVerdict::Passed);
        fs::write(&path, "vote\n----\n\nvote cfg=(x)\n----\n").unwrap();
        assert!(!run_file(&path, &rewrite).unwrap().passed());
    }

    #[test]
    fn a_wrong_script_fails_however_it_was_saved() {
        let dir = directory();
        let path = dir.path().join("x");
        let report = |text: &str| {
            fs::write(&path, text).unwrap();
            run_file(&path, &Options::default()).unwrap().to_string()
        };
        let right = "# A test.\nlog-level none\n----\nok\n";
        let wrong = right.replace("ok", "nonsense");

        let ends = ["\r", "\r\n", "\u{2028}"].map(|end| ("\n", end));
        let spaces = ["\t", "\u{a0}", "\u{202f}", "\u{200b} "].map(|space| (" ", space));
        for (from, to) in ends.into_iter().chain(spaces).chain([("#", "\u{feff}#")]) {
            assert!(report(&right.replace(from, to)).starts_with("PASS"), "{to:?}");
            assert!(report(&wrong.replace(from, to)).contains("x:2: log-level answers"), "{to:?}");
            assert_eq!(find(dir.path()).unwrap().len(), 1, "{to:?}");
        }
        for typo in ["---- ", "----\t", "  ----", "---", "-----"] {
            let shown = report(&format!("{}\n{right}", wrong.replace(SEPARATOR, typo)));
            assert!(shown.contains(&format!("x:3: {typo:?} is not a separator")), "{shown}");
        }
        assert!(report(&wrong.replace(SEPARATOR, "")).contains("x:2: log-level has no separator"));
        for empty in ["", "# A test.\n"] {
            assert!(report(empty).ends_with("the file has no commands"));
        }
    }
}
