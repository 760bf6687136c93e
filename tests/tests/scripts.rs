//! Runs all scripts, and tests the programs for running them and for writing traces.
//!
//! After an intended change of behavior, run `cargo run -p tests --bin conformance -- --rewrite
//! tests/scripts`. Read the diff, and only commit it if you can explain it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use fastrand::Rng;
use harness::lab::{Recorder, live, rules};
use harness::script::{ElectionTimeout, Options, find, run_file, run_recorded, run_text};
use raftkv_source::mutants::{List, broken_rules, lists, parse};
use serde_json::{Map, Value, json};

#[path = "scripts/handwritten.rs"]
mod handwritten;
#[path = "scripts/lessons.rs"]
mod lessons;
#[path = "scripts/regions.rs"]
mod regions;

fn scripts() -> Vec<PathBuf> {
    let found = find(&Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts")).expect("our scripts");
    assert!(found.len() >= 75, "only {} scripts were found", found.len());
    found
}

#[test]
fn golden_scripts_pass_with_any_election_timeout() {
    let timeouts = [
        ElectionTimeout::Random,
        ElectionTimeout::Lowest,
        ElectionTimeout::Middle,
        ElectionTimeout::Highest,
    ];
    let mut failed = Vec::new();
    for election_timeout in timeouts {
        let options = Options { election_timeout, ..Options::default() };
        for path in scripts() {
            let report = run_file(&path, &options).expect("a readable script");
            if !report.passed() {
                failed.push(format!("{election_timeout:?}: {report}"));
            }
        }
    }
    let broken = broken_rules(&Path::new(env!("CARGO_MANIFEST_DIR")).join(".."));
    assert!(failed.is_empty(), "{broken}{}", failed.join("\n"));
}

/// The scripts with entire stores, as shown in the lab.
fn stories() -> Vec<PathBuf> {
    find(&Path::new(env!("CARGO_MANIFEST_DIR")).join("stories")).expect("our stories")
}

#[test]
fn stories_take_the_course_that_they_tell() {
    for path in stories() {
        let report = run_file(&path, &Options::default()).expect("a readable script");
        assert!(report.passed(), "{report}");
    }
}

#[test]
fn every_script_starts_with_a_description() {
    for path in scripts().into_iter().chain(stories()) {
        let text = fs::read_to_string(&path).expect("a readable script");
        let first = text.lines().next().unwrap_or_default();
        assert!(first.starts_with("# ") && first.ends_with('.'), "{}: {first}", path.display());
    }
}

/// The final state of each server in a recording, as printed by `state`.
fn last_states(data: &Value) -> BTreeMap<u64, String> {
    let (mut lines, mut states) = (BTreeMap::new(), BTreeMap::new());
    for event in data["events"].as_array().expect("events") {
        for (id, changes) in event["states"].as_object().into_iter().flatten() {
            let state: &mut Map<String, Value> = states.entry(id).or_default();
            state.extend(changes.as_object().expect("a state").clone());
            let log = &state["log"];
            let term = log["runs"].as_array().and_then(|runs| runs.last()).map(|run| &run[1]);
            let line = format!(
                "n{id}@{} {} last={}@{} commit={} applied={}",
                state["term"],
                state["role"].as_str().expect("a role"),
                log["last"],
                term.unwrap_or(&json!("compacted")),
                state["commit"],
                state["applied"]
            );
            let line = if state["role"] == "stopped" { format!("n{id} is stopped") } else { line };
            lines.insert(id.parse().expect("a number"), line);
        }
    }
    lines
}

#[test]
fn every_script_with_servers_can_be_watched() {
    for path in scripts() {
        let mut text = fs::read_to_string(&path).expect("a readable script");
        if !text.contains("add-nodes") {
            continue;
        }
        text.push_str("\nlog-level debug\n----\nok\n\nstate\n----\n");
        let recorder = Recorder::default();
        let outcome = run_recorded(&text, &Options::default(), Some(recorder.clone()));
        let printed = outcome.rewritten.expect("the states are printed");
        let (_, printed) = printed.rsplit_once("----\n").expect("an output");
        let shown = last_states(&recorder.data("", &text));
        assert_eq!(shown.len(), printed.lines().count(), "{}", path.display());
        for (shown, printed) in shown.values().zip(printed.lines()) {
            let same = |line: &str| {
                line.split(' ').filter(|word| !word.starts_with("last=")).collect::<String>()
            };
            let is_empty = shown.contains("compacted");
            let is_same = if is_empty { same(shown) == same(printed) } else { shown == printed };
            assert!(is_same, "{}: {shown}, but {printed}", path.display());
        }
    }
}

/// `--bin mutants` checks that a story takes a different course without a rule that it names.
#[test]
fn every_rule_that_a_story_names_is_proven() {
    let named = live::stories().expect("stories").into_iter().flat_map(|story| {
        let events = story["events"].as_array().expect("events").clone();
        events.into_iter().filter_map(|event| Some(event["why"]["rule"].as_str()?.to_owned()))
    });
    let lists = lists(&Path::new(env!("CARGO_MANIFEST_DIR")).join("..")).expect("rules");
    let rules = lists.iter().flat_map(|list| &list.mutants);
    let proven = rules.filter(|rule| rule.caught.iter().any(|caught| caught.suite == "stories"));
    let proven = proven.map(|rule| rule.name.clone()).collect::<BTreeSet<_>>();
    assert_eq!(named.collect::<BTreeSet<_>>(), proven);
}

#[test]
fn every_rule_says_what_it_is_for_and_names_an_existing_script() {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    let rules = rules::all(&lists(&tests.join("..")).expect("lists")).expect("rules");
    assert!(rules.len() > 100, "{}", rules.len());

    for rule in rules {
        let exists = |script: &String| tests.join(script).with_extension("txt").is_file();
        assert!(rule.script.as_ref().is_none_or(exists), "{rule:?}");
        assert!(rule.without.ends_with('.'), "{rule:?}");
    }
}

#[test]
fn a_rule_without_a_topic_a_kind_or_a_run_is_refused() {
    for (topic, shown, reason) in [
        ("", "shown time - Slow.", "`topic TEXT`"),
        ("topic T", "", "`shown KIND SCRIPT TEXT`"),
        ("topic T", "shown time -", "`shown KIND SCRIPT TEXT`"),
        ("topic T", "shown speed - Slow.", "one of the kinds"),
        ("topic T", "shown safety - Wrong.", "needs a script"),
    ] {
        let text = format!("{topic}\nrule a\nsays a\n{shown}\nfile x.rs\n- a\n+ b\n");
        let mutants = parse(&text).expect("a list");
        let list = List { name: "list".into(), path: PathBuf::new(), text, mutants };
        let error = rules::all(&[list]).expect_err(shown);
        assert!(error.contains(reason), "{error}");
    }
}

/// Runs commands that are separated by `;`.
fn run_commands(commands: &str) -> Value {
    live::run("", &commands.split(';').map(|it| format!("{it}\n----\n\n")).collect::<String>())
}

#[test]
fn a_stale_lease_read_is_no_violation_if_clocks_have_drifted() {
    let run = run_commands(
        "add-nodes 3 voters=(1,2,3) index=10 checkquorum=true read-only=lease-based;campaign 1;\
         stabilize;tick-all 1;stabilize;set-randomized-election-timeout 3 timeout=20;tick 3 5;\
         tick 2 5;stabilize 2 3;state 2;read-index 1 r;process-ready 1",
    );
    let outputs = run["outputs"].as_str().expect("outputs");
    assert!(outputs.contains("applied=12") && outputs.contains("ReadStates [{11 "), "{outputs}");
    assert_eq!(run["wrong"], Value::Null);
}

#[test]
fn invalid_ticks_and_damage_are_refused() {
    for (commands, reason) in [
        ("add-nodes 1 election-ticks=0", "zero"),
        ("add-nodes 1 election-ticks=4000000000", "at most 10000 ticks"),
        ("add-nodes 1;tick-all 10001", "at most 10000 ticks"),
        ("add-nodes 1;damage-msgs 1", "index= is missing"),
        ("add-nodes 1;damage-msgs 1 index=18446744073709551615", "at most"),
    ] {
        let wrong = run_commands(commands)["wrong"].to_string();
        assert!(wrong.contains(reason), "{commands}: {wrong}");
    }
}

#[test]
fn the_lab_names_the_rule_that_decided() {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts/election/prevote_without.txt");
    let text = fs::read_to_string(script).expect("a readable script");
    let recorder = Recorder::default();
    assert!(run_recorded(&text, &Options::default(), Some(recorder.clone())).passed());
    let data = recorder.data("", &text);
    let events = data["events"].as_array().expect("events");
    let rule =
        |text: &str| events.iter().find(|event| event["text"] == text).map(|e| &e["why"]["rule"]);
    assert_eq!(rule("n1 steps down"), Some(&json!("newer-term-is-entered")));
    assert_eq!(rule("n2 does not vote for n1"), Some(&json!("lease")));
}

fn story(name: &str) -> Value {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("stories").join(name);
    live::watch(name, &path.with_extension("txt")).expect("a story")
}

fn events(run: &Value) -> impl Iterator<Item = &Value> {
    run["events"].as_array().expect("events").iter()
}

#[test]
fn every_answer_of_a_story_has_its_name_its_request_and_the_code_of_its_rule() {
    let mut found = BTreeSet::new();
    for run in live::stories().expect("stories") {
        for told in events(&run).filter(|event| event["client"] == "told") {
            let mut same = events(&run).filter(|event| event["request"] == told["request"]);
            assert_eq!(same.next().expect("a request")["client"], "asks");
            assert_eq!(same.count(), 1, "{told}");

            let rule = told["why"]["rule"].as_str().expect("a rule");
            assert!(run["rules"][rule]["code"].is_array(), "{rule} has no code");
            found.insert(format!("{} {rule}", told["answer"].as_str().expect("a name")));
        }
    }

    let expected = [
        "EpochNotMatch old-epoch-is-refused",
        "NotLeader only-leaders-propose",
        "StaleCommand replaced-is-stale",
        "done answer-when-applied",
        "done reads-take-a-quorum",
        "unknown overtaken-is-unknown",
        "unknown stopped-is-unknown",
    ];
    assert_eq!(found, expected.map(str::to_owned).into());
}

#[test]
fn a_proposal_is_shown_until_its_answer_even_if_its_leader_steps_down() {
    for name in ["deposed_leader", "replaced_command", "overtaken"] {
        let run = story(name);
        let (mut proposals, mut seen) = (json!([]), Vec::new());
        for event in events(&run).filter(|event| event["server"] == 1) {
            proposals = event["states"]["1"].get("proposals").cloned().unwrap_or(proposals);
            if event["why"]["rule"] == "deposed-keeps-waiting" || event["client"] == "told" {
                seen.push(proposals.clone());
            }
        }
        assert_eq!(seen[..2], [json!([[2, 1, "set x 1"]]), json!([])], "{name}");
    }
}

#[test]
fn a_write_shows_its_ready_and_moves_next_index() {
    let run = story("write");
    let event = |text: &str| events(&run).find(|event| event["text"] == text).expect(text);

    let appended = event("n1 appends entry 2");
    let write = "entry 2 from term 1 and commit index 1";
    assert_eq!(
        appended["ready"],
        json!([["messages", "AppendEntries for n2 and n3"], ["write", write]])
    );
    assert_eq!(appended["states"]["1"]["next"], json!([[1, 2], [2, 3], [3, 3]]));

    let held = format!("{write}; holds back an acknowledgement up to entry 2 for n1");
    let follower = event("n2 gets a Ready with a write and entries to apply");
    assert_eq!(follower["ready"], json!([["write", held], ["apply", "entry 1 from term 1"]]));
}

#[test]
fn every_ready_that_a_script_prints_is_on_its_page() {
    let mut total = 0;
    for path in scripts() {
        let text = fs::read_to_string(&path).expect("a readable script");
        let run = live::run(
            "",
            &text.replace("log-level none", "log-level debug").replace("level=none", "level=debug"),
        );
        let printed = run["outputs"].as_str().expect("outputs").matches("Ready MustSync").count();
        let shown = events(&run).filter(|event| event["ready"].is_array()).count();
        assert_eq!(shown, printed, "{}", path.display());
        total += shown;
    }
    assert!(total > 1000, "{total}");
}

#[test]
fn a_script_may_misuse_a_session_but_not_its_arguments() {
    let run = |commands: &str| {
        let commands = format!("stores 1;run 300ms;session 1;{commands};run 50ms");
        let script: String = commands.split(';').map(|it| format!("{it}\n----\n\n")).collect();
        live::run("", &script).to_string()
    };

    for (commands, expected) in [
        ("add 1 x 5 session=2 sequence=1;add 1 x 7 session=2 sequence=1", "add x 7: 5"),
        ("set 1 x 5 session=9 sequence=1", "the session has expired"),
        ("set 1 x text;add 1 x 1", "add x 1: value is not an integer"),
        ("add 1 x 5 session=2", "go together"),
        ("get 1 x session=2 sequence=1", "only with a write"),
        ("add 1 x many", "many is not a 64-bit integer"),
    ] {
        let run = run(commands);
        assert!(run.contains(expected) && !run.contains("safety is broken"), "{commands}");
    }
}

#[test]
fn faults_are_marked_and_repairs_are_not() {
    let faults = |commands: &str| {
        let run = run_commands(commands);
        let faults = events(&run).filter(|event| event["fault"] == true);
        faults.map(|event| event["text"].as_str().expect("a text").to_owned()).collect::<Vec<_>>()
    };

    let stores =
        "stores 3;cut 1 2;heal;slow-disk 2 4ms;set 3 x 1;kill 3;kill 3;start 3;power-off 1";
    let expected = [
        "n1 is cut off from n2",
        "Each sync of n2 takes 4ms more",
        "n3 stops: killed",
        "n1 stops: power lost",
    ];
    assert_eq!(faults(stores), expected);

    let core = "add-nodes 3 voters=(1,2,3) index=2;campaign 1;process-ready 1;hold-msgs 2;\
                release-msgs;deliver-msgs 2 drop=(3);restart 2";
    let expected = [
        "A message is held back",
        "RequestVote from n1 to n3 is lost",
        "n2 restarts from its disk",
    ];
    assert_eq!(faults(core), expected);
}

/// Users have saved scripts with these outputs.
#[test]
fn answers_are_only_printed_by_name_on_request() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("stories/replaced_command.txt");
    let text = fs::read_to_string(path).expect("a readable script");
    let saved = text
        .replace(" answers=named", "")
        .replace(": NotLeader, try n1\n", ": refused, not the leader\n")
        .replace(
            ": StaleCommand\n",
            ": refused, a new leader has replaced the command in the log\n",
        );
    let outcome = run_text(&saved, &Options::default());
    assert!(outcome.passed(), "{outcome:?}");
}

