//! The ladder that `cargo headline` ends with: each rung adds work to the one before it.

use super::headline::Row;
use super::text::{markdown, rounded};

/// The name of each row, and the id of its benchmarks without the number of writes in flight.
const ROWS: [(&str, &str); 5] = [
    ("Raft core", "core/commit/n3/p256/b"),
    ("replicated log", "log/commit/mapped/p256/w"),
    ("replicated log, `--wal direct`", "log/commit/direct/p256/w"),
    ("key-value store", "kv/commit/mapped/p256/w"),
    ("key-value store, `--wal direct`", "kv/commit/direct/p256/w"),
];

const LEGEND: &str = "\
- The Raft core is three nodes on one thread, without I/O.
- The replicated log adds the ready loop and synced logs on one disk. Its three stores share a
  process, encode no messages, and discard their commands.
- The key-value store also applies the writes to 100,000 keys, and saves checkpoints.
- A Redis client gets less than any of these, since servers add TCP and a process each. To measure
  them, run `cargo figures servers --against etcd`.
";

/// Returns a table in Markdown, and what each row includes.
#[must_use]
pub fn ladder(results: &[Row]) -> String {
    let header = ["writes of 256 B per second", "1 in flight", "64 in flight", "512 in flight"];
    let mut rows = vec![header.map(String::from).to_vec()];
    for (name, prefix) in ROWS {
        let mut row = vec![name.to_owned()];
        for writes in [1, 64, 512] {
            let find =
                |prefix: &str| results.iter().find(|it| it.id == format!("{prefix}{writes}"));
            // Where the mapping fails, a server falls back likewise.
            let result = find(prefix).or_else(|| find(&prefix.replace("mapped", "written")));
            row.push(result.map_or("-".to_owned(), |result| rounded(result.rate(result.nanos[1]))));
        }
        rows.push(row);
    }
    markdown(&rows) + LEGEND
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_model_never_stands_in_for_a_real_disk() {
        let results = ["w1/rtt0.5/model1", "w64"]
            .map(|end| Row::new(format!("log/commit/mapped/p256/{end}"), 64, [1e6; 3], None));
        let ladder = ladder(&results).replace(' ', "");
        assert!(ladder.contains("|replicatedlog|-|64,000|-|"), "{ladder}");
    }
}
