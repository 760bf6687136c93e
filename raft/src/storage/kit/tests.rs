//! Runs the kit on a storage with planted mistakes, and with choices that the contract allows.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

use super::legal::LEGAL;
use super::model::{self, Change, Model};
use super::*;
use crate::entry::{Entries, Entry, EntryKind, Run};
use crate::error::StorageError;
use crate::storage::InitialState;
use crate::types::{HardState, Index, Term};
use crate::{Config, MemStorage, NodeId, RawNode};

const MISTAKES: [(Clause, &str); 45] = [
    (Clause::HardState, "forgets the vote"),
    (Clause::HardState, "keeps the vote of an earlier term"),
    (Clause::HardState, "has terms of 32 bits"),
    (Clause::HardState, "commits the whole log"),
    (Clause::HardState, "forgets the commit index"),
    (Clause::Members, "keeps the founders"),
    (Clause::Members, "forgets the outgoing voters"),
    (Clause::MembersIndex, "dates its members at the commit index"),
    (Clause::MembersIndex, "dates its members at the end of the log"),
    (Clause::MembersIndex, "dates its members at the start of the log"),
    (Clause::MembersIndex, "dates its members at 0"),
    (Clause::MembersIndex, "dates its members one entry early"),
    (Clause::MembersIndex, "dates its members one entry late"),
    (Clause::Start, "forgets the compacted term"),
    (Clause::Start, "starts at its own snapshot"),
    (Clause::Last, "has no last index if it is empty"),
    (Clause::Last, "revives a replaced tail at a start"),
    (Clause::Terms, "lists where terms end"),
    (Clause::Terms, "lists only the first term"),
    (Clause::Range, "includes the end"),
    (Clause::Range, "skips the first entry"),
    (Clause::Range, "returns nothing if nothing fits"),
    (Clause::Range, "compacts one too many"),
    (Clause::Range, "finishes a compaction after a start"),
    (Clause::Content, "forgets the kind"),
    (Clause::Content, "has lengths of 16 bits"),
    (Clause::Content, "caches replaced entries"),
    (Clause::Content, "only replaces lower terms"),
    (Clause::Limit, "forgets the overhead of an entry"),
    (Clause::Limit, "exceeds the limit by a byte"),
    (Clause::Limit, "takes 0 for no limit"),
    (Clause::Compacted, "calls compacted entries unavailable"),
    (Clause::Compacted, "keeps the entries before a snapshot"),
    (Clause::Unavailable, "keeps a replaced tail"),
    (Clause::Unavailable, "keeps the entries after a snapshot"),
    (Clause::Unavailable, "shortens the range"),
    (Clause::Later, "never fetches"),
    (Clause::Snapshot, "keeps its first snapshot"),
    (Clause::Snapshot, "loses the data of a snapshot"),
    (Clause::Snapshot, "offers no installed snapshot"),
    (Clause::Snapshot, "offers an empty snapshot"),
    (Clause::NoError, "refuses an empty write"),
    (Clause::NoError, "can't start without entries"),
    (Clause::NoPanic, "panics beyond the end"),
    (Clause::NoPanic, "panics in a compaction"),
];

/// A storage that is correct except for its twist.
#[derive(Clone)]
struct Twisted {
    twist: &'static str,
    disk: Rc<RefCell<Disk>>,
    is_fetched: Rc<Cell<bool>>,
}

#[derive(Default)]
struct Disk {
    hard_state: HardState,
    members: ConfState,
    snapshot: Option<Snapshot>,
    compacted: LogId,
    /// The last compaction that was asked for.
    released: LogId,
    log: BTreeMap<Index, (Term, Entry)>,
    /// The first entry that was ever written at each index.
    first_written: BTreeMap<Index, (Term, Entry)>,
}

impl Disk {
    fn last(&self) -> Index {
        self.log.keys().copied().fold(self.compacted.index, Index::max)
    }

    fn remove_up_to(&mut self, to: LogId) {
        self.compacted = to;
        self.log.retain(|index, _| *index > to.index);
    }
}

