//! The stages of the course, as the texts in `tests/course/stages` describe them.

use std::fmt;

/// In the order of the course.
const TEXTS: &[&str] = &[
    include_str!("../stages/election.md"),
    include_str!("../stages/terms.md"),
    include_str!("../stages/log.md"),
    include_str!("../stages/replication.md"),
    include_str!("../stages/commit.md"),
    include_str!("../stages/peer.md"),
    include_str!("../stages/proposals.md"),
    include_str!("../stages/duplicates.md"),
    include_str!("../stages/snapshots.md"),
    include_str!("../stages/reads.md"),
    include_str!("../stages/members.md"),
    include_str!("../stages/prevote.md"),
];

/// The optional last stage. It empties a whole file, and has no functions and no checks of the grader.
const SCRATCH: &str = include_str!("../scratch.md");
pub(crate) const SCRATCH_FILE: &str = "tests/examples/figure_2.rs";

const STORIES: &str = "- Stories: ";
const BROKEN_RULE: &str = "- Broken rule: ";
const ONCE_IT_PASSES: &str = "- Once it passes: ";
const CHECKS: &str = "| check |";

/// A part of the code for the student to write.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Stage {
    /// The heading of its section.
    pub name: &'static str,
    /// The entire section, in Markdown.
    pub text: &'static str,
    /// The functions that are emptied.
    pub functions: Vec<Function>,
    /// The file that is emptied as a whole, in the optional last stage.
    pub file: Option<&'static str>,
    /// Scripts that show the subject, relative to `tests` and without extension.
    pub stories: Vec<&'static str>,
    /// The name of a planted bug that shows what the subject is for.
    pub broken_rule: &'static str,
    /// What the grader requires, from the simplest to the hardest.
    pub checks: Vec<Requirement>,
}

/// A function in the workspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Function {
    /// Relative to the workspace.
    pub file: &'static str,
    /// Without the name of its type.
    pub name: &'static str,
}

/// A row in the table of a stage.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Requirement {
    /// The grader's name for it.
    pub check: &'static str,
    /// One sentence.
    pub says: &'static str,
    /// The section of the paper or the thesis.
    pub read: &'static str,
    /// The function of the stage that most likely causes a failure.
    pub function: &'static str,
}

impl Stage {
    /// Returns the text without the lines that only tell the course's page what to show.
    #[must_use]
    pub fn prose(&self) -> String {
        let is_prose = |line: &&str| !line.starts_with(STORIES) && !line.starts_with(BROKEN_RULE);
        self.text.lines().filter(is_prose).collect::<Vec<_>>().join("\n")
    }

    /// Returns the prose without the hints, and the hints without the tags that fold them.
    #[must_use]
    pub fn split_hints(&self) -> (String, String) {
        let (mut prose, mut hints) = (self.prose(), String::new());
        while let Some((before, rest)) = prose.split_once("<details>")
            && let Some((_, rest)) = rest.split_once("</summary>")
            && let Some((folded, after)) = rest.split_once("</details>")
        {
            hints += folded;
            prose = format!("{}\n\n{}", before.trim_end(), after.trim_start());
        }
        (prose, hints.trim().to_owned())
    }

    /// Returns what the student can try with code that passes.
    #[must_use]
    pub fn once_it_passes(&self) -> Option<&'static str> {
        self.text.lines().find_map(|line| line.strip_prefix(ONCE_IT_PASSES))
    }

    /// Returns whether the checks run whole stores, for which the grader needs the feature `sim`.
    #[must_use]
    pub fn needs_stores(&self) -> bool {
        self.functions.iter().any(|function| !function.file.starts_with("raft/"))
    }

    /// Returns the check with this name, in any case.
    ///
    /// # Errors
    /// Lists the checks if there is no such one.
    pub fn check(&self, name: &str) -> Result<Requirement, String> {
        if self.file.is_some() {
            return Err(format!("to run one test of {}, use `cargo own-raft {name}`", self.name));
        }
        let found = self.checks.iter().find(|row| row.check.eq_ignore_ascii_case(name.trim()));
        found.copied().ok_or_else(|| {
            let names: Vec<&str> = self.checks.iter().map(|row| row.check).collect();
            format!("{} has no check {name:?}. Its checks are: {}", self.name, names.join(", "))
        })
    }
}

