//! Rules that the compiler can't check, e.g. the dependencies of each crate, and whether lists
//! match the code.

mod checkout;
mod coverage;
mod exercises;
mod failures;
mod guides;
mod layers;
mod links;
mod planted;
mod tour;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("a crate of the workspace").to_path_buf()
}

/// Returns all code, scripts and pages of the workspace by path, except for the list of failures.
fn texts() -> BTreeMap<String, String> {
    let root = root();
    let mut found = BTreeMap::new();
    let mut folders =
        ["raft", "raftstore", "kv", "benches", "tests"].map(|name| root.join(name)).to_vec();
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).expect("a folder of the project").flatten() {
            let path = entry.path();
            let is_text = path.extension().is_some_and(|e| e == "rs" || e == "txt" || e == "md");
            if path.is_dir() {
                // `benches/peers` isn't part of the workspace.
                let is_ours = !path.ends_with("target") && !path.ends_with("peers");
                folders.extend(Some(path).filter(|_| is_ours));
            } else if is_text && !path.ends_with("FAILURES.md") {
                let name = path.strip_prefix(&root).expect("below the root").to_string_lossy();
                found.insert(name.into_owned(), fs::read_to_string(&path).expect("text"));
            }
        }
    }
    found
}

/// All Rust files below `dir`, up to the start of their unit tests.
fn sources(dir: &str) -> Vec<(String, String)> {
    let mut found: Vec<_> = texts().into_iter().collect();
    found.retain(|(path, _)| path.starts_with(&format!("{dir}/")) && path.ends_with(".rs"));
    found.retain(|(path, _)| !path.ends_with("/tests.rs") && !path.contains("/tests/"));
    for (_, text) in &mut found {
        text.truncate(start_of_tests(text));
    }
    assert!(!found.is_empty(), "{dir} has no sources");
    found
}

/// Returns where the inline unit tests of a file begin. A `mod tests;` may be followed by code.
fn start_of_tests(code: &str) -> usize {
    let is_inline = |at: &usize| {
        let line = code[*at..].lines().nth(1).unwrap_or("");
        line.contains("mod ") && line.ends_with('{')
    };
    let starts = code.match_indices("\n#[cfg(test)]\n");
    starts.map(|(at, _)| at + 1).find(is_inline).unwrap_or(code.len())
}

#[test]
fn only_inline_tests_end_a_source() {
    let code = "\n#[cfg(test)]\nmod tests;\nfn f() {\n}\n";
    assert_eq!(start_of_tests(&format!("{code}#[cfg(test)]\nmod more {{\n}}\n")), code.len());
}

/// All lines of code, without comments, that contain any of these words.
fn lines_with(sources: &[(String, String)], words: &[&str]) -> Vec<String> {
    let mut hits = Vec::new();
    for (path, code) in sources {
        for (at, line) in code.lines().enumerate() {
            let code = line.split("//").next().unwrap_or("");
            if words.iter().any(|word| code.contains(word)) {
                hits.push(format!("{path}:{}: {}", at + 1, line.trim()));
            }
        }
    }
    hits
}

fn assert_none(hits: &[String], rule: &str) {
    assert!(hits.is_empty(), "{rule}:\n{}", hits.join("\n"));
}

const OUTSIDE_WORLD: &[&str] = &[
    "std::time",
    "std::fs",
    "std::net",
    "std::thread",
    "std::process",
    "println!",
    "Instant::now",
];

#[test]
fn the_core_is_pure() {
    let hits = lines_with(&sources("raft/src"), OUTSIDE_WORLD);
    assert_none(&hits, "raft knows no clock, disk, network, thread or console");
}

#[test]
fn the_core_depends_on_bytes_and_a_small_generator_only() {
    let manifest = fs::read_to_string(root().join("raft/Cargo.toml")).expect("raft's manifest");
    let (_, rest) = manifest.split_once("[dependencies]\n").expect("its dependencies");
    let dependencies: Vec<&str> = rest
        .lines()
        .take_while(|line| !line.starts_with('['))
        .filter_map(|line| line.split(['.', ' ', '=']).next())
        .filter(|name| !name.is_empty())
        .collect();
    assert_eq!(dependencies, ["bytes", "fastrand"]);
}

