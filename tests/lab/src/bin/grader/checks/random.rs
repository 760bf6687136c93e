//! Checks that search for failures: seeded runs with random faults, and those of `cargo refute`.

use fastrand::Rng;
use raft::ConfChangeKind::{AddLearnerNode, AddNode, RemoveNode};
use raft::Transition;
use raftkv_refute::draw::{Draw, Limits};
use raftkv_refute::run::Run;

use super::named;
use crate::common::build::{changes, voters};
use crate::common::id;
use crate::group::{Group, TIMEOUT};
use crate::scene::{self, say};
use crate::verdict::fail;
use crate::worker::is_thorough;

named![random_faults, everything_at_once, explorer];

const ACTIONS: u32 = 400;

/// The ticks that a group may take to recover once the faults have ended.
const RECOVERY_TICKS: u32 = 40 * TIMEOUT;

fn seeds() -> impl Iterator<Item = u64> {
    scene::runs(0..if is_thorough() { 1_000 } else { 30 })
}

fn random_faults() {
    seeds().for_each(|seed| run(seed, false));
}

fn everything_at_once() {
    seeds().for_each(|seed| run(seed, true));
}

/// Runs a group under faults, optionally with snapshots, reads, transfers and changes of members.
fn run(seed: u64, has_everything: bool) {
    let mut random = Rng::with_seed(seed);
    let size = if has_everything || random.bool() { 5 } else { 3 };
    let [pre_vote, check_quorum, is_small] = [(); 3].map(|()| random.bool());
    let mut group = Group::prepared(size, |_, setup| {
        let setup = if has_everything {
            setup.members(voters(&[1, 2, 3])).learners(&[4, 5])
        } else {
            setup
        };
        setup.tune(|config| {
            config.seed = seed;
            config.heartbeat_ticks = 3;
            config.pre_vote = pre_vote;
            config.check_quorum = check_quorum;
            config.commit_hints = has_everything;
            config.append_bytes_max = if is_small { 1 } else { 1 << 20 };
        })
    });

    say(&format!("Seed {seed}: messages are lost, repeated and reordered, and servers crash."));
    group.elect(1);
    for number in 0..ACTIONS {
        match random.u8(..100) {
            0..55 => network(&mut group, &mut random),
            55..88 => server(&mut group, &mut random, number),
            _ if has_everything => feature(&mut group, &mut random),
            _ => network(&mut group, &mut random),
        }
    }

    say("The faults end, and the group must recover.");
    group.heal();
    (1..=size).for_each(|n| group.sync(n));
    recover(&mut group);
}

fn network(group: &mut Group, random: &mut Rng) {
    for _ in 0..3 {
        if group.wire.is_empty() {
            return;
        }

        let at = if random.u8(..4) == 0 { random.usize(..group.wire.len()) } else { 0 };
        let message = group.wire.remove(at);
        match random.u8(..20) {
            0 => group.drop_message(message),
            1 => {
                let copy = group.repeat(&message);
                group.wire.push(copy);
                group.receive(message);
            }
            _ => group.receive(message),
        }
    }
}

fn server(group: &mut Group, random: &mut Rng, number: u32) {
    let size = group.nodes.len() as u64;
    let n = random.u64(1..=size);
    match random.u8(..33) {
        0..10 => (1..=size).for_each(|n| group.tick(n, 1)),
        10..12 => group.tick(n, 10),
        12..20 => {
            let leader = group.leader().filter(|_| random.bool());
            group.propose(leader.unwrap_or(n), &format!("c{number}"));
        }
        20..22 => group.slow_disk(n),
        22..26 => group.persist(n),
        26..29 => group.sync(n),
        29 => group.crash(n),
        30 => group.isolate([n]),
        _ => group.heal(),
    }
}

fn feature(group: &mut Group, random: &mut Rng) {
    let n = random.u64(1..=5);
    let leader = group.leader().unwrap_or(n);
    match random.u8(..12) {
        0..4 => _ = group.read(n),
        4..6 => group.compact(n),
        6..8 => group.compact(leader),
        8 => group.transfer(leader, n),
        // Three voters stay, since a smaller group can get stuck with any implementation.
        _ => {
            let kind = [AddNode, AddLearnerNode, RemoveNode][random.usize(..3)];
            let transition =
                if random.bool() { Transition::Auto } else { Transition::JointImplicit };
            group.change(leader, &changes(transition, &[(kind, random.u64(4..=5))]));
        }
    }
}

/// Requires that a leader is elected, and that all of its members apply a new command.
fn recover(group: &mut Group) {
    let mut proposed_in = None;
    for ticks in 1..=RECOVERY_TICKS {
        group.tick_all();
        let Some(leader) = group.leader() else { continue };
        let term = Some(group.node(leader).raw.term());
        if proposed_in != term && group.propose(leader, "at last") {
            proposed_in = term;
        }

        let is_member = group.node(leader).raw.membership().contains(id(leader));
        if is_member && proposed_in == term && group.lagging(leader).is_none() {
            return;
        }
        // Leaders compact from time to time, and a solution may rely on that to move on.
        if ticks.is_multiple_of(3 * TIMEOUT) {
            group.compact(leader);
        }
    }

    let what = match group.leader().map(|leader| group.lagging(leader)) {
        None => "there is no leader".to_owned(),
        Some(None) => "the leader accepts no proposal".to_owned(),
        Some(Some((n, last))) => format!("n{n} hasn't applied the leader's entry {last}"),
    };
    fail(format!("{RECOVERY_TICKS} ticks after the last fault, {what}"));
}

fn explorer() {
    for seed in scene::runs(0..if is_thorough() { 20_000 } else { 500 }) {
        let mut draw = Draw::new(seed, &Limits::default());
        let mut run = Run::new(&draw.setup);
        for _ in 0..Limits::default().moves {
            let step = draw.next(&run);
            say(&format!("{}.", step.sentence()));
            run.play(&step).unwrap_or_else(|failure| fail(failure.to_string()));
        }
    }
}
