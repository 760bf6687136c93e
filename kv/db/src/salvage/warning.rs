//! The warnings about a salvaged backup.

use std::fmt;

use raftstore::RegionId;

/// An empty `end` means no limit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyRange {
    pub start: Vec<u8>,
    pub end: Vec<u8>,
}

/// A reason why the backup may lack acknowledged writes, or have refused ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Warning {
    Keys(KeyRange, Risk),
    /// The home of this lock can't tell whether it has committed. Holds the keys that it writes, in
    /// order, or none if it writes a range.
    Lock(RegionId, Vec<Vec<u8>>),
    /// A committed transaction has a lock in this region that no survivor has received.
    Share {
        home: RegionId,
        region: RegionId,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Risk {
    Missing,
    /// The region is known to have gone on without the survivors.
    Outdated,
    /// The lost stores were a majority, and could have committed entries on their own.
    Possible,
    /// The data may be from a history that a repair has left.
    BeforeRepair,
    /// The region was being merged, and its neighbor may have completed that.
    Merging,
    /// Besides another loss: the lost stores may have replaced the last entries of the log.
    Uncommitted,
}

/// Sorts the ranges, and joins neighbors with the same loss.
pub(super) fn joined(mut losses: Vec<(KeyRange, Risk)>) -> impl Iterator<Item = Warning> {
    losses.sort_by(|a, b| a.0.start.cmp(&b.0.start));
    losses.dedup_by(|(range, loss), (before, its_loss)| {
        let continues = loss == its_loss && before.end == range.start;
        if continues {
            before.end = std::mem::take(&mut range.end);
        }
        continues
    });
    losses.into_iter().map(|(range, loss)| Warning::Keys(range, loss))
}

/// A warning names at most this many keys of a lock.
const KEYS_SHOWN: usize = 8;

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let quoted = |key: &Vec<u8>| format!("\"{}\"", key.escape_ascii());
        match self {
            Warning::Keys(KeyRange { start, end }, loss) => {
                let subject = match (&start[..], &end[..]) {
                    // All that the first split leaves to the first region.
                    ([], [0]) => {
                        "The cluster's own records in region 1 (and the empty key, if you use it)"
                            .to_owned()
                    }
                    (_, []) => format!("The keys from {} to the end", quoted(start)),
                    _ => format!("The keys from {} to {}", quoted(start), quoted(end)),
                };
                let what = match loss {
                    Risk::Missing => "are missing: none of these stores has them",
                    Risk::Outdated => {
                        "are outdated: their region has since changed on stores that are not among these"
                    }
                    Risk::Possible => "may lack the latest writes: most of their voters are lost",
                    Risk::BeforeRepair => {
                        "may lack the writes since a repair: they depend on data from stores that `ctl repair` has excluded from the cluster, so their transactions may be half done"
                    }
                    Risk::Merging => {
                        "may lack the latest writes: they were being merged into a region that is incomplete"
                    }
                    Risk::Uncommitted => {
                        "may include refused writes: their last entries are not known to be committed"
                    }
                };
                write!(f, "{subject} {what}.")
            }
            Warning::Lock(region, keys) => {
                let shown: Vec<String> = keys.iter().take(KEYS_SHOWN).map(quoted).collect();
                let shown = if keys.is_empty() { "all keys".to_owned() } else { shown.join(", ") };
                let last = keys.iter().skip(KEYS_SHOWN).next_back();
                let more =
                    last.map_or(String::new(), |it| format!(" and more up to {}", quoted(it)));
                write!(
                    f,
                    "A transaction may have committed, but its writes in region {region} are left \
                     out: {shown}{more}."
                )
            }
            Warning::Share { home, region } => write!(
                f,
                "A transaction has committed in region {home}, but its writes in region {region} \
                 are lost."
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_region_is_not_shown_as_a_range_of_keys() {
        let text = |end: &[u8]| {
            Warning::Keys(KeyRange { start: Vec::new(), end: end.to_vec() }, Risk::Possible)
                .to_string()
        };
        assert!(text(b"\0").starts_with("The cluster's own records in region 1"));
        assert!(text(b"m").starts_with(r#"The keys from "" to "m" may lack"#));
    }
}