/// The files of `raftstore` that may touch the world, by the start of their paths.
const SHELLS: &[&str] = &[
    "disk/dir.rs",
    "disk/direct.rs",
    "disk/held.rs",
    "disk/holes.rs",
    "disk/mapped.rs",
    "disk/mapping.rs",
    "disk/mod.rs",
    "disk/moved.rs",
    "disk/names.rs",
    "disk/lock.rs",
    "disk/owner.rs",
    "mailbox.rs",
    "node/",
    "platform/",
    "replica.rs",
    "replica/",
    "start/directory.rs",
    "state/machine.rs",
    "testing.rs",
    "transport/account.rs",
    "transport/address.rs",
    "transport/mixed.rs",
    "transport/own/mod.rs",
    "transport/tcp",
    "transport/tls",
    "wal/recovery.rs",
    "wal/segment.rs",
];

#[test]
fn the_step_function_of_a_store_is_pure() {
    let mut step = sources("raftstore/src");
    for shell in SHELLS {
        let before = step.len();
        step.retain(|(path, _)| !path.starts_with(&format!("raftstore/src/{shell}")));
        assert!(step.len() < before, "there is no {shell}");
    }

    let pure =
        ["/input.rs", "/state.rs", "/stop.rs", "/write.rs", "/group_commit.rs", "/stages.rs"];
    let decides = |path: &str| pure.iter().any(|name| path.ends_with(name));
    step.extend(sources("raftstore/src/node").into_iter().filter(|(path, _)| decides(path)));

    let mut hits = lines_with(&step, OUTSIDE_WORLD);
    // A duration is only a number.
    hits.retain(|hit| !hit.ends_with(": use std::time::Duration;"));
    assert_none(&hits, "only the shells of raftstore touch the world");
}

#[test]
fn the_service_of_the_key_value_store_is_pure() {
    let mut deciding = sources("kv/lua/src");
    for module in ["machine", "redis", "service"] {
        deciding.extend(sources(&format!("kv/db/src/{module}")));
    }

    let mut hits = lines_with(&deciding, &[OUTSIDE_WORLD, &["memory::", "RandomState"]].concat());
    hits.retain(|hit| !hit.ends_with(": use std::time::Duration;"));
    hits.retain(|hit| !hit.contains("std::thread::panicking()"));
    assert_none(&hits, "clocks and the network are behind raftstore::forward::Host");
}

