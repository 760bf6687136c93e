//! Makes a backup from the directories of stopped stores. [`sources`] judges them against each other,
//! `layers` sorts them into histories, [`replay`] finds their replicas, and [`choice`] picks the
//! newest one for each key.

pub mod choice;
mod layers;
pub mod replay;
pub mod sources;
pub mod warning;

use std::io;

use self::choice::Salvaged;
use crate::command::Cf;
use crate::persist::snapshot::begin_backup;

impl Salvaged {
    /// Returns whether the operator has to accept a loss.
    #[must_use]
    pub fn needs_consent(&self) -> bool {
        !self.warnings.is_empty() && !self.is_only_mixed
    }

    /// Passes the bytes of a backup file to `out`.
    pub fn write(&self, out: impl FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        let Salvaged { head, parts, .. } = self;
        let mut blocks = begin_backup(&head.state, out)?;

        for cf in Cf::ALL {
            if cf == Cf::Session {
                blocks.pairs(cf, head.private_pairs().into_iter())?;
                continue;
            }
            let pairs = parts.iter().flat_map(|part| {
                let pairs = part.data.pairs(cf, &part.range.start, &part.range.end);
                pairs.map(move |(key, value)| (key, head.convert(cf, value, part.time)))
            });
            blocks.pairs(cf, pairs)?;
        }

        blocks.trailer(head.state.applied.index)
    }
}
