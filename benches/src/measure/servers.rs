//! `figures servers`: real servers of raftkv beside those of etcd, Redis or another build.
//!
//! `benches/peers` starts the servers, and is their client. With closed loops, each system is a side,
//! and they take turns. Open loops and outages run one cluster at a time.

use std::process::{Command, Stdio};

use crate::measure::against::{
    BASELINE, DIRECT, Side, arguments, default_secs, dir_argument, measure,
};
use crate::measure::builds::{build_server, peers_program};
use crate::measure::cells::check_rates;
use crate::measure::choices::OtherRaft;
use crate::measure::medium::IN_MEMORY;
use crate::measure::options::{FigureOptions, check_output};
use crate::measure::server_loads::{Axes, OUTAGES};
use crate::report::timeline;

const OURS: [&str; 2] = ["raftkv", DIRECT];

/// Starts three servers of each system, measures them with the same clients, and prints the results.
pub fn run(options: &FigureOptions) -> Result<(), String> {
    let others = other_systems(options)?;
    let selected = select(&others, options)?;
    check_output("--chart", options.chart.as_deref())?;

    let program = peers_program("etcd", options)?;
    let server = options.program.clone().map_or_else(build_server, Ok)?;
    let mut setting = vec![format!("--raftkv={}", server.display()), dir_argument(options)];
    setting.extend(options.baseline.iter().map(|it| format!("--baseline={}", it.display())));

    if options.rate.is_empty() && !options.outages {
        let side =
            |(name, filter)| Side { name, program: program.clone(), workload: "servers", filter };
        setting.extend(default_secs());
        let sides: Vec<_> = selected.into_iter().map(side).collect();
        let mut results = measure(&sides, &[setting], [&OURS, &others], options)?;
        results.caveat = options.has_logs_in_memory().then_some(IN_MEMORY);
        let tables = others.iter().map(|other| results.tables(&OURS, other));
        println!("{}", tables.collect::<Result<Vec<_>, _>>()?.join("\n\n"));
        return Ok(());
    }

    let filter: Vec<_> = selected.into_iter().flat_map(|(_, names)| names).collect();
    let rounds = options.rounds(if options.outages { 5 } else { 1 });
    let mut command = Command::new(program);
    command.args([
        "servers",
        &format!("--rounds={rounds}"),
        &format!("--filter={}", filter.join(",")),
    ]);
    command.args(setting).args(arguments()).stderr(Stdio::inherit());
    let output = command.output().map_err(|error| error.to_string())?;
    if !output.status.success() {
        return Err("the measurement failed".to_owned());
    }

    let printed = String::from_utf8_lossy(&output.stdout);
    if options.outages {
        println!("{}", printed.trim_end());
        return Ok(());
    }
    report_seconds(&printed, options)
}

/// Returns the systems to compare with. Fails if a comparison has none, or if one doesn't run.
fn other_systems(options: &FigureOptions) -> Result<Vec<&'static str>, String> {
    let mut others = Vec::new();
    if options.against == Some(OtherRaft::Etcd) {
        let advice = "Install etcd (Debian: `apt-get install etcd-server`; conda-forge: `etcd`), \
                      or use --etcd PATH";
        others.push(("etcd", &options.etcd, advice));
    }
    if let Some(redis) = &options.redis {
        others.push(("redis", redis, "Install Redis (Debian: `apt-get install redis-server`)"));
    }
    if let Some(baseline) = &options.baseline {
        others.push((BASELINE, baseline, "--baseline names another build of raftkv"));
    }
    let needs_others = options.rate.is_empty() && !options.outages;
    if (others.is_empty() && needs_others)
        || options.against.is_some_and(|it| it != OtherRaft::Etcd)
    {
        return Err("use --against etcd, --redis redis-server or both; with --rate or --outages, \
                    this also measures raftkv alone"
            .to_owned());
    }

    for (_, program, advice) in &others {
        if !Command::new(program).arg("--version").output().is_ok_and(|out| out.status.success()) {
            return Err(format!("can't run {}. {advice}", program.display()));
        }
    }
    Ok(others.into_iter().map(|(name, ..)| name).collect())
}

/// Returns each system that has selected cells, with their names. Fails if the filter is wrong, or
/// leaves a comparison nothing to compare.
fn select<'a>(
    others: &[&'a str],
    options: &FigureOptions,
) -> Result<Vec<(&'a str, Vec<String>)>, String> {
    let axes = Axes {
        payloads: options.payloads(&[]),
        clients: options.clients(&[]),
        batches: options.batches(&[]),
        rates: options.rate.clone(),
        keys: options.given_keys(),
    };
    let has_depth = |depth: &usize| axes.loads(true).iter().any(|load| load.depth == *depth);
    for depth in axes.batches.iter().filter(|depth| axes.rates.is_empty() && !has_depth(depth)) {
        eprintln!("warning: --batch {depth} has no effect, since it divides none of --clients");
    }

    let loads = |system: &str| match (options.outages, system) {
        // The route of the log doesn't matter for those.
        (true, DIRECT) => Vec::new(),
        (true, _) => OUTAGES.map(str::to_owned).to_vec(),
        (false, _) => axes.loads(system != "etcd").iter().map(ToString::to_string).collect(),
    };
    let name = |system: &str, load: &str| format!("servers/{system}/{load}");
    let names = |system: &str| Vec::from_iter(loads(system).iter().map(|load| name(system, load)));
    let systems = || OURS.iter().chain(others).copied();
    options.check_filter(&Vec::from_iter(systems().flat_map(names)))?;

    for other in others.iter().filter(|_| axes.rates.is_empty() && !options.outages) {
        let wants = |system: &str, load: &str| options.wants(&name(system, load));
        let is_common = |load: &String| wants(other, load) && OURS.iter().any(|it| wants(it, load));
        if !loads(other).iter().any(is_common) {
            return Err(format!("with this --filter, raftkv and {other} have no load in common"));
        }
    }

    let wanted =
        |system| (system, Vec::from_iter(names(system).into_iter().filter(|it| options.wants(it))));
    Ok(systems().map(wanted).filter(|(_, names)| !names.is_empty()).collect())
}

/// Prints the tables of runs at a fixed rate, and draws their chart if one is wanted.
fn report_seconds(printed: &str, options: &FigureOptions) -> Result<(), String> {
    let runs = timeline::runs(printed);
    if runs.is_empty() {
        return Err("nothing was measured".to_owned());
    }

    let mut tables = timeline::tables(&runs);
    tables.extend(options.has_logs_in_memory().then(|| format!("\nAll sides had {IN_MEMORY}.")));
    println!("{tables}");
    if let Some(path) = &options.chart {
        let written = std::fs::write(path, timeline::chart(&runs));
        written.map_err(|error| format!("{}: {error}", path.display()))?;
    }
    check_rates(timeline::missed(&runs).map(|run| run.name.clone()))
}
