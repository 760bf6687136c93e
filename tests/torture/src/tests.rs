#[path = "../tests/program/shell.rs"]
mod shell;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;

use parking_lot::Mutex;

use super::journal::{Journal, KeyOp};
use super::maelstrom::MaelstromNodes;
use super::proxies::PeerProxy;
use super::schedule::TestReport;
use super::*;
use crate::loopback::wait_for;
use shell::{SHELL_STORE, shell_node};

fn journal() -> Journal {
    Journal::new(vec!["a".to_owned(), "b".to_owned()])
}

fn put(journal: &mut Journal, node: usize, value: &str, result: Result<(), NoAnswer>) {
    let call = journal.invoke(node, "k", KeyOp::Put(value.to_owned()));
    journal.finish(call, result.map(|()| KeyAnswer::Written));
}

fn get(journal: &mut Journal, node: usize, value: Option<&str>) {
    let call = journal.invoke(node, "k", KeyOp::Get);
    journal.finish(call, Ok(KeyAnswer::Value(value.map(str::to_owned))));
}

#[test]
fn a_lost_write_among_unanswered_ones_is_found_and_shown() {
    let mut journal = journal();
    (0..100).for_each(|n| put(&mut journal, 0, &n.to_string(), Err(NoAnswer::Unknown)));
    get(&mut journal, 1, Some("7"));
    assert_eq!(journal.judge(100), Ok(()));
    assert!(journal.judge(1).unwrap_err().contains("undecided"));

    put(&mut journal, 0, "new", Ok(()));
    journal.note(&[0, 1], "killed");
    get(&mut journal, 1, Some("7"));
    (0..100).for_each(|_| get(&mut journal, 0, None));

    let why = journal.judge(1000).unwrap_err();
    let lines = why.lines().skip(1).map(|line| line.trim().split_once(' ').unwrap().1.trim());
    let expected = [
        "a: put 7, without an answer",
        "b: get = 7",
        "a: put new",
        "--- all nodes are killed ---",
        "b: get = 7   <-- impossible",
    ];
    assert_eq!(lines.collect::<Vec<_>>(), expected);
}

#[test]
fn only_a_write_that_may_have_happened_explains_a_mismatch() {
    for (outcome, is_valid) in [(NoAnswer::Unknown, true), (NoAnswer::Refused, false)] {
        let mut journal = journal();
        put(&mut journal, 0, "1", Ok(()));
        put(&mut journal, 0, "2", Err(outcome));
        let call = journal.invoke(0, "k", KeyOp::Cas { from: "1".into(), to: "3".into() });
        journal.finish(call, Ok(KeyAnswer::Mismatch));
        assert_eq!(journal.judge(100).is_ok(), is_valid);
    }
}

#[test]
fn an_unanswered_write_explains_one_mismatch_but_not_two() {
    for (lost, is_valid) in [(1, false), (2, true), (1000, true)] {
        let mut journal = journal();
        (0..lost).for_each(|n| put(&mut journal, 0, &n.to_string(), Err(NoAnswer::Unknown)));
        for value in ["a", "b"] {
            put(&mut journal, 0, value, Ok(()));
            let call = journal.invoke(0, "k", KeyOp::Cas { from: value.into(), to: "c".into() });
            journal.finish(call, Ok(KeyAnswer::Mismatch));
        }
        let verdict = journal.judge(100).map_err(|why| why.contains("impossible"));
        assert_eq!(verdict, if is_valid { Ok(()) } else { Err(true) }, "{lost}");
    }
}

#[test]
fn only_a_new_value_on_the_other_side_shows_a_leak() {
    let mut journal = journal();
    put(&mut journal, 0, "old", Ok(()));
    let start = journal.now();
    get(&mut journal, 1, Some("old"));
    put(&mut journal, 0, "new", Ok(()));
    get(&mut journal, 0, Some("new"));
    let end = journal.now();
    get(&mut journal, 1, Some("new"));

    assert!(!journal.has_crossed(&[1], start..end));
    assert!(journal.has_crossed(&[1], start..u64::MAX));
}

#[derive(Clone, Copy, PartialEq)]
enum Flaw {
    None,
    NoDisk,
    ReadsWhileCutOff,
    BypassesPartitions,
    NoReads,
    NoWrites,
}

/// Three nodes that share one map.
struct FlawedStore(Flaw, Mutex<FlawedState>, Wires);

#[derive(Default)]
struct FlawedState {
    pairs: BTreeMap<String, String>,
    down: BTreeSet<usize>,
    cut: Vec<usize>,
    /// Holds back writes, so that the partition lasts until its victim has been asked.
    awaits_stale_read: bool,
}

