//! The command lines of `cargo compare` and `cargo figures`. The sides print fixed figures, so
//! nothing here depends on timing.

use std::fs;
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

const MANIFEST: &str = r#"
package = { name = "benches", edition = "2024" }
bench = [{ name = "all", path = "all.rs", harness = false }]
[workspace]
"#;

/// A program with one benchmark, whose iterations take `NANOS`.
const BENCHMARK: &str = r#"
fn main() {
    let arguments: String = std::env::args().skip(1).collect();
    if arguments.contains("--test") {
        println!("warning: lost\nTesting core/x\nturn\t1\tNANOS\tNANOS");
    } else if !arguments.contains("nothing") {
        println!("core/x: benchmark");
    }
}
"#;

/// Returns the exit code, standard output and standard error.
fn run(program: &str, arguments: &str, dir: &Path) -> (Option<i32>, String, String) {
    finish(Command::new(program).args(arguments.split(' ')), dir, &dir.join("target"))
}

fn finish(command: &mut Command, dir: &Path, target: &Path) -> (Option<i32>, String, String) {
    command.current_dir(dir).env("CARGO_TARGET_DIR", target);
    // In a hook, these would lead Git to the real repository.
    command.env_remove("GIT_DIR").env_remove("GIT_INDEX_FILE").env_remove("GIT_WORK_TREE");
    let output = command.env("GIT_CONFIG_GLOBAL", "/dev/null").output().expect("the program runs");
    let text = |bytes| String::from_utf8(bytes).expect("text");
    (output.status.code(), text(output.stdout), text(output.stderr))
}

fn figures(arguments: &str, dir: &Path) -> (Option<i32>, String, String) {
    run(env!("CARGO_BIN_EXE_figures"), arguments, dir)
}

fn commit(dir: &Path) {
    for arguments in ["add .", "-c user.name=test -c user.email=test@localhost commit -m test"] {
        assert_eq!(run("git", arguments, dir).0, Some(0), "git {arguments}");
    }
}

fn write(dir: &Path, file: &str, text: &str) {
    fs::write(dir.join(file), text).expect("the directory is writable");
}

fn set_nanos(dir: &Path, nanos: &str) {
    write(dir, "all.rs", &BENCHMARK.replace("NANOS", nanos));
}

/// Returns a repository whose second commit adds `cargo compare`, or `None` without Git.
fn repository() -> Option<TempDir> {
    if Command::new("git").arg("--version").output().is_err() {
        // `eprintln!` would be captured.
        let _ = std::io::Write::write_all(&mut std::io::stderr(), b"NOT INSTALLED: git\n");
        return None;
    }

    let repository = tempfile::tempdir().expect("a temporary directory");
    let dir = repository.path();
    write(dir, "Cargo.toml", MANIFEST);
    write(dir, ".gitignore", "target");
    set_nanos(dir, "200");
    run(env!("CARGO"), "generate-lockfile --offline", dir);
    run("git", "init", dir);
    commit(dir);

    fs::create_dir(dir.join(".cargo")).expect("the directory is writable");
    write(dir, ".cargo/config.toml", include_str!("../../.cargo/config.toml"));
    commit(dir);
    Some(repository)
}