fn check_twisted(twist: &'static str) -> Result<(), Violation> {
    check(|members| {
        let disk = Rc::new(RefCell::new(Disk { members, ..Disk::default() }));
        Twisted { twist, disk, is_fetched: Rc::default() }
    })
}

impl Twisted {
    fn save(&self, disk: &mut Disk, snapshot: &Snapshot, is_installed: bool) {
        if self.twist != "keeps the founders" {
            disk.members = snapshot.meta.conf_state.clone();
        }

        let old = disk.snapshot.as_ref().map(|old| old.meta.last.index);
        match self.twist {
            "keeps its first snapshot" if old.is_some() => {}
            "keeps a snapshot while it suffices" if old >= Some(disk.released.index) => {}
            "offers no installed snapshot" if is_installed => {}
            "loses the data of a snapshot" | "sends the state by other means" => {
                disk.snapshot =
                    Some(Snapshot { meta: snapshot.meta.clone(), ..Snapshot::default() });
            }
            _ => disk.snapshot = Some(snapshot.clone()),
        }
    }

    fn append(&self, disk: &mut Disk, entries: &Entries) {
        let Some(first) = entries.iter().next().map(|entry| entry.id) else { return };
        let is_lower = disk.log.get(&first.index).is_some_and(|(term, _)| first.term < *term);
        match self.twist {
            "keeps a replaced tail" => {}
            "only replaces lower terms" if is_lower => return,
            _ => disk.log.retain(|index, _| *index < first.index),
        }

        for new in entries.iter() {
            let mut entry = new.entry.clone();
            match self.twist {
                "forgets the kind" => entry.kind = EntryKind::Normal,
                "has lengths of 16 bits" => entry.data.truncate(entry.data.len() % (1 << 16)),
                _ => {}
            }
            disk.first_written.entry(new.id.index).or_insert((new.id.term, entry.clone()));
            disk.log.insert(new.id.index, (new.id.term, entry));
        }
    }

    fn is_ready(&self) -> bool {
        self.twist != "fetches in the background" || self.is_fetched.take()
    }
}

impl Subject for Twisted {
    fn open(&mut self) -> Fallible<Box<dyn Storage>> {
        let disk = &mut *self.disk.borrow_mut();
        if self.twist == "compacts at the next start" {
            disk.remove_up_to(disk.released);
        }
        Ok(Box::new(self.clone()))
    }

    fn write(&mut self, write: &mut Write) -> Fallible {
        let disk = &mut *self.disk.borrow_mut();
        match self.twist {
            "skips writes that need no sync" if !write.must_sync() => return Ok(()),
            "refuses an empty write" if !write.must_sync() && write.hard_state().is_none() => {
                return Err("nothing to write".into());
            }
            _ => {}
        }

        if let Some(snapshot) = write.snapshot() {
            let last = snapshot.meta.last;
            (disk.compacted, disk.released) = (last, last);
            disk.log.retain(|index, _| match self.twist {
                "keeps the entries before a snapshot" => *index <= last.index,
                "keeps the entries after a snapshot" => *index > last.index,
                _ => false,
            });
            self.save(disk, snapshot, true);
        }
        self.append(disk, write.entries());

        if let Some(mut new) = write.hard_state() {
            match self.twist {
                "forgets the vote" => new.vote = None,
                "keeps the vote of an earlier term" => new.vote = new.vote.or(disk.hard_state.vote),
                "has terms of 32 bits" => new.term %= 1 << 32,
                "commits the whole log" => new.commit = disk.last(),
                "forgets the commit index" => new.commit = 0,
                _ => {}
            }
            disk.hard_state = new;
        }
        Ok(())
    }

    fn compact(&mut self, snapshot: &Snapshot, to: LogId) -> Fallible {
        let disk = &mut *self.disk.borrow_mut();
        disk.released = to;
        self.save(disk, snapshot, false);

        match self.twist {
            "never compacts" | "compacts at the next start" => {}
            "finishes a compaction after a start" => {}
            "panics in a compaction" => panic!("can't compact to {to}"),
            _ => disk.remove_up_to(to),
        }
        Ok(())
    }

