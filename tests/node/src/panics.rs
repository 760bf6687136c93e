//! Catches the panics of nodes without printing them, since shrinking repeats a failure many times.

use std::cell::Cell;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Once;

thread_local! {
    static IS_CATCHING: Cell<bool> = const { Cell::new(false) };
    static CAUGHT: Cell<Option<String>> = const { Cell::new(None) };
}

/// Returns the result of `call`, or the place and the message of its first panic.
///
/// A panic also counts if `call` catches it, as an async runtime does for its tasks. It isn't
/// printed, so the user would otherwise only see a node that has stopped working.
pub(super) fn catch<T>(call: impl FnOnce() -> T) -> Result<T, String> {
    static HOOK: Once = Once::new();
    HOOK.call_once(install_hook);

    IS_CATCHING.set(true);
    let result = panic::catch_unwind(AssertUnwindSafe(call));
    IS_CATCHING.set(false);
    CAUGHT.take().map_or_else(|| result.map_err(|_| "an unknown place".to_owned()), Err)
}

fn install_hook() {
    let other = panic::take_hook();
    panic::set_hook(Box::new(move |info| match info.location() {
        Some(place) if IS_CATCHING.get() => {
            let message = info.payload_as_str().unwrap_or("no message");
            CAUGHT.set(CAUGHT.take().or_else(|| Some(format!("{place}: {message}"))));
        }
        _ => other(info),
    }));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_panic_is_reported_even_if_the_call_catches_it() {
        let task = || drop(panic::catch_unwind(|| panic!("the cause")));
        assert!(catch(task).unwrap_err().ends_with(": the cause"));

        let caller = || {
            task();
            panic!("its effect");
        };
        assert!(catch::<()>(caller).unwrap_err().ends_with(": the cause"));
        assert_eq!(catch(|| 1), Ok(1));
    }
}
