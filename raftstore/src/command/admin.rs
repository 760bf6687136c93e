//! Admin commands concern a region rather than its data.
//!
//! All state machines decode their entries with [`Content::decode`], and apply admin commands with
//! [`AdminCommand::apply`]. A machine only has to save the new region along with its data, and to
//! report the outcome with [`Effects::add`](crate::Effects::add).

use raft::{ConfChange, Entry, EntryKind, Index};

use super::{Command, CommandKind};
use crate::cluster::{StoreChange, StoreChangeError};
use crate::codec::CodecError;
use crate::region::{Region, RegionId, StoreId};

/// What a log entry asks of a state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Content<'a> {
    Application(Command<'a>),
    Admin(AdminCommand),
    /// A command of any kind that was proposed for another region.
    Misplaced(Command<'a>),
}

/// A command that all state machines apply in the same way.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AdminCommand {
    /// The empty entry of a new leader (§8), or a step of a state check.
    Nothing,
    ChangeMembers(ConfChange),
    /// Each machine has its own encoding for this, so [`Content::decode`] never returns it.
    ChangeStores(StoreChange),
    CompactLog(Index),
}

/// The consequences of an [`AdminCommand`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AdminOutcome {
    /// Replaces the machine's region.
    pub region: Option<Region>,
    /// The log can be removed up to here.
    pub compact: Option<Index>,
    /// The store that should become the leader.
    pub lead: Option<StoreId>,
    /// For the client: the id of a store that was added, and 0 for any other command.
    pub result: Result<u64, StoreChangeError>,
}

impl Content<'_> {
    /// Decodes an entry from the log of `region`. After an error, the machine must halt.
    #[inline]
    pub fn decode(entry: &Entry, region: RegionId) -> Result<Content<'_>, CodecError> {
        if entry.kind != EntryKind::Normal {
            // Raft ignores malformed changes, too.
            let change = ConfChange::decode(&entry.data);
            let admin = change.map_or(AdminCommand::Nothing, AdminCommand::ChangeMembers);
            return Ok(Content::Admin(admin));
        }
        if entry.data.is_empty() {
            return Ok(Content::Admin(AdminCommand::Nothing));
        }

        let command = Command::decode(&entry.data)?;
        Ok(match command.kind {
            _ if command.region != region => Content::Misplaced(command),
            CommandKind::Application => Content::Application(command),
            CommandKind::CompactLog => {
                Content::Admin(AdminCommand::CompactLog(command.compact_index()?))
            }
            CommandKind::CheckState => Content::Admin(AdminCommand::Nothing),
        })
    }
}

impl AdminCommand {
    /// Returns what the command does to `region`. An impossible command does nothing.
    #[must_use]
    pub fn apply(&self, region: &Region) -> AdminOutcome {
        let mut outcome = AdminOutcome { region: None, compact: None, lead: None, result: Ok(0) };
        match self {
            AdminCommand::Nothing => {}
            AdminCommand::ChangeMembers(change) => {
                let mut region = region.clone();
                // Raft ignores impossible changes, too.
                if region.change_members(change).is_ok() {
                    outcome.region = Some(region);
                }
            }
            AdminCommand::ChangeStores(change) => {
                let mut region = region.clone();
                outcome.result = region.change_stores(change);
                if outcome.result.is_ok() {
                    outcome.region = Some(region);
                    if let StoreChange::Lead(store) = change {
                        outcome.lead = Some(*store);
                    }
                }
            }
            AdminCommand::CompactLog(index) => outcome.compact = Some(*index),
        }
        outcome
    }
}

#[cfg(test)]
mod tests {
    use raft::{ConfChangeKind, NodeId};

    use super::*;
    use crate::Effects;
    use crate::command::{StateCheck, encode, encode_compact_log};

    fn region() -> Region {
        Region::first(&[StoreId(1), StoreId(2)])
    }

    #[test]
    fn entries_are_classified() {
        let Region { id, epoch, .. } = region();
        let admin = |data| match Content::decode(&Entry::normal(data), id)? {
            Content::Admin(admin) => Ok(Some(admin)),
            _ => Ok::<_, CodecError>(None),
        };
        let check = StateCheck::Begin { version: 2 }.encode(id, epoch);
        assert_eq!(admin(bytes::Bytes::new()), Ok(Some(AdminCommand::Nothing)));
        assert_eq!(admin(check), Ok(Some(AdminCommand::Nothing)));
        assert_eq!(admin(encode_compact_log(id, epoch, 7)), Ok(Some(AdminCommand::CompactLog(7))));
        assert!(admin(encode(id, epoch, CommandKind::CompactLog, b"short")).is_err());

        let write = Entry::normal(encode(id, epoch, CommandKind::Application, b"body"));
        assert!(matches!(Content::decode(&write, id), Ok(Content::Application(_))));
        assert!(matches!(Content::decode(&write, RegionId(9)), Ok(Content::Misplaced(_))));
    }

    #[test]
    fn impossible_commands_have_no_effect() {
        let only = NodeId::new(1).expect("not zero");
        let remove = ConfChange::single(ConfChangeKind::RemoveNode, only);
        let outcome = AdminCommand::ChangeMembers(remove).apply(&Region::first(&[StoreId(1)]));
        assert_eq!(outcome.region, None);

        let outcome = AdminCommand::ChangeStores(StoreChange::Lead(StoreId(9))).apply(&region());
        assert_eq!(outcome.result, Err(StoreChangeError::Unknown(9)));
        assert_eq!((outcome.region, outcome.lead), (None, None));
    }

    #[test]
    fn later_commands_keep_the_effects_of_earlier_ones() {
        let mut effects = Effects::default();
        for admin in [
            AdminCommand::ChangeStores(StoreChange::Lead(StoreId(2))),
            AdminCommand::CompactLog(7),
            AdminCommand::CompactLog(5),
            AdminCommand::Nothing,
        ] {
            effects.add(&admin.apply(&region()));
        }
        let (region, compact, lead) = (Some(region()), Some(7), Some(StoreId(2)));
        assert_eq!(effects, Effects { region, compact, lead, halt: None });
    }
}
