//! Comparisons with other implementations: `figures core --against raft-rs`.
//!
//! `benches/peers` contains the same workloads for other implementations. It isn't part of the
//! workspace, so they never become dependencies of this project. The implementations are measured
//! in turn, with the same options and on the same disk.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::options::FigureOptions;

/// Our variant of `e2e` that doesn't wait for the disk.
pub(crate) const UNSYNCED: &str = "raftkv-unsynced";
/// Our variant of `e2e` that bypasses the page cache.
pub(crate) const DIRECT: &str = "raftkv-direct";

/// The library to compare with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum OtherRaft {
    /// TiKV's raft-rs; `e2e` uses it with a minimal log
    RaftRs,
    /// raft-rs with TiKV's log, raft-engine, for `e2e`
    RaftEngine,
    /// openraft, for `e2e` without syncs
    Openraft,
    /// etcd, for `servers`
    Etcd,
}

impl OtherRaft {
    /// The corresponding workload in `benches/peers`, the feature it needs, and the prefix
    /// of its results.
    fn workload(self, ours: &str) -> Option<[&'static str; 3]> {
        match (self, ours) {
            (OtherRaft::RaftRs, "core") => Some(["core", "raftrs", "raft-rs"]),
            (OtherRaft::RaftRs, "e2e") => Some(["e2e", "engine", "raft-rs+floor"]),
            (OtherRaft::RaftEngine, "e2e") => Some(["e2e", "engine", "raft-rs+raft-engine"]),
            (OtherRaft::Openraft, "e2e") => Some(["openraft", "openraft", "2threads"]),
            _ => None,
        }
    }

    /// Returns our subjects with the same workload.
    fn counterparts(self, workload: &str) -> &'static [&'static str] {
        match (self, workload) {
            (OtherRaft::Openraft, _) => &[UNSYNCED],
            (_, "e2e") => &["raftkv", DIRECT],
            _ => &["raftkv"],
        }
    }
}

/// For one implementation, by cell and metric.
type Results = BTreeMap<(String, String), BTreeMap<String, Vec<f64>>>;

/// The variants of other implementations.
const VARIANTS: [(&str, &str); 8] = [
    ("raft-rs", "one call per entry, with its MemStorage"),
    ("raft-rs-many", "one message with all entries of a round"),
    ("raft-rs-many-lean", "the same, with a storage that takes entries without cloning them"),
    ("raft-rs-tikv", "like raft-rs, with TiKV's limit on the size of messages"),
    ("raft-rs+floor", "raft-rs with a preallocated file and one fdatasync per batch"),
    ("raft-rs+raft-engine", "raft-rs with TiKV's log"),
    ("2threads", "openraft on two threads, with its log in memory. Ours is in a file, NOT SYNCED"),
    ("etcd", "three servers, which sync each write as by default"),
];

/// Runs this process's measurement and its counterpart in turn, and returns a table of the medians.
/// Fails if the other implementation doesn't have this workload, or can't be built.
pub fn run(peer: OtherRaft, options: &FigureOptions) -> Result<String, String> {
    let subcommand = std::env::args().nth(1).unwrap_or_default();
    let [theirs, feature, subject] = peer.workload(&subcommand).ok_or_else(|| {
        format!(
            "{subcommand} can't be compared with this implementation. Use core with raft-rs, e2e with \
             raft-rs, raft-engine or openraft, or servers with etcd"
        )
    })?;
    if !options.filter.is_empty() {
        return Err(
            "select the cells to compare with --payload, --batch or --clients instead of --filter"
                .to_owned(),
        );
    }
    let program = build(feature)?;
    let own = std::env::current_exe().map_err(|e| e.to_string())?;
    let rounds = options.rounds(3);
    let arguments = arguments();
    let counterparts = peer.counterparts(&subcommand);

    // Each subject has a process to itself, which skips all others.
    let ours = counterparts.iter().map(|name| (&own, &subcommand[..], format!("/{name}/")));
    let mut sides: Vec<_> = ours.chain([(&program, theirs, format!("/{subject}"))]).collect();
    let mut results = Results::new();
    for round in 1..=rounds {
        eprintln!("round {round} of {rounds}");
        for (program, what, filter) in &sides {
            let mut command = Command::new(program);
            command.arg(what).args(["--rounds", "1", "--no-range", "--filter", filter]);
            command.args(&arguments);
            let output = command.output().map_err(|e| format!("{}: {e}", program.display()))?;
            if !output.status.success() {
                return Err(String::from_utf8_lossy(&output.stderr).into_owned());
            }
            collect(&String::from_utf8_lossy(&output.stdout), &mut results);
        }
        sides.rotate_left(1);
    }

    let tables = counterparts.iter().map(|own| table(&results, &results, own, subject));
    Ok(tables.collect::<Result<Vec<_>, _>>()?.join("\n\n"))
}

