//! Transactions that take all their locks at once.

use raftstore::RegionId;

use super::rig::Rig;
use crate::command::Op;
use crate::command::results::Locked;
use crate::command::step::{Home, Repaired, Scope, Skips, Step, Ticket};
use crate::engine::rows::ledger::Facts;

/// Locks a key for an increment, or else returns the current generation.
fn lock(rig: &mut Rig, home: Home, key: &'static str) -> Result<Ticket, u64> {
    let region = rig.owner(key);
    match rig.ask_lock(region, home, Scope::Keys, Op::add(key, 1)).unwrap() {
        Locked::Held(index, _) => Ok(Ticket { region, index }),
        Locked::Outdated(generation) => Err(generation),
        Locked::Executed(_) => unreachable!("there is no session"),
    }
}

#[test]
fn a_commit_fails_once_any_lock_is_resolved() {
    let (mut rig, region, _) = Rig::halves();
    let there = Home::In { region, generation: 0 };
    let home = lock(&mut rig, Home::Here { generation: 0 }, "a").unwrap();
    let other = lock(&mut rig, there, "x").unwrap();

    assert_eq!(rig.ask_home(there, other), None);
    assert!(!rig.commit(home, &[other]));
    rig.settle();
    assert_eq!(rig.text(), "");
}

#[test]
fn a_lock_of_the_home_that_comes_after_the_verdict_is_refused() {
    let (mut rig, region, _) = Rig::halves();
    let there = Home::In { region, generation: 0 };
    let other = lock(&mut rig, there, "x").unwrap();
    assert_eq!(rig.ask_home(there, other), None);
    assert_eq!(lock(&mut rig, Home::Here { generation: 0 }, "a"), Err(1));

    let next = lock(&mut rig, Home::Here { generation: 1 }, "a").unwrap();
    assert_eq!(rig.ask_home(there, other), None);
    assert!(rig.commit(next, &[]), "an old question doesn't abort the next generation");
}

#[test]
fn only_the_lock_in_a_record_is_committed() {
    let (mut rig, region, _) = Rig::halves();
    let there = Home::In { region, generation: 0 };
    let home = lock(&mut rig, Home::Here { generation: 0 }, "a").unwrap();
    let [other, stranger] = ["x", "y"].map(|key| lock(&mut rig, there, key).unwrap());
    assert!(rig.commit(home, &[other]));

    assert_eq!(rig.ask_home(there, stranger), None);
    assert_eq!(rig.ask_home(there, other), Some(Skips::default()));
    rig.settle();
    assert_eq!(rig.text(), "a=1 x=1");
}

#[test]
fn nothing_from_a_lost_history_matches_after_a_repair() {
    // Each history has the same indexes. The survivor of the first repair is lost too.
    let [lost, also_lost, (mut rig, session, ticket)] = [None, Some(2), Some(3)].map(|era| {
        let (mut rig, ..) = Rig::halves();
        for region in rig.ids() {
            match era {
                Some(era) => rig.repair(region, era),
                None => drop(rig.step(region, Step::Forget(Vec::new()))),
            }
        }
        let (session, ticket) = (rig.open_session(), rig.lock(None, Op::add("x", 1)));
        (rig, session, ticket)
    });

    for (old, old_session, old_ticket) in [lost, also_lost] {
        rig.finish(old_ticket, Some(Skips::default()));
        let generation = Facts::of(&old.data(old.owner("a"))).unwrap().generation;
        assert!(lock(&mut rig, Home::Here { generation }, "a").is_err());
        assert!(old_session < session);
        assert!(old.directory().header.next_id < rig.directory().header.next_id);
    }
    assert!(rig.commit(ticket, &[]));
}

#[test]
fn a_repair_of_the_directory_outnumbers_the_plans_that_it_has_lost() {
    let (mut rig, region, _) = Rig::halves();
    let peers = rig.region(region).peers;
    rig.step(region, Step::SetPeers { plan: 3, peers: Vec::new() }).unwrap();
    rig.repair(RegionId::FIRST, 1);
    rig.keep_up(region, false);
    assert_eq!(rig.region(region).peers, peers);
}

#[test]
fn a_repair_brings_back_the_peers_that_the_current_plan_has_removed() {
    let (mut rig, region, _) = Rig::halves();
    let peers = rig.region(region).peers;
    rig.step(region, Step::SetPeers { plan: 3, peers: Vec::new() }).unwrap();
    let _ = rig.step(
        region,
        Step::Repaired(Repaired { plan: 3, peers: peers.clone(), ..Repaired::default() }),
    );
    assert_eq!(rig.region(region).peers, peers);
}

#[test]
fn facts_without_a_generation_look_as_in_earlier_versions() {
    let facts = Facts { floor: 1, plan: 2, last_child: 3, locks: 4, ..Facts::default() };
    assert_eq!(facts.row().1, [1, 2, 3, 4, 0, 0]);
}
