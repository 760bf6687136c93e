//! Prints measurements, to be compared with other implementations: `figures SUBCOMMAND [OPTIONS]`.
//! The library describes the output.

use std::process::ExitCode;

use benches::options::What;
use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{CommandFactory, Parser};

/// Prints measurements, one per line, as tab-separated name, metric, value and unit.
// Later measurements are listed here, since `What` can't get new variants.
#[derive(Debug, Parser)]
#[command(name = "figures")]
enum Measurement {
    #[command(flatten)]
    Listed(What),
    /// Clusters with many regions: capacity, throughput, transactions, growth and idle cost
    #[cfg(feature = "store")]
    Regions(benches::options::FigureOptions),
    /// Clients that increment one key through three stores, by INCR and by a script
    #[cfg(feature = "store")]
    Scripts(benches::options::FigureOptions),
}

fn main() -> ExitCode {
    // If the arguments are invalid, this prints the usage and exits with code 2.
    let measurement = Measurement::parse();
    refuse_options_of_e2e();
    benches::cells::warn_if_busy();

    let outcome = match measurement {
        Measurement::Listed(what) => run(&what),
        #[cfg(feature = "store")]
        Measurement::Regions(options) => benches::store::regions::run(&options),
        #[cfg(feature = "store")]
        Measurement::Scripts(options) => benches::store::scripts::run(&options),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("error: {why}");
            ExitCode::FAILURE
        }
    }
}

/// All measurements share their options, but these would have no effect on the others.
fn refuse_options_of_e2e() {
    let matches = Measurement::command().get_matches();
    let Some((name, given)) = matches.subcommand() else { return };
    for option in ["disk", "rate", "chart"] {
        if name != "e2e" && given.value_source(option) == Some(ValueSource::CommandLine) {
            let why = format!("--{option} only applies to e2e");
            Measurement::command().error(ErrorKind::ArgumentConflict, why).exit();
        }
    }
}

fn run(what: &What) -> Result<(), String> {
    let options = what.options();
    match what {
        What::Servers(_) => println!("{}", benches::against::servers(options)?),
        #[cfg(feature = "store")]
        What::Store(benches::store::StoreWorkload::E2e(_)) => benches::internal::e2e(options)?,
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
