//! Prints measurements, to be compared with other implementations: `figures SUBCOMMAND [OPTIONS]`.
//! The library describes the output.

use std::process::ExitCode;

use benches::compare::{CompareOptions, compare};
use benches::effects::used_options;
use benches::limits::check_limits;
use benches::options::{FigureOptions, What};
use benches::sides::begin_side;
use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{CommandFactory, FromArgMatches, Parser};

/// Prints measurements, one per line, as tab-separated name, metric, value and unit.
// Later measurements are listed here, since `What` can't get new variants.
#[derive(Debug, Parser)]
#[command(name = "figures")]
#[allow(clippy::large_enum_variant, reason = "there is only one value")]
enum Measurement {
    #[command(flatten)]
    Listed(What),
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
    /// Tell whether the working tree is faster or slower than a commit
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
    /// Exits with code 1 if a benchmark is slower, with 2 after an error, and otherwise with 0. If
    /// this tool or the core doesn't compile, Cargo exits with 101.
    #[command(bin_name = "cargo compare")]
    Compare(CompareOptions),
}

fn main() -> ExitCode {
    begin_side();
    // If the arguments are invalid, this prints the usage and exits with code 2.
    let measurement = Measurement::parse();
    if !matches!(measurement, Measurement::Compare(_)) {
        if let Err(why) = check_options() {
            eprintln!("error: {why}");
            return ExitCode::FAILURE;
        }
        benches::cells::warn_if_busy();
    }

    let outcome = match measurement {
        Measurement::Compare(options) => return compare(&options),
        Measurement::Listed(what) => run(&what),
        #[cfg(feature = "store")]
        Measurement::Regions(options) => benches::store::regions::run(&options),
        #[cfg(feature = "store")]
        Measurement::Scripts(options) => benches::store::scripts::run(&options),
        #[cfg(feature = "store")]
        Measurement::Stages(options) => benches::store::stages::stages(&options),
        #[cfg(feature = "store")]
        Measurement::Overload(options) => benches::store::overload::overload(&options),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("error: {why}");
            ExitCode::FAILURE
        }
    }
}

/// All measurements share their options. Reports those that have no effect on this one, and
/// fails if another is out of range.
fn check_options() -> Result<(), String> {
    let matches = Measurement::command().get_matches();
    let Some((name, given)) = matches.subcommand() else { return Ok(()) };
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
    check_limits(name, &options)
}

fn run(what: &What) -> Result<(), String> {
    let options = what.options();
    match what {
        What::Servers(_) => {
            #[cfg(feature = "store")]
            benches::store::routes::routes_in(&options.dir);
            println!("{}", benches::against::servers(options)?);
        }
        #[cfg(feature = "store")]
        What::Store(benches::store::StoreWorkload::E2e(_)) => {
            benches::store::e2e::try_run(options)?
        }
        _ if let Some(peer) = options.against => {
            println!("{}", benches::against::run(peer, options)?);
        }
        What::Core(_) => benches::core::run(options),
        What::CoreFixed(_) => benches::core::run_fixed(options),
        What::Idle(_) => benches::idle::run(options),
        What::Memory(_) => return benches::memory::run(options),
        #[cfg(feature = "store")]
        What::Store(workload) => benches::store::run(workload),
    }
    Ok(())
}