    fn fetch(&mut self) -> Fallible {
        self.is_fetched.set(true);
        Ok(())
    }

    fn keeps_snapshot_data(&self) -> bool {
        self.twist != "sends the state by other means"
    }
}

impl Storage for Twisted {
    fn initial_state(&self) -> Result<InitialState, StorageError> {
        let disk = &mut *self.disk.borrow_mut();
        let log = disk.log.range(disk.compacted.index + 1..);
        let all: Vec<_> = log.map(|(index, (term, _))| LogId::new(*term, *index)).collect();
        let terms = all.chunk_by(|a, b| a.term == b.term);
        let mut state = InitialState {
            hard_state: disk.hard_state,
            conf_state: disk.members.clone(),
            compacted: disk.compacted,
            terms: terms.clone().map(|term| term[0]).collect(),
            last: disk.last(),
        };

        match self.twist {
            "reverses the voters" => state.conf_state.voters.reverse(),
            "forgets the outgoing voters" => state.conf_state.voters_outgoing.clear(),
            "forgets the compacted term" => state.compacted.term = 0,
            "starts at its own snapshot" => {
                state.compacted = disk.snapshot.as_ref().map_or(LogId::ZERO, |it| it.meta.last);
            }
            "finishes a compaction after a start" => disk.remove_up_to(disk.released),
            "has no last index if it is empty" if all.is_empty() => state.last = 0,
            "revives a replaced tail at a start" => {
                state.last = disk.first_written.keys().copied().fold(state.last, Index::max);
            }
            "lists the term of each entry" => state.terms.clone_from(&all),
            "lists where terms end" => state.terms = terms.map(|it| it[it.len() - 1]).collect(),
            "lists only the first term" => state.terms.truncate(1),
            "can't start without entries" if all.is_empty() => {
                return Err(StorageError::Unavailable);
            }
            _ => {}
        }
        Ok(state)
    }

    fn entries(
        &self,
        mut range: Range<Index>,
        mut bytes_max: u64,
    ) -> Result<Entries, StorageError> {
        let disk = self.disk.borrow();
        let (compacted, end) = (disk.compacted.index, disk.last() + 1);
        let is_compacted = !disk.log.contains_key(&range.start) && range.start <= compacted;
        match self.twist {
            "never fetches" => return Err(StorageError::Later),
            _ if !self.is_ready() => return Err(StorageError::Later),
            "calls compacted entries unavailable" if is_compacted => {
                return Err(StorageError::Unavailable);
            }
            "compacts one too many" if compacted > 0 && range.start == compacted + 1 => {
                return Err(StorageError::Compacted);
            }
            _ if is_compacted => return Err(StorageError::Compacted),
            "panics beyond the end" if range.end > end => panic!("out of bounds"),
            "shortens the range" if range.start < end => {}
            _ if range.end > end => return Err(StorageError::Unavailable),
            "includes the end" => range.end += 1,
            "skips the first entry" => range.start += 1,
            "returns one entry at a time" => range.end = range.start + 1,
            "returns nothing if nothing fits" if bytes_max == 0 => return Ok(Entries::new()),
            "forgets the overhead of an entry" => {
                bytes_max = bytes_max.saturating_add(Entry::OVERHEAD_BYTES);
            }
            "exceeds the limit by a byte" => bytes_max = bytes_max.saturating_add(1),
            "takes 0 for no limit" if bytes_max == 0 => bytes_max = u64::MAX,
            _ => {}
        }

        let is_cached = self.twist == "caches replaced entries";
        let log = if is_cached { &disk.first_written } else { &disk.log };
        let mut found = Entries::new();
        for (index, (term, entry)) in log.range(range) {
            let run = Run::new(*term, *index, [entry.clone()]).expect("one entry");
            if found.push(run).is_err() {
                break;
            }
        }
        Ok(found.limit(bytes_max))
    }

    fn snapshot(&self) -> Result<Snapshot, StorageError> {
        let saved = self.disk.borrow().snapshot.clone().filter(|_| self.is_ready());
        let empty = (self.twist == "offers an empty snapshot").then(Snapshot::default);
        saved.or(empty).ok_or(StorageError::SnapshotUnavailable)
    }

