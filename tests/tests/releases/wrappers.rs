//! The deprecated items and removed flags that no example of 5934fe6 runs.

use harness::filter::Filter;
use harness::processes::nemesis;
use harness::processes::stores::{LONG, Stores, wait_for};
use harness::rules::{SWITCH, SWITCH_CODE, parse, plant};
use kv::cli::Args;
use kv::store::Reads;
use raftstore::StoreId;
use raftstore::codec::message::PeerMessage;

#[test]
fn readmit_is_answered_with_what_to_type() {
    for line in
        ["raftkv --readmit 2", "raftkv cluster --readmit=2", "raftkv server --data d --readmit 2"]
    {
        let error = Args::parse(line.split(' ')).unwrap_err();
        assert_eq!(error.exit_code(), 2);
        assert!(error.to_string().contains("raftkv server --join"), "{error}");
    }
}

#[test]
fn a_filter_with_only_passes_drops_messages() {
    struct Mute(StoreId);

    impl Filter for Mute {
        fn passes(&self, from: StoreId, _: StoreId, _: &PeerMessage) -> bool {
            from != self.0
        }
    }

    let mut cluster = harness::cluster::Cluster::sim(3, 7);
    let leader = cluster.wait_leader();
    cluster.add_filter(Mute(leader));

    let mut others = cluster.stores();
    others.retain(|store| *store != leader);
    assert_ne!(cluster.wait_leader_among(&others), leader);
}

#[test]
fn stores_start_and_report_their_fields() {
    let program = env!("CARGO_BIN_EXE_raftkv-tested").as_ref();
    let stores = Stores::start_program(program, 1, Reads::default()).unwrap();
    let leader = wait_for("a leader", LONG, || stores.leader()).unwrap();
    assert!(stores.number(leader, "term") >= Some(1));
}

#[test]
fn options_of_the_nemesis_are_converted() {
    let old =
        nemesis::Options { faults: 5, program: Some("mine".into()), ..nemesis::Options::new(7) };
    let new: &nemesis::NemesisOptions = &old;
    assert_eq!((new.seed, new.faults, new.program.to_str()), (7, 5, Some("mine")));
}

#[test]
fn a_planted_rule_uses_the_switch() {
    let rules = parse("rule r\nsays so\nfile a.rs f\n- a < b\n+ true\n").unwrap();
    let planted = plant("a < b", &[&rules[0]]).unwrap();
    assert_eq!(planted, "(if crate::mutant(1) { true } else { a < b })");
    assert!(SWITCH_CODE.contains("fn mutant(") && SWITCH_CODE.contains(SWITCH));
}
