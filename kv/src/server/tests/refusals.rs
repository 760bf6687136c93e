//! No refusal makes a client library send a write again that may take effect.

use std::io::Write;
use std::time::Duration;

use kv_db::command::answer::MemoryHolder;
use raftstore::identity::ClusterId;
use raftstore::{Refusal, StoreId, Unknown};

use super::stepped::Stepped;
use crate::answer::Error;
use crate::store::{ELECTION_TIMEOUT, StoreOptions};

#[test]
fn a_refusal_only_says_tryagain_if_no_write_beside_or_after_it_may_take_effect() {
    let (refused, unknown) = (Error::StaleCommand, Error::from(Unknown::LeaderLost));
    let held = Error::MemoryHeld(MemoryHolder::Backup);
    for (pipeline, error, words) in [
        ("INCR n;GET a;", &refused, "-TRYAGAIN -TRYAGAIN"),
        ("GET a;GET b;", &unknown, "-TRYAGAIN -TRYAGAIN"),
        ("EVAL_RO return 0;", &unknown, "-TRYAGAIN"),
        ("GET a;INCR n;", &unknown, "-BUSY -UNKNOWN"),
        ("RENAME a b;GET a;", &refused, "-BUSY $-1"),
        ("INCR n;INCR", &refused, "-BUSY"),
        ("INCR n;INCR m;", &held, "-TRYAGAIN -TRYAGAIN"),
        ("INCR n;GETDEL a;", &held, "-BUSY $-1"),
        ("CTL INVITE 2 1;", &refused, "-TRYAGAIN"),
        ("CTL INVITE 2 1;PING;", &refused, "-BUSY +PONG"),
    ] {
        let mut it = Stepped::new();
        it.receive(pipeline);
        it.requests([Err(error.clone())]);
        assert_eq!(it.first_words(), words, "{pipeline}");
    }
}

#[test]
fn input_counts_even_if_it_is_still_in_the_socket() {
    let mut it = Stepped::new();
    it.receive("INCR n;");
    it.client.write_all(b"INCR m\r\n").unwrap();
    while it.connection.socket.tcp.peek(&mut [0]).is_err() {
        std::thread::yield_now();
    }
    it.requests([Err(Error::StaleCommand)]);
    assert_eq!(it.first_words(), "-BUSY");
}

#[test]
fn with_one_region_what_has_waited_behind_a_timeout_is_refused_at_once() {
    for (millis, error, first) in [
        (4250, Unknown::Deadline.into(), "-UNKNOWN"),
        (2000, Unknown::LeaderLost.into(), "-UNKNOWN"),
        (2000, Refusal::Timeout.into(), "-BUSY"),
        (3000, Error::Contended, "-BUSY"),
    ] {
        let mut it = Stepped::new();
        it.receive("INCR n;");
        it.dispatch().unwrap();
        it.receive(&format!("RENAME a b;PING;{}GETDEL", "INCR n;".repeat(3000)));
        assert!(!it.fail_after(millis, error) && it.dispatch().is_none());

        it.receive(" a;");
        assert_eq!(it.requests([]), [1]);
        assert_eq!(it.first_words(), format!("{first} -BUSY +PONG{} $-1", " -BUSY".repeat(3000)));
    }
}

#[test]
fn commands_that_arrive_after_a_timeout_are_served() {
    for waiting in ["", "INCR n;"] {
        let mut it = Stepped::new();
        it.receive(&format!("RENAME a b;{waiting}"));
        it.dispatch().unwrap();
        it.fail_after(3000, Refusal::Timeout.into());
        it.receive("FLUSHALL;");
        assert_eq!(it.requests([]), [1]);
    }
}

#[test]
fn short_waits_and_errors_of_one_command_leave_later_ones_alone() {
    for (first, millis, error, lost) in [
        ("RENAME a b", 1000, Unknown::LeaderLost.into(), None),
        ("RENAME a b", 1550, Error::Contended, None),
        ("RENAME a b", 2500, Error::MemoryHeld(MemoryHolder::Backup), None),
        ("RENAME a b", 2500, Error::OutOfMemory, None),
        ("RENAME a z", 3000, Refusal::Timeout.into(), Some("z")),
        ("CTL KEEP 2", 3000, Refusal::Timeout.into(), None),
    ] {
        let mut it = Stepped::new();
        it.memory.lose(lost);
        it.world.now += Duration::from_secs(60);
        it.receive(&format!("{first};INCR n;"));
        it.dispatch().unwrap();
        it.fail_after(millis, error);
        assert_eq!(it.requests([]), [1], "{first} after {millis} ms");
    }
}

#[test]
fn a_timeout_also_ends_the_parts_of_its_batch() {
    let mut it = Stepped::new();
    it.receive(&"MULTI;INCR n;EXEC;".repeat(3));
    it.dispatch().unwrap();
    assert!(it.fail_after(1, Error::OutOfMemory) && !it.fail_after(4250, Unknown::Deadline.into()));
    assert_eq!(it.first_words(), "+OK +QUEUED -UNKNOWN +OK +QUEUED -BUSY +OK +QUEUED -TRYAGAIN");
}

/// redis-py and go-redis send their commands again after 5 s.
#[test]
fn by_default_each_reply_comes_well_before_a_library_gives_up() {
    let mut options = StoreOptions::new(StoreId(1), ClusterId(1), Vec::new(), "unused".into());
    options.set_election_timeout(ELECTION_TIMEOUT);
    assert_eq!(options.db.leader_timeout, Duration::from_secs(3));
    assert!(options.server.answer_timeout < Duration::from_millis(4500));
}
