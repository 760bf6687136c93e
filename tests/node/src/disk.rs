//! Named files that lose unsynced changes when the power fails.

use std::collections::BTreeMap;

use fastrand::Rng;

#[derive(Clone, Default)]
pub(super) struct Disk(BTreeMap<String, File>);

#[derive(Clone, Default)]
struct File {
    synced: Option<Vec<u8>>,
    unsynced: Vec<Change>,
}

/// A change survives as a whole or not at all.
#[derive(Clone)]
pub(super) enum Change {
    Write(Vec<u8>),
    Append(Vec<u8>),
    Remove,
}

impl Disk {
    pub(super) fn read(&self, name: &str) -> Option<Vec<u8>> {
        let mut file = self.0.get(name)?.clone();
        file.sync();
        file.synced
    }

    pub(super) fn change(&mut self, name: &str, change: Change) {
        self.0.entry(name.to_owned()).or_default().unsynced.push(change);
    }

    pub(super) fn sync(&mut self, name: &str) {
        self.0.get_mut(name).map(File::sync);
    }

    pub(super) fn files(&self) -> impl Iterator<Item = (&str, Vec<u8>)> {
        self.0.keys().filter_map(|name| Some((name.as_str(), self.read(name)?)))
    }

    pub(super) fn bytes(&self) -> usize {
        self.files().map(|(_, bytes)| bytes.len()).sum()
    }

    /// Drops the unsynced changes. Now and then, a file keeps the oldest of them, or all. Returns
    /// the files that have lost any.
    pub(super) fn lose_power(&mut self, rng: &mut Rng) -> Vec<String> {
        let mut losers = Vec::new();
        for (name, file) in self.0.iter_mut().filter(|(_, file)| !file.unsynced.is_empty()) {
            let kept = if rng.u8(..4) == 0 { rng.usize(1..=file.unsynced.len()) } else { 0 };
            if kept < file.unsynced.len() {
                losers.push(format!("{name:?}"));
            }
            file.unsynced.truncate(kept);
            file.sync();
        }
        losers
    }
}

impl File {
    fn sync(&mut self) {
        for change in self.unsynced.drain(..) {
            match change {
                Change::Write(bytes) => self.synced = Some(bytes),
                Change::Append(bytes) => self.synced.get_or_insert_default().extend(bytes),
                Change::Remove => self.synced = None,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_file_keeps_what_was_synced_and_a_prefix_of_its_other_changes() {
        let mut disk = Disk::default();
        disk.change("log", Change::Write(b"a".into()));
        disk.sync("log");
        disk.change("log", Change::Append(b"bc".into()));
        disk.change("log", Change::Remove);
        disk.sync("another");
        assert_eq!(disk.read("log"), None);

        let left = (0..100).map(|seed| {
            let mut disk = disk.clone();
            disk.lose_power(&mut Rng::with_seed(seed));
            disk.read("log")
        });
        assert_eq!(
            BTreeSet::from_iter(left),
            [None, Some(b"a".into()), Some(b"abc".into())].into()
        );
    }
}
