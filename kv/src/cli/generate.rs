//! `raftkv generate` derives manual pages and shell completions from the command line's definition.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Arg, Command, value_parser};
use clap_complete::{Generator, Shell};

const NAME: &str = "generate";

/// Describes the subcommand. It can't be a variant of the exhaustive [`super::CliCommand`].
pub(super) fn command() -> Command {
    let dir = Arg::new("dir").value_name("DIR").required(true).value_parser(value_parser!(PathBuf));
    Command::new(NAME)
        .about("Write the manual pages, and completions for bash, fish and zsh")
        .arg(dir.help("Directory for the files, created if it doesn't exist"))
}

/// Returns the directory if the line is a valid call of this subcommand.
pub(super) fn parse(program: Command, line: &[OsString]) -> Option<PathBuf> {
    let matches = super::variables::conceal(program).try_get_matches_from(line).ok()?;
    matches.subcommand_matches(NAME)?.get_one("dir").cloned()
}

pub(super) fn run(dir: &Path, program: Command) -> ExitCode {
    match write_files(dir, program) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            super::output::remark(&format!("raftkv: {}: {error}", dir.display()));
            ExitCode::FAILURE
        }
    }
}

fn write_files(dir: &Path, mut program: Command) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    clap_mangen::generate_to(program.clone(), dir)?;

    for shell in [Shell::Bash, Shell::Fish, Shell::Zsh] {
        // The generator panics if a write fails, so it only gets a buffer.
        let mut script = Vec::new();
        clap_complete::generate(shell, &mut program, "raftkv", &mut script);
        fs::write(dir.join(shell.file_name("raftkv")), script)?;
    }
    Ok(())
}
