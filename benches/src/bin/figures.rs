//! Prints measurements, to be compared with other implementations: `figures SUBCOMMAND [OPTIONS]`.
//! The library describes the output.

use std::process::ExitCode;

use benches::compare::{CompareOptions, compare};
use benches::effects::used_options;
use benches::limits::check_limits;
use benches::options::{CLUSTER_VARIABLES, FigureOptions};
use benches::sides::begin_side;
#[cfg(feature = "store")]
use benches::store;
use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{CommandFactory, FromArgMatches, Parser};

/// Prints measurements, one per line, as tab-separated name, metric, value and unit.
#[derive(Debug, Parser)]
#[command(name = "figures")]
#[allow(clippy::large_enum_variant, reason = "there is only one value")]
enum Measurement {
    /// Propose, replicate and commit entries in a single thread, without disk or network
    Core(FigureOptions),
    /// Like `core`, with a fixed number of entries. For use with an instruction counter
    ///
    /// Run it under `valgrind --tool=callgrind` with two values of --entries, and take the difference.
    CoreFixed(FigureOptions),
    /// Bytes per idle node.
    Memory(FigureOptions),
    /// SET and GET with 256 clients, on three servers of raftkv and of others. Needs `--against etcd`, `--redis PROGRAM`, `--rate` or `--outages`
    ///
    /// The clients talk to the leader, and a repetition starts again if the leader has changed. Redis
    /// gets the same client and the same pipelines (--batch) as raftkv. Each repetition starts new clusters.
    ///
    /// With --rate, a new cluster gets SETs at equal distances, for --secs (60 by default) and until each
    /// server has completed two checkpoints. It stops waiting for those after 15 minutes.
    Servers(FigureOptions),
    /// Appends to the log, synced and not.
    #[cfg(feature = "store")]
    Wal(FigureOptions),
    /// Three stores in one process, each with a synced log
    ///
    /// `raftkv` uses mapped appends, like a server. `raftkv-direct` and `raftkv-written` take the
    /// other routes. `raftkv-unsynced` never syncs, and only runs with `--filter unsynced`.
    ///
    /// Each cluster is warmed up until it reuses its log files. openraft's raft-log never reuses a
    /// file, and is warmed up with 32 MiB. The row for new logs (/new) is measured before that, with
    /// 64 writes in flight if that is one of the loads, and otherwise with the first load.
    #[cfg(feature = "store")]
    E2e(FigureOptions),
    /// Theoretical minimum for `e2e`, i.e. syncs and thread switches without any stores
    #[cfg(feature = "store")]
    Floor(FigureOptions),
    /// Clusters with many regions: capacity, throughput, transactions, growth and idle cost
    #[cfg(feature = "store")]
    Regions(FigureOptions),
    /// Clients that increment one key through three stores, by INCR and by a script
    #[cfg(feature = "store")]
    Scripts(FigureOptions),
    /// Where the time of a write goes on the leader, for the disks, round trips and loads of `e2e`
    #[cfg(feature = "store")]
    Stages(FigureOptions),
    /// Embedded replicas that get twice and ten times the commands that they can apply
    ///
    /// Applying a command takes 10 ms, and a request times out after 2 s. The metrics that begin
    /// with `steady` cover the last third of --secs, which is 60 by default.
    #[cfg(feature = "store")]
    Overload(FigureOptions),
    /// Tell whether the working tree is faster or slower than a commit, or what it costs
    ///
    /// The commit is built in target/compare, with the dependencies that are already compiled. The
    /// last four such builds are kept. Each side runs its own version of the benchmarks.
    ///
    /// Both sides get the working tree's profiles, Cargo configuration and RUSTFLAGS. To compare two
    /// such settings, build each with --no-run, copy the programs, and pass them as --old and --new.
    ///
    /// The sides alternate every 4 to 40 ms in random order, and the waiting side is suspended. Each
    /// repetition starts new processes. The CPU time is that of the whole process, so for
    /// core/propose, it includes the commits that aren't timed.
    ///
    /// `cargo compare COMMIT cost` prints what requests cost in the simulators of both sides. Those
    /// figures are exact, also on a busy machine, but leave out CPU time.
    ///
    /// `cargo compare COMMIT sim` runs the simulators of both sides on the same seeds instead, and
    /// tells whether clients are served worse in any kind of lasting trouble.
    ///
    /// Exits with code 1 if anything is slower or worse, with 2 after an error, and otherwise with 0.
    /// If this tool or the core doesn't compile, Cargo exits with 101.
    #[command(bin_name = "cargo compare")]
    Compare(CompareOptions),
}

