//! Comparisons with other implementations: `figures core --against raft-rs`.
//!
//! `benches/peers` contains the same workloads for other implementations. It isn't part of the
//! workspace, so they never become dependencies of this project. The implementations are measured
//! in turn, with the same options and on the same disk.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use crate::measure::builds::{build_server, peers_program};
pub use crate::measure::choices::OtherRaft;
use crate::measure::options::FigureOptions;
use crate::report::chart;
use crate::report::table::Results;

/// Our variant of `e2e` that doesn't wait for the disk.
pub(crate) const UNSYNCED: &str = "raftkv-unsynced";
/// Our variant of `e2e` that bypasses the page cache.
pub(crate) const DIRECT: &str = "raftkv-direct";

/// The subject `raftkv` of another build.
const BASELINE: &str = "baseline";

impl OtherRaft {
    /// The corresponding workload in `benches/peers`, the feature it needs, and the prefix
    /// of its results.
    fn workload(self, ours: &str, synced: bool) -> Option<[&'static str; 3]> {
        match (self, ours) {
            (OtherRaft::RaftRs, "core") => Some(["core", "raftrs", "raft-rs"]),
            (OtherRaft::RaftRs, "e2e") => Some(["e2e", "engine", "raft-rs+floor"]),
            (OtherRaft::RaftEngine, "e2e") => Some(["e2e", "engine", "raft-rs+raft-engine"]),
            (OtherRaft::Openraft, "e2e") if synced => {
                Some(["openraft", "openraft", "openraft+raft-log"])
            }
            (OtherRaft::Openraft, "e2e") => Some(["openraft", "openraft", "openraft+memory"]),
            _ => None,
        }
    }

    /// Returns our subjects with the same workload.
    fn counterparts(self, workload: &str, synced: bool) -> &'static [&'static str] {
        match (self, workload) {
            (OtherRaft::Openraft, _) if !synced => &[UNSYNCED],
            (_, "e2e") => &["raftkv", DIRECT],
            _ => &["raftkv"],
        }
    }
}

/// Runs this process's measurement and its counterpart in turn, and returns tables of the medians.
/// Fails if the other implementation doesn't have this workload, or can't be built.
pub fn run(peer: OtherRaft, options: &FigureOptions) -> Result<String, String> {
    compare(Some(peer), options)
}

/// A process that measures one of our subjects, or all variants of a peer.
struct Side<'a> {
    name: &'a str,
    program: PathBuf,
    workload: &'a str,
    filter: String,
}

/// Like [`run`], and also compares with the sides that `--chart` and `--baseline` add to `e2e`.
pub(crate) fn compare(peer: Option<OtherRaft>, options: &FigureOptions) -> Result<String, String> {
    let subcommand = std::env::args().nth(1).unwrap_or_default();
    let (peers, synced) = match options.chart {
        Some(_) => (vec![OtherRaft::RaftEngine, OtherRaft::Openraft], true),
        None => (Vec::from_iter(peer), options.synced),
    };
    let workloads: Option<Vec<_>> =
        peers.iter().map(|it| it.workload(&subcommand, synced)).collect();
    let workloads = workloads.ok_or_else(|| {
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
    if let Some(path) = &options.chart
        && (path.is_dir() || !path.with_file_name(".").is_dir())
    {
        return Err(format!(
            "--chart {}: expected a file in an existing directory",
            path.display()
        ));
    }

    let own = std::env::current_exe().map_err(|e| e.to_string())?;
    let ours = peer.map_or(&["raftkv"][..], |peer| peer.counterparts(&subcommand, synced));
    let our_side = |name| Side {
        name,
        program: own.clone(),
        workload: &subcommand,
        filter: format!("/{name}/"),
    };
    let mut sides: Vec<_> = ours.iter().copied().map(our_side).collect();
    let features: Vec<_> = workloads.iter().map(|[_, feature, _]| *feature).collect();
    if !features.is_empty() {
        let program = peers_program(&features.join(","), options)?;
        for [workload, _, name] in workloads {
            sides.push(Side {
                name,
                program: program.clone(),
                workload,
                filter: format!("/{name}"),
            });
        }
    }
    if let Some(program) = options.baseline.clone().filter(|_| subcommand == "e2e") {
        sides.push(Side { name: BASELINE, program, ..our_side("raftkv") });
    }

    let names: Vec<_> = sides.iter().map(|side| side.name).collect();
    let results = alternate(sides, options)?;
    let tables = names[ours.len()..].iter().map(|other| results.tables(ours, other));
    let tables = tables.collect::<Result<Vec<_>, _>>()?.join("\n\n");
    if let Some(path) = &options.chart {
        let written =
            std::fs::write(path, chart::chart(&results, &names[..ours.len() + peers.len()]));
        written.map_err(|error| format!("{}: {error}\n\n{tables}", path.display()))?;
    }
    Ok(tables)
}

/// Measures all rounds. The sides take turns for each disk and round trip, so their figures for a
/// cell are only seconds apart.
fn alternate(mut sides: Vec<Side<'_>>, options: &FigureOptions) -> Result<Results, String> {
    let rounds = options.rounds(3);
    let mut results = Results::default();
    for round in 1..=rounds {
        eprintln!("round {round} of {rounds}");
        for disks in &options.disk {
            for round_trip in options.round_trips() {
                for Side { name, program, workload, filter } in &sides {
                    let mut command = Command::new(program);
                    command.args([*workload, "--rounds", "1", "--no-range", "--filter", filter]);
                    command.arg(format!("--round-trip={round_trip}"));
                    command.args((*workload != "core").then(|| format!("--disk={disks}")));
                    command.args(arguments());
                    // A baseline calls itself raftkv, too.
                    results.add(&measure(command)?.replace("/raftkv/", &format!("/{name}/")));
                }
            }
        }
        sides.rotate_left(1);
    }
    Ok(results)
}

/// Runs one side, and returns its output. If it fails, the error has its messages.
fn measure(mut command: Command) -> Result<String, String> {
    let output = command.output();
    let output = output.map_err(|e| format!("{}: {e}", command.get_program().display()))?;
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).into_owned());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Starts three servers of raftkv and three of etcd, and measures them in turn with the same
/// clients. Returns tables of the medians.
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
    let client = peers_program("etcd", options)?;
    let server = build_server()?;
    let mut command = Command::new(client);
    command.arg("servers").arg("--raftkv").arg(server).arg("--each-round");
    command.args(["--rounds", &options.rounds(3).to_string()]).args(arguments());
    let output = command.stderr(Stdio::inherit()).output().map_err(|e| e.to_string())?;
    if !output.status.success() {
        return Err("the measurement failed".to_owned());
    }
    let mut results = Results::default();
    results.add(&String::from_utf8_lossy(&output.stdout));
    results.tables(&["raftkv"], "etcd")
}

/// The options of this process that apply to both sides as they are.
fn arguments() -> Vec<String> {
    let replaced = ["--against", "--baseline", "--chart", "--disk", "--rounds", "--round-trip"];
    let is_replaced = |name: &str| replaced.contains(&name);
    let mut own = std::env::args().skip(2);
    let mut options = Vec::new();
    while let Some(option) = own.next() {
        if is_replaced(&option) {
            own.next();
        } else if !option.split_once('=').is_some_and(|(name, _)| is_replaced(name)) {
            options.push(option);
        }
    }
    options
}
