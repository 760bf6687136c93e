//! Provokes every error that clients can get, over real connections and with the faults that cause
//! it. If the source code contains any other error, the test fails.
//!
//! | file | content |
//! |---|---|
//! | this | unreachable errors, and the comparison |
//! | `commands` | invalid commands |
//! | `faults` | faults of the cluster |
//! | `words` | errors in the source code |
//! | `cluster` | stores with client ports |

mod cluster;
mod commands;
mod faults;
mod words;

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;

use harness::processes::RedisReply;

/// Errors that clients can't get at the moment, and why.
const UNSEEN: &[(&str, &str)] = &[
    ("access denied: {0}", "only the Rust client creates it"),
    ("the command is invalid: {0}", "only raw proposals get it, and the server makes none"),
    ("the request was rejected: {0}", "the server only passes on the reason"),
    ("ERR store {store} has no replica of region {region}", "the tests of regions cause it"),
    (
        "a key is locked by a transaction across regions",
        "these clusters don't split; the simulator causes it",
    ),
    (
        "the request has waited too long for other scripts, or for writes to its keys",
        "it depends on timing; the simulator causes it",
    ),
    (
        "the store's spare memory is held by {0}, and the write can be retried",
        "it depends on timing; the tests of the service cause it",
    ),
    ("ERR this store has been removed from the cluster", "the tests of removals cause it"),
    ("ERR the interpreter has failed; please report this bug", "only a bug can cause it"),
    (
        "ERR unexpected result from the store; please report this bug",
        "the state machine returns the right kind of result for each operation, so only a bug can cause it",
    ),
    (
        "not the leader (leader: {leader:?})",
        "a store looks for the leader, and eventually reports that none answered in time",
    ),
    ("no region {0} on this store", "a store looks for the region on the others"),
    (
        "the region's epoch is {:?}, not {asked:?}",
        "a store cuts the request again, and these clusters don't split",
    ),
    ("key {:?} is not in region {}", "the same"),
    (
        "a new leader has replaced the command in the log",
        "it is certain that it had no effect, so the store proposes it again",
    ),
    (
        "TRYAGAIN store {id} is still running at {address}; use another address for the new store, or stop store {id}",
        "the tests of stores that join cause it",
    ),
    (
        "TRYAGAIN store {store} does not answer; nothing was done",
        "the tests of stores that join cause it",
    ),
    (
        "TRYAGAIN there is no leader yet; nothing was done. {cause}",
        "the test of a missing founder causes it",
    ),
    ("the patch starts beyond the end of the value", "the server only patches what it has checked"),
    ("only read-only requests can be used as queries", "the server never sends writes as queries"),
    (
        "it is unknown whether the command took effect: {0}",
        "the server only puts the reason after UNKNOWN; the full text is for users of the library",
    ),
];

/// The errors that clients have got.
#[derive(Default)]
struct SeenErrors(Mutex<BTreeSet<String>>);

impl SeenErrors {
    /// Remembers a reply, after checking that it's an error that starts with `begin`.
    fn note(&self, what: &str, reply: RedisReply, begin: &str) {
        match reply {
            RedisReply::Error(text) if text.starts_with(begin) => {
                // Any error may be followed by the region that has caused it, and `OOM` by the store.
                let cause = if text.starts_with("OOM ") { ". Store " } else { ". Region " };
                self.0.lock().extend(text.split(cause).next().map(str::to_owned));
            }
            other => panic!("{what:.80}: not {begin:?} but {other:?}"),
        }
    }
}

#[test]
fn fifty_clients_add_floats_to_one_key_without_an_error_or_a_loss() {
    let cluster = cluster::ServerCluster::start(1, faults::patient);
    let store = cluster.leader();
    let clients = (0..50).map(|_| {
        let mut client = cluster.client(store);
        std::thread::spawn(move || [(); 20].map(|()| client.ask("INCRBYFLOAT sum 0.25").text()))
    });
    let clients: Vec<_> = clients.collect();

    let sums: BTreeSet<_> = clients.into_iter().flat_map(|it| it.join().unwrap()).collect();
    assert_eq!(sums, (1..=1000).map(|n| (f64::from(n) / 4.0).to_string()).collect());
}

#[test]
fn every_error_that_clients_can_see_is_caused() {
    let told = SeenErrors::default();
    let scenarios: [fn(&SeenErrors); 11] = [
        commands::wrong_commands,
        commands::passwords,
        faults::too_slow,
        faults::a_store_that_lags,
        faults::no_leader,
        faults::a_connection_that_breaks,
        faults::a_leader_that_stops,
        faults::overtaken,
        faults::a_disk_without_room,
        faults::a_store_without_memory,
        faults::a_disk_that_fails,
    ];
    std::thread::scope(|scope| {
        for scenario in scenarios {
            let told = &told;
            scope.spawn(move || scenario(told));
        }
    });
    let told = told.0.into_inner();
    let mut by_word: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for text in &told {
        let word = words::first_word(text).expect("an error begins with a word");
        by_word.entry(word).or_default().push(text);
    }
    for (word, texts) in &by_word {
        println!("{word}: {}\n  {}", texts.len(), texts.join("\n  "));
    }
    UNSEEN.iter().for_each(|(text, why)| println!("not told: {text}: {why}"));

    let mut documented = words::documented();
    documented.sort_unstable();
    assert_eq!(by_word.into_keys().collect::<Vec<_>>(), documented, "the table at kv::server");
    let known = words::known();
    let is_excused = |text: &str| UNSEEN.iter().any(|(unseen, _)| *unseen == text);
    let is_told = |known: &words::ErrorPattern| told.iter().any(|text| known.is_seen_in(text));
    let missing: BTreeSet<&str> = known
        .iter()
        .filter(|known| is_told(known) == is_excused(&known.text))
        .map(|known| known.text.as_str())
        .collect();
    assert!(missing.is_empty(), "neither caused nor excused, or both: {missing:#?}");
    let is_known = |text: &str| known.iter().any(|known| known.text == text);
    let stale: Vec<_> = UNSEEN.iter().filter(|(text, _)| !is_known(text)).collect();
    assert!(stale.is_empty(), "no longer in the code: {stale:?}");
    let is_of_the_code = |text: &String| known.iter().any(|known| known.is_seen_in(text));
    assert!(told.iter().all(is_of_the_code), "the sources are not read as they are written");
}