    fn members_index(&self) -> Option<Index> {
        let disk = self.disk.borrow();
        let saved = disk.snapshot.as_ref().map_or(0, |it| it.meta.last.index);
        Some(match self.twist {
            "plain" | "never compacts" | "skips writes that need no sync" => saved,
            "dates its members at the commit index" => disk.hard_state.commit,
            "dates its members at the end of the log" => disk.last(),
            "dates its members at the start of the log" => disk.compacted.index,
            "dates its members at 0" => 0,
            "dates its members one entry early" => {
                saved.saturating_sub(1).max(disk.compacted.index)
            }
            "dates its members one entry late" => disk.hard_state.commit.min(saved + 1).max(saved),
            _ => return None,
        })
    }
}

#[test]
fn every_legal_choice_passes() {
    for twist in LEGAL {
        assert_eq!(check_twisted(twist), Ok(()), "{twist}");
    }
}

/// One of them is a cache that ignores a truncation (R10).
#[test]
fn every_planted_mistake_breaks_its_clause() {
    for (clause, twist) in MISTAKES {
        let violation = check_twisted(twist).expect_err(twist);
        assert_eq!(violation.clause, clause, "{twist}: {violation}");
    }
}

#[test]
fn each_clause_is_in_the_contract_and_has_a_planted_mistake() {
    let planted: BTreeSet<_> = MISTAKES.iter().map(|(clause, _)| format!("{clause:?}")).collect();

    let rows = include_str!("../../storage.rs").lines().filter_map(|it| it.strip_prefix("/// | `"));
    let stated = rows.filter_map(|row| Some(row.split_once('`')?.0.to_owned()));
    assert_eq!(stated.collect::<BTreeSet<_>>(), planted);

    let (_, rest) = include_str!("../kit.rs").split_once("pub enum Clause {").unwrap();
    let variants = rest.split_once('}').unwrap().0.split_whitespace();
    let declared = variants.map(|variant| variant.trim_end_matches(',').to_owned());
    assert_eq!(declared.collect::<BTreeSet<_>>(), planted);
}

#[test]
fn a_violation_reads_as_documented() {
    let violation = check_twisted("keeps a replaced tail").unwrap_err();
    let (_, rest) = include_str!("../kit.rs").split_once("//! ```text\n").unwrap();
    let documented = rest.split_once("\n//! ```").unwrap().0.replace("//! ", "");
    assert_eq!(format!("{violation:?}"), documented);
}

#[test]
fn a_panic_is_reported_with_its_call_and_message() {
    let Violation { called, got, .. } = check_twisted("panics in a compaction").unwrap_err();
    assert_eq!(called, "compact(snapshot at 4@1, to 3@1)");
    assert_eq!(got, "a panic: can't compact to 3@1");

    let Violation { called, got, .. } = check_twisted("panics beyond the end").unwrap_err();
    assert_eq!((&*called, &*got), ("entries(1..2, u64::MAX)", "a panic: out of bounds"));
}

/// The kit must not blame a storage for data that no server would write.
#[test]
fn a_server_can_start_after_each_step() {
    let scenarios = model::scenarios();
    assert!(scenarios.len() < 50 && scenarios.concat().len() < 1000, "more than documented");

    for steps in scenarios {
        let (mut model, storage) =
            (Model::default(), MemStorage::with_conf_state(model::founders()));
        for step in steps {
            match model.take(step) {
                Some(Change::Write(mut write)) => storage.write(&mut write).unwrap(),
                Some(Change::Compact(snapshot, to)) => {
                    storage.set_snapshot(snapshot);
                    storage.compact(to.index).unwrap();
                }
                Some(Change::Restart) | None => {}
            }

            let applied = model.snapshots.last().map_or(0, |snapshot| snapshot.meta.last.index);
            let config = Config { applied, ..Config::new(NodeId::new(1).unwrap()) };
            RawNode::new(config, Box::new(storage.clone())).unwrap();
        }
    }
}
