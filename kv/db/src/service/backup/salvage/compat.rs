//! The coarser warnings of earlier releases, which the harness has exported. They can't get variants.

use std::fmt;

use raftstore::RegionId;

use super::warning::{KeyRange, Risk, Warning};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Doubt {
    Keys(KeyRange, Loss),
    Lock(RegionId, Vec<Vec<u8>>),
    Share { home: RegionId, region: RegionId },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    Missing,
    Outdated,
    Possible,
}

impl Doubt {
    pub(super) fn of(warning: &Warning) -> Option<Doubt> {
        Some(match warning.clone() {
            Warning::Keys(_, Risk::Uncommitted) => return None,
            Warning::Keys(range, Risk::Missing) => Doubt::Keys(range, Loss::Missing),
            Warning::Keys(range, Risk::Outdated) => Doubt::Keys(range, Loss::Outdated),
            Warning::Keys(range, _) => Doubt::Keys(range, Loss::Possible),
            Warning::Lock(region, keys) => Doubt::Lock(region, keys),
            Warning::Share { home, region } => Doubt::Share { home, region },
        })
    }
}

impl fmt::Display for Doubt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let warning = match self.clone() {
            Doubt::Keys(range, Loss::Missing) => Warning::Keys(range, Risk::Missing),
            Doubt::Keys(range, Loss::Outdated) => Warning::Keys(range, Risk::Outdated),
            Doubt::Keys(range, Loss::Possible) => Warning::Keys(range, Risk::Possible),
            Doubt::Lock(region, keys) => Warning::Lock(region, keys),
            Doubt::Share { home, region } => Warning::Share { home, region },
        };
        warning.fmt(f)
    }
}
