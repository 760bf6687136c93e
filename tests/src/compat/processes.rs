//! The old names and items of [`crate::processes`].

use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::time::Duration;

use kv::store::Reads;
use rustix::process::Signal;

use crate::processes::nemesis::NemesisOptions;
use crate::processes::{ChildProcess, ProcessCluster, build_program};

pub(crate) mod root {
    pub mod faults {
        pub use crate::processes::nemesis::{
            FaultStep as Step, KINDS, ProcessFault as Fault, ProcessFaults as Faults, Victim,
        };
    }

    pub mod program {
        pub use crate::processes::{ChildProcess as Process, build_program as raftkv};
    }

    pub mod report {
        pub use crate::processes::nemesis::NemesisReport as Report;
    }

    pub mod resp {
        pub use crate::processes::{RedisClient as Connection, RedisReply as Reply};
    }

    pub mod stores {
        pub use crate::compat::processes::Stores;
        pub use crate::processes::{LONG, wait_for};
    }

    pub mod words {
        pub use crate::processes::recorders::{RequestFate as Fate, commands, fate};
    }
}

pub(crate) mod nemesis {
    pub use super::Options;
}

pub(crate) mod recorders {
    pub use crate::processes::recorders::{Recorded as Record, RecordedLoad as Workload};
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