impl FlawedStore {
    fn test(flaw: Flaw, plan: &Plan) -> Result<TestReport, String> {
        let store = FlawedStore(flaw, Mutex::default(), Wires::new(1));
        plan.run(&store, &store)
    }
}

impl TestedStore for FlawedStore {
    fn get(&self, node: usize, key: &str) -> Result<Option<String>, NoAnswer> {
        let mut state = self.1.lock();
        let is_cut = state.cut.contains(&node);
        if is_cut && state.awaits_stale_read {
            state.awaits_stale_read = false;
            return Ok(None);
        }
        if is_cut || state.down.contains(&node) || self.0 == Flaw::NoReads {
            return Err(NoAnswer::Unknown);
        }
        Ok(state.pairs.get(key).cloned())
    }

    fn put(&self, node: usize, key: &str, value: &str) -> Result<(), NoAnswer> {
        let mut state = self.1.lock();
        let is_away = state.cut.contains(&node) || state.down.contains(&node);
        if is_away || state.awaits_stale_read || self.0 == Flaw::NoWrites {
            return Err(NoAnswer::Refused);
        }
        state.pairs.insert(key.to_owned(), value.to_owned());
        Ok(())
    }

    fn kill(&self, node: usize) {
        let mut state = self.1.lock();
        assert!(state.down.insert(node));
        if state.down.len() == 3 && self.0 == Flaw::NoDisk {
            state.pairs.clear();
        }
    }

    fn start(&self, node: usize) {
        assert!(self.1.lock().down.remove(&node));
    }

    fn nodes(&self) -> usize {
        3
    }

    fn partition(&self, side: &[usize]) -> bool {
        let mut state = self.1.lock();
        state.awaits_stale_read = self.0 == Flaw::ReadsWhileCutOff && side == [2];
        if self.0 != Flaw::BypassesPartitions {
            state.cut = side.to_vec();
        }
        true
    }
}

impl Controls for FlawedStore {
    fn wires(&self) -> Option<&Wires> {
        (self.0 == Flaw::BypassesPartitions).then_some(&self.2)
    }
}

/// With one client, the seed determines all calls before the first fault.
fn plan(kills: usize, partitions: usize) -> Plan {
    let faults = [(Fault::Kill, kills), (Fault::Partition, partitions)];
    Plan { keys: 1, rest: Duration::ZERO, ..Plan::new(1, &faults, 1) }
}

#[test]
fn a_correct_store_passes() {
    assert_eq!(FlawedStore::test(Flaw::None, &plan(4, 3)).unwrap().ineffective, None);
}

#[test]
fn the_first_kill_finds_a_cluster_without_disks() {
    let why = FlawedStore::test(Flaw::NoDisk, &plan(1, 0)).unwrap_err();
    assert!(why.contains("all nodes are killed") && why.contains("impossible"), "{why}");
}

#[test]
fn a_round_of_partitions_finds_the_node_that_reads_alone() {
    let why = FlawedStore::test(Flaw::ReadsWhileCutOff, &plan(0, 3)).unwrap_err();
    assert!(why.contains("node 2: get = nothing   <-- impossible"), "{why}");
}

#[test]
fn a_partition_without_effect_is_reported() {
    let report = FlawedStore::test(Flaw::BypassesPartitions, &plan(0, 1)).unwrap();
    assert!(report.ineffective.is_some());
}

#[test]
fn a_store_must_answer_both_reads_and_writes() {
    let plan = Plan { patience: Duration::from_millis(200), ..plan(0, 0) };
    assert!(FlawedStore::test(Flaw::NoWrites, &plan).unwrap_err().starts_with("no write"));
    assert!(FlawedStore::test(Flaw::NoReads, &plan).unwrap_err().contains("succeeded in"));
}

#[test]
fn a_proxy_holds_back_both_directions_of_a_cut_connection() {
    let (wires, listener) = (Arc::new(Wires::new(1)), TcpListener::bind("127.0.0.1:0").unwrap());
    let port = listener.local_addr().unwrap().port();
    let proxy = PeerProxy::start(wires.clone(), [0, 1], port).unwrap();
    let caller = TcpStream::connect(("127.0.0.1", proxy.port)).unwrap();
    let (callee, _) = listener.accept().unwrap();
    let directions = [(&caller, &callee), (&callee, &caller)];

    *wires.side.lock() = vec![1];
    *wires.bridge.lock() = Some(0);
    for (mut from, mut to) in directions {
        from.write_all(b"a").unwrap();
        to.set_read_timeout(Some(PATIENCE)).unwrap();
        to.read_exact(&mut [0]).unwrap();
    }

    *wires.bridge.lock() = Some(2);
    for (mut from, mut to) in directions {
        from.write_all(b"b").unwrap();
        let enough = wires.intercepted() + 5;
        wait_for("the proxy", PATIENCE, || (wires.intercepted() > enough).then_some(())).unwrap();
        to.set_nonblocking(true).unwrap();
        assert!(to.read(&mut [0]).is_err());
    }
}

