//! Tests the exercise of `docs/tour/9-members.md`. To run it, add `mod members;` to `tests.rs`.

use super::*;

const NEW: NodeId = NodeId::new(4).expect("not zero");

fn has_four_voters(group: &Group) -> bool {
    group.servers.iter().all(|server| server.raw.membership().is_voter(NEW))
}

/// Calls `add_voter` on all servers before each tick.
fn keep_adding(group: &mut Group, ticks: u32) -> Fallible {
    for _ in 0..ticks {
        for server in &mut group.servers {
            server.raw.tick();
            server.add_voter(NEW);
            server.handle_ready(&mut group.network)?;
        }
        std::mem::take(&mut group.network).into_iter().try_for_each(|it| group.deliver(it))?;
    }
    Ok(())
}

#[test]
fn a_change_that_a_new_leader_refuses_is_proposed_again() -> Fallible {
    let disks = [0, 1, 2, 3].map(SimDisk::new);
    let start = || Group::start(disks.each_ref().map(SimDisk::mount));
    let mut group = start()?;
    let leader = group.settle()?;
    group.servers[leader].propose("line", channel().0);
    group.settle()?;
    drop(group);

    // After a restart, a leader has yet to apply its log when it gets the first call.
    let mut group = start()?;
    keep_adding(&mut group, 200)?;
    assert!(
        has_four_voters(&group),
        "n4 doesn't become a voter. A new leader replaces a change with a no-op, so do you ask again?"
    );
    Ok(())
}

#[test]
fn the_next_leader_carries_on() -> Fallible {
    let disks = [0, 1, 2, 3].map(SimDisk::new);
    let mut group = Group::start(disks.each_ref().map(SimDisk::mount))?;
    let old = group.settle()?;
    group.servers[old].add_voter(NEW);
    group.settle()?;

    group.cut_off = Some(old);
    keep_adding(&mut group, 200)?;
    group.cut_off = None;
    keep_adding(&mut group, 200)?;
    assert!(
        has_four_voters(&group),
        "n4 doesn't become or stay a voter. Does the next step only depend on what Raft knows?"
    );
    Ok(())
}

#[test]
fn a_server_only_votes_once_it_has_caught_up() -> Fallible {
    let disks = [0, 1, 2, 3].map(SimDisk::new);
    let (mut group, mut added) = (Group::start(disks.each_ref().map(SimDisk::mount))?, Vec::new());
    group.add_lines(2, &mut added)?;

    for cut_off in [Some(3), None] {
        let is_voter = group.servers[0].raw.membership().is_voter(NEW);
        assert!(!is_voter, "n4 votes, but has no lines. Do you wait for its `matched`?");
        group.cut_off = cut_off;
        for _ in 0..10 {
            group.servers.iter_mut().for_each(|server| server.add_voter(NEW));
            group.settle()?;
        }
    }
    assert!(has_four_voters(&group), "n4 doesn't become a voter");
    check_lines(&group, &added)
}

#[test]
fn under_random_faults_a_server_joins() -> Fallible {
    for seed in 0..100 {
        // Depending on the seed, the new server needs a snapshot or only entries.
        let mut faulty = FaultyGroup::start::<4>(seed)?;
        (0..faulty.random.u32(..400)).try_for_each(|_| faulty.round())?;

        for round in 0.. {
            if has_four_voters(&faulty.group) {
                break;
            }
            assert!(round < 10_000, "n4 doesn't become a voter");
            faulty.group.servers.iter_mut().for_each(|server| server.add_voter(NEW));
            faulty.round()?;
        }

        (0..100).try_for_each(|_| faulty.round())?;
        faulty.heal_and_check()?;
        assert!(has_four_voters(&faulty.group), "a restart has undone the change");
    }
    Ok(())
}
