//! Tests the exercise of `docs/tour/7-reads.md`. To run it, add `mod reads;` to `tests.rs`.

use super::*;

/// Adds lines through a leader, and waits until the connected servers have them.
fn add(group: &mut Group, leader: usize, count: u64) -> Fallible {
    (0..count).for_each(|_| group.servers[leader].propose("line", channel().0));
    group.run_until_idle()
}

fn read(group: &mut Group, at: usize) -> std::sync::mpsc::Receiver<usize> {
    let (client, answer) = channel();
    group.servers[at].read(client);
    answer
}

/// Like [`Group::run_until_idle`], but returns these messages instead of delivering them.
fn run_without(group: &mut Group, is_held: impl Fn(&Message) -> bool) -> Fallible<Vec<Message>> {
    let mut held = Vec::new();
    while group.servers.iter().any(|server| server.raw.has_ready()) {
        group.servers.iter_mut().try_for_each(|server| server.handle_ready(&mut group.network))?;
        held.extend(group.network.extract_if(.., |message| is_held(message)));
        std::mem::take(&mut group.network).into_iter().try_for_each(|it| group.deliver(it))?;
    }
    Ok(held)
}

#[test]
fn every_server_answers_a_read_without_an_entry() -> Fallible {
    let mut group = start(&new_disks(0))?;
    group.add_lines(1, &mut Vec::new())?;
    let last = group.servers[0].raw.last();

    let (client, answers) = channel();
    group.servers.iter_mut().for_each(|server| server.read(client.clone()));
    group.settle()?;
    let answers = Vec::from_iter(answers.try_iter());
    assert_eq!(answers, [CLIENTS as usize; 3], "do you check the reads after every `Ready`?");
    assert_eq!(group.servers[0].raw.last(), last, "a read needs no entry; use `read_index`");
    Ok(())
}

#[test]
fn a_leader_that_was_replaced_does_not_answer_alone() -> Fallible {
    // It may take the old leader up to two election timeouts to step down, so we stop its clock.
    let mut group = start(&new_disks(0))?;
    let old = group.settle()?;
    group.cut_off = Some(old);
    let new = loop {
        (0..3).filter(|at| *at != old).for_each(|at| group.servers[at].raw.tick());
        group.run_until_idle()?;
        let leads = |at: &usize| *at != old && group.servers[*at].raw.role() == RoleKind::Leader;
        let Some(new) = (0..3).find(leads) else { continue };
        break new;
    };
    add(&mut group, new, 1)?;

    let answer = read(&mut group, old);
    group.run_until_idle()?;
    assert!(
        answer.try_recv() != Ok(0),
        "an old leader misses its successor's line. Does a leader skip `read_index`?"
    );
    Ok(())
}

#[test]
fn reads_beside_writes_are_all_answered() -> Fallible {
    let mut group = start(&new_disks(0))?;
    let (leader, mut answers) = (group.settle()?, Vec::new());
    for _ in 0..10 {
        group.servers[leader].propose("line", channel().0);
        answers.extend([0, 1, 2, 0, 1, 2].map(|at| read(&mut group, at)));
        group.settle()?;
    }
    assert!(
        answers.iter().all(|answer| answer.try_recv().is_ok()),
        "a read hangs without a fault. Can several wait at once, and may the applied index skip theirs?"
    );
    Ok(())
}

#[test]
fn a_lagging_follower_waits_for_entries_or_a_snapshot() -> Fallible {
    for missed in [1, 2 * COMPACT_ENTRIES] {
        let mut group = start(&new_disks(0))?;
        let leader = group.settle()?;
        let follower = (leader + 1) % 3;
        group.cut_off = Some(follower);
        add(&mut group, leader, missed)?;

        group.cut_off = None;
        let answer = read(&mut group, follower);
        let has_data = |it: &Message| {
            matches!(it.body, Body::AppendEntries { .. } | Body::InstallSnapshot { .. })
        };
        group.network = run_without(&mut group, has_data)?;
        assert!(
            answer.try_recv().is_err(),
            "a follower answers before it has applied the read index"
        );

        group.settle()?;
        assert!(
            answer.try_recv() == Ok(missed as usize),
            "a read hangs after {missed} lines have arrived. Do you check it after entries, and after a snapshot?"
        );
    }
    Ok(())
}

#[test]
fn a_lost_read_does_not_hold_up_the_next() -> Fallible {
    let mut group = start(&new_disks(0))?;
    let follower = (group.settle()? + 1) % 3;
    let _lost = read(&mut group, follower);
    run_without(&mut group, |it| matches!(it.body, Body::ReadIndex { .. }))?;

    let answer = read(&mut group, follower);
    group.settle()?;
    assert!(answer.try_recv().is_ok(), "a read hangs. Do you match replies by their context?");
    Ok(())
}

#[test]
fn under_random_faults_no_read_is_stale() -> Fallible {
    for seed in 0..100 {
        let (mut faulty, mut reads) = (FaultyGroup::start::<3>(seed)?, Vec::new());
        for _ in 0..500 {
            let written = faulty.added.iter().map(|(position, _)| position + 1).max().unwrap_or(0);
            let (client, answer) = channel();
            let server = &mut faulty.group.servers[faulty.random.usize(..3)];
            server.read(client);
            reads.push((server.raw.id(), written, answer));
            faulty.round()?;
        }

        let mut answered = 0;
        for (id, written, answer) in reads {
            let Ok(count) = answer.try_recv() else { continue };
            assert!(count >= written, "{id:?} reads {count} lines after {written} were added");
            answered += 1;
        }
        assert!(answered > 0, "no read is answered");
        faulty.heal_and_check()?;
    }
    Ok(())
}
