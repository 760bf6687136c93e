//! Mutation testing: adds bugs to a copy of the source code, and checks that the tests notice. Run
//! it with `cargo run -p raftkv-lab --bin mutants`.
//!
//! The bugs are listed in `tests/rules.txt` and `tests/mutants/*.txt`. It would take too long to
//! compile each one separately, so the copy in `target/mutants` contains all of them, and an
//! environment variable enables one at a time. Exits with 0 if all bugs are detected, 1 if not, and
//! 2 after any other error.
//!
//! `--suite course` tests the course's grader. It must accept every variant, and reject every other
//! change to the functions of a stage. It must also find the changed function, and name no other.
//! A mistake must also fail each check that [`course::promises`] names for it.
//!
//! `--suite refute` runs the search on the bugs that name it, and on the variants of the core.
//!
//! The suites `node` and `blind` test `harness::node`, with and without the nodes' statuses.
//! `--list own` selects the mistakes for their two subjects.

mod grading;
mod runs;
mod slice;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use clap::Parser;
use course::planted::stage_of;
use course::stages::{self, Stage};
use harness::lab::live;
use raftkv_lab::mutants::PlantedCopy;
use raftkv_lab::mutants::grader::PlantedGrader;
use raftkv_source::mutants::{Caught, List, Mutant, lists};
use serde_json::Value;

use crate::grading::{Grade, on_all_cores};
use crate::runs::{runs, worth_keeping};

/// Add bugs to the source code and check that the tests find them
#[derive(Parser)]
struct MutantsArgs {
    /// Only add this bug. Can be repeated
    #[arg(long)]
    only: Vec<String>,
    /// Only use the bugs from this list, e.g. rules or wal. Can be repeated
    #[arg(long)]
    list: Vec<String>,
    /// Only use the bugs that name this test suite first, e.g. paper. Can be repeated
    #[arg(long, value_name = "SUITE")]
    caught_by: Vec<String>,
    /// Only use the bugs that one test of raft, raftstore, kv-db or kv catches
    #[arg(long)]
    quick: bool,
    /// Run this test suite instead of the first one in the list. Can be repeated
    #[arg(long)]
    suite: Vec<String>,
    /// Run all test suites and update the results in the lists
    #[arg(long)]
    rewrite: bool,
    /// Only use the few bugs that this commit chooses, e.g. HEAD, for two minutes after the build
    #[arg(long, value_name = "COMMIT")]
    #[arg(conflicts_with_all = ["only", "list", "caught_by", "quick", "suite", "rewrite"])]
    slice: Option<String>,
    /// Print the bugs of the slice, and run nothing
    #[arg(long, requires = "slice")]
    show: bool,
}

/// Some of the bugs result in infinite loops.
const PATIENCE: Duration = Duration::from_secs(300);

/// The package whose suites are programs rather than tests.
const HARNESS: &str = "tests";

/// The list whose variants belong to the suite `node`, not to the course.
const OWN_RAFT: &str = "own";

/// The result of checking one bug with one suite.
enum Verdict {
    Caught(Caught),
    /// The bug has survived the whole check.
    Missed,
    /// The bug has survived, but this machine can't run all of the check.
    Incomplete,
    OutOfTime,
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Verdict::Caught(Caught { suite, count, what }) => write!(f, "{suite} {count} {what}"),
            Verdict::Missed => f.write_str("NOTHING notices it"),
            Verdict::Incomplete => {
                f.write_str("UNDECIDED, since a part of its check can't run here")
            }
            Verdict::OutOfTime => f.write_str("UNDECIDED, since the time ran out"),
        }
    }
}

fn main() -> ExitCode {
    match run(&MutantsArgs::parse()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        Err(why) => {
            eprintln!("mutants: {why}");
            ExitCode::from(2)
        }
    }
}

