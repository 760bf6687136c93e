//! Judges what the course's grader says about a planted bug.

use std::collections::BTreeSet;
use std::path::Path;
use std::{iter, thread};

use course::planted::stage_of;
use course::promises::{self, Evidence};
use parking_lot::Mutex;
use raftkv_lab::mutants::grader::PlantedGrader;
use raftkv_source::mutants::{Caught, Mutant};

/// The result for one bug.
#[derive(Default)]
pub(crate) struct Grade {
    /// The first check that fails. `None` if the bug passes its stage, or a check that must reject it.
    pub(crate) caught: Option<Caught>,
    /// Describes a verdict that names no function, or a wrong one.
    pub(crate) misplaced: Option<String>,
}

impl Grade {
    /// Grades a bug in its own stage, and with each check that the stage's promises name for it.
    pub(crate) fn of(grader: &PlantedGrader, root: &Path, bug: &Mutant) -> Result<Grade, String> {
        let name = &bug.name;
        let stage = stage_of(root, bug).ok_or(format!("{name} is in no stage of the course"))?;
        let evidence = promises::evidence(root, &stage)?;
        let stage = [stage];
        let Some(first) = grader.grade(&stage, bug)? else { return Ok(Grade::default()) };
        let caught = Caught { suite: "course".to_owned(), count: 1, what: first.check.clone() };

        let others = evidence.iter().filter_map(|evidence| match evidence {
            Evidence::Fails { check, mistake } if mistake == name && *check != caught.what => {
                Some(*check)
            }
            _ => None,
        });
        let mut rejections = vec![first];
        for check in others.collect::<BTreeSet<_>>() {
            let Some(rejection) = grader.grade_check(&stage, Some(check), bug)? else {
                println!("{name} passes {check}, which must reject it");
                return Ok(Grade::default());
            };
            rejections.push(rejection);
        }

        let misplaced = rejections.iter().find(|it| !it.locates(root, bug)).map(|wrong| {
            let names: Vec<&str> = wrong.guilty.iter().map(|it| it.name).collect();
            format!("{name} ({} names {names:?})", wrong.check)
        });
        Ok(Grade { caught: Some(caught), misplaced })
    }
}

/// Returns the results of all jobs, in any order.
pub(crate) fn on_all_cores<J: Sync, R: Send>(
    jobs: &[J],
    work: impl Fn(&J) -> Result<R, String> + Sync,
) -> Result<Vec<R>, String> {
    let jobs = Mutex::new(jobs.iter());
    let work = || iter::from_fn(|| jobs.lock().next()).map(&work).collect::<Vec<_>>();
    thread::scope(|scope| {
        let cores = thread::available_parallelism().map_or(1, usize::from);
        let threads: Vec<_> = (0..cores).map(|_| scope.spawn(work)).collect();
        threads.into_iter().flat_map(|it| it.join().expect("grading doesn't panic")).collect()
    })
}
