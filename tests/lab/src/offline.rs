//! Creates `docs/lab.html`, the live lab in one file.
//!
//! The page contains the program `recording` as WebAssembly, compressed and in Base64. That module is
//! built from a copy of the workspace, in which each rule is a branch on its number. The licence
//! notices of its crates follow it, as plain text.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Map, Value, json};

use crate::mutants::PlantedCopy;
use harness::lab::live::{self, STORIES};
use harness::lab::rules::{self, Rule};
use harness::script;
use raftkv_record::page::page_of;
use raftkv_source::mutants::{self, List};

const TARGET: &str = "wasm32-wasip1";
const PAGE_BYTES_MAX: usize = 4_000_000;
const MEMORY_BYTES_MAX: u64 = 2 << 30;

/// Creates the page for the workspace at `root`.
pub fn create(root: &Path, module: &str) -> Result<String, String> {
    let rules = rules::all(&only_rules(root)?)?;
    let names = rules.iter().map(|rule| &rule.mutant.name);
    let code: Map<_, _> =
        names.filter_map(|name| Some((name.clone(), raftkv_record::rules::rule(name)?))).collect();
    let switches: Vec<Value> = rules.iter().map(switch).collect();

    let data = json!({
        "live": true, "runs": scripts(root)?, "switches": switches,
        "firstRules": rules::FIRST, "code": code,
    });
    let page = page_of(&data, module);
    if page.len() > PAGE_BYTES_MAX {
        return Err(format!("the page has {} bytes, and may have {PAGE_BYTES_MAX}", page.len()));
    }
    Ok(page)
}

/// Returns the module that a page contains.
pub fn module_of(page: &Path) -> Result<String, String> {
    let text = fs::read_to_string(page).map_err(|e| format!("{}: {e}", page.display()))?;
    let module = text.split_once("id=\"module\">").and_then(|(_, rest)| rest.split('<').next());
    let module = module.filter(|module| !module.is_empty());
    module.map(str::to_owned).ok_or_else(|| format!("{} contains no module", page.display()))
}

/// Builds the module, which takes a few minutes.
pub fn build_module(root: &Path) -> Result<String, String> {
    let copy = PlantedCopy::named("page", root, &only_rules(root)?)?;
    let mut flags =
        vec!["-Awarnings".to_owned(), format!("-Clink-arg=--max-memory={MEMORY_BYTES_MAX}")];
    // Assertions name their files, and the page must not tell where those are on this machine.
    flags.extend(registries().map(|dir| format!("--remap-path-prefix={}=crates", dir.display())));

    let built = Command::new("cargo")
        .args([
            "build",
            "--profile=page",
            "-p=raftkv-lab",
            "--no-default-features",
            "--features=sim",
        ])
        .args(["--bin=recording", "--target", TARGET])
        .env("CARGO_TARGET_DIR", &copy.target)
        .env("CARGO_ENCODED_RUSTFLAGS", flags.join("\x1f"))
        .current_dir(&copy.workspace)
        .status();
    if !built.is_ok_and(|status| status.success()) {
        return Err(format!("the module doesn't build. It needs: rustup target add {TARGET}"));
    }

    let packed = Command::new("sh")
        .args(["-c", "gzip -9nkf recording.wasm && base64 <recording.wasm.gz"])
        .current_dir(copy.target.join(TARGET).join("page"))
        .output();
    let packed = packed.ok().filter(|packed| packed.status.success());
    let packed = packed.ok_or("packing the module needs gzip and base64")?;
    let packed = String::from_utf8_lossy(&packed.stdout).replace('\n', "");
    Ok(format!("{packed}\n{}", notices(root, &copy.target.join("notices"))?))
}

/// Returns the licences of all that the module contains, as HTML. They are collected in `dir`.
fn notices(root: &Path, dir: &Path) -> Result<String, String> {
    let written = Command::new(root.join("kv/package/notices")).arg(dir).arg("lab").status();
    if !written.is_ok_and(|status| status.success()) {
        return Err("kv/package/notices can't collect the licences".to_owned());
    }

    let read = |name| fs::read_to_string(dir.join(name)).map_err(|e| format!("{name}: {e}"));
    let (own, others) = (read("LICENSE-MIT")?, read("THIRD-PARTY")?);
    let text = format!("======== raftkv ({})\n\n{own}{others}", env!("CARGO_PKG_LICENSE"));
    Ok(text.replace('&', "&amp;").replace('<', "&lt;").replace('\r', ""))
}

/// Returns the directories in which Cargo keeps the sources of dependencies.
fn registries() -> impl Iterator<Item = PathBuf> {
    let home = std::env::var_os("CARGO_HOME").map(PathBuf::from);
    let home = home.or_else(|| Some(std::env::home_dir()?.join(".cargo"))).unwrap_or_default();
    fs::read_dir(home.join("registry/src")).into_iter().flatten().flatten().map(|dir| dir.path())
}

/// Returns the lists without their other bugs, so that a new one doesn't outdate the module.
fn only_rules(root: &Path) -> Result<Vec<List>, String> {
    let mut lists = mutants::lists(root)?;
    for list in &mut lists {
        list.mutants.retain(|mutant| mutant.is_rule);
    }
    for (rule, number) in lists.iter_mut().flat_map(|list| &mut list.mutants).zip(1..) {
        rule.number = number;
    }
    Ok(lists)
}

fn switch(Rule { mutant, kind, script, without, topic }: &Rule) -> Value {
    let (cites, says) = mutant.says.split_once(": ").unwrap_or(("", &mutant.says));
    let changes = mutant.changes.iter();
    let changes: Value = changes.map(|it| json!([it.file, it.find, it.replace])).collect();
    json!({
        "name": mutant.name, "number": mutant.number, "says": says, "changes": changes,
        "kind": kind.name(), "script": script, "without": without, "topic": topic,
        "cites": raftkv_record::rules::public_sources(cites),
    })
}

/// Returns the stories, and then all other scripts that have servers. The page runs them on demand.
fn scripts(root: &Path) -> Result<Vec<Value>, String> {
    let tests = root.join("tests");
    let mut paths: Vec<PathBuf> =
        STORIES.iter().map(|(_, name)| tests.join(name).with_extension("txt")).collect();
    for dir in ["stories", "scripts"] {
        let mut found = script::find(&tests.join(dir)).map_err(|e| format!("{dir}: {e}"))?;
        found.retain(|path| !paths.contains(path));
        paths.extend(found);
    }

    let mut scripts = Vec::new();
    for (at, path) in paths.iter().enumerate() {
        let text = fs::read_to_string(path).map_err(|e| format!("{}: {e}", path.display()))?;
        let text = script::without_outputs(&text);
        if text
            .lines()
            .any(|line| ["add-nodes", "group", "stores"].iter().any(|it| line.starts_with(it)))
        {
            scripts.push(json!({
                "name": path.strip_prefix(&tests).unwrap_or(path).with_extension("").to_str(),
                "title": live::title(path),
                "script": text.lines().collect::<Vec<_>>(),
                "isExtra": at >= STORIES.len(),
            }));
        }
    }
    Ok(scripts)
}