/// Runs the tests for all selected bugs, and returns whether they have detected every one.
fn run(args: &MutantsArgs) -> Result<bool, String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).ok_or("no workspace")?;
    let mut lists = lists(root)?;
    check_names(args, &lists)?;

    if let Some(commit) = &args.slice {
        let bugs = slice::choose(root, &lists, commit)?;
        if args.show {
            bugs.iter().for_each(|bug| println!("{} ({})", bug.name, bug.caught[0].suite));
            return Ok(true);
        }
        return slice::check(&mut Suites::new(root, &lists, Vec::new())?, &bugs);
    }

    let mut suites = Suites::new(root, &lists, graded_stages(root, args, &lists))?;
    let (mut count, mut survivors) = (0, Vec::new());
    let variants = variants(&lists);
    let (mut graded, mut others) = (Vec::new(), Vec::new());
    for list in &mut lists {
        if !is_selected(&args.list, &list.name) {
            continue;
        }
        let mut bugs = Vec::new();
        for mutant in std::mem::take(&mut list.mutants) {
            if list.is_variant(&mutant.name) {
                let (suite, waiting) = match list.name == OWN_RAFT {
                    true => ("node", &mut others),
                    false if args.suite == ["refute"] && is_in_core(&mutant) => {
                        ("refute", &mut others)
                    }
                    false => ("course", &mut graded),
                };
                let is_graded = args.caught_by.is_empty()
                    && !args.quick
                    && is_selected(&args.suite, &suite.into());
                if is_graded && is_selected(&args.only, &mutant.name) {
                    waiting.push(mutant);
                }
                continue;
            }

            let is_applicable = if args.suite == ["course"] {
                is_graded(root, &variants, &mutant)
            } else if args.suite == ["blind"] || args.suite == ["refute"] && args.only.is_empty() {
                mutant.caught.iter().any(|caught| caught.suite == args.suite[0])
            } else {
                args.suite != ["stories"] || suites.is_told(&mutant.name)
            };
            let first = mutant.caught.first().map(|c| c.suite.clone()).unwrap_or_default();
            let is_wanted = is_selected(&args.only, &mutant.name)
                && is_selected(&args.caught_by, &first)
                && (!args.quick || is_quick(&first));
            if is_wanted && is_applicable {
                bugs.push(mutant);
            }
        }

        if args.suite == ["course"] {
            suites.grade_all(&bugs)?;
        }
        for mutant in bugs {
            count += 1;
            let caught = suites.ask(&mutant, args)?;
            let said = caught.iter().map(|c| format!("\n  {} {} {}", c.suite, c.count, c.what));
            println!("{}:{}", mutant.name, said.collect::<String>());
            if caught.is_empty() {
                println!("  NOTHING notices it");
                survivors.push(mutant.name.clone());
            } else if args.rewrite {
                let kept: Vec<Caught> = caught.into_iter().map(worth_keeping).collect();
                list.set_caught(&mutant.name, &kept);
                fs::write(&list.path, &list.text).map_err(|e| e.to_string())?;
            }
        }
    }

    let variant_count = graded.len() + others.len();
    let (suite, arguments) = match args.suite == ["refute"] {
        true => ("refute", "--seed 0 --runs 20000 --budget 1h"),
        false => ("node", "example::"),
    };
    let rejected =
        [suites.rejected(&graded)?, suites.rejected_by(suite, arguments, &others)?].concat();
    if count + variant_count == 0 {
        return Err("no bug matches all options".to_owned());
    }
    println!("{count} bugs planted, {} not noticed: {}", survivors.len(), survivors.join(" "));
    if variant_count > 0 {
        println!("{variant_count} variants, {} rejected: {}", rejected.len(), rejected.join(" "));
    }
    let misplaced: Vec<String> =
        suites.grades.into_values().filter_map(|it| it.misplaced).collect();
    if !misplaced.is_empty() {
        println!("The grader misses the changed function of: {}", misplaced.join(" "));
    }
    Ok(survivors.is_empty() && rejected.is_empty() && misplaced.is_empty())
}

fn is_selected(wanted: &[String], name: &String) -> bool {
    wanted.is_empty() || wanted.contains(name)
}

fn is_in_core(mutant: &Mutant) -> bool {
    mutant.changes.iter().any(|it| it.file.starts_with("raft/src/"))
}

/// Returns whether the course's grader must reject this bug.
fn is_graded(root: &Path, variants: &[Mutant], bug: &Mutant) -> bool {
    let is_harmless = variants.iter().any(|variant| variant.changes == bug.changes);
    !is_harmless && stage_of(root, bug).is_some()
}

/// Returns whether a suite consists of a library's own tests, of which a bug needs only one.
fn is_quick(suite: &str) -> bool {
    suite != "course" && package(suite) != HARNESS
}

