//! A short search on the core, and tests of the checker and of what a finding says.

use std::process::Command;

use raft::ConfChangeKind::{AddLearnerNode, AddNode, RemoveNode};
use raft::{Entries, Entry, Run as EntryRun, Transition};
use raftkv_refute::draw::Limits;
use raftkv_refute::finding::Finding;
use raftkv_refute::moves::{Action, Move, Servers, Setting, Setup};
use raftkv_refute::rig::safety::{Checked, Property, Safety};
use raftkv_refute::rig::{append, server};
use raftkv_refute::run::Failure;
use raftkv_refute::search::{Tried, try_seed};

#[test]
fn a_short_search_reaches_everything_and_finds_nothing() {
    let mut tried = Tried::default();
    for seed in 0..1_000 {
        if let Some(finding) = try_seed(seed, &Limits::default(), &mut tried) {
            panic!("seed {seed}:\n{}", finding.shrunk().script());
        }
    }
    assert_eq!(Vec::from_iter(tried.runs.keys().copied()), [2, 3, 4, 5, 6]);
    assert!(tried.events.values().all(|count| *count >= 10), "{tried:?}");
}

/// A voter that doesn't exist stands for a mistake of the core.
#[test]
fn a_finding_loses_all_that_it_does_not_need() {
    let settings = vec![Setting::PreVote, Setting::SmallAppends];
    let setup = Setup { servers: 3, voters: 2, election_ticks: 7, settings };
    let all = Servers::first(3);
    let changes = vec![(AddLearnerNode, 3), (AddNode, 7), (RemoveNode, 2)];
    let moves = [
        Move::Elect(1, all),
        Move::Exchange(all, Some(1)),
        Move::Exchange(all, Some(3)),
        Move::At(Action::Propose, 1),
        Move::ChangeMembers(1, changes, Transition::JointImplicit),
        Move::Exchange(all, None),
        Move::DropMsgs,
        Move::EndFaults,
    ];

    let finding = Finding::of(&setup, &moves).expect("a failure");
    assert!(matches!(finding.failure, Failure::NoProgress(_)), "{}", finding.failure);
    assert_eq!(finding.story()[1].1, "n1 campaigns, and reaches n1, n2 and n3. n1 leads term 1.");
    let shrunk = finding.shrunk();
    assert_eq!(shrunk.logs(), ["n1: term 1, commit 2, log [1@1 2@1 3@1]"]);
    let lines: Vec<String> = shrunk.story().into_iter().map(|(line, _)| line).collect();
    assert_eq!(lines, ["group 1", "elect 1", "change-members 1 v5", "end-faults"]);
}

#[test]
fn a_panic_is_a_finding() {
    let setup = Setup { servers: 1, voters: 1, election_ticks: 3, settings: Vec::new() };
    let failure = Finding::of(&setup, &[Move::At(Action::Propose, 2)]).map(|it| it.failure);
    assert_eq!(failure, Some(Failure::Panic("a server of this group".to_owned())));
}

#[test]
fn the_program_says_what_it_has_tried_and_refuses_wrong_sizes() {
    let refute = |args: &str| {
        let output =
            Command::new(env!("CARGO_BIN_EXE_refute")).args(args.split(' ')).output().unwrap();
        (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    };
    let (code, says) = refute("--seed 1 --runs 150 --servers 5 --fixed-voters");
    assert_eq!(code, Some(0), "{says}");
    for expected in [" 150 groups of 5 servers", " 0 changes of members proposed", "no proof"] {
        assert!(says.contains(expected), "{says}");
    }
    for wrong in ["--servers 8", "--servers 5-3", "--budget soon", "--budget 0s", "--moves 0"] {
        assert_eq!(refute(wrong).0, Some(2), "{wrong}");
    }
}

fn broken(checked: Checked) -> Option<Property> {
    checked.err().map(|violation| violation.property)
}

#[test]
fn equal_positions_have_equal_entries_and_predecessors() {
    let log = |first, data: &[&'static str]| {
        let entries: Vec<Entry> = data.iter().map(|&it| Entry::normal(it.into())).collect();
        Entries::from(EntryRun::new(2, first, entries).unwrap())
    };
    let mut safety = Safety::default();
    assert_eq!(broken(safety.stored(None, &log(5, &["a", "b"]))), None);
    assert_eq!(broken(safety.stored(Some(1), &log(5, &["a"]))), None);
    assert_eq!(broken(safety.stored(Some(2), &log(5, &["a"]))), Some(Property::LogMatching));
    assert_eq!(broken(safety.stored(None, &log(6, &["x"]))), Some(Property::LogMatching));
}

#[test]
fn leaders_and_commits_are_compared_with_the_history() {
    let alone = |n| server(n, &[n]);
    let mut safety = Safety::default();
    let first = alone(1).log(&[1]).lead();
    assert_eq!(broken(safety.leads(&first.raw).and(safety.commits(&first.raw))), None);

    let (rival, shorter) = (alone(2).lead_after(1), alone(1).lead_after(1));
    assert_eq!(broken(safety.leads(&rival.raw)), Some(Property::ElectionSafety));
    assert_eq!(broken(safety.leads(&shorter.raw)), Some(Property::LeaderAppendOnly));
    let later = alone(3).lead_after(2);
    assert_eq!(broken(safety.commits(&later.raw)), Some(Property::LeaderCompleteness));

    let mut follower = server(4, &[4, 5]).start();
    follower.ask(append(5, 4, 1, (0, 0), &[1, 1], 2));
    assert_eq!(broken(safety.commits(&follower.raw)), Some(Property::StateMachineSafety));
}
