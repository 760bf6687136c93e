//! Items of release 5934fe6 that need more than an alias.

use std::collections::BTreeMap;
use std::path::PathBuf;

use bytes::Bytes;
use kv_db::Cf;
use raftstore::StoreId;

use crate::cluster::{Cluster, StopMode, ThreadCluster, ThreadOptions};
use crate::mutants::{self, Caught, List, Mutant};

#[doc(hidden)]
impl Cluster {
    #[deprecated(note = "use `stop`")]
    pub fn stop_server_by(&mut self, store: StoreId, how: StopMode) {
        self.stop(store, how);
    }

    #[deprecated(note = "use `peek`")]
    pub fn value_on(&self, store: StoreId, cf: Cf, key: &str) -> Option<Bytes> {
        self.peek(store, cf, key.as_bytes())
    }
}

#[doc(hidden)]
impl ThreadCluster {
    #[deprecated(note = "use `new`")]
    pub fn with(options: ThreadOptions) -> Result<ThreadCluster, String> {
        ThreadCluster::new(options)
    }
}

/// The environment variable that selects the rule to break.
#[deprecated(note = "use `mutants::PlantedCopy`")]
pub const SWITCH: &str = "RAFTKV_MUTANT";

/// The code that a crate needs at its root after [`plant`].
#[deprecated(note = "use `mutants::PlantedCopy`")]
pub const SWITCH_CODE: &str = mutants::SWITCH;

/// Returns a source file in which each of the rules can be broken by its number.
#[deprecated(note = "use `mutants::PlantedCopy`")]
pub fn plant(text: &str, rules: &[&Mutant]) -> Result<String, String> {
    let changes =
        rules.iter().flat_map(|rule| rule.changes.iter().map(|change| (rule.number, change)));
    mutants::plant(text, changes.collect())
}

/// Returns the list with new results for the given rules.
#[deprecated(note = "use `mutants::List::set_caught`")]
pub fn rewrite(text: &str, caught: &BTreeMap<String, Vec<Caught>>) -> String {
    let mut list = List {
        name: String::new(),
        path: PathBuf::new(),
        text: text.to_owned(),
        mutants: Vec::new(),
    };
    caught.iter().for_each(|(name, caught)| list.set_caught(name, caught));
    list.text
}
