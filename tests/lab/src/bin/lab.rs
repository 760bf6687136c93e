//! Creates a web page for stepping through a run of the Raft implementation.

use std::ffi::OsStr;
use std::fs::read_to_string;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use clap::Parser;
use harness::lab::{self, live};
use harness::script;
use raftkv_lab::mutants::PlantedCopy;
use raftkv_lab::{course_page, offline, server};
use raftkv_source::mutants;
use serde_json::Value;

/// Run scripts and create a web page to step through them
#[derive(Parser)]
#[command(name = "lab")]
struct LabArgs {
    /// Scripts to run: their names in tests/scripts, e.g. log/figure_7, or any other files [default: a
    /// selection of examples]
    scripts: Vec<PathBuf>,
    /// File to create [default: the name of the script, or stories.html]
    #[arg(long, value_name = "FILE")]
    page: Option<PathBuf>,
    /// Port of the lab on this machine
    #[arg(long, default_value_t = 7080)]
    port: u16,
    /// Run a script without this rule from tests/rules.txt or tests/mutants, and compare it with the actual run. By
    /// default, a script is chosen that detects the difference. The first use takes a few minutes
    /// to build a copy of the project
    #[arg(long, value_name = "RULE", conflicts_with = "port")]
    broken: Option<String>,
    /// Write the page of the course to this file. The first use builds a copy of the core
    #[arg(long, value_name = "FILE", exclusive = true)]
    course: Option<PathBuf>,
    /// Write the live lab to this file, with the code as WebAssembly. This takes a few minutes
    #[arg(long, value_name = "FILE", conflicts_with_all = ["scripts", "page", "port", "broken"])]
    offline: Option<PathBuf>,
    /// Keep the WebAssembly that this file already contains
    #[arg(long, requires = "offline")]
    keep_module: bool,
    /// Print all runs as JSON
    #[arg(long, hide = true)]
    json: bool,
    /// Add this JavaScript to the page, for testing
    #[arg(long, value_name = "FILE", hide = true)]
    check: Option<PathBuf>,
}

fn main() -> ExitCode {
    match run(LabArgs::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(reason) => {
            eprintln!("lab: {reason}");
            ExitCode::FAILURE
        }
    }
}

fn run(args: LabArgs) -> Result<(), String> {
    if let Some(path) = &args.course {
        return write(path, &course_page::create(workspace()?)?);
    }
    if let Some(path) = &args.offline {
        let module = match args.keep_module {
            true => offline::module_of(path)?,
            false => offline::build_module(workspace()?)?,
        };
        return write(path, &offline::create(workspace()?, &module)?);
    }
    if let Some(rule) = &args.broken {
        let page = broken(rule, args.scripts.first())?;
        let path = args.page.unwrap_or_else(|| Path::new(rule).with_extension("html"));
        return write(&path, &page);
    }
    let runs = if args.scripts.is_empty() {
        live::stories()?
    } else {
        let paths = args.scripts.iter().map(|name| script::by_name(name));
        let runs = paths.map(|path| live::watch(&live::title(&path), &path));
        runs.collect::<Result<_, _>>()?
    };
    if args.json {
        println!("{}", Value::from(runs));
        return Ok(());
    }
    let mut page = lab::page(&runs, args.page.is_none());
    if let Some(path) = args.check {
        let check = read_to_string(&path).map_err(|e| format!("{}: {e}", path.display()))?;
        page += &format!("<script>{check}</script>");
    }
    if let Some(path) = args.page {
        return write(&path, &page);
    }
    let listener = TcpListener::bind(("127.0.0.1", args.port))
        .map_err(|e| format!("port {}: {e}. Choose another one with --port.", args.port))?;
    let served = server::serve(listener, page).map_err(|e| e.to_string())?;
    println!("Open http://{} in a browser. Ctrl-C ends the lab.", served.address());
    loop {
        std::thread::park();
    }
}

fn workspace() -> Result<&'static Path, &'static str> {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).ok_or("no workspace")
}

fn write(path: &Path, page: &str) -> Result<(), String> {
    std::fs::write(path, page).map_err(|e| format!("{}: {e}", path.display()))?;
    println!("Open {} in a browser.", path.display());
    Ok(())
}

/// A page that compares a script with and without a certain rule.
fn broken(name: &str, script: Option<&PathBuf>) -> Result<String, String> {
    let root = workspace()?;
    let lists = mutants::lists(root)?;
    let rule = lists.iter().flat_map(|list| &list.mutants).find(|rule| rule.name == name);
    let rule = rule.ok_or_else(|| {
        format!("there's no rule {name}; tests/rules.txt and tests/mutants list them")
    })?;
    eprintln!("Building a copy of the project without the rule …");
    let copy = PlantedCopy::new(root, &lists)?;
    let run = |program: &str, args: &[&OsStr]| {
        let mut command = Command::new(copy.build(program)?);
        command.args(args).env("RAFTKV_MUTANT", rule.number.to_string());
        command.output().map_err(|e| format!("{program}: {e}"))
    };
    let shown = lab::rules::all(&lists)?.into_iter().find(|shown| shown.mutant == *rule);
    let shown =
        shown.and_then(|it| Some(root.join("tests").join(it.script?).with_extension("txt")));
    let script = script.map(|name| script::by_name(name)).or(shown);
    let script = match script.or_else(|| live::story_of(rule)) {
        Some(script) => script,
        None => {
            let checked = run("conformance", &[root.join("tests/scripts").as_os_str()])?;
            let checked = String::from_utf8_lossy(&checked.stdout).into_owned();
            let failed = checked.lines().find_map(|line| line.strip_prefix("FAIL "));
            let path = failed.and_then(|line| line.split(':').next());
            path.ok_or("no script notices that this rule is missing; name one")?.into()
        }
    };
    let output = run("lab", &["--json".as_ref(), script.as_os_str()])?;
    let runs: Value = serde_json::from_slice(&output.stdout)
        .map_err(|_| String::from_utf8_lossy(&output.stderr).into_owned())?;
    let says = rule.says.split_once(": ").map_or(rule.says.as_str(), |(_, says)| says);
    Ok(lab::pair(says, live::watch("", &script)?, runs[0].clone()))
}
