//! The checker of Figure 3 and of reads (§8), for every test of the core: this rig, the scripts, the
//! fuzzer, `callers` and `cargo refute`.
//!
//! It only judges harm, and knows nothing of quorums or of when a server may commit. So it also
//! holds for a changed Raft. [`super::check`] adds the rules of the shipped one.

use std::collections::BTreeMap;
use std::fmt;

use raft::{Entries, Entry, EntryKind, Index, LogId, NodeId, RawNode, RoleKind, Term};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Property {
    ElectionSafety,
    LeaderAppendOnly,
    LogMatching,
    LeaderCompleteness,
    StateMachineSafety,
    FreshReads,
    /// Something that the shipped Raft guarantees in order to have the others.
    Rule,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub property: Property,
    /// A sentence without its full stop.
    pub what: String,
}

pub type Checked = Result<(), Violation>;

impl Property {
    pub fn broken(self, what: String) -> Checked {
        Err(Violation { property: self, what })
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = match self.property {
            Property::ElectionSafety => "Election Safety",
            Property::LeaderAppendOnly => "Leader Append-Only",
            Property::LogMatching => "Log Matching",
            Property::LeaderCompleteness => "Leader Completeness",
            Property::StateMachineSafety => "State Machine Safety",
            Property::FreshReads | Property::Rule => return f.write_str(&self.what),
        };
        write!(f, "{} ({name})", self.what)
    }
}

/// The history of a group.
#[derive(Debug, Default)]
pub struct Safety {
    pub leaders: BTreeMap<Term, NodeId>,
    /// Each committed entry's term, and the term of the first server that knew it was committed.
    pub committed: BTreeMap<Index, (Term, Term)>,
    /// The last entry with a client's command that any server has applied.
    pub last_command: Index,
    /// All entries, and the term before each one if it's known.
    entries: BTreeMap<LogId, (Option<Term>, Entry)>,
    /// The term of each leader and the end of its log, at the previous check.
    ends: BTreeMap<NodeId, (Term, LogId)>,
    /// The commit index of each server at the previous check.
    commits: BTreeMap<NodeId, Index>,
}

impl Safety {
    /// Checks Election Safety and Leader Append-Only, after a server has acted.
    pub fn leads(&mut self, raw: &RawNode) -> Checked {
        if raw.role() != RoleKind::Leader {
            return Ok(());
        }
        let (id, term) = (raw.id(), raw.term());
        let first = *self.leaders.entry(term).or_insert(id);
        if first != id {
            let what = format!("{first:?} and {id:?} both lead term {term}");
            return Property::ElectionSafety.broken(what);
        }

        match self.ends.insert(id, (term, raw.last())) {
            Some((of, end)) if of == term && lacks(raw, end) => Property::LeaderAppendOnly
                .broken(format!("{id:?} leads term {term}, and has dropped {}", entry(end))),
            _ => Ok(()),
        }
    }

    /// Checks Leader Completeness and State Machine Safety by a server's commit index, so before
    /// any wrong entry is applied.
    pub fn commits(&mut self, raw: &RawNode) -> Checked {
        let (id, term, compacted) = (raw.id(), raw.term(), raw.compacted().index);
        if raw.role() == RoleKind::Leader {
            // A candidate without an entry may still win an earlier term, but can't do any harm.
            let earlier = self.committed.range(compacted + 1..).filter(|(_, (_, by))| *by < term);
            let mut earlier = earlier.map(|(index, (of, _))| LogId::new(*of, *index));
            if let Some(missing) = earlier.find(|it| lacks(raw, *it)) {
                let missing = entry(missing);
                let what =
                    format!("{id:?} leads term {term} without {missing}, which is committed");
                return Property::LeaderCompleteness.broken(what);
            }
        }

        // A log only changes from some index on, so the last entry that was checked stands for all
        // earlier ones.
        let known = self.commits.insert(id, raw.commit()).unwrap_or(0);
        for index in known.min(raw.commit()).max(compacted).max(1)..=raw.commit() {
            let Some(of) = raw.term_at(index) else { continue };
            self.commit(raw, LogId::new(of, index))?;
        }
        Ok(())
    }

    /// Forgets what a server may have lost.
    pub fn restarted(&mut self, id: NodeId) {
        self.ends.remove(&id);
        self.commits.remove(&id);
    }

    /// Checks Log Matching for entries on a disk or in a message. `prev` is the term before them.
    pub fn stored(&mut self, mut prev: Option<Term>, entries: &Entries) -> Checked {
        for seen in entries.iter() {
            let (known_prev, known) =
                self.entries.entry(seen.id).or_insert_with(|| (prev, seen.entry.clone()));
            if known != seen.entry {
                let LogId { index, term } = seen.id;
                let what = format!("there are two entries {index} from term {term}");
                return Property::LogMatching.broken(what);
            }
            if let Some((one, other)) = known_prev.zip(prev).filter(|(one, other)| one != other) {
                let what = format!("{} follows both terms {one} and {other}", entry(seen.id));
                return Property::LogMatching.broken(what);
            }
            *known_prev = known_prev.or(prev);
            prev = Some(seen.id.term);
        }
        Ok(())
    }

    /// Checks State Machine Safety for entries that a server applies.
    pub fn applied(&mut self, raw: &RawNode, entries: &Entries) -> Checked {
        self.stored(None, entries)?;
        for seen in entries.iter() {
            self.commit(raw, seen.id)?;
            if seen.entry.kind == EntryKind::Normal && !seen.entry.data.is_empty() {
                self.last_command = self.last_command.max(seen.id.index);
            }
        }
        Ok(())
    }

    pub fn last_committed(&self) -> Index {
        self.committed.last_key_value().map_or(0, |(index, _)| *index)
    }

    fn commit(&mut self, raw: &RawNode, at: LogId) -> Checked {
        let (before, _) = *self.committed.entry(at.index).or_insert((at.term, raw.term()));
        if before == at.term {
            return Ok(());
        }
        Property::StateMachineSafety.broken(format!(
            "{:?} commits {}, but the one from term {before} was committed before",
            raw.id(),
            entry(at)
        ))
    }
}

/// Checks a read that a server allows at `index`, where entry `due` is from before the read began.
pub fn read(id: NodeId, index: Index, due: Index) -> Checked {
    if index >= due {
        return Ok(());
    }
    Property::FreshReads.broken(format!(
        "{id:?} serves a stale read at entry {index}, but entry {due} was committed before the read began"
    ))
}

fn lacks(raw: &RawNode, at: LogId) -> bool {
    at.index > raw.compacted().index && raw.term_at(at.index) != Some(at.term)
}

pub fn entry(id: LogId) -> String {
    format!("entry {} from term {}", id.index, id.term)
}
