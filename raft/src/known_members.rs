//! Ensures that a server never acts on members that it has guessed.
//!
//! An entry only says how the members *change*. Unless a server starts from the right members, and
//! applies each later change once and in order, it counts quorums among the wrong servers. So the
//! members belong to an index, `Log::switched`. At the start, there are three ways to go wrong:
//!
//! | the stored members are | so the server |
//! |---|---|
//! | missing | passes over all changes, and thus never campaigns, until a snapshot has the members |
//! | newer than the applied index | passes over the changes that they include |
//! | older than the applied index | only starts if the changes in between make no difference |

use crate::entry::Entry;
use crate::error::NewError;
use crate::log::Log;
use crate::membership::{ConfChange, Membership};
use crate::types::Index;

/// Checks that the stored `members` still hold at the applied index. We can't bring them up to date
/// instead, because the log doesn't say which changes the application has refused.
pub(crate) fn check(members: &Membership, log: &Log) -> Result<(), NewError> {
    let are_current = if log.switched < log.terms.compacted.index {
        // The changes are gone, but missing members can't be outdated.
        !members.is_known()
    } else {
        members.is_same_after(&log.conf_changes(log.switched + 1..log.applied + 1)?)
    };
    let outdated = NewError::MembersOutdated { index: log.switched, applied: log.applied };
    if are_current { Ok(()) } else { Err(outdated) }
}

/// Returns false if a membership change before `index` may still have to take effect.
pub(crate) fn are_settled_before(log: &mut Log, index: Index) -> bool {
    log.seal();
    !log.may_change_members(log.applied.max(log.switched) + 1..index)
}

/// Returns false if the members may include a change after `index`.
pub(crate) fn hold_at(log: &mut Log, index: Index) -> bool {
    log.seal();
    log.switched <= log.committed && !log.may_change_members(index + 1..log.switched + 1)
}

impl Membership {
    /// Returns whether there are voters, as there are in every group.
    pub(crate) fn is_known(&self) -> bool {
        !self.voters.incoming.is_empty()
    }

    /// Returns whether the change at `index` can build on these members. An elected leader begins
    /// with an empty entry. So if entry 1 is a change, the group has started without members, and
    /// its first entries add them, as with etcd's `Bootstrap`.
    pub(crate) fn is_base_for(&self, index: Index) -> bool {
        self.is_known() || index == 1
    }

    /// Returns whether applying all `changes` would end with these members again.
    pub(crate) fn is_same_after(&self, changes: &[(Index, Entry)]) -> bool {
        let mut members = self.clone();
        for (index, entry) in changes {
            if members.is_base_for(*index)
                && let Ok(change) = ConfChange::decode(&entry.data)
                && let Ok(changed) = members.changed(&change)
            {
                members = changed.membership;
            }
        }
        members == *self
    }
}