#[test]
fn unsafe_code_is_confined() {
    let mut all = Vec::new();
    for dir in ["raft/src", "raftstore/src", "kv", "tests"] {
        all.extend(sources(dir));
    }
    let systems = ["raftstore/src/platform/linux.rs", "raftstore/src/platform/macos.rs"];
    all.retain(|(path, _)| !path.contains("/mapping") && !systems.contains(&path.as_str()));
    let mut blocks = lines_with(&all, &["unsafe ", "unsafe{"]);
    blocks.retain(|hit| {
        !(hit.starts_with("kv/src/bin/raftkv/purge.rs:")
            && hit.ends_with(": unsafe { mallctl(name, null_mut(), null_mut(), null_mut(), 0) };"))
    });
    assert_none(&blocks, "unsafe code in another file");

    let mut attributes = lines_with(&all, &["unsafe("]);
    attributes.retain(|hit| {
        !(hit.starts_with("kv/src/bin/raftkv/allocator.rs:")
            && hit.ends_with(r#": #[unsafe(export_name = "_rjem_malloc_conf")]"#))
    });
    assert_none(&attributes, "unsafe attributes other than for the allocator's settings");
}

#[test]
fn one_line_of_the_libraries_confirms_a_sync() {
    let mut hits = Vec::new();
    for dir in ["raftstore/src", "kv"] {
        let mut code = sources(dir);
        code.retain(|(path, _)| !path.ends_with("testing.rs"));
        hits.extend(lines_with(&code, &["write.synced()", "Write::synced"]));
    }
    assert_eq!(hits.len(), 1, "{}", hits.join("\n"));
}

/// `cargo bench` would also run libraries and programs, which don't accept criterion's options.
#[test]
fn only_benchmarks_are_benchmarks() {
    let nested = [
        "kv/db",
        "kv/http",
        "kv/lua",
        "tests/check",
        "tests/lab",
        "tests/node",
        "tests/record",
        "tests/refute",
        "tests/source",
        "tests/torture",
    ];
    for member in ["raft", "raftstore", "kv", "benches", "tests"].into_iter().chain(nested) {
        let manifest = fs::read_to_string(root().join(member).join("Cargo.toml")).expect("text");
        let unmarked = |name: &str| {
            let mut sections = manifest.split("\n[").filter(|section| section.contains(name));
            !sections.any(|section| section.contains("bench = false"))
        };
        assert!(!unmarked("lib]"), "{member}: the library");
        let programs = fs::read_dir(root().join(member).join("src/bin"));
        for program in programs.into_iter().flatten().flatten() {
            let path = program.path();
            let name = path.file_stem().and_then(|name| name.to_str()).expect("a name");
            assert!(!unmarked(&format!("name = \"{name}\"")), "{member}: {name}");
        }
    }
}

#[test]
fn cargo_tinykv_compiles_every_module_with_its_tests() {
    let folder = root().join("tests/tests/cluster");
    let read = |name: &str| fs::read_to_string(folder.join(format!("{name}.rs"))).expect("text");
    let modules = |name: &str| -> Vec<String> {
        let text = read(name);
        let names = text.lines().filter_map(|line| line.strip_prefix("mod ")?.strip_suffix(';'));
        names.map(str::to_owned).collect()
    };

    let mut wanted = modules("main");
    wanted.retain(|module| read(module).contains(" sim_"));
    let core = ["a_sim_behaviour", "a_sim_paper", "common"].map(str::to_owned);
    assert_eq!(modules("tinykv"), [core.to_vec(), wanted].concat());
}

#[test]
fn no_code_is_unfinished_or_disabled() {
    let mut all: Vec<_> = texts().into_iter().filter(|(path, _)| path.ends_with(".rs")).collect();
    all.retain(|(path, _)| !path.ends_with("tidy/main.rs"));
    let words = ["todo!(", "unimplemented!(", "dbg!(", "#[ignore", ", ignore =", ", ignore)]"];
    let mut hits = lines_with(&all, &words);
    // The course writes this text into a student's copy.
    hits.retain(|hit| !hit.ends_with(r#": pub const PLACEHOLDER: &str = "todo!()";"#));
    // `.ci/run full` runs these.
    hits.retain(|hit| !hit.contains(r#"ignore = "long""#));
    assert_none(&hits, "unfinished or switched off");
}

/// A wrapper that forgets a method with a default still compiles, and hides what the wrapped type does.
#[test]
fn traits_that_are_wrapped_have_only_harmless_defaults() {
    // The first only serves reports, and the second only saves a copy.
    const HARMLESS: [&str; 2] = ["write_route", "append_with"];

    let mut hits = Vec::new();
    for (file, names) in [
        ("raft/src/storage.rs", &["Storage"][..]),
        ("raftstore/src/disk/mod.rs", &["Disk", "File", "Lock", "LogFile", "LogView"]),
        ("raftstore/src/transport/mod.rs", &["PacketTransport"]),
        ("raftstore/src/transport/own/mod.rs", &["Transport"]),
    ] {
        let code = fs::read_to_string(root().join(file)).expect("a source");
        for name in names {
            let (_, rest) = code.split_once(&format!("\npub trait {name}")).expect("the trait");
            let (body, _) = rest.split_once("\n}\n").expect("its end");
            for method in body.split("\n    fn ").skip(1) {
                let has_default = method.matches(['{', ';']).next() == Some("{");
                let method = method.split(['(', '<']).next().unwrap_or_default();
                if has_default && !HARMLESS.contains(&method) {
                    hits.push(format!("{file}: {name}::{method}"));
                }
            }
        }
    }
    assert_none(&hits, "remove the default");
}

/// A ticket holds the whole state, and these calls would let all accounts read it.
#[test]
fn the_examples_for_embedding_create_no_file_with_the_default_mode() {
    let page = fs::read_to_string(root().join("docs/embedding.md")).expect("a page");
    assert!(page.contains(".create_new(true).mode(0o600).open(\"ticket\")"));

    let mut examples = sources("raftstore/examples");
    examples.push(("docs/embedding.md".to_owned(), page));
    assert_none(&lines_with(&examples, &["fs::write(", "File::create("]), "give the file mode 600");
}
