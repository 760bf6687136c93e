//! The numbers that name regions, stores, clusters and log records. All layers use them.

use std::fmt;

/// A region has its own Raft group.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RegionId(pub u64);

impl RegionId {
    /// The only region of a new cluster. Contains all keys.
    pub const FIRST: RegionId = RegionId(1);
}

impl fmt::Display for RegionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Debug for RegionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "r{}", self.0)
    }
}

/// A store is a data directory, and its id never changes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StoreId(pub u64);

impl fmt::Display for StoreId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Debug for StoreId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "s{}", self.0)
    }
}

/// Incremented when the region changes, to detect outdated requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Epoch {
    /// Incremented when the region's key range changes.
    pub version: u64,
    /// Increases when a member is added or removed.
    pub conf_ver: u64,
}

/// An optional number for telling apart clusters that are being created at the same time.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId(pub u64);

impl ClusterId {
    /// The upper half of an id that stands for the state of its founders. Those of restored clusters
    /// have bit 40, which this lacks.
    const OF_STATE: u64 = 0x5354_4054;

    /// Returns the id of a cluster whose founders bring a state with this checksum.
    pub(crate) fn of_state(checksum: u32) -> ClusterId {
        ClusterId(ClusterId::OF_STATE << 32 | u64::from(checksum))
    }

    pub(crate) fn is_of_state(self) -> bool {
        self.0 >> 32 == ClusterId::OF_STATE
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "c{}", self.0)
    }
}

/// The store that a log belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    pub store: StoreId,
    pub cluster: ClusterId,
    /// Random, and different for each directory.
    pub generation: u64,
    /// The log must contain this record if the store was ever started.
    pub reached: Option<Lsn>,
}

/// The number of a record, counting from 1. 0 means none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Lsn(pub u64);

impl Lsn {
    #[must_use]
    pub fn next(self) -> Lsn {
        Lsn(self.0 + 1)
    }

    /// Returns the number before this one, or 0.
    #[must_use]
    pub fn previous(self) -> Lsn {
        Lsn(self.0.saturating_sub(1))
    }
}

impl fmt::Display for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