fn package(suite: &str) -> &'static str {
    match suite {
        "scripts" | "stories" | "sim" | "regions" | "repairs" | "crashes" | "node" | "blind"
        | "refute" | "server" => HARNESS,
        "raftstore" => "raftstore",
        "kv" => "kv-db",
        "redis" => "kv",
        _ => "raft",
    }
}

/// Returns the stages of the course, but those with stores only if a selected change is in one.
fn graded_stages(root: &Path, args: &MutantsArgs, lists: &[List]) -> Vec<Stage> {
    let lists = lists.iter().filter(|list| is_selected(&args.list, &list.name));
    let has_stores = lists
        .flat_map(|list| &list.mutants)
        .filter(|mutant| is_selected(&args.only, &mutant.name))
        .any(|mutant| stage_of(root, mutant).is_some_and(|stage| stage.needs_stores()));
    stages::all().into_iter().filter(|stage| has_stores || !stage.needs_stores()).collect()
}

fn variants(lists: &[List]) -> Vec<Mutant> {
    let of = |list: &List| -> Vec<Mutant> {
        list.mutants.iter().filter(|mutant| list.is_variant(&mutant.name)).cloned().collect()
    };
    lists.iter().flat_map(of).collect()
}

/// Fails if an option names a list or a bug that doesn't exist.
fn check_names(args: &MutantsArgs, lists: &[List]) -> Result<(), String> {
    if let Some(name) = args.list.iter().find(|name| lists.iter().all(|list| list.name != **name)) {
        return Err(format!("there is no list {name}"));
    }

    let mutants = || lists.iter().flat_map(|list| &list.mutants);
    match args.only.iter().find(|name| mutants().all(|mutant| mutant.name != **name)) {
        Some(name) => Err(format!("there is no bug {name}")),
        None => Ok(()),
    }
}

/// Test programs of the copy.
struct Suites {
    root: PathBuf,
    copy: PlantedCopy,
    /// Compiled on first use.
    grader: Option<PlantedGrader>,
    /// The stages that the grader is built for.
    stages: Vec<Stage>,
    /// The bugs that have been graded so far, by number.
    grades: BTreeMap<usize, Grade>,
    /// The test programs that have been compiled so far.
    programs: BTreeMap<String, PathBuf>,
    /// The runs that have passed without a bug, as suite and arguments.
    controls: BTreeSet<(String, String)>,
    /// The stories of the lab without any bugs.
    stories: Vec<Value>,
    pages: tempfile::TempDir,
}

impl Suites {
    /// Copies the workspace, and adds all bugs to the copy.
    fn new(root: &Path, lists: &[List], stages: Vec<Stage>) -> Result<Suites, String> {
        let copy = PlantedCopy::new(root, lists)?;
        let (root, stories) = (root.to_owned(), live::stories()?);
        Ok(Suites {
            root,
            copy,
            grader: None,
            stages,
            grades: BTreeMap::new(),
            programs: BTreeMap::new(),
            controls: BTreeSet::new(),
            stories,
            pages: tempfile::tempdir().map_err(|e| e.to_string())?,
        })
    }

    /// Returns the course's grader, after checking that it accepts the shipped code.
    fn grader(&mut self) -> Result<&PlantedGrader, String> {
        let grader = match self.grader.take() {
            Some(grader) => grader,
            None => {
                let grader = PlantedGrader::build_for(&self.copy, &self.stages)?;
                if let Some(rejection) = grader.grade(&self.stages, &Mutant::default())? {
                    return Err(format!("without a bug, the course fails:\n{}", rejection.text));
                }
                grader
            }
        };
        Ok(self.grader.insert(grader))
    }

    /// Grades variants on all cores, and returns the names of those that fail.
    fn rejected(&mut self, variants: &[Mutant]) -> Result<Vec<String>, String> {
        if variants.is_empty() {
            return Ok(Vec::new());
        }
        let jobs: Vec<_> = variants.iter().map(|it| (it, self.stages_that_run(it))).collect();
        let grader = self.grader()?;

        let rejected = on_all_cores(&jobs, |(variant, stages)| {
            let rejection = grader.grade(stages, variant)?;
            println!(
                "{}:\n  {}",
                variant.name,
                rejection.as_ref().map_or("accepted", |it| &it.text)
            );
            Ok(rejection.map(|_| variant.name.clone()))
        })?;
        Ok(rejected.into_iter().flatten().collect())
    }

