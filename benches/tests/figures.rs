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
        table.replace(' ', "").contains("|200ns|250ns|0.80(0.80to0.80)|1.25|slower|"),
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
    for (name, verdict) in [("HEAD", "faster |"), ("HEAD~", "same |")] {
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
    expect("core|log", 140);

    write(dir, ".cargo/config.toml", "include = ['flags.toml']");
    write(dir, ".cargo/flags.toml", "");
    expect("core", 100);
    write(dir, ".cargo/flags.toml", "build.rustflags = ['--cfg', 'tuned']");
    expect("core", 120);

    // Of these five builds of the commit, the first one is gone.
    let files = fs::read_dir(outside.path().join("compare")).unwrap();
    assert_eq!(files.filter(|file| file.as_ref().unwrap().file_name().len() == 29).count(), 4);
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
        assert_eq!((code, &options[..]), (Some(0), expected), "{errors}");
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
    ] {
        let (code, _, errors) = figures(arguments, dir.path());
        assert!(code == Some(1) && errors.contains(why), "{arguments}: {code:?} {errors}");
    }
}

/// Compares servers with a program in place of `benches/peers`. Returns the tables and the messages.
fn compare_servers(arguments: &str, dir: &Path) -> (String, String) {
    // `sh servers …` runs this.
    let script = r#"
        echo "$@" >&2
        for side in raftkv/6 raftkv-direct/9 etcd/2 redis/3; do
            printf 'servers/%s/set/p256/c1\tops_per_s\t%s\t1/s\n' "${side%/*}" "${side#*/}"
        done"#;
    write(dir, "servers", script);
    let (code, tables, errors) =
        figures(&format!("servers --peers sh --program x {arguments}"), dir);
    assert_eq!(code, Some(0), "{errors}");
    (tables, errors)
}

#[test]
fn servers_are_compared_with_redis_beside_etcd_or_alone() {
    let dir = tempfile::tempdir().unwrap();
    for (arguments, has_etcd) in
        [("--redis true", false), ("--redis true --against etcd --etcd true", true)]
    {
        let (tables, errors) = compare_servers(arguments, dir.path());
        assert!(tables.replace(' ', "").contains("|3.00|plain|6.00|2.00|9.00|3.00|"), "{tables}");
        assert!(tables.contains("It promises less"), "{tables}");
        assert_eq!((tables.contains("etcd"), errors.contains("--no-etcd")), (has_etcd, !has_etcd));
        assert!(errors.contains("--redis true") && !errors.contains("no effect"), "{errors}");
        assert!(errors.contains("--dir=figures-data"), "{errors}");
    }
}

#[test]
fn servers_that_miss_a_rate_fail_after_all_results_are_written() {
    for (unsent, expected) in [("0.5", 0), ("40", 1)] {
        let dir = tempfile::tempdir().unwrap();
        let run = |name, unsent| {
            format!("printf 'run\t{name}\nsecond\t9\t99\t1\t1\t\n{name}\tunsent\t{unsent}\t%%\n'\n")
        };
        write(dir.path(), "servers", &(run("slow", unsent) + &run("fast", "0")));

        let arguments = "servers --peers sh --program x --rate 100 --chart chart.svg";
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
