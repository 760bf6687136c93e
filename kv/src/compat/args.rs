//! The command line of release 5934fe6.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};

use crate::cli::CliCommand;

const READMIT: &str = "--readmit was removed, because it could lose acknowledged writes. Start this store without it. \
                       Then replace the store that has lost its data, using an empty directory and the same addresses:\n  \
                       raftkv server --join HOST:PORT --data DIR --listen HOST:PORT --listen-peers HOST:PORT\n\
                       If the data was lost before the upgrade to this version, first run this on the most recent store:\n  \
                       raftkv recover DIR\n";

/// A parsed command line.
#[deprecated(note = "use `CliCommand::parse`")]
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Args {
    pub command: CliCommand,
}

impl Args {
    /// See [`CliCommand::parse`].
    pub fn parse(
        line: impl IntoIterator<Item: Into<OsString> + Clone>,
    ) -> Result<Args, clap::Error> {
        CliCommand::parse(line).map(|command| Args { command })
    }
}

/// Says what to type instead if the error is about a flag that was removed.
pub(crate) fn explain_removed(error: clap::Error) -> clap::Error {
    match error.get(ContextKind::InvalidArg) {
        Some(ContextValue::String(flag)) if flag == "--readmit" => {
            clap::Error::raw(ErrorKind::UnknownArgument, READMIT)
        }
        _ => error,
    }
}
