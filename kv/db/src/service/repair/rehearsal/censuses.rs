//! Enumerates what the survivors may have after a few splits, merges and moves.
//!
//! Each survivor's directory, and each of its replicas, has stopped at any point of its own log.

use std::collections::BTreeMap;
use std::sync::Arc;

use raftstore::{Region, RegionId, StoreId};

use crate::directory::tests::Book;
use crate::directory::{Change, Directory, child_of};

#[derive(Clone, Copy, Debug)]
pub(super) enum Event {
    /// Splits at this key, or merges if a region starts there.
    Toggle(&'static str),
    /// Merges, but the right region has yet to hear of the outcome.
    Absorb(&'static str),
    /// Moves the region of this key to these stores.
    Move(&'static str, &'static [u64]),
}

/// A region after one entry of its log.
#[derive(Clone, Debug)]
pub(super) struct State {
    pub(super) region: Arc<Region>,
    pub(super) index: u64,
    pub(super) last_child: Option<RegionId>,
    /// It is locked for a merge into this region.
    pub(super) heir: Option<RegionId>,
    pub(super) absorbed: Vec<RegionId>,
    pub(super) is_retired: bool,
}

#[derive(Clone, Debug)]
pub(super) struct Survivor {
    pub(super) store: StoreId,
    /// The position of its directory in [`History::directories`].
    pub(super) directory: usize,
    pub(super) copies: BTreeMap<RegionId, State>,
}

pub(super) struct History {
    pub(super) book: Book,
    pub(super) directories: Vec<Directory>,
    pub(super) logs: BTreeMap<RegionId, Vec<State>>,
    /// The parent of each new region, and the index of the split.
    births: BTreeMap<RegionId, (RegionId, u64)>,
}

impl State {
    pub(super) fn new(region: Region) -> State {
        let (region, absorbed) = (Arc::new(region), Vec::new());
        State { region, index: 1, last_child: None, heir: None, absorbed, is_retired: false }
    }
}

impl History {
    /// Returns a cluster of five stores in which all replicas have seen the `known` events.
    pub(super) fn new(known: &[Event], later: &[Event]) -> History {
        let book = Book::new(5);
        let whole = book.row(book.owner(b"a")).region;
        let logs = [(whole.id, vec![State::new(whole)])].into();
        let mut history = History { book, directories: Vec::new(), logs, births: BTreeMap::new() };

        known.iter().for_each(|event| history.add(*event));
        history.directories = vec![history.book.directory.clone()];
        history.logs.values_mut().for_each(|log| _ = log.drain(..log.len() - 1));
        history.births.clear();

        later.iter().for_each(|event| history.add(*event));
        history
    }

    fn add(&mut self, event: Event) {
        let (Event::Toggle(key) | Event::Absorb(key) | Event::Move(key, _)) = event;
        let (key, row) = (key.as_bytes(), self.book.row(self.book.owner(key.as_bytes())));
        let id = row.region.id;

        if let Event::Move(_, stores) = event {
            self.change(|book| book.place(id, stores, true));
            self.change(|book| book.settle(id));
            self.append(id, |_| {});
        } else if row.region.start_key == key {
            let left = self.book.directory.left_of(&row).expect("not the first").region.id;
            self.append(id, |it| it.heir = Some(left));
            self.change(|book| book.absorb(id));
            self.append(left, |it| it.absorbed.push(id));
            if let Event::Toggle(_) = event {
                self.append(id, |it| (it.heir, it.is_retired) = (None, true));
                self.change(|book| book.must(&Change::Remove(id)));
            }
        } else {
            let child = self.change(|book| book.reserve(key, true));
            self.change(|book| book.deliver(child));
            let index = self.append(id, |it| it.last_child = Some(child));
            self.logs.insert(child, vec![State::new(child_of(&row.region, child, key))]);
            self.births.insert(child, (id, index));
        }
    }

    fn change<R>(&mut self, change: impl FnOnce(&mut Book) -> R) -> R {
        let result = change(&mut self.book);
        self.directories.push(self.book.directory.clone());
        result
    }

    /// Adds the entry that brings a region in line with its row, and returns its index.
    fn append(&mut self, id: RegionId, change: impl FnOnce(&mut State)) -> u64 {
        let log = self.logs.get_mut(&id).expect("each region has a log");
        let last = log[log.len() - 1].clone();
        let (region, index) = (Arc::new(self.book.row(id).region), last.index + 1);

        let mut state = State { region, index, ..last };
        change(&mut state);
        log.push(state);
        index
    }

    /// Returns every state in which a store may have stopped.
    pub(super) fn survivors(&self, store: StoreId) -> Vec<Survivor> {
        let empty = |directory| Survivor { store, directory, copies: BTreeMap::new() };
        let mut all: Vec<_> = (0..self.directories.len()).map(empty).collect();

        // Parents have lower ids than their children.
        for id in self.logs.keys() {
            for survivor in std::mem::take(&mut all) {
                for copy in self.copies(&survivor, *id) {
                    let mut survivor = survivor.clone();
                    survivor.copies.extend(copy.map(|it| (*id, it.clone())));
                    all.push(survivor);
                }
            }
        }
        all
    }

    /// Returns what a store may have of one region.
    fn copies(&self, survivor: &Survivor, id: RegionId) -> Vec<Option<&State>> {
        let (log, directory) = (&self.logs[&id], &self.directories[survivor.directory]);
        let peer_in = |state: &State| state.region.peer_on(survivor.store).map(|it| it.id);

        // Without a row, it only has what the parent has split off, unless a snapshot has skipped that.
        if !directory.knows(id) {
            let (parent, index) = self.births[&id];
            let has_split = survivor.copies.get(&parent).is_some_and(|it| it.index >= index);
            let may_have = has_split && peer_in(&log[0]).is_some();
            return if may_have { vec![None, Some(&log[0])] } else { vec![None] };
        }

        let mut peers = directory.row(id).into_iter().flat_map(|row| &row.peers);
        let Some(peer) = peers.find(|it| it.store == survivor.store) else { return vec![None] };
        let is_member = |state: &&State| peer_in(state) == Some(peer.id);
        let is_new = self.births.contains_key(&id) || !is_member(&&log[0]);
        log.iter().filter(is_member).map(Some).chain(is_new.then_some(None)).collect()
    }
}
