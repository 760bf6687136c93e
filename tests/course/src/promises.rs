//! Ties each sentence of a stage's task to the checks that enforce it.
//!
//! `tests/course/promises/STAGE.txt` quotes the whole task, one sentence at a time. The lines below
//! a sentence are its [`Evidence`]. `tests/course/README.md` has an example.

use std::fs::read_to_string;
use std::path::Path;

use crate::files::at;
use crate::stages::Stage;

/// These checks only find a mistake by luck, so they are no evidence.
const SEARCHES: [&str; 6] = [
    "random_faults",
    "everything_at_once",
    "explorer",
    "random_peers",
    "generic_2b",
    "random_retries",
];

/// What shows that the grader agrees with a sentence.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[allow(missing_docs)]
pub enum Evidence {
    /// `fails CHECK MISTAKE...`: the mistake breaks the sentence, and the check rejects it.
    Fails { check: &'static str, mistake: String },
    /// `passes VARIANT...`: the sentence allows this solution, and all checks accept it.
    Passes { variant: String },
    /// `given`: the sentence asks nothing of the student's code.
    Given,
}

/// Returns the evidence for all sentences of a stage's task.
///
/// # Errors
/// Fails if the quotes differ from the task, or if a sentence has no evidence.
pub fn evidence(root: &Path, stage: &Stage) -> Result<Vec<Evidence>, String> {
    let path = root.join(format!("tests/course/promises/{}.txt", stage.name));
    let list = read_to_string(&path).map_err(at(&path))?;
    parse(&list, stage).map_err(|why| format!("{}: {why}", path.display()))
}

fn parse(list: &str, stage: &Stage) -> Result<Vec<Evidence>, String> {
    let mut lines = list.lines().filter(|it| !it.is_empty() && !it.starts_with('#')).peekable();
    let mut all = Vec::new();
    for sentence in sentences(stage) {
        if lines.next() != Some(&format!("> {sentence}")) {
            return Err(format!("the next quote must be: > {sentence}"));
        }

        let before = all.len();
        while let Some(line) = lines.next_if(|line| !line.starts_with('>')) {
            all.extend(parse_line(line, stage)?);
        }
        if all.len() == before {
            return Err(format!("there is no evidence for: {sentence}"));
        }
    }
    lines.next().map_or(Ok(all), |line| Err(format!("the task doesn't say: {line}")))
}

fn parse_line(line: &str, stage: &Stage) -> Result<Vec<Evidence>, String> {
    match line.split_whitespace().collect::<Vec<_>>()[..] {
        ["fails", check, ref mistakes @ ..] => {
            let check = stage.check(check)?.check;
            if SEARCHES.contains(&check) {
                return Err(format!("{check} is a search. Name a fixed scenario"));
            }
            Ok(mistakes.iter().map(|&it| Evidence::Fails { check, mistake: it.into() }).collect())
        }
        ["passes", ref variants @ ..] => {
            Ok(variants.iter().map(|&it| Evidence::Passes { variant: it.into() }).collect())
        }
        ["given"] => Ok(vec![Evidence::Given]),
        _ => Err(format!("{line:?} must start with >, fails, passes or given")),
    }
}

/// Splits the task into sentences. Each item of a list and each row of a table starts a new one.
fn sentences(stage: &Stage) -> Vec<String> {
    let prose = stage.prose();
    let task = prose.split("\n## ").find_map(|section| section.strip_prefix("Your task"));
    let task = task.unwrap_or_default().replace("**", "");
    let task = task.replace("\n- ", "\n\n").replace("\n| ", "\n\n| ");

    let mut sentences = Vec::new();
    for paragraph in task.split("\n\n") {
        let words: Vec<&str> = paragraph.split_whitespace().collect();
        sentences.extend(words.split_inclusive(|word| word.ends_with('.')).map(|it| it.join(" ")));
    }
    sentences
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stages;

    #[test]
    fn a_sentence_cannot_change_or_lack_a_scenario_unnoticed() {
        let text = "\n## Your task\n\nSee §5.2:\n\n- **Vote.** Only\n  once.\n\n## Checks\n\nMore.";
        let stage = Stage { text, ..stages::by_name("election").expect("a stage") };
        let list = "> See §5.2:\ngiven\n> Vote.\npasses a\n> Only once.\nfails one_vote b c\n";
        assert_eq!(parse(list, &stage).map(|all| all.len()), Ok(4));

        for (old, new, error) in [
            ("once", "twice", "must be: > Only once."),
            ("> Vote.\n", "", "must be: > Vote."),
            (" b c", "", "no evidence for: Only once."),
            (" b c", " b\n> More.", "doesn't say"),
            ("one_vote", "two_votes", "has no check"),
            ("one_vote", "explorer", "is a search"),
            ("given", "taken", "must start with"),
        ] {
            let why = parse(&list.replace(old, new), &stage).expect_err(error);
            assert!(why.contains(error), "{why}");
        }
    }
}
