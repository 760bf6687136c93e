//! The scripts that a store knows by their SHA-1. As in Redis, they are neither saved nor
//! replicated, and clients send a script again after `NOSCRIPT`.
//!
//! Unlike in Redis, `SCRIPT` and `EVAL` change the cache even in an aborted transaction. A script
//! that doesn't compile may also stay cached after `EVAL`, if the failed scripts of its pipeline or
//! transaction exceed 128 KiB.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

/// Beyond either limit, the least recently used script is forgotten.
const SCRIPTS_MAX: usize = 4096;
const BYTES_MAX: usize = 16 << 20;

/// Forty hexadecimal digits in lower case.
pub(crate) type Sha = [u8; 40];

#[derive(Debug, Default)]
pub(crate) struct ScriptCache {
    /// Each source, and the number of its last use.
    scripts: BTreeMap<Sha, (Bytes, u64)>,
    by_use: BTreeMap<u64, Sha>,
    /// The cached scripts that are known to compile.
    valid: BTreeSet<Sha>,
    uses: u64,
    bytes: usize,
}

impl ScriptCache {
    pub(crate) fn parse(name: &[u8]) -> Option<Sha> {
        Sha::try_from(name).ok().map(|sha| sha.map(|digit| digit.to_ascii_lowercase()))
    }

    /// Adds a script unless it's known, and returns its name and the cache's copy.
    pub(crate) fn add(&mut self, source: &[u8]) -> (Sha, Bytes) {
        let name = sha1_smol::Sha1::from(source).digest().to_string();
        let sha = ScriptCache::parse(name.as_bytes()).expect("a SHA-1 has forty digits");
        if let Some(source) = self.get(&sha) {
            return (sha, source);
        }

        while self.scripts.len() >= SCRIPTS_MAX || self.bytes + source.len() > BYTES_MAX {
            let Some((_, oldest)) = self.by_use.pop_first() else { break };
            self.remove(&oldest);
        }

        let source = Bytes::copy_from_slice(source);
        self.uses += 1;
        self.bytes += source.len();
        self.scripts.insert(sha, (source.clone(), self.uses));
        self.by_use.insert(self.uses, sha);
        (sha, source)
    }

    pub(crate) fn get(&mut self, sha: &Sha) -> Option<Bytes> {
        let (source, used) = self.scripts.get_mut(sha)?;
        self.uses += 1;
        self.by_use.remove(&std::mem::replace(used, self.uses));
        self.by_use.insert(self.uses, *sha);
        Some(source.clone())
    }

    /// Notes that a script has compiled, unless it has been forgotten meanwhile.
    pub(crate) fn confirm(&mut self, sha: &Sha) {
        if self.scripts.contains_key(sha) {
            self.valid.insert(*sha);
        }
    }

    pub(crate) fn is_confirmed(&self, sha: &Sha) -> bool {
        self.valid.contains(sha)
    }

    pub(crate) fn remove(&mut self, sha: &Sha) {
        if let Some((source, used)) = self.scripts.remove(sha) {
            self.valid.remove(sha);
            self.by_use.remove(&used);
            self.bytes -= source.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_recently_used_script_goes_at_either_limit() {
        for (bytes, fitting) in [(10, SCRIPTS_MAX), (BYTES_MAX / 4, 4)] {
            let source = |number: usize| [&number.to_be_bytes()[..], &vec![0; bytes - 8]].concat();
            let mut cache = ScriptCache::default();
            let names: Vec<Sha> = (0..fitting).map(|number| cache.add(&source(number)).0).collect();

            assert!(cache.get(&names[0]).is_some());
            names[..2].iter().for_each(|name| cache.confirm(name));
            cache.add(&source(fitting));
            cache.confirm(&names[1]);
            assert_eq!([0, 1, 2].map(|at| cache.is_confirmed(&names[at])), [true, false, false]);
            assert_eq!([0, 1, 2].map(|at| cache.get(&names[at]).is_some()), [true, false, true]);
            assert_eq!((cache.by_use.len(), cache.bytes), (fitting, fitting * bytes));
        }
    }
}