#[test]
fn all_stories_fit_into_one_small_page() {
    let bytes = harness::lab::page(&live::stories().expect("stories"), false).len();
    assert!(bytes < 2 << 20, "{bytes}");
}

/// The names in a column of the table on the core's front page.
fn names_in_guide(column: usize) -> Vec<String> {
    let guide = Path::new(env!("CARGO_MANIFEST_DIR")).join("../raft/src/lib.rs");
    let guide = fs::read_to_string(guide).expect("the core's front page");
    let (_, rows) = guide.split_once("| file | scripts |").expect("its table");
    let rows = rows.lines().skip(2).take_while(|line| line.starts_with("//! |"));
    let cells = rows.map(|row| row.split('|').nth(column).expect("a cell"));
    cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)).map(str::to_owned).collect()
}

#[test]
fn every_chapter_has_its_scripts_and_every_script_a_chapter() {
    let mut directories = BTreeSet::new();
    for path in scripts() {
        let directory = path.parent().and_then(Path::file_name).expect("a directory");
        directories.insert(directory.to_string_lossy().into_owned());
    }
    assert_eq!(BTreeSet::from_iter(names_in_guide(3)), directories);
}

#[test]
fn the_guide_names_a_script_to_play_and_a_rule_to_break() {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    let rules = fs::read_to_string(tests.join("rules.txt")).expect("the rules");
    let names = names_in_guide(5);
    assert!(names.len() >= 18 && names.len().is_multiple_of(2), "{names:?}");
    for pair in names.chunks(2) {
        let script = tests.join("scripts").join(&pair[0]).with_extension("txt");
        assert!(script.is_file(), "there is no script {}", pair[0]);
        assert!(rules.contains(&format!("\nrule {}\n", pair[1])), "there is no rule {}", pair[1]);
    }
}