    /// Returns the names of the variants that fail this run of a suite.
    fn rejected_by(
        &mut self,
        suite: &str,
        arguments: &str,
        variants: &[Mutant],
    ) -> Result<Vec<String>, String> {
        let mut rejected = Vec::new();
        for variant in variants {
            self.prepare(suite)?;
            match self.run(suite, variant, arguments, Instant::now() + PATIENCE)? {
                Verdict::Missed => println!("{}:\n  accepted", variant.name),
                verdict => rejected.push(format!("{} ({verdict})", variant.name)),
            }
        }
        Ok(rejected)
    }

    /// Returns the stages that run a variant, since a student keeps it for the rest of the course.
    fn stages_that_run(&self, variant: &Mutant) -> Vec<Stage> {
        let own = stage_of(&self.root, variant).filter(|_| !is_in_core(variant));
        let runs_it = |stage: &&Stage| {
            own.as_ref().is_none_or(|own| {
                own.name == stage.name || own.needs_stores() && stage.needs_stores()
            })
        };
        self.stages.iter().filter(runs_it).cloned().collect()
    }

    /// Grades bugs on all cores, unless that has been done.
    fn grade_all(&mut self, bugs: &[Mutant]) -> Result<(), String> {
        if bugs.iter().all(|bug| self.grades.contains_key(&bug.number)) {
            return Ok(());
        }
        let root = self.root.clone();
        let grader = self.grader()?;
        let grades = on_all_cores(bugs, |bug| Ok((bug.number, Grade::of(grader, &root, bug)?)))?;
        self.grades.extend(grades);
        Ok(())
    }

    /// Compiles a suite, unless that has been done.
    fn prepare(&mut self, suite: &str) -> Result<(), String> {
        if self.programs.contains_key(suite) {
            return Ok(());
        }
        let program = match suite {
            "scripts" => self.copy.build("conformance"),
            "stories" => self.copy.build("lab"),
            "sim" | "regions" | "repairs" => self.copy.build("sim"),
            "crashes" => self.copy.build(suite),
            "refute" => self.copy.build_refute(),
            "node" | "blind" => self.build_test(HARNESS, "--no-default-features --test=node"),
            "raftstore" | "unit" | "kv" | "redis" => self.build_test(package(suite), "--lib"),
            _ => self.build_test(package(suite), &format!("--test={suite}")),
        };
        self.programs.insert(suite.to_owned(), program?);
        Ok(())
    }

    fn build_test(&self, package: &str, target: &str) -> Result<PathBuf, String> {
        // The programs have this profile, so both share their libraries.
        let args = ["test", "--profile=dev", "-p", package, "--no-run"];
        let args = args.into_iter().chain(target.split(' '));
        let says = self.copy.cargo(&args.collect::<Vec<_>>())?;

        // Looks for a line like `Executable tests/paper/main.rs (…/paper-0123456789abcdef)`.
        let line = says.lines().find(|line| line.contains("Executable"));
        let path = line.and_then(|line| line.split_once('(')?.1.strip_suffix(')'));
        let path = path.ok_or_else(|| format!("cargo names no test program:\n{says}"))?;
        Ok(self.copy.workspace.join(path))
    }

    /// Whether a story names this rule as the reason for an event.
    fn is_told(&self, rule: &str) -> bool {
        let events = self.stories.iter().filter_map(|story| story["events"].as_array()).flatten();
        events.into_iter().any(|event| event["why"]["rule"] == rule)
    }

    /// The test suites that detect this bug. We only need all of them for `--rewrite`,
    /// otherwise the first one is enough.
    fn ask(&mut self, mutant: &Mutant, args: &MutantsArgs) -> Result<Vec<Caught>, String> {
        let named = mutant.caught.iter().map(|caught| &caught.suite);
        let suites: Vec<&String> = match args.suite.is_empty() {
            true if args.rewrite => named.collect(),
            true => named.take(1).collect(),
            false => args.suite.iter().collect(),
        };
        let mut caught = Vec::new();
        for suite in suites {
            if suite == "course" {
                self.grade_all(std::slice::from_ref(mutant))?;
                caught.extend(self.grades[&mutant.number].caught.clone());
                continue;
            }
            let known = mutant.caught.iter().find(|caught| caught.suite == *suite);
            let known = known.filter(|_| !args.rewrite);
            self.prepare(suite)?;
            match self.check(suite, mutant, known, PATIENCE)? {
                Verdict::Caught(found) => caught.push(found),
                Verdict::Missed => {}
                undecided => println!("{}: {undecided}", mutant.name),
            }
        }
        Ok(caught)
    }