fn main() -> ExitCode {
    begin_side();
    // If the arguments are invalid, this prints the usage and exits with code 2.
    let measurement = Measurement::parse();
    if let Measurement::Compare(options) = &measurement {
        let matches = Measurement::command().get_matches();
        return compare(options, matches.subcommand().expect("it was parsed").1);
    }

    let outcome = check_options().and_then(|options| {
        benches::cells::warn_if_busy();
        run(&measurement, &options)
    });
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("error: {why}");
            ExitCode::FAILURE
        }
    }
}

/// All measurements share their options. Reports those that have no effect on this one, and
/// fails if another is out of range. Otherwise, returns them.
fn check_options() -> Result<FigureOptions, String> {
    let matches = Measurement::command().get_matches();
    let (name, given) = matches.subcommand().expect("it was parsed");
    let options = FigureOptions::from_arg_matches(given).expect("they were parsed before");
    let used = used_options(name, &options);

    let command = Measurement::command();
    for argument in command.find_subcommand(name).expect("it was parsed").get_arguments() {
        let Some(option) = argument.get_long().filter(|it| !used.contains(it)) else { continue };
        if given.value_source(argument.get_id().as_str()) != Some(ValueSource::CommandLine) {
            continue;
        }

        if ["disk", "rate", "chart"].contains(&option) {
            let servers = if option == "disk" { "" } else { ", and to servers with --rate" };
            let why = format!("--{option} only applies to e2e and stages{servers}");
            Measurement::command().error(ErrorKind::ArgumentConflict, why).exit();
        }
        eprintln!("warning: --{option} has no effect on this run of `figures {name}`");
    }
    for (variable, option) in CLUSTER_VARIABLES {
        if std::env::var_os(variable).is_some() {
            eprintln!(
                "warning: {variable} has no effect on `figures`; e2e and stages take {option}"
            );
        }
    }
    check_limits(name, &options).map(|()| options)
}

fn run(measurement: &Measurement, options: &FigureOptions) -> Result<(), String> {
    match measurement {
        Measurement::Compare(_) => unreachable!("it has its own exit codes"),
        Measurement::Servers(_) => {
            #[cfg(feature = "store")]
            store::routes::routes_in(&options.dir);
            benches::servers::run(options)?;
        }
        #[cfg(feature = "store")]
        Measurement::E2e(_) => store::e2e::try_run(options)?,
        #[cfg(feature = "store")]
        Measurement::Regions(_) => store::regions::run(options)?,
        #[cfg(feature = "store")]
        Measurement::Scripts(_) => store::scripts::run(options)?,
        #[cfg(feature = "store")]
        Measurement::Stages(_) => store::stages::stages(options)?,
        #[cfg(feature = "store")]
        Measurement::Overload(_) => store::overload::overload(options)?,
        _ if let Some(peer) = options.against => benches::against::run(peer, options)?,
        Measurement::Core(_) => benches::core::run(options)?,
        Measurement::CoreFixed(_) => benches::core::run_fixed(options),
        Measurement::Memory(_) => benches::memory::run(options)?,
        #[cfg(feature = "store")]
        Measurement::Wal(_) => on_disk(options, store::wal::run)?,
        #[cfg(feature = "store")]
        Measurement::Floor(_) => on_disk(options, store::floor::run)?,
    }
    Ok(())
}

/// Warns of the routes that don't work in the directory, and then measures.
#[cfg(feature = "store")]
fn on_disk(
    options: &FigureOptions,
    measure: fn(&FigureOptions) -> Result<(), String>,
) -> Result<(), String> {
    store::routes::routes_in(&options.dir);
    measure(options)
}
