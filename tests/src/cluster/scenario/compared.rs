//! Creates the state machines of a scenario, and checks that they agree after every entry.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use raft::Index;
use raftstore::command::{Command, CommandKind};
use raftstore::disk::Disk;
use raftstore::state::{self, StateMachine, StateOptions, StateView};
use raftstore::wal::GroupLog;
use raftstore::{RegionId, StoreId};

use super::ordered::numbered;
use super::{HINT, TestedState};
use crate::cluster::recording::text;
use crate::sim::{StartFailure, Subject};

/// The state of all stores after each entry.
struct KnownStates<S> {
    states: BTreeMap<Index, Arc<S>>,
    difference: Option<String>,
}

/// All clones know the same states.
pub(crate) struct Compared<S>(Arc<Mutex<KnownStates<S>>>);

impl<S> Clone for Compared<S> {
    fn clone(&self) -> Compared<S> {
        Compared(Arc::clone(&self.0))
    }
}

impl<S: TestedState> Compared<S> {
    pub(super) fn new() -> Compared<S> {
        Compared(Arc::new(Mutex::new(KnownStates { states: BTreeMap::new(), difference: None })))
    }

    /// Describes the first difference between two stores, if there was one.
    pub(super) fn difference(&self) -> Option<String> {
        self.0.lock().difference.clone()
    }

    /// Returns the state after the last entry that any store has applied.
    pub(super) fn latest(&self) -> Arc<S> {
        self.0.lock().states.values().last().cloned().unwrap_or_default()
    }

    /// Compares a state with those of other stores after the same entry.
    fn compare(&self, view: &StateView<S>, at: &str, cause: &str) -> Result<(), String> {
        let (mut known, index) = (self.0.lock(), view.last.index);
        let other = known.states.entry(index).or_insert_with(|| Arc::clone(&view.state));
        if *other == view.state {
            return Ok(());
        }
        // The cause has its own line, since a report shortens those of large states.
        let state = &view.state;
        let why =
            format!("after entry {index} the state was {other:?}.\n{at} it is {state:?}:\n{cause}");
        known.difference = Some(why.clone());
        Err(why)
    }
}

impl<S: TestedState> Subject for Compared<S> {
    type Machine = StateMachine<S>;

    fn open(
        &mut self,
        store: StoreId,
        disk: Arc<dyn Disk>,
        log: &BTreeMap<RegionId, GroupLog>,
    ) -> Result<StateMachine<S>, StartFailure> {
        let options = StateOptions { save_bytes: 500, in_background: false };
        let machine = StateMachine::open(disk, log.get(&RegionId::FIRST), options)
            .map_err(|error| StartFailure::Disk(error.to_string()))?;
        if machine.view().last.index > 0 {
            let loaded = format!("Store {store} has saved and loaded it, and now");
            self.compare(machine.view(), &loaded, "`save` or `load` has lost something")
                .map_err(StartFailure::Violated)?;
        }
        Ok(machine)
    }

    fn state_hash(&self, machine: &StateMachine<S>, _: RegionId) -> Option<u64> {
        let cause = format!("{HINT}, or `save` or `load` has lost something");
        Some(u64::from(self.compare(machine.view(), "On another store", &cause).is_err()))
    }

    fn describe(&self, data: &[u8]) -> Option<String> {
        let command = Command::decode(data).ok()?;
        let ours = command.body.get(state::encode(&numbered(0, b"")).len()..);
        let is_ours = command.kind == CommandKind::Application && command.body.first() == Some(&0);
        Some(ours.filter(|_| is_ours).map_or("housekeeping".to_owned(), text))
    }
}