impl fmt::Display for Function {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.file, self.name)
    }
}

/// Returns the functions of all stages.
pub fn functions() -> impl Iterator<Item = Function> {
    all().into_iter().flat_map(|stage| stage.functions)
}

/// Returns all stages in order, except for the optional one.
#[must_use]
pub fn all() -> Vec<Stage> {
    TEXTS.iter().map(|text| parse(text.trim_start_matches("# "))).collect()
}

/// Returns all stages in order, with the optional one last.
pub fn with_optional() -> impl Iterator<Item = Stage> {
    let scratch = Stage { file: Some(SCRATCH_FILE), ..parse(SCRATCH.trim_start_matches("# ")) };
    all().into_iter().chain([scratch])
}

/// Returns the stage with this name, in any case.
///
/// # Errors
/// Lists the stages if there is no such one.
pub fn by_name(name: &str) -> Result<Stage, String> {
    let found = with_optional().find(|stage| stage.name.eq_ignore_ascii_case(name.trim()));
    found.ok_or_else(|| {
        let names: Vec<&str> = with_optional().map(|stage| stage.name).collect();
        format!("there is no stage {name:?}. The stages are: {}", names.join(", "))
    })
}

fn parse(section: &'static str) -> Stage {
    let (name, text) = section.split_once('\n').unwrap_or((section, ""));
    let mut stage = Stage { name: name.trim(), text: text.trim(), ..Stage::default() };

    for line in text.lines() {
        let mut quoted = line.split('`').skip(1).step_by(2);
        if line.starts_with("- Write in ") {
            let file = quoted.next().unwrap_or_default();
            stage.functions.extend(quoted.map(|name| Function { file, name }));
        } else if line.starts_with(STORIES) {
            stage.stories.extend(quoted);
        } else if line.starts_with(BROKEN_RULE) {
            stage.broken_rule = quoted.next().unwrap_or_default();
        }
    }

    let table = text.lines().skip_while(|line| !line.starts_with(CHECKS));
    stage.checks = table.filter(|line| line.starts_with("| `")).filter_map(requirement).collect();
    stage
}

/// Parses a row of the table of checks.
fn requirement(row: &'static str) -> Option<Requirement> {
    let cells: Vec<&str> = row.trim().trim_matches('|').split('|').map(str::trim).collect();
    let [check, says, read, function] = cells[..] else { return None };
    Some(Requirement {
        check: check.trim_matches('`'),
        says,
        read,
        function: function.trim_matches('`'),
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use raftkv_source as source;

    #[test]
    fn hints_and_other_tables_are_told_from_the_checks() {
        let calls = "| `count(\\|id\\| vote)` | counts |";
        let checks = "| check | requires | read | look at |\n| `one` | One vote. | §5.2 | `f` |";
        let hints = "<details>\n<summary>Hints</summary>\n\nCall it.\n\n</details>";
        let stage = parse(format!("votes\n{calls}\n\n{hints}\n\n{checks}").leak());

        assert_eq!(stage.split_hints(), (format!("{calls}\n\n{checks}"), "Call it.".to_owned()));
        assert_eq!(stage.check("One").map(|row| row.function), Ok("f"));
        assert!(stage.check("two").is_err_and(|why| why.ends_with("Its checks are: one")));
    }

    #[test]
    fn every_stage_names_code_and_stories_that_exist() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let texts = std::fs::read_dir(root.join("tests/course/stages")).expect("a directory");
        assert_eq!(all().len(), texts.count());

        for stage in all() {
            let name = stage.name;
            assert!(!stage.checks.is_empty() && !stage.stories.is_empty(), "{name}");

            for function in &stage.functions {
                let text = std::fs::read_to_string(root.join(function.file)).expect("a file");
                assert!(source::find(&text, function.name).is_some(), "{name}: {function:?}");
                assert_eq!(functions().filter(|it| it == function).count(), 1, "{function}");
            }
            for row in &stage.checks {
                let is_own = stage.functions.iter().any(|own| own.name == row.function);
                assert!(is_own, "{name}: {row:?}");
            }
            for story in &stage.stories {
                assert!(root.join(format!("tests/{story}.txt")).is_file(), "{name}: {story}");
            }
        }
    }
}