/// The commands of a script with their input, but without output.
fn commands(text: &str) -> Vec<String> {
    let blocks = text.split("\n\n").map(|block| {
        let lines = block.lines().filter(|line| !line.starts_with('#'));
        lines.take_while(|line| *line != "----").map(|line| format!("{line}\n")).collect::<String>()
    });
    blocks.filter(|block| !block.is_empty()).collect()
}

/// One of the scripts after removing, duplicating or moving some commands, inserting
/// commands from other scripts, or changing node ids.
fn mangled(scripts: &[Vec<String>], random: &mut Rng) -> String {
    let mut commands = scripts[random.usize(..scripts.len())].clone();
    for _ in 0..random.usize(1..10) {
        let at = random.usize(..commands.len());
        match random.u8(..5) {
            0 if commands.len() > 1 => drop(commands.remove(at)),
            0 | 1 => commands.insert(random.usize(..=commands.len()), commands[at].clone()),
            2 => commands.swap(at, random.usize(..at + 1)),
            3 => {
                let other = &scripts[random.usize(..scripts.len())];
                commands.insert(at, other[random.usize(..other.len())].clone());
            }
            _ => {
                let digit = random.u8(b'0'..b'5');
                let digits = commands[at].match_indices(|c: char| c.is_ascii_digit());
                let places: Vec<usize> = digits.map(|(place, _)| place).collect();
                if !places.is_empty() {
                    let place = places[random.usize(..places.len())];
                    commands[at]
                        .replace_range(place..=place, char::from(digit).encode_utf8(&mut [0]));
                }
            }
        }
    }
    commands.iter().map(|command| format!("{command}----\n\n")).collect()
}

