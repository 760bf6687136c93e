//! Catches the panics of nodes without printing them, since shrinking repeats a failure many times.

use std::cell::Cell;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Once;

thread_local! {
    static IS_CATCHING: Cell<bool> = const { Cell::new(false) };
    static CAUGHT: Cell<String> = const { Cell::new(String::new()) };
}

/// Returns the result of `call`, or the place and the message of its panic.
pub(super) fn catch<T>(call: impl FnOnce() -> T) -> Result<T, String> {
    static HOOK: Once = Once::new();
    HOOK.call_once(install_hook);

    IS_CATCHING.set(true);
    let result = panic::catch_unwind(AssertUnwindSafe(call));
    IS_CATCHING.set(false);
    result.map_err(|_| CAUGHT.take())
}

fn install_hook() {
    let other = panic::take_hook();
    panic::set_hook(Box::new(move |info| match info.location() {
        Some(place) if IS_CATCHING.get() => {
            CAUGHT.set(format!("{place}: {}", info.payload_as_str().unwrap_or("no message")));
        }
        _ => other(info),
    }));
}
