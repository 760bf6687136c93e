//! Reads a script, and prints its run as JSON. `docs/lab.html` contains this program as WebAssembly.

use std::io::{self, Write};

use harness::lab::{Recorder, live};
use harness::script::without_outputs;

const TITLE: &str = "Your run";

fn main() -> io::Result<()> {
    let text = io::read_to_string(io::stdin())?;
    let recorder = Recorder::default();
    if cfg!(panic = "abort") {
        print_on_panic(recorder.clone(), without_outputs(&text));
    }
    writeln!(io::stdout(), "{}", live::record(TITLE, &text, &recorder))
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