/// Tests that every command is either executed or rejected, without causing a panic in the core or
/// a violation of safety.
#[test]
fn mangled_scripts_never_panic_or_break_safety() {
    let read = |path: PathBuf| commands(&fs::read_to_string(path).expect("a readable script"));
    let mut scripts: Vec<Vec<String>> = scripts().into_iter().map(read).collect();
    // Raft is only safe if messages arrive intact.
    scripts.iter_mut().for_each(|script| script.retain(|it| !it.starts_with("damage-msgs")));
    let options = Options::default();
    let mut refused = 0;
    for seed in 0..1000 {
        let text = mangled(&scripts, &mut Rng::with_seed(seed));
        // The output is up to date, so only invalid commands can still fail.
        let filled = run_text(&text, &options).rewritten.unwrap_or(text);
        let Some(failure) = run_text(&filled, &options).first else { continue };
        let groups =
            filled.lines().filter(|line| line.contains("voters=(") && line.starts_with("add"));
        let is_unsafe = failure.what.contains("safety is broken") && groups.count() < 2;
        assert!(
            !failure.what.contains("panicked") && !is_unsafe,
            "seed {seed}: {failure:?}\n{filled}"
        );
        refused += 1;
    }
    assert!((50..950).contains(&refused), "{refused} of 1000 were refused");
}

