//! Finds the function that has caused a failure, without any knowledge of the stage.
//!
//! The failed run is repeated with [shipped functions](crate::switch) in place of some of the
//! student's. A function is guilty if the run fails with it *alone*, and passes *without* it.
//! Neither trial is enough. A correct function can fail alone, if it leaves some work to its caller.
//! A random run can pass without a correct function, since its messages then take another order.

/// How a trial ends, compared with the failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[allow(missing_docs)]
pub enum Outcome {
    Passes = 0,
    FailsOtherwise = 1,
    FailsAlike = 2,
}

/// Returns the suspects with the most evidence against them. `trial` repeats the run with the
/// student's version of the given suspects, and the shipped version of all other functions.
///
/// # Errors
/// Passes on the errors of `trial`.
pub fn search<T: Copy + PartialEq, E>(
    suspects: &[T],
    mut trial: impl FnMut(&[T]) -> Result<Outcome, E>,
) -> Result<Vec<T>, E> {
    if suspects.len() < 2 {
        return Ok(suspects.to_vec());
    }
    let without = |one| suspects.iter().copied().filter(|it| *it != one).collect::<Vec<T>>();

    let mut evidence = Vec::new();
    for &suspect in suspects {
        let alone = trial(&[suspect])?;
        if alone != Outcome::Passes && trial(&without(suspect))? == Outcome::Passes {
            return Ok(vec![suspect]);
        }
        evidence.push((suspect, alone as i8));
    }

    // There are several mistakes, or the failure takes several functions.
    for (suspect, weight) in &mut evidence {
        *weight -= trial(&without(*suspect))? as i8;
    }
    let most = evidence.iter().map(|(_, weight)| *weight).max();
    evidence.retain(|(_, weight)| Some(*weight) == most);
    Ok(evidence.into_iter().map(|(suspect, _)| suspect).collect())
}

#[cfg(test)]
mod tests {
    use super::Outcome::{FailsAlike, FailsOtherwise, Passes};
    use super::*;

    /// Searches among a, b and c. The check is told which of them are the student's.
    fn guilty(check: fn([bool; 3]) -> Outcome) -> String {
        let all = ['a', 'b', 'c'];
        let trial = |kept: &[char]| Ok::<_, ()>(check(all.map(|it| kept.contains(&it))));
        search(&all, trial).expect("no error").into_iter().collect()
    }

    #[test]
    fn of_two_mistakes_the_one_in_this_run_is_named() {
        let check = |kept: [bool; 3]| match kept {
            [_, _, true] => FailsAlike,
            [true, _, _] => FailsOtherwise,
            _ => Passes,
        };
        assert_eq!(guilty(check), "c");
        assert_eq!(guilty(|[a, _, c]| if a || c { FailsAlike } else { Passes }), "ac");
    }

    #[test]
    fn functions_that_only_work_together_are_not_blamed_for_another() {
        assert_eq!(guilty(|[a, b, c]| if a != b || c { FailsAlike } else { Passes }), "c");
    }

    #[test]
    fn a_run_that_passes_by_luck_does_not_mislead() {
        let check = |kept: [bool; 3]| match kept {
            [true, true, true] => FailsAlike,
            [false, true, true] | [_, _, false] => Passes,
            _ => FailsOtherwise,
        };
        assert_eq!(guilty(check), "c");
    }

    #[test]
    fn functions_that_leave_a_job_to_each_other_are_both_named() {
        assert_eq!(guilty(|[_, b, c]| if b && c { FailsAlike } else { Passes }), "bc");
    }
}
