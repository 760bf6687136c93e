//! Prints measurements, to be compared with other implementations: `figures SUBCOMMAND [OPTIONS]`.
//! The library describes the output.

use std::process::ExitCode;

use benches::options::{FiguresCli, What};
use clap::Parser;

fn main() -> ExitCode {
    // If the arguments are invalid, this prints the usage and exits with code 2.
    match run(&FiguresCli::parse().what) {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("error: {why}");
            ExitCode::FAILURE
        }
    }
}

fn run(what: &What) -> Result<(), String> {
    benches::cells::warn_if_busy();
    let options = what.options();
    match what {
        What::Servers(_) => println!("{}", benches::against::servers(options)?),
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