/// Starts three servers of raftkv and three of etcd, and measures them in turn with the same
/// clients. Returns a table of the medians.
pub fn servers(options: &FigureOptions) -> Result<String, String> {
    if options.against != Some(OtherRaft::Etcd) {
        return Err("add --against etcd; `raftkv bench` measures raftkv alone".to_owned());
    }
    if !Command::new(&options.etcd).arg("--version").output().is_ok_and(|out| out.status.success())
    {
        return Err(format!(
            "can't run {}. Install etcd (Debian: `apt-get install etcd-server`; conda-forge: `etcd`), or \
             use --etcd PATH",
            options.etcd.display()
        ));
    }
    let client = build("etcd")?;
    let server = build_server()?;
    let mut command = Command::new(client);
    command.arg("servers").arg("--raftkv").arg(server).arg("--no-range");
    command.args(["--rounds", &options.rounds(3).to_string()]).args(arguments());
    let output = command.stderr(Stdio::inherit()).output().map_err(|e| e.to_string())?;
    if !output.status.success() {
        return Err("the measurement failed".to_owned());
    }
    let mut results = Results::new();
    collect(&String::from_utf8_lossy(&output.stdout), &mut results);
    table(&results, &results, "raftkv", "etcd")
}

/// The options of this process. They apply to both sides.
fn arguments() -> Vec<String> {
    let mut own = std::env::args().skip(2);
    let mut options = Vec::new();
    while let Some(option) = own.next() {
        match option.as_str() {
            "--against" | "--rounds" => _ = own.next(),
            _ if option.starts_with("--against=") || option.starts_with("--rounds=") => {}
            _ => options.push(option),
        }
    }
    options
}

/// The target directory of the workspace.
fn target() -> PathBuf {
    let default = || Path::new(env!("CARGO_MANIFEST_DIR")).join("../target");
    std::env::var_os("CARGO_TARGET_DIR").map_or_else(default, PathBuf::from)
}

/// Builds `raftkv`, and returns its path.
pub(crate) fn build_server() -> Result<PathBuf, String> {
    let mut cargo = Command::new("cargo");
    cargo.args(["build", "--release", "--package", "kv", "--bin", "raftkv"]);
    cargo.arg("--manifest-path").arg(concat!(env!("CARGO_MANIFEST_DIR"), "/../Cargo.toml"));
    if !cargo.status().is_ok_and(|status| status.success()) {
        return Err("the server does not build".to_owned());
    }
    Ok(target().join("release/raftkv"))
}

/// Builds the other implementation, and returns the path of its program.
fn build(feature: &str) -> Result<PathBuf, String> {
    let target = target().join("peers");
    let mut cargo = Command::new("cargo");
    cargo.args(["build", "--release", "--locked", "--no-default-features", "--features", feature]);
    cargo.arg("--manifest-path").arg(concat!(env!("CARGO_MANIFEST_DIR"), "/peers/Cargo.toml"));
    cargo.arg("--target-dir").arg(&target);
    eprintln!("building the other side, which takes some minutes the first time");
    match cargo.status() {
        Ok(status) if status.success() => Ok(target.join("release/peers")),
        Ok(_) => Err("benches/peers does not build; raft-engine needs cmake".to_owned()),
        Err(error) => Err(format!("cargo: {error}")),
    }
}