/// Starts two shell scripts. The second forwards requests to the first, which runs `on_request`.
fn shell_nodes(on_request: &str) -> MaelstromNodes {
    MaelstromNodes::new(&shell_node(on_request), 2, 1, false, 1, None).unwrap()
}

#[test]
fn maelstrom_nodes_pass_and_can_be_cut_apart() {
    let nodes = shell_nodes(SHELL_STORE);
    plan(0, 0).run(&nodes, &nodes).unwrap();

    nodes.partition(&[1]);
    assert_eq!(nodes.get(1, "0"), Err(NoAnswer::Unknown));
}

#[test]
fn a_definite_error_of_maelstrom_is_a_refusal() {
    let nodes = shell_nodes("error $key");
    let is_refused = |code| nodes.put(0, code, "1") == Err(NoAnswer::Refused);
    for code in ["11", "14"] {
        wait_for("a refusal", PATIENCE, || is_refused(code).then_some(())).unwrap();
    }
    assert!(!["0", "13", "1000"].into_iter().any(is_refused));
}

/// Reads from n1 until it answers in time.
fn read(nodes: &MaelstromNodes, key: &str) -> Option<String> {
    let look = || nodes.check_nodes().map(|()| nodes.get(0, key).ok()).transpose();
    wait_for("an answer", PATIENCE, look).unwrap().unwrap()
}

#[test]
fn a_reply_to_another_request_is_ignored() {
    let nodes = shell_nodes(r#"(msg_id=0; ok ',"value":1'); ok ',"value":2'"#);
    assert_eq!(read(&nodes, "0").unwrap(), "2");
}

#[test]
fn messages_between_nodes_get_new_ids_and_keep_their_bodies() {
    // n1 sends itself two messages, one of them with an id, and returns all three ids.
    let nodes = shell_nodes(
        r#"
        field id
        body='"body":{"type":"'$type'_again","msg_id":'$msg_id',"n":123456789012345678901234567890}'
        send() { echo '{'$1'"src":"'$src'","dest":"n1",'$body'}'; }
        case $type in
            read) eval ids$msg_id=$id; send;;
            read_again) eval ids$msg_id=\$ids$msg_id,$id; send '"id":'$id,;;
            *) field n; eval ids=\$ids$msg_id; type=read; ok ',"value":['$ids,$id',"'$n'"]';;
        esac"#,
    );

    let answer = read(&nodes, "0").unwrap();
    let (request, first, second, number): (u64, u64, u64, String) =
        serde_json::from_str(&answer).unwrap();
    assert!(request < first && first < second, "{answer}");
    assert_eq!(number, "123456789012345678901234567890");
}

#[test]
fn only_a_crash_at_the_start_points_to_the_numbering() {
    let nodes = shell_nodes("exit 3");
    assert!(plan(0, 0).run(&nodes, &nodes).unwrap_err().contains("--from-n0"));

    let nodes = shell_nodes(&format!("[ $key = 999999999 ] && exit 3; {SHELL_STORE}"));
    plan(0, 0).run(&nodes, &nodes).unwrap();
    let crash = || nodes.get(0, "999999999").err().and(nodes.check_nodes().err());
    let why = wait_for("a crash", PATIENCE, crash).unwrap();
    assert!(why.contains("exit status: 3") && !why.contains("--from-n0"), "{why}");
}

#[test]
fn a_maelstrom_node_that_misbehaves_is_quoted() {
    for (on_request, expected) in [
        ("exit 3", "n1 has ended by itself, with exit status: 3"),
        ("echo hello", "n1 printed a line that isn't JSON"),
        ("echo 7", "n1 printed a message that lacks"),
        ("src=lin-kv; ok", "services aren't available"),
        ("src=n0; ok", "n0, which only exists with --from-n0"),
    ] {
        let nodes = shell_nodes(&format!("echo last words >&2; {on_request}"));
        let why = plan(0, 0).run(&nodes, &nodes).unwrap_err();
        assert!(why.contains(expected) && why.contains("last words"), "{why}");
    }

    let nodes = shell_nodes(":");
    let why = Plan { patience: Duration::ZERO, ..plan(0, 0) }.run(&nodes, &nodes).unwrap_err();
    assert!(why.starts_with("no write succeeded") && why.contains("init_ok"), "{why}");
}
