//! Executes the commands of test scripts interactively.

use std::collections::VecDeque;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Parser;
use harness::script::{self, Play};
use raftkv_source::mutants::broken_rules;

/// Executes commands on a group of Raft servers. They can be saved as a script, which is also a test
#[derive(Parser)]
#[command(name = "play")]
struct PlayArgs {
    /// A script to step through: its name in tests/scripts, e.g. election/split_vote, or any other file
    script: Option<PathBuf>,
}

const HELP: &str = "\
Enter      execute the next command of the script, which is shown in brackets
rest       execute the rest of the script, or up to an unexpected result
save FILE  save all commands and their output as a script; `cargo lab FILE` shows it in a browser
# TEXT     add a comment
help       show this help

Commands for the servers:
";

fn main() -> ExitCode {
    match play(&PlayArgs::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(reason) => {
            eprintln!("play: {reason}");
            ExitCode::FAILURE
        }
    }
}

fn play(args: &PlayArgs) -> Result<(), String> {
    print!("{}", broken_rules(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")));
    let mut play = match &args.script {
        None => Play::default(),
        Some(name) => {
            let path = script::by_name(name);
            let script =
                fs::read_to_string(&path).map_err(|e| format!("{}: {e}", path.display()))?;
            let play = Play::of(&script)?;
            if play.next().is_none() {
                println!("{}: the file has no commands", path.display());
            }
            play
        }
    };
    println!("Type `help` for a list of commands. Ctrl-D quits.");
    let mut unread = VecDeque::new();
    loop {
        show_next(&play);
        let Some(line) = read_line(&mut unread)? else { return Ok(()) };
        let (command, rest) = line.split_once([' ', '\t']).unwrap_or((&line, ""));
        match command {
            "" => _ = step(&mut play),
            "rest" => {
                while step(&mut play) && play.next().is_some() {
                    show_next(&play);
                    println!();
                }
            }
            "help" => {
                print!("{HELP}");
                say(play.clone().run("help"));
            }
            "save" => match fs::write(rest.trim_start(), play.text()) {
                Ok(()) => println!("ok"),
                Err(e) => println!("{rest}: {e}"),
            },
            _ if command.starts_with('#') => play.comment(&line),
            "propose-conf-change" | "simple" | "enter-joint" => {
                print!("changes: ");
                let changes = read_line(&mut unread)?.unwrap_or_default();
                say(play.run(&format!("{line}\n{changes}")));
            }
            _ => say(play.run(&line)),
        }
    }
}

/// Prints the prompt, along with the next command of the script.
fn show_next(play: &Play) {
    let mut next = Vec::new();
    for line in play.next().into_iter().flatten().filter(|line| !line.is_empty()) {
        if line.starts_with('#') { println!("{line}") } else { next.push(line) }
    }
    let shown = if next.is_empty() { String::new() } else { format!("[{}]", next.join(", ")) };
    print!("{shown}> ");
}

/// Reads a line of input, or returns `None` at the end. The input up to the next LF may have
/// several lines, of which `unread` keeps the others.
fn read_line(unread: &mut VecDeque<String>) -> Result<Option<String>, String> {
    if unread.is_empty() {
        let mut text = String::new();
        let read = io::stdout().flush().and_then(|()| io::stdin().read_line(&mut text));
        read.map_err(|e| e.to_string())?;
        unread.extend(harness::script::split_lines(&text));
    }
    Ok(unread.pop_front().map(|line| line.trim().to_owned()))
}

fn say(answer: Result<String, String>) {
    match answer {
        Ok(output) => print!("{output}"),
        Err(why) => println!("{why}"),
    }
}

/// Executes the next command of the script. Returns false if there was none, or if the output
/// wasn't as expected.
fn step(play: &mut Play) -> bool {
    let Some(answer) = play.step() else { return false };
    let diff = answer.as_ref().map_or(None, |answer| answer.diff.clone());
    let is_expected = answer.is_ok() && diff.is_none();
    match diff {
        Some(diff) => print!("The output differs from the script:\n{diff}"),
        None => say(answer.map(|answer| answer.output)),
    }
    is_expected
}
