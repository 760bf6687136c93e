//! Finds the server that leads, and only counts a round if it has led throughout.
//!
//! A follower passes requests on, so a measurement through one works too, but has a further hop.
//! `benches/peers` includes this file, and uses it for all of its servers.

use std::thread;
use std::time::Duration;

/// The pause between two searches. All of them take at least 30 s.
const PAUSE: Duration = Duration::from_millis(100);
const SEARCHES_MAX: u32 = 300;

/// How often a round is measured before the servers count as unstable.
const ATTEMPTS_MAX: u32 = 3;

/// Returns the term in which a server leads, from its reply to `INFO`.
///
/// Each of our stores calls itself `master`, since it takes writes, so only `raft_role` tells them
/// apart. Redis has no terms. Its master counts while it has both replicas.
pub(crate) fn term_in_info(info: &str) -> Option<u64> {
    let field = |name| info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    match field("raft_role") {
        Some("leader") => field("term")?.parse().ok(),
        Some(_) => None,
        None => {
            (field("role")? == "master" && info.matches("state=online").count() == 2).then_some(0)
        }
    }
}

/// Runs `round` with the leader's address, and repeats it if the leadership has changed meanwhile.
/// `term_of` returns the term in which a server leads.
pub(crate) fn at_leader<T>(
    addresses: &[String],
    term_of: impl Fn(&str) -> Option<u64>,
    mut round: impl FnMut(&str) -> T,
) -> Result<T, String> {
    // A deposed leader may not know it yet, so the highest term counts.
    let leader = || addresses.iter().filter_map(|it| Some((term_of(it)?, it))).max();
    let search = |_| {
        leader().or_else(|| {
            thread::sleep(PAUSE);
            None
        })
    };

    for _ in 0..ATTEMPTS_MAX {
        let before = (0..SEARCHES_MAX).find_map(search).ok_or("there is no leader after 30 s")?;
        let result = round(before.1);
        if leader() == Some(before) {
            return Ok(result);
        }
        eprintln!("warning: {} has not led throughout a round, which doesn't count", before.1);
    }
    Err(format!("the leader has changed in {ATTEMPTS_MAX} rounds in a row"))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn a_store_leads_by_its_raft_role_and_redis_with_both_replicas() {
        let store = |role| format!("role:master\r\nraft_role:{role}\r\nterm:7\r\n");
        assert_eq!(term_in_info(&store("leader")), Some(7));
        assert_eq!(term_in_info(&store("follower")), None);

        let redis = |state| format!("role:master\r\nslave0:state=online\r\nslave1:state={state}");
        assert_eq!(term_in_info(&redis("online")), Some(0));
        assert_eq!(term_in_info(&redis("wait_bgsave")), None);
        assert_eq!(term_in_info("role:slave\r\n"), None);
    }

    /// Returns the addresses of all rounds, and that of the one that counts. `leaders` has the
    /// leader and its term at first, and after each round. `a` always believes that it leads.
    fn rounds(leaders: &[(&str, u64)]) -> (String, Result<String, String>) {
        let (done, mut used) = (Cell::new(0), String::new());
        let term_of = |address: &str| {
            let (leader, term) = leaders[done.get()];
            (address == leader).then_some(term).or((address == "a").then_some(1))
        };
        let counted = at_leader(&["a", "b", "c"].map(String::from), term_of, |address| {
            done.set(done.get() + 1);
            used += address;
            address.to_owned()
        });
        (used, counted)
    }

    #[test]
    fn a_round_only_counts_if_its_server_has_led_throughout() {
        assert_eq!(rounds(&[("b", 2), ("b", 2)]), ("b".into(), Ok("b".into())));
        assert_eq!(rounds(&[("b", 2), ("c", 3), ("c", 3)]), ("bc".into(), Ok("c".into())));
        assert_eq!(rounds(&[("b", 2), ("b", 4), ("b", 4)]).0, "bb");
        rounds(&[("b", 2), ("c", 3), ("b", 4), ("c", 5)]).1.unwrap_err();
    }
}