#[test]
fn the_working_tree_is_compared_with_a_commit_and_left_alone() {
    let Some(repository) = repository() else { return };
    let dir = repository.path();
    let files = || ["all.rs", ".git/index"].map(|file| fs::read(dir.join(file)).unwrap());

    set_nanos(dir, "250");
    let before = files();
    let (code, table, progress) = figures("compare HEAD --json target.json", dir);
    assert_eq!(code, Some(1), "{table}{progress}");
    assert!(
        table.replace(' ', "").contains("|200ns|250ns|0.80(0.80to0.80)|1.25|7|slowerbyatleast"),
        "{table}"
    );
    assert!(fs::read_to_string(dir.join("target.json")).unwrap().contains(r#": "slower""#));
    assert_eq!(files(), before);
    assert_eq!(progress.matches("on the new side: lost").count(), 1, "{progress}");

    // Neither build has replaced the other.
    let (code, _, progress) = figures("compare HEAD", dir);
    assert!(code == Some(1) && progress.contains("using the kept build"), "{progress}");

    commit(dir);
    set_nanos(dir, "200");
    for (name, verdict) in [("HEAD", "faster by at least 2"), ("HEAD~", "same |")] {
        let (code, table, _) = figures(&format!("compare {name}"), dir);
        assert!(code == Some(0) && table.contains(verdict), "{table}");
    }
}

#[test]
fn both_sides_get_the_working_trees_settings_and_the_same_scope() {
    let Some(repository) = repository() else { return };
    let dir = repository.path();
    let outside = tempfile::tempdir().unwrap();
    let expect = |filter: &str, nanos: u32| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_figures"));
        command.args(["compare", "HEAD", filter, "--secs", "0.1"]);
        command.env_remove("RUSTFLAGS").env_remove("CARGO_ENCODED_RUSTFLAGS");
        let (_, table, progress) = finish(&mut command, dir, outside.path());
        let row = format!("|{nanos}ns|{nanos}ns|");
        assert!(table.replace(' ', "").contains(&row), "{row}\n{table}{progress}");
    };

    // Each setting that reaches the compiler adds to the time.
    let settings = r#"[cfg!(debug_assertions), cfg!(tuned), cfg!(feature = "store"), cfg!(feature = "plots")]"#;
    let nanos = format!(
        "let nanos = (0..4).fold(100, |sum, at| sum + ({settings}[at] as u32) * (10 << at));"
    );
    let program =
        BENCHMARK.replace("NANOS", "{nanos}").replace("main() {", &format!("main() {{ {nanos}"));
    write(dir, "all.rs", &program);
    let manifest =
        format!("{MANIFEST}[features]\ndefault = ['plots', 'store']\nplots = []\nstore = []\n");
    let checked = format!("{manifest}[profile.bench.package.benches]\ndebug-assertions = true\n");
    write(dir, "Cargo.toml", &checked);
    commit(dir);
    expect("core", 110);

    write(dir, "Cargo.toml", &manifest);
    expect("core", 100);
    expect("core|kv", 140);
    // The commit has no feature for the log alone.
    expect("core|log", 140);

    write(dir, ".cargo/config.toml", "include = ['flags.toml']");
    write(dir, ".cargo/flags.toml", "");
    expect("core", 100);
    write(dir, ".cargo/flags.toml", "build.rustflags = ['--cfg', 'tuned']");
    expect("core", 120);

    // Of these six builds of the commit, the first two are gone.
    let files = fs::read_dir(outside.path().join("compare")).unwrap();
    assert_eq!(files.filter(|file| file.as_ref().unwrap().file_name().len() == 29).count(), 4);
}

#[test]
fn the_log_is_built_without_the_database() {
    let Some(repository) = repository() else { return };
    let dir = repository.path();
    let features = "[features]\ndefault = ['store']\nlog = []\nstore = ['log']\n";
    write(dir, "Cargo.toml", &format!("{MANIFEST}{features}"));
    let check = r#"#[cfg(any(feature = "store", not(feature = "log")))] compile_error!("");"#;
    write(dir, "all.rs", &(BENCHMARK.replace("NANOS", "1") + check));
    commit(dir);
    for (filter, expected) in [("log/", 0), ("kv/", 2)] {
        let (code, _, errors) = figures(&format!("compare HEAD {filter} --no-run"), dir);
        assert_eq!(code, Some(expected), "{errors}");
    }
}

#[test]
fn a_filter_is_checked_before_the_build_unless_a_benchmark_may_be_new() {
    let Some(repository) = repository() else { return };
    let dir = repository.path();
    fs::create_dir_all(dir.join("benches/benches")).unwrap();
    write(dir, "benches/benches/core.rs", "old");
    let (_, hash, _) = run("git", "hash-object benches/benches/core.rs", dir);
    write(dir, "benches/ids.txt", &format!("{hash}core/y: benchmark\n"));

    let (code, _, errors) = figures("compare HEAD core/y core/x", dir);
    assert_eq!(code, Some(2));
    assert!(errors.contains("matches \"core/x\"") && !errors.contains("building"), "{errors}");

    write(dir, "benches/benches/core.rs", "new");
    let (code, _, errors) = figures("compare HEAD core/x", dir);
    assert_eq!(code, Some(0), "{errors}");
}

/// Writes a program in place of a built one, and returns its path.
fn script(dir: &Path, name: &str, text: &str) -> String {
    // A file that this process has open for writing couldn't be run while another test forks.
    write(dir, "text", &format!("#!/bin/sh\n{text}"));
    assert_eq!(run("install", &format!("text {name}"), dir).0, Some(0));
    format!("./{name}")
}

#[test]
fn only_the_unclear_benchmarks_are_repeated_and_only_within_the_budget() {
    let Some(repository) = repository() else { return };
    let dir = repository.path();
    // The new side of core/noisy is twice as fast and twice as slow in turn, for its first 20 rounds.
    let side = r#"case "$*" in *--list*) printf 'core/%s: benchmark\n' quiet noisy; exit;; esac
        echo >>$0.rounds; n=$(wc -l <$0.rounds); t=100
        printf 'Testing core/quiet\nturn\t1\t100\t1\n'
        [ $0 = ./old ] || [ $n -gt 20 ] || t=$((n % 2 * 150 + 50))
        printf 'Testing core/noisy\nturn\t1\t%s\t1\n' $t"#;
    let sides = format!("--old {} --new {}", script(dir, "old", side), script(dir, "new", side));

    for (budget, noisy) in [("0s", "|8|unclear|"), ("1h", "|same|")] {
        let (code, table, errors) =
            figures(&format!("compare HEAD core {sides} --budget {budget}"), dir);
        let rows: Vec<_> = table.lines().map(|line| line.replace(' ', "")).collect();
        assert!(code == Some(0) && rows[2].ends_with("|8|same|"), "{table}{errors}");
        assert!(rows[3].ends_with(noisy), "{table}");
    }
}

#[test]
fn both_simulators_get_the_options_of_cost_and_a_worse_figure_exits_with_1() {
    let Some(repository) = repository() else { return };
    let dir = repository.path();
    let header = "|case|per second|median ms|p99 ms|messages|bytes sent|syncs|log bytes|";
    let side = |syncs| format!("printf '{header}\\n|-|\\n|%s|1|1|1|1|1|{syncs}|1|\\n' \"$*\"");
    let [one, two] = [1, 2].map(|syncs| script(dir, &syncs.to_string(), &side(syncs)));

    for (old, new, expected, shown) in
        [(&one, &two, 1, "worse 2.00"), (&two, &one, 0, "better 0.50")]
    {
        let options = "--rate 10 --reads --rate 20 --json costs.json";
        let (code, table, errors) =
            figures(&format!("compare HEAD cost --old {old} --new {new} {options}"), dir);
        assert_eq!(code, Some(expected), "{errors}");
        assert!(
            table.contains("| --cost --rate 10,20 --reads |") && table.contains(shown),
            "{table}"
        );
        assert!(table.contains("leaves out CPU time"), "{table}");
        assert!(fs::read_to_string(dir.join("costs.json")).unwrap().contains(r#""syncs": 2.0"#));
    }
}

#[test]
fn a_comparison_that_cannot_run_says_why_and_exits_with_2() {
    let Some(repository) = repository() else { return };
    let fails = |arguments: &str, why: &str| {
        let (code, _, errors) = figures(&format!("compare {arguments}"), repository.path());
        assert!(code == Some(2) && errors.contains(why), "{arguments}: {code:?} {errors}");
    };

    fails("missing", "there is no commit \"missing\"");
    fails("HEAD:all.rs", "there is no commit");
    fails("HEAD~", "HEAD~ is from before `cargo compare`");
    fails("HEAD core nothing", "no benchmark matches \"nothing\"");
    fails("HEAD --secs 0", "expected 0.001 to 86400 seconds");
    fails("HEAD --json missing/results.json", "expected a file in an existing directory");
    fails("HEAD --old target/compare/working-tree", "copy it first");
    fails("HEAD --old all.rs", "there is no such program");
    fails("HEAD cost", "the simulator of HEAD doesn't measure costs");
    fails("HEAD cost core", "can't be combined with benchmarks");
    fails("HEAD cost --clients 512 --stalls 50", "Lower --clients");
    fails("HEAD cost --secs 1", "--secs doesn't apply");
    fails("HEAD sim --budget 1m", "only applies to benchmarks");
    fails("HEAD core --reads", "--reads only applies to `cargo compare COMMIT cost`");
    fails("HEAD cost --old true --new true", "true has printed no costs");
    fails("HEAD --old true", "HEAD has none of the selected benchmarks");
    fails("HEAD sim", "the simulator of HEAD doesn't measure");
    fails("HEAD sim core", "can't be combined with benchmarks");
    fails("HEAD core --seeds 5", "only apply to `cargo compare COMMIT sim`");
    fails("HEAD sim --old true --new true", "true has printed no figures");
    write(repository.path(), "all.rs", "no Rust");
    fails("HEAD", "the benchmarks of the working tree don't build");
}

#[test]
#[cfg(feature = "store")]
fn options_without_an_effect_are_reported() {
    let dir = tempfile::tempdir().unwrap();
    for (arguments, expected) in [
        ("core --baseline x --batch 1 --peers x", &["--peers", "--baseline"][..]),
        ("e2e --nodes 5 --clients 1 --synced", &["--synced", "--nodes"]),
        ("wal --payload 16 --secs 1", &["--payload"]),
        ("regions --groups 5", &["--groups"]),
        ("core --batch 5", &[]),
    ] {
        let (code, _, errors) = figures(&format!("{arguments} --filter nothing"), dir.path());
        let warnings = errors.lines().filter(|line| line.contains("has no effect"));
        let options: Vec<_> = warnings.filter_map(|line| line.split(' ').nth(1)).collect();
        assert_eq!((code, &options[..]), (Some(1), expected), "{errors}");
        assert!(errors.contains("matches nothing"), "{errors}");
    }
}

#[test]
#[cfg(feature = "store")]
fn options_out_of_range_are_refused_before_anything_runs() {
    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), "file", "");
    for (arguments, why) in [
        ("e2e --payload 9000000", "--payload 9000000 is too large"),
        ("stages --payload 256,9000000", "--payload 9000000 is too large"),
        ("servers --against etcd --payload 5000000", "the limit is 4194304 bytes"),
        ("e2e --payload 100000", "4096 writes of 100000 bytes are more than a leader accepts"),
        ("e2e --payload 100000 --rate 50000", "more than a leader accepts"),
        ("core --payload 9000000", "more than a leader accepts"),
        ("core-fixed --payload 18446744073709551615", "--payload must be between"),
        ("core --batch 0", "--batch must be between"),
        ("core-fixed --nodes 0", "--nodes must be between"),
        ("regions --groups 0", "--groups must be between"),
        ("scripts --clients 0", "--clients must be between"),
        ("e2e --rounds 0", "--rounds must be between"),
        ("wal --secs NaN", "--secs must be between"),
        ("wal --dir file/logs", "can't write to file/logs"),
        ("e2e --baseline ./missing", "there is no such program"),
        ("e2e --baseline true", "add --unbroken"),
        ("core --filter n3,n4", "--filter n4 matches nothing"),
        ("regions --filter idle,nothing", "--filter nothing matches nothing"),
        ("scripts --filter c5/", "matches nothing among:\n  scripts/counter/c50"),
        ("memory --only nothing", "--only matches nothing"),
        ("servers --redis true --filter limitter", "--filter limitter matches nothing"),
        ("servers --redis true --filter raftkv", "raftkv and redis have no load in common"),
        ("servers --against etcd --etcd true --filter limiter", "have no load in common"),
    ] {
        let (code, _, errors) = figures(arguments, dir.path());
        assert!(code == Some(1) && errors.contains(why), "{arguments}: {code:?} {errors}");
        assert!(!errors.contains("building"), "{errors}");
    }
}

/// Compares servers with a program in place of `benches/peers`. Returns the tables and the messages.
fn compare_servers(arguments: &str, dir: &Path) -> (String, String) {
    // `sh servers …` runs this. The `GET`s of Redis vary threefold in its first 12 rounds.
    let script = r#"
        echo "$@" >>calls
        for name in $(echo "${2#--filter=}" | tr , ' '); do
            case $name in
            */redis/get/*) n=$(grep -c "$name" calls); rate=$((n > 12 ? 2 : n % 2 * 2 + 1));;
            */raftkv/*) rate=6;; */raftkv-direct/*) rate=9;; */etcd/*) rate=2;; *) rate=3;;
            esac
            printf '%s\tops_per_s\t%s\t1/s\n' "$name" $rate
        done"#;
    write(dir, "servers", script);
    let (code, tables, errors) =
        figures(&format!("servers --peers sh --program true {arguments}"), dir);
    assert_eq!(code, Some(0), "{errors}");
    (tables, errors)
}

#[test]
fn servers_are_compared_with_redis_beside_etcd_or_alone() {
    for (arguments, has_etcd) in
        [("--redis true", false), ("--redis true --against etcd --etcd true", true)]
    {
        let dir = tempfile::tempdir().unwrap();
        let (tables, errors) = compare_servers(&format!("{arguments} --rounds 1"), dir.path());
        assert!(tables.replace(' ', "").contains("|3.00|plain|6.00|2.00|9.00|3.00|"), "{tables}");
        assert!(
            tables.contains("It promises less") && !errors.contains("no effect"),
            "{tables}{errors}"
        );

        let calls = fs::read_to_string(dir.path().join("calls")).unwrap();
        assert_eq!([tables.contains("etcd"), calls.contains("/etcd/set")], [has_etcd; 2]);
        assert!(calls.contains("--redis true") && calls.contains("--dir=figures-data"), "{calls}");
    }
}

#[test]
fn a_comparison_goes_on_with_the_rows_that_are_wide() {
    let dir = tempfile::tempdir().unwrap();
    let arguments = "--redis true --filter raftkv/,redis/ --batch 1";
    let (tables, _) = compare_servers(arguments, dir.path());
    assert!(tables.contains("3.00 (3.00 to 3.00)") && !tables.contains("direct"), "{tables}");

    let calls = fs::read_to_string(dir.path().join("calls")).unwrap();
    let rounds =
        ["/raftkv/set/", "/raftkv/get/", "/redis/get/"].map(|it| calls.matches(it).count());
    assert!(rounds[0] == 7 && rounds[1] > 20 && rounds[1] == rounds[2], "{rounds:?}");

    let dir = tempfile::tempdir().unwrap();
    let (tables, _) = compare_servers(&format!("{arguments} --budget 0s"), dir.path());
    assert!(tables.contains("row: 7.") && tables.contains("raise --budget"), "{tables}");
}

#[test]
fn servers_that_miss_a_rate_fail_after_all_results_are_written() {
    for (unsent, expected) in [("0.5", 0), ("40", 1)] {
        let dir = tempfile::tempdir().unwrap();
        let run = |name, unsent| {
            format!("printf 'run\t{name}\nsecond\t9\t99\t1\t1\t\n{name}\tunsent\t{unsent}\t%%\n'\n")
        };
        write(dir.path(), "servers", &(run("slow", unsent) + &run("fast", "0")));

        let arguments = "servers --peers sh --program true --rate 100 --chart chart.svg";
        let (code, tables, errors) = figures(arguments, dir.path());
        assert_eq!(code, Some(expected), "{errors}");
        assert_eq!(errors.contains("RATE MISSED in slow, so"), expected == 1, "{errors}");
        assert!(tables.contains("fast") && dir.path().join("chart.svg").exists(), "{tables}");
    }
}

#[test]
fn the_variables_of_cargo_bench_are_not_ignored_in_silence() {
    let dir = tempfile::tempdir().unwrap();
    for variable in ["BENCH_DISKS", "BENCH_ROUND_TRIPS", "BENCH_STORES"] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_figures"));
        command.args(["core", "--filter", "nothing"]).env(variable, "5");
        let (_, _, errors) = finish(&mut command, dir.path(), dir.path());
        assert!(errors.contains(&format!("{variable} has no effect")), "{errors}");
    }
}

#[test]
#[cfg(target_os = "linux")]
fn memory_is_not_taken_for_a_disk() {
    let mounts = fs::read_to_string("/proc/mounts").unwrap();
    assert!(mounts.contains(" /dev/shm tmpfs "), "this needs a tmpfs at /dev/shm, like the model");
    let dir = tempfile::tempdir_in("/dev/shm").unwrap();

    let (tables, errors) = compare_servers("--redis true", dir.path());
    assert!(tables.contains("files in memory, NOT SYNCED"), "{tables}");
    assert_eq!(errors.matches("is in memory").count(), 1, "{errors}");

    #[cfg(feature = "store")]
    for (arguments, warnings) in [("wal", 1), ("regions", 1), ("e2e --disk .:.:.", 1), ("core", 0)]
    {
        let (_, _, errors) = figures(&format!("{arguments} --filter nothing"), dir.path());
        assert_eq!(errors.matches("is in memory").count(), warnings, "{arguments}: {errors}");
    }
}
