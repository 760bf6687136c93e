//! Checks the properties of Figure 3 on what nodes say about themselves.
//!
//! A status may be ahead of the disk, so nothing here compares it with one from before a restart.

use std::collections::BTreeMap;
use std::fmt::{self, Display};

use raft::{Index, RoleKind, Term};

use super::{Broken, Checked};

pub(super) const ELECTION: &str = "Election Safety (§5.2)";

/// A node's state in memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    pub term: u64,
    pub role: RoleKind,
    /// The index of the last entry that the node knows to be committed, or 0.
    pub commit: u64,
    pub(super) compacted: Index,
    terms: Vec<Term>,
    /// Only the page uses these two. The index is 0 if it is unknown.
    pub(super) applied: Index,
    pub(super) is_on_disk: bool,
}

impl Status {
    /// Adds what only the page shows: the applied index, and whether the log is the one on disk.
    #[must_use]
    pub fn with_details(self, applied: Index, is_on_disk: bool) -> Status {
        Status { applied, is_on_disk, ..self }
    }

    /// Describes a node. `log` has the term of each entry, from index 1 on.
    pub fn new(
        term: u64,
        role: RoleKind,
        commit: u64,
        log: impl IntoIterator<Item = u64>,
    ) -> Status {
        let terms = log.into_iter().collect();
        Status { term, role, commit, compacted: 0, terms, applied: 0, is_on_disk: false }
    }

    /// Says that the entries up to `index` were discarded, so the log begins at `index + 1`.
    #[must_use]
    pub fn after_snapshot(self, index: u64) -> Status {
        Status { compacted: index, ..self }
    }

    /// Returns the commit index. A snapshot is committed, even if the node doesn't say so.
    pub(super) fn committed(&self) -> Index {
        self.commit.max(self.compacted)
    }

    pub(super) fn last(&self) -> Index {
        self.compacted + self.terms.len() as u64
    }

    pub(super) fn term_at(&self, index: Index) -> Option<Term> {
        self.terms.get(index.checked_sub(self.compacted + 1)? as usize).copied()
    }

    /// Returns the index up to which this log has kept or compacted the entries of an earlier one.
    fn kept_of(&self, before: &Status) -> Index {
        if self.compacted == before.compacted && self.terms.starts_with(&before.terms) {
            return before.last();
        }
        let is_kept = |index: &Index| self.term_at(*index) == before.term_at(*index);
        (self.compacted + 1..=self.last()).take_while(is_kept).last().unwrap_or(self.compacted)
    }
}

impl Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Status { term, role, commit, .. } = self;
        write!(f, "{role} in term {term}; log up to {}, committed {commit}", self.last())
    }
}

/// The first report that an entry is committed.
struct Commit {
    entry_term: Term,
    node: u64,
    node_term: Term,
}

#[derive(Default)]
pub(super) struct Safety {
    leaders: BTreeMap<Term, u64>,
    commits: BTreeMap<Index, Commit>,
    /// For each entry, the term of the one before it, and the first node that had both.
    predecessors: BTreeMap<(Index, Term), (Term, u64)>,
}

impl Safety {
    /// Checks a node's new status. `before` is `None` after a start.
    pub(super) fn check(&mut self, id: u64, before: Option<&Status>, now: &Status) -> Checked {
        if let Some(before) = before.filter(|before| before.term > now.term) {
            let how = format!("n{id} goes back from term {} to term {}", before.term, now.term);
            return Err(Broken::new("Terms only increase (§5.1)", how));
        }

        let kept = before.map_or(now.compacted, |before| now.kept_of(before));
        if now.role == RoleKind::Leader {
            match before.filter(|before| (before.role, before.term) == (now.role, now.term)) {
                Some(before) if kept < before.last() => {
                    let how =
                        format!("n{id} drops entry {} while it leads term {}", kept + 1, now.term);
                    return Err(Broken::new("Leader Append-Only (§5.3)", how).about(kept + 1));
                }
                Some(_) => {}
                None => self.check_new_leader(id, now)?,
            }
        }

        self.check_entries(id, kept, now)?;
        self.check_commits(id, kept.min(before.map_or(0, |before| before.commit)), now)
    }

