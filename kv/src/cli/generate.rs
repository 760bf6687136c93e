//! `raftkv generate` derives manual pages and shell completions from the command line's definition.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Command;
use clap_complete::{Generator, Shell};

#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct GenerateArgs {
    /// Directory for the files, created if it doesn't exist
    #[arg(value_name = "DIR")]
    pub dir: PathBuf,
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