/// Runs the program in a directory with the script as `x.txt`.
fn conformance(script: &str, arguments: &[&str]) -> (Output, String) {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("x.txt");
    fs::write(&path, script).expect("written");
    let output = Command::new(env!("CARGO_BIN_EXE_conformance"))
        .current_dir(directory.path())
        .args(arguments)
        .output()
        .expect("the program runs");
    (output, fs::read_to_string(&path).expect("read"))
}

fn told(output: &Output) -> (Option<i32>, String) {
    (output.status.code(), String::from_utf8_lossy(&output.stdout).into_owned())
}

#[test]
fn the_program_reports_passed_and_failed_scripts() {
    let good = "vote\n----\nVoteWon\n";
    let (output, _) = conformance(good, &["--election-timeout", "highest", "."]);
    assert_eq!(told(&output), (Some(0), "PASS ./x.txt\n1 passed, 0 failed\n".to_owned()));

    let bad = "vote\n----\nVoteLost\n";
    let (output, text) = conformance(bad, &["x.txt"]);
    let shown = "FAIL x.txt:1: vote answers something else\n    - VoteLost\n    + VoteWon\n\
                 0 passed, 1 failed\n";
    assert_eq!(told(&output), (Some(1), shown.to_owned()));
    assert_eq!(text, bad);

    let (output, text) = conformance(bad, &["--rewrite", "."]);
    let shown = "PASS ./x.txt: rewritten\n1 passed, 0 failed\n";
    assert_eq!((told(&output), text.as_str()), ((Some(0), shown.to_owned()), good));
}

