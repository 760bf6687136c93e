//! The subjects that a command line can name.

use std::fmt;

use clap::ValueEnum;

/// How to propose the entries of a round. Shown in the figures as the subject's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Propose {
    /// One call per entry
    #[value(name = "raftkv")]
    Each,
    /// One call for all entries
    #[value(name = "raftkv-many")]
    Many,
}

impl fmt::Display for Propose {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().expect("no value is hidden").get_name())
    }
}

/// The library to compare with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum OtherRaft {
    /// TiKV's raft-rs; `e2e` uses it with a minimal log
    RaftRs,
    /// raft-rs with TiKV's log, raft-engine, for `e2e`
    RaftEngine,
    /// openraft, for `e2e`: with its log in memory, or in raft-log with `--synced`
    Openraft,
    /// etcd, for `servers`
    Etcd,
}
