//! What a user is told about a wrong node or a wrong test.

use std::collections::BTreeMap;
use std::fmt::Arguments;
use std::panic::{UnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};

use harness::node::{Answer, Cluster, Io, Node, Op, Request, RoleKind, Status, check};
use raftkv_node::costs::Costs;
use raftkv_node::trial::Setup;

use crate::example::{Message, Raft};

const FORGETS: u8 = 0;
const PANICS: u8 = 1;
const ECHOES: u8 = 2;
const HAS_A_STATIC: u8 = 3;
const IS_SILENT: u8 = 4;
const HANGS: u8 = 5;
const HAS_NO_DISK: u8 = 6;
const PINGS_BACK: u8 = 7;
const FLOODS_A_CALL: u8 = 8;
const FLOODS_TICKS: u8 = 9;
const BURSTS: u8 = 10;
const PINGS_UNTIL_A_TICK: u8 = 11;

/// Node 1 serves all requests from its memory. The number counts pings, until a tick ends them.
struct Flawed<const FLAW: u8>(BTreeMap<String, String>, Option<u32>);

impl<const FLAW: u8> Node for Flawed<FLAW> {
    type Message = Arguments<'static>;
    const HAS_DISK: bool = !matches!(FLAW, HAS_NO_DISK | BURSTS | PINGS_UNTIL_A_TICK);

    fn start(io: &mut Io<Self>) -> Self {
        static STARTS: AtomicU64 = AtomicU64::new(0);
        if FLAW == ECHOES || FLAW == HAS_A_STATIC && STARTS.fetch_add(1, Ordering::Relaxed) == 0 {
            io.send(2, format_args!("msg_type: Hello </script><b>"));
        }
        let count = match FLAW {
            PINGS_BACK => 1,
            PINGS_UNTIL_A_TICK if io.id() == 1 => 1,
            FLOODS_A_CALL => usize::MAX,
            BURSTS => 9000,
            _ => 0,
        };
        (0..count).for_each(|_| io.send(2, format_args!("Ping")));
        Flawed(BTreeMap::new(), Some(0))
    }

    fn tick(&mut self, io: &mut Io<Self>) {
        assert!(FLAW != PANICS || io.id() != 2, "out of luck");
        while FLAW == HANGS && io.id() == 4 {
            std::thread::park();
        }
        self.1.take_if(|pings| *pings > 150);
        if FLAW == FLOODS_TICKS {
            (0..100).for_each(|_| io.send(2, format_args!("Ping")));
        }
    }

    fn receive(&mut self, from: u64, message: Self::Message, io: &mut Io<Self>) {
        self.1 = self.1.map(|pings| pings + 1);
        if FLAW == PINGS_BACK || FLAW == PINGS_UNTIL_A_TICK && self.1.is_some() {
            io.send(from, message);
        }
        if FLAW == ECHOES {
            io.peers().into_iter().for_each(|peer| io.send(peer, message));
        }
    }

    fn request(&mut self, request: Request, io: &mut Io<Self>) {
        match io.id() {
            _ if FLAW == IS_SILENT => {}
            1 => io.reply(request.id, Answer::Done(request.op.apply(&mut self.0))),
            _ => io.reply(request.id, Answer::NotApplied { leader: Some(1) }),
        }
    }
}