    /// Tries the [runs()] of a prepared suite until one fails, for at most `limit`.
    fn check(
        &mut self,
        suite: &str,
        mutant: &Mutant,
        known: Option<&Caught>,
        limit: Duration,
    ) -> Result<Verdict, String> {
        let deadline = Instant::now() + limit;
        let mut survival = Verdict::Missed;
        for arguments in runs(suite, known) {
            let caught = match self.run(suite, mutant, &arguments, deadline)? {
                Verdict::Caught(caught) => caught,
                // Such a run stops by itself, long before the limit.
                Verdict::OutOfTime if known.is_none() => {
                    Caught { suite: suite.to_owned(), count: 1, what: "(never ends)".to_owned() }
                }
                Verdict::OutOfTime => return Ok(Verdict::OutOfTime),
                Verdict::Missed => continue,
                Verdict::Incomplete => {
                    survival = Verdict::Incomplete;
                    continue;
                }
            };

            let failing_run = match suite {
                "sim" | "regions" | "repairs" | "refute" => runs(suite, Some(&caught)).remove(0),
                _ => arguments,
            };
            self.control(suite, &failing_run)?;
            return Ok(Verdict::Caught(caught));
        }
        Ok(survival)
    }

    /// Fails unless a run passes without any bug. Otherwise, its failure would prove nothing.
    fn control(&mut self, suite: &str, arguments: &str) -> Result<(), String> {
        if !self.controls.insert((suite.to_owned(), arguments.to_owned())) {
            return Ok(());
        }
        match self.run(suite, &Mutant::default(), arguments, Instant::now() + PATIENCE)? {
            Verdict::Missed | Verdict::Incomplete => Ok(()),
            failure => Err(format!("without a bug, {suite} {arguments} fails: {failure}")),
        }
    }

    /// Runs the program of a suite once, with this bug.
    fn run(
        &self,
        suite: &str,
        mutant: &Mutant,
        arguments: &str,
        deadline: Instant,
    ) -> Result<Verdict, String> {
        let mut command = Command::new(&self.programs[suite]);
        command.args(arguments.split_whitespace());
        let mut dir = self.copy.workspace.clone();
        let is_test = package(suite) != HARNESS || suite == "server";
        if package(suite) != HARNESS {
            dir.push(match suite {
                "kv" => "kv/db",
                "redis" => "kv",
                "raftstore" => suite,
                _ => "raft",
            });
        }
        let log = self.copy.workspace.join("output.txt");
        let out = File::create(&log).map_err(|e| e.to_string())?;
        let err = out.try_clone().map_err(|e| e.to_string())?;
        command.env("RAFTKV_MUTANT", mutant.number.to_string()).env("RUST_BACKTRACE", "0");
        // Otherwise, a property could miss its bug by chance.
        command.env("PROPTEST_RNG_SEED", "1");
        if matches!(suite, "node" | "blind") {
            // Each failure leaves a page.
            command.env("TMPDIR", self.pages.path()).env_remove("RAFTKV_SEEDS");
            command.env("RAFTKV_NO_STATUS", if suite == "blind" { "1" } else { "0" });
        }
        command.current_dir(dir).stdin(Stdio::null()).stdout(out);
        command.stderr(if matches!(suite, "sim" | "regions" | "repairs") {
            err.into()
        } else {
            Stdio::null()
        });
        let mut child = command.spawn().map_err(|e| format!("{suite}: {e}"))?;
        let Some(passes) = wait(&mut child, deadline)? else { return Ok(Verdict::OutOfTime) };

        let says = fs::read(&log).map_err(|e| e.to_string())?;
        let says = String::from_utf8_lossy(&says);
        let found = match suite {
            "stories" => {
                let caught = by_stories(&self.stories, &says, &mutant.name);
                return Ok(caught.map_or(Verdict::Missed, Verdict::Caught));
            }
            "sim" | "regions" | "repairs" => by_sim(&says),
            "crashes" => by_crashes(&says),
            // A lack of progress is no finding here.
            "refute" => return Ok(by_refute(&says).map_or(Verdict::Missed, Verdict::Caught)),
            _ => by_tests(&says),
        };
        let (count, what) = match found {
            Some(found) => found,
            // `sim` also fails if there weren't enough faults of some kind, but that doesn't count.
            None if !passes && !says.contains("TOO RARE") => (1, "(dies)".to_owned()),
            None if says.contains("\"not_here\"") => return Ok(Verdict::Incomplete),
            None => return Ok(Verdict::Missed),
        };
        let what = if is_test { what } else { what.trim().chars().take(100).collect() };
        Ok(Verdict::Caught(Caught { suite: suite.to_owned(), count, what }))
    }
}

