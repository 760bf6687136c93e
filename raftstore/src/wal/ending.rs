//! The endings of the log's files.
//!
//! Cleanup jobs empty `*.log`, but programs up to 0.4.0 know no other ending. So a log begins with
//! `.log`, and a store renames it to `.seg` once the file `store` keeps those programs out.
//!
//! A crash may undo any of these renames. Each file then still has one of its two names, and
//! recovery reads both. If any segment has the new ending, recovery renames the remaining files.

use std::collections::BTreeSet;

use super::error::WalError;
use super::segment::{RESERVE, is_spare, segment_id};
use crate::disk::Disk;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Ending {
    #[default]
    Log,
    Seg,
}

impl Ending {
    /// Returns the ending of the log in a directory with these files.
    pub(crate) fn among(names: &[String]) -> Ending {
        let is_renamed =
            |name: &String| segment_id(name).is_some() && Ending::Seg.on(name) == *name;
        if names.iter().any(is_renamed) { Ending::Seg } else { Ending::Log }
    }

    /// Returns `name` with this ending in place of the other one. Any other name stays as it is.
    pub(super) fn on(self, name: &str) -> String {
        let (other, own) = match self {
            Ending::Log => (".seg", ".log"),
            Ending::Seg => (".log", ".seg"),
        };
        name.strip_suffix(other).map_or_else(|| name.to_owned(), |stem| format!("{stem}{own}"))
    }

    /// Returns whether this is a file of the log that has the other ending.
    pub(super) fn is_missing_from(self, name: &str) -> bool {
        let old = Ending::Log.on(name);
        let is_of_log = segment_id(name).is_some() || old == RESERVE || is_spare(&old);
        is_of_log && self.on(name) != name
    }

    /// Durably gives this ending to the log's files among `names`.
    pub(super) fn give(self, disk: &dyn Disk, names: &[String]) -> Result<(), WalError> {
        let names: BTreeSet<_> = names.iter().filter(|name| self.is_missing_from(name)).collect();
        for name in names {
            disk.rename(name, &self.on(name))
                .map_err(|error| WalError::io("rename", name, error))?;
        }
        disk.sync_dir().map_err(|error| WalError::io("sync", "", error))
    }
}
