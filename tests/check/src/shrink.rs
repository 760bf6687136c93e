//! Shrinks the list of steps or faults behind a failure, by delta debugging (Zeller's ddmin).

/// What came of a run with a shorter list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attempt {
    /// It has the same kind of failure.
    Fails,
    /// It passes, or fails in a way that may be another bug.
    Differs,
    /// The budget is used up.
    GivenUp,
}

/// Leaves out ever shorter stretches of `items`, as long as the failure remains. `attempt` keeps
/// the last list that has failed, which is the shortest.
pub fn leave_out<T: Clone>(mut items: Vec<T>, mut attempt: impl FnMut(&[T]) -> Attempt) {
    let mut stretch = items.len().div_ceil(2);
    while stretch > 0 {
        // From the end, so that a success doesn't move the stretches that are still to be tried.
        let before = items.len();
        for start in (0..before).step_by(stretch).rev() {
            let mut shorter = items.clone();
            shorter.drain(start..items.len().min(start + stretch));
            match attempt(&shorter) {
                Attempt::Fails => items = shorter,
                Attempt::Differs => {}
                Attempt::GivenUp => return,
            }
        }

        if items.len() == before {
            stretch /= 2;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_items_that_matter_remain() {
        for needed in [&[][..], &[0], &[99], &[7, 8, 62]] {
            let mut shortest = Vec::new();
            leave_out((0..100).collect(), |items| {
                if !needed.iter().all(|item| items.contains(item)) {
                    return Attempt::Differs;
                }
                shortest = items.to_vec();
                Attempt::Fails
            });
            assert_eq!(shortest, needed);
        }
    }
}
