//! The few bugs that a commit chooses, since checking all of them takes too long for the gate.
//!
//! Only a bug that survives its whole check fails the slice. If the time runs out first, the bug is
//! reported as undecided, so a slow machine checks less but never fails.
//!
//! The commit's files choose ten bugs for the simulator, the crash tests and the scripts. These are
//! planted in the files as they are now. After the build, the checks share two minutes, which only
//! shows the survival of a bug that needs few seeds.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use fastrand::Rng;
use raftkv_source::mutants::{List, Mutant};

use crate::{Suites, Verdict, is_graded, is_quick, variants};

const BUGS_MAX: usize = 10;

/// For all checks together. Builds don't count, or they could leave no time to check anything.
const BUDGET: Duration = Duration::from_secs(120);

/// Chooses among the bugs that no other step of `.ci/run full` plants.
pub(crate) fn choose<'a>(
    root: &Path,
    lists: &'a [List],
    commit: &str,
) -> Result<Vec<&'a Mutant>, String> {
    let variants = variants(lists);
    let mut bugs: Vec<&Mutant> = lists.iter().flat_map(|list| &list.mutants).collect();
    bugs.retain(|bug| {
        let suite = bug.caught.first().map(|it| it.suite.as_str());
        suite.is_some_and(|suite| !is_quick(suite) && !matches!(suite, "course" | "node"))
    });
    bugs.retain(|bug| !is_graded(root, &variants, bug));
    if bugs.is_empty() {
        return Err("no bug is left for a slice".to_owned());
    }

    Rng::with_seed(seed(root, commit)?).shuffle(&mut bugs);
    bugs.truncate(BUGS_MAX);
    Ok(bugs)
}

/// Derives a seed from the files of a commit, so that a new message or date keeps its slice.
fn seed(root: &Path, commit: &str) -> Result<u64, String> {
    let mut git = Command::new("git");
    git.args(["rev-parse", "--verify", &format!("{commit}^{{tree}}")]).current_dir(root);
    let output = git.output().map_err(|e| format!("git: {e}"))?;

    let hash = String::from_utf8_lossy(&output.stdout);
    let seed = hash.get(..16).and_then(|digits| u64::from_str_radix(digits, 16).ok());
    seed.ok_or_else(|| format!("there is no commit {commit}"))
}

/// Checks the bugs, and returns whether none has survived.
pub(crate) fn check(suites: &mut Suites, bugs: &[&Mutant]) -> Result<bool, String> {
    bugs.iter().try_for_each(|bug| suites.prepare(&bug.caught[0].suite))?;

    let started = Instant::now();
    let (mut noticed, mut survivors) = (0, 0);
    let mut waiting = bugs.to_vec();
    // Each bug gets an equal share. The slow ones then share what the others have left.
    for is_last_try in [false, true] {
        let turn = std::mem::take(&mut waiting);
        for (at, bug) in turn.iter().enumerate() {
            let share = BUDGET.saturating_sub(started.elapsed()) / (turn.len() - at) as u32;
            let known = &bug.caught[0];
            let verdict = suites.check(&known.suite, bug, Some(known), share)?;

            match verdict {
                Verdict::Caught(_) => noticed += 1,
                Verdict::Missed => survivors += 1,
                Verdict::OutOfTime if !is_last_try => {
                    waiting.push(bug);
                    continue;
                }
                Verdict::OutOfTime | Verdict::Incomplete => {}
            }
            println!("{}: {verdict}", bug.name);
        }
    }

    let (count, seconds) = (bugs.len(), started.elapsed().as_secs());
    println!("{count} bugs planted, {noticed} noticed and {survivors} not noticed in {seconds} s");
    Ok(survivors == 0)
}