#[test]
fn the_program_refuses_an_invalid_command_line() {
    let calls: [&[&str]; 5] =
        [&[], &["--foo", "."], &["--election-timeout", "odd", "."], &["missing"], &["empty"]];
    for arguments in calls {
        let directory = tempfile::tempdir().expect("a directory");
        fs::create_dir(directory.path().join("empty")).expect("made");
        let output = Command::new(env!("CARGO_BIN_EXE_conformance"))
            .current_dir(directory.path())
            .args(arguments)
            .output()
            .expect("the program runs");
        assert_eq!(told(&output), (Some(2), String::new()), "{arguments:?}");
        assert!(!output.stderr.is_empty(), "{arguments:?} is refused in silence");
    }
}

/// Runs the program `traces` in a directory.
fn traces(directory: &Path, arguments: &[&str]) -> Output {
    let mut program = Command::new(env!("CARGO_BIN_EXE_traces"));
    program.current_dir(directory).args(arguments).output().expect("the program runs")
}

/// TLC is no dependency, so `tests/traces.txt` has the digests of the traces that it has checked.
#[test]
fn the_traces_that_tlc_has_checked_are_still_produced() {
    let directory = tempfile::tempdir().expect("a directory");
    let output = traces(directory.path(), &[]);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let printed = String::from_utf8(output.stdout).expect("text");
    let checked = include_str!("../traces.txt");
    let first = checked.lines().zip(printed.lines()).find(|(was, now)| was != now);
    let first =
        first.map_or("the number of traces".to_owned(), |(was, now)| format!("\n- {was}\n+ {now}"));
    assert!(
        printed == checked,
        "The traces differ from those that TLC has checked: {first}\n\
         If the change is intended, check the new traces with TLC as tests/src/bin/traces/README.md describes. \
         Only then renew the digests:\n\
         cargo run -q -p tests --no-default-features --bin traces > tests/traces.txt"
    );

    for line in printed.lines() {
        let (name, _) = line.split_once(' ').expect("a name");
        let trace = fs::read_to_string(directory.path().join("target/traces").join(name));
        let events = trace.expect("a trace").lines().count();
        assert!(line.contains(&format!(" events={events} ")), "{line}");
    }
}

#[test]
fn every_checked_trace_has_elections_commits_and_faults() {
    let checked = include_str!("../traces.txt");
    assert!(checked.lines().count() >= 20, "{checked}");

    for line in checked.lines() {
        for count in ["leaders", "commits", "overwrites", "restarts", "lost", "reordered"] {
            let (_, value) = line.split_once(&format!(" {count}=")).expect(count);
            assert!(!value.starts_with('0'), "no {count} in {line}");
        }
    }
}

#[test]
fn a_trace_only_depends_on_its_seed_and_length() {
    let directory = tempfile::tempdir().expect("a directory");
    let seventh = |out: &str, [seed, seeds, steps]: [&str; 3]| {
        let arguments = ["--out", out, "--seed", seed, "--seeds", seeds, "--steps", steps];
        assert!(traces(directory.path(), &arguments).status.success(), "{arguments:?}");
        fs::read_to_string(directory.path().join(out).join("07.ndjson")).expect("a trace")
    };

    let alone = seventh("alone", ["7", "1", "40"]);
    assert_eq!(alone, seventh("with/others", ["5", "3", "40"]));
    assert!(alone.len() < seventh("longer", ["7", "1", "80"]).len());
}

#[test]
fn traces_refuses_an_invalid_command_line() {
    let directory = tempfile::tempdir().expect("a directory");
    fs::write(directory.path().join("file"), "").expect("written");
    fs::create_dir_all(directory.path().join("taken/01.ndjson")).expect("made");

    let calls: [(&[&str], &str); 7] = [
        (&["--seeds", "0"], "0 is not in 1..=10000"),
        (&["--steps", "0"], "0 is not in 1..=10000"),
        (&["--steps", "10001"], "10001 is not in 1..=10000"),
        (&["--seed", "x"], "invalid value 'x' for '--seed"),
        (&["--seed", "18446744073709551615"], "lower --seed"),
        (&["--out", "file"], "can't create the folder file"),
        (&["--out", "taken"], "can't write taken/01.ndjson"),
    ];
    for (arguments, reason) in calls {
        let output = traces(directory.path(), arguments);
        let error = String::from_utf8_lossy(&output.stderr);
        assert_eq!(told(&output), (Some(2), String::new()), "{arguments:?}");
        assert!(error.contains(reason), "{arguments:?}: {error}");
    }
}
