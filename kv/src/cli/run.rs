//! Sets up logging, and passes the command line on to its subcommand.

use std::ffi::OsString;
use std::io::{self, Write};
use std::process::ExitCode;
use std::sync::atomic::Ordering;

use super::args::{CliCommand, Invocation, program};
use super::error::RunError;
use super::output::Console;
use crate::bench::{self, BenchError, BenchOptions};
use crate::client::waiting::IS_INTERRUPTED;
use crate::text::one_line;

/// Runs the program with this command line, which starts with the program's name.
#[must_use]
pub fn main(line: impl IntoIterator<Item: Into<OsString>>) -> ExitCode {
    match Invocation::parse(line) {
        Ok(invocation) => carry_out(invocation),
        Err(error) => error.exit(),
    }
}

#[must_use]
pub fn run(command: CliCommand) -> ExitCode {
    carry_out(command.into())
}

fn carry_out(invocation: Invocation) -> ExitCode {
    let mut errors = match Console::start("stderr", io::stderr()) {
        Ok(errors) => errors,
        Err(e) => {
            let _ = writeln!(io::stderr(), "raftkv: cannot start a thread: {e}");
            return ExitCode::FAILURE;
        }
    };
    errors.take_panics();
    super::logger::install(errors.clone(), invocation.command.log_level());
    for warning in &invocation.warnings {
        let _ = errors.write_all(format!("raftkv: warning: {}\n", one_line(warning)).as_bytes());
    }

    let usage = match &invocation.command {
        CliCommand::Ctl(ctl) => super::ctl_usage::after_mistake(&ctl.words).unwrap_or_default(),
        _ => String::new(),
    };
    let outcome = match invocation.command.clone() {
        CliCommand::Cluster(args) => super::cluster::run(&args, invocation),
        CliCommand::Server(args) => super::server::run(&args.data, invocation),
        CliCommand::Init(args) => super::init::run(&args.store),
        CliCommand::Ctl(ctl) => super::ctl::run(&ctl).map_err(RunError::Ctl),
        CliCommand::Cert(args) => super::cert::run(&args).map_err(RunError::Cert),
        CliCommand::Bench(options) => run_bench(&options).map_err(RunError::Bench),
        CliCommand::Backup(backup) => super::backup::run(&backup).map_err(RunError::Backup),
        CliCommand::Restore(args) => super::restore::restore(&args).map_err(RunError::Restore),
        CliCommand::Recover(args) => match &args.backup {
            Some(file) => super::salvage::run(&args, file).map_err(RunError::Restore),
            None => super::restore::recover(&args).map_err(RunError::Restore),
        },
        CliCommand::Generate(args) => {
            errors.finish();
            return super::generate::run(&args.dir, program());
        }
        CliCommand::Wal(args) => {
            errors.finish();
            return super::wal::run(&args);
        }
    };
    let code = match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            let text = one_line(&super::systemd::name_originals(&e.to_string()));
            // That advice is for Redis clients, and the usage replaces it.
            let text = text.trim_end_matches(". Try CTL HELP.");
            let _ = errors.write_all(format!("raftkv: {text}\n{usage}").as_bytes());
            ExitCode::from(e.exit_code())
        }
    };
    errors.finish();
    code
}

/// Runs the benchmark, which cleans up after Ctrl-C.
fn run_bench(options: &BenchOptions) -> Result<(), BenchError> {
    let stop = || IS_INTERRUPTED.store(true, Ordering::Relaxed);
    super::system::on_stop(stop).map_err(BenchError::System)?;
    bench::run(options)
}
