//! Choices that the contract leaves to a storage. The kit must accept each, and the random callers in
//! `raft/tests/callers` draw from this list to show that each is safe.

pub(crate) const LEGAL: [&str; 10] = [
    "plain",
    "never compacts",
    "compacts at the next start",
    "returns one entry at a time",
    "lists the term of each entry",
    "skips writes that need no sync",
    "reverses the voters",
    "fetches in the background",
    "keeps a snapshot while it suffices",
    "sends the state by other means",
];