/// Parses how many tests have failed, and the name of the first one.
fn by_tests(says: &str) -> Option<(u64, String)> {
    let failed = says.lines().filter_map(|line| {
        let script = line.strip_prefix("FAIL ").and_then(|rest| rest.split([' ', ':']).next());
        script.or_else(|| line.strip_prefix("test ")?.strip_suffix(" ... FAILED"))
    });
    Some((failed.clone().count() as u64, failed.min()?.to_owned()))
}

/// Checks the reasons given by the lab's stories. If a story names this rule at some event,
/// it must take a different course without the rule, no later than there. Returns the number
/// of such stories.
fn by_stories(stories: &[Value], says: &str, rule: &str) -> Option<Caught> {
    let broken: Vec<Value> = serde_json::from_str(says).unwrap_or_default();
    let course =
        |event: &Value| (event["text"].clone(), event["time"].clone(), event["states"].clone());
    let mut named = Vec::new();
    for (n, story) in stories.iter().enumerate() {
        let events = story["events"].as_array()?;
        let Some(at) = events.iter().position(|event| event["why"]["rule"] == rule) else {
            continue;
        };
        let others = broken.get(n).and_then(|run| run["events"].as_array());
        let is_same = |e: usize| others?.get(e).map(|other| course(other) == course(&events[e]));
        let title = story["title"].as_str()?;
        if (0..=at).all(|e| is_same(e) == Some(true)) {
            println!("  {title}: {} for another reason", events[at]["text"]);
            return None;
        }
        named.push(title);
    }
    let (suite, what) = ("stories".to_owned(), (*named.first()?).to_owned());
    Some(Caught { suite, count: named.len() as u64, what })
}

/// Parses the number of seeds, and the failure of the last one.
fn by_sim(says: &str) -> Option<(u64, String)> {
    let (seed, what) =
        says.lines().find_map(|line| line.strip_prefix("FAILED seed "))?.split_once(':')?;
    // The panic hook prints more than this.
    let panic = says.lines().skip_while(|line| !line.contains("panicked at")).nth(1);
    let what = if what.trim() == "a panic" { panic.unwrap_or(what) } else { what };
    Some((seed.trim().parse::<u64>().ok()? % harness::chaos::REGION_SEEDS + 1, what.to_owned()))
}

/// Parses the number of runs, and the violation in the last one.
fn by_refute(says: &str) -> Option<Caught> {
    let (run, rest) = says.split_once("REFUTED by run ")?.1.split_once(',')?;
    let what = rest.lines().nth(1)?.to_owned();
    Some(Caught { suite: "refute".to_owned(), count: run.parse().ok()?, what })
}

/// Parses the number of disk images, and the failure of the last one.
fn by_crashes(says: &str) -> Option<(u64, String)> {
    let says: serde_json::Value = serde_json::from_str(says).ok()?;
    let what = says["found"][0].as_str()?;
    // The interesting part of a long line is at the end.
    let what = what.split("; again: ").next()?.trim_start_matches("seed 0: ");
    Some((
        says["images"].as_u64()?,
        what.rsplit_once("]: ").map_or(what, |(_, what)| what).to_owned(),
    ))
}

/// Waits for a process. Returns whether it was successful, or `None` if it timed out.
fn wait(child: &mut Child, deadline: Instant) -> Result<Option<bool>, String> {
    while Instant::now() < deadline {
        if let Some(status) = child.try_wait().map_err(|e| e.to_string())? {
            return Ok(Some(status.success()));
        }
        thread::sleep(Duration::from_millis(20));
    }
    let _ = child.kill();
    child.wait().map(|_| None).map_err(|e| e.to_string())
}
