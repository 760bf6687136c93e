//! Reads a script, and prints its run as JSON. `docs/lab.html` contains this program as WebAssembly.
//!
//! The page calls `main` again on the same instance to continue the run. The input is then a line with
//! the length of the script so far, and further commands. Exporting a function would take unsafe code.

use std::cell::Cell;
use std::io::{self, Write};

use harness::lab::Recorder;
use harness::lab::live::continued::ContinuedRun;
use harness::script::without_outputs;
use serde_json::Value;

const TITLE: &str = "Your run";

thread_local!(static RUN: Cell<Option<ContinuedRun>> = const { Cell::new(None) });

fn main() -> io::Result<()> {
    let text = io::read_to_string(io::stdin())?;
    let (run, data) = match RUN.take() {
        None => start(&text),
        Some(mut run) => {
            let (lines, text) = text.split_once('\n').unwrap_or_default();
            let news = run.go_on(lines.parse().map_err(io::Error::other)?, text);
            (run, news)
        }
    };

    RUN.set(Some(run).filter(|_| cfg!(target_os = "wasi")));
    io::stdout().write_all(format!("{data}\n").as_bytes())
}

fn start(text: &str) -> (ContinuedRun, Value) {
    let recorder = Recorder::default();
    if cfg!(panic = "abort") {
        print_on_panic(recorder.clone(), without_outputs(text));
    }
    let started = ContinuedRun::start(TITLE, text, &recorder);

    // After a later panic, the page runs its whole script again.
    drop(std::panic::take_hook());
    started
}

/// WebAssembly can't catch a failed assertion, so this prints the run that has led to it.
fn print_on_panic(recorder: Recorder, text: String) {
    std::panic::set_hook(Box::new(move |panic| {
        let what = format!("panicked: {}", panic.payload_as_str().unwrap_or("no message"));
        eprintln!("{what}");
        recorder.violated(&what);

        let mut run = recorder.data(TITLE, &text);
        run["wrong"] = what.into();
        run["outputs"] = text.as_str().into();
        println!("{run}");
    }));
}