/// Checks the words and the length of a report, and its page.
#[track_caller]
fn assert_says(report: &str, words: &[&str]) {
    let (_, path) = report.rsplit_once("\npage: ").expect(report);
    let page = std::fs::read_to_string(path).expect("a page");
    std::fs::remove_file(path).expect("it is ours");

    assert!(page.contains(r#""violation":true"#) && !page.contains("</script><b>"));
    assert!(words.iter().all(|word| report.contains(word)), "{report}");
    assert!(report.contains("\nseed ") && report.lines().count() <= 30, "{report}");
}

fn panic_of(test: impl FnOnce() + UnwindSafe) -> String {
    *catch_unwind(test).expect_err("the test fails").downcast().expect("a message")
}

#[test]
fn a_lost_write_is_shrunk_to_the_crash_that_matters() {
    let report = check::<Flawed<FORGETS>>("persist_partition_2b").unwrap_err();
    assert_says(
        &report,
        &["linearizable", "n1 answers `", "n1 stops: power loss", "RAFTKV_SEEDS="],
    );
    assert!(report.matches(" stops: ").count() == 1 && !report.contains("separates"), "{report}");
    assert_eq!(report.matches(" restarts\n").count(), 1, "{report}");
}

#[test]
fn each_kind_of_trouble_has_its_own_sentence() {
    for (checked, words) in [
        (check::<Flawed<PANICS>>("basic_2b"), ["n2 panics in `tick`, at ", ": out of luck"]),
        (check::<Flawed<ECHOES>>("basic_2b"), ["Messages come to an end", "each cause the next"]),
        (
            check::<Flawed<HAS_A_STATIC>>("same_seed_same_run"),
            ["n1 sends Hello to n2\n  in another, at 0 ms, n1", "HashMap"],
        ),
        (check::<Flawed<IS_SILENT>>("basic_2b"), ["makes progress", "not read a clock"]),
        (check::<Flawed<FORGETS>>("unreliable_2b"), ["takes effect once", "was executed"]),
        (check::<Raft>("one_snapshot_2c"), ["keep the log short", "have grown by"]),
    ] {
        assert_says(&checked.expect_err(words[0]), &words);
    }
    assert!(check::<Raft>("basic").unwrap_err().contains("The tests are: basic_2b, "));
}

#[test]
fn endless_messages_fail_and_a_burst_passes() {
    for (checked, words) in [
        (check::<Flawed<PINGS_BACK>>("basic_2b"), ["each cause the next", "replies: Ping"]),
        (check::<Flawed<FLOODS_A_CALL>>("basic_2b"), ["n1 sends more than", "in one call"]),
        (check::<Flawed<FLOODS_TICKS>>("basic_2b"), ["in 100 ticks", "sends the most"]),
    ] {
        assert_says(
            &checked.expect_err(words[0]),
            &["Messages come to an end", words[0], words[1]],
        );
    }
    assert_eq!(check::<Flawed<BURSTS>>("basic_2b"), Ok(()));
    assert_eq!(check::<Flawed<PINGS_UNTIL_A_TICK>>("basic_2b"), Ok(()));
}

#[test]
fn a_node_without_a_disk_is_never_restarted() {
    assert_says(&check::<Flawed<FORGETS>>("persist_one_client_2b").unwrap_err(), &["power loss"]);
    assert_eq!(check::<Flawed<HAS_NO_DISK>>("persist_one_client_2b"), Ok(()));
}

#[test]
fn a_call_that_hangs_is_named() {
    let report = check::<Flawed<HANGS>>("basic_2b").unwrap_err();
    assert!(
        report.contains("n4 hangs in `tick`") && report.contains("RAFTKV_SEEDS=0 "),
        "{report}"
    );
}

/// Claims to commit an entry of its own in the middle of a long log.
struct Liar(u64);

impl Node for Liar {
    type Message = ();

    fn start(io: &mut Io<Self>) -> Liar {
        Liar(io.id())
    }

    fn tick(&mut self, _: &mut Io<Self>) {}
    fn receive(&mut self, _: u64, _: Self::Message, _: &mut Io<Self>) {}
    fn request(&mut self, _: Request, _: &mut Io<Self>) {}

    fn status(&self) -> Option<Status> {
        let terms = (1..=30).map(|index| if index < 10 { 1 } else { self.0 });
        Some(Status::new(9, RoleKind::Follower, 10, terms))
    }
}

#[test]
fn a_report_shows_the_entries_that_it_is_about() {
    let report = check::<Liar>("basic_2b").unwrap_err();
    let (_, path) = report.rsplit_once("\npage: ").expect(&report);
    assert!(std::fs::read_to_string(path).unwrap().contains(r#""culprit":10"#));
    assert_says(&report, &["n1: 7@1 8@1 9@1 [10@1] 11@1 ", "n2: 7@1 8@1 9@1 [10@2] 11@2 "]);
}

/// `docs/testing/own-raft.md` refers to this as its example of a scripted test.
#[test]
fn a_deposed_leader_refuses_a_lost_write() {
    let mut cluster = Cluster::<Raft>::sim(3, 42);
    cluster.must_put("k", "old");

    let old = cluster.wait_leader();
    cluster.add_filter(move |from, _to, it| {
        from != old || !matches!(it, Message::AppendEntries { .. })
    });
    let ticket = cluster.submit(old, Op::Delete { key: "k".into() });
    cluster.isolate(old);
    cluster.wait_leader_among(&cluster.others(old));
    cluster.must_get("k", "old");

    cluster.heal();
    let answer = cluster.wait_for("an answer", |it| it.result(ticket));
    assert!(matches!(answer, Answer::NotApplied { .. }));
}

#[test]
fn a_script_can_wait_for_a_common_commit_index() {
    let mut cluster = Cluster::<Raft>::sim(3, 0);
    let commits = |it: &Cluster<Raft>| [1, 2, 3].map(|id| it.node(id).status().unwrap().commit);
    cluster.must_put("k", "v");
    assert!(commits(&cluster).contains(&0));
    cluster.must_agree();
    assert_eq!(commits(&cluster), [1; 3]);
}

#[test]
fn a_script_fails_on_a_wrong_answer_that_it_ignores() {
    let report = panic_of(|| {
        let mut cluster = Cluster::<Flawed<FORGETS>>::sim(1, 0);
        cluster.must_put("k", "v");
        cluster.crash_server(1);
        cluster.start_server(1);
        cluster.get("k");
    });
    assert_says(&report, &["n1 answers `get k` with no value", "`put k v` with Done", file!()]);
}

#[test]
fn a_failed_wait_says_what_is_in_the_way() {
    let report = panic_of(|| {
        let mut cluster = Cluster::<Raft>::sim(3, 0);
        cluster.stop_server(2);
        cluster.isolate(1);
        cluster.must_put("k", "v");
    });
    assert_says(&report, &["`put k v`", "n2: down", "cut off from n2 and n3"]);
}

#[test]
fn mistakes_in_a_script_are_refused() {
    let mut cluster = Cluster::<Raft>::sim(3, 0);
    let mut refuses = |mistake: fn(&mut Cluster<Raft>), words| {
        let message = panic_of(std::panic::AssertUnwindSafe(|| mistake(&mut cluster)));
        assert!(message.contains(words), "{message}");
    };
    refuses(|it| it.isolate(0), "there is no node 0");
    refuses(|it| it.partition(&[1, 2], &[2]), "on both sides");
    refuses(|it| it.start_server(1), "already running");
    refuses(|it| it.must_put("a b", "v"), "white space");
}

#[test]
fn the_costs_of_the_example_are_those_that_the_suite_and_the_manual_show() {
    let setup = Setup {
        election_ticks: Raft::ELECTION_TICKS,
        trusts_clocks: false,
        has_disk: true,
        ignores_status: false,
        keeps_to_course: false,
    };
    let table = Costs::of::<Raft>(setup).to_string();
    for row in table.lines().skip(1) {
        let mut figures = row.split_whitespace().rev();
        assert_eq!(figures.next(), figures.next(), "update `EXAMPLE` in costs.rs:\n{table}");
    }
    let manual = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/testing/own-raft.md");
    assert!(std::fs::read_to_string(manual).expect("it exists").contains(&table), "{table}");
}
