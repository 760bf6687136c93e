//! How a check fails.

/// A property that the student's code must have. It returns if the property holds, and otherwise
/// calls [`fail`]. A check must be deterministic, since it is run again to record a failure.
pub(crate) type Check = fn();

/// What has gone wrong, as one sentence for the student.
#[derive(Debug)]
pub(crate) struct Failure(pub(crate) String);

/// Ends the current check. Its page ends here, too.
pub(crate) fn fail(what: String) -> ! {
    std::panic::resume_unwind(Box::new(Failure(what)))
}

/// Fails with a formatted sentence unless a condition holds.
macro_rules! ensure {
    ($condition:expr, $($what:tt)+) => {
        if !$condition {
            $crate::verdict::fail(format!($($what)+));
        }
    };
}

pub(crate) use ensure;
