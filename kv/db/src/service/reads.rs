//! The ways to make reads linearizable.

use raft::ReadMode;

/// How reads are made linearizable. Must be the same on all stores.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
pub enum Reads {
    /// Asks a majority to confirm the leader, once for all reads that arrive together.
    #[default]
    Index,
    /// Like `index`, but without asking if a majority has responded recently. This is faster, but
    /// only safe if clocks are accurate to within 20 %
    Lease,
    /// Add every read to the log. This is slow and only meant for comparison
    Log,
}

impl Reads {
    pub(crate) fn mode(self) -> ReadMode {
        match self {
            Reads::Lease => ReadMode::Lease,
            Reads::Index | Reads::Log => ReadMode::Safe,
        }
    }
}

impl std::fmt::Display for Reads {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Reads::Index => "index",
            Reads::Lease => "lease",
            Reads::Log => "log",
        })
    }
}
