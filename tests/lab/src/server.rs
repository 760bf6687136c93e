//! The live lab: serves the web page, and runs the scripts that it sends.
//!
//! Every request contains an entire script, and every response an entire run. The server has no
//! state, so nothing is lost when the page is reloaded or the lab restarted. Requests can neither
//! read files nor modify anything, and those from other sites are refused.
//!
//! It listens on 127.0.0.1, and accepts the hosts `127.0.0.1`, `localhost` and `[::1]` with any
//! port, so that a forwarded port works. Other hosts and other sites get status 403.

mod guard;

use std::io;
use std::net::TcpListener;

use harness::lab::live::run;
use kv_http::{Endpoint, EndpointLimits, Page};

/// The start of a path that contains a script.
const RUN: &str = "/run/";

/// The URL contains the script, and that can be the result of a long session.
const REQUEST_BYTES_MAX: usize = 1 << 18;

/// Serves `page` and runs its scripts, until the result is dropped.
pub fn serve(listener: TcpListener, page: String) -> io::Result<Endpoint> {
    let limits =
        EndpointLimits { request_bytes_max: REQUEST_BYTES_MAX, ..EndpointLimits::default() };
    let pages = move |path: &str| Some(reply(path, &page));
    Endpoint::start_guarded(listener, "lab", limits, guard::check, pages)
}

/// Returns the response for a path, i.e. the run of the script after `/run/`. For anything
/// else, that's `index`.
#[must_use]
pub fn reply(path: &str, index: &str) -> Page {
    let Some(script) = path.strip_prefix(RUN) else { return Page::Html(index.to_owned()) };
    let text = percent_encoding::percent_decode_str(script).decode_utf8_lossy();
    Page::Json(run("Your run", &text).to_string())
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn run_of(path: &str) -> Value {
        let Page::Json(run) = reply(path, "") else { panic!("{path} is not run") };
        serde_json::from_str(&run).expect("a run")
    }

    #[test]
    fn a_wrong_line_is_explained() {
        let run = run_of("/run/stores 3%0A----%0A%0Arun fast%0A----");
        assert_eq!(run["wrong"], "run: fast is not a time such as 30ms");
        assert!(!run["events"].as_array().expect("events").is_empty(), "the rest is shown");
        assert_eq!(reply("/", "page"), Page::Html("page".to_owned()));
    }
}