    fn check_new_leader(&mut self, id: u64, now: &Status) -> Checked {
        let term = now.term;
        if let Some(other) = self.leaders.insert(term, id).filter(|other| *other != id) {
            let how =
                format!("n{id} becomes leader of term {term}, which n{other} has already won");
            return Err(Broken::new(ELECTION, how));
        }

        // Late votes can elect a leader of an old term, which needn't have later entries.
        for (index, Commit { entry_term, node, node_term }) in
            self.commits.range(now.compacted + 1..)
        {
            if *node_term < term && now.term_at(*index) != Some(*entry_term) {
                let how = format!(
                    "n{id} leads term {term} without entry {index} from term {entry_term}, \
                     which n{node} has committed in term {node_term}"
                );
                return Err(Broken::new("Leader Completeness (§5.4)", how).about(*index));
            }
        }
        Ok(())
    }

    fn check_entries(&mut self, id: u64, checked: Index, now: &Status) -> Checked {
        for index in checked + 1..=now.last() {
            let Some((own, term)) = now.term_at(index - 1).zip(now.term_at(index)) else {
                continue;
            };
            let (known, other) = *self.predecessors.entry((index, term)).or_insert((own, id));
            if known != own {
                let how = format!(
                    "on n{id}, entry {index} from term {term} follows one from term {own}, \
                     but on n{other} it followed one from term {known}"
                );
                return Err(Broken::new("Log Matching (§5.3)", how).about(index));
            }
        }
        Ok(())
    }

    fn check_commits(&mut self, id: u64, checked: Index, now: &Status) -> Checked {
        for index in checked.max(now.compacted) + 1..=now.commit {
            let broken = |how| Err(Broken::new("State Machine Safety (§5.4.3)", how).about(index));
            let Some(term) = now.term_at(index) else {
                return broken(format!(
                    "n{id} counts entry {index} as committed, but its log ends at {}",
                    now.last()
                ));
            };

            let own = Commit { entry_term: term, node: id, node_term: now.term };
            let Commit { entry_term, node, .. } = self.commits.entry(index).or_insert(own);
            if *entry_term != term {
                return broken(format!(
                    "n{id} counts entry {index} from term {term} as committed, \
                     but n{node} has committed one from term {entry_term} there"
                ));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use RoleKind::{Follower, Leader};

    use super::*;

    #[test]
    fn each_property_is_checked_and_late_leaders_and_snapshots_are_allowed() {
        let first = Status::new(3, Leader, 2, [1, 3, 3]);
        for (id, next, promise) in [
            (1, Status::new(2, Follower, 2, [1, 3, 3]), "Terms only increase (§5.1)"),
            (1, Status::new(3, Leader, 2, [1, 3]), "Leader Append-Only (§5.3)"),
            (2, Status::new(3, Leader, 0, [1, 3]), "Election Safety (§5.2)"),
            (2, Status::new(4, Leader, 0, [1]), "Leader Completeness (§5.4)"),
            (2, Status::new(3, Follower, 0, [2, 3]), "Log Matching (§5.3)"),
            (1, Status::new(4, Follower, 2, [1, 4]), "State Machine Safety (§5.4.3)"),
            (2, Status::new(2, Leader, 0, [1]), ""),
            (1, Status::new(3, Leader, 3, [3]).after_snapshot(2), ""),
        ] {
            let mut safety = Safety::default();
            safety.check(1, None, &first).unwrap();
            let checked = safety.check(id, (id == 1).then_some(&first), &next);
            assert_eq!(checked.err().map_or("", |broken| broken.promise), promise, "{next:?}");
        }
    }
}