/// In entries or writes per second.
const RATE: &str = "per_s";

/// Parses lines with a name, metric, value and unit, separated by tabs.
fn collect(text: &str, to: &mut Results) {
    for line in text.lines() {
        let [name, metric, value, _] = line.split('\t').collect::<Vec<_>>()[..] else { continue };
        let mut parts = name.splitn(3, '/').skip(1);
        if let (Some(subject), Some(cell), Ok(value)) = (parts.next(), parts.next(), value.parse())
        {
            // Like ours, Openraft's clients propose entries one at a time.
            let cell =
                cell.strip_suffix("/b1").filter(|_| name.starts_with("openraft/")).unwrap_or(cell);
            let metric = if metric.ends_with("_per_s") { RATE } else { metric };
            let of_cell = to.entry((cell.to_owned(), metric.to_owned())).or_default();
            of_cell.entry(subject.to_owned()).or_default().push(value);
        }
    }
}

fn median(values: &[f64]) -> f64 {
    let mut values = values.to_vec();
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// Compares each cell with the best result of the other implementation.
fn table(ours: &Results, peers: &Results, own: &str, subject: &str) -> Result<String, String> {
    let mut text = format!("{:<18} {own:>22} {:>12}  times  its variant", "cell", "peer");
    let mut variants = BTreeSet::new();
    for (key @ (cell, metric), subjects) in ours {
        let is_rate = metric == RATE;
        let unit = match metric.as_str() {
            RATE => "a second",
            "p99" => "p99 in us",
            "server_cpu" => "CPU in us",
            _ => continue,
        };
        let (Some(mine), Some(others)) = (subjects.get(own), peers.get(key)) else { continue };
        let others = others.iter().filter(|(name, _)| name.starts_with(subject));
        let others = others.map(|(name, values)| (median(values), name));
        let best = if is_rate {
            others.max_by(|a, b| a.0.total_cmp(&b.0))
        } else {
            others.min_by(|a, b| a.0.total_cmp(&b.0))
        };
        let Some((theirs, name)) = best else { continue };
        let mine = median(mine);
        let ratio = if is_rate { mine / theirs } else { theirs / mine };
        variants.insert(name);
        // Writing to a string always works.
        let _ =
            write!(text, "\n{cell:<18} {unit:>9} {mine:>12.0} {theirs:>12.0} {ratio:>6.2}  {name}");
    }
    if variants.is_empty() {
        return Err(format!("{own} and {subject} have no cell in common; try without options"));
    }
    text += "\n\nEach cell has the peer's best variant. benches/peers/src has all settings.";
    for (name, what) in VARIANTS.iter().filter(|(name, _)| variants.iter().any(|v| *v == name)) {
        let _ = write!(text, "\n  {name}: {what}");
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_best_of_the_peer_counts() {
        let (mut ours, mut peers) = (Results::new(), Results::new());
        collect(
            "core/raftkv/n3/p1/b1\tentries_per_s\t600\t1/s\ncore/raftkv/n3/p1/b1\tp99\t10\tus",
            &mut ours,
        );
        for (name, rate, p99) in [("x", 100, 30), ("x-lean", 300, 40), ("floor", 900, 1)] {
            let text = format!(
                "core/{name}/n3/p1/b1\tentries_per_s\t{rate}\t1/s\ncore/{name}/n3/p1/b1\tp99\t{p99}\tus"
            );
            collect(&text, &mut peers);
        }
        table(&ours, &peers, "missing", "x").expect_err("an empty table is an error");
        let table = table(&ours, &peers, "raftkv", "x").expect("a common cell");
        assert!(table.contains("2.00  x-lean") && table.contains("3.00  x\n"), "{table}");
    }
}
