//! Items of release 5934fe6 that need more than an alias.

use std::collections::BTreeMap;
use std::io;
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use kv::Cf;
use kv::store::Reads;
use raftstore::StoreId;
use rustix::process::Signal;

use crate::cluster::{Cluster, StopMode, ThreadCluster, ThreadOptions};
use crate::mutants::{self, Caught, List, Mutant};
use crate::processes::nemesis::NemesisOptions;
use crate::processes::{ChildProcess, ProcessCluster, RedisClient, RedisReply, build_program};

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

#[doc(hidden)]
impl ChildProcess {
    #[deprecated(note = "use `signal(Signal::STOP)`")]
    pub fn pause(&mut self) -> Result<(), String> {
        self.signal(Signal::STOP)
    }

    #[deprecated(note = "use `signal(Signal::CONT)`")]
    pub fn resume(&mut self) -> Result<(), String> {
        self.signal(Signal::CONT)
    }
}

#[doc(hidden)]
impl RedisClient {
    #[deprecated(note = "use `reply`")]
    pub fn answer(&mut self) -> io::Result<RedisReply> {
        self.reply()
    }
}

#[deprecated(note = "use `ProcessCluster`")]
#[derive(Debug)]
pub struct Stores(ProcessCluster);

impl Stores {
    pub fn start(count: usize) -> Result<Stores, String> {
        Stores::start_program(&build_program()?, count, Reads::default())
    }

    pub fn start_program(program: &Path, count: usize, reads: Reads) -> Result<Stores, String> {
        ProcessCluster::start(program, count, reads).map(Stores)
    }

    /// Returns a field of `INFO raft`.
    pub fn field(&self, store: usize, name: &str) -> Option<String> {
        let info = self.ask(store, &["INFO", "raft"])?.text();
        info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).map(str::to_owned)
    }

    pub fn number(&self, store: usize, name: &str) -> Option<u64> {
        self.field(store, name)?.parse().ok()
    }
}

impl Deref for Stores {
    type Target = ProcessCluster;

    fn deref(&self) -> &ProcessCluster {
        &self.0
    }
}

impl DerefMut for Stores {
    fn deref_mut(&mut self) -> &mut ProcessCluster {
        &mut self.0
    }
}

#[deprecated(note = "use `NemesisOptions`")]
#[derive(Clone, Debug)]
pub struct Options {
    pub seed: u64,
    pub faults: usize,
    pub budget: Option<Duration>,
    /// `None` compiles the program, and panics if that fails.
    pub program: Option<PathBuf>,
    pub reads: Reads,
}

impl Options {
    pub fn new(seed: u64) -> Options {
        Options { seed, faults: 100, budget: None, program: None, reads: Reads::default() }
    }

    /// Returns the number of stores that the faults are made for.
    pub fn stores(&self) -> usize {
        3
    }
}

/// Lets `nemesis::run` accept these options without a change to its signature. Callers build them
/// with literals, so no private field can own the converted copy, and each run leaks one.
impl Deref for Options {
    type Target = NemesisOptions;

    fn deref(&self) -> &NemesisOptions {
        let Options { seed, faults, budget, program, reads } = self.clone();
        let program = program.map_or_else(build_program, Ok).unwrap_or_else(|why| panic!("{why}"));
        Box::leak(Box::new(NemesisOptions {
            faults,
            budget,
            reads,
            ..NemesisOptions::new(program, seed)
        }))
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
